//! Table definitions. A table's name refers to a URL and, optionally, declared columns.
//!
//! Definitions appear as text in settings, in handles and in messages between servers. Without declarations, the text is just the
//! URL. With declarations, it is JSON:
//! `{"url": "s3://lake/sales/", "columns": ["id BIGINT", "net DECIMAL(12, 2)"], "partitioned_by": ["day DATE"]}`. An earlier
//! state of an Iceberg or Delta table is also written as JSON: `{"url": "s3://lake/orders/", "version": "41"}`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use arrow::compute::kernels::cast_utils::string_to_datetime;
use arrow::datatypes::{DataType, Field};
use chrono::Utc;
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::url::canonical;
use flightcache_datafusion::schema::unsupported_field;
use flightcache_object::{NamePatterns, TableOptions};
use flightcache_proto::table::deserialize_version;
use flightcache_proto::text::quote_identifier;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::catalog_name::CatalogTableName;
use super::registered::CatalogPartitions;
use crate::schema::{FOLDER_TIME, sql_types};

/// Maximum size of a definition's text, in bytes. This is enough for 3,000 columns with names of 10 letters.
pub(crate) const MAX_DEFINITION_BYTES: usize = 64 << 10;
/// Maximum number of opening brackets in a column's type. This limits nesting, because types are parsed and dropped recursively.
const MAX_TYPE_BRACKETS: usize = 256;

/// A table's URL, and the columns that a user declared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableDefinition {
    url: String,
    /// The declared columns, each written as in SQL: a name and a type.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    columns: Vec<String>,
    /// The declared partition columns, each a name with an optional type.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    partitioned_by: Vec<String>,
    /// The names of the unsupported types that a catalog reports, by column name. These types replace the declared types.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) unsupported: BTreeMap<String, String>,
    /// A Delta version, a `DuckLake` snapshot, or an Iceberg snapshot id, tag or branch.
    #[serde(default, deserialize_with = "deserialize_version", skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timestamp: Option<String>,
    /// Whether an Iceberg table may have been moved or copied to the URL, so that its metadata still refers to the old location.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_moved_paths: bool,
    /// Whether a directory's schema is merged from all its files, regardless of which files a request reads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full_schema: bool,
    /// Whether a directory with dated folders has the column `folder_time`. Defaults to the setting of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    folder_time: Option<bool>,
    /// Name patterns of the folders that a directory excludes. They replace the source's patterns and the default names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exclude: Option<Vec<String>>,
    /// Whether the table's data is in a subfolder of the URL that one run of a batch job wrote, such as `trips/<uuid>/`. There
    /// must be only one such subfolder. Table discovery sets this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_of_runs: bool,
    /// The partitions that a catalog states, and the table's name there. The name then serves as the definition's text.
    #[serde(skip)]
    pub(crate) of_catalog: Option<(Arc<CatalogPartitions>, String)>,
    /// The exact table state that a plan was made for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pinned: Option<Box<PinnedState>>,
}

/// Identifies one state of a table, so that any node can load the same state. Tickets carry this value, so it is untrusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PinnedState {
    /// The snapshot's id, which the loaded state must match.
    pub(crate) id: u64,
    pub(crate) location: String,
    pub(crate) at: PinnedAt,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub(crate) enum PinnedAt {
    Iceberg { metadata_url: String, metadata_hash: u64, snapshot: Option<i64>, schema: i32 },
    Delta { version: u64 },
    // A snapshot does not determine a DuckLake's files, so `layout` is a hash of them. `table` is the table's identity.
    DuckLake { table: u64, snapshot: i64, layout: u64 },
}

/// Which state of an Iceberg or Delta table is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TimeTravel {
    Latest,
    Version(String),
    /// The state at a time, in microseconds since 1970.
    Timestamp(i64),
}

/// The declared columns of a table.
#[derive(Debug, Default)]
pub(crate) struct Declaration {
    /// The columns in order, including partition columns. A field of type `Null` is either unsupported, or a partition column
    /// whose type is inferred from its values.
    pub(crate) fields: Vec<Field>,
    /// Whether any non-partition column is declared. If so, the files add no columns to the schema.
    pub(crate) is_complete: bool,
}

