//! The settings of one `[[catalog]]` in the configuration file. Iceberg's property names are accepted as aliases of the keys.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use flightcache_base::url::is_trusted_url;
use flightcache_database::Address;
use flightcache_proto::{Error, Result};
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use url::Url;

use super::secret::Secret;

/// The name of the SQL catalog that holds the server's own tables, which no external catalog may use.
const RESERVED_NAME: &str = "flightcache";
const MAX_NAME_BYTES: usize = 64;

/// The protocol of a catalog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CatalogKind {
    /// Iceberg's REST catalog API.
    #[default]
    IcebergRest,
    /// Iceberg's SQL catalog, in `PostgreSQL` or `SQLite`.
    IcebergSql,
    /// The AWS Glue Data Catalog.
    Glue,
}

impl fmt::Display for CatalogKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IcebergRest => "iceberg-rest",
            Self::IcebergSql => "iceberg-sql",
            Self::Glue => "glue",
        })
    }
}

/// The settings of one catalog, as docs/reference/catalogs.md describes them. Deserializing validates the settings, and
/// serializing masks their secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, Value>")]
pub struct CatalogSettings {
    pub(super) name: String,
    pub(super) kind: CatalogKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) uri: Option<String>,
    #[serde(rename = "uri", skip_serializing_if = "Option::is_none", serialize_with = "masked")]
    pub(super) database: Option<Address>,
    pub(super) catalog_name: Option<String>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) allow_http: Option<bool>,
    pub(super) any_location: Option<bool>,
    pub(super) warehouse: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) vended_credentials: Option<bool>,
    pub(super) token: Option<Secret>,
    pub(super) token_file: Option<PathBuf>,
    pub(super) client_id: Option<String>,
    pub(super) client_secret: Option<Secret>,
    pub(super) client_secret_file: Option<PathBuf>,
    pub(super) oauth2_server_uri: Option<String>,
    pub(super) scope: Option<String>,
    pub(super) audience: Option<String>,
    pub(super) resource: Option<String>,
    pub(super) sigv4: Option<bool>,
    pub(super) signing_name: Option<String>,
    pub(super) region: Option<String>,
    pub(super) catalog_id: Option<String>,
    pub(super) access_key_id: Option<String>,
    pub(super) secret_access_key: Option<Secret>,
    pub(super) secret_access_key_file: Option<PathBuf>,
    pub(super) session_token: Option<Secret>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) headers: BTreeMap<String, Secret>,
    /// Store options, as in the settings of a source, for the tables that lie outside all sources.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) store: BTreeMap<String, Secret>,
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn masked<S: Serializer>(address: &Option<Address>, serializer: S) -> Result<S::Ok, S::Error> {
    address.as_ref().map(Address::to_string).serialize(serializer)
}

