//! Writes to an object store. The effect depends on the write mode, and on whether the URL names an object or a prefix:
//!
//! | mode | an object's URL | a prefix |
//! |---|---|---|
//! | replace | overwrites it | refused |
//! | create | has to be new | has to be empty; gets `part-0.parquet`, so that one of two racing puts fails |
//! | append | refused | gets an object named by the token, or by the time and a random number |

use std::sync::Arc;

use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_object::{Freshness, IfExists, ObjectRef, Upload, hive_directories};
use flightcache_proto::write::{PutMode, PutRequest, Written};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use futures::TryStreamExt as _;
use futures::future::try_join;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::append::ExistingTable;
use crate::fill::Change;
use crate::layout::WriteLayout;
use crate::pipeline::Sink;
use crate::spool::Spool;
use crate::targets::Targets;
use crate::{Batches, COMMIT_LOCKS, PutCall, TableWriter, about, as_directory, unwritten};

/// Maximum number of keys that are listed to check whether a prefix has data. Directory markers may come first.
const PROBED_KEYS: usize = 100;
/// File extensions of formats other than Parquet. A put refuses such an object name, because other engines choose the format by
/// the extension.
pub const OTHER_EXTENSIONS: [&str; 13] =
    ["csv", "tsv", "txt", "json", "jsonl", "ndjson", "arrow", "feather", "avro", "orc", "xlsx", "gz", "zst"];

/// The object that a put writes.
pub(super) struct Target {
    pub(super) object: ObjectRef,
    pub(super) if_exists: IfExists,
    pub(super) layout: Arc<WriteLayout>,
    /// Set to the target prefix if this is an append and no table exists there yet. A concurrent write may create a table there
    /// before this write commits.
    pub(super) new_table: Option<String>,
}

struct StoreSink {
    upload: Upload,
    /// The copy of the sent bytes, or `None` once the object has turned out too large for the caches.
    spool: Option<Spool>,
}

impl Sink for StoreSink {
    async fn send(&mut self, bytes: Bytes) -> Result<()> {
        if let Some(spool) = self.spool.take() {
            self.spool = spool.push(bytes.clone()).await;
        }
        self.upload.write(bytes).await
    }
}

impl TableWriter {
    pub(super) async fn put_in_store(
        &self,
        url: &str,
        call: &PutCall,
        layout: WriteLayout,
        batches: Batches,
        change: &mut Option<Change>,
    ) -> Result<Written> {
        let target = call.unless_cancelled(Box::pin(self.targets.target(url, call, layout))).await.map_err(unwritten)?;
        self.write_object(url, call, &target, batches, change).await
    }

    pub(super) async fn write_object(
        &self,
        url: &str,
        call: &PutCall,
        target: &Target,
        mut batches: Batches,
        change: &mut Option<Change>,
    ) -> Result<Written> {
        let object = &target.object;
        if target.if_exists != IfExists::Overwrite
            && let Some(head) = call.unless_cancelled(object.head()).await.map_err(unwritten)?
        {
            let duplicate = exists(url, call, object, head.version.as_ref())?;
            // This is a retry of a write that already committed. Report the change anyway, because the first attempt may have
            // ended before it notified the other nodes.
            *change = Some(Change::new(object.url(), duplicate.version.clone()));
            while call.unless_cancelled(batches.try_next()).await?.is_some() {}
            return Ok(duplicate);
        }
        let upload =
            Upload::begin(object.clone(), target.if_exists, Arc::clone(&self.budget.upload_bytes)).await.map_err(unwritten)?;
        let mut sink = StoreSink { upload, spool: Some(self.filler.spool()) };
        let written = Box::pin(self.upload(url, call, target, batches, &mut sink, change)).await;
        sink.upload.close().await;
        written
    }

