//! Finds an issuer's public keys (`OpenID Connect` Discovery 1.0, section 4).

use flightcache_base::url::is_trusted_url;
use flightcache_proto::{Error, ErrorKind, Result};
use http::StatusCode;
use jsonwebtoken::jwk::Jwk;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Issuer;

pub(super) const MAX_DOCUMENT_BYTES: usize = 1 << 20;

#[derive(Deserialize)]
struct Configuration {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl Issuer {
    /// Fetches the issuer's public keys. Fails with [`ErrorKind::Unavailable`] during an outage. Any other error means that the
    /// configuration is wrong.
    pub(in super::super) async fn published_keys(&self) -> Result<Vec<Jwk>> {
        let url = &self.url;
        let configuration = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
        let Configuration { issuer, jwks_uri } = self.get(&configuration).await?;
        if differs_by_slash(&issuer, url) {
            return Err(Error::invalid(format!(
                "the configured issuer {url:?} differs by a trailing slash from the provider's: set issuer = {issuer:?} in [access]"
            )));
        }
        if issuer != *url {
            return Err(Error::invalid(format!("{configuration} is of another issuer, {issuer:?}: check `issuer` in [access]")));
        }
        let KeySet { keys } = self.get(&jwks_uri).await?;
        // Keys of unknown types are skipped.
        let keys: Vec<Jwk> = keys.into_iter().filter_map(|key| serde_json::from_value(key).ok()).collect();
        if keys.is_empty() { Err(Error::invalid(format!("the issuer {url} has no keys at {jwks_uri}"))) } else { Ok(keys) }
    }

    async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T> {
        let issuer = &self.url;
        let unusable = |why: &str| Error::invalid(format!("the issuer {issuer} publishes no usable keys: {url}: {why}"));
        let outage =
            |why: &str| Error::new(ErrorKind::Unavailable, format!("the issuer {issuer} cannot be reached: {url}: {why}"));
        if !is_trusted_url(url) {
            return Err(unusable("only https:// is asked"));
        }
        let mut response = self.http.get(url).send().await.map_err(|e| outage(&cause(&e)))?;
        let status = response.status();
        if status != StatusCode::OK {
            let why = format!("responded {status}");
            let is_outage = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
            return Err(if is_outage { outage(&why) } else { unusable(&why) });
        }
        let mut document = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|e| outage(&cause(&e)))? {
            document.extend_from_slice(&chunk);
            if document.len() > MAX_DOCUMENT_BYTES {
                return Err(unusable("the document is too large"));
            }
        }
        serde_json::from_slice(&document).map_err(|e| unusable(&e.to_string()))
    }
}

pub(super) fn differs_by_slash(one: &str, other: &str) -> bool {
    one != other && one.trim_end_matches('/') == other.trim_end_matches('/')
}

/// Returns the message of the innermost source error, which is the most specific.
pub(super) fn cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