impl TableDefinition {
    /// Creates and validates a definition. Each column is a name and a type as in SQL. A partition column may omit its type.
    pub fn new(url: &str, columns: Vec<String>, partitioned_by: Vec<String>) -> Result<Self> {
        let definition = Self { url: canonical(url).into_owned(), columns, partitioned_by, ..Self::default() };
        definition.declaration()?;
        Ok(definition)
    }

    pub(crate) fn of_runs(url: &str) -> Self {
        Self { url: url.to_owned(), is_of_runs: true, ..Self::default() }
    }

    /// Parses a definition's text. The columns are not validated until they are used.
    pub fn parse(text: &str) -> Result<Self> {
        if !text.starts_with('{') {
            return Ok(Self { url: canonical(text).into_owned(), ..Self::default() });
        }
        if text.len() > MAX_DEFINITION_BYTES {
            return Err(Error::invalid(format!("a table's definition of {} bytes; at most {MAX_DEFINITION_BYTES}", text.len())));
        }
        let definition: Self = serde_json::from_str(text).map_err(|e| Error::invalid(format!("a table's definition: {e}")))?;
        let url = canonical(&definition.url).into_owned();
        Ok(Self { url, ..definition })
    }

    /// Validates the columns, the time travel clause and the `exclude` patterns, and returns the definition with a canonical URL.
    pub fn checked(self) -> Result<Self> {
        self.declaration()?;
        self.time_travel()?;
        self.excluded()?;
        Ok(Self { url: canonical(&self.url).into_owned(), ..self })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns whether the definition declares any column.
    pub fn is_declared(&self) -> bool {
        !self.columns.is_empty() || !self.partitioned_by.is_empty()
    }

    /// Returns whether `caller` may read the table that the definition `text` refers to. A directory's URL may omit the trailing
    /// slash.
    pub fn may_read(text: &str, caller: &Caller) -> bool {
        Self::parse(text).is_ok_and(|Self { url, .. }| {
            caller.may_read(&url)
                || caller.may_read(&format!("{url}/"))
                || (!url.contains("://") && CatalogTableName::parse(&url).is_some_and(|name| name.is_granted_to(caller)))
        })
    }

    /// Returns the declared columns and the names of the partition columns, as written in `CREATE EXTERNAL TABLE`. That statement
    /// rejects a list in which only some partition columns have types, so typed partition columns are added to the columns.
    pub fn declared_in_sql(&self) -> Result<(Vec<String>, Vec<String>)> {
        let mut columns = self.columns.clone();
        let declared = self.columns.iter().map(|text| column(text)).collect::<Result<Vec<_>>>()?;
        let mut partitions = Vec::new();
        for text in &self.partitioned_by {
            let field = column(text)?;
            if field.data_type().is_null() {
                partitions.push(text.clone());
                continue;
            }
            if !declared.iter().any(|known| known.name().eq_ignore_ascii_case(field.name())) {
                columns.push(text.clone());
            }
            partitions.push(quote_identifier(field.name()));
        }
        Ok((columns, partitions))
    }

    /// Returns the keyword and the value of the time travel clause, if the definition names an earlier state.
    pub fn as_of(&self) -> Option<(&'static str, &str)> {
        let version = self.version.as_deref().map(|version| ("VERSION", version));
        version.or_else(|| self.timestamp.as_deref().map(|timestamp| ("TIMESTAMP", timestamp)))
    }

    /// Returns whether the definition follows its table's changes, rather than naming one state.
    pub fn is_latest(&self) -> bool {
        self.as_of().is_none() && self.pinned.is_none()
    }

    /// Returns the same definition with another URL.
    #[must_use]
    pub fn at(self, url: &str) -> Self {
        Self { url: url.to_owned(), ..self }
    }

    /// Returns whether the definition is only a URL or a name, without declarations or options.
    pub fn is_plain(&self) -> bool {
        !self.is_declared()
            && self.version.is_none()
            && self.timestamp.is_none()
            && self.pinned.is_none()
            && !self.is_of_runs
            && !self.allow_moved_paths
            && !self.full_schema
            && self.folder_time.is_none()
            && self.exclude.is_none()
    }

    pub fn folder_time(&self) -> Option<bool> {
        self.folder_time
    }

    #[must_use]
    pub fn with_folder_time(self, folder_time: Option<bool>) -> Self {
        Self { folder_time, ..self }
    }

    /// Returns whether the table gets the column `folder_time` if its folders are dated. A declared column of that name takes
    /// precedence.
    pub(crate) fn has_folder_time(&self, source: &TableOptions) -> bool {
        let is_it = |text: &String| {
            text.to_lowercase().contains(FOLDER_TIME) && column(text).is_ok_and(|it| it.name().eq_ignore_ascii_case(FOLDER_TIME))
        };
        self.folder_time.unwrap_or(source.folder_time) && !self.columns.iter().chain(&self.partitioned_by).any(is_it)
    }

    pub fn exclude(&self) -> Option<&[String]> {
        self.exclude.as_deref()
    }

    pub fn with_exclude(self, exclude: Option<Vec<String>>) -> Result<Self> {
        Self { exclude, ..self }.checked()
    }

    pub(crate) fn catalog_partitions(&self) -> Option<Arc<CatalogPartitions>> {
        self.of_catalog.as_ref().map(|(partitions, _)| Arc::clone(partitions))
    }

    pub(crate) fn named(self, name: &CatalogTableName) -> Self {
        Self { of_catalog: self.catalog_partitions().map(|partitions| (partitions, name.to_string())), ..self }
    }

    pub(crate) fn excluded(&self) -> Result<Option<NamePatterns>> {
        self.exclude().map(|patterns| NamePatterns::new(patterns.iter().map(String::as_str))).transpose().map_err(Error::invalid)
    }

    /// Returns this definition with the time travel clause and the `folder_time` option of `other`, where `other` sets them.
    pub(crate) fn with_choices_of(mut self, other: &Self) -> Self {
        self.folder_time = other.folder_time.or(self.folder_time);
        if other.version.is_none() && other.timestamp.is_none() {
            return self;
        }
        Self { version: other.version.clone(), timestamp: other.timestamp.clone(), pinned: None, ..self }
    }

    pub(crate) fn pinned(&self) -> Option<&PinnedState> {
        self.pinned.as_deref()
    }

    pub(crate) fn pinned_at(&self, state: &PinnedState) -> Self {
        let pinned = Some(Box::new(state.clone()));
        Self { url: self.url.clone(), pinned, allow_moved_paths: self.allow_moved_paths, ..Self::default() }
    }

    pub(crate) fn time_travel(&self) -> Result<TimeTravel> {
        match (&self.version, &self.timestamp) {
            (None, None) => Ok(TimeTravel::Latest),
            (Some(version), None) => Ok(TimeTravel::Version(version.clone())),
            (None, Some(text)) => match string_to_datetime(&Utc, text.trim()) {
                Ok(time) => Ok(TimeTravel::Timestamp(time.timestamp_micros())),
                Err(_) => Err(Error::invalid(format!(
                    "{}: {:?} is no timestamp such as \"2026-12-01 00:00:00\" or \"2026-12-01T00:00:00+01:00\"",
                    self.url,
                    excerpt(text)
                ))),
            },
            (Some(_), Some(_)) => Err(Error::invalid(format!("{}: name a version or a timestamp, not both", self.url))),
        }
    }

    pub(crate) fn declaration(&self) -> Result<Declaration> {
        let mut fields: Vec<Field> = Vec::new();
        let place = |fields: &[Field], field: &Field| fields.iter().position(|known| known.name() == field.name());
        for text in &self.columns {
            let field = column(text)?;
            if field.data_type().is_null() {
                return Err(Error::invalid(format!("column {text:?} needs a type, as in \"id BIGINT\"")));
            }
            if place(&fields, &field).is_some() {
                return Err(Error::invalid(format!("column {:?} is declared twice", field.name())));
            }
            fields.push(field);
        }
        let mut partitions = 0;
        for text in &self.partitioned_by {
            let field = column(text)?;
            partitions += 1;
            match fields.iter().find(|known| known.name().eq_ignore_ascii_case(field.name())) {
                None => fields.push(field),
                Some(known) if field.data_type().is_null() || field.data_type() == known.data_type() => {}
                Some(_) => return Err(Error::invalid(format!("column {:?} is declared with two types", field.name()))),
            }
        }
        for field in &mut fields {
            if let Some(type_name) = self.unsupported.get(field.name()) {
                *field = unsupported_field(field.name(), type_name);
            }
        }
        Ok(Declaration { is_complete: fields.len() > partitions, fields })
    }
}

/// Writes the definition's text: the URL alone if the definition is plain, and JSON otherwise.
impl fmt::Display for TableDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((_, name)) = &self.of_catalog {
            return Self { url: name.clone(), folder_time: self.folder_time, ..Self::default() }.fmt(f);
        }
        if self.is_plain() { f.write_str(&self.url) } else { f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?) }
    }
}

