//! The statistics of a plan's files. `DataFusion`'s representation takes hundreds of bytes per column and file. So a scan of
//! many files keeps the statistics in compact arrays, and converts them on demand.

use std::sync::Arc;

use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, Statistics};
use datafusion::datasource::listing::PartitionedFile;

use super::snapshot::TableSnapshot;

/// The statistics of a file's rows, attached to its `PartitionedFile`. They are present even if the scan returns aggregate
/// states.
#[derive(Clone)]
pub(crate) enum FileStatistics {
    /// The table that holds the statistics, and the file's position among its objects.
    InTable(Arc<TableSnapshot>, usize),
    Given(Arc<Statistics>),
}

impl FileStatistics {
    /// Returns a file's statistics. A file of a native plan has no such extension, so its own `statistics` are used.
    pub(crate) fn of(file: &PartitionedFile) -> Option<Self> {
        file.extension::<Self>().cloned().or_else(|| file.statistics.clone().map(Self::Given))
    }

    /// Returns the statistics, which may omit the columns after the last column that the scan uses.
    pub(crate) fn get(&self) -> Arc<Statistics> {
        match self {
            Self::InTable(table, at) => Arc::new(table.of_object(*at, table.loaded_width())),
            Self::Given(statistics) => Arc::clone(statistics),
        }
    }

    pub(crate) fn rows(&self) -> Precision<usize> {
        match self {
            Self::InTable(table, at) => Precision::Exact(table.objects.rows.value(*at) as usize),
            Self::Given(statistics) => statistics.num_rows,
        }
    }

    pub(crate) fn column(&self, column: usize) -> Option<ColumnStatistics> {
        match self {
            Self::InTable(table, at) => Some(table.columns.get(&column)?.get(*at)),
            Self::Given(statistics) => statistics.column_statistics.get(column).cloned(),
        }
    }
}