impl CatalogSettings {
    /// Returns the catalog's name, which is the first part of its tables' names.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn kind(&self) -> CatalogKind {
        self.kind
    }

    /// Returns whether the catalog's tables may be read even if they lie outside all sources.
    pub fn has_any_location(&self) -> bool {
        self.any_location == Some(true)
    }

    /// Returns the store options for tables outside all sources, or `None` if such tables are refused.
    pub(super) fn store_options(&self) -> Option<BTreeMap<String, String>> {
        self.has_any_location().then(|| self.store.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect())
    }

    /// Returns a description that identifies the catalog, so that nodes can compare their settings. It contains no secret.
    pub fn summary(&self) -> String {
        let kind = self.kind.to_string();
        let database = self.database.as_ref().map(Address::identity);
        let places = [&self.uri, &database, &self.catalog_name, &self.warehouse, &self.prefix, &self.region, &self.catalog_id]
            .into_iter()
            .flatten();
        [&kind].into_iter().chain(places).map(String::as_str).collect::<Vec<_>>().join(" ")
    }

    /// Fails if two catalogs have the same name, in any letter case.
    pub fn check_names(catalogs: &[Self]) -> Result<()> {
        super::Catalogs::check_names(&catalogs.iter().map(Self::name).collect::<Vec<_>>())
    }

    /// Returns mutable references to the paths of the files that hold the catalog or its secrets.
    pub fn files_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let secrets =
            [&mut self.token_file, &mut self.client_secret_file, &mut self.secret_access_key_file, &mut self.password_file];
        secrets.into_iter().flatten().chain(self.database.iter_mut().flat_map(Address::files_mut))
    }

    pub(super) fn is_signed(&self) -> bool {
        self.kind == CatalogKind::Glue || self.sigv4.unwrap_or(self.signing_name.is_some())
    }

    /// Parses the URL `text` of the setting `key`, and checks that the catalog's credentials may be sent there. Errors do not
    /// show the URL, because it may contain a password.
    pub(super) fn endpoint(&self, key: &str, text: &str) -> Result<Url> {
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| Error::invalid(format!("{key} is no URL such as https://catalog.example/")))?;
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
            return Err(Error::invalid(format!("{key} must have no user, password, query or fragment")));
        }
        let has_credentials = self.has_token() || self.has_client_secret() || self.is_signed() || !self.headers.is_empty();
        if has_credentials && !is_trusted_url(text) && self.allow_http != Some(true) {
            return Err(Error::invalid(format!(
                "credentials would be sent to {key} in clear text: use https://, or set allow_http = true"
            )));
        }
        Ok(url)
    }

    pub(super) fn header_map(&self) -> Result<HeaderMap> {
        let header = |(name, value): (&String, &Secret)| {
            let invalid = || Error::invalid(format!("header {name:?} has a character that HTTP does not allow"));
            let mut value = HeaderValue::from_str(&value.0).map_err(|_| invalid())?;
            value.set_sensitive(true);
            Ok((HeaderName::try_from(name).map_err(|_| invalid())?, value))
        };
        self.headers.iter().map(header).collect()
    }

    fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    fn has_client_secret(&self) -> bool {
        self.client_secret.is_some() || self.client_secret_file.is_some()
    }

    /// Builds the settings from `keys`, and fails on any key that this kind of catalog does not have.
    fn read(name: String, keys: &mut Keys) -> Result<Self> {
        let kind = match keys.text(&["kind", "type"])?.map(|kind| kind.trim().to_ascii_lowercase()).as_deref() {
            Some("iceberg-rest" | "iceberg_rest" | "rest") => CatalogKind::IcebergRest,
            Some("iceberg-sql" | "iceberg_sql" | "sql" | "jdbc") => CatalogKind::IcebergSql,
            Some("glue") => CatalogKind::Glue,
            _ => return Err(Error::invalid("kind has to be \"iceberg-rest\", \"iceberg-sql\", \"glue\" or \"ducklake\"")),
        };
        let aws = |key: &str| [key.to_owned(), format!("rest.{key}"), format!("glue.{key}"), format!("client.{key}")];
        let mut catalog = Self {
            name,
            kind,
            uri: keys.text(&["uri", "glue.endpoint"])?,
            allow_http: keys.flag(&["allow_http"])?,
            any_location: keys.flag(&["any_location"])?,
            warehouse: keys.text(&["warehouse"])?,
            region: keys.text(&["region", "signing_region", "rest.signing_region", "glue.region", "client.region"])?,
            access_key_id: keys.text(&aws("access_key_id"))?,
            secret_access_key: keys.text(&aws("secret_access_key"))?.map(Secret),
            secret_access_key_file: keys.text(&["secret_access_key_file"])?.map(PathBuf::from),
            session_token: keys.text(&aws("session_token"))?.map(Secret),
            headers: keys.below(&["headers.", "header."]),
            store: keys.below(&["store."]),
            ..Self::default()
        };
        match kind {
            CatalogKind::IcebergRest => catalog.read_rest(keys)?,
            CatalogKind::IcebergSql => {
                let uri = catalog.uri.take().ok_or_else(|| Error::invalid("uri is missing"))?;
                catalog.database = Some(Address::parse_url(&uri).map_err(|error| error.about("uri"))?);
                catalog.catalog_name = keys.text(&["catalog_name"])?;
                catalog.password_file = keys.text(&["password_file"])?.map(PathBuf::from);
            }
            CatalogKind::Glue => catalog.catalog_id = keys.text(&["catalog_id", "glue.id"])?,
        }
        keys.check_none_left(&kind.to_string())?;
        catalog.check().map(|()| catalog)
    }

    fn read_rest(&mut self, keys: &mut Keys) -> Result<()> {
        self.prefix = keys.text(&["prefix"])?;
        self.vended_credentials = keys.flag(&["vended_credentials"])?;
        self.token = keys.text(&["token"])?.map(Secret);
        self.token_file = keys.text(&["token_file"])?.map(PathBuf::from);
        self.client_id = keys.text(&["client_id"])?;
        self.client_secret = keys.text(&["client_secret"])?.map(Secret);
        self.client_secret_file = keys.text(&["client_secret_file"])?.map(PathBuf::from);
        self.oauth2_server_uri = keys.text(&["oauth2_server_uri"])?;
        self.scope = keys.text(&["scope"])?;
        self.audience = keys.text(&["audience"])?;
        self.resource = keys.text(&["resource"])?;
        self.sigv4 = keys.flag(&["sigv4", "sigv4_enabled", "rest.sigv4_enabled"])?;
        self.signing_name = keys.text(&["signing_name", "rest.signing_name"])?;
        if let Some(credential) = keys.text(&["credential"])? {
            if self.client_id.is_some() || self.has_client_secret() {
                return Err(Error::invalid("credential stands for client_id and client_secret: set one or the other"));
            }
            let (id, secret) = credential.split_once(':').unwrap_or(("", &credential));
            self.client_id = (!id.is_empty()).then(|| id.to_owned());
            self.client_secret = Some(Secret(secret.to_owned()));
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        check_name(&self.name)?;
        let has_secret_key = self.secret_access_key.is_some() || self.secret_access_key_file.is_some();
        let mistakes = [
            (self.kind == CatalogKind::IcebergRest && self.uri.is_none(), "uri is missing"),
            (self.token.is_some() && self.token_file.is_some(), "set token or token_file, not both"),
            (self.client_secret.is_some() && self.client_secret_file.is_some(), "set client_secret or its file, not both"),
            (
                self.secret_access_key.is_some() && self.secret_access_key_file.is_some(),
                "set secret_access_key or its file, not both",
            ),
            (self.has_token() && self.has_client_secret(), "set a token or client credentials, not both"),
            (self.client_id.is_some() && !self.has_client_secret(), "client_id needs a client_secret"),
            (self.access_key_id.is_some() != has_secret_key, "access_key_id and secret_access_key must be set together"),
            (self.session_token.is_some() && !has_secret_key, "session_token needs access_key_id and secret_access_key"),
            (!self.store.is_empty() && !self.has_any_location(), "the options of store need any_location = true"),
            (has_secret_key && !self.is_signed(), "AWS keys need sigv4 = true"),
            (!self.region.as_deref().is_none_or(is_word), "region is no name such as eu-west-1"),
            (!self.signing_name.as_deref().is_none_or(is_word), "signing_name is no name such as s3tables"),
        ];
        if let Some((_, mistake)) = mistakes.into_iter().find(|(is_made, _)| *is_made) {
            return Err(Error::invalid(mistake));
        }
        for (key, url) in [("uri", &self.uri), ("oauth2_server_uri", &self.oauth2_server_uri)] {
            url.as_deref().map(|url| self.endpoint(key, url)).transpose()?;
        }
        self.header_map().map(drop)
    }
}

fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}

pub(super) fn check_name(name: &str) -> Result<()> {
    if name.len() > MAX_NAME_BYTES || !is_word(name) {
        return Err(Error::invalid("a name has at most 64 letters, digits, _ and -"));
    }
    if name.eq_ignore_ascii_case(RESERVED_NAME) {
        return Err(Error::invalid("this name is reserved for the server's own tables"));
    }
    Ok(())
}

/// Validates a TOML table. Errors name keys, but never show a value other than the catalog's name.
impl TryFrom<BTreeMap<String, Value>> for CatalogSettings {
    type Error = Error;

    fn try_from(table: BTreeMap<String, Value>) -> Result<Self> {
        Keys::read(table, Self::read)
    }
}

/// The keys that are not consumed yet, with their values as strings. TOML reads `rest.sigv4-enabled` as a nested table, so nested
/// tables are flattened.
pub(super) struct Keys(Vec<(String, String)>);

impl Keys {
    /// Calls `read` with the name and the other keys of a catalog's table, and adds the name to its error.
    pub(super) fn read<T>(table: BTreeMap<String, Value>, read: fn(String, &mut Self) -> Result<T>) -> Result<T> {
        let mut keys = Self(Vec::new());
        for (key, value) in table {
            keys.add(key, value)?;
        }
        let name = keys.text(&["name"])?.ok_or_else(|| Error::invalid("a catalog has no name"))?;
        read(name.clone(), &mut keys).map_err(|error| Error::invalid(format!("catalog {name:?}: {error}")))
    }

    pub(super) fn check_none_left(&self, kind: &str) -> Result<()> {
        let Some((key, _)) = self.0.first() else { return Ok(()) };
        Err(Error::invalid(format!("unknown key `{key}` for the kind {kind}; see docs/reference/catalogs.md")))
    }

    fn add(&mut self, key: String, value: Value) -> Result<()> {
        match value {
            Value::Object(table) => {
                return table.into_iter().try_for_each(|(inner, value)| self.add(format!("{key}.{inner}"), value));
            }
            Value::Array(_) => return Err(Error::invalid(format!("catalog: {key} takes one value, not a list"))),
            Value::Null => {}
            Value::String(text) => self.0.push((key, text)),
            other => self.0.push((key, other.to_string())),
        }
        Ok(())
    }

