//! URL rules that access checks and stores must agree on: the canonical form, path traversal, and whether a URL is safe to send
//! secrets to.

use std::borrow::Cow;

use percent_encoding::percent_decode;
use url::{Host, Url};

/// Returns whether `path` contains a `.` or `..` segment or a NUL byte, either literally or after any number of
/// percent-decodings. For example, `k=Asia%2FTokyo` contains none.
pub fn has_way_out(path: &str) -> bool {
    /// Maximum number of decodings, which is more than any layer performs. A path that still changes after that is rejected,
    /// which bounds the work.
    const MAX_DECODINGS: usize = 4;
    let mut bytes = Cow::Borrowed(path.as_bytes());
    for _ in 0..=MAX_DECODINGS {
        if bytes.contains(&0) || bytes.split(|byte| matches!(byte, b'/' | b'\\')).any(|segment| matches!(segment, b"." | b"..")) {
            return true;
        }
        match Cow::from(percent_decode(&bytes)) {
            Cow::Borrowed(_) => return false,
            Cow::Owned(decoded) => bytes = Cow::Owned(decoded),
        }
    }
    true
}

/// Returns the canonical form of `url`. A bucket alone, or a dataset name with one segment, gets a trailing `/`.
///
/// | spellings | canonical |
/// |---|---|
/// | `s3a://`, `s3n://` | `s3://` |
/// | `gcs://` | `gs://` |
/// | `abfs://`, `wasb(s)://`, `az://` or `azure://` with `container@account.blob.…` or `….dfs.…` | `abfss://container@account.dfs.…` |
/// | any of these with a container alone | `az://` |
pub fn canonical(url: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = url.split_once("://") else { return url.into() };
    let (authority, key) = rest.split_once('/').map_or((rest, None), |(authority, key)| (authority, Some(key)));
    let canonical = match scheme {
        "scratch" if !authority.is_empty() => "scratch",
        "s3" | "s3a" | "s3n" => "s3",
        "gs" | "gcs" => "gs",
        "az" | "azure" | "abfs" | "abfss" | "wasb" | "wasbs" if authority.contains('@') => "abfss",
        "az" | "azure" | "abfs" | "abfss" | "wasb" | "wasbs" => "az",
        _ => return url.into(),
    };
    let is_blob_host = canonical == "abfss" && authority.contains(".blob.");
    if canonical == scheme && key.is_some() && !is_blob_host {
        return url.into();
    }
    let authority = if is_blob_host { authority.replace(".blob.", ".dfs.") } else { authority.to_owned() };
    format!("{canonical}://{authority}/{}", key.unwrap_or_default()).into()
}

/// Returns whether traffic to `url` is safe from eavesdropping and tampering, because the URL uses HTTPS or a loopback host.
pub fn is_trusted_url(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| match url.host() {
        Some(_) if url.scheme() == "https" => true,
        Some(host) if url.scheme() == "http" => match host {
            Host::Domain(name) => name == "localhost",
            Host::Ipv4(ip) => ip.is_loopback(),
            Host::Ipv6(ip) => ip.is_loopback(),
        },
        _ => false,
    })
}
