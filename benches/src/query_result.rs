//! The rows of a statement, as they arrived. Comparing and printing them is left until the clock has stopped.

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
    /// From sending the statement to having its last row.
    pub(crate) elapsed: Duration,
}

/// What came of several sessions that ran their statements side by side.
#[derive(Debug)]
pub(crate) struct SessionResults {
    /// Session by session, in the order of their statements.
    pub(crate) results: Vec<std::result::Result<QueryResult, String>>,
    /// Until the last session ended.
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
        let schema = flightcache::datafusion::answer_schema(frame.logical_plan());
        let batches = frame.collect().await?;
        Ok(Self { schema, batches, elapsed: started.elapsed() })
    }

    /// Reads an Arrow IPC stream that another process has computed in `elapsed`.
    pub(crate) fn of_stream(stream: Vec<u8>, elapsed: Duration) -> Result<Self> {
        let rows = StreamReader::try_new(Cursor::new(stream), None)?;
        Ok(Self { schema: rows.schema(), batches: rows.collect::<std::result::Result<_, _>>()?, elapsed })
    }
}
