//! Reads and lists the files of a `file://` source. `write.rs` writes and deletes them.
//!
//! A symbolic link that leads out of the source is treated as missing: its target is neither listed nor read, and no response
//! reveals whether the target exists. If permissions depend on paths, no symbolic link is followed at all. The names of
//! such links are reported separately, so that the readers of a table can be warned.

mod write;

use std::fmt;
use std::io::ErrorKind as IoErrorKind;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use flightcache_proto::listing::{EntryKind, ListEntry};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use tokio::task::spawn_blocking;

pub(super) use self::write::{STAGED_PREFIX, StagedFile};

/// Maximum number of files whose metadata a listing reads concurrently.
const FILES_AT_A_TIME: usize = 16;
/// Maximum number of entries in a listing of one directory. A file system has no pagination, so all entries are in memory at
/// once.
const MAX_LEVEL_ENTRIES: usize = 200_000;

/// An object store over the local file system that exposes only the contents of one directory.
#[derive(Clone, Debug)]
pub(super) struct LocalFiles {
    files: LocalFileSystem,
    root: Arc<SourceDirectory>,
}

#[derive(Debug)]
struct SourceDirectory {
    /// The directory's path as configured, with symbolic links unresolved.
    path: PathBuf,
    /// The directory's path with symbolic links resolved.
    resolved: PathBuf,
    /// Whether symbolic links that stay within the directory are followed.
    follows_links: bool,
}

/// The direct children of a directory.
#[derive(Default)]
struct Entries {
    files: Vec<PathBuf>,
    directories: Vec<PathBuf>,
    /// The symbolic links that are not followed.
    skipped_links: Vec<PathBuf>,
}

impl LocalFiles {
    /// Creates a store for the directory at `path`, which must exist.
    pub(super) fn new(path: &FilePath, follows_links: bool) -> std::io::Result<Self> {
        let root = SourceDirectory { path: path.to_owned(), resolved: std::fs::canonicalize(path)?, follows_links };
        Ok(Self { files: LocalFileSystem::new(), root: Arc::new(root) })
    }

    /// Recursively lists the files under the entries of `directory` whose names start with `name`.
    pub(super) fn list_beginning(&self, directory: &Path, name: &str) -> BoxStream<'static, Result<ObjectMeta>> {
        let locations = self.walk(directory, name).map_ok(|entries| futures::stream::iter(entries.files).map(location_of));
        self.metas(locations.try_flatten())
    }

    /// Yields the URLs of the symbolic links that [`Self::list_beginning`] skips, first for `directory` and then for each of
    /// its subdirectories.
    pub(super) fn skipped_links(&self, directory: &Path, name: &str) -> BoxStream<'static, Result<Vec<String>>> {
        let urls = |entries: Entries| entries.skipped_links.iter().map(|link| format!("file://{}", link.display())).collect();
        self.walk(directory, name).map_ok(urls).boxed()
    }

    /// Yields the entries of `directory` whose names start with `name`, and then the entries of each directory below those.
    fn walk(&self, directory: &Path, name: &str) -> impl Stream<Item = Result<Entries>> + Send + use<> {
        let root = Arc::clone(&self.root);
        let directories = vec![(file_path(directory), name.to_owned())];
        futures::stream::try_unfold(directories, move |mut directories| {
            let root = Arc::clone(&root);
            async move {
                let Some((directory, name)) = directories.pop() else { return Ok::<_, Error>(None) };
                let entries = spawn_blocking(move || root.entries(&directory, &name, usize::MAX)).await??;
                directories.extend(entries.directories.iter().map(|directory| (directory.clone(), String::new())));
                Ok(Some((entries, directories)))
            }
        })
    }

    fn metas(&self, locations: impl Stream<Item = Result<Path>> + Send + 'static) -> BoxStream<'static, Result<ObjectMeta>> {
        let files = self.files.clone();
        let locations = locations.try_filter(|location| std::future::ready(!location.filename().is_some_and(is_unfinished)));
        let metas = locations.map_ok(move |location| {
            let files = files.clone();
            async move {
                match files.head(&location).await {
                    Ok(meta) => Ok(Some(meta)),
                    // Skip a file that was deleted in the meantime, or whose name is not a valid object key.
                    Err(Error::NotFound { .. } | Error::InvalidPath { .. }) => Ok(None),
                    Err(error) => Err(error),
                }
            }
        });
        metas.try_buffer_unordered(FILES_AT_A_TIME).try_filter_map(|meta| std::future::ready(Ok(meta))).boxed()
    }

    /// Lists the direct children of `directory`, and the directory itself if it exists.
    pub(super) async fn level(&self, directory: &Path) -> Result<Vec<ListEntry>> {
        let root = Arc::clone(&self.root);
        let directory = file_path(directory);
        spawn_blocking(move || root.level(directory)).await?
    }
}

