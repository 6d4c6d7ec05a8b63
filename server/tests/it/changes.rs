//! Tests each event that invalidates cached metadata against each kind of metadata cache, on one node and on three nodes.
//!
//! In each case, the nodes cache one state of a table, the test writes the next state directly to the store, and then triggers
//! the event (the *cause*). Statements are repeated, so that plans, partial aggregates and results derived from the old
//! metadata are cached too.
//!
//! The causes and the caches must be those in the tables of `ARCHITECTURE.md`. `changes/lake.rs` writes and reads the states.

mod lake;

use std::collections::BTreeSet;
use std::sync::Arc;

use flightcache::ErrorKind;
use flightcache_base::caller::Caller;
use flightcache_object::Demand;
use flightcache_proto::action::{OverwrittenObject, TableRequest};
use flightcache_server::Server;

use self::lake::{Case, Lake};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    RefreshOfAnother,
    Refresh,
    Evict,
    Erase,
    Put,
    Delete,
    DeletePrefix,
    FailedRead,
    PeerHint,
    WarmRule,
    DescribeNow,
    RemovedDataset,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cached {
    Version,
    /// The cached versions of the files of a scratch dataset.
    Dataset,
    Listing,
    GlobListing,
    /// The listing of one folder of a large table.
    LargeListing,
    /// The cached fact that a table has very many files. The test then makes the table small, without changing the files that
    /// were sampled.
    LargeSize,
    DeltaHead,
    IcebergHead,
    /// The cached format of a table. The test replaces an Iceberg table with a Delta table.
    Format,
    /// The cached ID of a Delta table. The test replaces the table with a different table that has the same file names and
    /// sizes.
    Identity,
    CatalogTable,
    CatalogList,
    Discovered,
}

/// All events that can invalidate a cache, in the order of the columns of [`EXPECTED`].
const CAUSES: [Cause; 12] = [
    Cause::RefreshOfAnother,
    Cause::Refresh,
    Cause::Evict,
    Cause::Erase,
    Cause::Put,
    Cause::Delete,
    Cause::DeletePrefix,
    Cause::FailedRead,
    Cause::PeerHint,
    Cause::WarmRule,
    Cause::DescribeNow,
    Cause::RemovedDataset,
];
const OLD: Option<bool> = Some(false);
const NEW: Option<bool> = Some(true);

/// For each kind of cache (row) and each invalidating event (column), whether a later read sees the old or the new table.
///
/// `None` marks an impossible combination. The server refuses to write within an Iceberg or Delta table, a peer's overwrite
/// notification affects only a cached footer, and a scratch dataset changes only through the server.
#[rustfmt::skip]
const EXPECTED: [(Cached, [Option<bool>; CAUSES.len()]); 13] = [
    //                      another refresh evict erase put   delete prefix failed hint  warm  now   dataset
    // The two deletes remove other objects of the folder, and a poll does not apply to versions.
    (Cached::Version,      [OLD,    NEW,    NEW,  NEW,  NEW,  OLD,   OLD,   NEW,   NEW,  OLD,  NEW,  OLD]),
    (Cached::Dataset,      [None,   None,   None, None, NEW,  None,  None,  None,  None, None, None, NEW]),
    (Cached::Listing,      [OLD,    NEW,    NEW,  NEW,  NEW,  NEW,   NEW,   NEW,   NEW,  NEW,  NEW,  OLD]),
    (Cached::GlobListing,  [OLD,    NEW,    NEW,  NEW,  NEW,  NEW,   NEW,   NEW,   NEW,  NEW,  NEW,  OLD]),
    (Cached::LargeListing, [OLD,    NEW,    NEW,  NEW,  NEW,  NEW,   NEW,   NEW,   NEW,  NEW,  NEW,  OLD]),
    // Polling a large table, or changing some of its files, must not cause the whole table to be listed again.
    (Cached::LargeSize,    [OLD,    NEW,    NEW,  NEW,  OLD,  OLD,   OLD,   OLD,   None, OLD,  NEW,  OLD]),
    (Cached::DeltaHead,    [OLD,    NEW,    NEW,  NEW,  None, None,  None,  NEW,   NEW,  NEW,  NEW,  OLD]),
    (Cached::IcebergHead,  [OLD,    NEW,    NEW,  NEW,  None, None,  None,  NEW,   None, NEW,  NEW,  OLD]),
    (Cached::Format,       [OLD,    NEW,    NEW,  NEW,  None, None,  None,  NEW,   None, NEW,  NEW,  OLD]),
    (Cached::Identity,     [OLD,    NEW,    NEW,  NEW,  None, None,  None,  NEW,   NEW,  NEW,  NEW,  OLD]),
    (Cached::CatalogTable, [OLD,    NEW,    NEW,  NEW,  None, None,  None,  NEW,   None, NEW,  NEW,  OLD]),
    // Checking one table for changes must not invalidate the cached list of all tables in the catalog.
    (Cached::CatalogList,  [OLD,    NEW,    NEW,  NEW,  None, None,  None,  NEW,   None, OLD,  NEW,  OLD]),
    // Discovered tables are cached for a whole source, and are invalidated only by `Demand::Check` and `Demand::Drop`.
    (Cached::Discovered,   [NEW,    NEW,    NEW,  NEW,  NEW,  NEW,   NEW,   NEW,   None, OLD,  OLD,  OLD]),
];

