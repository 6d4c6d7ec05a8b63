//! Reads the NaN counts and the column order `IEEE_754_TOTAL_ORDER` from a footer. The Parquet library drops both.

use flightcache_proto::thrift;
use parquet::basic::{ColumnOrder, LogicalType, SortOrder, Type as PhysicalType};
use parquet::file::metadata::{FileMetaData, ParquetMetaData};
use parquet::schema::types::ColumnDescriptor;

/// The ids of `row_groups`, `columns`, `meta_data`, `statistics` and `nan_count` in `parquet.thrift`.
const NAN_COUNT: [u64; 5] = [4, 1, 3, 12, 9];
/// The ids of `column_orders` and `IEEE_754_TOTAL_ORDER`.
const TOTAL_ORDER: [u64; 2] = [7, 2];

/// The chunks whose statistics report a NaN count of 0, as ascending pairs of row group and leaf. Any other chunk may have a NaN.
#[derive(Default)]
pub(crate) struct NanFreeChunks(Vec<(u32, u32)>);

impl NanFreeChunks {
    /// Reads the NaN counts from `bytes`, the serialized footer that `metadata` was parsed from.
    pub(super) fn read(metadata: &ParquetMetaData, bytes: &[u8]) -> Self {
        let mut chunks = Vec::new();
        if metadata.file_metadata().schema_descr().columns().iter().any(|leaf| is_float(leaf)) {
            thrift::find(bytes, &NAN_COUNT, &mut |places, count| {
                if let (&[group, leaf], Some(0)) = (places, count) {
                    chunks.push((group as u32, leaf as u32));
                }
            });
        }
        Self(chunks)
    }

    /// Returns a set in which the first leaf has no NaN in any of `row_groups` row groups.
    pub(super) fn first(row_groups: u32) -> Self {
        Self((0..row_groups).map(|group| (group, 0)).collect())
    }

    pub(crate) fn contains(&self, row_group: u32, leaf: usize) -> bool {
        self.0.binary_search(&(row_group, leaf as u32)).is_ok()
    }
}

/// Replaces the total order of float columns with the type-defined order. Bounds mean the same in both orders, unless they are
/// NaN.
pub(super) fn with_float_orders(metadata: ParquetMetaData, bytes: &[u8]) -> ParquetMetaData {
    let file = metadata.file_metadata();
    let Some(mut orders) = file.column_orders().filter(|orders| orders.contains(&ColumnOrder::UNKNOWN)).cloned() else {
        return metadata;
    };
    thrift::find(bytes, &TOTAL_ORDER, &mut |places, _| {
        if let &[leaf] = places
            && file.schema_descr().columns().get(leaf).is_some_and(|leaf| is_float(leaf))
            && let Some(order) = orders.get_mut(leaf)
        {
            *order = ColumnOrder::TYPE_DEFINED_ORDER(SortOrder::SIGNED);
        }
    });
    let writer = file.created_by().map(str::to_owned);
    let file = FileMetaData::new(
        file.version(),
        file.num_rows(),
        writer,
        file.key_value_metadata().cloned(),
        file.schema_descr_ptr(),
        Some(orders),
    );
    ParquetMetaData::new(file, metadata.into_builder().take_row_groups())
}

fn is_float(leaf: &ColumnDescriptor) -> bool {
    matches!(leaf.physical_type(), PhysicalType::FLOAT | PhysicalType::DOUBLE)
        || leaf.logical_type_ref() == Some(&LogicalType::Float16)
}
