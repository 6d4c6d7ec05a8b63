//! `POST /api/sql`: a statement's rows as JSON, JSON lines, CSV or Arrow, streamed.
//!
//! The HTTP status is sent with the first batch. A later error is appended to the body in a form that is invalid in the format,
//! and the connection is closed without the final chunk. Neither a parser nor an HTTP client can then mistake the response for a
//! complete one.

mod encoder;

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse as _, Response as HttpResponse};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::binary::type_union_resolution;
use flightcache_base::caller::SessionState;
use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::settings::{is_postgres_dialect, open_session};
use flightcache_statements::{Handle, Parameters, canonical_time_zone};
use serde::Deserialize;
use serde_json::Value as Json;
use tokio::time::Instant;

use self::encoder::Encoder;
use super::Deadline;
use super::page::{parse, refusal};
use crate::access::Caller;
use crate::request::{Requests, Response};

/// The content type of a request whose body is plain SQL.
const SQL_TYPE: &str = "application/sql";
const JSON_TYPE: &str = "application/json";
/// The response header that carries the code of each warning raised before the first rows are sent.
const WARNING_HEADER: &str = "flightcache-warning";
/// The request header of the status page's downloads. If the guard against formulas changes cells, their number then follows the
/// last line of the CSV, and the page removes it. The number is known only at the end, and browsers cannot read trailers. A late
/// error takes the same place, as a JSON string, because a browser discards what it has buffered when the connection is cut.
const COUNT_GUARDED_HEADER: &str = "flightcache-count-guarded";

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    #[serde(alias = "sql", alias = "query")]
    statement: String,
    /// The parameter values, as a list for `$1` or `?`, or as an object for `$name`.
    #[serde(default, alias = "params")]
    parameters: Json,
    /// The statement's timeout, as a number of seconds or a string such as `500ms`.
    #[serde(default)]
    timeout: Json,
    time_zone: Option<String>,
    dialect: Option<String>,
    /// Whether to leave CSV text unescaped even if a spreadsheet would evaluate it as a formula.
    #[serde(default)]
    exact_csv: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Json,
    JsonLines,
    Csv,
    Arrow,
}

/// The accepted media types and their formats. A response uses the first type that is listed for its format.
const TYPES: [(&str, Format); 8] = [
    (JSON_TYPE, Format::Json),
    ("application/x-ndjson", Format::JsonLines),
    ("text/csv", Format::Csv),
    ("application/vnd.apache.arrow.stream", Format::Arrow),
    ("application/jsonl", Format::JsonLines),
    ("*/*", Format::Json),
    ("application/*", Format::Json),
    ("text/*", Format::Csv),
];

fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns whether a cross-origin request with these headers needs a CORS preflight, which this server never approves.
pub(super) fn needs_preflight(headers: &HeaderMap) -> bool {
    let is_bearer =
        |value: &header::HeaderValue| value.as_bytes().get(..7).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer "));
    [JSON_TYPE, SQL_TYPE].contains(&content_type(headers).as_str()) || headers.get(header::AUTHORIZATION).is_some_and(is_bearer)
}

/// Returns the format that the `Accept` header prefers. At equal quality, an explicit type wins over a wildcard.
fn format(headers: &HeaderMap) -> Option<Format> {
    let accepted = headers.get(header::ACCEPT).map_or(Some("*/*"), |value| value.to_str().ok())?;
    let offers = accepted.rsplit(',').filter_map(|offer| {
        let mut parts = offer.split(';').map(str::trim);
        let name = parts.next()?;
        let (_, format) = TYPES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
        let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok()).unwrap_or(1.0);
        (quality > 0.0).then_some((((quality * 1e3) as u32, !name.contains('*')), *format))
    });
    offers.max_by_key(|(rank, _)| *rank).map(|(_, format)| format)
}

