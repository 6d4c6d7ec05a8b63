//! The data files of a table at one snapshot, with their deletes and name mappings.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use datafusion::common::ScalarValue;
use flightcache_object::hive_directories;
use flightcache_proto::Result;

use super::columns::{Column, plain_type};
use super::directory::NamedTable;
use super::lake::{Reading, damaged, visible};
use super::{FORMAT, values};
use crate::formats::versioned::MetadataReader;
use crate::schema::file_rules;

/// Estimated memory size of a file's entry and of a mapped name, in bytes, apart from their texts.
const ENTRY_BYTES: usize = 256;

#[derive(Clone, Default)]
pub(super) struct Files {
    /// The files in the order of their ids, which is the order of their rows.
    pub(super) all: Vec<Arc<File>>,
    by_url: HashMap<Arc<str>, usize>,
    mappings: BTreeMap<i64, NameMapping>,
    /// The innermost folder around all files that lie outside the table's location, if there are any.
    pub(super) outside_folder: Option<String>,
}

#[derive(Clone, Hash)]
pub(super) struct File {
    pub(super) id: i64,
    pub(super) url: Arc<str>,
    pub(super) size: u64,
    pub(super) rows: u64,
    /// The id of the name mapping of a file that another program wrote.
    pub(super) mapping: Option<i64>,
    /// For a file with the rows of several snapshots, the last of these snapshots.
    pub(super) partial_max: Option<i64>,
    /// The delete files. Against the specification, there can be several.
    pub(super) delete_files: Vec<DeleteFile>,
    /// The positions of the rows whose deletion is recorded in the database. Delete files may repeat them.
    pub(super) inlined_deletes: Vec<u64>,
}

#[derive(Clone, Hash)]
pub(super) struct DeleteFile {
    pub(super) url: String,
    pub(super) size: u64,
    pub(super) rows: u64,
}

/// The decoded value of a Hive folder, or `None` for NULL.
pub(super) struct FolderValue(pub(super) Option<String>);

#[derive(Clone, Default)]
struct NameMapping {
    /// The name in the file of each field, by field id.
    names: BTreeMap<i64, String>,
    /// The key of the Hive folder that holds each column's value, by field id.
    folders: BTreeMap<i64, String>,
}

impl Files {
    /// Adds the files and deletes that were committed after the snapshot `after`, and are visible at `snapshot`.
    pub(super) async fn extend(&mut self, reading: &mut Reading, table: &NamedTable, after: i64, snapshot: i64) -> Result<()> {
        let wanted = format!("WHERE table_id = {} AND {}", table.id, visible(after, snapshot));
        // The condition on the id lets the database use its only index.
        let last_id = self.all.last().map_or(-1, |file| file.id);
        let columns = "data_file_id, path, path_is_relative, file_format, file_size_bytes, record_count, mapping_id, partial_max";
        let rest = format!("{wanted} AND data_file_id > {last_id} ORDER BY data_file_id");
        for mut row in reading.select(columns, "data_file", &rest).await? {
            let id = row.integer()?;
            let url = reading.lake.url(&table.location, &row.text()?, row.flag()?);
            check_format(&url, row.optional_text(), "a data file")?;
            self.note_if_outside(&url, &table.location);
            let file = File {
                id,
                url: url.into(),
                size: row.count()?,
                rows: row.count()?,
                mapping: row.optional_integer()?,
                partial_max: row.optional_integer()?,
                delete_files: Vec::new(),
                inlined_deletes: Vec::new(),
            };
            self.by_url.insert(Arc::clone(&file.url), self.all.len());
            self.all.push(Arc::new(file));
        }
        let columns = "data_file_id, path, path_is_relative, format, file_size_bytes, delete_count";
        for mut row in reading.select(columns, "delete_file", &format!("{wanted} ORDER BY delete_file_id")).await? {
            let Some(at) = self.position(row.integer()?) else { continue };
            let url = reading.lake.url(&table.location, &row.text()?, row.flag()?);
            check_format(&url, row.optional_text(), "a deletion vector or delete file")?;
            self.note_if_outside(&url, &table.location);
            Arc::make_mut(&mut self.all[at]).delete_files.push(DeleteFile { url, size: row.count()?, rows: row.count()? });
        }
        // Nothing lists the table of inlined deletes, which exists only after its first use.
        let deletes = format!("inlined_delete_{}", table.id);
        if !reading.transaction.columns(&format!("ducklake_{deletes}")).await?.is_empty() {
            let rest = format!("WHERE begin_snapshot > {after} AND begin_snapshot <= {snapshot} ORDER BY begin_snapshot, row_id");
            for mut row in reading.select("file_id, row_id", &deletes, &rest).await? {
                let Some(at) = self.position(row.integer()?) else { continue };
                Arc::make_mut(&mut self.all[at]).inlined_deletes.push(row.count()?);
            }
        }
        self.read_mappings(reading).await?;
        self.check_repeated()
    }

