//! Serializes the commits to one dataset name.
//!
//! 1. The writer acquires a *claim*, an exclusive lock on the name, from the name's *arbiter*. The arbiter is the first
//!    member that responds promptly, in the name's rendezvous order.
//! 2. The writer merges the arbiter's manifest into its own, edits the result, and stores it.
//! 3. The writer sends the manifest to all members, and releases the claim once the arbiter has the manifest.
//!
//! As long as all nodes see the same members, exactly one of several concurrent `create`s wins, and writes are ordered
//! regardless of clock skew. Each side of a network partition has its own arbiter, and so has a node that the others have
//! set aside. Nothing else depends on claims, because
//! manifests merge.
//!
//! A commit runs in its own task, which outlives a cancelled caller. If a writer dies or panics, its claim expires.
//!
//! Tests: `server/scratch/tests/cluster/writes.rs`, `server/scratch/tests/cluster/faults.rs`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::action::Sickness;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Scratch;
use super::change::IfUnstored;
use super::protocol::Request;
use super::upload::Upload;
use crate::id::Id;
use crate::manifest::Manifest;
use crate::name::DatasetName;

/// Time after which the exclusive lock on a dataset's name expires if its writer has not released it.
const CLAIM_TIME: Duration = Duration::from_secs(15);
/// Maximum time that one `Claim` request waits for another writer to release the lock on a dataset's name.
const CLAIM_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of attempts to lock a dataset's name before a commit fails.
const CLAIM_ATTEMPTS: usize = 30;

/// The claims (exclusive locks on dataset names) that this node has granted to writers, each with its expiry time.
#[derive(Default)]
pub(super) struct Claims {
    granted: Mutex<HashMap<DatasetName, (Id, Instant)>>,
    released: Notify,
}

impl Claims {
    pub(super) async fn acquire(&self, name: &DatasetName, claim: Id) -> bool {
        let deadline = Instant::now() + CLAIM_WAIT;
        loop {
            let released = self.released.notified();
            if self.try_acquire(name, claim) {
                return true;
            }
            if timeout_at(deadline, released).await.is_err() {
                return false;
            }
        }
    }

    fn try_acquire(&self, name: &DatasetName, claim: Id) -> bool {
        let now = Instant::now();
        let mut granted = self.granted.lock();
        granted.retain(|_, (_, lapses_at)| now < *lapses_at);
        granted.entry(name.clone()).or_insert((claim, now + CLAIM_TIME)).0 == claim
    }

    pub(super) fn release(&self, name: &DatasetName, claim: Id) {
        self.granted.lock().retain(|of, (granted, _)| of != name || *granted != claim);
        self.released.notify_waiters();
    }
}

struct Edited<T> {
    result: T,
    /// Whether the edited manifest contains the uploaded part.
    has_added: bool,
    /// The nodes that must store the manifest before the commit is acknowledged.
    holders: BTreeSet<String>,
}

