//! The statistics that the log has for each file, for columns and for struct fields at any depth.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, BooleanArray, NullArray, StringArray, UInt64Array, make_comparator};
use arrow::compute::{SortOptions, cast, concat, is_null, nullif, take};
use arrow::datatypes::{DataType, Field, Int64Type, TimeUnit, TimestampMicrosecondType};
use datafusion::common::ScalarValue;
use delta_kernel::schema::{DataType as Delta, StructField};
use delta_kernel::table_features::ColumnMappingMode;

use super::files::LogFile;
use crate::formats::versioned::{Containers, Nulls, Pruner, ValueRange, above_prefix};

/// Number of characters to which writers truncate strings in statistics by default.
const PREFIX_CHARS: usize = 32;
/// The characters that Spark appends to a maximum string that it has truncated.
const CUT_MARKS: [char; 3] = ['\u{7F}', '\u{FFFD}', char::MAX];
/// Maximum precision of a decimal whose bounds are used. Some writers state decimal bounds as doubles, which hold only this many
/// digits exactly.
const EXACT_DIGITS: u8 = 15;
/// Estimated memory overhead of an array in bytes, in addition to its buffers.
const ARRAY_BYTES: usize = 128;

/// The statistics of all fields that have any, with one row for each file or block. Partition columns come first.
#[derive(Default)]
pub(super) struct Statistics(Vec<FieldStatistics>);

struct FieldStatistics {
    /// The names on the path from the root column to the field.
    path: Arc<[String]>,
    /// The minimums, the maximums, and whether all values are NULL (true) or none is (false). A NULL entry means unknown.
    arrays: [ArrayRef; 3],
}

/// Ranges of rows from several `Statistics`, which are pruned together.
pub(super) struct Rows<'a>(pub(super) Vec<(&'a Statistics, Range<usize>)>);

impl Statistics {
    pub(super) fn add_partition(&mut self, column: &Field, values: ArrayRef) {
        let nulls = values.logical_nulls();
        let are_null: BooleanArray =
            (0..values.len()).map(|at| Some(nulls.as_ref().is_some_and(|nulls| nulls.is_null(at)))).collect();
        self.0.push(FieldStatistics {
            path: [column.name().clone()].into(),
            arrays: [Arc::clone(&values), values, Arc::new(are_null)],
        });
    }

    /// Adds the statistics of a column and its nested fields. `parsed` is the kernel's `stats_parsed` for `files`, which uses
    /// physical names.
    pub(super) fn add(
        &mut self,
        column: &Field,
        logical: &StructField,
        mode: ColumnMappingMode,
        parsed: &ArrayRef,
        files: &[LogFile],
    ) {
        let mut left = vec![(column, logical, Vec::new(), Vec::new())];
        while let Some((field, logical, mut names, mut physical_names)) = left.pop() {
            names.push(field.name().clone());
            physical_names.push(logical.physical_name(mode));
            if let (DataType::Struct(fields), Delta::Struct(logical)) = (field.data_type(), logical.data_type()) {
                let within = fields.iter().zip(logical.fields());
                left.extend(within.map(|(field, logical)| (&**field, logical, names.clone(), physical_names.clone())));
            }
            if field.data_type().is_nested() || field.data_type().is_null() {
                continue;
            }
            let values = |which: &str, data_type: &DataType| {
                cast(&child(parsed, &[&[which], &physical_names[..]].concat())?, data_type).ok()
            };
            let bounds = |which: &str| has_exact_bounds(field.data_type()).then(|| values(which, field.data_type())).flatten();
            let are_null = values("nullCount", &DataType::Int64).map(|counts| {
                let of_file = |(nulls, file): (Option<i64>, &LogFile)| {
                    nulls.filter(|&nulls| nulls == 0 || file.rows == Some(nulls as u64)).map(|nulls| nulls != 0)
                };
                Arc::new(counts.as_primitive::<Int64Type>().iter().zip(files).map(of_file).collect::<BooleanArray>()) as ArrayRef
            });
            let least = bounds("minValues").map(|bounds| widened(bounds, false));
            let arrays = [least, bounds("maxValues").map(|bounds| widened(bounds, true)), are_null];
            if arrays.iter().any(Option::is_some) {
                let arrays = arrays.map(|array| array.unwrap_or_else(|| Arc::new(NullArray::new(files.len()))));
                self.0.push(FieldStatistics { path: names.into(), arrays });
            }
        }
    }

