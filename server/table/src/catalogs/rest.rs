//! A client of Iceberg's REST catalog API: `getConfig`, `listNamespaces`, `listTables` and `loadTable`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use flightcache_object::api::{self, ApiClient, Failure};
use flightcache_object::aws::{ExpiringKeys, Renewer};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::Url;

use super::bearer::Bearer;
use super::latest::Latest;
use super::protocol::{Entry, ListedLocation, ListedTable, Pages, Properties, Protocol, VendedDirectory};
use super::rest_table::LoadedTable;
use super::settings::CatalogSettings;
use super::sigv4::Signer;

/// The characters that are percent-encoded in names: all except the unreserved characters of RFC 3986.
const NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// The characters that are percent-encoded in a namespace separator. `%` is kept, because a server states its separator and its
/// prefix already encoded.
const SEPARATOR: &AsciiSet = &NAME.remove(b'%');
const PREFIX: &AsciiSet = &SEPARATOR.remove(b'/').remove(b':').remove(b'@').remove(b'=');
const DEFAULT_SEPARATOR: &str = "%1F";
/// The default service name for signing. As in Iceberg, it assumes a catalog behind Amazon API Gateway.
const DEFAULT_SIGNING_NAME: &str = "execute-api";
const ACCESS_DELEGATION: &str = "x-iceberg-access-delegation";
/// Time for which the server's configuration is cached. It expires because a recreated warehouse may have another prefix.
const CONFIG_TTL: Duration = Duration::from_mins(10);

pub(super) struct RestCatalog {
    settings: CatalogSettings,
    uri: Url,
    headers: HeaderMap,
    client: ApiClient,
    bearer: Option<Bearer>,
    signer: Option<Signer>,
    config: Latest<Arc<ServerConfig>>,
    /// Whether the catalog has refused a request without the access delegation header, and accepted the same request with that
    /// header.
    needs_delegation: AtomicBool,
}

/// The effective settings, after the server's defaults and overrides are applied.
struct ServerConfig {
    /// The URL `{uri}/v1/{prefix}/namespaces`.
    namespaces_url: String,
    /// The separator between the levels of a namespace, percent-encoded.
    separator: String,
    /// Whether scans must be planned on the server, for tables that state no planning mode of their own.
    plans_on_server: bool,
}

#[derive(Deserialize)]
struct ConfigResponse {
    #[serde(default)]
    defaults: Properties,
    #[serde(default)]
    overrides: Properties,
}

/// A page of namespaces or of tables.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Page {
    namespaces: Option<Vec<Vec<String>>>,
    identifiers: Option<Vec<Identifier>>,
    next_page_token: Option<String>,
}

#[derive(Deserialize)]
struct Identifier {
    name: String,
}

impl RestCatalog {
    /// Creates a client without making any request.
    pub(super) fn new(settings: &CatalogSettings, timeout: Duration) -> Result<Self> {
        let uri = settings.endpoint("uri", settings.uri.as_deref().unwrap_or_default())?;
        let service = settings.signing_name.as_deref().unwrap_or(DEFAULT_SIGNING_NAME);
        Ok(Self {
            settings: settings.clone(),
            headers: settings.header_map()?,
            client: ApiClient::new(timeout)?,
            bearer: Bearer::new(settings, &uri)?,
            signer: settings.is_signed().then(|| Signer::new(settings, service)).transpose()?,
            config: Latest::default(),
            needs_delegation: AtomicBool::new(false),
            uri,
        })
    }

