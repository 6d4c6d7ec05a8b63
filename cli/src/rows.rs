//! The stream of record batches that a command prints, with its progress and warnings.

use std::io::IsTerminal as _;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache::text::printable;
use flightcache::{Result, ScanStream};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;

use crate::progress::Progress;
use crate::terminal::print_note;

pub(crate) enum Rows {
    /// The result of a scan or a statement, its progress line, and the warnings that have already been printed.
    Served(ScanStream, Progress, Vec<String>),
    Listed(SchemaRef, BoxStream<'static, Result<RecordBatch>>),
}

impl Rows {
    pub(crate) async fn served(request: impl Future<Output = Result<ScanStream>>, mut progress: Progress) -> Result<Self> {
        let stream = progress.during(request).await?;
        progress.erase();
        Ok(Self::Served(stream, progress, Vec::new()))
    }

    pub(crate) fn schema(&self) -> SchemaRef {
        match self {
            Self::Served(stream, ..) => stream.schema(),
            Self::Listed(schema, _) => SchemaRef::clone(schema),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        match self {
            Self::Served(stream, progress, _) => {
                // Yield so that Ctrl-C is noticed. Batches may otherwise arrive for seconds without the task ever yielding.
                tokio::task::yield_now().await;
                let batch = progress.during(stream.try_next()).await?;
                progress.count(batch.as_ref().map(RecordBatch::num_rows));
                // Print warnings now, because a reader such as `head` may end the program before the last row.
                if !std::io::stdout().is_terminal() {
                    self.warn();
                }
                Ok(batch)
            }
            Self::Listed(_, batches) => batches.try_next().await,
        }
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let Self::Served(stream, ..) = self else { return Vec::new() };
        let stale = stream.stats().stale.then_some("stale: the store or catalog did not confirm the cached data in time");
        let warnings = stream.warnings().into_iter().map(|warning| warning.message).chain(stale.map(str::to_owned));
        warnings.map(|warning| format!("warning: {}", printable(&warning))).collect()
    }

    /// Prints the warnings that have not been printed yet.
    pub(crate) fn warn(&mut self) {
        let warnings = self.warnings();
        let Self::Served(_, progress, printed) = self else { return };
        for warning in warnings.iter().filter(|warning| !printed.contains(warning)) {
            progress.erase();
            print_note(warning);
        }
        *printed = warnings;
    }
}
