//! Reads the configuration file: all of it at the start, and single sections when it is reloaded. All of this blocks.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use flightcache_proto::action::WarmRule;
use flightcache_proto::{Error, Result};
use serde::Deserialize as _;

use super::access::AccessSettings;
use super::document::Node;
use super::file_error::FileError;
use super::paths::BaseDirectory;
use super::{Settings, lists, tables, views, warm};
use crate::table::CatalogSettings;

const MAX_FILE_BYTES: u64 = 64 << 20;

pub(super) struct ConfigFile<'a> {
    path: &'a Path,
    base: BaseDirectory,
    pub(super) root: Node,
}

impl<'a> ConfigFile<'a> {
    pub(super) fn read(path: &'a Path) -> Result<Self> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
        if read.map_err(|error| failed(path, error))? as u64 > MAX_FILE_BYTES {
            return Err(failed(path, format!("a configuration file has at most {} MiB", MAX_FILE_BYTES >> 20)));
        }
        let root = Node::parse(&bytes).map_err(|error| failed(path, error))?;
        Ok(Self { path, base: BaseDirectory::of(path), root })
    }

    /// The defaults, overridden by the file. Paths are resolved.
    pub(super) fn settings(&mut self) -> Result<Settings> {
        self.resolve_urls().map_err(|error| failed(self.path, error))?;
        let declared = views::take_section(&mut self.root);
        let mut settings = Settings::deserialize(&self.root).map_err(|error| failed(self.path, error))?;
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

    /// Turns the paths of sources, writable prefixes and tables into URLs. This is done in the tree, where an error knows its line.
    fn resolve_urls(&mut self) -> Result<(), FileError> {
        tables::resolve_urls(&mut self.root, &self.base)?;
        if let Some(writable) = self.root.get_mut("writable") {
            writable.replace_urls(&|url| self.base.writable_url(url)).map_err(|error| error.under("writable"))?;
        }
        let Some(sources) = self.root.get_mut("source") else { return Ok(()) };
        sources.replace_urls(&|url| self.base.source_url(url)).map_err(|error| error.under("source"))
    }

    fn section<T>(&self, name: &str, read: impl Fn(&Node) -> Result<T, FileError>) -> Result<Option<T>> {
        let section = self.root.get(name).map(|node| read(node).map_err(|error| error.at(node.line).under(name)));
        section.transpose().map_err(|error| failed(self.path, error))
    }
}

/// The `[tables]` and `[views]` of a configuration file, checked as at the start.
pub(crate) fn tables_in(file: &Path) -> Result<BTreeMap<String, String>> {
    let mut config = ConfigFile::read(file)?;
    tables::resolve_urls(&mut config.root, &config.base).map_err(|error| failed(file, error))?;
    let mut found = config.section("tables", |node| tables::deserialize(node))?.unwrap_or_default();
    views::add(config.root.get(views::SECTION), &mut found).map_err(|error| failed(file, error))?;
    tables::check(&found)?;
    Ok(found)
}

/// The `[[warm]]` of a configuration file, checked as at the start.
pub(crate) fn warm_rules_in(file: &Path) -> Result<Vec<WarmRule>> {
    let config = ConfigFile::read(file)?;
    let mut rules = config.section("warm", |node| warm::deserialize(node))?.unwrap_or_default();
    warm::resolve_urls(&mut rules, &config.base);
    Ok(rules)
}

/// The `[access]` of a configuration file, if it has that section, with its paths resolved as at the start.
pub(crate) fn access_in(file: &Path) -> Result<Option<AccessSettings>> {
    let config = ConfigFile::read(file)?;
    let mut access = config.section("access", |node| AccessSettings::deserialize(node))?;
    if let Some(access) = &mut access {
        config.base.resolve_access(access);
    }
    Ok(access)
}

fn failed(path: &Path, cause: impl Display) -> Error {
    Error::invalid(format!("settings: {}: {cause}", path.display()))
}