impl SourceDirectory {
    /// Returns the canonical form of `path`, or `None` if the path does not exist or goes through a link that may not be
    /// followed.
    fn resolve(&self, path: &FilePath) -> Option<PathBuf> {
        let resolved = std::fs::canonicalize(path).ok()?;
        let is_here = if self.follows_links {
            resolved.starts_with(&self.resolved)
        } else {
            resolved == self.resolved.join(path.strip_prefix(&self.path).ok()?)
        };
        is_here.then_some(resolved)
    }

    fn level(&self, directory: PathBuf) -> Result<Vec<ListEntry>> {
        let Entries { files, mut directories, .. } = self.entries(&directory, "", MAX_LEVEL_ENTRIES)?;
        if self.resolve(&directory).is_some_and(|resolved| resolved.is_dir()) {
            directories.push(directory);
        }
        let url = |path: &FilePath| format!("file://{}", path.to_string_lossy().trim_end_matches('/'));
        let prefixes = directories.iter().map(|path| ListEntry::new(EntryKind::Prefix, format!("{}/", url(path))));
        let objects = files.iter().filter_map(|path| {
            // The file may be gone by now.
            let metadata = std::fs::metadata(path).ok()?;
            let modified = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            Some(ListEntry {
                size_bytes: Some(metadata.len()),
                modified_ms: modified.map(|since| since.as_millis() as i64),
                ..ListEntry::new(EntryKind::Object, url(path))
            })
        });
        Ok(prefixes.chain(objects).collect())
    }

    /// Returns the entries of `directory` whose names start with `name`. Fails if there are more than `max` files and directories.
    fn entries(&self, directory: &FilePath, name: &str, max: usize) -> Result<Entries> {
        let mut found = Entries::default();
        let failed = |e| Error::Generic { store: "file", source: format!("{}: {e}", directory.display()).into() };
        if self.resolve(directory).is_none() {
            return Ok(found);
        }
        let entries = match std::fs::read_dir(directory) {
            Err(error) if matches!(error.kind(), IoErrorKind::NotFound | IoErrorKind::NotADirectory) => {
                return Ok(found);
            }
            entries => entries.map_err(failed)?,
        };
        for entry in entries {
            let entry = entry.map_err(failed)?;
            if !entry.file_name().as_encoded_bytes().starts_with(name.as_bytes()) {
                continue;
            }
            let path = entry.path();
            let kind = entry.file_type().map_err(failed)?;
            // Check a symbolic link before anything below inspects its target.
            if kind.is_symlink() && !self.leads_on(directory, &path) {
                found.skipped_links.push(path);
            } else if kind.is_dir() || kind.is_symlink() && path.is_dir() {
                found.directories.push(path);
            } else if kind.is_file() || path.is_file() {
                found.files.push(path);
            }
            if found.files.len() + found.directories.len() > max {
                let source = format!("more than {max} entries in one directory; list some of them with a glob").into();
                return Err(Error::NotSupported { source });
            }
        }
        Ok(found)
    }

    /// Returns whether `link` may be followed: its target must be in the source, and must not be `directory` or one of its
    /// ancestors.
    fn leads_on(&self, directory: &FilePath, link: &FilePath) -> bool {
        let leads_back =
            |target: &PathBuf| directory.ancestors().any(|above| std::fs::canonicalize(above).ok().as_ref() == Some(target));
        self.resolve(link).is_some_and(|target| !leads_back(&target))
    }
}

/// Returns whether a writer that uses `object_store`, such as `deltalake`, has yet to rename the file with this name.
///
/// `object_store` writes `NAME` as the staging file `NAME#1`, and refuses to read files with such names.
/// A name without an extension, such as `part#1`, may be a user's data file. It causes an error, so that no rows go missing.
fn is_unfinished(name: &str) -> bool {
    name.split_once('#').is_some_and(|(target, number)| {
        (target.contains('.') || target.starts_with('_')) && !number.is_empty() && number.bytes().all(|it| it.is_ascii_digit())
    })
}

fn location_of(file: PathBuf) -> Result<Path> {
    Ok(Path::from_absolute_path(file)?)
}

fn file_path(location: &Path) -> PathBuf {
    PathBuf::from(format!("/{location}"))
}

/// Returns the error for a write operation, which this store does not implement. Writes go through `write.rs` instead.
fn unused<T>(operation: &str) -> Result<T> {
    Err(Error::NotImplemented { operation: operation.to_owned(), implementer: "LocalFiles".to_owned() })
}

impl fmt::Display for LocalFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LocalFiles({})", self.root.path.display())
    }
}

