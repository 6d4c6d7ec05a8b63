//! The request that names only a table.

use serde::{Deserialize, Serialize};

use crate::table::{deserialize_version, table_text};

/// This is the input of [`INFO`](super::INFO), [`TABLE`](super::TABLE), [`REFRESH`](super::REFRESH) and [`EVICT`](super::EVICT).
/// The JSON also has the keys `version` and `timestamp`, which are read into `url`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "UrlJson")]
pub struct UrlRequest {
    /// A table, as in [`crate::ScanRequest::url`].
    pub url: String,
    /// Whether [`TABLE`](super::TABLE) must revalidate with the store, even if the cached metadata is fresh.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
    /// Whether another server forwarded this [`EVICT`](super::EVICT) request. A forwarded request is not forwarded again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passed_on: bool,
}

impl UrlRequest {
    /// Creates a request for `url` with both flags off.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), now: false, passed_on: false }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a url")]
struct UrlJson {
    url: String,
    #[serde(default)]
    now: bool,
    #[serde(default)]
    passed_on: bool,
    #[serde(default, deserialize_with = "deserialize_version")]
    version: Option<String>,
    timestamp: Option<String>,
}

impl From<UrlJson> for UrlRequest {
    fn from(UrlJson { url, now, passed_on, version, timestamp }: UrlJson) -> Self {
        Self { url: table_text(url, version, timestamp), now, passed_on }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::action::TableRequest;
    use crate::scan::ScanRequest;
    use crate::table::{at_timestamp, at_version};

    #[test]
    fn every_request_takes_a_version_or_a_timestamp() {
        for (keys, text) in [
            (r#""version": 9223372036854775807"#, at_version("t", "9223372036854775807")),
            (r#""version": -9007199254740993"#, at_version("t", "-9007199254740993")),
            (r#""version": "a \"tag\"""#, at_version("t", "a \"tag\"")),
            (r#""timestamp": "2026-12-01""#, at_timestamp("t", "2026-12-01")),
            (r#""version": 1, "timestamp": "2026-12-01""#, at_timestamp(&at_version("t", "1"), "2026-12-01")),
            (r#""version": null, "timestamp": null"#, "t".to_owned()),
        ] {
            let json = format!(r#"{{"url": "t", {keys}}}"#);
            assert_eq!(ScanRequest::parse(json.as_bytes()).unwrap(), ScanRequest::new(&text), "{json}");
            assert_eq!(serde_json::from_str::<UrlRequest>(&json).unwrap(), UrlRequest::new(&text), "{json}");
            assert_eq!(serde_json::from_str::<TableRequest>(&json).unwrap().url, text, "{json}");
        }
    }
}