    /// Concatenates the rows of all `parts`, and keeps only the fields that all parts have.
    pub(super) fn concat(parts: &[Self]) -> Self {
        let Some(first) = parts.first() else { return Self::default() };
        first.map(|field, which| {
            let arrays = parts.iter().map(|part| Some(&*part.field(|path| *path == *field.path)?.arrays[which]));
            concat(&arrays.collect::<Option<Vec<_>>>()?).ok()
        })
    }

    pub(super) fn take(&self, rows: &[usize]) -> Self {
        let rows = UInt64Array::from_iter_values(rows.iter().map(|&row| row as u64));
        self.map(|field, which| take(&field.arrays[which], &rows, None).ok())
    }

    /// Returns statistics with a single row that covers all `rows`.
    pub(super) fn bounds(&self, rows: Range<usize>) -> Self {
        self.map(|field, which| {
            let values = field.arrays[which].slice(rows.start, rows.len());
            // Floats get no bounds, because a partition value may be NaN, which a range does not cover.
            let is_known = values.logical_null_count() == 0 && !values.data_type().is_floating();
            let order = is_known.then(|| make_comparator(&values, &values, SortOptions::default()).ok()).flatten();
            let row = order.and_then(|order| match which {
                0 => (0..rows.len()).min_by(|&a, &b| order(a, b)),
                1 => (0..rows.len()).max_by(|&a, &b| order(a, b)),
                _ => (0..rows.len()).all(|row| order(0, row).is_eq()).then_some(0),
            });
            take(&values, &UInt64Array::from(vec![row.map(|row| row as u64)]), None).ok()
        })
    }

    /// Rebuilds the three arrays of each field by calling `array`. A field is omitted if any of these calls returns `None`.
    fn map(&self, array: impl Fn(&FieldStatistics, usize) -> Option<ArrayRef>) -> Self {
        let field = |field: &FieldStatistics| {
            Some(FieldStatistics {
                path: Arc::clone(&field.path),
                arrays: [array(field, 0)?, array(field, 1)?, array(field, 2)?],
            })
        };
        Self(self.0.iter().filter_map(field).collect())
    }

    fn field(&self, is_path: impl Fn(&[String]) -> bool) -> Option<&FieldStatistics> {
        self.0.iter().find(|field| is_path(&field.path))
    }

    /// Returns a comparator that orders rows by the minimums of the first `fields` fields.
    pub(super) fn order(&self, fields: usize) -> impl Fn(usize, usize) -> Ordering {
        let order = |field: &FieldStatistics| make_comparator(&field.arrays[0], &field.arrays[0], SortOptions::default()).ok();
        let orders: Vec<_> = self.0.iter().take(fields).filter_map(order).collect();
        move |a, b| orders.iter().map(|order| order(a, b)).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    }

    pub(super) fn partition_value(&self, column: &str, row: usize) -> Option<ScalarValue> {
        ScalarValue::try_from_array(&self.field(|path| path == [column])?.arrays[0], row).ok()
    }

    pub(super) fn field_count(&self) -> usize {
        self.0.len()
    }

    /// Keeps only the first `fields` fields, and returns the number of bytes freed.
    pub(super) fn truncate(&mut self, fields: usize) -> usize {
        Self(self.0.split_off(fields.min(self.0.len()))).weight_bytes()
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.0.iter().flat_map(|field| &field.arrays).map(|array| array.get_array_memory_size() + ARRAY_BYTES).sum()
    }
}

impl FieldStatistics {
    fn range(&self, row: usize) -> ValueRange {
        let [least, greatest, are_null] = &self.arrays;
        let value = |values: &ArrayRef| ScalarValue::try_from_array(values, row).ok().filter(|value| !value.is_null());
        let nulls = match are_null.as_boolean_opt().filter(|are_null| are_null.is_valid(row)) {
            Some(are_null) if are_null.value(row) => Nulls::All,
            Some(_) => Nulls::None,
            None => Nulls::Unknown,
        };
        ValueRange { least: value(least), greatest: value(greatest), nulls }
    }
}