    /// Sends a GET request, and parses the response.
    ///
    /// Catalogs disagree on the header that asks for storage credentials: `BigLake` in its vending mode requires it, and other
    /// catalogs reject it. If no credentials are wanted, the header is therefore sent only after the catalog has rejected a
    /// request without it.
    async fn get<T: DeserializeOwned + Send + 'static>(&self, url: &str, wants_credentials: bool) -> Result<T, Failure> {
        let asks = wants_credentials || self.needs_delegation.load(Ordering::Relaxed);
        match self.send(url, asks).await {
            Err(refusal)
                if !wants_credentials
                    && refusal.kind == ErrorKind::InvalidRequest
                    && self.settings.vended_credentials != Some(false) =>
            {
                let response = self.send(url, !asks).await.map_err(|_| refusal)?;
                self.needs_delegation.store(!asks, Ordering::Relaxed);
                Ok(response)
            }
            response => response,
        }
    }

    /// Sends an authenticated GET request. If the catalog rejects the token, the request is retried once with a new token.
    async fn send<T: DeserializeOwned + Send + 'static>(&self, url: &str, wants_credentials: bool) -> Result<T, Failure> {
        let url = url.parse().map_err(|e| Error::invalid(format!("the request's URL: {e}")))?;
        let mut request = api::get(&url, self.headers.clone())?;
        if wants_credentials {
            request.headers_mut().insert(ACCESS_DELEGATION, HeaderValue::from_static("vended-credentials"));
        }
        let signer = self.signer.as_ref();
        let Some(bearer) = &self.bearer else { return self.client.send(&request, signer).await };
        let first = bearer.header(&self.client, signer, None).await?;
        request.headers_mut().insert(AUTHORIZATION, first.clone());
        let rejection = match self.client.send(&request, signer).await {
            Err(failure) if failure.status.is_some_and(|status| matches!(status.as_u16(), 401 | 419)) => failure,
            result => return result,
        };
        let second = bearer.header(&self.client, signer, Some(&first)).await?;
        if second == first {
            return Err(rejection);
        }
        request.headers_mut().insert(AUTHORIZATION, second);
        self.client.send(&request, signer).await
    }

    async fn config(&self) -> Result<Arc<ServerConfig>> {
        Ok(self.config.get(|_, asked_at| asked_at.elapsed() < CONFIG_TTL, self.fetch_config()).await?.0)
    }

    async fn fetch_config(&self) -> Result<Arc<ServerConfig>> {
        let query = self.settings.warehouse.as_deref().map(|warehouse| format!("?warehouse={}", encoded(warehouse)));
        let url = format!("{}/v1/config{}", self.uri.as_str().trim_end_matches('/'), query.unwrap_or_default());
        let ConfigResponse { defaults, overrides } = self.get(&url, false).await.map_err(|error| match error.kind {
            // Report a configuration error, because `NotFound` would suggest that the table's name is wrong.
            ErrorKind::NotFound => Error::invalid(format!("v1/config was not found, so check uri and warehouse: {error}")),
            _ => error.into(),
        })?;
        let moved =
            overrides.get("uri").map(|uri| self.settings.endpoint("the uri that the catalog states", &uri)).transpose()?;
        let stated = |key: &str| overrides.get(key).or_else(|| defaults.get(key));
        let prefix = overrides.get("prefix").or_else(|| self.settings.prefix.clone()).or_else(|| defaults.get("prefix"));
        let prefix = utf8_percent_encode(prefix.as_deref().unwrap_or_default().trim_matches('/'), PREFIX).to_string();
        let base = moved.as_ref().unwrap_or(&self.uri).as_str().trim_end_matches('/');
        let segments: Vec<&str> = [base, "v1", &prefix, "namespaces"].into_iter().filter(|segment| !segment.is_empty()).collect();
        let separator = stated("namespace-separator");
        Ok(Arc::new(ServerConfig {
            namespaces_url: segments.join("/"),
            separator: utf8_percent_encode(separator.as_deref().unwrap_or(DEFAULT_SEPARATOR), SEPARATOR).to_string(),
            plans_on_server: stated("scan-planning-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("server")),
        }))
    }

    /// Fetches all pages of a listing. `url` must end in `?` or `&`. The first request has an empty page token, which enables
    /// paging on the server.
    async fn pages(&self, url: &str) -> Result<Vec<Page>> {
        let mut all = Vec::new();
        let mut pages = Pages::default();
        loop {
            let url = format!("{url}pageToken={}", encoded(pages.token.as_deref().unwrap_or_default()));
            let mut page: Page = self.get(&url, false).await?;
            let entries = page.namespaces.as_ref().map_or(0, Vec::len) + page.identifiers.as_ref().map_or(0, Vec::len);
            let has_more = pages.advance(entries, page.next_page_token.take())?;
            all.push(page);
            if !has_more {
                return Ok(all);
            }
        }
    }

    /// Renews the credentials for one directory of a table by loading the table again. All catalogs support that route, unlike
    /// `loadCredentials`.
    async fn renew(self: Arc<Self>, table_url: String, directory: String) -> Result<Option<ExpiringKeys>> {
        match self.get::<LoadedTable>(&table_url, true).await {
            Ok(loaded) => loaded.credentials_for(&directory),
            Err(error) if error.kind == ErrorKind::NotFound || is_refusal(error.kind) => {
                flightcache_base::log!(info, catalog = self.settings.name, directory, %error, "the catalog vends no credentials any more");
                Ok(None)
            }
            Err(error) => Err(Error::new(error.kind, format!("catalog {}: {error}", self.settings.name))),
        }
    }

    fn vended(self: &Arc<Self>, loaded: &LoadedTable, table_url: &str) -> Result<Vec<VendedDirectory>> {
        let mut vended = Vec::new();
        for url in loaded.credential_directories() {
            let Some(credentials) = loaded.credentials_for(&url)? else { continue };
            let catalog = Arc::clone(self);
            let table_url = table_url.to_owned();
            let directory = url.clone();
            let renewer: Renewer = Arc::new(move || Arc::clone(&catalog).renew(table_url.clone(), directory.clone()).boxed());
            vended.push(VendedDirectory { url, credentials, renewer });
        }
        Ok(vended)
    }
}

