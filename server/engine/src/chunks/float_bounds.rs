//! Computes the exact minimum and maximum of cached float columns. Parquet statistics omit NaN, which sorts above all numbers,
//! so they give no reliable upper bound.

use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_piece::{Chunk, PIECE_ROWS, Selection};

use super::encode::Encoder;
use crate::footers::Footer;

/// Bounds in SQL's order, in which NaN is above all numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FloatBounds {
    pub(crate) least: f64,
    pub(crate) greatest: f64,
    pub(crate) has_nulls: bool,
}

impl FloatBounds {
    fn of(chunk: &Chunk, data_type: &DataType) -> Option<Self> {
        let Chunk::Pieces(pieces) = chunk else { return None };
        let mut bounds = Self { least: f64::INFINITY, greatest: f64::NEG_INFINITY, has_nulls: false };
        let mut rows = Selection::all(pieces.rows());
        while !rows.is_empty() {
            let values = cast(&pieces.read(&rows.split_front(PIECE_ROWS), data_type).ok()?, &DataType::Float64).ok()?;
            bounds.has_nulls |= values.null_count() > 0;
            for value in values.as_primitive::<Float64Type>().iter().flatten() {
                bounds.least = if value < bounds.least { value } else { bounds.least };
                bounds.greatest = if value > bounds.greatest || value.is_nan() { value } else { bounds.greatest };
            }
        }
        Some(bounds)
    }
}

impl Encoder {
    /// Returns the minimum and maximum of a float column chunk, or `None` unless the chunk is in memory in the cache's own
    /// encoding. The first call computes the bounds. Does not count as a cache access.
    pub(crate) async fn float_bounds(
        &self,
        footer: &Footer,
        row_group: u32,
        column: usize,
        meter: &Arc<ScanMeter>,
    ) -> Option<FloatBounds> {
        let data_type = Some(footer.field(column).data_type()).filter(|data_type| data_type.is_floating())?.clone();
        let entry = self.tiers.whole_in_memory(footer, row_group, column)?.0;
        if entry.float_bounds.get().is_some() || matches!(entry.chunk, Chunk::Parquet(_)) {
            return *entry.float_bounds.get()?;
        }
        self.cores
            .compute(meter.payer(), move || *entry.float_bounds.get_or_init(|| FloatBounds::of(&entry.chunk, &data_type)))
            .await
            .ok()?
    }
}
