//! The rows that are shuffled together, and the batches that are cut from them.

use std::ops::Range;

use arrow::array::{Array, ArrayRef, RecordBatch, RecordBatchOptions, UInt32Array, new_empty_array};
use arrow::compute::{concat, interleave, take};
use arrow::datatypes::{DataType, SchemaRef};
use arrow::error::ArrowError;

use super::cut::shuffle;

/// Mean value size, in bytes, from which a column counts as wide. The arrays of a wide column are not concatenated before
/// shuffling, because that copy would dominate the cost.
const MIN_WIDE_BYTES: usize = 256;

pub(super) struct Buffer {
    schema: SchemaRef,
    columns: Vec<Column>,
    /// Index of the first row of each part.
    starts: Vec<usize>,
    rows: usize,
    order: Option<UInt32Array>,
}

enum Column {
    Joined(ArrayRef),
    InParts(Vec<ArrayRef>),
}

impl Buffer {
    /// Creates a buffer with the rows of `parts`. The rows are shuffled if there are `seeds`, and keep their order otherwise.
    pub(super) fn new(schema: &SchemaRef, parts: Vec<RecordBatch>, seeds: Option<[u64; 3]>) -> Result<Self, ArrowError> {
        let (mut starts, mut rows) = (Vec::with_capacity(parts.len()), 0);
        let mut by_column = vec![Vec::with_capacity(parts.len()); schema.fields().len()];
        for part in parts {
            starts.push(rows);
            rows += part.num_rows();
            by_column.iter_mut().zip(part.into_parts().1).for_each(|(arrays, array)| arrays.push(array));
        }
        let column = |(arrays, data_type): (Vec<ArrayRef>, &DataType)| {
            let bytes = || arrays.iter().map(|array| array.to_data().get_slice_memory_size().unwrap_or(0)).sum::<usize>();
            let is_bytes = matches!(data_type, DataType::Utf8 | DataType::LargeUtf8 | DataType::Binary | DataType::LargeBinary);
            Ok(if arrays.is_empty() {
                Column::Joined(new_empty_array(data_type))
            } else if seeds.is_some() && is_bytes && bytes() / MIN_WIDE_BYTES >= rows {
                Column::InParts(arrays)
            } else {
                Column::Joined(concat(&borrowed(&arrays))?)
            })
        };
        let types = schema.fields().iter().map(|field| field.data_type());
        let columns = by_column.into_iter().zip(types).map(column).collect::<Result<_, ArrowError>>()?;
        let order = seeds.map(|seeds| {
            let mut order: Vec<u32> = (0..rows as u32).collect();
            shuffle(&mut order, &seeds);
            UInt32Array::from(order)
        });
        Ok(Self { schema: SchemaRef::clone(schema), columns, starts, rows, order })
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns one batch for each range of rows. A batch's buffers hold no other rows, because data loaders copy whole buffers
    /// between processes.
    ///
    /// The batches are built column by column, because one column fits a core's cache, and the whole buffer does not.
    pub(super) fn batches(&self, ranges: &[Range<usize>]) -> Result<Vec<RecordBatch>, ArrowError> {
        let mut batches = vec![Vec::new(); ranges.len()];
        for column in &self.columns {
            for (arrays, range) in batches.iter_mut().zip(ranges) {
                arrays.push(flightcache_size::compact(self.values(column, range.clone())?));
            }
        }
        let batch = |(arrays, range): (Vec<ArrayRef>, &Range<usize>)| {
            let options = RecordBatchOptions::new().with_row_count(Some(range.len()));
            RecordBatch::try_new_with_options(SchemaRef::clone(&self.schema), arrays, &options)
        };
        batches.into_iter().zip(ranges).map(batch).collect()
    }

    fn values(&self, column: &Column, range: Range<usize>) -> Result<ArrayRef, ArrowError> {
        match (column, &self.order) {
            (Column::Joined(array), None) => Ok(array.slice(range.start, range.len())),
            (Column::Joined(array), Some(order)) => take(array, &order.slice(range.start, range.len()), None),
            (Column::InParts(arrays), order) => {
                let place = |at: usize| {
                    let row = order.as_ref().map_or(at, |order| order.value(at) as usize);
                    let part = self.starts.partition_point(|&start| start <= row) - 1;
                    (part, row - self.starts[part])
                };
                interleave(&borrowed(arrays), &range.map(place).collect::<Vec<_>>())
            }
        }
    }
}

fn borrowed(arrays: &[ArrayRef]) -> Vec<&dyn Array> {
    arrays.iter().map(AsRef::as_ref).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{AsArray as _, StringArray};
    use arrow::datatypes::UInt32Type;

    use super::*;

    fn text(id: u32) -> Option<String> {
        (id != 5).then(|| id.to_string().repeat(2 * MIN_WIDE_BYTES))
    }

    #[test]
    fn wide_values_stay_with_their_rows() {
        let ids: ArrayRef = Arc::new(UInt32Array::from_iter_values(0..20));
        let texts: ArrayRef = Arc::new((0..20).map(text).collect::<StringArray>());
        let all = RecordBatch::try_from_iter([("id", ids), ("text", texts)]).unwrap();
        let parts = [(0, 0), (0, 7), (7, 0), (7, 1), (8, 12)].map(|(start, rows)| all.slice(start, rows));
        let buffer = Buffer::new(&all.schema(), parts.into(), Some([1, 2, 3])).unwrap();
        assert!(matches!(buffer.columns[..], [Column::Joined(_), Column::InParts(_)]));
        let mut found = Vec::new();
        for batch in buffer.batches(&[0..9, 9..9, 9..20]).unwrap() {
            let ids = batch.column(0).as_primitive::<UInt32Type>().values();
            assert_eq!(*batch.column(1).as_string::<i32>(), ids.iter().copied().map(text).collect::<StringArray>());
            found.extend_from_slice(ids);
        }
        assert!(!found.is_sorted());
        found.sort_unstable();
        assert_eq!(found, (0..20).collect::<Vec<_>>());
    }
}
