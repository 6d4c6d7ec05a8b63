//! A Parquet file as table metadata describes it: columns, row count and statistics, all from its footer.

use std::cmp::Ordering;

use arrow::array::{Array as _, ArrayRef};
use arrow::datatypes::{DataType, Field};
use bytes::Bytes;
use datafusion::common::ScalarValue;
use parquet::arrow::arrow_reader::statistics::StatisticsConverter;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};

use super::Result;

/// A Parquet file of a table.
#[derive(Clone, Debug)]
pub(crate) struct DataFile {
    /// The file's path, relative to the table's directory.
    pub(super) path: String,
    pub(super) size_bytes: u64,
    pub(super) rows: u64,
    /// The statistics of each column, in schema order.
    pub(super) statistics: Vec<ColumnStatistics>,
}

/// The statistics of one column in one file. `None` means that a value is unknown.
#[derive(Clone, Debug)]
pub(super) struct ColumnStatistics {
    pub(super) nulls: Option<u64>,
    pub(super) lower: Option<ScalarValue>,
    pub(super) upper: Option<ScalarValue>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) delta_type: String,
    pub(super) is_nullable: bool,
}

impl DataFile {
    pub(super) fn read(path: &str, parquet: &Bytes) -> Result<(Self, Vec<Column>)> {
        let footer = ArrowReaderMetadata::load(parquet, ArrowReaderOptions::new().with_skip_arrow_metadata(true))?;
        let columns = footer.schema().fields().iter().map(|field| Column::new(field)).collect::<Result<Vec<_>>>()?;
        let groups = footer.metadata().row_groups();
        let mut statistics = Vec::new();
        for column in &columns {
            let converter = StatisticsConverter::try_new(&column.name, footer.schema(), footer.parquet_schema())?
                .with_missing_null_counts_as_zero(false);
            statistics.push(ColumnStatistics {
                nulls: converter.row_group_null_counts(groups)?.iter().sum(),
                lower: extreme(&converter.row_group_mins(groups)?, Ordering::Less)?,
                upper: extreme(&converter.row_group_maxes(groups)?, Ordering::Greater)?,
            });
        }
        let file = Self {
            path: path.to_owned(),
            size_bytes: parquet.len() as u64,
            rows: footer.metadata().file_metadata().num_rows() as u64,
            statistics,
        };
        Ok((file, columns))
    }
}

impl Column {
    fn new(field: &Field) -> Result<Self> {
        let delta_type = match field.data_type() {
            DataType::Int32 => "integer".to_owned(),
            DataType::Int64 => "long".to_owned(),
            DataType::Float64 => "double".to_owned(),
            DataType::Date32 => "date".to_owned(),
            DataType::Utf8 => "string".to_owned(),
            DataType::Decimal128(precision, scale) => format!("decimal({precision},{scale})"),
            other => return Err(format!("the benchmark writes no table with a column of type {other} ({})", field.name()).into()),
        };
        Ok(Self { name: field.name().clone(), delta_type, is_nullable: field.is_nullable() })
    }
}

/// Returns the minimum (for `Ordering::Less`) or the maximum of the row groups' `bounds`, or `None` if any row group lacks a
/// bound.
fn extreme(bounds: &ArrayRef, direction: Ordering) -> Result<Option<ScalarValue>> {
    if bounds.null_count() > 0 {
        return Ok(None);
    }
    let mut extreme: Option<ScalarValue> = None;
    for at in 0..bounds.len() {
        let bound = ScalarValue::try_from_array(bounds, at)?;
        if extreme.as_ref().is_none_or(|extreme| bound.partial_cmp(extreme) == Some(direction)) {
            extreme = Some(bound);
        }
    }
    Ok(extreme)
}
