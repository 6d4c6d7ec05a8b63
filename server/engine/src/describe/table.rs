//! The description that statements share. It adds what their query planner needs: the row groups of each file, and an id under
//! which the statistics of its columns are cached.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::datatypes::SchemaRef;
use flightcache_datafusion::TableSnapshot;
use flightcache_proto::action::TableObject;
use flightcache_proto::{ObjectShare, Share};
use flightcache_table::ColumnSource;

use super::files::{DescribedFile, Description};
use super::parsed_files::DescribedId;

/// Estimated bytes of a described object, apart from its URL and row groups.
const OBJECT_BYTES: usize = 384;
const FIELD_BYTES: usize = 1 << 10;

/// The metadata that SQL planning needs about some or all objects of one table snapshot.
pub struct TableDescription {
    pub(crate) described: Description,
    /// `objects`, `ids` and `urls` have one item for each described file. Later descriptions share the items of unchanged
    /// objects.
    objects: Vec<Arc<TableObject>>,
    pub(super) ids: Arc<[DescribedId]>,
    urls: Arc<Vec<Arc<str>>>,
    /// Indexes into `objects`, by URL.
    positions: HashMap<Arc<str>, usize>,
    /// The least and the greatest URL.
    url_range: Option<(Arc<str>, Arc<str>)>,
    snapshot: TableSnapshot,
    fingerprint: Option<u128>,
    pub(super) lineage: Lineage,
    /// The ids of related descriptions of this table. Their cached column statistics may be reusable for this description's
    /// objects.
    pub(super) relatives: Vec<Lineage>,
}

/// An id that successive descriptions of a table share as the table changes. Column statistics are cached under this id.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Lineage(u64);

pub(super) fn object_bytes(object: &TableObject) -> usize {
    OBJECT_BYTES + object.url.len() + 24 * object.row_groups.len()
}

impl TableDescription {
    /// Creates a description. `header` is the table without its objects.
    pub(super) fn new(
        mut described: Description,
        objects: Vec<(DescribedId, Arc<TableObject>)>,
        header: TableSnapshot,
        relatives: impl Iterator<Item = Lineage>,
    ) -> Self {
        static LINEAGES: AtomicU64 = AtomicU64::new(0);
        let (ids, objects): (Vec<_>, Vec<_>) = objects.into_iter().unzip();
        described.files.iter_mut().zip(&ids).for_each(|(file, id)| file.id = Some(*id));
        let urls: Vec<_> = described.files.iter().map(|object| object.footer.object.shared_url()).collect();
        Self {
            fingerprint: described.fingerprint(),
            described,
            snapshot: header.with_objects(objects.clone()),
            objects,
            ids: ids.into(),
            positions: urls.iter().cloned().zip(0..).collect(),
            url_range: urls.iter().min().cloned().zip(urls.iter().max().cloned()),
            urls: Arc::new(urls),
            lineage: Lineage(LINEAGES.fetch_add(1, Ordering::Relaxed)),
            relatives: relatives.collect(),
        }
    }

    /// Returns the table as the planner sees it, without the statistics of its columns.
    pub fn snapshot(&self) -> &TableSnapshot {
        &self.snapshot
    }

    /// Returns the table's schema, with the metadata that its files have in common.
    pub fn table_schema(&self) -> &SchemaRef {
        &self.described.snapshot.schema
    }

    /// Returns a hash of the snapshot, its schema and the versions of its objects, or `None` if an object has no version.
    pub fn fingerprint(&self) -> Option<u128> {
        self.fingerprint
    }

    pub fn urls(&self) -> impl Iterator<Item = &Arc<str>> {
        self.urls.iter()
    }

    /// Returns the objects' URLs as one shared list, which lives as long as the description.
    pub fn shared_urls(&self) -> &Arc<Vec<Arc<str>>> {
        &self.urls
    }

    pub fn has_object(&self, url: &str) -> bool {
        self.positions.contains_key(url)
    }

    /// Returns the URL of an object whose version differs between this table description and `other`, if there is such an
    /// object.
    pub fn disagreement<'a>(&'a self, other: &Self) -> Option<&'a str> {
        let (own_range, other_range) = self.url_range.as_ref().zip(other.url_range.as_ref())?;
        if own_range.1 < other_range.0 || other_range.1 < own_range.0 {
            return None;
        }
        let fewer = if self.objects.len() <= other.objects.len() { self } else { other };
        fewer.urls().find_map(|url| {
            let own = &self.objects[*self.positions.get(url)?];
            (own.version != other.objects[*other.positions.get(url)?].version).then_some(own.url.as_str())
        })
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        let objects: usize = self.objects.iter().map(|object| object_bytes(object)).sum();
        let files: usize = self.described.files.iter().map(|file| size_of_val(file) + file.held_bytes()).sum();
        (files + objects + FIELD_BYTES * self.table_schema().fields().len() + 2 * self.described.snapshot.ticket_schema().len())
            as u64
    }

    /// Returns whether all footers are still cached, that is, none was evicted, invalidated or replaced.
    pub(super) fn has_footers(&self) -> bool {
        self.described.files.iter().all(|object| object.footer.is_cached())
    }

    /// Returns whether this description is of a different snapshot than `earlier`, and has all objects of `earlier`.
    pub(super) fn extends(&self, earlier: &Self) -> bool {
        self.described.snapshot.header.id != earlier.described.snapshot.header.id
            && earlier.urls().all(|url| self.has_object(url))
    }

    /// Returns this description's entry for the object `other`, if the object is unchanged. `other` must come from a
    /// table with the same schema.
    pub(super) fn entry_of(&self, other: &DescribedFile) -> Option<(DescribedId, Arc<TableObject>)> {
        let is_same_source = |(a, b): (&ColumnSource, &ColumnSource)| match (a, b) {
            (ColumnSource::File(a), ColumnSource::File(b)) | (ColumnSource::Converted(a, _), ColumnSource::Converted(b, _)) => {
                a == b
            }
            (ColumnSource::Constant(a), ColumnSource::Constant(b)) => a == b,
            (ColumnSource::Unreadable(..), ColumnSource::Unreadable(..)) => true,
            _ => false,
        };
        let at = *self.positions.get(other.footer.object.url())?;
        let own = &self.described.files[at];
        let is_same = own.footer.holds_for(&other.footer)
            && own.footer.is_of_peer == other.footer.is_of_peer
            && own.deleted.as_ref().map(Arc::as_ptr) == other.deleted.as_ref().map(Arc::as_ptr)
            && own.columns.iter().zip(other.columns.iter()).all(is_same_source);
        is_same.then(|| (self.ids[at], Arc::clone(&self.objects[at])))
    }

    /// Returns the position of the file at `url` in the description.
    pub(crate) fn position(&self, url: &str) -> Option<usize> {
        self.positions.get(url).copied()
    }

    /// Returns whether the partial scan `share` belongs to this snapshot, and names only row groups of the described objects.
    pub fn covers(&self, share: &Share) -> bool {
        let snapshot = &self.described.snapshot;
        let is_described = |part: &ObjectShare| {
            let object = self.position(&part.url).map(|at| &self.objects[at]).filter(|object| object.version == part.version);
            object
                .zip(part.row_groups.as_ref())
                .is_some_and(|(object, groups)| groups.iter().all(|&it| (it as usize) < object.row_groups.len()))
        };
        share.schema.as_ref().map_or(snapshot.is_one_object, |schema| schema == snapshot.ticket_schema())
            && share.objects.iter().all(is_described)
    }
}
