//! Counts a table's rows by partition, from the table's metadata where possible.
//!
//! | a data file | what is read for it |
//! |---|---|
//! | without deletes, or with one deletion vector | nothing |
//! | with position deletes | the delete files |
//! | with equality deletes | the delete files, and the data file's key columns |
//! | without a stated number of rows | its footer |

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions, new_empty_array};
use arrow::datatypes::{Field, Schema};
use datafusion::common::ScalarValue;
use flightcache_proto::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _};

use super::selection::{Selection, StatedRows, check_room};
use super::{VersionedTable, may_match};
use crate::snapshot::{DataFile, FOOTERS_AT_A_TIME, FooterReader, PartitionFilter};

/// Adds up the rows of files that have the same values in some partition columns.
struct RowCounter<'a> {
    columns: &'a [String],
    footers: &'a dyn FooterReader,
    rows: HashMap<Vec<ScalarValue>, u64>,
    /// The files whose number of live rows the metadata does not state, each with its partition values and its number of stored
    /// rows.
    uncounted: Vec<(DataFile, Vec<ScalarValue>, Option<u64>)>,
    /// Whether some file has no stated value for one of the columns, because it was written with another partition spec.
    lacks_values: bool,
}

impl RowCounter<'_> {
    fn add(&mut self, values: Vec<ScalarValue>, rows: u64) {
        let total = self.rows.entry(values).or_default();
        *total = total.saturating_add(rows);
    }
}

impl Selection for RowCounter<'_> {
    fn push(&mut self, file: DataFile, mut rows: StatedRows) -> Result<()> {
        // Old releases of Trino stated the number of live rows for a file with a deletion vector.
        if rows.max_deleted > 0 {
            rows.stored = self.footers.resident_rows(&file).or(rows.stored);
        }
        check_room(self.rows.len().max(self.uncounted.len()))?;
        let values: Option<Vec<ScalarValue>> = self.columns.iter().map(|name| super::stated_value(&file, name)).collect();
        match (values, rows.stored.filter(|_| rows.is_exact).and_then(|stored| stored.checked_sub(rows.max_deleted))) {
            (None, _) => self.lacks_values = true,
            (Some(values), Some(live_rows)) => self.add(values, live_rows),
            (Some(values), None) => self.uncounted.push((file, values, rows.stored)),
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.lacks_values
    }
}

impl VersionedTable {
    /// See [`crate::Table::rows_by_partition`].
    pub(crate) async fn rows_by_partition(
        &self,
        columns: &[String],
        filter: Option<&dyn PartitionFilter>,
        footers: &dyn FooterReader,
    ) -> Result<Option<(RecordBatch, Vec<u64>)>> {
        let header = self.state.header();
        let field =
            |name: &String| header.schema.field_with_name(name).ok().filter(|_| header.partitions.contains(name)).cloned();
        let Some(fields) = columns.iter().map(field).collect::<Option<Vec<Field>>>() else { return Ok(None) };
        let Some(rows) = self.count(columns, filter, footers).await? else { return Ok(None) };
        let column = |(at, field): (usize, &Field)| match rows.len() {
            0 => Ok(new_empty_array(field.data_type())),
            _ => ScalarValue::iter_to_array(rows.keys().map(|values| values[at].clone())).map_err(Error::internal_from),
        };
        let values = fields.iter().enumerate().map(column).collect::<Result<_>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
        // Building the batch fails if a required column is NULL. Return `None` in that case. The caller then falls back to a
        // normal scan, which reports the faulty file.
        let values = RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), values, &options).ok();
        Ok(values.map(|values| (values, rows.into_values().collect())))
    }

    async fn count(
        &self,
        columns: &[String],
        filter: Option<&dyn PartitionFilter>,
        footers: &dyn FooterReader,
    ) -> Result<Option<HashMap<Vec<ScalarValue>, u64>>> {
        let mut counter = RowCounter { columns, footers, rows: HashMap::new(), uncounted: Vec::new(), lacks_values: false };
        self.select(filter, &mut counter).await?;
        if counter.lacks_values {
            return Ok(None);
        }
        let mut uncounted = std::mem::take(&mut counter.uncounted);
        let mut matches = may_match(uncounted.iter().map(|(file, ..)| file), self.state.header(), filter).into_iter();
        uncounted.retain(|_| matches.next().unwrap_or(true));
        let count = |(file, values, stored): (DataFile, Vec<ScalarValue>, Option<u64>)| async move {
            let stored = match stored {
                Some(stored) => stored,
                None => footers.head(&file, true).await?.rows,
            };
            let live_rows = match &file.deleted {
                Some(deleted) => deleted.load(stored).await?.live_rows(),
                None => stored,
            };
            Ok::<_, Error>((values, live_rows))
        };
        let mut counts = futures::stream::iter(uncounted).map(count).buffer_unordered(FOOTERS_AT_A_TIME).boxed();
        while let Some((values, rows)) = counts.try_next().await? {
            counter.add(values, rows);
        }
        Ok(Some(counter.rows))
    }
}
