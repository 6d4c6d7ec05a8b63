//! The tables of `pg_catalog` and `information_schema`, made from a [`Listing`] of what one caller may read.
//!
//! `filled.txt` and `empty.txt` have the columns, as `table: column column;`. A column is text, unless its name ends in `#` (an integer or an
//! OID), `%` (a float), `?` (a boolean) or `[]` (an array). `=value` gives what rows have unless `rows.rs` says otherwise. Without that, the numbers
//! of `pg_catalog` are 0, its booleans false, and all else is NULL.

mod listing;
mod rows;

use std::sync::{Arc, LazyLock};

use arrow::array::{RecordBatch, StringArray, new_null_array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::Result;

pub use self::listing::{LOOKUP, Listing, Relation, oid_of};

pub const PG_CATALOG: &str = "pg_catalog";
pub(crate) const INFORMATION_SCHEMA: &str = "information_schema";
pub(crate) const RECEIVE_FUNCTIONS: &str = "pg_receive_functions";

/// The columns of a row that differ from their defaults.
type Row = Vec<(&'static str, String)>;

#[derive(Debug)]
pub struct Table {
    /// Those of the information schema have its name before theirs.
    pub name: &'static str,
    pub schema: SchemaRef,
    /// `None` for a table that never has rows.
    defaults: Option<Vec<Option<&'static str>>>,
}

static TABLES: LazyLock<Vec<Table>> = LazyLock::new(|| {
    let tables = |text: &'static str, has_rows: bool| {
        text.split(';')
            .filter_map(|table| table.split_once(':'))
            .map(move |(name, columns)| Table::parse(name.trim(), columns, has_rows))
    };
    tables(include_str!("filled.txt"), true).chain(tables(include_str!("empty.txt"), false)).collect()
});

pub fn table(name: &str) -> Option<&'static Table> {
    TABLES.iter().find(|table| table.name == name)
}

impl Table {
    fn parse(name: &'static str, columns: &'static str, has_rows: bool) -> Self {
        let column = |column: &'static str| {
            let (column, stated) = column.split_once('=').map_or((column, None), |(column, value)| (column, Some(value)));
            let column_name = column.trim_end_matches(['#', '%', '?', '[', ']']);
            let (data_type, default) = match &column[column_name.len()..] {
                "#" => (DataType::Int64, Some("0")),
                "%" => (DataType::Float32, Some("0")),
                "?" => (DataType::Boolean, Some("f")),
                "#[]" => (DataType::new_list(DataType::Int64, true), None),
                "[]" => (DataType::new_list(DataType::Utf8, true), None),
                _ => (DataType::Utf8, None),
            };
            (Field::new(column_name, data_type, true), stated.or(default.filter(|_| !name.starts_with(INFORMATION_SCHEMA))))
        };
        let (fields, defaults): (Vec<_>, Vec<_>) = columns.split_whitespace().map(column).unzip();
        Self { name, schema: Arc::new(Schema::new(fields)), defaults: has_rows.then_some(defaults) }
    }

    pub fn is_empty(&self) -> bool {
        self.defaults.is_none()
    }

    fn batch(&self, rows: &[Row]) -> Result<RecordBatch> {
        let columns = self.schema.fields().iter().enumerate().map(|(at, field)| {
            if field.data_type().is_nested() {
                return Ok(new_null_array(field.data_type(), rows.len()));
            }
            let default = self.defaults.as_ref().and_then(|defaults| defaults[at]);
            let texts: StringArray = rows
                .iter()
                .map(|row| row.iter().find(|(name, _)| name == field.name()).map(|(_, value)| value.as_str()).or(default))
                .collect();
            cast(&texts, field.data_type())
        });
        Ok(RecordBatch::try_new(Arc::clone(&self.schema), columns.collect::<Result<_, _>>()?)?)
    }
}
