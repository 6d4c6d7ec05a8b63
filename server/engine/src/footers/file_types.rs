//! Overrides the Arrow types of a file's columns where the Parquet library's default types would lose information.
//!
//! | Parquet | the library | here |
//! |---|---|---|
//! | INT96 | nanoseconds, which wrap around outside the years 1677 to 2262 | microseconds, or checked nanoseconds |
//! | INTERVAL | days and milliseconds | months too |
//! | ENUM | bytes | text |
//! | UUID, JSON, VARIANT | plain bytes, text and structs | Arrow's extension types |
//!
//! Tests: `ci/tests/test_lakes.py`.

use std::ops::Range;

use arrow::datatypes::{DataType, Field, IntervalUnit, Schema, TimeUnit};
use flightcache_datafusion::schema::{EXTENSION_NAME, JSON, UUID};
use flightcache_object::Int96Unit;
use flightcache_piece::{LegacyCalendar, map_leaves};
use flightcache_variant::mark_variants;
use parquet::arrow::ARROW_SCHEMA_META_KEY;
use parquet::basic::{ConvertedType, LogicalType, Type as PhysicalType};
use parquet::file::metadata::FileMetaData;
use parquet::schema::types::ColumnDescriptor;

/// How a column is decoded.
///
/// This value is part of a chunk's cache key, in memory and on disk, so chunks that were decoded differently are never
/// confused.
///
/// Only a `Plain` column is sent to clients as a chunk, since clients decode all chunks with the library's default types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Reading {
    /// Decoded as the Parquet library's default type.
    #[default]
    Plain = 0,
    /// Decoded as a type other than the library's default.
    Retyped = 1,
    /// INT96 is decoded as nanoseconds, and a value out of range is an error.
    CheckedNanoseconds = 2,
    /// Dates and times are converted from Spark's legacy calendar.
    Rebased = 3,
}

/// Returns a file's schema with this module's type overrides applied, and how to decode each top-level column. `leaves` holds
/// the range of Parquet leaf columns of each top-level column.
pub(super) fn retyped(schema: &Schema, file: &FileMetaData, leaves: &[Range<usize>], int96: Int96Unit) -> (Schema, Vec<Reading>) {
    // Arrow writers store either a month interval or a day interval as INTERVAL, and record which kind it is in the embedded
    // Arrow schema.
    let has_arrow_schema = file.key_value_metadata().into_iter().flatten().any(|entry| entry.key == ARROW_SCHEMA_META_KEY);
    let calendar = LegacyCalendar::of(file);
    let mut roots = file.schema_descr().root_schema().get_fields().iter();
    let retype = |(field, leaves): (&std::sync::Arc<Field>, &Range<usize>)| {
        let mut leaves = file.schema_descr().columns()[leaves.clone()].iter();
        let is_rebased = leaves.clone().any(|leaf| calendar.applies_to(leaf));
        let mut has_nanoseconds = false;
        let retyped = map_leaves(field, &mut |leaf| {
            let Some(parquet) = leaves.next() else { return leaf.clone() };
            match (parquet.physical_type(), leaf.data_type()) {
                (PhysicalType::INT96, DataType::Timestamp(TimeUnit::Nanosecond, zone)) => {
                    has_nanoseconds |= int96 == Int96Unit::Nanoseconds;
                    let unit = if int96 == Int96Unit::Nanoseconds { TimeUnit::Nanosecond } else { TimeUnit::Microsecond };
                    leaf.clone().with_data_type(DataType::Timestamp(unit, zone.clone()))
                }
                (_, DataType::Interval(_)) if !has_arrow_schema => {
                    leaf.clone().with_data_type(DataType::Interval(IntervalUnit::MonthDayNano))
                }
                (_, DataType::Binary) if parquet.converted_type() == ConvertedType::ENUM => {
                    leaf.clone().with_data_type(DataType::Utf8)
                }
                _ => with_extension(leaf, parquet),
            }
        });
        let retyped = roots.next().map(|root| mark_variants(&retyped, root)).unwrap_or(retyped);
        let reading = match (has_nanoseconds, retyped.data_type() == field.data_type()) {
            (true, _) => Reading::CheckedNanoseconds,
            _ if is_rebased => Reading::Rebased,
            (false, true) => Reading::Plain,
            (false, false) => Reading::Retyped,
        };
        (retyped, reading)
    };
    let (fields, readings): (Vec<_>, Vec<_>) = schema.fields().iter().zip(leaves).map(retype).unzip();
    (Schema::new_with_metadata(fields, schema.metadata().clone()), readings)
}

fn with_extension(leaf: &Field, parquet: &ColumnDescriptor) -> Field {
    let name = match (parquet.logical_type_ref(), leaf.data_type()) {
        (Some(LogicalType::Uuid), DataType::FixedSizeBinary(16)) => UUID,
        (_, text) if text.is_string() && parquet.converted_type() == ConvertedType::JSON => JSON,
        _ => return leaf.clone(),
    };
    let mut leaf = leaf.clone();
    if !leaf.metadata().contains_key(EXTENSION_NAME) {
        leaf.metadata_mut()
            .extend([(EXTENSION_NAME.to_owned(), name.to_owned()), ("ARROW:extension:metadata".to_owned(), String::new())]);
    }
    leaf
}
