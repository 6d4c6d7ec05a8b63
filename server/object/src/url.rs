//! Validates the URLs of requests before any I/O.
//!
//! Keys are taken literally, as they are stored, and are never percent-decoded. So segments that another layer could decode
//! into a path traversal (`..`, `%2e%2e`) are rejected instead of interpreted.

use std::fmt;

use flightcache_base::url::has_way_out;
use flightcache_proto::{Error, ErrorKind, Result};

/// The kinds of remote stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cloud {
    S3,
    Gcs,
    Azure,
}

impl Cloud {
    /// Returns the cloud that a canonical URL scheme belongs to.
    pub(super) fn of_scheme(scheme: &str) -> Option<Self> {
        match scheme {
            "s3" => Some(Self::S3),
            "gs" => Some(Self::Gcs),
            "az" | "abfss" => Some(Self::Azure),
            _ => None,
        }
    }

    /// Returns the prefix of this cloud's environment variables.
    pub(super) fn variable_prefix(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Gcs => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }
}

impl fmt::Display for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::S3 => "S3",
            Self::Gcs => "GCS",
            Self::Azure => "Azure",
        })
    }
}

/// A checked request URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestUrl<'a> {
    /// The whole URL.
    pub(crate) text: &'a str,
    pub(crate) kind: UrlKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UrlKind {
    Object,
    Prefix,
    Glob,
}

/// Maximum length of a URL, in bytes. Keys have at most 1,024 bytes, but globs may need more.
const MAX_URL_BYTES: usize = 4 << 10;

pub(super) const GLOB_CHARS: [char; 4] = ['*', '?', '[', '{'];

impl<'a> RequestUrl<'a> {
    /// Validates the syntax of a request URL. [`super::SourceRegistry::resolve`] decides which source the URL belongs to.
    pub fn parse(text: &'a str) -> Result<Self> {
        if text.len() <= MAX_URL_BYTES && text.contains('\\') {
            return Err(Error::new(ErrorKind::Denied, format!("{text:?}: backslashes are not allowed")));
        }
        Self::parse_literal(text)
    }

    /// Validates the URL of an object that the store listed. Unlike in `parse`, the key may contain backslashes, though not
    /// around `.` or `..`.
    pub(crate) fn parse_literal(text: &'a str) -> Result<Self> {
        let denied = |why: &str| Err(Error::new(ErrorKind::Denied, format!("{text:?}: {why}")));
        if text.len() > MAX_URL_BYTES {
            return Err(Error::invalid(format!("a URL of {} bytes; at most {MAX_URL_BYTES} are read", text.len())));
        }
        let Some((scheme, rest)) = text.split_once("://") else {
            return Err(Error::invalid(format!("{text:?} is not a URL such as s3://bucket/key.parquet")));
        };
        if !matches!(scheme, "file" | "scratch") && Cloud::of_scheme(scheme).is_none() {
            return denied("only s3://, gs://, az://, abfss:// and file:// sources can be declared");
        }
        if rest.chars().any(char::is_control) {
            return denied("control characters are not allowed");
        }
        let (authority, key) = rest.split_once('/').unwrap_or((rest, ""));
        if scheme == "scratch" && (authority.is_empty() || authority.contains(GLOB_CHARS)) {
            return Err(Error::invalid(format!("{text:?} does not name one dataset; write scratch://NAME, without wildcards")));
        }
        if authority.is_empty() != (scheme == "file") {
            return denied("the bucket or host part does not fit the scheme");
        }
        if has_way_out(rest) {
            return denied("relative path segments are not allowed, nor encoded ones");
        }
        if key.contains("//") || key.starts_with('/') {
            return Err(Error::invalid(format!("{text:?}: empty path segments are not supported")));
        }
        let kind = if key.contains(GLOB_CHARS) {
            UrlKind::Glob
        } else if key.is_empty() || key.ends_with('/') {
            UrlKind::Prefix
        } else {
            UrlKind::Object
        };
        Ok(Self { text, kind })
    }
}

/// Returns the prefix that all objects of `url` share, so that permission to read the prefix covers them all. For a glob this
/// is the directory before the first wildcard, and otherwise it is `url` itself.
pub(super) fn scope_of(url: &str) -> &str {
    let Some(wildcard) = url.find(GLOB_CHARS) else { return url };
    let slash = url[..wildcard].rfind('/').map_or(0, |at| at + 1);
    &url[..slash]
}

#[cfg(test)]
mod tests {
    use flightcache_base::url::canonical;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn shapes() {
        let kind = |text| RequestUrl::parse(text).map(|url| url.kind);
        assert_eq!(kind("s3://lake/t.parquet"), Ok(UrlKind::Object));
        assert_eq!(kind("s3://lake/trips/"), Ok(UrlKind::Prefix));
        assert_eq!(kind("s3://lake/"), Ok(UrlKind::Prefix));
        assert_eq!(kind("s3://lake/trips/*.parquet"), Ok(UrlKind::Glob));
        assert_eq!(kind("file:///data/a b.parquet"), Ok(UrlKind::Object));
        assert_eq!(kind("s3://lake/k=Asia%2FTokyo/a.parquet"), Ok(UrlKind::Object));
        assert_eq!(
            ["s3a://lake/t", "s3n://lake", "s3://lake", "file:///t"].map(canonical),
            ["s3://lake/t", "s3://lake/", "s3://lake/", "file:///t"]
        );
        assert_eq!(
            ["gcs://lake", "abfs://lake/t", "azure://lake/t"].map(canonical),
            ["gs://lake/", "az://lake/t", "az://lake/t"]
        );
        for url in ["abfs://lake@a.dfs.core.windows.net/t.blob.x", "wasbs://lake@a.blob.core.windows.net/t.blob.x"] {
            assert_eq!(canonical(url), "abfss://lake@a.dfs.core.windows.net/t.blob.x");
        }
        assert_eq!(scope_of("s3://lake/trips/y=20?4/x*.parquet"), "s3://lake/trips/");
    }

    #[test]
    fn ways_out_are_denied() {
        for text in [
            "s3://lake/../other/t.parquet",
            "s3://lake/a/./b",
            "s3://lake/%2e%2e/other",
            "s3://lake/a%2F..%2Fb",
            "s3://lake/..%5cb",
            "s3://lake/%252e%252E/b",
            "s3://lake/a%00b",
            "s3://../b",
            "s3://lake/a\\..\\b",
            "s3://lake/a\0b",
            "file://host/etc/passwd",
            "http://169.254.169.254/latest",
            "s3:///key",
        ] {
            assert_eq!(RequestUrl::parse(text).unwrap_err().kind, ErrorKind::Denied, "{text}");
        }
        assert_eq!(RequestUrl::parse("t.parquet").unwrap_err().kind, ErrorKind::InvalidRequest);
        assert_eq!(RequestUrl::parse("s3://lake/a//b").unwrap_err().kind, ErrorKind::InvalidRequest);
    }

    proptest! {
        #[test]
        fn any_text_parses_or_fails_typed(text in "\\PC{0,40}") {
            let _ = RequestUrl::parse(&text);
            prop_assert!(text.starts_with(scope_of(&text)));
        }
    }
}
