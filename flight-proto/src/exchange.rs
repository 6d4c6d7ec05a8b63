//! `DoExchange`: multiplexes many requests and their responses over one stream, in the app metadata of its messages.
//!
//! ```text
//!  ExchangeRequests {open, rows, scans, cancel, close} --> server
//!  ExchangeAnswers {schema, tags, counts, more, errors} + schema | batch <-- server
//! ```
//!
//! The command in the first message's descriptor selects one of two equivalent formats: protobuf, or JSON for hand-written
//! clients. Row reads are sent in columnar form (tags, counts, rows), so each read costs only a few bytes.

use prost::Message as _;
use prost::encoding::{DecodeContext, WireType};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::{Error, ErrorKind, Result};
use crate::pb;
use crate::scan::ScanRequest;

/// Maximum size of a request message, in bytes. The server rejects a stream that has a longer message.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Maximum number of requests in one message. The same limit applies to cancelled scans and to closed templates.
pub const MAX_REQUESTS: usize = 4_096;
/// Maximum number of `RowTemplate`s (prepared requests for reading rows by number) that one stream may have open at a time.
pub const MAX_TEMPLATES: usize = 4_096;
/// Maximum number of length-delimited protobuf fields in one message. Each template, group of row reads and scan is one field.
/// The id lists `cancel` and `close` add two more fields.
const MAX_ENTRIES: usize = MAX_TEMPLATES + 2 * MAX_REQUESTS + 2;
/// Upper bound on the encoded overhead of a request, in bytes: its tags, counts, numbers and lengths.
const ENVELOPE_BYTES: usize = 64;

/// The encoding of the requests and responses of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangeFormat {
    /// `flightcache.v1.ExchangeRequests` and `flightcache.v1.ExchangeAnswers`.
    Protobuf,
    /// The same messages as JSON objects. All responses of a stream then have one schema, as ordinary Flight clients expect.
    Json,
}

/// The requests that a client sends in one message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExchangeRequests {
    /// Prepared row reads (templates) to register before the rest of this message is processed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open: Vec<RowTemplate>,
    /// Row reads, grouped by the template that names their object and columns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rows: Vec<RowReads>,
    /// Scans to start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scans: Vec<TaggedTicket>,
    /// Tags of the scans to cancel.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cancel: Vec<u64>,
    /// The ids of prepared row reads (templates) to release after the rest of this message is processed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub close: Vec<u32>,
}

/// A prepared scan that many row reads share, so that each read only has to name its rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RowTemplate {
    /// The id that the client chose for the template.
    pub template: u32,
    /// The scan to run, without row numbers.
    pub scan: ScanRequest,
}

/// A batch of row reads of the same object and columns, in columnar form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RowReads {
    /// The id of the template that names the object and the columns to read.
    pub template: u32,
    /// The tag of each read, which identifies its response.
    pub tags: Vec<u64>,
    /// For each read, the number of consecutive entries of `rows` that belong to it. After parsing, this list is empty only if
    /// there are no reads.
    #[serde(default)]
    pub counts: Vec<u32>,
    /// Row numbers.
    pub rows: Vec<u64>,
}

/// A scan, and the tag that identifies its responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "TaggedScan", into = "TaggedScan")]
pub struct TaggedTicket {
    /// The id that the client chose for the scan.
    pub tag: u64,
    /// A `DoGet` ticket. It is not parsed yet, so an invalid ticket fails only its own request.
    pub ticket: Vec<u8>,
}

/// The JSON of a [`TaggedTicket`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TaggedScan {
    tag: u64,
    scan: Map<String, Value>,
}

/// The metadata of one response message of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExchangeAnswers {
    /// The server's id for the schema of these responses. In a schema message, the id that is assigned to the new schema.
    pub schema: u32,
    /// The ids of the requests whose rows are in this message's record batch, in row order.
    pub tags: Vec<u64>,
    /// Number of rows in the batch that belong to each request in `tags`.
    pub counts: Vec<u32>,
    /// Whether the response continues in a later message. If so, this message answers exactly one request.
    pub more: bool,
    /// Requests that failed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<Failure>,
}