impl Cause {
    /// Returns this event's label in the table in `ARCHITECTURE.md`, and the level of invalidation that the event requires.
    fn documented(self) -> (&'static str, Demand) {
        match self {
            Self::WarmRule => ("a warm rule's poll", Demand::Poll),
            Self::RefreshOfAnother | Self::Refresh => ("`REFRESH`", Demand::Check),
            Self::DescribeNow => {
                ("an append's listing, a description with `now`, or metadata that turns out outdated", Demand::Relist)
            }
            Self::Put | Self::Delete | Self::DeletePrefix | Self::Evict | Self::Erase => {
                ("a write, a delete, `evict`, `erase`", Demand::Drop)
            }
            Self::FailedRead | Self::PeerHint => ("a read that finds an object overwritten or deleted", Demand::Drop),
            Self::RemovedDataset => ("a removed dataset", Demand::Drop),
        }
    }

    /// Triggers this invalidating event. A user request is sent only to the first node, and an internal event is triggered on
    /// every node.
    async fn apply(self, lake: &Lake, case: &Case) {
        let first = &lake.nodes[0].1;
        match self {
            Self::RefreshOfAnother => first.refresh(&format!("{}2", case.folder)).await.unwrap(),
            Self::Refresh => first.refresh(&case.folder).await.unwrap(),
            Self::Evict => _ = first.evict(&case.table).await.unwrap(),
            Self::Erase => _ = first.erase(&case.table).await.unwrap(),
            Self::Put if matches!(case.cached, Cached::Version | Cached::Dataset) => lake.put(&case.table, 2).await,
            Self::Put => lake.put(&case.file(1), 0).await,
            Self::Delete => _ = first.delete(format!("{}/_old.parquet", case.data)).await.unwrap(),
            Self::DeletePrefix => _ = first.delete_recursive(format!("{}/_old/", case.data)).await.unwrap(),
            Self::RemovedDataset if case.cached == Cached::Dataset => {
                first.delete(&case.table).await.unwrap();
                for (_, client) in &lake.nodes {
                    assert_eq!(client.scan(&case.table).send().await.err().map(|error| error.kind), Some(ErrorKind::NotFound));
                }
                lake.put(&case.table, 2).await;
            }
            Self::RemovedDataset => {
                lake.put("scratch://other", 0).await;
                first.delete("scratch://other").await.unwrap();
            }
            Self::FailedRead | Self::PeerHint | Self::WarmRule | Self::DescribeNow => {
                for (server, _) in &lake.nodes {
                    Box::pin(self.apply_at(server, case)).await;
                }
            }
        }
    }

