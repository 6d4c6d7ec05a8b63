//! The other cluster members that a node remembers across a restart. They may know of deletes that this node has missed.
//!
//! The file `peers` holds one record, a list of node ids. The lock is held while the file is written, on a blocking thread.

use std::collections::BTreeSet;
use std::path::PathBuf;

use flightcache_proto::{Node, NodeState, Result};
use parking_lot::Mutex;

use crate::files;

pub(crate) struct Peers {
    path: Option<PathBuf>,
    ids: Mutex<BTreeSet<String>>,
}

impl Peers {
    /// Loads the remembered peers from `path`. A damaged file is treated as listing one unknown peer.
    pub(crate) fn open(path: Option<PathBuf>) -> Result<Self> {
        let stored = path.as_deref().filter(|path| path.exists()).map(files::read_record::<BTreeSet<String>>).transpose()?;
        let ids = stored.map(|record| record.map_or_else(|| ["unknown".to_owned()].into(), |(ids, _)| ids));
        Ok(Self { path, ids: ids.unwrap_or_default().into() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids.lock().is_empty()
    }

    /// Remembers the nodes in `others` as peers, except for draining nodes. Blocks on file I/O.
    ///
    /// If that leaves no node, the previously remembered peers are kept instead, again except for draining nodes.
    pub(crate) fn note(&self, others: &[Node]) -> Result<()> {
        let active = others.iter().filter(|node| node.state != NodeState::Draining);
        let mut ids: BTreeSet<String> = active.map(|node| node.id.clone()).collect();
        if ids.is_empty() {
            ids.clone_from(&self.ids.lock());
            ids.retain(|id| others.iter().all(|node| node.id != *id));
        }
        self.replace(ids)
    }

    /// Replaces the remembered peers with `ids`, and writes the file if they changed. Blocks on file I/O.
    pub(crate) fn replace(&self, ids: BTreeSet<String>) -> Result<()> {
        let mut stored = self.ids.lock();
        if let Some(path) = self.path.as_ref().filter(|_| *stored != ids) {
            files::write(path, &files::record(&ids)?)?;
        }
        *stored = ids;
        Ok(())
    }
}
