//! OTLP's messages, as far as spans need them: the field numbers are those of <https://github.com/open-telemetry/opentelemetry-proto>.
//!
//! They are defined here because the crate `opentelemetry-proto` would add a whole SDK as a dependency.

#[derive(Clone, PartialEq, prost::Message)]
pub struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    pub resource_spans: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ExportResponse {
    /// Set if the collector rejected some of the spans, or has a warning.
    #[prost(message, optional, tag = "1")]
    pub partial_success: Option<PartialSuccess>,
}

/// The collector's report of spans that it rejected, and that must not be sent again.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PartialSuccess {
    /// Number of rejected spans. If it is zero, `error_message` is a warning.
    #[prost(int64, tag = "1")]
    pub rejected_spans: i64,
    #[prost(string, tag = "2")]
    pub error_message: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    pub resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Resource {
    /// The attributes of the service that produced the spans, such as `service.name`.
    #[prost(message, repeated, tag = "1")]
    pub attributes: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ScopeSpans {
    /// The spans, in no particular order.
    #[prost(message, repeated, tag = "2")]
    pub spans: Vec<Span>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Span {
    /// The id of the trace, which has 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub trace_id: Vec<u8>,
    /// The id of this span, which has 8 bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub span_id: Vec<u8>,
    /// The 8-byte id of the parent span. It is empty for the root span of a trace.
    #[prost(bytes = "vec", tag = "4")]
    pub parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    pub name: String,
    /// The kind of the span: [`INTERNAL`], [`SERVER`] or [`CLIENT`].
    #[prost(int32, tag = "6")]
    pub kind: i32,
    /// The start time, in nanoseconds since the Unix epoch.
    #[prost(fixed64, tag = "7")]
    pub start_time_unix_nano: u64,
    /// The end time, in nanoseconds since the Unix epoch.
    #[prost(fixed64, tag = "8")]
    pub end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    pub attributes: Vec<KeyValue>,
    /// The error status, which is set only if the request failed through the server's fault.
    #[prost(message, optional, tag = "15")]
    pub status: Option<Status>,
}

/// The span kind of an operation inside this program.
pub const INTERNAL: i32 = 1;
/// The span kind of a request that this program serves.
pub const SERVER: i32 = 2;
/// The span kind of a request that this program sends.
pub const CLIENT: i32 = 3;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Status {
    #[prost(string, tag = "2")]
    pub message: String,
    /// The status code. Only [`FAILED`] is sent.
    #[prost(int32, tag = "3")]
    pub code: i32,
}

pub const FAILED: i32 = 2;

#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyValue {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(message, optional, tag = "2")]
    pub value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 3")]
    pub value: Option<Value>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(int64, tag = "3")]
    Number(i64),
}

impl KeyValue {
    pub fn text(key: &str, text: impl Into<String>) -> Self {
        Self::new(key, Value::Text(text.into()))
    }

    pub fn number(key: &str, number: u64) -> Self {
        Self::new(key, Value::Number(number as i64))
    }

    fn new(key: &str, value: Value) -> Self {
        Self { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }) }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    /// An export request as encoded by OpenTelemetry's Python package.
    const REQUEST: &[u8] = b"\x0aq\x0a\x15\x0a\x13\x0a\x0cservice.name\x12\x03\x0a\x01x\x12X\x12V\x0a\x10\x00\x01\x02\x03\x04\
        \x05\x06\x07\x08\x09\x0a\x0b\x0c\x0d\x0e\x0f\x12\x0812345678\x22\x0887654321*\x05DoGet0\x029\x01\x00\x00\x00\x00\x00\x00\
        \x00A\x02\x01\x00\x00\x00\x00\x00\x00J\x0b\x0a\x04rows\x12\x03\x18\xac\x02z\x06\x12\x02no\x18\x02";

    #[test]
    fn messages_are_those_of_others() {
        let span = Span {
            trace_id: (0..16).collect(),
            span_id: b"12345678".to_vec(),
            parent_span_id: b"87654321".to_vec(),
            name: "DoGet".to_owned(),
            kind: SERVER,
            start_time_unix_nano: 1,
            end_time_unix_nano: 258,
            attributes: vec![KeyValue::number("rows", 300)],
            status: Some(Status { message: "no".to_owned(), code: FAILED }),
        };
        let resource = Resource { attributes: vec![KeyValue::text("service.name", "x")] };
        let resource_spans = ResourceSpans { resource: Some(resource), scope_spans: vec![ScopeSpans { spans: vec![span] }] };
        let request = ExportRequest { resource_spans: vec![resource_spans] };
        assert_eq!(request.encode_to_vec(), REQUEST);
        assert_eq!(ExportRequest::decode(REQUEST).unwrap(), request);
    }
}
