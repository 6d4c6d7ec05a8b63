//! Kernels of string functions and of `LIKE` and `=`, for strings with offsets. `DataFusion`'s kernels are tuned for string views.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, BooleanArray, Int32Array, MAX_INLINE_VIEW_LEN, StringArray, StringViewArray,
};
use arrow::buffer::{BooleanBuffer, OffsetBuffer};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, LikeExpr};
use flightcache_grouping::arrays::{Texts, head};
use flightcache_piece::LikePattern;
use memchr::memmem::Finder;

use super::digits::{SHORT_BYTES, write_start};
use super::{Call, Kernel, unary};

/// Maximum length of a string view that is copied to take a part of it. `DataFusion` slices longer views without a copy.
const MAX_COPIED_VIEW_BYTES: u32 = 64;
/// Maximum number of rows of a sliced batch, so that copied string views fit 32-bit offsets.
const MAX_SLICED_ROWS: usize = 1 << 24;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    let count = |at| usize::try_from(call.integer(at)?).ok();
    match call.name {
        "LIKE" => {
            let like = call.expr.downcast_ref::<LikeExpr>()?;
            matching(call, LikePattern::parse(call.text(1)?, like.case_insensitive())?, like.negated())
        }
        "OPERATOR" if *call.expr.downcast_ref::<BinaryExpr>()?.op() == Operator::Eq => equal_to(call, call.text(1)?),
        "contains" => matching(call, containing(call.text(1)?)?, false),
        "strpos" => positions(call, call.text(1)?),
        "substr" => {
            let skipped = count(1)?.checked_sub(1)?;
            let kept = if call.expr.children().len() > 2 { count(2)? } else { usize::MAX };
            let of_ascii = move |len: usize| skipped.min(len)..skipped.saturating_add(kept).min(len);
            slicing(call, of_ascii, move |text| {
                let start = bytes_of(text, skipped);
                start..start + bytes_of(&text[start..], kept)
            })
        }
        "left" => count(1).and_then(|kept| slicing(call, move |len| 0..kept.min(len), move |text| 0..bytes_of(text, kept))),
        "right" => {
            let kept = count(1)?;
            let of_unicode = move |text: &str| bytes_of(text, text.chars().count().saturating_sub(kept))..text.len();
            slicing(call, move |len| len.saturating_sub(kept)..len, of_unicode)
        }
        "character_length" => of_texts(call, |texts| {
            let mut lengths: Vec<i32> = texts.value_offsets().windows(2).map(|bounds| bounds[1] - bounds[0]).collect();
            for row in non_ascii_rows(texts) {
                lengths[row] = texts.value(row).chars().count() as i32;
            }
            Some(Arc::new(Int32Array::new(lengths.into(), texts.nulls().cloned())))
        }),
        "lower" => of_texts(call, |texts| in_case(texts, <[u8]>::to_ascii_lowercase, str::to_lowercase)),
        "upper" => of_texts(call, |texts| in_case(texts, <[u8]>::to_ascii_uppercase, str::to_uppercase)),
        _ => None,
    }
}

/// Makes the kernel of a call whose first operand is `Utf8` or `LargeUtf8`. A cast between these types copies only the offsets.
fn of_texts(call: &Call<'_>, kernel: impl Fn(&StringArray) -> Option<ArrayRef> + Send + Sync + 'static) -> Option<Kernel> {
    let returns = call.return_type()?;
    matches!(call.types()?.first()?, DataType::Utf8 | DataType::LargeUtf8)
        .then(|| unary(move |texts| cast(&kernel(cast(texts, &DataType::Utf8).ok()?.as_string())?, &returns).ok()))
}

fn matching(call: &Call<'_>, pattern: LikePattern, is_negated: bool) -> Option<Kernel> {
    of_texts(call, move |texts| {
        let found = pattern.matching(texts)?;
        Some(Arc::new(BooleanArray::new(if is_negated { !&found } else { found }, texts.nulls().cloned())))
    })
}

/// Makes the kernel that compares texts with a short constant as integers. Arrow calls `memcmp` for each row.
fn equal_to(call: &Call<'_>, text: &str) -> Option<Kernel> {
    let wanted = (text.len() <= MAX_INLINE_VIEW_LEN as usize).then(|| head(text.as_bytes(), text.len()))?;
    (call.types()?[0] == DataType::Utf8).then(|| {
        unary(move |texts| {
            let mut equal = vec![0_u64; texts.len().div_ceil(64)];
            Texts::of(texts).ok()?.for_each_head(|row, head| equal[row / 64] |= u64::from(head == wanted) << (row % 64));
            Some(Arc::new(BooleanArray::new(BooleanBuffer::new(equal.into(), 0, texts.len()), texts.nulls().cloned())))
        })
    })
}

