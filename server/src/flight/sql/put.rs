//! Handles `DoPut` for Flight SQL: binding parameters, running statements without a result set, and bulk ingestion.

use std::sync::Arc;

use arrow::ipc::root_as_message;
use arrow_flight::FlightData;
use arrow_flight::sql::{Command, DoPutPreparedStatementResult, DoPutUpdateResult};
use flightcache_base::telemetry::answer_report::{AnswerReport, Question};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::{Handle, Parameters, PreparedStatement, Preparing};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use prost::Message as _;

use super::super::put::PutCall;
use super::ingest::ingest;
use super::{command, unsupported};

/// Returns the result's app metadata: the new handle of a prepared statement, or the number of rows written.
pub(in super::super) async fn put(call: PutCall, bytes: &[u8]) -> Result<Vec<u8>> {
    let rows = match command(bytes)? {
        Command::CommandPreparedStatementQuery(prepared) => {
            return bind(&prepared.prepared_statement_handle, call.messages.into_small()).await;
        }
        Command::CommandStatementUpdate(statement) => update(call, Handle::of(&statement.query)).await?,
        Command::CommandPreparedStatementUpdate(prepared) => {
            update(call, Handle::parse(&prepared.prepared_statement_handle)?).await?
        }
        Command::CommandStatementIngest(command) => ingest(call, command).await?,
        other => return Err(unsupported(&other)),
    };
    Ok(DoPutUpdateResult { record_count: rows as i64 }.encode_to_vec())
}

async fn bind(handle: &[u8], messages: BoxStream<'static, Result<FlightData>>) -> Result<Vec<u8>> {
    let handle = Handle::parse(handle)?;
    let bound = match parameters(messages).await? {
        Some(values) => handle.bind(values)?,
        None => handle,
    };
    Ok(DoPutPreparedStatementResult { prepared_statement_handle: Some(bound.encode_to_vec().into()) }.encode_to_vec())
}

/// Runs a statement without a result set, and returns the number of rows that it wrote.
async fn update(call: PutCall, handle: Handle) -> Result<u64> {
    let PutCall { sql, caller, meter, .. } = &call;
    caller.asks(&handle.sql, "");
    let prepared = sql.prepare(handle, Preparing::Description, caller, meter).await?;
    if !prepared.schema.fields().is_empty() {
        return Err(Error::invalid("an update is asked for, but the statement is a query"));
    }
    if prepared.is_write {
        return write(call, prepared).await;
    }
    let mut answer = sql.run(prepared.handle, caller, meter).await?;
    while answer.batches.try_next().await?.is_some() {}
    meter.finish_unreported(sql.engine().history(), caller, None);
    Ok(0)
}

/// Runs a writing statement once for all the parameter rows of the call. Returns the number of rows written.
async fn write(mut call: PutCall, prepared: PreparedStatement) -> Result<u64> {
    let sql = Arc::clone(&call.sql);
    let caller = call.caller.clone();
    let meter = Arc::clone(&call.meter);
    let text = prepared.handle.sql.clone();
    let planned = sql.plan_write(prepared.handle, &caller, &meter).await?;
    // A client without parameters may wait for the result before it ends its stream.
    let schema = if prepared.parameters.fields().is_empty() { None } else { call.schema().await? };
    let parameters =
        schema.filter(|schema| !schema.fields().is_empty()).map(|schema| call.into_batches(schema, planned.request()));
    let written = sql.write(planned, parameters, &caller, &meter).await;
    let question = Question::Statement { text, urls: written.as_ref().map_or_default(|(_, urls)| urls.clone()) };
    let mut report = AnswerReport::new(question, sql.engine().metrics(), sql.engine().history(), &caller, &meter);
    report.ended(written.as_ref().err().map(|error| error.kind));
    written.map(|(rows, _)| rows)
}

/// Reads a single row of parameters from a stream. Returns `None` if the stream has no schema, no columns or no rows.
async fn parameters(mut messages: BoxStream<'static, Result<FlightData>>) -> Result<Option<Parameters>> {
    let unreadable = |e: &dyn std::fmt::Display| Error::invalid(format!("the parameters cannot be read: {e}"));
    let mut schema = None;
    let mut parameters = None;
    while let Some(FlightData { data_header, data_body, .. }) = messages.try_next().await? {
        if data_header.is_empty() {
            continue;
        }
        let message = root_as_message(&data_header).map_err(|e| unreadable(&e))?;
        if let Some(told) = message.header_as_schema() {
            let has_columns = told.fields().is_some_and(|fields| !fields.is_empty());
            schema = has_columns.then(|| data_header.clone());
            continue;
        }
        let Some(batch) = message.header_as_record_batch() else {
            return Err(Error::new(ErrorKind::Unsupported, "parameters are values, not dictionaries"));
        };
        let Some(schema) = schema.clone().filter(|_| batch.length() != 0) else { continue };
        if batch.length() > 1 || parameters.is_some() {
            return Err(Error::new(ErrorKind::Unsupported, "several rows of parameters; a statement takes one at a time"));
        }
        parameters = Some(Parameters { schema, batch: data_header.clone(), body: data_body });
    }
    Ok(parameters)
}
