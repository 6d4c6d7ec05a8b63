//! Provides bearer tokens for a REST catalog: either a configured token, or tokens from OAuth's client credentials grant (RFC
//! 6749, section 4.4).

use std::time::Duration;

use flightcache_object::api::{self, ApiClient};
use flightcache_proto::{Error, ErrorKind, Result};
use http::{HeaderMap, HeaderValue};
use serde::Deserialize;
use serde_json::Value;
use url::{Url, form_urlencoded};

use super::latest::Latest;
use super::secret::SecretSource;
use super::settings::CatalogSettings;
use super::sigv4::Signer;

/// The default scope of a token request, as given in Iceberg's REST specification.
const DEFAULT_SCOPE: &str = "catalog";
/// Time before a token's expiry at which it is replaced. For a short-lived token, the margin is a fifth of its lifetime.
const REFRESH_MARGIN: Duration = Duration::from_mins(5);

pub(super) enum Bearer {
    Token(SecretSource),
    OAuth(Box<OAuthClient>),
}

pub(super) struct OAuthClient {
    url: Url,
    /// Whether the catalog issues the tokens itself. Only then do token requests carry the catalog's headers and signature.
    is_at_catalog: bool,
    headers: HeaderMap,
    /// The form fields of a token request, except for the secret.
    form: Vec<(&'static str, String)>,
    secret: SecretSource,
    token: Latest<AccessToken>,
}

#[derive(Clone)]
struct AccessToken {
    header: HeaderValue,
    /// The age at which the token is replaced. A token without a stated lifetime is used until the catalog rejects it.
    refresh_after: Duration,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: String,
    /// The token's lifetime in seconds, which some servers send as a string.
    #[serde(default)]
    expires_in: Value,
}

impl Bearer {
    /// Returns the token provider that the settings describe, or `None` if they have neither a token nor client credentials.
    pub(super) fn new(settings: &CatalogSettings, catalog: &Url) -> Result<Option<Self>> {
        let Some(secret) = SecretSource::new(settings.client_secret.as_ref(), settings.client_secret_file.as_deref())? else {
            return Ok(SecretSource::new(settings.token.as_ref(), settings.token_file.as_deref())?.map(Self::Token));
        };
        let own = format!("{}/v1/oauth/tokens", catalog.as_str().trim_end_matches('/'));
        let url = settings.endpoint("oauth2_server_uri", settings.oauth2_server_uri.as_ref().unwrap_or(&own))?;
        let is_at_catalog = url.origin() == catalog.origin();
        let form = [
            ("grant_type", Some("client_credentials")),
            ("client_id", settings.client_id.as_deref()),
            ("scope", Some(settings.scope.as_deref().unwrap_or(DEFAULT_SCOPE))),
            ("audience", settings.audience.as_deref()),
            ("resource", settings.resource.as_deref()),
        ];
        let form = form.into_iter().filter_map(|(name, value)| Some((name, value?.to_owned()))).collect();
        let headers = if is_at_catalog { settings.header_map()? } else { HeaderMap::new() };
        Ok(Some(Self::OAuth(Box::new(OAuthClient { url, is_at_catalog, headers, form, secret, token: Latest::default() }))))
    }

    /// Returns the value of the `Authorization` header. `rejected` is a value that the catalog has just refused, and is replaced
    /// if possible.
    pub(super) async fn header(
        &self,
        client: &ApiClient,
        signer: Option<&Signer>,
        rejected: Option<&HeaderValue>,
    ) -> Result<HeaderValue> {
        match self {
            Self::Token(token) => header_of(&token.read().await?),
            Self::OAuth(oauth) => {
                let is_fresh = |token: &AccessToken, asked_at: tokio::time::Instant| {
                    asked_at.elapsed() < token.refresh_after && Some(&token.header) != rejected
                };
                Ok(oauth.token.get(is_fresh, oauth.fetch(client, signer)).await?.0.header)
            }
        }
    }
}

impl OAuthClient {
    async fn fetch(&self, client: &ApiClient, signer: Option<&Signer>) -> Result<AccessToken> {
        let secret = self.secret.read().await?;
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&self.form)
            .append_pair("client_secret", &secret)
            .finish();
        let request = api::post(&self.url, self.headers.clone(), "application/x-www-form-urlencoded", form)?;
        let response: TokenResponse = client.send(&request, signer.filter(|_| self.is_at_catalog)).await.map_err(|failure| {
            let kind = if failure.kind == ErrorKind::Unavailable { ErrorKind::Unavailable } else { ErrorKind::Denied };
            let advice = match self.form.iter().find(|(name, _)| *name == "scope") {
                Some((_, scope)) if failure.to_string().to_ascii_lowercase().contains("scope") => {
                    format!("; the catalog's setting scope is {scope:?}, and Polaris needs scope = \"PRINCIPAL_ROLE:ALL\"")
                }
                _ => String::new(),
            };
            Error::new(kind, format!("no OAuth token from {}: {failure}{advice}", self.url))
        })?;
        let seconds = response.expires_in.as_u64().or_else(|| response.expires_in.as_str()?.parse().ok());
        let lifetime = seconds.map_or(Duration::MAX, Duration::from_secs);
        let refresh_after = lifetime.saturating_sub(REFRESH_MARGIN.min(lifetime / 5));
        Ok(AccessToken { header: header_of(&response.access_token)?, refresh_after })
    }
}

fn header_of(token: &str) -> Result<HeaderValue> {
    let header = HeaderValue::from_str(&format!("Bearer {token}"));
    let mut header = header.map_err(|_| Error::new(ErrorKind::Denied, "the token has a character that HTTP does not allow"))?;
    header.set_sensitive(true);
    Ok(header)
}