    async fn read_mappings(&mut self, reading: &mut Reading) -> Result<()> {
        let missing: BTreeSet<i64> =
            self.all.iter().filter_map(|file| file.mapping).filter(|id| !self.mappings.contains_key(id)).collect();
        let (Some(first), Some(last)) = (missing.first(), missing.last()) else { return Ok(()) };
        let rest = format!("WHERE mapping_id >= {first} AND mapping_id <= {last}");
        for mut row in reading.select("mapping_id, target_field_id, source_name, is_partition", "name_mapping", &rest).await? {
            let id = row.integer()?;
            if missing.contains(&id) {
                let mapping = self.mappings.entry(id).or_default();
                let field = row.integer()?;
                let name = row.text()?;
                let names = if row.flag()? { &mut mapping.folders } else { &mut mapping.names };
                names.insert(field, name);
            }
        }
        if missing.iter().all(|id| self.mappings.contains_key(id)) {
            Ok(())
        } else {
            Err(damaged("a file's name mapping is missing"))
        }
    }

    /// Fails if a file was added twice and its two entries differ, because tickets name a file only by its URL.
    fn check_repeated(&self) -> Result<()> {
        if self.by_url.len() == self.all.len() {
            return Ok(());
        }
        let has_deletes = |file: &File| !file.delete_files.is_empty() || !file.inlined_deletes.is_empty();
        let differs = |file: &&Arc<File>| {
            let other = self.find(&file.url).filter(|other| other.id != file.id);
            other.is_some_and(|other| has_deletes(file) || has_deletes(other) || other.mapping != file.mapping)
        };
        match self.all.iter().find(differs) {
            Some(file) => Err(FORMAT.unsupported(&file.url, "it has this file twice, with different deletes or names")),
            None => Ok(()),
        }
    }

    fn note_if_outside(&mut self, url: &str, location: &str) {
        if url.starts_with(location) {
            return;
        }
        let folder = self.outside_folder.get_or_insert_with(|| url.to_owned());
        while !(folder.is_empty() || folder.ends_with('/') && url.starts_with(folder.as_str())) {
            folder.pop();
        }
    }

    /// Fails unless the files outside the table's location lie in sources, and the caller may read them.
    pub(super) fn check_outside(&self, reader: &MetadataReader) -> Result<()> {
        let Some(folder) = &self.outside_folder else { return Ok(()) };
        let context = reader.context();
        if context.sources.source_of_directory(folder).is_ok() && context.caller.may_read(folder) {
            return context.caller.check_read(folder);
        }
        let urls =
            self.all.iter().flat_map(|file| file.delete_files.iter().map(|delete| delete.url.as_str()).chain([&*file.url]));
        reader.check_all(&reader.outside(urls))
    }

    pub(super) fn position(&self, id: i64) -> Option<usize> {
        self.all.binary_search_by_key(&id, |file| file.id).ok()
    }

    pub(super) fn find(&self, url: &str) -> Option<&Arc<File>> {
        self.by_url.get(url).map(|&at| &self.all[at])
    }

    /// Returns the names of a file's fields, and the values of its Hive folders, in the form of partition values.
    pub(super) fn stated_values(&self, file: &File, columns: &[Column]) -> Result<Vec<(String, ScalarValue)>> {
        let Some(mapping) = file.mapping.and_then(|id| self.mappings.get(&id)) else { return Ok(Vec::new()) };
        let mut values = file_rules::mapped_names(&mapping.names);
        for column in columns {
            if let Some(FolderValue(text)) =
                self.folder_value(file, column.id, matches!(column.kind.as_str(), "varchar" | "blob"))?
            {
                // The mapper reports a value of another type, and only to the scans that read the column.
                let value = text.as_ref().and_then(|text| values::parse(text, &plain_type(&column.kind)?));
                values.push((column.name.clone(), value.unwrap_or(ScalarValue::Utf8(text))));
            }
        }
        Ok(values)
    }

    /// Returns the value of the column `id` in a file, if it comes from a Hive folder. Only text can be empty.
    pub(super) fn folder_value(&self, file: &File, id: i64, is_text: bool) -> Result<Option<FolderValue>> {
        let Some(key) = file.mapping.and_then(|mapping| self.mappings.get(&mapping)?.folders.get(&id)) else { return Ok(None) };
        let folder = hive_directories(&file.url).find(|(name, _)| name == key);
        let missing = || FORMAT.damaged(&file.url, format_args!("its name mapping needs a folder {key}=…"));
        // DuckDB also takes `null` in another letter case for NULL. The text `NULL` itself comes from an escaped name.
        let is_value = |text: &String| (text == "NULL" || !text.eq_ignore_ascii_case("null")) && (is_text || !text.is_empty());
        Ok(Some(FolderValue(folder.ok_or_else(missing)?.1.filter(is_value))))
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        let of_file = |file: &Arc<File>| {
            let deletes: usize = file.delete_files.iter().map(|delete| ENTRY_BYTES + delete.url.len()).sum();
            ENTRY_BYTES + file.url.len() + deletes + 8 * file.inlined_deletes.capacity()
        };
        let names: usize = self.mappings.values().map(|mapping| mapping.names.len() + mapping.folders.len()).sum();
        (self.all.iter().map(of_file).sum::<usize>() + names * ENTRY_BYTES) as u64
    }
}

fn check_format(url: &str, format: Option<String>, what: &str) -> Result<()> {
    match format.filter(|format| !format.eq_ignore_ascii_case("parquet")) {
        Some(format) => Err(FORMAT.unsupported(url, format_args!("it has {what} in the format {format}"))),
        None => Ok(()),
    }
}