impl Rows<'_> {
    /// Returns the statistics rows that `pruner` cannot rule out. Each is given as the index of its `Statistics` and the row
    /// number within it.
    pub(super) fn kept(&self, pruner: Option<&Pruner>) -> Vec<(usize, usize)> {
        let all: Vec<_> = self.0.iter().enumerate().flat_map(|(at, (_, rows))| rows.clone().map(move |row| (at, row))).collect();
        Pruner::kept(pruner, self).into_iter().map(|at| all[at]).collect()
    }
}

impl Containers for Rows<'_> {
    fn count(&self) -> usize {
        self.0.iter().map(|(_, rows)| rows.len()).sum()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        let ranges = self.0.iter().flat_map(|(statistics, rows)| {
            let field = statistics.field(|names| names.iter().eq(path.iter().map(|field| field.name())));
            rows.clone().map(move |row| field.map_or_default(|field| field.range(row)))
        });
        ranges.collect()
    }
}

/// Returns the nested field at `path` within a struct array. The field is NULL wherever an enclosing struct is NULL.
pub(super) fn child(array: &ArrayRef, path: &[&str]) -> Option<ArrayRef> {
    let Some((name, rest)) = path.split_first() else { return Some(Arc::clone(array)) };
    child(&nullif(array.as_struct_opt()?.column_by_name(name)?, &is_null(array).ok()?).ok()?, rest)
}

/// Returns whether the bounds of this type are reliable. They are not for floats, where they ignore NaN, or for decimals with
/// more digits than a double holds.
fn has_exact_bounds(data_type: &DataType) -> bool {
    !data_type.is_floating() && !matches!(data_type, DataType::Decimal128(digits, _) if *digits > EXACT_DIGITS)
}

/// Widens bounds to cover what writers truncate: the digits below milliseconds, and the ends of long strings.
fn widened(bounds: ArrayRef, are_greatest: bool) -> ArrayRef {
    match bounds.data_type() {
        DataType::Timestamp(TimeUnit::Microsecond, zone) => {
            let widen = |micros: i64| micros.checked_add(if are_greatest { 999 } else { -999 });
            let widened = bounds.as_primitive::<TimestampMicrosecondType>().unary_opt::<_, TimestampMicrosecondType>(widen);
            Arc::new(widened.with_timezone_opt(zone.clone()))
        }
        DataType::Utf8 if are_greatest => {
            let widen = |text: &str| {
                let is_cut = text.ends_with(CUT_MARKS) || text.chars().count() >= PREFIX_CHARS;
                if is_cut { above_prefix(text.trim_end_matches(CUT_MARKS)) } else { Some(text.to_owned()) }
            };
            Arc::new(bounds.as_string::<i32>().iter().map(|text| widen(text?)).collect::<StringArray>())
        }
        _ => bounds,
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{Float64Array, Int32Array};

    use super::*;

    #[test]
    fn the_bounds_of_rows_hold_for_each_of_them() {
        let bounds = |values: ArrayRef, rows: Range<usize>| {
            let mut statistics = Statistics::default();
            statistics.add_partition(&Field::new("k", values.data_type().clone(), true), values);
            statistics.bounds(rows).0[0].range(0)
        };
        let numbers = || Arc::new(Int32Array::from(vec![Some(9), Some(5), Some(-1), Some(3), None, None]));
        assert_eq!(
            bounds(numbers(), 1..4),
            ValueRange { least: Some((-1).into()), greatest: Some(5.into()), nulls: Nulls::None }
        );
        assert_eq!(bounds(numbers(), 3..5), ValueRange::default());
        assert_eq!(bounds(numbers(), 4..6), ValueRange { nulls: Nulls::All, ..ValueRange::default() });
        let floats = Arc::new(Float64Array::from(vec![1.0, f64::NAN]));
        assert_eq!(bounds(floats, 0..2), ValueRange { nulls: Nulls::None, ..ValueRange::default() });
    }
}
