//! Listings, layouts and samples of small and large tables, over a store in memory and with a paused clock.

use std::sync::Arc;
use std::time::Duration;

use arrow::datatypes::Field;
use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Demand, Freshness, SourceRegistry, UrlTarget};
use flightcache_proto::{ErrorKind, Result};
use flightcache_tiers::memory::Memory;
use futures::future::BoxFuture;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use tokio::time::{Instant, advance};

use super::listed::{Bound, Listable};
use super::listings::{Directories, ListingKey};
use super::peers::ListingPeers;
use super::prefix::ListedDirectory;
use super::tree::FileRun;
use crate::definition::TableDefinition;
use crate::formats::versioned::MetadataCache;

const TABLE: &str = "s3://lake/t/";
const TTL: Duration = Duration::from_mins(1);
const SECOND: Duration = Duration::from_secs(1);
/// Two file counts: one for a table that is listed at once, and one for a table that must be listed folder by folder.
const SIZES: [usize; 2] = [2, 5_001];

/// A node and its store.
struct Lake {
    store: Arc<InMemory>,
    directories: Directories,
}

/// Expands keys below the table. For example, `d=1/*3` stands for three Parquet files in `d=1/`.
fn paths(keys: &str) -> Vec<Path> {
    let expand = |key: &str| match key.split_once('*') {
        Some((folder, count)) => (0..count.parse::<usize>().unwrap()).map(|at| format!("t/{folder}{at}.parquet")).collect(),
        None => vec![format!("t/{key}")],
    };
    keys.split_whitespace().flat_map(expand).map(|key| Path::parse(key).unwrap()).collect()
}

impl Lake {
    async fn new(keys: &str) -> Self {
        let store = Arc::new(InMemory::new());
        let sources = SourceRegistry::default().with_store("s3://lake/", store.clone(), Freshness::Ttl(TTL)).unwrap();
        let memory = Memory::new(256 << 20, 0, SECOND, 0.8);
        let lake = Self {
            store,
            directories: Directories::new(sources, Arc::new(MetadataCache::new(&memory)), &memory, &Arc::default()),
        };
        lake.put(keys).await;
        lake
    }

    async fn put(&self, keys: &str) {
        for path in paths(keys) {
            self.store.put(&path, PutPayload::from_static(b"rows")).await.unwrap();
        }
    }

    async fn open_url(&self, url: &str, exclude: Option<Vec<String>>) -> Result<ListedDirectory> {
        let UrlTarget::Many(pattern) = self.directories.sources.resolve(url, &Caller::everybody())? else { panic!("{url}") };
        let bound = Bound { arrived_at: Instant::now(), ttl: TTL };
        let listings = &self.directories.listings;
        let entry = listings.list(ListingKey::table(url.into()), Listable::table(pattern), bound, &Arc::default()).await?;
        Box::pin(ListedDirectory::open(
            entry,
            &crate::definition::TableDefinition::default().with_exclude(exclude)?,
            listings,
            bound,
            &Arc::default(),
        ))
        .await
    }

    async fn open(&self) -> ListedDirectory {
        self.open_url(TABLE, None).await.unwrap()
    }
}

impl ListingPeers for Lake {
    fn listing(self: Arc<Self>, _: String, request: Vec<u8>, meter: Arc<ScanMeter>) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move { Some(self.directories.listing_for_peer(&request, &meter).await.unwrap().into()) })
    }
}

fn is_large(table: &ListedDirectory) -> bool {
    matches!(table, ListedDirectory::Large(_))
}

async fn file_count(table: &ListedDirectory) -> usize {
    table.select(None, &[], &Arc::default()).await.unwrap().iter().map(FileRun::count).sum()
}

/// Returns the names of the partition columns. The name of a text column is quoted.
fn columns(table: &ListedDirectory) -> String {
    let name = |field: &Field| if field.data_type().is_string() { format!("'{}'", field.name()) } else { field.name().clone() };
    table.partitions(&TableDefinition::default().with_folder_time(Some(true))).iter().map(name).collect::<Vec<_>>().join(" ")
}

