//! Paths in settings, and paths that stand for `file://` URLs.
//!
//! A relative path is resolved against the working directory. A path from the configuration file is resolved against that file's
//! directory instead, if it exists only there.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use super::Settings;
use super::access::AccessSettings;
use super::masks::is_file_option;

/// The directory of the configuration file, for resolving relative paths. The default value has no directory, and is used for
/// flags and variables.
#[derive(Default)]
pub(super) struct BaseDirectory(Option<PathBuf>);

impl BaseDirectory {
    /// Returns the directory of `config` without following symbolic links, whose targets Kubernetes replaces whenever a mounted
    /// file changes.
    pub(super) fn of(config: &Path) -> Self {
        Self(std::path::absolute(config).ok().and_then(|config| config.parent().map(Path::to_owned)))
    }

    /// Resolves the path of a file or directory. It may begin with `file://` or `~/`.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        self.resolve_by(path, Path::exists)
    }

    /// Resolves the path of a file that the server will create. Only its directory has to exist.
    fn resolve_created(&self, path: &Path) -> PathBuf {
        self.resolve_by(path, |path| path.parent().is_some_and(|parent| parent.as_os_str().is_empty() || parent.exists()))
    }

    fn resolve_by(&self, path: &Path, exists: fn(&Path) -> bool) -> PathBuf {
        if let Some((scheme, rest)) = path.to_str().and_then(|text| text.split_once("://"))
            && matches!(scheme, "file" | "unix" | "grpc+unix")
            && rest.starts_with('/')
        {
            return rest.into();
        }
        if path.is_absolute() || path.as_os_str().is_empty() || exists(path) {
            return path.to_owned();
        }
        if let Ok(rest) = path.strip_prefix("~")
            && let Some(home) = std::env::home_dir()
        {
            return home.join(rest);
        }
        let beside = self.0.as_ref().map(|directory| directory.join(path).components().collect::<PathBuf>());
        beside.filter(|beside| exists(beside)).unwrap_or_else(|| path.to_owned())
    }

    /// Resolves the path settings that can also be given as command-line flags.
    pub(super) fn resolve_settings(&self, settings: &mut Settings) {
        let optional = [&mut settings.data_directory, &mut settings.sql_spill_directory, &mut settings.otlp_ca];
        for path in optional.into_iter().flatten().chain(&mut settings.disk) {
            *path = self.resolve(path);
        }
        for path in [&mut settings.record, &mut settings.listen_unix].into_iter().flatten() {
            *path = self.resolve_created(path);
        }
    }

    pub(super) fn resolve_access(&self, access: &mut AccessSettings) {
        for path in [&mut access.certificate, &mut access.key, &mut access.ca, &mut access.cluster_secret].into_iter().flatten() {
            *path = self.resolve(path);
        }
    }

    /// Resolves the options of a source that name files.
    pub(super) fn resolve_options(&self, options: &mut BTreeMap<String, String>) {
        for (_, value) in options.iter_mut().filter(|(key, _)| is_file_option(key)) {
            if let Ok(resolved) = self.resolve(Path::new(value)).into_os_string().into_string() {
                *value = resolved;
            }
        }
    }

    /// Converts a source, given as a URL or a directory, to a URL. Errors never quote `text`.
    pub(super) fn source_url(&self, text: &str) -> Result<String, String> {
        self.prefix_url(text, "source")
    }

    /// Converts a prefix, given as a URL or a directory, to a URL. `kind` is what error messages call the prefix.
    pub(super) fn prefix_url(&self, text: &str, kind: &str) -> Result<String, String> {
        let text = text.trim();
        if let Some(url) = as_url(text) {
            let rest = url.split_once("://").map_or("", |(_, rest)| rest);
            let user = rest.split('/').next().and_then(|authority| authority.rsplit_once('@'));
            if rest.contains("://") {
                return Err(format!("these are several URLs: give each as a {kind} of its own"));
            }
            if rest.contains('?') || user.is_some_and(|(user, _)| user.contains(':')) {
                return Err(format!("a {kind}'s URL has no password, query or wildcard: credentials go into a source's options"));
            }
            return Ok(url);
        }
        let path = self.resolve(Path::new(text));
        if path.is_file() {
            return Err(format!("this is a file, and a {kind} is a directory: name the directory that has it"));
        }
        if !path.is_absolute() && !path.is_dir() {
            return Err("this is neither a URL such as s3://bucket/prefix/ nor an existing directory".to_owned());
        }
        file_url(&path, true)
    }

    /// Converts a table's file path, directory or glob to a URL. Returns `None` for a relative path whose part before the
    /// wildcards does not exist.
    pub(super) fn table_url(&self, text: &str) -> Option<String> {
        let wildcard = text.find(['*', '?', '[', '{']);
        let literal_end = wildcard.map_or(text.len(), |wildcard| text[..wildcard].rfind('/').map_or(0, |slash| slash + 1));
        let (literal, glob) = text.split_at(literal_end);
        let path = self.resolve(Path::new(literal));
        if !path.is_absolute() && !path.exists() {
            return None;
        }
        file_url(&path, literal.ends_with('/') || path.is_dir()).ok().map(|url| url + glob)
    }
}

/// Returns `text` with its scheme in lower case, or `None` if it has no scheme.
pub(super) fn as_url(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
    is_scheme.then(|| format!("{}://{rest}", scheme.to_ascii_lowercase()))
}

/// Converts a path to a `file://` URL. Nothing is percent-encoded, because object keys are always literal. Any `..` is resolved
/// on the file system, since URLs may not contain it.
fn file_url(path: &Path, is_directory: bool) -> Result<String, String> {
    let mut resolved = PathBuf::new();
    for component in std::path::absolute(path).map_err(|error| error.to_string())?.components() {
        resolved.push(component);
        if component == Component::ParentDir {
            resolved = resolved.canonicalize().map_err(|error| error.to_string())?;
        }
    }
    let text = resolved.to_str().ok_or("the path is not UTF-8")?;
    let slash = if is_directory && !text.ends_with('/') { "/" } else { "" };
    Ok(format!("file://{text}{slash}"))
}