    async fn apply_at(self, server: &Server, case: &Case) {
        let engine = server.engine();
        let caller = Caller::everybody();
        match self {
            Self::FailedRead => _ = engine.footers.invalidate_urls(&[case.file(1).as_str()].into()),
            Self::PeerHint => {
                _ = engine.footers.invalidate_overwritten(&[OverwrittenObject { url: case.file(1), version: None }]);
            }
            Self::WarmRule => _ = engine.tables().expire(&case.table, &caller).await.unwrap(),
            Self::DescribeNow => {
                // Pass a limit of 1, because describing a large table would otherwise read thousands of footers.
                let passed_on = !matches!(case.cached, Cached::LargeListing | Cached::LargeSize);
                let request = TableRequest { url: case.table.clone(), now: true, passed_on, part: None };
                let _described = engine.describe(request, &caller, &Arc::default()).await.unwrap();
            }
            _ => unreachable!("{self:?} is a user's request"),
        }
    }
}

impl Cached {
    /// Returns whether the test reuses one table for all invalidating events, and writes a new version of it for each. That is
    /// cheaper than creating a new table each time.
    fn has_many_states(self) -> bool {
        matches!(self, Self::LargeListing | Self::IcebergHead | Self::CatalogTable)
    }

    /// Returns the first cell of the cache's row in `ARCHITECTURE.md`.
    fn documented(self) -> &'static str {
        match self {
            Self::Version | Self::Dataset => "current versions, with their footers",
            Self::Listing | Self::GlobListing | Self::LargeListing | Self::LargeSize => {
                "listings, and the fact that a table is large"
            }
            Self::DeltaHead | Self::IcebergHead => "heads of Iceberg and Delta tables",
            Self::Format | Self::Identity => "formats and identities of those tables",
            Self::CatalogTable | Self::CatalogList => "a catalog's tables, and its list",
            Self::Discovered => "discovered tables",
        }
    }
}

/// Returns the cells of each row of the Markdown table that begins with `header`.
fn rows<'a>(page: &'a str, header: &'a str) -> impl Iterator<Item = Vec<&'a str>> {
    let lines = page.lines().skip_while(move |line| !line.starts_with(header)).skip(2).take_while(|line| line.starts_with('|'));
    lines.map(|line| line.split('|').skip(1).map(str::trim).collect())
}

#[test]
fn each_demand_and_each_documented_cause_and_observed_cache_has_cases() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../ARCHITECTURE.md")).unwrap();
    let tested = CAUSES.map(Cause::documented);
    let causes: BTreeSet<_> = rows(&page, "| cause |").map(|row| (row[0], row[1].to_owned())).collect();
    assert_eq!(causes, BTreeSet::from(tested.map(|(cause, demand)| (cause, format!("`{demand:?}`")))));
    let observed = rows(&page, "| cache |").filter(|row| !matches!(row[3], "versioned" | "hint")).map(|row| row[0]);
    assert_eq!(observed.collect::<BTreeSet<_>>(), BTreeSet::from(EXPECTED.map(|(cached, _)| cached.documented())));
    for demand in Demand::ALL {
        assert!(tested.iter().any(|(_, tested)| tested == demand), "no cause has {demand:?}");
    }
}

async fn check(size: usize) {
    let lake = Box::pin(Lake::start(size)).await;
    for (cached, row) in EXPECTED {
        let causes = |expected| CAUSES.into_iter().zip(row).filter(move |(_, cell)| *cell == expected).map(|(cause, _)| cause);
        // These events must leave the cache unchanged, so they can all be tested on one table. The loop runs them on its first
        // table, before it triggers an event that invalidates the cache.
        let mut harmless = causes(OLD);
        let mut reusable = None;
        for cause in causes(NEW) {
            let (case, state) = match reusable.take() {
                Some(earlier) => earlier,
                None => (Box::pin(lake.create(cause, cached)).await, 1),
            };
            lake.write(&case, state + 1).await;
            lake.expect_at_last_node(&case, state, &format!("before {cause:?}")).await;
            for (cause, expected) in harmless.by_ref().map(|cause| (cause, state)).chain([(cause, state + 1)]) {
                Box::pin(cause.apply(&lake, &case)).await;
                lake.expect(&case, expected, &format!("after {cause:?}")).await;
            }
            reusable = cached.has_many_states().then_some((case, state + 1));
        }
        assert_eq!(harmless.next(), None, "no cause reaches {cached:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cause_reaches_each_cache_of_one_node() {
    Box::pin(check(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cause_reaches_each_cache_of_three_nodes() {
    Box::pin(check(3)).await;
}
