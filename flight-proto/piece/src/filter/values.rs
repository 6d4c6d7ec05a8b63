//! Evaluates an arbitrary predicate on an encoded column, using the encoding to test as few values as possible, such as each
//! dictionary value only once.

use arrow::array::{Array as _, ArrayRef, new_null_array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::concat;
use arrow::datatypes::DataType;
use flightcache_proto::Result;

use super::keys::KeyTest;
use crate::bits;
use crate::decoder::{DecodedValues, Dictionary, Numbers, ParsedEncoding};
use crate::error::failed;
use crate::form::Integers;
use crate::offsets::Offsets;
use crate::piece::Piece;
use crate::reader::PieceReader;
use crate::rows::Rows;

/// Number of rows that are decoded and tested at a time, chosen so that they stay in the L2 cache.
const DECODED_ROWS: usize = 4 << 10;
/// Minimum factor by which a shortcut must reduce the number of predicate evaluations, compared with testing each selected row.
/// The shortcuts test each run of equal values once, or each possible integer value once.
const MIN_ROWS_PER_VALUE: usize = 2;
/// If more than one in this many rows of a plain Arrow array are selected, evaluating a predicate on all rows is faster than
/// first copying out the selected rows.
const DENSE_SHARE: usize = 4;

/// A predicate that returns one bit for each row of an array.
pub(super) type Test<'a> = dyn FnMut(&ArrayRef) -> Result<BooleanBuffer> + 'a;

/// Clears the bits in `words` of the piece's rows that fail `test`. If `keys` is given, it must be an equivalent predicate on
/// the stored integers, and the predicate must reject NULL rows.
pub(super) fn narrow(
    piece: &Piece,
    data_type: &DataType,
    keys: Option<&KeyTest<'_>>,
    test: &mut Test<'_>,
    words: &mut [u64],
) -> Result<()> {
    let numbers = piece.decoder().and_then(|decoder| decoder.numbers(data_type));
    let is_done = match (piece, numbers.and_then(|numbers| Some((numbers, numbers.bounds()?))), keys) {
        (_, Some((numbers, bounds)), Some(keys)) => return keys.narrow(numbers, bounds, false, words),
        (_, Some((numbers, bounds)), None) => by_integers(numbers, bounds, data_type, test, words)?,
        (Piece::Encoded(encoded), ..) => match piece.layout() {
            Some(ParsedEncoding::Dictionary(dictionary)) => by_dictionary(dictionary, data_type, test, words)?,
            Some(ParsedEncoding::Constant) => {
                if !run(test, &encoded.read(0..1, None, data_type)?)?.value(0) {
                    words.fill(0);
                }
                true
            }
            _ => false,
        },
        (Piece::Arrow(array), ..) => {
            let is_dense =
                array.data_type() == data_type && data_type.is_primitive() && bits::count(words) * DENSE_SHARE > array.len();
            let found = is_dense.then(|| attempt(test, array)).flatten();
            found.map(|found| bits::intersect(words, &bits::words_of(&found))).is_some()
        }
    };
    if is_done {
        return Ok(());
    }
    let mut reader = PieceReader::new(piece, data_type);
    by_rows(piece.rows(), words, &mut |rows| run(test, &reader.view(rows)?))
}

/// Clears the bits in `words` of the rows for which `test` returns false. `test` receives only the rows whose bit is still set.
pub(super) fn by_rows(rows: usize, words: &mut [u64], test: &mut dyn FnMut(&Rows) -> Result<BooleanBuffer>) -> Result<()> {
    // Each call of `test` has a fixed cost, so aim for `DECODED_ROWS` selected rows per call. For example, if a quarter of the
    // rows are selected, each call covers a range four times as long.
    let stride = DECODED_ROWS * (rows / bits::count(words).max(1)).clamp(1, 16);
    for (start, words) in (0..rows).step_by(stride).zip(words.chunks_mut(stride / 64)) {
        if bits::is_zero(words) {
            continue;
        }
        let len = stride.min(rows - start);
        let selected = Rows::new(start..start + len, Some(&bits::mask_of(words.to_vec(), len)));
        let found = bits::words_of(&test(&selected)?);
        match &selected {
            Rows::Masked { positions, .. } => bits::keep_found(words, start, positions, &found),
            _ => bits::intersect(words, &found),
        }
    }
    Ok(())
}

fn run(test: &mut Test<'_>, array: &ArrayRef) -> Result<BooleanBuffer> {
    let found = test(array)?;
    if found.len() == array.len() { Ok(found) } else { Err(failed(&"a filter gave another number of rows")) }
}

/// Evaluates `test` on values that might not occur in any selected row, such as a whole dictionary. An error may then be
/// irrelevant, so it becomes `None`, and the caller falls back to testing the rows themselves.
fn attempt(test: &mut Test<'_>, array: &ArrayRef) -> Option<BooleanBuffer> {
    run(test, array).ok()
}

/// Filters rows by testing each dictionary value once. Returns false if the caller must test the rows instead.
fn by_dictionary(dictionary: &Dictionary, data_type: &DataType, test: &mut Test<'_>, words: &mut [u64]) -> Result<bool> {
    if !dictionary.is_small_for(bits::count(words)) || !dictionary.has_all_values() {
        return Ok(false);
    }
    let values = dictionary.values(&mut DecodedValues::default(), data_type)?;
    by_table(&dictionary.codes, 0, values, test, words)
}

/// Tries to filter an integer column without calling the predicate `test` on every row. It instead tests each run of equal
/// values once, or each integer in `base..=max` once. Returns false if neither shortcut applies, and the caller must then test
/// each row.
fn by_integers(
    numbers: &Numbers,
    (base, max): (i64, i64),
    data_type: &DataType,
    test: &mut Test<'_>,
    words: &mut [u64],
) -> Result<bool> {
    let most = bits::count(words) / MIN_ROWS_PER_VALUE;
    let span = max.abs_diff(base);
    let has_nulls = numbers.nulls()?.is_some();
    if let Some(runs) = numbers.tree.as_runs().filter(|runs| !has_nulls && runs.len <= most && runs.len as u64 <= span) {
        let values = runs.values.integers(&Rows::Range(0..runs.len), base, max).to_array(data_type)?;
        return Ok(attempt(test, &values).map(|found| runs.narrow(&bits::words_of(&found), words)).is_some());
    }
    if span >= most as u64 {
        return Ok(false);
    }
    let all = Integers { base, max, offsets: Offsets::U64((0..=span).collect()), nulls: None };
    by_table(numbers, base, all.to_array(data_type)?, test, words)
}

/// Filters rows with a lookup table. Evaluates `test` once on `values`, and gives each row that stores the integer `base + i`
/// the result for `values[i]`. Returns false if the caller must evaluate `test` on each row instead.
fn by_table(keys: &Numbers, base: i64, mut values: ArrayRef, test: &mut Test<'_>, words: &mut [u64]) -> Result<bool> {
    let len = values.len();
    let has_nulls = keys.nulls()?.is_some();
    if has_nulls {
        values = concat(&[&values, &new_null_array(values.data_type(), 1)]).map_err(|e| failed(&e))?;
    }
    let Some((found, bounds)) = attempt(test, &values).zip(keys.bounds()) else { return Ok(false) };
    let passing = bits::positions(&bits::words_of(&found.slice(0, len)), 0);
    let passing = KeyTest::in_list(passing.iter().map(|&at| base + i64::from(at)));
    passing.narrow(keys, bounds, has_nulls && found.value(len), words)?;
    Ok(true)
}
