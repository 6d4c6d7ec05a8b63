//! These methods of [`Sql`] were released with the error type [`Error`](flightcache_proto::Error).
//! Each calls the method whose name ends in `_caused`, and drops the error's cause.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Result;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::handle::Handle;
use super::run::RunningStatement;
use super::session::{PreparedStatement, Sql};
use super::write::{Destination, PlannedWrite, Target};

type Batches = BoxStream<'static, Result<RecordBatch>>;

/// A running statement. Dropping it stops the work.
pub struct StatementStream {
    /// The schema of all batches. It has no dictionaries, like all that is sent.
    pub schema: SchemaRef,
    /// The rows.
    pub batches: BoxStream<'static, Result<RecordBatch>>,
    /// What it reads.
    pub urls: Vec<String>,
}

impl Sql {
    /// Plans a statement. Parameters need not be bound, unless it is `to_run`: then its handle is that of a flight, with an id. What planning
    /// takes is counted by `meter`.
    pub async fn prepare(
        self: &Arc<Self>,
        handle: Handle,
        to_run: bool,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        Ok(self.prepare_caused(handle, to_run, caller, meter).await?)
    }

    /// Runs a statement. What it takes is counted by `meter`, but for rows and bytes, which are its sender's to count. A write
    /// is complete when this returns.
    pub async fn run(self: &Arc<Self>, handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<StatementStream> {
        let RunningStatement { schema, batches, urls } = self.run_caused(handle, caller, meter).await?;
        Ok(StatementStream { schema, batches: batches.err_into().boxed(), urls })
    }

    /// Resolves a destination, and checks that the caller may write it.
    pub async fn target(&self, destination: Destination, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Target> {
        Ok(self.target_caused(destination, caller, meter).await?)
    }

    /// Parses a statement that writes, and resolves its destination.
    pub async fn plan_write(self: &Arc<Self>, handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<PlannedWrite> {
        Ok(self.plan_write_caused(handle, caller, meter).await?)
    }

    /// Makes one put, for all rows of `parameters`, or else for those in the handle. Returns the rows written, and the URLs read.
    pub async fn write(
        &self,
        planned: PlannedWrite,
        parameters: Option<Batches>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<(u64, Vec<String>)> {
        Ok(self.write_caused(planned, parameters.map(|rows| rows.err_into().boxed()), caller, meter).await?)
    }

    /// Writes batches as a change of the caller's connection, which no rollback undoes. Returns their rows.
    pub async fn put(&self, target: Target, schema: SchemaRef, batches: Batches, caller: &Caller) -> Result<u64> {
        Ok(self.put_caused(target, schema, batches.err_into().boxed(), caller).await?)
    }
}