#[tokio::test(start_paused = true)]
async fn only_a_partitioned_prefix_of_many_files_is_large() {
    for (keys, glob, expected) in [
        ("d=1/*5000 d=1/_SUCCESS", "", (false, 5_000)),
        ("d=1/*5000 d=2/*1", "", (true, 5_001)),
        ("d=1/*5001", "*/*.parquet", (false, 5_001)),
        ("plain/*5001", "", (false, 5_001)),
        ("d=1/*5001 metadata/v1.metadata.json", "", (false, 0)),
    ] {
        let table = Lake::new(keys).await.open_url(&format!("{TABLE}{glob}"), None).await.unwrap();
        assert_eq!((is_large(&table), file_count(&table).await), expected, "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_folder_that_is_no_table_is_refused() {
    for (keys, expected) in [
        ("", ErrorKind::NotFound),
        ("a.csv _hidden/*1", ErrorKind::NotFound),
        ("*1 .hoodie/hoodie.properties", ErrorKind::Unsupported),
        ("*1 inner/_delta_log/0.json", ErrorKind::Unsupported),
    ] {
        assert_eq!(Lake::new(keys).await.open_url(TABLE, None).await.err().map(|error| error.kind), Some(expected), "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn small_and_large_tables_have_the_same_layout() {
    // The counts are the numbers of files read or refused from `others`, with the default `exclude` and with an empty `exclude`.
    for (bulk, others, expected, counts) in [
        ("d=1/", "d=2/*1 d=2/_SUCCESS d=2/a.csv _temporary/*1", "d", [2, 2]),
        ("d=1/", "d=1/tmp/*1 d=2/*1 staging/d=x/*2", "d", [2, 4]),
        ("d=1/h=1/", "d=1x/h=1/*1 d=2/h=2/*1", "'d' h", [2, 2]),
        ("2026/05/01/", "2026/05/02/*1 2026/05/latest/*1", "folder_time", [2, 2]),
    ] {
        for size in SIZES {
            let lake = Lake::new(&format!("{bulk}*{size} {others}")).await;
            let usual = lake.open().await;
            let all = lake.open_url(TABLE, Some(Vec::new())).await.unwrap();
            assert_eq!((is_large(&usual), columns(&usual).as_str()), (size > 5_000, expected), "{size}, {others}");
            assert_eq!([file_count(&usual).await - size, file_count(&all).await - size], counts, "{size}, {others}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sample_lists_few_folders_and_is_corrected_for_one_request() {
    // Each case expects three sets of partition columns: as inferred from the sample, after adding the missing columns, and
    // after also correcting the types.
    for (middle, sampled_folders, expected) in [
        ("d=2/h=1/", 5, ["d h", "d h", "d h"]),
        ("d=2x/h=1/", 7, ["'d' h", "'d' h", "'d' h"]),
        ("d=2/h=x/late=1/", 5, ["d h", "d h late", "d 'h' late"]),
    ] {
        let lake = Lake::new(&format!("d=1/h=1/*1 {middle}*5000 d=3/h=1/*1")).await;
        let table = lake.open().await;
        let ListedDirectory::Large(large) = &table else { panic!("{middle}") };
        assert_eq!(large.drawn.folders.len(), sampled_folders, "{middle}");
        let mut found = vec![columns(&table)];
        for with_types in [false, true] {
            let is_corrected = large.list_all_keys(with_types, &Arc::default()).await.unwrap();
            assert_eq!(is_corrected, columns(&table) != expected[0], "{middle}");
            found.push(columns(&table));
        }
        assert_eq!(found, expected);
        let ListedDirectory::Large(next) = lake.open().await else { panic!("{middle}") };
        assert!(Arc::ptr_eq(&large.drawn, &next.drawn) && next.corrected().is_none(), "{middle}");
    }
}

#[tokio::test(start_paused = true)]
async fn later_requests_see_a_new_file_after_a_change_or_the_time_to_live() {
    for size in SIZES {
        let lake = Lake::new(&format!("d=1/*{size}")).await;
        let first = lake.open().await;
        assert_eq!(file_count(&first).await, size);
        for (added, changed, wait, seen) in [
            ("d=2/*1", "s3://lake/other/", SECOND, 0),
            ("d=3/*1", "s3://lake/t/d=3/0.parquet", SECOND, 2),
            ("d=3/late.parquet", TABLE, SECOND, 3),
            ("d=4/*1", "s3://lake/other/", TTL, 4),
        ] {
            lake.put(added).await;
            lake.directories.listings.changes.record(changed, Demand::Check);
            advance(wait).await;
            let table = lake.open().await;
            assert_eq!((file_count(&table).await, table.id() == first.id()), (size + seen, seen == 0), "{added}");
            assert_eq!(file_count(&first).await, size, "{added}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_table_that_loses_its_files_becomes_small_or_missing() {
    for (kept, expected) in [("d=2/*1", Ok(false)), ("", Err(ErrorKind::NotFound))] {
        let lake = Lake::new(&format!("d=1/*5001 {kept}")).await;
        assert!(is_large(&lake.open().await));
        for path in paths("d=1/*5001") {
            lake.store.delete(&path).await.unwrap();
        }
        advance(TTL).await;
        assert_eq!(lake.open_url(TABLE, None).await.as_ref().map(is_large).map_err(|error| error.kind), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn one_request_claims_the_refresh_of_a_small_table() {
    for size in SIZES {
        let lake = Lake::new(&format!("d=1/*{size}")).await;
        lake.open().await;
        for (wait, expected) in [(SECOND, false), (TTL / 2, size <= 5_000), (SECOND, false)] {
            advance(wait).await;
            assert_eq!(lake.directories.listings.claim_refresh(&ListingKey::table(TABLE.into()), TTL), expected, "{size}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn peers_share_listings() {
    for size in SIZES {
        let owner = Arc::new(Lake::new(&format!("d=1/*{size}")).await);
        // The second node has an empty store, so any files that it finds must come from the first node's shared listing.
        owner.put("d=1/a.csv").await;
        advance(TTL).await;
        let peer = Lake::new("").await;
        peer.directories.share_listings(owner.clone());
        let table = peer.open().await;
        assert_eq!((table.id(), file_count(&table).await), (owner.open().await.id(), size + 1));
    }
}
