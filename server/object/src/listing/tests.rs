use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::TryStreamExt as _;
use object_store::ListResult;
use object_store::list::PaginatedListResult;
use xxhash_rust::xxh3::xxh3_128;

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Quirk {
    None,
    IgnoresStart,
    RefusesStart,
    /// A directory sorts by its name without the slash, as in a file system.
    SortsByName,
}

struct Bucket {
    /// The keys, in the order in which the store lists them.
    keys: Vec<String>,
    quirk: Quirk,
    requests: AtomicUsize,
}

impl Bucket {
    fn new(keys: impl Iterator<Item = String>, quirk: Quirk) -> Self {
        let mut bucket = Self { keys: Vec::new(), quirk, requests: AtomicUsize::new(0) };
        let mut keys: Vec<String> = keys.map(|key| format!("t/{key}")).collect();
        keys.sort_by_cached_key(|key| bucket.order(key));
        bucket.keys = keys;
        bucket
    }

    fn order(&self, key: &str) -> String {
        if self.quirk == Quirk::SortsByName { key.replace('/', "\0") } else { key.to_owned() }
    }

    /// Lists the bucket and checks that every key is found exactly once. Returns the numbers of requests and of round trips.
    async fn list(&self, starts: Vec<String>) -> (usize, usize) {
        let rounds: Vec<_> = ranges::rounds(self, "t/", starts, 0).try_collect().await.unwrap();
        let found: Vec<&str> = rounds.iter().flat_map(|round| &round.objects).map(|meta| meta.location.as_ref()).collect();
        assert_eq!(found.iter().copied().collect::<BTreeSet<_>>(), self.keys.iter().map(String::as_str).collect());
        assert_eq!(found.len(), self.keys.len());
        (self.requests.swap(0, Ordering::Relaxed), rounds.len())
    }
}

#[async_trait::async_trait]
impl PaginatedListStore for Bucket {
    async fn list_paginated(
        &self,
        prefix: Option<&str>,
        options: PaginatedListOptions,
    ) -> object_store::Result<PaginatedListResult> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if self.quirk == Quirk::RefusesStart && options.offset.is_some() {
            return Err(object_store::Error::Generic { store: "test", source: "no start-after".into() });
        }
        let prefix = prefix.unwrap_or_default();
        let after = options.page_token.or(options.offset.filter(|_| self.quirk != Quirk::IgnoresStart)).unwrap_or_default();
        let start = self.keys.partition_point(|key| self.order(key) <= self.order(&after));
        let mut result = ListResult { common_prefixes: Vec::new(), objects: Vec::new() };
        let mut last_directory = None;
        for (at, key) in self.keys.iter().enumerate().skip(start).filter(|(_, key)| key.starts_with(prefix)) {
            let slash = key[prefix.len()..].find('/').filter(|_| options.delimiter.is_some());
            let directory = slash.map(|slash| &key[..prefix.len() + slash]);
            if directory.is_some() && directory == last_directory {
                continue;
            }
            if result.objects.len() + result.common_prefixes.len() == PAGE_KEYS {
                return Ok(PaginatedListResult { result, page_token: Some(self.keys[at - 1].clone()) });
            }
            last_directory = directory;
            let location = Path::parse(directory.unwrap_or(key)).unwrap();
            if directory.is_some() {
                result.common_prefixes.push(location);
            } else {
                let last_modified = chrono::DateTime::UNIX_EPOCH;
                result.objects.push(ObjectMeta { location, last_modified, size: 1, e_tag: None, version: None });
            }
        }
        Ok(PaginatedListResult { result, page_token: None })
    }
}

fn day(number: usize) -> chrono::NaiveDate {
    chrono::NaiveDate::from_ymd_opt(2022, 3, 5).unwrap() + chrono::Days::new(number as u64)
}

/// A function that maps a file's number to its key.
type Layout = fn(usize) -> String;

const LAYOUTS: [(&str, Layout); 10] = [
    ("days", |file| format!("day={}/{file}.parquet", day(file / 100))),
    ("large days", |file| format!("day={}/{file}.parquet", day(file / 5_000))),
    ("small days", |file| format!("day={}/{file}.parquet", day(file / 20))),
    ("days and hours", |file| format!("day={}/hour={:02}/{file}.parquet", day(file / 2_400), file / 100 % 24)),
    ("years", |file| format!("{}/{file}.parquet", day(file / 70).format("year=%Y/month=%-m/day=%-d"))),
    ("a directory for each file", |file| format!("id={file:06}/a.parquet")),
    ("one subdirectory", |file| format!("data/part-{file:05}.parquet")),
    ("padded numbers", |file| format!("part-{file:05}-c000.snappy.parquet")),
    ("plain numbers", |file| format!("{file}.parquet")),
    ("random names", |file| format!("{:032x}.parquet", xxh3_128(&file.to_le_bytes()))),
];

#[tokio::test]
async fn a_long_listing_takes_few_round_trips_and_few_more_requests() {
    for (name, layout) in LAYOUTS {
        let (requests, rounds) = Bucket::new((0..100_000).map(layout), Quirk::None).list(Vec::new()).await;
        assert!(requests <= 140 && rounds <= 20, "{name}: {requests} requests in {rounds} rounds");
    }
}

#[tokio::test]
async fn a_short_listing_takes_one_request_for_each_page() {
    for (name, layout) in LAYOUTS {
        for (files, pages) in [(0, 1), (5, 1), (1_000, 1), (2_000, 2), (3_000, 3)] {
            assert_eq!(Bucket::new((0..files).map(layout), Quirk::None).list(Vec::new()).await, (pages, pages), "{name}");
        }
    }
}

#[tokio::test]
async fn an_earlier_listing_supplies_the_ranges() {
    let (_, layout) = LAYOUTS[0];
    let earlier = Bucket::new((0..20_000).map(layout), Quirk::None);
    let starts = || even_starts(earlier.keys.len(), |at| &earlier.keys[at]);
    assert_eq!(earlier.list(starts()).await, (20, 1));
    // Simulate a bucket that has changed since the first listing: some files were added, and some were deleted, including the
    // last file of each key range.
    let changed = Bucket::new((0..20_500).filter(|file| file % 10 != 9).map(layout), Quirk::None);
    assert_eq!(changed.list(starts()).await, (21, 2));
}

#[tokio::test]
async fn no_key_is_lost_in_a_store_that_lists_in_its_own_way() {
    let city = |file: usize| format!("city={}{}/{file}.parquet", file / 6_000, ["", "-east", " west", ".old"][file / 1_500 % 4]);
    for quirk in [Quirk::IgnoresStart, Quirk::RefusesStart, Quirk::SortsByName] {
        for layout in [city, LAYOUTS[7].1] {
            let bucket = Bucket::new((0..24_000).map(layout), quirk);
            let mut sorted = bucket.keys.clone();
            sorted.sort_unstable();
            for starts in [Vec::new(), even_starts(sorted.len(), |at| &sorted[at])] {
                let (requests, _) = bucket.list(starts).await;
                assert!(requests <= 2 * 24, "{requests}");
            }
        }
    }
}
