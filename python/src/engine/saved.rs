//! Saves and restores the session in a connection's pickle. Every registered name is saved, because a missing name would resolve
//! to the server's table of that name.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::datatypes::Schema;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use datafusion::catalog::empty::EmptyTable;
use datafusion::catalog::{SchemaProvider as _, TableProvider};
use datafusion::common::Result;
use datafusion::datasource::MemTable;
use pyo3::prelude::*;

use super::Engine;
use crate::runtime::lock;

/// The pickled state of a session. Stored pickles use the field names as keys, so a later release may only add optional fields.
#[derive(FromPyObject, IntoPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct SavedSession {
    /// The `SET` and `RESET` statements that were run through `Cache.query`. `sql_settings` holds the ones that were run
    /// through `Cache.sql`.
    query_settings: Vec<String>,
    sql_settings: Vec<String>,
    /// The URL or server-side name of each registered table. `views` holds the statement of each view, and `rows` holds each
    /// in-memory table as an Arrow IPC stream.
    tables: BTreeMap<String, String>,
    views: BTreeMap<String, String>,
    rows: BTreeMap<String, Vec<u8>>,
}

/// The statement that created a view, and the lower-case names of the tables that the statement refers to.
#[derive(Debug, Default)]
pub(super) struct ViewText {
    pub(super) statement: String,
    pub(super) inputs: Vec<String>,
}

impl ViewText {
    /// Discards the view's saved `CREATE VIEW` statement if it refers to the table `name`, which has just been replaced or
    /// removed. The view still reads the old table, so replaying the statement after unpickling would create a different view.
    pub(super) fn note_change_of(&mut self, name: &str) {
        if self.inputs.contains(&name.to_lowercase()) {
            *self = Self::default();
        }
    }
}

/// Returns whether `table` is a placeholder that only reserves a name in an unpickled session. Placeholders stand for tables
/// that are reopened for each statement, and for views that could not be recreated.
pub(super) fn is_placeholder(table: &Arc<dyn TableProvider>) -> bool {
    table.is::<EmptyTable>()
}

impl Engine {
    pub(crate) async fn save(&self) -> Result<SavedSession> {
        let mut rows = BTreeMap::new();
        for name in self.tables.registered.table_names() {
            let Some(table) = self.tables.registered.table(&name).await? else { continue };
            let Some(in_memory) = table.downcast_ref::<MemTable>() else { continue };
            let mut writer = StreamWriter::try_new(Vec::new(), &table.schema())?;
            for partition in &in_memory.batches {
                partition.read().await.iter().try_for_each(|batch| writer.write(batch))?;
            }
            rows.insert(name, writer.into_inner()?);
        }
        Ok(SavedSession {
            query_settings: self.tables.connection.settings.statements().clone(),
            sql_settings: self.settings.statements().clone(),
            tables: lock(&self.tables.registered_texts).clone(),
            views: lock(&self.tables.view_texts).iter().map(|(name, view)| (name.clone(), view.statement.clone())).collect(),
            rows,
        })
    }

    /// Gives a new session the names and settings of a saved one.
    pub(crate) async fn restore(&self, saved: SavedSession) -> Result<()> {
        let SavedSession { query_settings, sql_settings, tables, mut views, rows } = saved;
        *self.tables.connection.settings.statements() = query_settings;
        let keep_name =
            |name: &str| self.tables.register_table(name.to_owned(), Arc::new(EmptyTable::new(Schema::empty().into())));
        for name in tables.keys().chain(views.keys()) {
            keep_name(name)?;
        }
        *lock(&self.tables.registered_texts) = tables;
        for (name, stream) in rows {
            let reader = StreamReader::try_new(&stream[..], None)?;
            let table = MemTable::try_new(reader.schema(), vec![reader.collect::<Result<_, _>>()?])?;
            self.tables.register_table(name, Arc::new(table))?;
        }
        for statement in sql_settings {
            Box::pin(self.statement(&statement, None)).await?;
        }
        // Views may depend on other views, so restore them in rounds. Each round creates the views whose dependencies have been
        // restored.
        loop {
            let mut left = BTreeMap::new();
            for (name, statement) in &views {
                self.tables.deregister_table(name)?;
                if Box::pin(self.statement(statement, None)).await.is_err() {
                    keep_name(name)?;
                    left.insert(name.clone(), statement.clone());
                }
            }
            if left.len() == views.len() {
                lock(&self.tables.view_texts).extend(left.into_keys().map(|name| (name, ViewText::default())));
                return Ok(());
            }
            views = left;
        }
    }
}
