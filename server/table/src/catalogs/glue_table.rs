//! Classifies a Glue table as Iceberg, Delta or a directory of Parquet files. Any other table is refused with an error that names
//! its format.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use chrono::NaiveDateTime;
use flightcache_base::telemetry::log::excerpt;
use flightcache_object::hive_directories;
use flightcache_proto::Result;
use flightcache_proto::text::quote_identifier;
use serde::Deserialize;

use super::hive_types::sql_type;
use super::protocol::{CatalogTable, Properties, directory_of, unsupported, url_of};
use crate::definition::{Projection, TableDefinition};
use crate::schema::is_same_ignoring_case;

/// The parameter in which Spark names the format of a table that it manages itself.
const PROVIDER: &str = "spark.sql.sources.provider";
/// The suffix of the dummy location that Spark states when the real location is in the serializer's `path` parameter.
const PLACEHOLDER: &str = "__PLACEHOLDER__";
/// Pairs of a word in a table's Java classes or parameters, and the format that the word indicates. The first match wins.
const FORMATS: [(&str, &str); 10] = [
    ("symlink", "symlink manifest"),
    ("hudi", "Hudi"),
    ("hoodie", "Hudi"),
    ("parquet", "Parquet"),
    ("orc", "ORC"),
    ("avro", "Avro"),
    ("json", "JSON"),
    ("csv", "CSV"),
    ("sequencefile", "SequenceFile"),
    ("text", "text (CSV)"),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct GlueTable {
    pub(super) name: String,
    table_type: Option<String>,
    #[serde(default)]
    parameters: Properties,
    storage_descriptor: Option<Storage>,
    partition_keys: Option<Vec<Column>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Partition {
    values: Option<Vec<String>>,
    storage_descriptor: Option<Storage>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Storage {
    location: Option<String>,
    columns: Option<Vec<Column>>,
    input_format: Option<String>,
    serde_info: Option<SerdeInfo>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SerdeInfo {
    serialization_library: Option<String>,
    #[serde(default)]
    parameters: Properties,
}

#[derive(Deserialize)]
struct Column {
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "Type")]
    hive_type: Option<String>,
}

impl Storage {
    /// Returns the format that the storage's Java classes read, or `None` if the storage names no class.
    fn format(&self) -> Option<String> {
        let library = self.serde_info.as_ref().and_then(|serde| serde.serialization_library.as_deref());
        let classes: Vec<&str> =
            self.input_format.as_deref().into_iter().chain(library).filter(|name| !name.is_empty()).collect();
        (!classes.is_empty()).then(|| format_named(&classes.join(" ")))
    }

    fn serde_parameter(&self, key: &str) -> Option<String> {
        self.serde_info.as_ref()?.parameters.get(key)
    }
}

fn format_named(text: &str) -> String {
    let lower = text.to_lowercase();
    FORMATS.iter().find(|(word, _)| lower.contains(word)).map_or_else(|| format!("{text:?}"), |(_, name)| (*name).to_owned())
}

impl Column {
    /// Returns the column's name and type, as in SQL. An unsupported type is added to `unsupported`, and is declared as `VARCHAR`
    /// instead.
    fn declaration(&self, unsupported: &mut BTreeMap<String, String>) -> String {
        let hive = self.hive_type.as_deref().unwrap_or_default();
        let declared = |sql: &str| format!("{} {sql}", quote_identifier(&self.name));
        sql_type(hive).map(|sql| declared(&sql)).filter(|text| crate::definition::column(text).is_ok()).unwrap_or_else(|| {
            unsupported.insert(self.name.clone(), excerpt(hive).to_owned());
            declared("VARCHAR")
        })
    }

    /// Returns whether the value in a `key=value` directory equals the value that Glue has `registered` for a partition. `None`
    /// means NULL.
    fn is_same_value(&self, in_directory: Option<&str>, registered: &str) -> bool {
        let Some(value) = in_directory else { return matches!(registered, "__HIVE_DEFAULT_PARTITION__" | "NULL") };
        let is_integer = self.hive_type.as_deref().and_then(sql_type).is_some_and(|sql| sql.ends_with("INT"));
        value == registered || is_integer && value.parse::<i64>().is_ok_and(|number| registered.parse() == Ok(number))
    }
}

impl GlueTable {
    /// Returns the directory that holds the table's files. A view has no location.
    pub(super) fn location(&self) -> Option<String> {
        let storage = self.storage_descriptor.as_ref();
        let path = storage.and_then(|storage| storage.serde_parameter("path"));
        let stated = storage.and_then(|storage| storage.location.clone());
        let stated = stated.filter(|location| !location.is_empty() && !location.contains(PLACEHOLDER));
        let beside_metadata = || Some(self.parameters.get("metadata_location")?.rsplit_once("/metadata/")?.0.to_owned());
        // Spark reads its own tables at `path`, and Hive reads all other tables at their stated location.
        let location = if self.parameters.get(PROVIDER).is_some() { path.or(stated) } else { stated.or(path) };
        location.or_else(beside_metadata).as_deref().map(directory_of)
    }

    /// Returns the table's format and location, based only on its own entry. Its partitions are checked separately.
    pub(super) fn describe(&self) -> Result<CatalogTable> {
        let table_type = self.table_type.as_deref().unwrap_or_default().to_ascii_uppercase();
        if table_type.ends_with("VIEW") || self.parameters.is("table_type", "iceberg-view") {
            return Err(unsupported("views are not supported"));
        }
        let location = self.location().ok_or_else(|| unsupported("Glue states no location for this table"))?;
        if self.parameters.is("table_type", "iceberg") {
            let metadata = self.parameters.get("metadata_location");
            let metadata = metadata.ok_or_else(|| unsupported("Glue states no metadata_location for this Iceberg table"))?;
            return Ok(CatalogTable::Iceberg { location, metadata_url: url_of(&metadata) });
        }
        let format = self.format();
        if format == "Delta" {
            return Ok(CatalogTable::Delta { location });
        }
        if format != "Parquet" {
            return Err(unsupported(format!("{format} tables are not supported, only Iceberg, Delta and Parquet")));
        }
        if table_type == "GOVERNED" || self.parameters.is("transactional", "true") {
            return Err(unsupported("governed and transactional Hive tables are not supported"));
        }
        self.parquet(&location).map(CatalogTable::Parquet)
    }

    fn format(&self) -> String {
        let of_classes = self.storage_descriptor.as_ref().and_then(Storage::format);
        // Detect these two formats from the table's Java classes, whatever its parameters say. They must not be read as plain
        // Parquet, because their files include deleted rows.
        if let Some(format) = of_classes.clone().filter(|format| matches!(format.as_str(), "symlink manifest" | "Hudi")) {
            return format;
        }
        if ["table_type", PROVIDER, "classification"].iter().any(|key| self.parameters.is(key, "delta")) {
            return "Delta".to_owned();
        }
        let is_general = |name: &str| matches!(name.to_lowercase().as_str(), "hive" | "external_table" | "managed_table");
        let named = |key: &str| self.parameters.get(key).filter(|name| !is_general(name)).as_deref().map(format_named);
        let format = named("table_type").or_else(|| named(PROVIDER)).or(of_classes).or_else(|| named("classification"));
        format.unwrap_or_else(|| "unclassified".to_owned())
    }

    fn keys(&self) -> &[Column] {
        self.partition_keys.as_deref().unwrap_or_default()
    }

    fn parquet(&self, location: &str) -> Result<TableDefinition> {
        const BY_POSITION: &str = "parquet.column.index.access";
        let storage = self.storage_descriptor.as_ref();
        let by_position =
            storage.and_then(|storage| storage.serde_parameter(BY_POSITION)).or_else(|| self.parameters.get(BY_POSITION));
        if by_position.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err(unsupported(format!("{BY_POSITION} is not supported: columns are found by name")));
        }
        if self.is_projected() {
            self.check_projection(location)?;
        }
        let columns = match storage.and_then(|storage| storage.columns.as_deref()).unwrap_or_default() {
            // Spark writes this placeholder for a schema that Hive cannot represent. The real schema is in the files.
            [only]
                if only.name == "col"
                    && only.hive_type.as_deref() == Some("array<string>")
                    && self.parameters.get(PROVIDER).is_some() =>
            {
                &[][..]
            }
            columns => columns,
        };
        let mut types = BTreeMap::new();
        let mut declared = |columns: &[Column]| columns.iter().map(|column| column.declaration(&mut types)).collect();
        let mut definition = TableDefinition::new(location, declared(columns), declared(self.keys()))
            .map_err(|error| unsupported(error.message))?;
        definition.unsupported = types;
        Ok(definition)
    }

    /// Returns whether the table uses Athena's partition projection, in which case registered partitions are ignored.
    pub(super) fn is_projected(&self) -> bool {
        self.parameters.is("projection.enabled", "true")
    }

    pub(super) fn key_names(&self) -> Vec<String> {
        self.keys().iter().map(|key| key.name.clone()).collect()
    }

    pub(super) fn projections(&self, now: NaiveDateTime) -> Result<Vec<Projection>> {
        let of_key = |Column { name, .. }: &Column| {
            let projection = Projection::read(|property| self.parameters.get(&format!("projection.{name}.{property}")), now);
            projection.ok_or_else(|| {
                unsupported(format!("the partition projection of {name:?} lacks a type or a range, or has an unknown form"))
            })
        };
        self.keys().iter().map(of_key).collect()
    }

    fn check_projection(&self, location: &str) -> Result<()> {
        let directories: Vec<String> = self.keys().iter().map(|key| format!("{0}=${{{0}}}/", key.name)).collect();
        let directories = directories.concat();
        let is_usual = |template: &String| {
            directory_of(template).strip_prefix(location).is_some_and(|rest| is_same_ignoring_case(rest, &directories))
        };
        if let Some(template) = self.parameters.get("storage.location.template").filter(|template| !is_usual(template)) {
            return Err(unsupported(format!(
                "partition projection with the storage.location.template {template:?} is not supported, only with {:?}",
                format!("{location}{directories}")
            )));
        }
        let spans_directories = |key: &&Column| {
            self.parameters.get(&format!("projection.{}.format", key.name)).is_some_and(|format| format.contains('/'))
        };
        match self.keys().iter().find(spans_directories) {
            Some(key) => {
                Err(unsupported(format!("partition projection of {:?} over several directories is not supported", key.name)))
            }
            None => Ok(()),
        }
    }

    /// Returns the values in a partition's folders. Fails unless it has Parquet files, and lies below the table's `location` in the
    /// `key=value` directories of its values.
    pub(super) fn folder_values(&self, location: &str, partition: &Partition) -> Result<Vec<Option<String>>> {
        let values = partition.values.as_deref().unwrap_or_default();
        let stated = || Ok(values.iter().map(|value| (value != "__HIVE_DEFAULT_PARTITION__").then(|| value.clone())).collect());
        let Some(storage) = &partition.storage_descriptor else { return stated() };
        if let Some(format) = storage.format().filter(|format| format != "Parquet")
            && Some(&format) != self.storage_descriptor.as_ref().and_then(Storage::format).as_ref()
        {
            return Err(unsupported(format!("the partition {values:?} has {format} files, which are not supported")));
        }
        let Some(url) = storage.location.as_deref().filter(|path| !path.is_empty()).map(directory_of) else { return stated() };
        let is_in_place = url.strip_prefix(location).is_some_and(|below| {
            let directories: Vec<_> = hive_directories(below).collect();
            [below.matches('/').count(), directories.len(), values.len()] == [self.keys().len(); 3]
                && self.keys().iter().zip(values).zip(&directories).all(|((key, registered), (name, value))| {
                    is_same_ignoring_case(name, &key.name) && key.is_same_value(value.as_deref(), registered)
                })
        });
        if is_in_place {
            return Ok(hive_directories(&url[location.len()..]).map(|(_, value)| value).collect());
        }
        // The partition's own location is not shown: the caller may have no right to it.
        Err(unsupported(format!(
            "the partition {values:?} does not lie in its key=value directory below {location}: custom partition locations are not supported"
        )))
    }
}