/// A request that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The tag of the failed request.
    pub tag: u64,
    /// What the caller should do.
    pub kind: ErrorKind,
    /// A human-readable description of the error.
    pub message: String,
}

impl ExchangeFormat {
    /// Returns the command that selects this format in the first message's descriptor.
    pub const fn command(self) -> &'static str {
        match self {
            Self::Protobuf => "flightcache.exchange.v1",
            Self::Json => "flightcache.exchange.v1+json",
        }
    }

    /// Returns the format that `command` selects.
    pub fn of_command(command: &[u8]) -> Result<Self> {
        [Self::Protobuf, Self::Json].into_iter().find(|form| form.command().as_bytes() == command).ok_or_else(|| {
            let known = [Self::Protobuf, Self::Json].map(Self::command).join(", ");
            Error::invalid(format!("exchange: unknown command {:?}; there are {known}", String::from_utf8_lossy(command)))
        })
    }
}

impl ExchangeRequests {
    /// Parses and validates the requests in a message's app metadata.
    pub fn parse(form: ExchangeFormat, bytes: &[u8]) -> Result<Self> {
        let mut requests: Self = match form {
            // Require a JSON object, because serde would also deserialize the struct from an array of field values.
            ExchangeFormat::Json if !bytes.trim_ascii_start().starts_with(b"{") => {
                return Err(Error::invalid("exchange: requests are a JSON object"));
            }
            ExchangeFormat::Json => serde_json::from_slice(bytes)
                .map_err(|e| Error::invalid(format!("exchange: requests are not valid JSON: {e}")))?,
            ExchangeFormat::Protobuf => {
                check_entries(bytes)?;
                let message = pb::ExchangeRequests::decode(bytes)
                    .map_err(|e| Error::invalid(format!("exchange: requests are not flightcache.v1.ExchangeRequests: {e}")))?;
                message.try_into()?
            }
        };
        if requests.open.iter().any(|open| open.scan.rows.is_some()) {
            return Err(Error::invalid("exchange: a template has rows; they belong to its reads"));
        }
        requests.rows.iter_mut().try_for_each(RowReads::check)?;
        Ok(requests)
    }

    /// Fails if the message has too many requests, cancellations or closed templates.
    pub fn check_count(&self) -> Result<()> {
        let requests = self.rows.iter().map(|reads| reads.tags.len()).sum::<usize>() + self.scans.len();
        let most = requests.max(self.cancel.len()).max(self.close.len());
        if most > MAX_REQUESTS {
            return Err(Error::invalid(format!("exchange: {most} requests in a message; at most {MAX_REQUESTS}")));
        }
        Ok(())
    }

    /// Encodes the requests as the app metadata that [`ExchangeRequests::parse`] reads.
    pub fn encode(self, form: ExchangeFormat) -> Vec<u8> {
        match form {
            // Serialization cannot fail, because JSON can represent numbers and maps with string keys.
            ExchangeFormat::Json => serde_json::to_vec(&self).unwrap_or_default(),
            ExchangeFormat::Protobuf => pb::ExchangeRequests::from(self).encode_to_vec(),
        }
    }
}

/// Rejects a message with too many templates, reads and scans before it is decoded. An empty entry takes two bytes on the wire,
/// but hundreds in memory.
fn check_entries(mut bytes: &[u8]) -> Result<()> {
    let failed = |e| Error::invalid(format!("exchange: requests are not flightcache.v1.ExchangeRequests: {e}"));
    let mut entries = 0;
    while !bytes.is_empty() {
        let (field, wire_type) = prost::encoding::decode_key(&mut bytes).map_err(failed)?;
        prost::encoding::skip_field(wire_type, field, &mut bytes, DecodeContext::default()).map_err(failed)?;
        entries += usize::from(wire_type == WireType::LengthDelimited);
    }
    if entries > MAX_ENTRIES {
        return Err(Error::invalid(format!("exchange: {entries} entries in a message; at most {MAX_ENTRIES}")));
    }
    Ok(())
}