    async fn upload(
        &self,
        url: &str,
        call: &PutCall,
        target: &Target,
        batches: Batches,
        sink: &mut StoreSink,
        change: &mut Option<Change>,
    ) -> Result<Written> {
        let Target { object, if_exists, layout, new_table } = target;
        let (rows, bytes) = self.budget.encode(call, layout, batches, sink).await?;
        let last_check = async {
            sink.upload.flush().await?;
            if new_table.is_none() && *if_exists == IfExists::Overwrite {
                return Ok(None);
            }
            let contested = new_table.as_deref().unwrap_or(object.url());
            let lock = self.commit_locks[xxh3_64(contested.as_bytes()) as usize % COMMIT_LOCKS].lock().await;
            if let Some(directory) = new_table
                && let Some(table) = self.targets.current_table(directory).await?
            {
                layout.check_fits(&table).map_err(|error| about(url, &error))?;
            }
            Ok(Some(lock))
        };
        let _lock = call.unless_cancelled(last_check).await.map_err(unwritten)?;
        let committed = sink.upload.commit().await;
        let written = match committed {
            Ok(version) => {
                let version = version.map(|version| version.to_string());
                Written { url: object.url().to_owned(), version, rows, bytes, ..Written::default() }
            }
            Err(error) if error.kind == ErrorKind::Changed && *if_exists != IfExists::Overwrite => {
                sink.spool = None;
                exists(url, call, object, object.head().await?.and_then(|head| head.version).as_ref())?
            }
            Err(error) => {
                *change = (error.kind == ErrorKind::Unavailable).then(|| Change::new(object.url(), None));
                return Err(error);
            }
        };
        *change = Some(Change { spool: sink.spool.take(), ..Change::new(object.url(), written.version.clone()) });
        Ok(written)
    }
}

impl Targets {
    /// Runs all checks that need no rows, and returns the object to write.
    async fn target(&self, url: &str, call: &PutCall, mut layout: WriteLayout) -> Result<Target> {
        let request = &call.request;
        let refused = |cause: &str| Error::invalid(format!("{url}: {cause}"));
        check_options(url, request)?;
        let directory = as_directory(url);
        let ((), has_data) = try_join(self.check_outside_tables(url), self.has_data(&directory)).await?;
        let is_prefix = url.ends_with('/') || has_data;
        let mut extensions =
            url.rsplit('/').next().unwrap_or_default().split('.').skip(1).map(str::to_ascii_lowercase).collect::<Vec<_>>();
        let extension = extensions.pop().unwrap_or_default();
        // The last extension may name a codec, as in `a.parquet.zst`.
        let names_codec = extensions.last().is_some_and(|before| before == "parquet") && matches!(&*extension, "gz" | "zst");
        if !is_prefix && !names_codec && OTHER_EXTENSIONS.contains(&&*extension) {
            return Err(refused(&format!("only Parquet is written, and the name ends in .{extension}; end it in .parquet")));
        }
        let object = match request.mode {
            PutMode::Replace if is_prefix => {
                return Err(refused(
                    "a prefix cannot be replaced; name one object, or use mode append, after a recursive delete if need be",
                ));
            }
            PutMode::Create if has_data => return Err(Error::invalid(format!("{directory} already exists"))),
            PutMode::Create if is_prefix => self.object(&format!("{directory}part-0.parquet"))?,
            PutMode::Replace | PutMode::Create => self.object(url)?,
            PutMode::Append => {
                if !is_prefix && extension == "parquet" {
                    return Err(refused("one object cannot be appended to; append to a prefix, which ends in /"));
                }
                self.object(&format!("{directory}{}", appended_name(request.token.as_deref())))?
            }
        };
        let if_exists = match request.mode {
            PutMode::Append => if_appended_exists(&object, request),
            PutMode::Replace if object.source().freshness() != Freshness::Immutable => IfExists::Overwrite,
            PutMode::Replace | PutMode::Create => IfExists::Fail,
        };
        let stated: Vec<_> = hive_directories(object.path_in_source()).collect();
        if object.url() != url {
            self.check_not_hidden(&directory).await?;
            layout = layout.in_partition(&stated).map_err(|error| about(url, &error))?;
        }
        let mut new_table = None;
        if request.mode == PutMode::Append {
            let mut table = self.current_table(&directory).await?;
            if table.is_none() {
                table = self.other_partitions(&directory, object.source().root(), &call.caller).await?;
                new_table = Some(directory.clone());
            }
            if let Some(table) = table {
                let names: Vec<String> = stated.iter().map(|(name, _)| name.to_lowercase()).collect();
                let partitions: Vec<String> = table.partitions.iter().map(|name| name.to_lowercase()).collect();
                if names.iter().any(|name| !partitions.contains(name)) || partitions.iter().any(|name| !names.contains(name)) {
                    let path = table.partitions.join("=VALUE/");
                    return Err(refused(&format!("the table is partitioned; append to one of its directories {path}=VALUE/")));
                }
                layout = layout.appended_to(&table).map_err(|error| about(url, &error))?;
            }
        }
        Ok(Target { object, if_exists, layout: Arc::new(layout), new_table })
    }

