//! Having other servers load what is theirs to have.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, NodeState, ObjectId, Part, PeerRequestKind, Result, ScanStats, Slot, SlotMap};
use futures::StreamExt as _;
use tokio::time::timeout;

use super::moved;
use super::pull::ticket;
use crate::plan::PackedFooter;
use crate::store::{ChunkKey, RowGroupRef, Store};

/// How long loading a row group may take elsewhere: it may wait for memory, and for who has it.
const WARM_PATIENCE: Duration = Duration::from_mins(1);
/// Row groups handed over at a time.
const HANDED_OVER_AT_A_TIME: usize = 4;
/// How long, in ms, it is waited time and again for an owner to know that it is one: as long as a busy machine takes.
const NOT_YET: [u64; 6] = [100, 200, 400, 800, 1_600, 3_200];

impl Store {
    /// Has the preferred owner of a row group load columns of it, and counts what that took. *Moved* where that is this server, or the
    /// owner does not know yet that it is.
    pub(crate) async fn warm_at_owner(&self, group: &RowGroupRef, columns: &[usize]) -> Result<()> {
        let (slot, map) = (group.slot(), self.cluster.slot_map());
        let owner = map.owner(slot);
        if map.nodes().len() < 2 || owner.id == self.cluster.node_id() {
            return Err(moved(slot, &map));
        }
        let ticket = ticket(group, columns, PeerRequestKind::Warm, map.epoch());
        let ticket = ticket.ok_or_else(|| Error::new(ErrorKind::Unsupported, "its columns cannot be asked for"))?;
        let warm = async {
            let peer = self
                .peers
                .connection(owner, &map)?
                .peer
                .within(group.meter.span())
                .on_behalf_of(group.meter.user_header().as_deref());
            let mut answer = peer.chunks(ticket.encode().into(), PeerRequestKind::Warm).await?;
            let mut stats = ScanStats::default();
            while let Some(frame) = answer.next().await? {
                stats = frame.stats.unwrap_or(stats);
            }
            Ok(stats)
        };
        let late = |_| Error::new(ErrorKind::Unavailable, format!("node {} did not load it within {WARM_PATIENCE:?}", owner.id));
        let stats = timeout(WARM_PATIENCE, self.peers.unless_lost(owner, warm)).await.map_err(late)??;
        group.meter.add(&stats);
        Ok(())
    }

    /// Has the owners of the slots that were this server's own `before` it drains load, from here, what is resident of them, the hottest
    /// first: there may not be time for all.
    pub async fn hand_over(self: &Arc<Self>, before: &SlotMap) {
        let me = self.cluster.node_id();
        if !self.cluster.slot_map().nodes().iter().any(|node| node.state == NodeState::Active && node.id != me) {
            return;
        }
        let was_own = |slot: Slot| before.owners(slot).any(|owner| owner.id == me);
        let groups = row_groups(self.hottest_first());
        let footers = self.catalog.footers().resident().into_iter().filter_map(|footer| Some((footer.id.clone()?, footer)));
        let footers: HashMap<Arc<ObjectId>, Arc<PackedFooter>> = footers.collect();
        let groups = groups.into_iter().filter_map(|((object, row_group), columns)| {
            let is_own = was_own(Slot::of(&object.url, Part::RowGroup(row_group)));
            Some((Arc::clone(footers.get(&object).filter(|_| is_own)?), row_group, columns))
        });
        let (groups, started) = (groups.collect::<Vec<_>>(), std::time::Instant::now());
        let all = groups.len();
        let taken = futures::stream::iter(groups)
            .map(|(footer, row_group, columns)| async move {
                let Ok(footer) = footer.open().await else { return false };
                let group = RowGroupRef::new(footer, row_group, 0, Arc::default());
                let mut attempt = 0;
                loop {
                    let Err(error) = self.warm_at_owner(&group, &columns).await else { return true };
                    // An owner that cannot be reached may be another one soon.
                    let attempts = if error.kind == ErrorKind::Moved { NOT_YET.len() } else { 2 };
                    if attempt >= attempts || !(error.kind == ErrorKind::Moved || error.kind.is_retryable()) {
                        let url = group.footer.object.url();
                        flightcache_base::log!(debug, url, row_group = group.row_group, cause = %error, "not handed over");
                        return false;
                    }
                    tokio::time::sleep(Duration::from_millis(NOT_YET[attempt])).await;
                    attempt += 1;
                }
            })
            .buffer_unordered(HANDED_OVER_AT_A_TIME)
            .filter(|taken| std::future::ready(*taken))
            .count()
            .await;
        flightcache_base::log!(info, row_groups = all, taken, elapsed_ms = started.elapsed().as_millis() as u64, "handed over");
    }
}

/// A row group of an object version, and columns of it.
type RowGroupColumns = ((Arc<ObjectId>, u32), Vec<usize>);

/// The row groups that chunks are of, in the order of the first chunk of each, with the columns that there are.
fn row_groups(chunks: impl IntoIterator<Item = ChunkKey>) -> Vec<RowGroupColumns> {
    let mut groups: Vec<RowGroupColumns> = Vec::new();
    let mut places = HashMap::new();
    for key in chunks {
        let place = *places.entry((Arc::clone(&key.object), key.row_group)).or_insert(groups.len());
        if place == groups.len() {
            groups.push(((Arc::clone(&key.object), key.row_group), Vec::new()));
        }
        let (_, columns) = &mut groups[place];
        columns.push(key.file_column());
    }
    groups
}

#[cfg(test)]
mod tests {
    use flightcache_proto::Version;

    use super::*;

    #[test]
    fn row_groups_come_in_the_order_of_their_hottest_chunk() {
        let object = |url: &str| Arc::new(ObjectId { url: url.into(), version: Version::ETag("1".into()), footer: 0 });
        let (a, b) = (object("s3://lake/a.parquet"), object("s3://lake/b.parquet"));
        let key = |object: &Arc<ObjectId>, row_group, column| ChunkKey {
            object: Arc::clone(object),
            row_group,
            column,
            is_preview: false,
        };
        let chunks = [key(&b, 7, 2), key(&a, 7, 1), key(&b, 7, 0), key(&b, 0, 0), key(&a, 7, 0)];
        let expected = vec![((Arc::clone(&b), 7), vec![2, 0]), ((a, 7), vec![1, 0]), ((b, 0), vec![0])];
        assert_eq!(row_groups(chunks), expected);
    }
}