pub(super) async fn respond(
    requests: &Arc<Requests>,
    caller: Caller,
    deadline: Deadline,
    headers: &HeaderMap,
    body: &[u8],
) -> HttpResponse {
    let Some(format) = format(headers) else {
        let names = TYPES.map(|(name, _)| name)[..4].join(", ");
        return (StatusCode::NOT_ACCEPTABLE, refusal(&Error::invalid(format!("Accept names none of {names}")))).into_response();
    };
    let timeout = requests.sql.timeout();
    deadline.extend(timeout);
    let started = start(requests, caller, headers, body).await;
    deadline.reset();
    let running = match started {
        Ok(running) => running,
        Err(error) if error.cause == Some(Cause::Timeout) => {
            return (StatusCode::GATEWAY_TIMEOUT, refusal(&error)).into_response();
        }
        Err(error) => return refusal(&error),
    };
    let warnings: Vec<_> = running.response.warnings().into_iter().map(|warning| (WARNING_HEADER, warning.code)).collect();
    let is_download = headers.contains_key(COUNT_GUARDED_HEADER);
    let mut encoder = Encoder::new(format, running, is_download);
    let chunks = async_stream::stream! {
        let mut has_more = encoder.begin().map(|()| true);
        while has_more == Ok(true) {
            deadline.extend(timeout);
            has_more = encoder.fill().await;
            deadline.wait_for_reader();
            if let Err(error) = &has_more {
                encoder.fail(error);
            }
            yield Ok(encoder.take());
        }
        if let (Err(error), false) = (has_more, is_download) {
            // Yield before failing, because the connection flushes its buffer only while the body is pending.
            tokio::task::yield_now().await;
            yield Err(error);
        }
    };
    let name = TYPES.iter().find(|(_, known)| *known == format).map_or(JSON_TYPE, |(name, _)| name);
    let name = if format == Format::Csv { "text/csv; charset=utf-8; header=present" } else { name };
    ([(header::CONTENT_TYPE, name)], AppendHeaders(warnings), Body::from_stream(chunks)).into_response()
}

/// Runs a request's statement up to its first batch.
async fn start(requests: &Arc<Requests>, caller: Caller, headers: &HeaderMap, body: &[u8]) -> Result<Running> {
    let sql = &requests.sql;
    let body = flightcache_proto::saved::text(body).map_err(|e| Error::invalid(format!("the request's body: {e}")))?;
    let request = if content_type(headers) == JSON_TYPE || body.trim_ascii_start().starts_with('{') {
        check_digits(body.as_bytes())?;
        parse(body.as_bytes())?
    } else {
        Request { statement: body, ..Request::default() }
    };
    let timeout = match &request.timeout {
        Json::Null => Some(sql.timeout()),
        Json::String(text) => humantime::parse_duration(text).ok(),
        seconds => seconds.as_f64().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
    };
    let timeout = timeout
        .filter(|timeout| !timeout.is_zero())
        .ok_or_else(|| Error::invalid("timeout is seconds above 0, or a time such as \"500ms\""))?
        .min(sql.timeout());
    let limit = TimeLimit { timeout, ends_at: Instant::now() + timeout };
    let caller = in_session(caller, request.time_zone.as_deref(), request.dialect.as_deref())?;
    let mut handle = Handle::of(&request.statement);
    if let Some(parameters) = parameters(&request.parameters)? {
        handle = handle.bind(parameters)?;
    }
    let mut response = limit.of(run(requests.begin(caller, Some(headers)), &request.statement, handle)).await?;
    let batch = limit.of(response.next()).await?;
    Ok(Running { response, limit, batch, guards_formulas: !request.exact_csv })
}

/// Returns `caller` with a session that has the request's time zone and dialect.
pub(super) fn in_session(caller: Caller, zone: Option<&str>, dialect: Option<&str>) -> Result<Caller> {
    let is_postgres = dialect.map_or(Ok(false), is_postgres_dialect)?;
    let session = open_session(&caller, SessionState::Open(zone.map(canonical_time_zone).transpose()?), is_postgres);
    Ok(if zone.is_some() || is_postgres { caller.in_session(session) } else { caller })
}