fn containing(part: &str) -> Option<LikePattern> {
    let escaped: String = part.chars().flat_map(|letter| ['\\', letter]).collect();
    LikePattern::parse(&format!("%{escaped}%"), false)
}

/// Makes the kernel of `strpos`, which searches all rows at once. A hit counts only if it ends in the row where it begins.
fn positions(call: &Call<'_>, part: &str) -> Option<Kernel> {
    let finder = (!part.is_empty()).then(|| Finder::new(part).into_owned())?;
    of_texts(call, move |texts| {
        let start = |row: usize| texts.value_offsets()[row] as usize;
        let mut positions = vec![0; texts.len()];
        let mut row = 0;
        while let Some(distance) = finder.find(&texts.value_data()[start(row)..start(texts.len())]) {
            let hit = start(row) + distance;
            row = (row..texts.len()).find(|row| start(row + 1) > hit)?;
            if hit + finder.needle().len() <= start(row + 1) {
                let before = &texts.value(row)[..hit - start(row)];
                positions[row] = 1 + if before.is_ascii() { before.len() } else { before.chars().count() } as i32;
            }
            row += 1;
        }
        Some(Arc::new(Int32Array::new(positions.into(), texts.nulls().cloned())))
    })
}

/// Returns the rows that have a character outside ASCII. It searches all rows at once, 16 bytes at a time.
fn non_ascii_rows(texts: &StringArray) -> impl Iterator<Item = usize> {
    let offsets = texts.value_offsets();
    let mut row = 0;
    std::iter::from_fn(move || {
        let rest = &texts.value_data()[offsets[row] as usize..offsets[texts.len()] as usize];
        let is_ascii = |block: &&[u8; 16]| u128::from_ne_bytes(**block) & u128::from_ne_bytes([0x80; 16]) == 0;
        let skipped = 16 * rest.as_chunks().0.iter().take_while(is_ascii).count();
        let hit = offsets[row] as usize + skipped + rest[skipped..].iter().position(|byte| !byte.is_ascii())?;
        row += offsets[row..].iter().position(|&start| start as usize > hit)?;
        Some(row - 1)
    })
}

/// Makes a kernel that keeps a range of each text's bytes. `of_ascii` computes the range from the length of an ASCII text, and
/// `of_unicode` computes it for any other text.
fn slicing(
    call: &Call<'_>,
    of_ascii: impl Fn(usize) -> Range<usize> + Send + Sync + 'static,
    of_unicode: impl Fn(&str) -> Range<usize> + Send + Sync + 'static,
) -> Option<Kernel> {
    let returns = call.return_type().filter(|_| call.types().is_some_and(|types| types[0].is_string()))?;
    Some(unary(move |texts| {
        let has_long_views = |views: &StringViewArray| views.lengths().any(|length| length > MAX_COPIED_VIEW_BYTES);
        (!texts.as_string_view_opt().is_some_and(has_long_views) && texts.len() <= MAX_SLICED_ROWS).then_some(())?;
        let texts = cast(texts, &DataType::Utf8).ok()?;
        let texts = texts.as_string::<i32>();
        let starts = texts.value_offsets();
        let mut ranges: Vec<_> = starts.windows(2).map(|bounds| of_ascii((bounds[1] - bounds[0]) as usize)).collect();
        for row in non_ascii_rows(texts) {
            ranges[row] = of_unicode(texts.value(row));
        }
        let mut bytes = Vec::with_capacity(ranges.iter().map(Range::len).sum::<usize>() + SHORT_BYTES);
        let mut offsets = vec![0; texts.len() + 1];
        for ((end, range), &start) in offsets[1..].iter_mut().zip(ranges).zip(starts) {
            write_start(&mut bytes, &texts.value_data()[start as usize + range.start..], range.len());
            *end = bytes.len() as i32;
        }
        cast(&with_values(texts, OffsetBuffer::new(offsets.into()), bytes)?, &returns).ok()
    }))
}

/// Builds a string array that has the NULLs of `texts`.
fn with_values(texts: &StringArray, offsets: OffsetBuffer<i32>, bytes: Vec<u8>) -> Option<ArrayRef> {
    Some(Arc::new(StringArray::try_new(offsets, bytes.into(), texts.nulls().cloned()).ok()?))
}

/// Returns the length in bytes of the first `count` characters.
fn bytes_of(text: &str, count: usize) -> usize {
    text.char_indices().nth(count).map_or(text.len(), |(end, _)| end)
}