impl RowTemplate {
    /// Returns an upper bound on the encoded size of a template for `scan`, in bytes.
    pub fn encoded_bytes(scan: &ScanRequest) -> usize {
        ENVELOPE_BYTES + pb::ScanRequest::from(scan.clone()).encoded_len()
    }
}

impl TaggedTicket {
    /// Returns an upper bound on the encoded size of a request with `ticket`, in bytes.
    pub fn encoded_bytes(ticket: &[u8]) -> usize {
        ENVELOPE_BYTES + ticket.len()
    }
}

impl RowReads {
    /// Returns an upper bound on the encoded size of a read of `rows`, in bytes.
    pub fn encoded_bytes(rows: &[u64]) -> usize {
        ENVELOPE_BYTES + rows.iter().map(|&row| prost::encoding::encoded_len_varint(row)).sum::<usize>()
    }

    fn check(&mut self) -> Result<()> {
        if self.counts.is_empty() {
            self.counts = vec![1; self.tags.len()];
        }
        let rows: u64 = self.counts.iter().map(|&count| u64::from(count)).sum();
        if self.counts.len() != self.tags.len() || rows != self.rows.len() as u64 {
            let (tags, counts) = (self.tags.len(), self.counts.len());
            let message = format!("exchange: {tags} tags, {counts} counts that make {rows}, and {} rows", self.rows.len());
            return Err(Error::invalid(message));
        }
        Ok(())
    }
}

impl ExchangeAnswers {
    /// Parses the responses in a message's app metadata.
    pub fn parse(form: ExchangeFormat, bytes: &[u8]) -> Result<Self> {
        match form {
            ExchangeFormat::Json => {
                serde_json::from_slice(bytes).map_err(|e| Error::internal(format!("exchange: no answers: {e}")))
            }
            ExchangeFormat::Protobuf => {
                let message =
                    pb::ExchangeAnswers::decode(bytes).map_err(|e| Error::internal(format!("exchange: no answers: {e}")))?;
                Ok(message.into())
            }
        }
    }

    /// Encodes the responses as the app metadata that [`ExchangeAnswers::parse`] reads.
    pub fn encode(self, form: ExchangeFormat) -> Vec<u8> {
        match form {
            ExchangeFormat::Json => serde_json::to_vec(&self).unwrap_or_default(),
            ExchangeFormat::Protobuf => pb::ExchangeAnswers::from(self).encode_to_vec(),
        }
    }
}

impl Failure {
    /// Creates the failure of the request with this tag.
    pub fn new(tag: u64, error: Error) -> Self {
        Self { tag, kind: error.kind, message: error.message }
    }

    /// Converts the failure into an error that is marked as reported by a server.
    pub fn into_error(self) -> Error {
        Error::new(self.kind, self.message).stated()
    }
}

impl TryFrom<TaggedScan> for TaggedTicket {
    type Error = serde_json::Error;

    fn try_from(scan: TaggedScan) -> Result<Self, serde_json::Error> {
        Ok(Self { tag: scan.tag, ticket: serde_json::to_vec(&scan.scan)? })
    }
}

impl From<TaggedTicket> for TaggedScan {
    fn from(ticket: TaggedTicket) -> Self {
        Self { tag: ticket.tag, scan: serde_json::from_slice(&ticket.ticket).unwrap_or_default() }
    }
}

impl TryFrom<pb::ExchangeRequests> for ExchangeRequests {
    type Error = Error;