impl Scratch {
    /// Applies `edit` to the manifest of `name` while holding the cluster-wide lock on that name, and replicates the result to
    /// all nodes. The shards of `upload` are discarded unless the edit adds their part.
    pub(super) async fn commit<T: Send + 'static>(
        self: &Arc<Self>,
        name: DatasetName,
        mut upload: Option<Upload>,
        if_unstored: IfUnstored,
        edit: impl FnOnce(&Self, &mut Manifest) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let scratch = Arc::clone(self);
        let content = upload.as_ref().map(|upload| upload.content);
        let edit = move |scratch: &Self, manifest: &mut Manifest| {
            let expires_ms = manifest.expires_ms();
            let result = edit(scratch, manifest)?;
            let added = content.and_then(|content| manifest.part_with(content));
            // Usually only the nodes that hold the new data must store the new manifest. The nodes that hold the existing data
            // must store it too in two cases. First, the write added nothing, as when a retried append finds its data already
            // present. Second, the write extended the expiry of the whole dataset.
            let earlier = if added.is_none() || manifest.expires_ms() > expires_ms { &manifest.parts[..] } else { &[] };
            let members = scratch.responsive_members();
            let live = earlier.iter().flat_map(|part| &part.layout.shards).filter(|placement| members.can_serve(placement));
            let placements = live.chain(added.into_iter().flat_map(|part| &part.layout.shards));
            Ok(Edited {
                result,
                has_added: added.is_some(),
                holders: placements.map(|placement| placement.holder.clone()).collect(),
            })
        };
        let commit = async move {
            let claim = scratch.id_after(Id::default());
            let arbiter = scratch.claim(&name, claim).await?;
            // From here on, dropping the upload must not discard its shards. The manifest change may complete even if a runtime
            // shutdown drops this task.
            upload.iter_mut().for_each(Upload::keep);
            let edited = scratch.change(&name, if_unstored, edit).await;
            let unused = upload.take_if(|_| !edited.as_ref().is_ok_and(|edited| edited.has_added));
            let holders = edited.as_ref().map_or_default(|edited| edited.holders.clone());
            let replicated = scratch.replicate(&name, &holders, &arbiter, claim).await;
            if let Some(unused) = unused {
                unused.discard().await;
            }
            edited.and_then(|edited| replicated.map(|()| edited.result))
        };
        tokio::spawn(commit).await.map_err(|e| Error::internal(format!("committing a scratch dataset: {e}")))?
    }

    /// Locks `name` at the node that serializes its commits, merges that node's manifest into the local manifest, and returns
    /// that node's id.
    async fn claim(self: &Arc<Self>, name: &DatasetName, claim: Id) -> Result<String> {
        let mut arbiters: Vec<String> = self.members().ids().map(str::to_owned).collect();
        arbiters.sort_by_key(|node| xxh3_64_with_seed(node.as_bytes(), name.stable_hash() as u64));
        for arbiter in arbiters {
            match self.if_prompt(&arbiter, Sickness::is_lag, self.claim_at(&arbiter, name, claim)).await {
                Ok(true) => return Ok(arbiter),
                Ok(false) => break,
                Err(error) => tracing::debug!(%error, "trying the next arbiter of a scratch dataset"),
            }
        }
        Err(name.error(ErrorKind::ResourceExhausted, "too many writers commit to it at once; nothing was changed"))
    }

    async fn claim_at(self: &Arc<Self>, arbiter: &str, name: &DatasetName, claim: Id) -> Result<bool> {
        for _ in 0..CLAIM_ATTEMPTS {
            if let Some(digest) = self.call::<Option<u64>>(arbiter, Request::Claim { name: name.clone(), claim }).await? {
                if digest != self.names.digest(name).unwrap_or_default()
                    && let Err(error) = self.fetch_manifest(arbiter, name).await
                {
                    _ = self.call::<()>(arbiter, Request::Release { name: name.clone(), claim }).await;
                    return Err(error);
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Starts to send the manifest to `node`. A slow node still receives it after the commit has stopped waiting. The task ends
    /// with the call's timeout.
    fn send_manifest_in_task(self: &Arc<Self>, node: &str, name: &DatasetName) -> impl Future<Output = Result<()>> + use<> {
        let scratch = Arc::clone(self);
        let node = node.to_owned();
        let name = name.clone();
        let task = tokio::spawn(async move { scratch.send_manifest(&node, &name).await });
        async { task.await.map_err(|e| Error::internal(format!("sending a manifest: {e}")))? }
    }

    /// Sends the manifest to all members and releases the lock on `name`. Fails if one of `holders` may not have stored the
    /// manifest.
    async fn replicate(self: &Arc<Self>, name: &DatasetName, holders: &BTreeSet<String>, arbiter: &str, claim: Id) -> Result<()> {
        let mut nodes = holders.clone();
        nodes.extend(self.members().ids().chain([arbiter]).map(str::to_owned));
        let send = |node: String| async move {
            let sent = if node == arbiter || holders.contains(&node) {
                self.send_manifest(&node, name).await
            } else {
                self.if_prompt(&node, Sickness::is_lag, self.send_manifest_in_task(&node, name)).await
            };
            if node == arbiter {
                _ = self.call::<()>(arbiter, Request::Release { name: name.clone(), claim }).await;
            }
            sent.err().filter(|_| holders.contains(&node))
        };
        let Some(error) = join_all(nodes.into_iter().map(send)).await.into_iter().flatten().next() else { return Ok(()) };
        Err(name.error(ErrorKind::Unavailable, format!("a holder failed during the commit, so the put may be visible: {error}")))
    }
}
