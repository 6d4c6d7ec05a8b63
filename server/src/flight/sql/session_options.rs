//! Flight's session options. There are no sessions: the options are constants, and only a value that holds anyway can be set.
//!
//! The messages are those of `Flight.proto`, which `arrow-flight` lacks.

use std::collections::BTreeMap;

use flightcache_proto::{Error, ErrorKind, Result};
use prost::Message as _;

use crate::sql::{CATALOG, SCHEMA, check_setting};

/// Values of `SetSessionOptionsResult.ErrorValue`.
const INVALID_NAME: i32 = 1;
const INVALID_VALUE: i32 = 2;

/// `SetSessionOptionsRequest`, and `GetSessionOptionsResult`.
#[derive(Clone, PartialEq, prost::Message)]
struct SessionOptions {
    #[prost(btree_map = "string, message", tag = "1")]
    options: BTreeMap<String, SessionOptionValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SessionOptionValue {
    /// `None` sets an option back to its default.
    #[prost(oneof = "Value", tags = "1, 2, 3, 4, 5")]
    value: Option<Value>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(bool, tag = "2")]
    Bool(bool),
    #[prost(sfixed64, tag = "3")]
    Integer(i64),
    #[prost(double, tag = "4")]
    Double(f64),
    #[prost(message, tag = "5")]
    List(StringList),
}

#[derive(Clone, PartialEq, prost::Message)]
struct StringList {
    #[prost(string, repeated, tag = "1")]
    values: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SetSessionOptionsResult {
    #[prost(btree_map = "string, message", tag = "1")]
    errors: BTreeMap<String, OptionError>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct OptionError {
    #[prost(int32, tag = "1")]
    value: i32,
}

/// The result of `GetSessionOptions`. ADBC takes its current catalog and schema from it.
pub(super) fn get() -> Vec<u8> {
    let option = |(name, text): (&str, &str)| (name.to_owned(), SessionOptionValue { value: Some(Value::Text(text.to_owned())) });
    SessionOptions { options: [("catalog", CATALOG), ("schema", SCHEMA), ("timezone", "UTC")].map(option).into() }.encode_to_vec()
}

/// The result of `SetSessionOptions`, which names each option that is refused.
pub(super) fn set(body: &[u8]) -> Result<Vec<u8>> {
    let request =
        SessionOptions::decode(body).map_err(|e| Error::invalid(format!("SetSessionOptions: its body cannot be read: {e}")))?;
    let refusal = |(name, option): (String, SessionOptionValue)| {
        let text = match option.value? {
            Value::Text(text) => text,
            Value::Bool(value) => value.to_string(),
            Value::Integer(value) => value.to_string(),
            Value::Double(value) => value.to_string(),
            Value::List(list) => list.values.join(", "),
        };
        let error = check_setting(&name, &text).err()?;
        Some((name, OptionError { value: if error.kind == ErrorKind::Unsupported { INVALID_NAME } else { INVALID_VALUE } }))
    };
    Ok(SetSessionOptionsResult { errors: request.options.into_iter().filter_map(refusal).collect() }.encode_to_vec())
}
