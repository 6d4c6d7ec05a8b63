//! The statistics of a described table, by column. A column's arrays are built when a statement first uses it.
//!
//! Each column is cached separately. When the table changes, the values of unchanged objects are copied from the earlier arrays,
//! so only the footers of new objects are parsed.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::common::ColumnStatistics;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::statistics::ColumnArrays;
use flightcache_proto::{Error, Result};
use flightcache_table::{FEW_FILES, FOOTERS_AT_A_TIME};
use futures::{StreamExt as _, TryStreamExt as _};

use super::cache::Describer;
use super::parsed_files::DescribedId;
use super::statistics::ObjectDescription;
use super::table::TableDescription;

/// Approximate number of values (objects times columns) that are built at a time. Each takes a few hundred bytes while its array
/// is built.
const VALUES_AT_A_TIME: usize = 1 << 18;

/// The statistics arrays of one column, and the ids of the objects that their values describe.
#[derive(Clone)]
pub(super) struct CachedColumn {
    ids: Arc<[DescribedId]>,
    arrays: Arc<ColumnArrays>,
}

impl Describer {
    /// Returns the statistics of `columns` of a described table, in the same order.
    pub async fn column_statistics(
        self: &Arc<Self>,
        table: &TableDescription,
        columns: &[usize],
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<Arc<ColumnArrays>>> {
        let mut found = HashMap::with_capacity(columns.len());
        let mut missing = Vec::new();
        for &column in columns {
            match self.descriptions.column(table.lineage, column, meter.number()) {
                Some(cached) if Arc::ptr_eq(&cached.ids, &table.ids) => drop(found.insert(column, cached.arrays)),
                _ => missing.push(column),
            }
        }
        for columns in missing.chunks((VALUES_AT_A_TIME / table.ids.len().max(1)).max(1)) {
            found.extend(columns.iter().copied().zip(self.build_columns(table, columns, meter).await?));
        }
        Ok(columns.iter().map(|column| Arc::clone(&found[column])).collect())
    }

    async fn build_columns(
        self: &Arc<Self>,
        table: &TableDescription,
        columns: &[usize],
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<Arc<ColumnArrays>>> {
        let positions: HashMap<DescribedId, usize> = table.ids.iter().copied().zip(0..).collect();
        let mut values: Vec<_> = columns.iter().map(|&column| self.earlier_values(table, &positions, column, meter)).collect();
        let unknown: Vec<usize> = (0..table.ids.len()).filter(|&at| values.iter().any(|column| column[at].is_none())).collect();
        let read = |at: usize| async move {
            let object = &table.described.files[at];
            let held = self.parsed(object, table.ids.len() <= FEW_FILES, meter).await?;
            let described = ObjectDescription { table: table.table_schema(), object, footer: &held.footer };
            Ok::<_, Error>((at, columns.iter().map(|&column| described.of_column(column)).collect::<Vec<_>>()))
        };
        let mut reads = futures::stream::iter(unknown).map(read).buffered(FOOTERS_AT_A_TIME).boxed();
        while let Some((at, of_object)) = reads.try_next().await? {
            values.iter_mut().zip(of_object).for_each(|(column, value)| column[at] = Some(value));
        }
        let keep = |(&column, values): (&usize, Vec<Option<ColumnStatistics>>)| {
            let arrays =
                ColumnArrays::new(&values.iter().flatten().collect::<Vec<_>>(), table.table_schema().field(column).data_type());
            let arrays = arrays.map_err(|e| Error::internal(format!("{}: {}", table.described.table(), e.strip_backtrace())))?;
            let bytes = arrays.weight_bytes() + size_of_val(&*table.ids);
            let cached = CachedColumn { ids: Arc::clone(&table.ids), arrays: Arc::new(arrays) };
            if table.fingerprint().is_some() {
                self.descriptions.keep_column(table.lineage, column, cached.clone(), bytes, meter.number());
            }
            Ok(cached.arrays)
        };
        columns.iter().zip(values).map(keep).collect()
    }

    /// Returns each object's statistics for a column, if they can be copied from an earlier cached description of the same
    /// table.
    fn earlier_values(
        &self,
        table: &TableDescription,
        positions: &HashMap<DescribedId, usize>,
        column: usize,
        meter: &ScanMeter,
    ) -> Vec<Option<ColumnStatistics>> {
        let mut values = vec![None; table.ids.len()];
        for &lineage in &table.relatives {
            let Some(earlier) = self.descriptions.column(lineage, column, meter.number()) else { continue };
            for (there, id) in earlier.ids.iter().enumerate() {
                if let Some(&at) = positions.get(id) {
                    values[at].get_or_insert_with(|| earlier.arrays.get(there));
                }
            }
        }
        values
    }
}
