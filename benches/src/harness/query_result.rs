//! The raw result of a statement. It is only compared or printed after the timing has ended.

use std::io::Cursor;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow::ipc::reader::StreamReader;
use datafusion::prelude::SessionContext;
use flightcache::Client;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Debug)]
pub(crate) struct QueryResult {
    pub(crate) schema: SchemaRef,
    pub(crate) batches: Vec<RecordBatch>,
    /// The time from sending the statement until its last row arrived.
    pub(crate) elapsed: Duration,
}

/// The results of several sessions that ran their statements concurrently.
#[derive(Debug)]
pub(crate) struct SessionResults {
    /// The result or error of each statement, ordered by session and then by statement.
    pub(crate) results: Vec<std::result::Result<QueryResult, String>>,
    /// The time until the last session ended.
    pub(crate) elapsed: Duration,
}

impl QueryResult {
    /// Runs a statement at a server, over Flight SQL.
    pub(crate) async fn of_server(client: &Client, sql: &str) -> Result<Self> {
        let started = Instant::now();
        let rows = client.sql(sql).await?;
        let schema = rows.schema();
        let batches = rows.collect().await?;
        Ok(Self { schema, batches, elapsed: started.elapsed() })
    }

    /// Runs a statement in this process.
    pub(crate) async fn of_context(context: &SessionContext, sql: &str) -> Result<Self> {
        let started = Instant::now();
        let frame = context.sql(sql).await?;
        let schema = flightcache_datafusion::answer_schema(frame.logical_plan());
        let batches = frame.collect().await?;
        Ok(Self { schema, batches, elapsed: started.elapsed() })
    }

    /// Decodes a result from an Arrow IPC stream that another process took `elapsed` to compute.
    pub(crate) fn of_stream(stream: Vec<u8>, elapsed: Duration) -> Result<Self> {
        let rows = StreamReader::try_new(Cursor::new(stream), None)?;
        Ok(Self { schema: rows.schema(), batches: rows.collect::<std::result::Result<_, _>>()?, elapsed })
    }
}