#[async_trait]
impl Protocol for RestCatalog {
    async fn namespaces(&self, parent: &[String]) -> Result<Vec<Vec<String>>> {
        let config = self.config().await?;
        let url = match config.segment(parent) {
            Some(parent) => format!("{}?parent={parent}&", config.namespaces_url),
            None if parent.is_empty() => format!("{}?", config.namespaces_url),
            None => return Ok(Vec::new()),
        };
        Ok(self.pages(&url).await?.into_iter().filter_map(|page| page.namespaces).flatten().collect())
    }

    async fn tables(&self, namespace: &[String]) -> Result<Vec<ListedTable>> {
        let config = self.config().await?;
        let Some(namespace) = config.segment(namespace) else { return Ok(Vec::new()) };
        let pages = self.pages(&format!("{}/{namespace}/tables?", config.namespaces_url)).await?;
        let tables = pages.into_iter().filter_map(|page| page.identifiers).flatten();
        Ok(tables.map(|Identifier { name }| ListedTable { name, location: ListedLocation::Unknown }).collect())
    }

    async fn load(self: Arc<Self>, namespace: &[String], table: &str, is_read: bool) -> Result<Option<Entry>> {
        let config = self.config().await?;
        let Some(url) = config.table_url(namespace, table) else { return Ok(None) };
        let mut wants_credentials = is_read && self.settings.vended_credentials != Some(false);
        let mut response = self.get::<LoadedTable>(&url, wants_credentials).await;
        if let Some(refusal) = response.as_ref().err().filter(|failure| wants_credentials && is_refusal(failure.kind)) {
            flightcache_base::log!(debug, catalog = self.settings.name, %refusal, "asking for the table without vended credentials");
            wants_credentials = false;
            response = self.get(&url, false).await;
        }
        let loaded = match response {
            Ok(loaded) => loaded,
            Err(failure) if failure.kind == ErrorKind::NotFound => return Ok(None),
            Err(failure) => return Err(failure.into()),
        };
        let mut entry =
            Entry { location: Some(loaded.location()), table: loaded.table(config.plans_on_server), vended: Vec::new() };
        if wants_credentials && entry.table.is_ok() {
            match self.vended(&loaded, &url) {
                Ok(vended) => entry.vended = vended,
                Err(error) => entry.table = Err(error),
            }
        }
        Ok(Some(entry))
    }
}

impl ServerConfig {
    /// Encodes a namespace as one path segment. Returns `None` if the server would misinterpret the segment.
    fn segment(&self, namespace: &[String]) -> Option<String> {
        let separator = percent_decode_str(&self.separator).decode_utf8_lossy();
        if namespace.iter().any(|level| level.is_empty() || level.contains(&*separator) || level.contains('\u{1f}')) {
            return None;
        }
        let segment = namespace.iter().map(|level| encoded(level)).collect::<Vec<_>>().join(&self.separator);
        is_segment(&segment).then_some(segment)
    }

    fn table_url(&self, namespace: &[String], table: &str) -> Option<String> {
        let table = Some(encoded(table)).filter(|table| is_segment(table))?;
        Some(format!("{}/{}/tables/{table}", self.namespaces_url, self.segment(namespace)?))
    }
}

/// Returns whether an error may mean that the catalog cannot or may not vend credentials. Polaris without STS responds with 400,
/// and other catalogs with 403 or 406.
fn is_refusal(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::InvalidRequest | ErrorKind::Denied | ErrorKind::Unsupported)
}

fn encoded(name: &str) -> String {
    utf8_percent_encode(name, NAME).to_string()
}

/// Returns whether an encoded name is usable as a path segment. URLs resolve `.` and `..` however they are encoded, so no request
/// can name them.
fn is_segment(encoded: &str) -> bool {
    !matches!(encoded, "" | "." | "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_names() {
        let path = |separator: &str, namespace: &[&str], table: &str| {
            let namespaces_url = "https://catalog.example/v1/namespaces".to_owned();
            let config = ServerConfig { namespaces_url, separator: separator.to_owned(), plans_on_server: false };
            let url = config.table_url(&namespace.iter().map(ToString::to_string).collect::<Vec<_>>(), table)?;
            Some(Url::parse(&url).unwrap().path().strip_prefix("/v1/namespaces/").unwrap().to_owned())
        };
        assert_eq!(path("%1F", &["a b", "ü+"], "../x?y#%2e").unwrap(), "a%20b%1F%C3%BC%2B/tables/..%2Fx%3Fy%23%252e");
        assert_eq!(path("%2E", &["a", "b"], "t.1").unwrap(), "a%2Eb/tables/t.1");
        for (namespace, table) in [(&["a"][..], ".."), (&["."], "t"), (&[], "t"), (&["a"], ""), (&["a\u{1f}b"], "t")] {
            assert_eq!(path("%1F", namespace, table), None, "{namespace:?} {table}");
        }
        assert_eq!(path("%2E", &["a.b"], "t"), None);
    }
}
