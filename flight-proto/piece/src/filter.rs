//! Evaluates filters directly on pieces, the separately encoded row ranges of a column chunk.
//!
//! Each filter takes an optional mask of candidate rows, `within`, and returns a mask of the candidates that pass. Both masks
//! have a bit for each row of the piece list. Most other rows are not decoded. Compared values have the column's type, and
//! compare as in Arrow's kernels.
//!
//! Every filter has an implementation for decoded arrays, which works for any encoding (`values.rs`). Most filters also have an
//! implementation that runs directly on encoded integers (`keys.rs`).

mod keys;
mod like;
mod list;
mod values;

use std::ops::{Bound, Range};

use arrow::array::{Array as _, ArrayRef, AsArray as _, Datum, Scalar};
use arrow::buffer::BooleanBuffer;
use arrow::compute::cast;
use arrow::compute::kernels::{cmp, comparison};
use arrow::datatypes::DataType;
use flightcache_proto::Result;

use self::keys::{KeyTest, narrow_by_pairs};
pub use self::like::LikePattern;
use self::list::{MAX_COMPARED_VALUES, SortedList};
use self::values::{Test, by_rows};
use crate::assembly::{Assembly, bytes_type, text_parts};
use crate::bits;
use crate::chunk::PieceList;
use crate::decoder::ParsedEncoding;
use crate::encoded::Comparison;
use crate::error::failed;
use crate::key_set::KeySet;
use crate::keys::Keys;
use crate::piece::Piece;
use crate::reader::PieceReader;
use crate::rows::Rows;

impl PieceList {
    /// Returns a mask of the rows for which `row <comparison> value` is true, where `value` is an array of one row. A comparison
    /// with NULL is never true.
    pub fn rows_comparing(
        &self,
        comparison: Comparison,
        value: &ArrayRef,
        within: Option<&BooleanBuffer>,
    ) -> Result<BooleanBuffer> {
        if is_null(value)? {
            return Ok(BooleanBuffer::new_unset(self.rows()));
        }
        match comparison {
            Comparison::Lt => self.rows_between(Bound::Unbounded, Bound::Excluded(value), within),
            Comparison::LtEq => self.rows_between(Bound::Unbounded, Bound::Included(value), within),
            Comparison::Gt => self.rows_between(Bound::Excluded(value), Bound::Unbounded, within),
            Comparison::GtEq => self.rows_between(Bound::Included(value), Bound::Unbounded, within),
            Comparison::Eq | Comparison::NotEq => self.rows_in_list(value, comparison == Comparison::NotEq, within),
            Comparison::Like | Comparison::NotLike => self.rows_like(comparison, value, within),
        }
    }

    /// Returns a mask of the rows between `low` and `high`, each of which is an array of one row. At least one bound must be
    /// given.
    pub fn rows_between(
        &self,
        low: Bound<&ArrayRef>,
        high: Bound<&ArrayRef>,
        within: Option<&BooleanBuffer>,
    ) -> Result<BooleanBuffer> {
        let mut limits = Vec::new();
        let mut range = Some((i128::MIN, i128::MAX));
        for (bound, inclusive, exclusive) in [(low, Comparison::GtEq, Comparison::Gt), (high, Comparison::LtEq, Comparison::Lt)] {
            let (comparison, value) = match bound {
                Bound::Included(value) => (inclusive, value),
                Bound::Excluded(value) => (exclusive, value),
                Bound::Unbounded => continue,
            };
            if is_null(value)? {
                return Ok(BooleanBuffer::new_unset(self.rows()));
            }
            let is_same_type = limits.iter().all(|(_, other): &(_, &ArrayRef)| other.data_type() == value.data_type());
            let key = Keys::of(value).filter(|keys| is_same_type && !keys.has_wide).map(|keys| i128::from(keys.values[0]));
            range = range.zip(key).map(|((low, high), key)| match comparison {
                Comparison::GtEq => (key, high),
                Comparison::Gt => (key + 1, high),
                Comparison::LtEq => (low, key),
                _ => (low, key - 1),
            });
            limits.push((comparison, value));
        }
        let [(comparison, value), others @ ..] = limits.as_slice() else { return Err(failed(&"a range has no bound")) };
        let keys = range.map(|(low, high)| KeyTest::between(low, high));
        self.narrowed_by(value.data_type(), keys.as_ref(), within, &mut |array| {
            let found = compare(array, *comparison, &Scalar::new(value))?;
            others
                .iter()
                .try_fold(found, |found, (comparison, value)| Ok(&found & &compare(array, *comparison, &Scalar::new(value))?))
        })
    }