#[async_trait]
impl ObjectStore for LocalFiles {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let (root, path) = (Arc::clone(&self.root), file_path(location));
        if spawn_blocking(move || root.resolve(&path).is_some_and(|file| file.is_file())).await? {
            return self.files.get_opts(location, options).await;
        }
        Err(Error::NotFound { path: location.to_string(), source: "no such file".into() })
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_beginning(prefix.unwrap_or(&Path::default()), "")
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let (root, directory) = (Arc::clone(&self.root), file_path(prefix.unwrap_or(&Path::default())));
        let Entries { files, directories, .. } =
            spawn_blocking(move || root.entries(&directory, "", MAX_LEVEL_ENTRIES)).await??;
        Ok(ListResult {
            objects: self.metas(futures::stream::iter(files.into_iter().map(location_of))).try_collect().await?,
            common_prefixes: directories.into_iter().map(location_of).collect::<Result<_>>()?,
        })
    }

    async fn put_opts(&self, _: &Path, _: PutPayload, _: PutOptions) -> Result<PutResult> {
        unused("put")
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unused("put")
    }

    fn delete_stream(&self, _: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        futures::stream::once(async { unused("delete") }).boxed()
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unused("copy")
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    /// Creates a source in `lake/`, and files in `beyond/` that the source must not reveal.
    fn files(follows_links: bool) -> (TempDir, LocalFiles) {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["lake/a/one", "lake/b/two", "beyond/three"] {
            std::fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            std::fs::write(path(name), "rows").unwrap();
        }
        for (link, target) in [
            ("lake/out", "../beyond"),
            ("lake/a/out", "../../beyond/three"),
            ("lake/a/broken", "../../beyond/nothing"),
            ("lake/a/within", "../b"),
            ("lake/b/within", "two"),
            ("lake/b/back", ".."),
            ("lake/b/round", "../a"),
        ] {
            symlink(target, path(link)).unwrap();
        }
        let files = LocalFiles::new(&path("lake"), follows_links).unwrap();
        (directory, files)
    }

    fn location(directory: &TempDir, name: &str) -> Path {
        Path::from_absolute_path(directory.path().join("lake").join(name)).unwrap()
    }

    #[tokio::test]
    async fn listings_leave_out_what_links_lead_away_to() {
        let everywhere = ["a/one", "a/within/two", "a/within/within", "b/round/one", "b/two", "b/within"];
        for (follows_links, prefix, expected) in [
            (false, "", &["a/one", "b/two"][..]),
            (true, "", &everywhere),
            (false, "a/within", &[]),
            (true, "a/within", &["a/within/two", "a/within/within"]),
            (true, "out", &[]),
            (true, "a/one", &[]),
            (true, "nothing", &[]),
        ] {
            let (directory, files) = files(follows_links);
            let listed: Vec<ObjectMeta> = files.list(Some(&location(&directory, prefix))).try_collect().await.unwrap();
            let mut listed: Vec<_> = listed.into_iter().map(|meta| meta.location).collect();
            listed.sort_unstable();
            let expected: Vec<_> = expected.iter().map(|name| location(&directory, name)).collect();
            assert_eq!(listed, expected, "{prefix:?}, {follows_links}");
        }
    }

    #[tokio::test]
    async fn listings_skip_the_unfinished_files_of_other_writers() {
        let (directory, files) = files(false);
        let create = |name: &str| std::fs::write(directory.path().join("lake/a").join(name), "rows").unwrap();
        ["2.json#1", "part.parquet#12", "_last_checkpoint#1", "part#1.parquet"].into_iter().for_each(create);
        let folder = location(&directory, "a");
        let recursive: Vec<ObjectMeta> = files.list(Some(&folder)).try_collect().await.unwrap();
        for listed in [recursive, files.list_with_delimiter(Some(&folder)).await.unwrap().objects] {
            let mut names: Vec<_> = listed.iter().filter_map(|meta| meta.location.filename()).collect();
            names.sort_unstable();
            assert_eq!(names, ["one", "part#1.parquet"]);
        }
        create("part#1");
        assert!(files.list_with_delimiter(Some(&folder)).await.is_err());
    }

    #[tokio::test]
    async fn what_links_lead_away_to_is_not_there() {
        for follows_links in [false, true] {
            let (directory, files) = files(follows_links);
            let read = async |name| files.get(&location(&directory, name)).await.map(drop);
            read("a/one").await.unwrap();
            assert_eq!(read("a/within/two").await.is_ok(), follows_links);
            for name in ["out", "out/three", "out/nothing", "a/out", "a/broken", "a/nothing", "a"] {
                let error = read(name).await.unwrap_err();
                assert!(matches!(error, Error::NotFound { .. }), "{name}: {error}");
            }
        }
    }
}