/// Parses a column name and an optional SQL type. A column without a type gets the type `Null`. The name keeps its letter case.
pub fn column(text: &str) -> Result<Field> {
    if text.matches(['(', '[', '<']).count() > MAX_TYPE_BRACKETS {
        return Err(Error::invalid(format!("a column's type has more than {MAX_TYPE_BRACKETS} brackets")));
    }
    let parse = || {
        let mut parser = Parser::new(&GenericDialect {}).try_with_sql(text)?;
        let name = parser.parse_identifier()?.value;
        let sql = (parser.peek_token().token != Token::EOF).then(|| parser.parse_data_type()).transpose()?;
        parser.expect_token(&Token::EOF)?;
        Ok((name, sql))
    };
    let (name, sql) = parse().map_err(|e: ParserError| Error::invalid(format!("column {text:?}: {e}")))?;
    let Some(sql) = sql else { return Ok(Field::new(name, DataType::Null, true)) };
    sql_types::field(&name, &sql)
        .ok_or_else(|| Error::new(ErrorKind::Unsupported, format!("column {name:?}: the type {sql} is not supported")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defined(columns: &[&str], partitions: &[&str]) -> Result<TableDefinition> {
        let owned = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        TableDefinition::new("s3a://lake/t/", owned(columns), owned(partitions))
    }

    #[test]
    fn text_forms_round_trip() {
        assert_eq!(defined(&[], &[]).unwrap().to_string(), "s3://lake/t/");
        let definition =
            defined(&["Id BIGINT", "\"net price\" DECIMAL(12, 2)", "tags VARCHAR[]", "day DATE"], &["day", "hour"]).unwrap();
        assert_eq!(TableDefinition::parse(&definition.to_string()).unwrap(), definition);
        let declaration = definition.declaration().unwrap();
        let names: Vec<_> = declaration.fields.iter().map(|field| field.name().as_str()).collect();
        assert_eq!((names, declaration.is_complete), (vec!["Id", "net price", "tags", "day", "hour"], true));
        assert!(!defined(&["k VARCHAR"], &["k"]).unwrap().declaration().unwrap().is_complete);
    }

    #[test]
    fn mistakes_name_their_column() {
        for (columns, partitions) in [
            (&["price"][..], &[][..]),
            (&["price MONEY"], &[]),
            (&["price INT", "price INT"], &[]),
            (&["price INT, b INT"], &[]),
            (&["price DECIMAL(99, 2)"], &[]),
            (&["price INT"], &["price DATE"]),
        ] {
            let error = defined(columns, partitions).unwrap_err();
            assert!(error.message.contains("price"), "{error}");
        }
        assert!(defined(&[&format!("a INT{}", "[]".repeat(10_000))], &[]).is_err());
    }
}
