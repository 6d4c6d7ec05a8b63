//! Matching the columns of an append to those of its table.
//!
//! Columns and the fields of structs are found by name, as readers find them. The new file gets the table's names, order and types. Types
//! match if Parquet stores them alike. The type `Null` matches any type. A column that is NOT NULL stays so, and refuses only actual NULLs.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, SchemaRef};
use flightcache_base::caller::Caller;
use flightcache_datafusion::schema::conflict;
use flightcache_piece::children;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::column_position;
use xxhash_rust::xxh3::xxh3_64;

use super::Writer;
use super::layout::{Column, Layout, representative, with_children};

/// Times that a table's schema is read again because its files changed meanwhile.
const MAX_RESTARTS: usize = 3;

pub(super) struct ExistingTable {
    schema: SchemaRef,
    /// The columns that `key=value` directories have.
    pub(super) partitions: Vec<String>,
}

impl Writer {
    /// The table at a URL within `directory`; `None` if it has no files. The writer needs no right to read it.
    pub(super) async fn existing_table(&self, url: &str, directory: &str) -> Result<Option<ExistingTable>> {
        let reader = Caller::within(directory);
        let mut restarts = 0;
        loop {
            let read = async { self.catalog.open_table(url, &reader, &Arc::default()).await?.schema().await };
            match Box::pin(read).await {
                Ok((header, schema)) => return Ok(Some(ExistingTable { schema, partitions: header.partitions })),
                Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
                Err(error) if error.kind == ErrorKind::Changed && restarts < MAX_RESTARTS => restarts += 1,
                Err(error) => return Err(error),
            }
        }
    }
}

impl Layout {
    /// Leaves out the columns whose values these `key=value` directories state.
    pub(super) fn in_partition(mut self, directories: &[(String, Option<String>)]) -> Result<Self> {
        for (name, value) in directories.iter().rev() {
            if let Some(at) = column_position(self.schema().fields(), name) {
                self.partitions.push((self.columns.remove(at), value.clone()));
            }
        }
        if self.columns.is_empty() {
            return Err(Error::invalid("the rows have no columns other than those of the partition"));
        }
        Ok(self)
    }

    /// The layout in which these columns are added to a table. They may lack its partition columns.
    pub(super) fn appended_to(&self, table: &ExistingTable) -> Result<Self> {
        let own = self.schema().fields;
        let by_name: HashMap<&String, usize> = own.iter().enumerate().map(|(at, field)| (field.name(), at)).collect();
        let mut unused: Vec<Option<&Column>> = self.columns.iter().map(Some).collect();
        let refused = |cause: String| Error::invalid(format!("the schema differs from the table's: {cause}"));
        let mut columns = Vec::new();
        for wanted in table.schema.fields() {
            let name = wanted.name();
            let at = by_name.get(name).copied().or_else(|| column_position(&own, name));
            let Some(column) = at.and_then(|at| unused[at].take()) else {
                if table.partitions.iter().any(|partition| partition.to_lowercase() == name.to_lowercase()) {
                    continue;
                }
                let other = own.iter().find(|field| column_position(table.schema.fields(), field.name()).is_none());
                let other = other.map(|field| format!(", and the table has no column {:?}", field.name())).unwrap_or_default();
                return Err(refused(format!("column {name:?} is missing{other}")));
            };
            if let Some(error) = conflict(wanted) {
                return Err(error);
            }
            let field = matched(&column.field, wanted).ok_or_else(|| {
                refused(format!(
                    "column {name:?} is {}, and the table has {}; cast the column to that type first",
                    column.field.data_type(),
                    wanted.data_type()
                ))
            })?;
            columns.push(Column::new(column.input, &field.with_nullable(wanted.is_nullable()))?);
        }
        if let Some(extra) = unused.into_iter().flatten().next() {
            return Err(refused(format!("the table has no column {:?}", extra.field.name())));
        }
        Ok(Self { columns, partitions: self.partitions.clone(), metadata: self.metadata.clone() })
    }

    /// A hash that is the same for layouts that differ only in order and representation.
    pub(super) fn schema_tag(&self) -> u64 {
        xxh3_64(signature(&DataType::Struct(self.schema().fields)).as_bytes())
    }
}

/// The table's field, widened to hold the new one's NULLs; `None` if their types do not match.
fn matched(new: &Field, table: &Field) -> Option<Field> {
    let data_type = match (new.data_type(), table.data_type()) {
        (DataType::Null, typed) => typed.clone(),
        (_, DataType::Null) => return Some(new.clone().with_name(table.name()).with_nullable(true)),
        (DataType::Struct(from), DataType::Struct(to)) if from.len() == to.len() => {
            let mut unused: Vec<_> = from.iter().map(Some).collect();
            let fields = to.iter().map(|field| matched(unused[column_position(from, field.name())?].take()?, field));
            DataType::Struct(fields.collect::<Option<_>>()?)
        }
        (DataType::Map(from, is_sorted), DataType::Map(to, was_sorted)) => {
            let entries = to.as_ref().clone().with_data_type(matched_in_order(from.data_type(), to.data_type())?);
            DataType::Map(Arc::new(entries), *is_sorted && *was_sorted)
        }
        (DataType::FixedSizeList(_, from), DataType::FixedSizeList(_, to)) if from != to => return None,
        (from, to) if is_list(from) && is_list(to) => matched_in_order(from, to)?,
        (from, to) if representative(from) == representative(to) => to.clone(),
        _ => return None,
    };
    Some(table.clone().with_data_type(data_type).with_nullable(new.is_nullable() || table.is_nullable()))
}

fn matched_in_order(new: &DataType, table: &DataType) -> Option<DataType> {
    let fields = children(new).iter().zip(children(table)).map(|(new, table)| matched(new, table));
    Some(with_children(table, fields.collect::<Option<_>>()?))
}

fn is_list(data_type: &DataType) -> bool {
    use DataType::{FixedSizeList, LargeList, LargeListView, List, ListView};
    matches!(data_type, List(_) | LargeList(_) | ListView(_) | LargeListView(_) | FixedSizeList(..))
}

fn signature(data_type: &DataType) -> String {
    let in_order = |fields: &[FieldRef]| fields.iter().map(|field| signature(field.data_type())).collect::<Vec<_>>().join(",");
    match data_type {
        DataType::Struct(fields) => {
            let mut named: Vec<_> =
                fields.iter().map(|field| format!("{:?}:{}", field.name(), signature(field.data_type()))).collect();
            named.sort_unstable();
            format!("struct<{}>", named.join(","))
        }
        DataType::Map(entries, _) => format!("map<{}>", in_order(children(entries.data_type()))),
        list if is_list(list) => format!("list<{}>", in_order(children(list))),
        leaf => representative(leaf).to_string(),
    }
}
