//! Handles `DoGet` for a Flight SQL ticket. The batches from `DataFusion` are encoded in the same way as those of scans.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use arrow_flight::sql::Command;
use flightcache_base::telemetry::answer_report::{AnswerReport, Question};
use flightcache_base::telemetry::meter::{ScanMeter, add_time};
use flightcache_proto::{Compression, Error, Result};
use flightcache_statements::{Handle, RunningStatement, Sql};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};

use super::super::encode::Encoder;
use super::super::message::Message;
use super::announced::AnnouncedColumns;
use super::driver_types::{Types, converted};
use super::{command, in_session_of, metadata, unsupported};
use crate::access::Caller;

/// Runs a ticket's statement and opens its stream. Dropping the stream stops the work.
pub(in super::super) async fn open(
    sql: &Arc<Sql>,
    ticket: &[u8],
    driver_types: Types,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<Message>>> {
    let command = command(ticket)?;
    let (text, answer) = match &command {
        Command::TicketStatementQuery(statement) => {
            let handle = Handle::parse(&statement.statement_handle)?;
            let announced = AnnouncedColumns::in_ticket(&statement.statement_handle)?;
            let types = if handle.has_driver_types { announced.driver_types() } else { Types::Exact };
            run(sql, handle, types, &announced, &in_session_of(&statement.statement_handle, caller)?, meter).await?
        }
        Command::CommandStatementQuery(statement) => {
            run(sql, Handle::of(&statement.query), driver_types, &AnnouncedColumns::default(), caller, meter).await?
        }
        Command::CommandPreparedStatementQuery(prepared) => {
            let handle = Handle::parse(&prepared.prepared_statement_handle)?;
            run(sql, handle, driver_types, &AnnouncedColumns::default(), caller, meter).await?
        }
        other => {
            let batch = metadata::batch(sql, other, driver_types, caller).await?.ok_or_else(|| unsupported(other))?;
            let schema = batch.schema();
            let batches = futures::stream::iter([Ok(batch)]).boxed();
            (
                command.type_url().rsplit('.').next().unwrap_or_default().to_owned(),
                RunningStatement { schema, batches, urls: Vec::new() },
            )
        }
    };
    messages(sql, text, answer, None, caller, meter)
}

/// Encodes a statement's result as Flight messages. `text` is the SQL text to show in logs.
pub(in super::super) fn messages(
    sql: &Sql,
    text: String,
    answer: RunningStatement,
    compression: Option<Compression>,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<Message>>> {
    let mut encoder = Encoder::new(&answer.schema, compression)?;
    let metrics = Arc::clone(sql.engine().metrics());
    let question = Question::Statement { text, urls: answer.urls };
    let report = AnswerReport::new(question, sql.engine().metrics(), sql.engine().history(), caller, meter);
    let meter = Arc::clone(meter);
    let mut batches = answer.batches;
    let messages = async_stream::stream! {
        // Move the whole report into the stream, so that dropping the stream records the end of the request.
        let mut report = report;
        yield Ok(encoder.schema().into_message(b"", None));
        loop {
            let next = async {
                let batch = match batches.next().await? {
                    Ok(batch) => batch,
                    Err(error) => return Some(Err(error)),
                };
                let started = Instant::now();
                let frames = encoder.batch(&batch);
                add_time(&meter.encode_us, started.elapsed());
                Some(frames.map(|frames| (batch.num_rows() as u64, frames)))
            };
            // A panic must reach the client as an error, not as a stream that was reset.
            let next = std::panic::AssertUnwindSafe(next).catch_unwind().await;
            let panicked = |_| Some(Err(Error::internal("the scan panicked; the server's log says why")));
            let (rows, frames) = match next.unwrap_or_else(panicked) {
                None => break,
                Some(Ok(encoded)) => encoded,
                Some(Err(error)) => {
                    report.ended(Some(error.kind));
                    yield Err(error);
                    return;
                }
            };
            meter.rows.fetch_add(rows, Ordering::Relaxed);
            metrics.served_rows.inc_by(rows);
            for frame in frames {
                let bytes = frame.len() as u64;
                meter.bytes.fetch_add(bytes, Ordering::Relaxed);
                metrics.served_bytes.inc_by(bytes);
                // Statistics go only in the trailers, because third-party clients may interpret app metadata in their own way.
                yield Ok(frame.into_message(b"", None));
            }
        }
        report.ended(None);
    };
    Ok(messages.boxed())
}

async fn run(
    sql: &Arc<Sql>,
    handle: Handle,
    types: Types,
    announced: &AnnouncedColumns,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<(String, RunningStatement)> {
    let text = handle.sql.clone();
    caller.asks(&text, "");
    let mut answer = announced.fit(sql.run(handle, caller, meter).await?)?;
    if types != Types::Exact {
        answer.schema = types.schema(&answer.schema);
        answer.batches = converted(answer.batches, Arc::clone(&answer.schema));
    }
    Ok((text, answer))
}