/// Converts the ASCII letters of all rows at once, and then converts only the other rows by Unicode's rules. Declines if that
/// changes the length of a row, or if all rows are ASCII, which `DataFusion` converts quickly.
fn in_case(texts: &StringArray, of_ascii: fn(&[u8]) -> Vec<u8>, of_unicode: fn(&str) -> String) -> Option<ArrayRef> {
    let offsets = (!texts.is_ascii()).then(|| texts.offsets())?;
    let mut bytes = of_ascii(&texts.value_data()[offsets[0] as usize..offsets[texts.len()] as usize]);
    let offsets = offsets.clone().subtract(offsets[0]);
    for row in non_ascii_rows(texts) {
        let converted = of_unicode(texts.value(row));
        let place = &mut bytes[offsets[row] as usize..offsets[row + 1] as usize];
        (place.len() == converted.len()).then(|| place.copy_from_slice(converted.as_bytes()))?;
    }
    with_values(texts, offsets, bytes)
}

#[cfg(test)]
mod tests {
    use super::super::harness::{assert_declined, assert_taken, compare};
    use super::*;

    /// Returns all sequences of `count` parts.
    fn sequences(parts: &[&str], count: usize) -> Vec<String> {
        let longer =
            |texts: Vec<String>, _| texts.iter().flat_map(|text| parts.iter().map(move |it| format!("{text}{it}"))).collect();
        (0..count).fold(vec![String::new()], longer)
    }

    fn texts(parts: &[&str], count: usize) -> [ArrayRef; 1] {
        [Arc::new([None].into_iter().chain(sequences(parts, count).into_iter().map(Some)).collect::<StringArray>())]
    }

    #[test]
    fn patterns_match_as_in_arrow() {
        let column = texts(&["", "k", "K", "本", "_\n"], 4);
        for (at, pattern) in sequences(&["%", "_", "K", "%k_", "\\_"], 3).iter().enumerate() {
            let operator = ["LIKE", "ILIKE", "NOT LIKE", "NOT ILIKE"][at % 4];
            compare(&format!("a {operator} '{pattern}'"), &column);
            assert_taken(&format!("a {operator} '%k{pattern}%'"), &column);
        }
        for sql in ["a LIKE '%本_k%'", "a LIKE '_本%本_'", "contains(a, '本_')", "contains(a, '%')", "contains(a, '')"] {
            assert_taken(sql, &column);
        }
    }

    #[test]
    fn letters_outside_ascii_keep_their_cases() {
        assert_declined("a ILIKE '%k%'", &texts(&["a", "\u{212a}"], 2));
        assert_declined("a ILIKE '%S%'", &texts(&["a", "\u{17f}"], 2));
        assert_declined("a ILIKE '%é%'", &texts(&["a", "É"], 2));
        let others: String = ('\u{80}'..'\u{20000}').filter(|letter| !['\u{212a}', '\u{17f}'].contains(letter)).collect();
        let others: String = others.chars().filter(|letter| letter.is_lowercase() || letter.is_uppercase()).collect();
        for letter in 'a'..='z' {
            assert_taken(&format!("a ILIKE '%{letter}%'"), &texts(&[&others], 1));
        }
        for sql in ["lower(a)", "upper(a)"] {
            assert_taken(sql, &texts(&["", "aB", " ", "Σ", "é", "ß"], 3));
            assert_declined(sql, &texts(&["a", "İ", "ı"], 2));
        }
    }

    #[test]
    fn parts_of_texts_count_characters() {
        let column = texts(&["", "a", "bcd", "é", "本😀"], 3);
        for count in [0, 1, 2, 5, i64::MAX] {
            for call in ["left(a", "right(a", "substr(a, 1", "substr(a, 3"] {
                assert_taken(&format!("{call}, {count})"), &column);
            }
        }
        for part in ["a", "aa", "dé", "😀", "x"] {
            assert_taken(&format!("strpos(a, '{part}')"), &column);
        }
        for data_type in [DataType::LargeUtf8, DataType::Utf8View] {
            assert_taken("substr(a, 2)", &[cast(&column[0], &data_type).unwrap()]);
        }
        let long = texts(&["", "é", "a text of more than thirty-two bytes"], 3);
        for sql in ["length(a)", "left(a, 40)", "right(a, 33)"] {
            assert_taken(sql, &long);
        }
        assert_declined("left(a, 1)", &[cast(&long[0], &DataType::Utf8View).unwrap()]);
        for sql in ["left(a, -1)", "substr(a, 0, 2)", "substr(a, 1, -1)", "substr(a, 1, length(a))", "right(a, NULL)"] {
            assert_declined(sql, &column);
        }
    }

    #[test]
    fn kernels_work_in_branches_of_case() {
        let [column] = texts(&["", "a", "é"], 3);
        let sql = "CASE WHEN b LIKE '%é%' THEN upper(left(b, 2)) ELSE upper(right(b, 1)) END";
        compare(sql, &[arrow::array::new_null_array(&DataType::Utf8, column.len()), column]);
    }
}
