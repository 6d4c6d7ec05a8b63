//! A dataset's time to live, as text and in JSON.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::{Error, Result};

/// Reads a duration such as `90m` or `1h 30m`, or a number of seconds. It is at least a millisecond.
pub fn parse_ttl(text: &str) -> Result<Duration> {
    let ttl = match text.trim().parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text.trim()).ok(),
    };
    ttl.filter(|ttl| ttl.as_millis() > 0).ok_or_else(|| {
        let text: String = text.chars().take(40).collect();
        Error::invalid(format!("ttl is {text:?}; it has to be a positive duration such as 90m or 2d, or a number of seconds"))
    })
}

#[expect(clippy::ref_option, reason = "serde passes the field by reference")]
pub(super) fn serialize<S: Serializer>(ttl: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    ttl.map(|ttl| humantime::format_duration(ttl).to_string()).serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let Some(value) = Option::<serde_json::Value>::deserialize(deserializer)? else { return Ok(None) };
    value.as_str().map_or_else(|| parse_ttl(&value.to_string()), parse_ttl).map(Some).map_err(serde::de::Error::custom)
}
