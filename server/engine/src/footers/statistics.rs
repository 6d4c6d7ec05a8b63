//! Reads a column's statistics from a footer, as far as they can be trusted. Pruning, `min` and `max`, orderings and bounds all
//! use this module.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Float64Array, UInt64Array, make_comparator};
use arrow::compute::{SortOptions, nullif};
use arrow::datatypes::{DataType, Decimal128Type, TimeUnit};
use datafusion::common::ScalarValue;
use flightcache_piece::leaf_types;
use flightcache_table::{ColumnSource, Conversion, FileHead, TimestampNeed};
use parquet::arrow::arrow_reader::statistics::StatisticsConverter;
use parquet::basic::{ColumnOrder, SortOrder, Type as PhysicalType};
use parquet::file::metadata::{ColumnChunkMetaData, FileMetaData, RowGroupMetaData};
use parquet::file::statistics::Statistics;

use super::footer::Footer;
use super::writer_faults::WriterFaults;

/// The least and the greatest value of a column in some row groups, in the table's type. NULL where they are unknown.
///
/// Bounds of floats say nothing of NaN, which writers leave out.
pub(crate) struct ColumnBounds {
    pub(crate) least: ArrayRef,
    pub(crate) greatest: ArrayRef,
    /// Whether every known lower bound is an actual value of the column. `is_greatest_exact` is the same for upper bounds.
    pub(crate) is_least_exact: bool,
    pub(crate) is_greatest_exact: bool,
}

/// Returns whether the bounds in a chunk's statistics were computed with the same sort order that we use for its values.
///
/// The rules are those of `parquet.thrift`, at `Statistics` and `ColumnOrder`. Some writers break them.
fn are_bounds_trusted(file: &FileMetaData, leaf: usize, statistics: &Statistics) -> bool {
    let column = file.schema_descr().column(leaf);
    let is_bytes = matches!(column.physical_type(), PhysicalType::BYTE_ARRAY | PhysicalType::FIXED_LEN_BYTE_ARRAY);
    // Writers computed Parquet's deprecated `min` and `max` statistics with signed comparisons, even for the bytes of strings.
    // Those statistics are therefore reliable only for booleans and signed numbers.
    let is_signed_number =
        column.physical_type() == PhysicalType::BOOLEAN || !is_bytes && column.sort_order() == SortOrder::SIGNED;
    // A decimal's bound that is cut short is another number.
    let is_cut = column.physical_type() == PhysicalType::FIXED_LEN_BYTE_ARRAY
        && column.sort_order() == SortOrder::SIGNED
        && [statistics.min_bytes_opt(), statistics.max_bytes_opt()]
            .iter()
            .flatten()
            .any(|bound| bound.len() as i32 != column.type_length());
    match file.column_orders().map_or(Some(&ColumnOrder::UNDEFINED), |orders| orders.get(leaf)) {
        _ if is_cut || column.sort_order() == SortOrder::UNDEFINED || WriterFaults::of(file.created_by(), &column).bounds => {
            false
        }
        Some(ColumnOrder::TYPE_DEFINED_ORDER(_)) if !statistics.is_min_max_deprecated() => true,
        Some(ColumnOrder::TYPE_DEFINED_ORDER(_) | ColumnOrder::UNDEFINED) => is_signed_number,
        Some(ColumnOrder::UNKNOWN) | None => false,
    }
}

/// Returns the number of NULLs in a chunk, if its writer reports it and is trusted.
fn null_count(file: &FileMetaData, chunk: &ColumnChunkMetaData) -> Option<u64> {
    // A required column has no NULL, whether or not its writer counted them.
    if chunk.column_descr().max_def_level() == 0 {
        return Some(0);
    }
    chunk.statistics()?.null_count_opt().filter(|_| !WriterFaults::of(file.created_by(), chunk.column_descr()).null_counts)
}

/// Returns the bounds of a table's column in row groups of a file.
pub(crate) fn bounds(footer: &Footer, source: &ColumnSource, groups: &[&RowGroupMetaData]) -> Option<ColumnBounds> {
    match source {
        ColumnSource::File(column) => file_bounds(footer, *column, groups),
        ColumnSource::Converted(column, conversion) if conversion.extracted_keys().is_some() => {
            shredded_bounds(footer, *column, conversion, groups)
        }
        ColumnSource::Converted(column, conversion) => {
            let bounds = file_bounds(footer, *column, groups)?;
            let (least, is_exact) = conversion.apply_to_bounds(&bounds.least)?;
            let (greatest, _) = conversion.apply_to_bounds(&bounds.greatest)?;
            Some(ColumnBounds {
                least,
                greatest,
                is_least_exact: is_exact && bounds.is_least_exact,
                is_greatest_exact: is_exact && bounds.is_greatest_exact,
            })
        }
        ColumnSource::Constant(value) => {
            let values = value.to_array_of_size(groups.len()).ok()?;
            Some(ColumnBounds { least: Arc::clone(&values), greatest: values, is_least_exact: true, is_greatest_exact: true })
        }
        ColumnSource::Unreadable(..) => None,
    }
}

