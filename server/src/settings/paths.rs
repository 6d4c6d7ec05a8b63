//! Paths in settings, and paths that stand for `file://` URLs.
//!
//! A relative path means the working directory. If that has no such file and the configuration file's directory has, a path from the
//! configuration file means that one.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use super::Settings;
use super::access::AccessSettings;
use super::masks::is_file_option;

/// The directory of the configuration file. The default, for flags and variables, has none.
#[derive(Default)]
pub(super) struct BaseDirectory(Option<PathBuf>);

impl BaseDirectory {
    /// Symbolic links are not followed: Kubernetes replaces their targets at each change of a mounted file.
    pub(super) fn of(config: &Path) -> Self {
        Self(std::path::absolute(config).ok().and_then(|config| config.parent().map(Path::to_owned)))
    }

    /// The file or directory that a path means. It may begin with `file://` or `~/`.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        self.resolve_by(path, Path::exists)
    }

    /// The path of a file that the server creates. Only its directory has to exist.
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

    /// Resolves the paths that have flags.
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

    /// The URL of a source that is given as a URL or as a directory. An error does not quote it.
    pub(super) fn source_url(&self, text: &str) -> Result<String, String> {
        self.prefix_url(text, "source")
    }

    /// The URL of a prefix that is given as a URL or as a directory. Errors call it a `kind`.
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

    /// The URL of a table that is given as the path of a file or a directory, or as a glob. A relative path has to exist up to its wildcards.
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

/// The text with its scheme in lower case, if it begins with a scheme.
pub(super) fn as_url(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
    is_scheme.then(|| format!("{}://{rest}", scheme.to_ascii_lowercase()))
}

/// Keys are taken literally everywhere, so nothing is percent-encoded. A URL has no `..`, so the file system resolves those.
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
