//! Reads rows of Parquet files through the chunk cache for table formats, which need delete files and the key columns of data
//! files.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, RecordBatch, RecordBatchOptions, make_comparator};
use arrow::compute::SortOptions;
use arrow::datatypes::Schema;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{ColumnMapper, ColumnSource, DataFile, DataFileReader, FileRole};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::footer_reads::FooterReads;
use super::open::Opener;
use crate::chunks::{RowGroupRef, decode_columns};
use crate::footers::{Footer, statistics};

pub(super) struct CachedDataFiles {
    pub(super) opener: Arc<Opener>,
    pub(super) meter: Arc<ScanMeter>,
}

impl DataFileReader for CachedDataFiles {
    fn rows(&self, file: DataFile, mapper: ColumnMapper, role: FileRole) -> BoxStream<'static, Result<RecordBatch>> {
        let opener = Arc::clone(&self.opener);
        let meter = Arc::clone(&self.meter);
        let batches = async_stream::try_stream! {
            let of_file = |error: Error| error.about(file.object.url());
            let footers = FooterReads::new(&opener, &meter);
            let planned = footers.footer(&file, false).await?;
            if let Some(name) = mapper.first_missing(&planned.head).filter(|_| matches!(role, FileRole::Deletes)) {
                Err(of_file(Error::new(ErrorKind::Corrupt, format!("it lacks the column {name:?}"))))?;
            }
            let sources = mapper.map(&file, &planned.head);
            let mut columns: Vec<usize> = sources.iter().filter_map(ColumnSource::file_column).collect();
            columns.sort_unstable();
            columns.dedup();
            let footer = opener.footers.open(&planned, &meter).await?;
            for row_group in (0..footer.metadata.num_row_groups() as u32).filter(|&group| footer.row_group_rows(group) > 0) {
                if matches!(&role, FileRole::Searched(values) if lacks_all(&footer, row_group, &sources[0], values) == Some(true)) {
                    let options = RecordBatchOptions::new().with_row_count(Some(footer.row_group_rows(row_group)));
                    yield RecordBatch::try_new_with_options(Arc::new(Schema::empty()), Vec::new(), &options).map_err(Error::internal_from)?;
                    continue;
                }
                let group = RowGroupRef::new(Arc::clone(&footer), row_group, meter.number(), Arc::clone(&meter));
                let mut parts = decode_columns(Arc::clone(&opener.loader), group, columns.clone()).boxed();
                while let Some((rows, arrays)) = parts.try_next().await.map_err(|error| opener.footers.invalidate_after(error, &planned))? {
                    let read = |column: usize| Ok(Arc::clone(&arrays[columns.partition_point(|&other| other < column)]));
                    let values = sources.iter().map(|source| source.values(rows, read)).collect::<Result<_>>().map_err(of_file)?;
                    let options = RecordBatchOptions::new().with_row_count(Some(rows));
                    yield RecordBatch::try_new_with_options(Arc::clone(mapper.schema()), values, &options)
                        .map_err(|e| of_file(Error::new(ErrorKind::Corrupt, e.to_string())))?;
                }
            }
        };
        batches.boxed()
    }

    fn invalidate_table(&self, location: &str) {
        self.opener.tables.invalidate(location);
    }

    fn invalidate_files(&self, location: &str) {
        self.opener.tables.changes().record(location, flightcache_object::Demand::Drop);
        self.opener.footers.remove_if(|url| url.starts_with(location));
    }
}

/// Returns whether none of the ascending `values` lies within a column's bounds in a row group, if the bounds are known.
fn lacks_all(footer: &Footer, row_group: u32, source: &ColumnSource, values: &ArrayRef) -> Option<bool> {
    let bounds = statistics::bounds(footer, source, &[footer.metadata.row_group(row_group as usize)])?;
    let with = |bound: &ArrayRef| make_comparator(values, bound, SortOptions::default()).ok().filter(|_| bound.is_valid(0));
    let (least, greatest) = (with(&bounds.least)?, with(&bounds.greatest)?);
    let (mut first, mut end) = (0, values.len());
    while first < end {
        let middle = first.midpoint(end);
        if least(middle, 0).is_lt() { first = middle + 1 } else { end = middle }
    }
    Some(first == values.len() || greatest(first, 0).is_gt())
}