/// Starts a statement. It may not change its session, which ends with the request.
pub(super) async fn run(request: crate::request::Request, text: &str, handle: Handle) -> Result<Response> {
    let caller = request.caller.clone();
    let settings = || caller.session().map(|session| (caller.time_zone().ok(), session.has_chosen_postgres()));
    let before = settings();
    let response = Response::new(request, "http", text).start(handle).await?;
    let refusal = "a setting would end with this request: choose the dialect or the time_zone beside the statement";
    if settings() == before { Ok(response) } else { Err(Error::invalid(refusal)) }
}

/// Rejects JSON that contains a number which would lose digits both as a 64-bit integer and as a double.
fn check_digits(json: &[u8]) -> Result<()> {
    let digits = |number: &str| number.split('e').next().unwrap_or_default().replace('.', "").trim_matches('0').to_owned();
    let unescaped = String::from_utf8_lossy(json).replace(r"\\", "").replace("\\\"", "");
    let words = unescaped.split('"').step_by(2).flat_map(|outside| outside.split(|c: char| !c.is_ascii_digit() && c != '.'));
    for number in words.filter(|number| number.len() > 15 && number.parse::<u64>().is_err()) {
        if number.parse::<f64>().is_ok_and(|double| digits(&format!("{double:e}")) != digits(number)) {
            return Err(Error::invalid(format!("the number {number:.100} would lose digits: send it as a string, and cast it")));
        }
    }
    Ok(())
}

fn parameters(given: &Json) -> Result<Option<Parameters>> {
    let named: Vec<(String, &Json)> = match given {
        Json::Null => Vec::new(),
        Json::Array(values) => values.iter().enumerate().map(|(at, value)| (at.to_string(), value)).collect(),
        Json::Object(values) => {
            values.iter().map(|(name, value)| (format!("${}", name.trim_start_matches('$')), value)).collect()
        }
        _ => return Err(Error::invalid("parameters is a list, or an object")),
    };
    let column = |(name, value): (String, &Json)| {
        let array = constant(value)
            .and_then(|constant| constant.to_array().ok())
            .ok_or_else(|| Error::invalid("a parameter is null, a boolean, a string, a number, or a list of one of those"))?;
        Ok((name, array))
    };
    let columns = named.into_iter().map(column).collect::<Result<Vec<(String, ArrayRef)>>>()?;
    RecordBatch::try_from_iter(columns).ok().map(|row| Parameters::of_row(&row)).transpose()
}

fn constant(value: &Json) -> Option<ScalarValue> {
    Some(match value {
        Json::Null => ScalarValue::Null,
        Json::Bool(value) => (*value).into(),
        Json::String(text) => text.as_str().into(),
        Json::Number(number) => {
            number.as_i64().map(Into::into).or(number.as_u64().map(Into::into)).or(number.as_f64().map(Into::into))?
        }
        Json::Array(items) => {
            let items: Vec<ScalarValue> =
                items.iter().map(|item| constant(item).filter(|_| !item.is_array())).collect::<Option<_>>()?;
            let types: Vec<_> = items.iter().map(ScalarValue::data_type).chain([arrow::datatypes::DataType::Null]).collect();
            let common = type_union_resolution(&types)?;
            let items: Vec<ScalarValue> = items.iter().map(|item| item.cast_to(&common).ok()).collect::<Option<_>>()?;
            ScalarValue::List(ScalarValue::new_list_nullable(&items, &common))
        }
        Json::Object(_) => return None,
    })
}

#[derive(Clone, Copy)]
struct TimeLimit {
    timeout: Duration,
    ends_at: Instant,
}

impl TimeLimit {
    async fn of<T>(self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let message = || format!("the statement took longer than {:?}, which is its timeout", self.timeout);
        tokio::time::timeout_at(self.ends_at, work)
            .await
            .map_err(|_| Error::new(ErrorKind::ResourceExhausted, message()).because(Cause::Timeout))?
    }
}

struct Running {
    response: Response,
    limit: TimeLimit,
    /// The next batch to send, or `None` at the end of the result.
    batch: Option<RecordBatch>,
    guards_formulas: bool,
}
