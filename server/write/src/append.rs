//! Matching the columns of an append to those of its table.
//!
//! Columns and the fields of structs are found by name, as readers find them. The new file gets the table's names, order and types. Types
//! match if Parquet stores them alike, or if the values may fit exactly (`exact.rs`). The type `Null` matches any type. A column that is NOT NULL
//! stays so, and refuses only actual NULLs. Other columns and fields may be left out.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, SchemaRef};
use flightcache_base::caller::Caller;
use flightcache_datafusion::categories;
use flightcache_datafusion::schema::conflict;
use flightcache_piece::{children, leaf_types};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{TableDefinition, column_position, places_by_name};
use flightcache_variant::is_variant;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::exact::may_fit;
use crate::layout::{Column, WriteLayout, representative, with_children};
use crate::targets::Targets;
use crate::{Destination, as_directory};

/// Maximum number of times that a table's schema is read again because its files changed meanwhile.
const MAX_RESTARTS: usize = 3;

pub(super) struct ExistingTable {
    pub(super) schema: SchemaRef,
    /// The names of the partition columns, which come from `key=value` directories.
    pub(super) partitions: Vec<String>,
}

impl Targets {
    /// Returns the columns that an append to a URL must match, without the partition columns.
    pub async fn columns_to_append_to(&self, url: &str, caller: &Caller) -> Result<Fields> {
        let table = match self.destination(url, caller)? {
            Destination::Scratch(_) => self.existing_table(&as_directory(url), &as_directory(url)).await?,
            Destination::Store(url) => {
                let directory = as_directory(&url);
                let root = self.engine.sources().source_of_directory(&directory)?.root().to_owned();
                match self.current_table(&directory).await? {
                    None => self.other_partitions(&directory, &root, caller).await?,
                    table => table,
                }
            }
        };
        let Some(ExistingTable { schema, partitions }) = table else { return Ok(Fields::empty()) };
        Ok(schema.fields().iter().filter(|field| !partitions.contains(field.name())).cloned().collect())
    }

    /// Returns the table at a URL within `directory`, or `None` if it has no files. The writing user needs no right to read the
    /// table.
    pub(super) async fn existing_table(&self, url: &str, directory: &str) -> Result<Option<ExistingTable>> {
        let reader = Caller::within(directory);
        // Disable the virtual `folder_time` column, because it is not stored in any file and writers do not supply it.
        let table = TableDefinition::new(url, Vec::new(), Vec::new())?.with_folder_time(Some(false)).to_string();
        let mut restarts = 0;
        loop {
            let read =
                async { self.engine.opener.open_table(&table, Instant::now(), &reader, &Arc::default()).await?.schema().await };
            match Box::pin(read).await {
                Ok((header, schema)) => return Ok(Some(ExistingTable { schema, partitions: header.partitions })),
                Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
                Err(error) if error.kind == ErrorKind::Changed && restarts < MAX_RESTARTS => restarts += 1,
                Err(error) => return Err(error),
            }
        }
    }
}

impl WriteLayout {
    /// Removes the partition columns whose values are given by the `key=value` names in `directories`.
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

    /// Returns the layout in which these columns are appended to `table`. The table's partition columns may be missing from them.
    pub(super) fn appended_to(&self, table: &ExistingTable) -> Result<Self> {
        let own = self.schema().fields;
        let places = places_by_name(table.schema.fields(), &own);
        let refused = |cause: String| Error::invalid(format!("the schema differs from the table's: {cause}"));
        let mut is_used = vec![false; own.len()];
        places.iter().flatten().for_each(|at| is_used[*at] = true);
        if let Some(extra) = is_used.iter().position(|is_used| !is_used) {
            return Err(refused(format!("the table has no column {:?}", own[extra].name())));
        }
        let mut columns = Vec::new();
        for (wanted, at) in table.schema.fields().iter().zip(places) {
            let name = wanted.name();
            let Some(column) = at.map(|at| &self.columns[at]) else {
                if table.partitions.iter().any(|partition| partition.to_lowercase() == name.to_lowercase()) {
                    continue;
                }
                if !wanted.is_nullable() {
                    return Err(refused(format!("column {name:?} is missing, and it is NOT NULL")));
                }
                // A column whose type differs between the table's files is left out of the new file.
                columns.extend(conflict(wanted).is_none().then(|| Column::new(None, wanted)).transpose()?);
                continue;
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
        Ok(Self { columns, partitions: self.partitions.clone(), metadata: self.metadata.clone(), inputs: self.inputs })
    }

    /// Fails unless a file that was encoded in this layout can be added to `table` unchanged.
    pub(super) fn check_fits(&self, table: &ExistingTable) -> Result<()> {
        let appended = self.appended_to(table)?;
        let leaves = |column: &Column| leaf_types(column.field.data_type()).into_iter().map(representative).collect::<Vec<_>>();
        for column in self.columns.iter().filter(|column| column.input.is_some()) {
            let wanted = appended.columns.iter().find(|other| other.input == column.input).map_or_default(leaves);
            if leaves(column).iter().any(|leaf| !leaf.is_null() && !wanted.contains(leaf)) {
                let name = column.field.name();
                return Err(Error::invalid(format!(
                    "the table was made meanwhile, with another type for column {name:?}; retry"
                )));
            }
        }
        Ok(())
    }

    /// Returns a hash of the schema that ignores column order, and ignores differences between Arrow types that Parquet stores
    /// identically.
    pub(super) fn schema_tag(&self) -> u64 {
        xxh3_64(signature(&DataType::Struct(self.schema().fields)).as_bytes())
    }
}

/// Returns the table's field, made nullable where the `new` field is nullable. Returns `None` if the types do not match.
fn matched(new: &Field, table: &Field) -> Option<Field> {
    let data_type = match (new.data_type(), table.data_type()) {
        (DataType::Null, typed) => typed.clone(),
        (_, DataType::Null) => return Some(new.clone().with_name(table.name()).with_nullable(true)),
        // Variant columns may differ in which keys are shredded (stored as separate Parquet columns). Keep the layout of the
        // new data. With the table's layout, readers would look for the values in the wrong columns.
        (from, to) if (is_variant(new) || is_variant(table)) && signature(from) != signature(to) => {
            (is_variant(new) && is_variant(table)).then(|| from.clone())?
        }
        (DataType::Struct(from), DataType::Struct(to)) => {
            let places = Some(places_by_name(to, from)).filter(|places| places.iter().flatten().count() == from.len())?;
            let fields = to.iter().zip(places).map(|(field, at)| match at {
                Some(at) => matched(&from[at], field),
                None => field.is_nullable().then(|| Field::clone(field)),
            });
            DataType::Struct(fields.collect::<Option<_>>()?)
        }
        (DataType::Map(from, is_sorted), DataType::Map(to, was_sorted)) => {
            let entries = to.as_ref().clone().with_data_type(matched_in_order(from.data_type(), to.data_type())?);
            DataType::Map(Arc::new(entries), *is_sorted && *was_sorted)
        }
        (DataType::FixedSizeList(_, from), DataType::FixedSizeList(_, to)) if from != to => return None,
        (from, to) if is_list(from) && is_list(to) => matched_in_order(from, to)?,
        (from, to) if representative(from) == representative(to) || may_fit(from, to) => to.clone(),
        _ => return None,
    };
    let mut field = table.clone().with_data_type(data_type).with_nullable(new.is_nullable() || table.is_nullable());
    // An enum that adds categories to the table's enum keeps them, because its values may need them.
    field.metadata_mut().extend(categories::longer_enum(new, table));
    Some(field)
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
