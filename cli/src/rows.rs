//! Rows on their way to the output.

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache::{Result, ScanStream};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;

use crate::terminal::print_note;

pub(crate) enum Rows {
    /// Of a scan or a statement.
    Served(ScanStream),
    Listed(SchemaRef, BoxStream<'static, Result<RecordBatch>>),
}

impl Rows {
    pub(crate) fn schema(&self) -> SchemaRef {
        match self {
            Self::Served(stream) => stream.schema(),
            Self::Listed(schema, _) => SchemaRef::clone(schema),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        match self {
            Self::Served(stream) => stream.try_next().await,
            Self::Listed(_, batches) => batches.try_next().await,
        }
    }

    /// Stops reading, and warns if the response was stale.
    pub(crate) fn close(self) {
        if matches!(self, Self::Served(stream) if stream.stats().stale) {
            print_note("warning: stale: the store or catalog did not confirm the cached data in time");
        }
    }
}
