//! Evaluates filter conditions directly on column chunks in the cache's in-memory encoding.

use std::ops::Bound;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use flightcache_piece::{Chunk, Comparison, PieceList};
use flightcache_proto::Result;
use flightcache_table::ColumnSource;

use super::FilterColumn;
use crate::filter::{Conjunct, ConjunctShape};

/// A column chunk that is cached in the in-memory encoding, rather than as Parquet pages.
struct EncodedColumn<'a> {
    pieces: &'a PieceList,
    /// The column's type in the file.
    data_type: &'a DataType,
    source: &'a ColumnSource,
}

/// Returns the rows of `within` for which all `conjuncts` are true, or `None` if the columns must be decoded first. The conjuncts
/// must read the same columns.
pub(super) fn matching(
    conjuncts: &[Arc<Conjunct>],
    columns: &[&FilterColumn],
    within: Option<&BooleanBuffer>,
) -> Option<Result<BooleanBuffer>> {
    match (columns, conjuncts) {
        ([column], _) => EncodedColumn::of(column)?.matching(conjuncts, within).transpose(),
        ([first, second], [conjunct]) => {
            let ConjunctShape::Columns(comparison) = conjunct.shape() else { return None };
            let first = EncodedColumn::of(first).filter(|column| matches!(column.source, ColumnSource::File(_)))?;
            let second = EncodedColumn::of(second).filter(|column| matches!(column.source, ColumnSource::File(_)))?;
            Some(first.pieces.rows_comparing_column(*comparison, second.pieces, first.data_type, within))
        }
        _ => None,
    }
}

impl<'a> EncodedColumn<'a> {
    fn of(column: &'a FilterColumn) -> Option<Self> {
        let (chunk, data_type) = column.chunk.as_ref().filter(|_| !matches!(column.source, ColumnSource::Unreadable(..)))?;
        let Chunk::Pieces(pieces) = &**chunk else { return None };
        Some(Self { pieces, data_type, source: &column.source })
    }

    fn matching(&self, conjuncts: &[Arc<Conjunct>], within: Option<&BooleanBuffer>) -> Result<Option<BooleanBuffer>> {
        let mut rest: Vec<&Conjunct> = conjuncts.iter().map(AsRef::as_ref).collect();
        let low = self.take_bound(&mut rest, Comparison::GtEq, Comparison::Gt);
        let high = self.take_bound(&mut rest, Comparison::LtEq, Comparison::Lt);
        let mut found = match (&low, &high) {
            (Bound::Unbounded, Bound::Unbounded) => None,
            _ => Some(self.pieces.rows_between(low.as_ref(), high.as_ref(), within)?),
        };
        for conjunct in rest {
            found = Some(self.rows_matching(conjunct, found.as_ref().or(within))?);
        }
        Ok(found)
    }

    /// Finds the first condition that uses the comparison operator `included` or `excluded`, and removes it from `conjuncts`.
    /// Returns its literal as an inclusive or exclusive range bound, respectively.
    fn take_bound(&self, conjuncts: &mut Vec<&Conjunct>, included: Comparison, excluded: Comparison) -> Bound<ArrayRef> {
        let bound = |(at, conjunct): (usize, &&Conjunct)| match conjunct.shape() {
            ConjunctShape::Compare(comparison, value) if *comparison == included => {
                Some((at, Bound::Included(self.in_file(value)?)))
            }
            ConjunctShape::Compare(comparison, value) if *comparison == excluded => {
                Some((at, Bound::Excluded(self.in_file(value)?)))
            }
            _ => None,
        };
        let Some((at, bound)) = conjuncts.iter().enumerate().find_map(bound) else { return Bound::Unbounded };
        conjuncts.remove(at);
        bound
    }

    fn rows_matching(&self, conjunct: &Conjunct, within: Option<&BooleanBuffer>) -> Result<BooleanBuffer> {
        let table_type = conjunct.schema().field(0).data_type();
        let is_text = self.data_type.is_string() && table_type.is_string();
        match conjunct.shape() {
            ConjunctShape::Compare(comparison, value)
                if (is_text || !matches!(comparison, Comparison::Like | Comparison::NotLike))
                    && let Some(value) = self.in_file(value) =>
            {
                self.pieces.rows_comparing(*comparison, &value, within)
            }
            ConjunctShape::InList { list, is_negated } if let Some(list) = self.in_file(list) => {
                self.pieces.rows_in_list(&list, *is_negated, within)
            }
            // The set can be tested on the file's integers even if the table's type is wider, because widening does not change
            // a value.
            ConjunctShape::InSet(keys)
                if self.data_type == table_type || self.data_type.is_integer() && table_type.is_integer() =>
            {
                self.pieces.rows_in_set(keys, self.data_type, within)
            }
            // Strings can be decoded directly into any Arrow string type, so they need no conversion.
            _ if is_text => self.rows_where(conjunct, table_type, within, &|values| Ok(Arc::clone(values))),
            _ => {
                let convert = |values: &ArrayRef| self.source.values(values.len(), |_| Ok(Arc::clone(values)));
                self.rows_where(conjunct, self.data_type, within, &convert)
            }
        }
    }

    /// Evaluates a conjunct on values that are decoded as `decoded_as` and then converted to the table's type.
    fn rows_where(
        &self,
        conjunct: &Conjunct,
        decoded_as: &DataType,
        within: Option<&BooleanBuffer>,
        convert: &dyn Fn(&ArrayRef) -> flightcache_proto::Result<ArrayRef>,
    ) -> Result<BooleanBuffer> {
        self.pieces.rows_where(decoded_as, within, &mut |values| conjunct.evaluate(vec![convert(values)?], values.len()))
    }

    /// Converts values from the table's type to the file's type. Returns `None` unless all comparisons give the same result in
    /// both types.
    fn in_file(&self, values: &ArrayRef) -> Option<ArrayRef> {
        let values = match self.source {
            ColumnSource::Converted(_, conversion) => conversion.constant_in_file(values)?,
            _ => Arc::clone(values),
        };
        (values.data_type() == self.data_type && !self.data_type.is_floating()).then_some(values)
    }
}
