//! The settings of a `[[catalog]]` of the kind `ducklake`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flightcache_database::{Address, Database};
use flightcache_proto::{Error, Result};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use super::settings::{Keys, check_name};
use crate::formats::Lake;

/// The settings of one `DuckLake`, as docs/reference/catalogs.md describes them. Deserializing validates the settings, and
/// serializing masks the password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, Value>")]
pub struct DuckLakeSettings {
    name: String,
    kind: String,
    #[serde(serialize_with = "masked")]
    uri: Address,
    password_file: Option<PathBuf>,
    metadata_schema: Option<String>,
    data_path: Option<String>,
}

fn masked<S: Serializer>(address: &Address, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(address)
}

impl DuckLakeSettings {
    /// Returns the catalog's name, which is the first part of its tables' names.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether `kind`, the value of a catalog's key of that name, stands for a `DuckLake`.
    pub fn is_kind(kind: &str) -> bool {
        kind.trim().eq_ignore_ascii_case("ducklake")
    }

    /// Returns a description that identifies the catalog, so that nodes can compare their settings. It contains no secret.
    pub fn summary(&self) -> String {
        let options = [&self.metadata_schema, &self.data_path].into_iter().flatten().cloned();
        [self.kind.clone(), self.uri.identity()].into_iter().chain(options).collect::<Vec<_>>().join(" ")
    }

    /// Returns the paths of the local files that the settings name.
    pub fn files_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.uri.files_mut().chain(&mut self.password_file)
    }

    pub fn data_path_mut(&mut self) -> Option<&mut String> {
        self.data_path.as_mut()
    }

    /// Makes no connection yet.
    pub(super) fn lake(&self, timeout: Duration) -> Result<Arc<Lake>> {
        let is_sqlite = self.uri.is_sqlite();
        let file = self.uri.clone().files_mut().next().filter(|_| is_sqlite).and_then(|file| std::path::absolute(file).ok());
        Ok(Arc::new(Lake {
            name: self.name.clone(),
            database: Database::new(self.uri.clone(), self.metadata_schema.clone(), self.password_file.clone(), timeout)?,
            is_sqlite,
            data_path: self.data_path.clone(),
            base: file.and_then(|file| Some(file.parent()?.to_owned())),
            origin: Arc::default(),
        }))
    }

    fn read(name: String, keys: &mut Keys) -> Result<Self> {
        check_name(&name)?;
        if !keys.text(&["kind", "type"])?.is_some_and(|kind| Self::is_kind(&kind)) {
            return Err(Error::invalid("kind has to be \"ducklake\""));
        }
        let uri = keys.text(&["uri", "url"])?.ok_or_else(|| Error::invalid("uri is missing"))?;
        let settings = Self {
            name,
            kind: "ducklake".to_owned(),
            uri: Address::parse(&uri).map_err(|error| error.about("uri"))?,
            password_file: keys.text(&["password_file"])?.map(PathBuf::from),
            metadata_schema: keys.text(&["metadata_schema"])?,
            data_path: keys.text(&["data_path"])?,
        };
        keys.check_none_left("ducklake")?;
        if settings.uri.is_sqlite() && (settings.password_file.is_some() || settings.metadata_schema.is_some()) {
            return Err(Error::invalid("SQLite has neither a password_file nor a metadata_schema"));
        }
        if settings.uri.has_password() && settings.password_file.is_some() {
            return Err(Error::invalid("set a password in uri or password_file, not both"));
        }
        Ok(settings)
    }
}

/// Validates a TOML table. Errors name keys, but never show a value other than the catalog's name.
impl TryFrom<BTreeMap<String, Value>> for DuckLakeSettings {
    type Error = Error;

    fn try_from(table: BTreeMap<String, Value>) -> Result<Self> {
        Keys::read(table, Self::read)
    }
}