    /// Returns a mask of the rows for which SQL's `IN (list)` is true, or `NOT IN (list)` if `is_negated` is set.
    pub fn rows_in_list(&self, list: &ArrayRef, is_negated: bool, within: Option<&BooleanBuffer>) -> Result<BooleanBuffer> {
        if is_negated && list.logical_null_count() > 0 {
            return Ok(BooleanBuffer::new_unset(self.rows()));
        }
        let data_type = list.data_type();
        let list = SortedList::of(list)?;
        let keys = Keys::of(&list.0).filter(|keys| !keys.has_wide);
        let keys = keys.map(|keys| KeyTest::in_list(keys.values.iter().copied()).negated_if(is_negated));
        let texts = bytes_type(data_type).and_then(|_| cast(&list.0, &DataType::Binary).ok());
        let lengths = texts.as_deref().and_then(text_parts).map(|(offsets, _)| {
            let mut lengths: Vec<i64> = offsets.windows(2).map(|ends| i64::from(ends[1] - ends[0])).collect();
            lengths.sort_unstable();
            KeyTest::in_list(lengths.into_iter())
        });
        let few_texts = texts.as_ref().filter(|texts| texts.len() <= MAX_COMPARED_VALUES);
        let few_texts: Option<Vec<&[u8]>> = few_texts.map(|texts| texts.as_binary::<i32>().iter().flatten().collect());
        self.narrowed(within, &mut |piece, words| {
            let list = &list;
            let test = |is_negated| move |array: &ArrayRef| Ok(without_nulls(list.matching(array)?, is_negated, array));
            // FSST stores the length of each string, so only rows that have the length of a listed value are compared.
            if let (Some(ParsedEncoding::Fsst(fsst)), Some(lengths)) = (piece.layout(), &lengths)
                && let Some(bounds) = fsst.lengths.bounds()
            {
                let mut listed = words.to_vec();
                lengths.narrow(&fsst.lengths, bounds, false, &mut listed)?;
                match &few_texts {
                    Some(texts) => fsst.keep_equal(texts, &mut listed)?,
                    None => values::narrow(piece, data_type, None, &mut test(false), &mut listed)?,
                }
                if is_negated {
                    bits::subtract(words, &listed);
                    return KeyTest::between(i128::MIN, i128::MAX).narrow(&fsst.lengths, bounds, false, words);
                }
                words.copy_from_slice(&listed);
                return Ok(());
            }
            values::narrow(piece, data_type, keys.as_ref(), &mut test(is_negated), words)
        })
    }

    /// Returns a mask of the rows that are in `set`, as [`KeySet::contains`] defines it.
    pub fn rows_in_set(&self, set: &KeySet, data_type: &DataType, within: Option<&BooleanBuffer>) -> Result<BooleanBuffer> {
        self.narrowed_by(data_type, Some(&KeyTest::in_set(set)), within, &mut |array| Ok(set.contains(array)))
    }

    /// Returns a mask of the rows for which `self <comparison> other` is true. Both columns must have the same type and number of
    /// rows.
    pub fn rows_comparing_column(
        &self,
        comparison: Comparison,
        other: &Self,
        data_type: &DataType,
        within: Option<&BooleanBuffer>,
    ) -> Result<BooleanBuffer> {
        if self.rows() != other.rows() {
            return Err(failed(&"compared columns differ in their number of rows"));
        }
        let is_order = !matches!(comparison, Comparison::Like | Comparison::NotLike);
        self.narrowed_at(within, &mut |at, words| {
            let piece = &self.as_slice()[at];
            let start = self.starts()[at];
            let twin = other.starts().binary_search(&start).ok().and_then(|at| other.as_slice().get(at));
            if let Some(left) = piece.decoder().and_then(|decoder| decoder.numbers(data_type))
                && let Some(right) = twin.and_then(|twin| twin.decoder()?.numbers(data_type))
                && is_order
                && left.rows() == right.rows()
                && narrow_by_pairs(left, comparison, right, words)?
            {
                return Ok(());
            }
            let mut reader = PieceReader::new(piece, data_type);
            by_rows(piece.rows(), words, &mut |rows| {
                let (range, mask) = match rows {
                    Rows::Masked { range, mask, .. } => (range, Some(mask)),
                    Rows::Range(range) => (range, None),
                    Rows::Listed(_) => return Err(failed(&"a filter lists rows")),
                };
                let mut assembly = Assembly::new(data_type, rows.len());
                let from = start + range.start;
                let select = |part: Range<usize>, first: usize| {
                    let mask = mask.map(|mask| mask.slice(part.start - from, part.len()));
                    Rows::new(part.start - first..part.end - first, mask.as_ref())
                };
                other.append(from..start + range.end, &select, &mut None, &mut assembly)?;
                compare(&reader.view(rows)?, comparison, &assembly.finish()?)
            })
        })
    }