    /// Removes the key that has one of `spellings`, with `_` or `-` and in any letter case, and returns its value.
    pub(super) fn text(&mut self, spellings: &[impl AsRef<str>]) -> Result<Option<String>> {
        let is_it = |key: &str| spellings.iter().any(|spelling| spelling.as_ref().eq_ignore_ascii_case(&key.replace('-', "_")));
        let mut found = self.0.extract_if(.., |(key, _)| is_it(key));
        match (found.next(), found.next()) {
            (Some((first, _)), Some((second, _))) => Err(Error::invalid(format!("{first} and {second} are the same key"))),
            (Some((key, text)), None) if text.is_empty() => Err(Error::invalid(format!("{key} is empty"))),
            (first, _) => Ok(first.map(|(_, text)| text)),
        }
    }

    fn flag(&mut self, spellings: &[&str]) -> Result<Option<bool>> {
        match self.text(spellings)?.map(|text| text.trim().to_ascii_lowercase()).as_deref() {
            None => Ok(None),
            Some("true" | "yes" | "on" | "1") => Ok(Some(true)),
            Some("false" | "no" | "off" | "0") => Ok(Some(false)),
            Some(_) => Err(Error::invalid(format!("{} has to be true or false", spellings[0]))),
        }
    }

    /// Removes the keys that start with one of `beginnings`, and returns them without that prefix, with their values.
    fn below(&mut self, beginnings: &[&str]) -> BTreeMap<String, Secret> {
        let name_in = |key: &str| beginnings.iter().find_map(|beginning| key.strip_prefix(beginning)).map(str::to_owned);
        let taken = self.0.extract_if(.., |(key, _)| name_in(key).is_some());
        taken.filter_map(|(key, value)| Some((name_in(&key)?, Secret(value)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REST: &str = "name = 'prod'\nkind = 'iceberg-rest'\nuri = 'https://catalog.example/'\n";

    fn read(toml: &str) -> Result<CatalogSettings, String> {
        toml::from_str(toml).map_err(|error: toml::de::Error| error.message().to_owned())
    }

    #[test]
    fn the_property_names_of_iceberg_are_aliases() {
        let ours = "client_id = 'id'\nclient_secret = 'a:b'\noauth2_server_uri = 'https://login.example/t'\nsigv4 = true\n\
                    signing_name = 'glue'\nregion = 'eu-west-1'\nheaders = {X-Realm = 'r'}";
        let theirs = "credential = 'id:a:b'\noauth2-server-uri = 'https://login.example/t'\nrest.sigv4-enabled = 'true'\n\
                      'rest.signing-name' = 'glue'\nrest.signing-region = 'eu-west-1'\nheader.X-Realm = 'r'";
        assert_eq!(read(&format!("{REST}{theirs}")).unwrap(), read(&format!("{REST}{ours}")).unwrap());
    }

    #[test]
    fn mistakes_are_named_and_secrets_are_not() {
        let at = |uri: &str| format!("name = 'prod'\nkind = 'iceberg-rest'\ntoken = 'hush'\nuri = '{uri}'\n");
        for (toml, named) in [
            ("kind = 'glue'".to_owned(), "no name"),
            ("name = 'prod'\nkind = 'hive'".to_owned(), "kind"),
            ("name = 'Flightcache'\nkind = 'glue'".to_owned(), "reserved"),
            ("name = 'a.b'\nkind = 'glue'".to_owned(), "letters"),
            ("name = 'prod'\nkind = 'iceberg-rest'".to_owned(), "uri is missing"),
            ("name = 'prod'\nkind = 'glue'\ntoken = 'hush'".to_owned(), "`token`"),
            ("name = 'prod'\nkind = 'glue'\nregion = 'a/b'".to_owned(), "region"),
            ("name = 'prod'\nkind = 'glue'\nsecret_access_key = 'hush'".to_owned(), "access_key_id"),
            (at("catalog.example"), "no URL"),
            (at("https://me:hush@catalog.example/"), "password"),
            (at("http://catalog.example/"), "allow_http"),
            (format!("{REST}token = ['hush']"), "token"),
            (format!("{REST}token = 'hush'\ncredential = 'id:hush'"), "not both"),
            (format!("{REST}client_id = 'id'"), "client_secret"),
            (format!("{REST}client_id = 'id'\nclient-id = 'id'"), "same key"),
            (format!("{REST}sigv4 = 'hush'"), "true or false"),
            (format!("{REST}header.X-Key = \"hush\\n\""), "X-Key"),
        ] {
            let error = read(&toml).unwrap_err();
            assert!(error.contains(named) && !error.contains("hush"), "{toml}: {error}");
        }
        read(&format!("{}allow_http = true", at("http://catalog.example/"))).unwrap();
        read(&at("http://127.0.0.1:8181")).unwrap();
    }
}
