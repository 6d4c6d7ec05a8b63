//! Computes a function of lists or maps on the pieces of an encoded chunk.

use arrow::array::{ArrayRef, new_null_array};
use arrow::datatypes::DataType;
use flightcache_piece::{ListCall, Piece, PieceList, Selection};
use flightcache_proto::Result;

use super::values::{GAP_ROWS, gap};

/// A kernel computes all rows of a piece. If fewer than `1 / DENSE_SHARE` of them are selected, decoding those is faster.
const DENSE_SHARE: usize = 32;

/// Computes `call` for each piece of `lists` that has a selected row. `of_decoded` computes a piece for which there is no kernel.
///
/// Returns the size in bytes and the values, which are NULL for the other pieces. Once the size exceeds `max_bytes`, the later
/// rows are removed from `rows`. Returns `None` if too few rows are selected.
pub(super) fn of_encoded_lists(
    (call, returns): (&ListCall, &DataType),
    lists: &PieceList,
    rows: &mut Selection,
    max_bytes: usize,
    of_decoded: &dyn Fn(&Piece) -> Result<ArrayRef>,
) -> Result<Option<(usize, PieceList)>> {
    let ranges = lists.starts().windows(2).map(|ends| ends[0]..ends[1]);
    if ranges.clone().filter(|range| rows.has_any(range.clone())).map(|range| range.len()).sum::<usize>()
        > rows.len() * DENSE_SHARE
    {
        return Ok(None);
    }
    let nulls = new_null_array(returns, GAP_ROWS);
    let mut bytes = 0;
    let mut pieces = Vec::new();
    for (piece, range) in lists.as_slice().iter().zip(ranges) {
        if !rows.has_any(range.clone()) {
            pieces.extend(gap(&nulls, range.len()));
            continue;
        }
        // The kernel's work is bounded by the piece, and stopping it could corrupt encoder state that all requests share.
        let values = flightcache_guard::exempt(|| call.compute(piece, returns))?;
        let values = values.map_or_else(|| of_decoded(piece).map(Piece::Arrow), Ok)?;
        bytes += values.weight_bytes();
        pieces.push(values);
        if bytes > max_bytes {
            let covered = range.end.min(rows.range().end) - rows.range().start;
            rows.truncate(rows.mask().map_or(covered, |mask| mask.slice(0, covered).count_set_bits()));
        }
    }
    Ok(Some((bytes, pieces.into_iter().collect())))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{AsArray as _, ListArray};
    use arrow::datatypes::{Int64Type, UInt64Type};

    use super::*;

    /// Returns the lengths that are computed for `rows` of three pieces. Each piece has 4,000 lists, of `row % 4` items.
    fn lengths(mut rows: Selection, max_bytes: usize) -> Option<Vec<u64>> {
        let lists = ListArray::from_iter_primitive::<Int64Type, _, _>((0..4_000).map(|row| Some(vec![Some(7); row % 4])));
        let lists = std::iter::repeat_n(Piece::new(Arc::new(lists)), 3).collect();
        let call = (&ListCall::Length, &DataType::UInt64);
        let (_, values) = of_encoded_lists(call, &lists, &mut rows, max_bytes, &|_| panic!("the items are decoded")).unwrap()?;
        assert_eq!(values.rows(), 12_000);
        Some(values.read(&rows, &DataType::UInt64).unwrap().as_primitive::<UInt64Type>().iter().flatten().collect())
    }

    #[test]
    fn dense_rows_are_computed_without_decoding_and_within_the_limit() {
        let odd = || Selection::of_rows((6_001..12_000).step_by(2), 12_000);
        assert_eq!(lengths(odd(), usize::MAX), Some([1, 3].repeat(1_500)));
        assert_eq!(lengths(odd(), 0), Some([1, 3].repeat(500)));
        assert_eq!(lengths(Selection::all(12_000), 40_000), Some([0, 1, 2, 3].repeat(2_000)));
        assert_eq!(lengths(Selection::of_rows([5, 9_000], 12_000), usize::MAX), None);
    }
}
