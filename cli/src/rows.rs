//! Rows on their way to the output.

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache::text::printable;
use flightcache::{Result, ScanStream};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;

use crate::progress::Progress;
use crate::terminal::print_note;

pub(crate) enum Rows {
    /// The response to a scan or a statement.
    Served(ScanStream, Progress),
    Listed(SchemaRef, BoxStream<'static, Result<RecordBatch>>),
}

impl Rows {
    pub(crate) async fn served(request: impl Future<Output = Result<ScanStream>>, mut progress: Progress) -> Result<Self> {
        let stream = progress.during(request).await?;
        progress.erase();
        Ok(Self::Served(stream, progress))
    }

    pub(crate) fn schema(&self) -> SchemaRef {
        match self {
            Self::Served(stream, _) => stream.schema(),
            Self::Listed(schema, _) => SchemaRef::clone(schema),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        match self {
            Self::Served(stream, progress) => {
                let batch = progress.during(stream.try_next()).await?;
                progress.count(batch.as_ref().map(RecordBatch::num_rows));
                Ok(batch)
            }
            Self::Listed(_, batches) => batches.try_next().await,
        }
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let Self::Served(stream, _) = self else { return Vec::new() };
        let stale = stream.stats().stale.then_some("stale: the store or catalog did not confirm the cached data in time");
        let warnings = stream.warnings().into_iter().map(|warning| warning.message).chain(stale.map(str::to_owned));
        warnings.map(|warning| format!("warning: {}", printable(&warning))).collect()
    }

    /// Stops reading, and prints the response's warnings.
    pub(crate) fn close(self) {
        let warnings = self.warnings();
        drop(self);
        for warning in warnings {
            print_note(&warning);
        }
    }
}
