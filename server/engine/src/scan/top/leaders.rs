//! The top rows found so far. Keys are compared as bytes, in Arrow's row format.

use std::collections::BinaryHeap;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Float32Type, Float64Type};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, Rows, SortField};
use flightcache_piece::canonical_float;

/// One column of an `ORDER BY` clause.
pub(super) struct SortKey {
    /// The index of the key's column in the plan's table.
    pub(super) column: usize,
    pub(super) options: SortOptions,
    converter: RowConverter,
}

impl SortKey {
    pub(super) fn new(column: usize, data_type: &DataType, options: SortOptions) -> Result<Self, ArrowError> {
        Ok(Self { column, options, converter: RowConverter::new(vec![SortField::new_with_options(data_type.clone(), options)])? })
    }

    /// Encodes `values` in Arrow's row format. No encoded value is a prefix of another, so the bytes of several keys can be
    /// concatenated and keep their order.
    pub(super) fn encode(&self, values: ArrayRef) -> Result<Rows, ArrowError> {
        self.converter.convert_columns(&[canonical(values)])
    }
}

/// Normalizes floats to a single zero and a single NaN, so that Arrow orders them as SQL does.
pub(super) fn canonical(values: ArrayRef) -> ArrayRef {
    match values.data_type() {
        DataType::Float32 => Arc::new(values.as_primitive::<Float32Type>().unary::<_, Float32Type>(canonical_float)),
        DataType::Float64 => Arc::new(values.as_primitive::<Float64Type>().unary::<_, Float64Type>(canonical_float)),
        _ => values,
    }
}

/// A top-k candidate: its encoded sort key, the index of its row group in the plan, and its row number in that row group. The
/// two numbers break ties, so the result depends on neither caching nor the order in which row groups are read.
pub(super) type Leader = (Box<[u8]>, usize, usize);

pub(super) struct Leaders {
    places: usize,
    /// A max-heap, whose top is the row that sorts last.
    heap: BinaryHeap<Leader>,
    key_bytes: usize,
    /// An upper bound on the keys of the top rows, known because another node already has enough rows within this bound.
    bound: Option<Box<[u8]>>,
}

impl Leaders {
    pub(super) fn new(places: usize) -> Self {
        Self { places, heap: BinaryHeap::new(), key_bytes: 0, bound: None }
    }

    pub(super) fn within(self, bound: Option<Box<[u8]>>) -> Self {
        Self { bound, ..self }
    }

    /// Returns the greatest keys that may still enter the top rows, or `None` if any row would enter.
    pub(super) fn bound(&self) -> Option<&[u8]> {
        self.heap.peek().filter(|_| self.is_full()).map(|last| &*last.0).or(self.bound.as_deref())
    }

    fn is_full(&self) -> bool {
        self.heap.len() == self.places
    }

    /// Returns whether a row would enter the top rows.
    pub(super) fn admits(&self, keys: &[u8], unit: usize, row: usize) -> bool {
        match self.heap.peek().filter(|_| self.is_full()) {
            Some(last) => (keys, unit, row) < (&last.0, last.1, last.2),
            None => self.bound.as_deref().is_none_or(|bound| keys <= bound),
        }
    }

    /// Adds a row if it belongs to the top rows so far, and returns whether it was added.
    pub(super) fn add(&mut self, keys: &[u8], unit: usize, row: usize) -> bool {
        if !self.admits(keys, unit, row) {
            return false;
        }
        if self.is_full() {
            self.key_bytes -= self.heap.pop().map_or(0, |last| last.0.len());
        }
        self.key_bytes += keys.len();
        self.heap.push((keys.into(), unit, row));
        true
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        (self.key_bytes + self.heap.capacity() * size_of::<Leader>()) as u64
    }

    pub(super) fn into_sorted(self) -> Vec<Leader> {
        self.heap.into_sorted_vec()
    }
}
