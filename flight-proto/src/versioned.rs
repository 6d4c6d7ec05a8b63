//! The JSON forms of requests that name a table. Their keys `version` and `timestamp` become a part of `url` ([`crate::table`]).

use serde::Deserialize;

use crate::action::{TablePart, TableRequest, UrlRequest};
use crate::scan::{Compression, Populate, ScanRequest};
use crate::table::{at_timestamp, at_version, deserialize_version};

/// The text of a table with the keys that a request has beside it. The server refuses a text with both.
pub(crate) fn table_text(mut url: String, version: Option<String>, timestamp: Option<String>) -> String {
    if let Some(version) = version {
        url = at_version(&url, &version);
    }
    if let Some(timestamp) = timestamp {
        url = at_timestamp(&url, &timestamp);
    }
    url
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a scan")]
pub(crate) struct ScanJson {
    url: String,
    #[serde(default, deserialize_with = "deserialize_version")]
    version: Option<String>,
    timestamp: Option<String>,
    columns: Option<Vec<String>>,
    filter: Option<String>,
    limit: Option<u64>,
    rows: Option<Vec<u64>>,
    #[serde(default)]
    populate: Populate,
    compression: Option<Compression>,
    #[serde(default, with = "crate::base64_bytes::optional")]
    predicate: Option<Vec<u8>>,
    #[serde(default, with = "crate::base64_bytes::optional")]
    aggregation: Option<Vec<u8>>,
}

impl From<ScanJson> for ScanRequest {
    fn from(json: ScanJson) -> Self {
        let ScanJson { url, version, timestamp, columns, filter, limit, rows, populate, compression, predicate, aggregation } =
            json;
        let url = table_text(url, version, timestamp);
        Self { url, columns, filter, limit, rows, populate, compression, predicate, aggregation }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a url")]
pub(crate) struct UrlJson {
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a url")]
pub(crate) struct TableJson {
    url: String,
    #[serde(default)]
    now: bool,
    #[serde(default)]
    passed_on: bool,
    part: Option<TablePart>,
    #[serde(default, deserialize_with = "deserialize_version")]
    version: Option<String>,
    timestamp: Option<String>,
}

impl From<TableJson> for TableRequest {
    fn from(TableJson { url, now, passed_on, part, version, timestamp }: TableJson) -> Self {
        Self { url: table_text(url, version, timestamp), now, passed_on, part }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::pb;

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

    #[test]
    fn a_version_that_may_have_lost_digits_is_refused() {
        for version in ["1.0", "1e18", "9223372036854775808", "true", "[1]"] {
            let error = ScanRequest::parse(format!(r#"{{"url": "t", "version": {version}}}"#).as_bytes()).unwrap_err();
            assert!(error.message.contains("neither a whole 64-bit number nor a string"), "{error}");
        }
    }

    #[test]
    fn protobuf_fields_are_read_and_never_sent() {
        let message = pb::ScanRequest { url: "t".into(), version: "41".into(), ..pb::ScanRequest::default() };
        let scan = ScanRequest::parse(&message.encode_to_vec()).unwrap();
        assert_eq!(scan.url, at_version("t", "41"));
        // An older server would skip the field, and return the current rows.
        assert_eq!(pb::ScanRequest::from(scan), pb::ScanRequest { url: at_version("t", "41"), ..pb::ScanRequest::default() });
        let message = pb::ScanRequest { url: "t".into(), timestamp: "2026-12-01".into(), ..pb::ScanRequest::default() };
        assert_eq!(ScanRequest::parse(&message.encode_to_vec()).unwrap().url, at_timestamp("t", "2026-12-01"));
    }
}