    fn try_from(message: pb::ExchangeRequests) -> Result<Self> {
        let open = message.open.into_iter().map(|open| {
            let scan = open.scan.ok_or_else(|| Error::invalid("exchange: a template without its scan"))?;
            Ok(RowTemplate { template: open.template, scan: scan.try_into()? })
        });
        let rows = message.rows.into_iter().map(|reads| {
            let pb::RowReads { template, tags, counts, rows } = reads;
            RowReads { template, tags, counts, rows }
        });
        let scans = message.scans.into_iter().map(|scan| TaggedTicket { tag: scan.tag, ticket: scan.ticket });
        Ok(Self {
            open: open.collect::<Result<_>>()?,
            rows: rows.collect(),
            scans: scans.collect(),
            cancel: message.cancel,
            close: message.close,
        })
    }
}

impl From<ExchangeRequests> for pb::ExchangeRequests {
    fn from(requests: ExchangeRequests) -> Self {
        let open = requests.open.into_iter();
        let rows = requests.rows.into_iter().map(|reads| {
            let RowReads { template, tags, counts, rows } = reads;
            // An empty list of counts means one row for each read.
            let counts = if counts.iter().all(|&count| count == 1) { Vec::new() } else { counts };
            pb::RowReads { template, tags, counts, rows }
        });
        Self {
            open: open.map(|open| pb::RowTemplate { template: open.template, scan: Some(open.scan.into()) }).collect(),
            rows: rows.collect(),
            scans: requests.scans.into_iter().map(|scan| pb::TaggedTicket { tag: scan.tag, ticket: scan.ticket }).collect(),
            cancel: requests.cancel,
            close: requests.close,
        }
    }
}

impl From<pb::ExchangeAnswers> for ExchangeAnswers {
    fn from(message: pb::ExchangeAnswers) -> Self {
        let pb::ExchangeAnswers { schema, tags, counts, more, errors } = message;
        let errors = errors.into_iter().map(|failure| {
            let kind = ErrorKind::ALL.into_iter().find(|kind| kind.as_str() == failure.kind);
            Failure { tag: failure.tag, kind: kind.unwrap_or(ErrorKind::Internal), message: failure.message }
        });
        Self { schema, tags, counts, more, errors: errors.collect() }
    }
}

