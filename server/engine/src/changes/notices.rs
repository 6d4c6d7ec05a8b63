//! Applies the notices of writes and deletes.

use bytes::Bytes;
use flightcache_proto::action::{OverwrittenObject, RenewedRequest};
use flightcache_proto::{Error, ErrorKind, Result};

use super::catch_up::Notice;
use super::invalidate::Changes;

/// The version of [`Notice::ChangedObjects`].
pub const OBJECTS_VERSION: u32 = 1;

impl Changes {
    /// Responds to another node's notice of a write.
    pub async fn answer_peer(&self, body: &[u8]) -> Result<Vec<Bytes>> {
        let notice: Notice =
            serde_json::from_slice(body).map_err(|e| Error::invalid(format!("the notice of a write cannot be read: {e}")))?;
        match notice {
            Notice::Changed { url, version } => {
                flightcache_object::RequestUrl::parse(&url)?;
                self.invalidate_written(&url, version).await;
            }
            Notice::ChangedObjects { version: OBJECTS_VERSION, objects } => {
                objects.iter().try_for_each(|object| flightcache_object::RequestUrl::parse(&object.url).map(drop))?;
                self.invalidate_objects(objects).await;
            }
            Notice::ChangedObjects { version, .. } => {
                return Err(Error::invalid(format!("the notice of a write has version {version}, not {OBJECTS_VERSION}")));
            }
            Notice::Missed(changes) => self.catch_up.take_missed(changes).await?,
            Notice::Started => {
                let changes = serde_json::to_vec(&self.catch_up.changes_for_peers()).map_err(Error::internal_from)?;
                return Ok(vec![changes.into()]);
            }
            Notice::IsRunning { incarnation } => {
                let me = self.parts.peers.cluster().node_id();
                if !self
                    .parts
                    .peers
                    .cluster()
                    .slot_map()
                    .nodes()
                    .iter()
                    .any(|node| node.id == me && node.incarnation == incarnation)
                {
                    return Err(Error::new(ErrorKind::NotFound, format!("node {me} has restarted")));
                }
            }
        }
        Ok(Vec::new())
    }

    /// Invalidates the other versions of written objects.
    pub async fn invalidate_objects(&self, objects: Vec<OverwrittenObject>) {
        for object in &objects {
            self.catch_up.share(&object.url, None);
            self.prefetcher.note_write(&object.url);
            self.parts.footers.invalidate(&object.url);
        }
        self.forget_overwritten(&RenewedRequest { objects }).await;
    }

    /// Invalidates an object's other versions, or everything below a prefix, including loads in flight.
    ///
    /// Cached plans, table descriptions and results need no invalidation. They are looked up through listings and footers, so
    /// the entries for an old version can no longer be found.
    pub async fn invalidate_written(&self, url: &str, version: Option<String>) {
        if !url.ends_with('/') {
            return self.invalidate_objects(vec![OverwrittenObject { url: url.to_owned(), version }]).await;
        }
        self.catch_up.share(url, None);
        self.prefetcher.note_write(url);
        if let Err(error) = self.drop_urls(&[url], &|other| other.starts_with(url)).await {
            flightcache_base::log!(warn, url, %error, "deleted objects are invalidated in memory only");
        }
    }
}
