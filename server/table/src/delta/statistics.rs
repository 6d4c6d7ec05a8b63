//! What the log says of the values of each file: for columns, and for the fields of structs at any depth.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::compute::{cast, concat, is_null, nullif};
use arrow::datatypes::{DataType, Field};
use datafusion::common::ScalarValue;
use delta_kernel::schema::{DataType as Delta, StructField};
use delta_kernel::table_features::ColumnMappingMode;

use crate::versioned::{Nulls, ValueRange, above_prefix};

/// Writers cut texts in statistics to so many characters by default.
const PREFIX_CHARS: usize = 32;
/// What Spark appends to a greatest text that it has cut.
const CUT_MARKS: [char; 3] = ['\u{7F}', '\u{FFFD}', char::MAX];
/// Some writers state decimals as doubles, which have so many digits exactly.
const EXACT_DIGITS: u8 = 15;

/// The statistics of the fields that have some, by the names on the way to each.
#[derive(Default)]
pub(super) struct Statistics(HashMap<Vec<String>, FieldStatistics>);

/// Each array has a value for each file.
struct FieldStatistics {
    least: Option<ArrayRef>,
    greatest: Option<ArrayRef>,
    nulls: Option<ArrayRef>,
}

impl Statistics {
    /// Adds those of a column. `batches` are the kernel's `stats_parsed`, which has the physical names.
    pub(super) fn add(&mut self, column: &Field, logical: &StructField, mode: ColumnMappingMode, batches: &[Option<ArrayRef>]) {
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
                let path = [&[which], &physical_names[..]].concat();
                let parts: Vec<ArrayRef> = batches.iter().map(|batch| child(batch.as_ref()?, &path)).collect::<Option<_>>()?;
                cast(&concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>()).ok()?, data_type).ok()
            };
            let bounds = |which: &str| has_exact_bounds(field.data_type()).then(|| values(which, field.data_type())).flatten();
            let nulls = values("nullCount", &DataType::Int64);
            let known = FieldStatistics { least: bounds("minValues"), greatest: bounds("maxValues"), nulls };
            if known.arrays().next().is_some() {
                self.0.insert(names, known);
            }
        }
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.0.values().flat_map(FieldStatistics::arrays).map(Array::get_array_memory_size).sum()
    }

    /// The range of a field in each file. `rows` has their numbers of rows, with the deleted ones.
    pub(super) fn ranges(&self, path: &[&Field], rows: impl Iterator<Item = Option<u64>>) -> Vec<ValueRange> {
        let names: Vec<String> = path.iter().map(|field| field.name().clone()).collect();
        let known = self.0.get(&names);
        rows.enumerate().map(|(at, rows)| known.map(|known| known.range(at, rows)).unwrap_or_default()).collect()
    }
}

impl FieldStatistics {
    fn arrays(&self) -> impl Iterator<Item = &ArrayRef> {
        [&self.least, &self.greatest, &self.nulls].into_iter().flatten()
    }

    fn range(&self, at: usize, rows: Option<u64>) -> ValueRange {
        let value = |values: &Option<ArrayRef>| ScalarValue::try_from_array(values.as_ref()?, at).ok();
        ValueRange {
            least: value(&self.least).and_then(|bound| widened(bound, false)),
            greatest: value(&self.greatest).and_then(|bound| widened(bound, true)),
            nulls: match value(&self.nulls) {
                Some(ScalarValue::Int64(Some(0))) => Nulls::None,
                Some(ScalarValue::Int64(Some(nulls))) if rows == Some(nulls as u64) => Nulls::All,
                _ => Nulls::Unknown,
            },
        }
    }
}

/// The field at a path of structs. It is NULL where one of those is.
pub(super) fn child(array: &ArrayRef, path: &[&str]) -> Option<ArrayRef> {
    let Some((name, rest)) = path.split_first() else { return Some(Arc::clone(array)) };
    child(&nullif(array.as_struct_opt()?.column_by_name(name)?, &is_null(array).ok()?).ok()?, rest)
}

/// Statistics say nothing of NaN.
fn has_exact_bounds(data_type: &DataType) -> bool {
    !data_type.is_floating() && !matches!(data_type, DataType::Decimal128(digits, _) if *digits > EXACT_DIGITS)
}

/// A bound that allows for what writers cut off: digits below milliseconds, and the ends of long texts.
fn widened(bound: ScalarValue, is_greatest: bool) -> Option<ScalarValue> {
    match bound {
        ScalarValue::TimestampMicrosecond(micros, zone) => {
            Some(ScalarValue::TimestampMicrosecond(Some(micros?.checked_add(if is_greatest { 999 } else { -999 })?), zone))
        }
        ScalarValue::Utf8(Some(text)) if is_greatest && (text.ends_with(CUT_MARKS) || text.chars().count() >= PREFIX_CHARS) => {
            Some(above_prefix(text.trim_end_matches(CUT_MARKS))?.into())
        }
        other => (!other.is_null()).then_some(other),
    }
}