impl From<ExchangeAnswers> for pb::ExchangeAnswers {
    fn from(answers: ExchangeAnswers) -> Self {
        let ExchangeAnswers { schema, tags, counts, more, errors } = answers;
        let errors = errors.into_iter().map(|failure| pb::Failure {
            tag: failure.tag,
            kind: failure.kind.as_str().to_owned(),
            message: failure.message,
        });
        Self { schema, tags, counts, more, errors: errors.collect() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FORMS: [ExchangeFormat; 2] = [ExchangeFormat::Protobuf, ExchangeFormat::Json];

    proptest! {
        #[test]
        fn requests_round_trip(
            reads in proptest::collection::vec((any::<u64>(), proptest::collection::vec(any::<u64>(), 0..4)), 0..6),
            template in any::<u32>(),
            tag in any::<u64>(),
        ) {
            let requests = ExchangeRequests {
                open: vec![RowTemplate { template, scan: ScanRequest::new("s3://b/k") }],
                rows: vec![RowReads {
                    template,
                    tags: reads.iter().map(|(tag, _)| *tag).collect(),
                    counts: reads.iter().map(|(_, rows)| rows.len() as u32).collect(),
                    rows: reads.iter().flat_map(|(_, rows)| rows).copied().collect(),
                }],
                scans: vec![TaggedTicket { tag, ticket: br#"{"url":"s3://b/"}"#.to_vec() }],
                cancel: vec![tag],
                close: vec![template],
            };
            for form in FORMS {
                prop_assert_eq!(&ExchangeRequests::parse(form, &requests.clone().encode(form)).unwrap(), &requests);
            }
        }

        #[test]
        fn answers_round_trip(tags in proptest::collection::vec(any::<u64>(), 0..6), schema in any::<u32>(), more in any::<bool>()) {
            let errors = tags.iter().zip(ErrorKind::ALL).map(|(&tag, kind)| Failure::new(tag, Error::new(kind, "why")));
            let answers = ExchangeAnswers { schema, counts: vec![7; tags.len()], errors: errors.collect(), tags, more };
            for form in FORMS {
                prop_assert_eq!(&ExchangeAnswers::parse(form, &answers.clone().encode(form)).unwrap(), &answers);
            }
        }

        #[test]
        fn any_bytes_parse_or_fail_typed(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            for form in FORMS {
                let _ = (ExchangeRequests::parse(form, &bytes), ExchangeAnswers::parse(form, &bytes));
            }
        }
    }

    #[test]
    fn requests_take_no_more_than_they_are_taken_for() {
        let rows: Vec<u64> = (0..200).map(|row| u64::MAX >> (row % 64)).collect();
        let scan = ScanRequest { filter: Some("a".repeat(100_000)), ..ScanRequest::new("s3://b/k") };
        let ticket = scan.filter.clone().unwrap_or_default().into_bytes();
        let taken = RowReads::encoded_bytes(&rows) + RowTemplate::encoded_bytes(&scan) + TaggedTicket::encoded_bytes(&ticket);
        let reads = RowReads { template: u32::MAX, tags: vec![u64::MAX], counts: vec![200], rows };
        let requests = ExchangeRequests {
            open: vec![RowTemplate { template: u32::MAX, scan }],
            rows: vec![reads],
            scans: vec![TaggedTicket { tag: u64::MAX, ticket }],
            ..ExchangeRequests::default()
        };
        let encoded = requests.encode(ExchangeFormat::Protobuf).len();
        assert!(encoded <= taken && taken < encoded + 200, "{encoded} {taken}");
    }

    #[test]
    fn a_message_of_empty_entries_is_refused() {
        // The bytes `[0x0a, 0]` encode one empty template in protobuf, so a message of the maximum size holds millions of
        // templates.
        let refused =
            |entries: usize| ExchangeRequests::parse(ExchangeFormat::Protobuf, &[0x0a, 0].repeat(entries)).unwrap_err().message;
        assert!(refused(MAX_MESSAGE_BYTES / 2).contains("at most"));
        assert!(refused(10).contains("without its scan"));
    }

    #[test]
    fn the_documented_json_is_read() {
        let json = br#"{"open": [{"template": 1, "scan": {"url": "s3://b/k", "columns": ["a"]}}],
                        "rows": [{"template": 1, "tags": [7, 8], "rows": [3, 4]}],
                        "scans": [{"tag": 9, "scan": {"url": "s3://b/k", "limit": 2}}]}"#;
        let requests = ExchangeRequests::parse(ExchangeFormat::Json, json).unwrap();
        assert_eq!(requests.rows[0].counts, [1, 1]);
        let ticket = crate::Ticket::parse(&requests.scans[0].ticket).unwrap();
        assert_eq!(ticket, crate::Ticket::Scan(ScanRequest { limit: Some(2), ..ScanRequest::new("s3://b/k") }));
    }

    #[test]
    fn what_contradicts_itself_is_refused() {
        for bad in [
            r#"{"rows": [{"template": 1, "tags": [7], "rows": []}]}"#,
            r#"{"rows": [{"template": 1, "tags": [7], "counts": [2], "rows": [1]}]}"#,
            r#"{"rows": [{"template": 1, "tags": [7], "counts": [1, 1], "rows": [1, 2]}]}"#,
            r#"{"rows": [{"template": 1, "tags": [7, 8], "counts": [4294967295, 4294967295], "rows": [1]}]}"#,
            r#"{"open": [{"template": 1, "scan": {"url": "s3://b/k", "rows": [1]}}]}"#,
            r#"{"scans": [{"tag": 1}]}"#,
            r#"{"row": []}"#,
            "[]",
            "",
        ] {
            assert_eq!(
                ExchangeRequests::parse(ExchangeFormat::Json, bad.as_bytes()).unwrap_err().kind,
                ErrorKind::InvalidRequest,
                "{bad}"
            );
        }
        assert!(ExchangeFormat::of_command(b"flightcache.exchange.v1").is_ok() && ExchangeFormat::of_command(b"").is_err());
    }
}