    /// Returns a mask of the rows for which `test` is true. `test` must be a deterministic function of a row's value, and must
    /// return one bit for each row of an array of `data_type`.
    ///
    /// If a piece has few distinct values, `test` receives those values and one NULL instead of the rows. So it may see values
    /// that no candidate row has. If it fails on the distinct values, it is called again with the candidate rows, and only an
    /// error of that call is returned.
    pub fn rows_where(
        &self,
        data_type: &DataType,
        within: Option<&BooleanBuffer>,
        test: &mut dyn FnMut(&ArrayRef) -> Result<BooleanBuffer>,
    ) -> Result<BooleanBuffer> {
        self.narrowed_by(data_type, None, within, test)
    }

    fn rows_like(&self, comparison: Comparison, value: &ArrayRef, within: Option<&BooleanBuffer>) -> Result<BooleanBuffer> {
        let text = value.data_type().is_string().then(|| cast(value, &DataType::Utf8)).transpose().map_err(|e| failed(&e))?;
        let pattern = text.as_ref().and_then(|text| LikePattern::parse(text.as_string::<i32>().value(0), false));
        let mut test = |array: &ArrayRef| match pattern.as_ref().and_then(|pattern| pattern.matching(array)) {
            Some(found) => Ok(without_nulls(found, comparison == Comparison::NotLike, array)),
            None => compare(array, comparison, &Scalar::new(value)),
        };
        self.narrowed(within, &mut |piece, words| {
            // Matching on bytes avoids validating the decompressed strings as UTF-8.
            let as_bytes = pattern.is_some() && matches!(piece.layout(), Some(ParsedEncoding::Fsst(_)));
            values::narrow(piece, if as_bytes { &DataType::Binary } else { value.data_type() }, None, &mut test, words)
        })
    }

    fn narrowed_by(
        &self,
        data_type: &DataType,
        keys: Option<&KeyTest<'_>>,
        within: Option<&BooleanBuffer>,
        test: &mut Test<'_>,
    ) -> Result<BooleanBuffer> {
        self.narrowed(within, &mut |piece, words| values::narrow(piece, data_type, keys, test, words))
    }

    fn narrowed(&self, within: Option<&BooleanBuffer>, narrow: &mut Narrow<'_>) -> Result<BooleanBuffer> {
        self.narrowed_at(within, &mut |at, words| narrow(&self.as_slice()[at], words))
    }

    /// Filters each piece (encoded row range) that has a row selected in `within`, and returns the concatenated row masks.
    /// `narrow` receives the piece's index and row mask, and must clear the bits of the rows that fail the filter.
    fn narrowed_at(
        &self,
        within: Option<&BooleanBuffer>,
        narrow: &mut dyn FnMut(usize, &mut [u64]) -> Result<()>,
    ) -> Result<BooleanBuffer> {
        if within.is_some_and(|within| within.len() != self.rows()) {
            return Err(failed(&"a mask has another number of rows than its chunk"));
        }
        let mut all = vec![0_u64; self.rows().div_ceil(64)];
        for (at, ends) in self.starts().windows(2).enumerate() {
            let start = ends[0];
            let rows = ends[1] - start;
            let mut words = within.map_or_else(|| bits::ones(rows), |within| bits::words_of(&within.slice(start, rows)));
            if !bits::is_zero(&words) {
                narrow(at, &mut words)?;
                bits::place(&words, start, &mut all);
            }
        }
        Ok(bits::mask_of(all, self.rows()))
    }
}

/// A filter function. It receives an encoded array and a bitmask of its rows, and clears the bits of the rows that do not
/// match.
type Narrow<'a> = dyn FnMut(&Piece, &mut [u64]) -> Result<()> + 'a;

fn is_null(value: &ArrayRef) -> Result<bool> {
    if value.len() == 1 { Ok(value.logical_null_count() == 1) } else { Err(failed(&"a compared value is not one row")) }
}

fn compare(array: &ArrayRef, how: Comparison, other: &dyn Datum) -> Result<BooleanBuffer> {
    let kernel = match how {
        Comparison::Eq => cmp::eq,
        Comparison::NotEq => cmp::neq,
        Comparison::Lt => cmp::lt,
        Comparison::LtEq => cmp::lt_eq,
        Comparison::Gt => cmp::gt,
        Comparison::GtEq => cmp::gt_eq,
        Comparison::Like => comparison::like,
        Comparison::NotLike => comparison::nlike,
    };
    let (found, nulls) = kernel(array, other).map_err(|e| failed(&e))?.into_parts();
    Ok(nulls.map_or_else(|| found.clone(), |nulls| &found & nulls.inner()))
}

fn without_nulls(found: BooleanBuffer, is_negated: bool, array: &ArrayRef) -> BooleanBuffer {
    let found = if is_negated { !&found } else { found };
    array.logical_nulls().map_or_else(|| found.clone(), |nulls| &found & nulls.inner())
}