/// Returns the minimum and maximum of a shredded variant key, taken from its `typed_value` column. The bounds are unknown in
/// any row group where the untyped `value` column may hold data too.
fn shredded_bounds(
    footer: &Footer,
    column: usize,
    conversion: &Conversion,
    groups: &[&RowGroupMetaData],
) -> Option<ColumnBounds> {
    let [typed, untyped] = footer.file_schema.columns().shredded(column, conversion.extracted_keys()?)?;
    let source = ColumnSource::Converted(typed?, Arc::new(conversion.of_shredded(footer.field(typed?).data_type())?));
    let ColumnBounds { least, greatest, .. } = bounds(footer, &source, groups)?;
    let has_untyped = |group: &&RowGroupMetaData| {
        let chunk = group.column(footer.leaves_of(untyped?).next()?);
        Some(null_count(footer.metadata.file_metadata(), chunk) != Some(chunk.num_values().unsigned_abs()))
    };
    let is_unknown: BooleanArray = groups.iter().map(has_untyped).collect();
    let (least, greatest) = (nullif(&least, &is_unknown).ok()?, nullif(&greatest, &is_unknown).ok()?);
    Some(ColumnBounds { least, greatest, is_least_exact: false, is_greatest_exact: false })
}

/// Returns a column's bounds in a row group, and whether they are disjoint from those of a neighbouring row group.
pub(crate) fn clustering(footer: &Footer, source: &ColumnSource, row_group: u32) -> Option<([ArrayRef; 2], bool)> {
    let own = usize::from(row_group > 0);
    let groups: Vec<_> = footer.metadata.row_groups().iter().skip(row_group as usize - own).take(own + 2).collect();
    let ColumnBounds { least, greatest, .. } =
        bounds(footer, source, &groups).filter(|all| all.least.null_count() + all.greatest.null_count() == 0)?;
    let compare = make_comparator(&greatest, &least, SortOptions::default()).ok()?;
    let is_apart = (0..groups.len()).any(|other| other != own && (compare(own, other).is_le() || compare(other, own).is_le()));
    Some(([least.slice(own, 1), greatest.slice(own, 1)], is_apart))
}

fn file_bounds(footer: &Footer, column: usize, groups: &[&RowGroupMetaData]) -> Option<ColumnBounds> {
    let leaf = footer.flat_leaf(column)?;
    let file = footer.metadata.file_metadata();
    let converter = StatisticsConverter::from_column_index(leaf, footer.field(column), file.schema_descr()).ok()?;
    let statistics = |at: usize| groups[at].column(leaf).statistics();
    let is_trusted: Vec<bool> =
        (0..groups.len()).map(|at| statistics(at).is_some_and(|known| are_bounds_trusted(file, leaf, known))).collect();
    if !is_trusted.contains(&true) {
        return None;
    }
    // The converter panics on a decimal of more bytes than its type has.
    let converted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        Some((converter.row_group_mins(groups.iter().copied()).ok()?, converter.row_group_maxes(groups.iter().copied()).ok()?))
    }));
    let (mut least, mut greatest) = converted.ok()??;
    let data_type = footer.field(column).data_type();
    if data_type.is_floating() {
        least = float_bounds(&least, -0.0)?;
        greatest = float_bounds(&greatest, 0.0)?;
    }
    if let DataType::Decimal128(digits, _) = data_type {
        [&least, &greatest]
            .iter()
            .try_for_each(|bounds| bounds.as_primitive_opt::<Decimal128Type>()?.validate_decimal_precision(*digits).ok())?;
    }
    let compare = make_comparator(&least, &greatest, SortOptions::default()).ok()?;
    // If either bound is NaN, discard both bounds, because the writer's comparisons with NaN make the other bound unreliable
    // too.
    let is_spoiled =
        |at: usize| if least.is_valid(at) && greatest.is_valid(at) { compare(at, at).is_gt() } else { data_type.is_floating() };
    let is_unknown: BooleanArray = (0..groups.len()).map(|at| Some(!is_trusted[at] || is_spoiled(at))).collect();
    let least = nullif(&least, &is_unknown).ok()?;
    let greatest = nullif(&greatest, &is_unknown).ok()?;
    // Writers may truncate the bounds of long text, and flag whether they did.
    let is_text = data_type.is_string() || data_type.is_binary() || matches!(data_type, DataType::FixedSizeBinary(_));
    let is_flag_trusted = !WriterFaults::of(file.created_by(), &file.schema_descr().column(leaf)).exactness;
    let is_exact = |values: &ArrayRef, is_said: fn(&Statistics) -> bool| {
        !data_type.is_floating()
            && (!is_text
                || is_flag_trusted && (0..groups.len()).all(|at| values.is_null(at) || statistics(at).is_some_and(is_said)))
    };
    Some(ColumnBounds {
        is_least_exact: is_exact(&least, Statistics::min_is_exact),
        is_greatest_exact: is_exact(&greatest, Statistics::max_is_exact),
        least,
        greatest,
    })
}

