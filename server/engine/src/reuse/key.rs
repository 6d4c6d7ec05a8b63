//! The keys of results.

use std::hash::{Hash, Hasher};
use std::sync::{Arc, Weak};

use datafusion::common::ScalarValue;
use flightcache_proto::ObjectId;
use flightcache_tiers::memory::CacheKey;
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// SHA-256 (FIPS 180-4).
pub(crate) type Digest = [u8; 32];

/// The URLs of the data from which a cached query result was computed.
#[derive(Debug)]
pub(crate) struct Urls {
    pub(crate) own: Vec<Arc<str>>,
    /// Weak references to the lists of object URLs of the query's tables. The table descriptions own these lists, so a cached
    /// result neither keeps them alive nor accounts for their memory.
    pub(crate) shared: Vec<Weak<Vec<Arc<str>>>>,
}

impl Urls {
    /// Returns whether any URL may match. A list that was dropped counts as a match, since it may have had any URL.
    fn may_match(&self, matches: impl Fn(&str) -> bool) -> bool {
        let has_match = |urls: &[Arc<str>]| urls.iter().any(|url| matches(url));
        has_match(&self.own) || self.shared.iter().any(|urls| urls.upgrade().is_none_or(|urls| has_match(&urls)))
    }
}

/// The kind of a cached result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResultKind {
    /// The rows of a row group that match a filter.
    Mask,
    /// The states of a partial aggregate over a row group.
    States,
    /// The whole result of a statement.
    Answer,
    /// The result of an expensive function call for every row of a row group.
    Values,
    /// The top rows of a row group, for `ORDER BY … LIMIT`.
    TopRows,
    /// An index of a chunk, which maps each value to the rows that may contain it.
    Index,
    /// The merged states of many row groups.
    Merged,
}

impl ResultKind {
    pub(crate) const ALL: [Self; 7] =
        [Self::Mask, Self::States, Self::Answer, Self::Values, Self::TopRows, Self::Index, Self::Merged];

    /// Returns the kind's label in metrics.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Mask => "mask",
            Self::States => "states",
            Self::Answer => "answer",
            Self::Values => "values",
            Self::TopRows => "top_rows",
            Self::Index => "index",
            Self::Merged => "merged_states",
        }
    }
}

/// Hashes of a plan's expressions, computed once and used in the result cache keys of all its row groups. A hash is `None` if
/// the corresponding result must not be cached.
#[derive(Debug)]
pub(crate) struct PlanDigests {
    /// The digest of each conjunct, in the filter's order.
    pub(crate) conjuncts: Vec<Option<Digest>>,
    pub(crate) aggregate: Option<Digest>,
}

/// Writes the parts of a key, so that different sequences of parts give different bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyWriter(Vec<u8>);

impl KeyWriter {
    /// Writes a number as LEB128, because most numbers are small and the cost of hashing grows with the bytes.
    pub(crate) fn number(&mut self, number: u64) {
        prost::encoding::encode_varint(number, &mut self.0);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn part(&mut self, part: &Self) {
        self.bytes(&part.0);
    }

    /// Writes a value bit for bit, with its time zone, or returns `None` if it cannot be serialized. Neither printed floats nor
    /// `ScalarValue`'s equality distinguish all different values.
    pub(crate) fn scalar(&mut self, value: &ScalarValue) -> Option<()> {
        self.bytes(&datafusion_proto::protobuf::ScalarValue::try_from(value).ok()?.encode_to_vec());
        Some(())
    }

    pub(crate) fn digest(&self) -> Digest {
        sha256(&self.0)
    }
}

fn sha256(bytes: &[u8]) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

/// The cache key of a result. It also identifies the objects that the result depends on, for invalidation.
#[derive(Clone, Debug)]
pub struct ResultKey {
    pub(super) kind: ResultKind,
    origin: Origin,
    digest: Digest,
    /// The hash for hash tables. Equality never relies on it.
    pub(super) hash: u64,
}

#[derive(Clone, Debug)]
enum Origin {
    RowGroup(Arc<ObjectId>, u32),
    /// The URLs that a query result depends on. The cached result owns the list and accounts for its memory. This reference is
    /// weak, because the cache remembers a key after its result is evicted.
    Urls(Weak<Urls>),
}

impl ResultKey {
    /// Creates the key of a result of one row group. `computation` must contain everything else that the result depends on.
    pub(crate) fn of_row_group(kind: ResultKind, object: &Arc<ObjectId>, row_group: u32, computation: &KeyWriter) -> Self {
        Self::of_digest(kind, object, row_group, computation.digest())
    }

    /// Returns the key of the same computation in another row group of the same object.
    pub(crate) fn in_row_group(&self, row_group: u32) -> Option<Self> {
        Some(Self::of_digest(self.kind, self.row_group()?.0, row_group, self.digest))
    }

    /// Returns another key of the same object and computation, for a value that `label` distinguishes.
    pub(crate) fn variant(&self, label: &[u8]) -> Self {
        let digest = sha256(&[&self.digest, label].concat());
        Self { digest, hash: xxh3_64_with_seed(label, self.hash), ..self.clone() }
    }

    /// Writes all that identifies the result of a row group into another key.
    pub(crate) fn write_to(&self, key: &mut KeyWriter) {
        key.bytes(&self.digest);
        if let Some((object, row_group)) = self.row_group() {
            key.bytes(format!("{:?} {:?} {} {row_group}", object.url, object.version, object.footer).as_bytes());
        }
    }

    /// Returns the digest of the computation, which is equal on all nodes of one program version.
    pub(crate) fn digest(&self) -> &Digest {
        &self.digest
    }

    pub(crate) fn of_digest(kind: ResultKind, object: &Arc<ObjectId>, row_group: u32, digest: Digest) -> Self {
        let place = xxh3_64_with_seed(object.url.as_bytes(), object.footer.wrapping_add(u64::from(row_group)));
        let hash = xxh3_64_with_seed(&digest, place.wrapping_add(kind as u64));
        Self { kind, origin: Origin::RowGroup(Arc::clone(object), row_group), digest, hash }
    }

    pub(super) fn of_urls(kind: ResultKind, bytes: &[u8], urls: &Arc<Urls>) -> Self {
        let digest = sha256(bytes);
        Self { kind, origin: Origin::Urls(Arc::downgrade(urls)), digest, hash: xxh3_64_with_seed(&digest, 0) }
    }

    /// Returns whether the key's result may have been computed from a matching object.
    pub(super) fn depends_on(&self, matches: impl Fn(&ObjectId) -> bool, matches_url: impl Fn(&str) -> bool) -> bool {
        match &self.origin {
            Origin::RowGroup(object, _) => matches(object),
            Origin::Urls(urls) => urls.upgrade().is_none_or(|urls| urls.may_match(matches_url)),
        }
    }

    fn row_group(&self) -> Option<(&Arc<ObjectId>, u32)> {
        match &self.origin {
            Origin::RowGroup(object, row_group) => Some((object, *row_group)),
            Origin::Urls(_) => None,
        }
    }
}

impl From<&ResultKey> for u64 {
    fn from(key: &ResultKey) -> Self {
        key.hash
    }
}

impl PartialEq for ResultKey {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.digest == other.digest && self.row_group() == other.row_group()
    }
}

impl Eq for ResultKey {}

impl Hash for ResultKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl CacheKey for ResultKey {
    fn partition_hash(&self) -> u64 {
        self.hash
    }
}
