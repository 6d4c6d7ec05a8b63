//! Reads the configuration file at startup and for each reload, using blocking I/O.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use flightcache_proto::{Error, Result};
use flightcache_table::CatalogSettings;
use serde::Deserialize as _;

use super::document::Node;
use super::file_error::FileError;
use super::paths::BaseDirectory;
use super::sources::SHARED_SWITCHES;
use super::{AccessSettings, DuckLakeSettings, Settings, lists, tables, views, warm};

const MAX_FILE_BYTES: u64 = 64 << 20;

pub(super) struct ConfigFile<'a> {
    path: &'a Path,
    base: BaseDirectory,
    pub(super) root: Node,
    /// The file's top-level values of [`SHARED_SWITCHES`]. They are set by `settings`.
    pub(super) switches: [Option<bool>; 2],
}

impl<'a> ConfigFile<'a> {
    pub(super) fn read(path: &'a Path) -> Result<Self> {
        let root = Node::parse(&Self::bytes(path)?).map_err(|error| failed(path, error))?;
        Ok(Self { path, base: BaseDirectory::of(path), root, switches: [None; 2] })
    }

    fn bytes(path: &Path) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
        if read.map_err(|error| failed(path, error))? as u64 > MAX_FILE_BYTES {
            return Err(failed(path, format!("a configuration file has at most {} MiB", MAX_FILE_BYTES >> 20)));
        }
        Ok(bytes)
    }

    /// Returns the default settings overridden by the file, with paths resolved.
    pub(super) fn settings(&mut self) -> Result<Settings> {
        self.resolve_urls().map_err(|error| failed(self.path, error))?;
        let declared = self.root.take(views::SECTION);
        for (key, switch) in SHARED_SWITCHES.into_iter().zip(&mut self.switches) {
            let value = self.root.take(key).map(|value| bool::deserialize(&value)).transpose();
            *switch = value.map_err(|error| failed(self.path, error.under(key)))?;
        }
        let ducklakes = self.take_ducklakes().map_err(|error| failed(self.path, error))?;
        let mut settings = Settings::deserialize(&self.root).map_err(|error| failed(self.path, error))?;
        settings.ducklakes = ducklakes;
        views::add(declared.as_ref(), &mut settings.tables).map_err(|error| failed(self.path, error))?;
        settings.disk = lists::disks(&settings.disk, lists::Origin::File);
        self.base.resolve_settings(&mut settings);
        warm::resolve_urls(&mut settings.warm, &self.base);
        if let Some(access) = &mut settings.access {
            self.base.resolve_access(access);
        }
        for file in settings.catalogs.iter_mut().flat_map(CatalogSettings::files_mut) {
            *file = self.base.resolve(file);
        }
        for source in &mut settings.sources {
            self.base.resolve_options(&mut source.options);
        }
        Ok(settings)
    }

    /// Removes the catalogs of the kind `ducklake` from the tree, because they have a field of their own in the settings.
    fn take_ducklakes(&mut self) -> Result<Vec<DuckLakeSettings>, FileError> {
        let Some(catalogs) = self.root.get_mut("catalog") else { return Ok(Vec::new()) };
        let is_ducklake = |node: &Node| {
            ["kind", "type"].into_iter().filter_map(|key| node.get(key)?.text()).any(|kind| DuckLakeSettings::is_kind(&kind))
        };
        let read = |node: Node| {
            let mut lake = DuckLakeSettings::deserialize(&node).map_err(|error| error.at(node.line))?;
            for file in lake.files_mut() {
                *file = self.base.resolve(file);
            }
            if let Some(path) = lake.data_path_mut() {
                *path = self
                    .base
                    .prefix_url(path, "data path")
                    .map_err(|cause| FileError::new(cause).at(node.line).under("data_path"))?;
            }
            Ok(lake)
        };
        catalogs.take_items(is_ducklake).into_iter().map(read).collect()
    }

    /// Converts the paths of sources, writable prefixes and tables to URLs. It works on the TOML tree, so that errors have line
    /// numbers.
    fn resolve_urls(&mut self) -> Result<(), FileError> {
        tables::resolve_urls(&mut self.root, &self.base)?;
        if let Some(writable) = self.root.get_mut("writable") {
            writable.replace_urls(&|url| self.base.writable_url(url)).map_err(|error| error.under("writable"))?;
        }
        let Some(sources) = self.root.get_mut("source") else { return Ok(()) };
        sources.replace_urls(&|url| self.base.source_url(url)).map_err(|error| error.under("source"))
    }
}

/// Reads the settings from a file alone, for a server whose command line is unknown. They may be incomplete, so only the tables
/// are validated.
pub(crate) fn settings_in(file: &Path) -> Result<Settings> {
    let settings = ConfigFile::read(file)?.settings()?;
    tables::check(&settings.tables)?;
    Ok(settings)
}

/// Returns the `[access]` sections to try while a file has an error: the file's own, if it can be read, and then
/// `current` without the tokens whose digests have left the file.
pub(crate) fn access_despite_errors(path: &Path, mut current: AccessSettings) -> [Option<AccessSettings>; 2] {
    let Ok(bytes) = ConfigFile::bytes(path) else { return [None, Some(current)] };
    // A digest is ASCII, which has zero bytes in UTF-16.
    let text = String::from_utf8_lossy(&bytes).replace('\0', "");
    let root = Node::parse(&bytes).or_else(|_| Node::parse(without_other_sections(&text).as_bytes()));
    let own = root.ok().and_then(|root| {
        let mut access = AccessSettings::deserialize(root.get("access")?).ok()?;
        BaseDirectory::of(path).resolve_access(&mut access);
        Some(access)
    });
    let has = |digest: &String| text.lines().filter_map(|line| line.split('#').next()).any(|line| line.contains(digest));
    current.roles.iter_mut().for_each(|role| role.tokens.retain(|_, digest| has(digest)));
    [own, Some(current)]
}

/// Removes the sections of tables, views and warm rules from a TOML text, because their syntax errors must not delay `[access]`.
fn without_other_sections(text: &str) -> String {
    let mut is_kept = true;
    let is_kept = |line: &&str| {
        if let Some(header) = line.trim_start().strip_prefix('[') {
            is_kept = !["tables", "views", "[warm"].iter().any(|name| header.starts_with(name));
        }
        is_kept
    };
    text.split_inclusive('\n').filter(is_kept).collect()
}

fn failed(path: &Path, cause: impl Display) -> Error {
    Error::invalid(format!("settings: {}: {cause}", path.display()))
}