    /// Returns the existing table to which the partition `directory` belongs. For `t/year=2031/month=1/`, that is the table at
    /// `t/*=*/`. Returns `None` if the caller may neither read nor write that table.
    pub(super) async fn other_partitions(&self, directory: &str, root: &str, caller: &Caller) -> Result<Option<ExistingTable>> {
        let mut parent = directory;
        for segment in directory[root.len()..].split_inclusive('/').rev().take_while(|segment| segment.contains('=')) {
            parent = &parent[..parent.len() - segment.len()];
        }
        if parent == directory || !caller.may_write(parent) && !caller.may_read(parent) {
            return Ok(None);
        }
        self.existing_table(&format!("{parent}*=*/"), parent).await
    }

    /// Fails if an object has the directory's name, since readers who omit the trailing slash would get that object instead.
    pub(super) async fn check_not_hidden(&self, directory: &str) -> Result<()> {
        let Ok(object) = self.object(directory.trim_end_matches('/')) else { return Ok(()) };
        match object.head().await {
            Ok(Some(head)) if head.size > 0 => Err(Error::invalid(format!(
                "{directory}: an object of this name already exists, and no rows can be added to it; use a prefix of another name"
            ))),
            // Ignore a denied request, because the store credentials may cover only the contents of the directory.
            Err(error) if error.kind != ErrorKind::Denied => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the table in a directory from a new listing, regardless of its source's freshness.
    pub(super) async fn current_table(&self, directory: &str) -> Result<Option<ExistingTable>> {
        self.engine.tables().invalidate(directory);
        self.existing_table(directory, directory).await
    }

    pub(super) async fn has_data(&self, directory: &str) -> Result<bool> {
        Ok(self.engine.sources().objects_below(directory, PROBED_KEYS).await?.iter().any(|(_, size)| *size > 0))
    }

    /// Returns the object at a URL without checking rights. The caller must have checked them.
    pub(super) fn object(&self, url: &str) -> Result<ObjectRef> {
        self.engine.sources().object(url, &Caller::everybody())
    }
}

pub(super) fn check_options(url: &str, request: &PutRequest) -> Result<()> {
    let cause = match request {
        PutRequest { ttl: Some(_), .. } => "a ttl is for scratch:// datasets only; in a store, use its lifecycle rules",
        PutRequest { redundancy: Some(_), .. } => "redundancy is for scratch:// datasets only",
        _ => return Ok(()),
    };
    Err(Error::invalid(format!("{url}: {cause}")))
}

/// Returns what an append should do if its target object already exists. An append without an idempotency token uses a unique
/// object name, and so needs no check.
pub(super) fn if_appended_exists(object: &ObjectRef, request: &PutRequest) -> IfExists {
    match request.token {
        None => IfExists::Overwrite,
        Some(_) if object.source().freshness() == Freshness::Immutable => IfExists::Fail,
        Some(_) => IfExists::PreferToFail,
    }
}

/// Returns the result of a put whose object already exists: a duplicate for an append, and an error for the other modes.
fn exists(url: &str, call: &PutCall, object: &ObjectRef, version: Option<&Version>) -> Result<Written> {
    match call.request.mode {
        PutMode::Append => Ok(Written {
            url: object.url().to_owned(),
            version: version.map(ToString::to_string),
            duplicate: true,
            ..Written::default()
        }),
        PutMode::Create => Err(Error::invalid(format!("{url} already exists"))),
        PutMode::Replace => {
            Err(Error::new(ErrorKind::Denied, format!("{url} already exists in an immutable source, and cannot be overwritten")))
        }
    }
}

/// Returns the object name for an append. The mapping from idempotency token to name must never change, because a retry after
/// an upgrade has to find the same object.
pub(super) fn appended_name(token: Option<&str>) -> String {
    match token {
        Some(token) => format!("part-t{:032x}.parquet", xxh3_128(token.as_bytes())),
        None => format!("part-{}-{:016x}.parquet", chrono::Utc::now().format("%Y%m%dT%H%M%S%6f"), rand::random::<u64>()),
    }
}