/// Replaces NaN bounds with NULL, and either zero with `zero`. Writers treat 0.0 and -0.0 as equal, but comparisons here may not.
fn float_bounds(bounds: &ArrayRef, zero: f64) -> Option<ArrayRef> {
    let doubles = arrow::compute::cast(bounds, &DataType::Float64).ok()?;
    let doubles = doubles.as_primitive::<arrow::datatypes::Float64Type>().iter();
    let widened: Float64Array =
        doubles.map(|bound| bound.filter(|bound| !bound.is_nan()).map(|bound| if bound == 0.0 { zero } else { bound })).collect();
    arrow::compute::cast(&widened, bounds.data_type()).ok()
}

/// Returns the number of NULLs of a table's column in each of `groups`. An unknown count is NULL.
pub(crate) fn null_counts(footer: &Footer, source: &ColumnSource, groups: &[&RowGroupMetaData]) -> Option<UInt64Array> {
    let of_constant =
        |is_null: bool| groups.iter().map(|group| if is_null { group.num_rows().unsigned_abs() } else { 0 }).collect();
    match source {
        _ if source.is_computed() => None,
        ColumnSource::File(column) if footer.field(*column).data_type().is_null() => Some(of_constant(true)),
        ColumnSource::File(column) | ColumnSource::Converted(column, _) => {
            let leaf = footer.flat_leaf(*column)?;
            Some(groups.iter().map(|group| null_count(footer.metadata.file_metadata(), group.column(leaf))).collect())
        }
        ColumnSource::Constant(value) => Some(of_constant(ScalarValue::is_null(value))),
        ColumnSource::Unreadable(..) => None,
    }
}

/// Extracts the facts that table formats need from a footer.
pub(super) fn head(footer: &Footer) -> FileHead {
    let groups = || footer.metadata.row_groups().iter().filter(|group| group.num_rows() > 0);
    // Also require that the chunk has no minimum or maximum, because some writers report too many NULLs.
    let is_all_null = |group: &RowGroupMetaData, leaf: usize| {
        let chunk = group.column(leaf);
        let has_no_bounds = |known: &&Statistics| known.min_bytes_opt().is_none() && known.max_bytes_opt().is_none();
        chunk.statistics().filter(has_no_bounds).and_then(Statistics::null_count_opt) == Some(chunk.num_values().unsigned_abs())
    };
    let is_null = |column: &usize| {
        !footer.schema.field(*column).data_type().is_nested()
            && groups().all(|group| footer.leaves(*column).all(|leaf| is_all_null(group, leaf)))
    };
    let need_in_group = |group: &RowGroupMetaData, leaf: usize, unit: TimeUnit| {
        let bounds = match group.column(leaf).statistics() {
            _ if is_all_null(group, leaf) => return None,
            Some(known @ Statistics::Int64(values)) if are_bounds_trusted(footer.metadata.file_metadata(), leaf, known) => {
                values.min_opt().zip(values.max_opt()).map(|(min, max)| [*min, *max])
            }
            _ => None,
        };
        let nanos = match unit {
            TimeUnit::Second => 1_000_000_000,
            TimeUnit::Millisecond => 1_000_000,
            TimeUnit::Microsecond => 1_000,
            TimeUnit::Nanosecond => return bounds?.iter().any(|bound| bound % 1_000 != 0).then_some(TimestampNeed::Digits),
        };
        let Some(bounds) = bounds else { return Some(TimestampNeed::MaybeRange) };
        bounds.iter().any(|bound| bound.checked_mul(nanos).is_none()).then_some(TimestampNeed::Range)
    };
    let need = |column: usize| {
        let leaves = footer.leaves(column).zip(leaf_types(footer.schema.field(column).data_type()));
        let needs = leaves.filter_map(|(leaf, data_type)| match data_type {
            DataType::Timestamp(unit, _) => groups().filter_map(|group| need_in_group(group, leaf, *unit)).max(),
            _ => None,
        });
        Some((column, needs.max()?))
    };
    let columns = 0..footer.schema.fields().len();
    FileHead {
        id: footer.id.clone(),
        schema: Arc::clone(&footer.schema),
        rows: footer.rows(),
        null_columns: columns.clone().filter(is_null).collect(),
        timestamp_needs: columns.filter_map(need).collect(),
        pandas_hash: std::sync::OnceLock::new(),
    }
}
