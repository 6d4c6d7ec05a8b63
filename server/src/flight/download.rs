//! The action `flightcache.download`: the bytes of one data file, for a client that has no credentials for the store.

use std::sync::Arc;

use arrow_flight::Result as ActionResult;
use bytes::Bytes;
use flightcache::download::{ACTION, EXTENSIONS, has_data_extension};
use flightcache_object::{ObjectRef, Suffix};
use flightcache_proto::action::UrlRequest;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::Sql;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::actions::parse;
use super::request_memory::RequestBytes;
use crate::access::Caller;
use crate::request::Request;

/// The action's entry in `ListActions`.
pub(super) const LISTED: (&str, &str) = (
    ACTION,
    "A CSV, JSON, Arrow or ZIP file of a source. In: {\"url\"}. Out: its size as JSON, then its bytes in several results.",
);
/// Size of each range read from the object store. The next range is requested only after the previous one has been sent.
const RANGE_BYTES: usize = 4 << 20;
const RESULT_BYTES: usize = 512 << 10;

/// Writes a download's final audit line on drop, so that cancelled downloads are audited too.
struct Report {
    caller: Caller,
    object: ObjectRef,
    sent_bytes: u64,
    outcome: &'static str,
}

impl Drop for Report {
    fn drop(&mut self) {
        let revocation = self.caller.trail(|trail| trail.revocation).flatten();
        self.caller.audit(ACTION, self.object.url(), 0, self.sent_bytes, revocation.map_or(self.outcome, ErrorKind::as_str));
    }
}

/// Streams a file without caching it. The buffer for one range is charged to `memory` until the response ends.
pub(super) async fn run(
    sql: &Sql,
    body: &[u8],
    request: Request,
    memory: &RequestBytes,
) -> Result<BoxStream<'static, Result<ActionResult>>> {
    let UrlRequest { url, .. } = parse(ACTION, body)?;
    let (engine, caller) = (sql.engine(), request.caller.clone());
    caller.asks(ACTION, &url);
    let object = engine.tables().sources().object(&url, &caller)?;
    // The `read` right covers only Parquet. Other formats are needed only as input to a put, so they require `write`.
    if !sql.table_writer.targets.is_enabled() || !caller.is_writer() {
        let message =
            "only a put reads files other than Parquet, so this needs --writable or --scratch-capacity, and the right `write`";
        return Err(caller.denied(&url, &format!("{url}: {message}")));
    }
    check_data_file(&object, &caller)?;
    memory.grow(RANGE_BYTES + RESULT_BYTES)?;
    let limits = engine.opener.fetch_limits().clone();
    let meter = Arc::clone(&request.meter);
    let (size, version) = match object.suffix(1, None, &limits, &meter).await {
        Ok(Suffix::Read { size, version, .. }) => (size, version),
        Ok(Suffix::NotModified) => return Err(Error::internal(format!("{url}: the store did not send it"))),
        Err(error) if error.kind == ErrorKind::Corrupt && meter.paying(object.is_empty()).await => (0, None),
        Err(error) => return Err(error),
    };
    let mut report = Report { caller, object, sent_bytes: 0, outcome: ErrorKind::Cancelled.as_str() };
    let bodies = async_stream::try_stream! {
        yield Bytes::from(size.to_string());
        for start in (0..size).step_by(RANGE_BYTES) {
            let range = start..size.min(start + RANGE_BYTES as u64);
            let read = report.object.ranges(version.as_ref(), std::slice::from_ref(&range), &limits, &meter).await;
            let read = read.and_then(|read| read.get(range).ok_or_else(|| Error::internal(format!("{url}: a range is missing"))));
            let bytes = read.inspect_err(|error| report.outcome = error.kind.as_str())?;
            for part in bytes.chunks(RESULT_BYTES) {
                report.sent_bytes += part.len() as u64;
                yield bytes.slice_ref(part);
            }
        }
        report.outcome = "ok";
        // Using `report` by value makes the stream capture the whole struct, rather than only the fields that it accesses.
        drop(report);
    };
    Ok(request.watch(bodies.boxed()).map_ok(|body| ActionResult { body }).map_err(Error::from).boxed())
}

/// Rejects anything but a data file. The right to read a source's tables does not cover its secrets, such as `.env`, or table
/// format metadata.
fn check_data_file(object: &ObjectRef, caller: &Caller) -> Result<()> {
    let url = object.url();
    let is_hidden = |name: &str| name.starts_with('.') || (name.starts_with('_') && !name.contains('='));
    let cause =
        if object.path_in_source().split(['/', '\\']).any(is_hidden) || url.to_ascii_lowercase().contains(".metadata.json") {
            "the server sends no hidden file, whose path has a name that begins with _ or ., and no table's metadata".to_owned()
        } else if !has_data_extension(url) {
            format!("the server sends only a store's files that end in .{}, perhaps before .gz or .zst", EXTENSIONS.join(", ."))
        } else if url.contains('*') {
            return Err(Error::invalid(format!("{url}: only Parquet is read by a glob. Name one file")));
        } else {
            return Ok(());
        };
    Err(caller.denied(url, &format!("{url}: {cause}")))
}
