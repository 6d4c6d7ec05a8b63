//! Compares a server with result caching against a server without it, using random statements while files are added,
//! overwritten and deleted.

use object_store::path::Path;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::pair::{Pair, Reused, events};
use super::window;
use crate::store::shared;
use crate::support::seed;

const STEPS: usize = 30;
/// Range of the files' start times, in seconds. It is small enough for files to overlap in time, as they do with late rows.
const SECONDS: i64 = 4_000;

const CONJUNCTS: [&str; 10] = [
    "amount >= 0",
    "amount > 50",
    "shop > 5",
    "kind IS NOT NULL",
    "kind LIKE '%i%'",
    "ratio < 2",
    "(amount < 20 OR shop = 4)",
    "point['x'] = 1",
    "day = 1",
    "shop + day < 6",
];
const KEYS: [&str; 7] = ["kind", "shop", "day", "ratio", "date_bin(INTERVAL '5 minutes', at)", "amount > 30", "point['x']"];
const AGGREGATES: [&str; 9] = [
    "count(*)",
    "count(amount)",
    "sum(amount)",
    "sum(shop + day)",
    "avg(amount)",
    "max(kind)",
    "min(at)",
    "count(DISTINCT shop)",
    "sum(id) FILTER (WHERE kind = 'view')",
];

/// Returns a random statement with the placeholder `{filter}` for its filter.
fn panel(random: &mut StdRng) -> String {
    let key = KEYS.choose(random).unwrap();
    let aggregates = AGGREGATES.sample(random, 2).copied().collect::<Vec<_>>().join(", ");
    match random.random_range(0..7) {
        0 => format!("SELECT {aggregates} FROM events WHERE {{filter}}"),
        1 => format!("SELECT id, {key} FROM events WHERE {{filter}}"),
        2 => "SELECT amount, id FROM events WHERE {filter} ORDER BY amount, id LIMIT 5".to_owned(),
        3 => format!(
            "SELECT name, {aggregates} FROM events JOIN (VALUES (1, 'a'), (7, 'b')) s(s, name) ON shop = s WHERE {{filter}} GROUP BY 1"
        ),
        _ => format!("SELECT {key}, {aggregates} FROM events WHERE {{filter}} GROUP BY 1"),
    }
}

async fn compare(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let pair = Pair::start(0).await;
    // Use only a few distinct queries and filters, so that they repeat and hit the cache.
    let panels: Vec<String> = (0..4).map(|_| panel(&mut random)).collect();
    let conjuncts: Vec<&str> = CONJUNCTS.sample(&mut random, 2).copied().collect();
    let mut files: Vec<String> = Vec::new();
    for step in 0..STEPS {
        let rows = |random: &mut StdRng| events(random.random_range(0..SECONDS), random.random_range(1..1_500));
        match random.random_range(0..10) {
            change if change == 0 || files.len() < 3 => {
                files.push(format!("events/day={}/{step}.parquet", step % 3));
                pair.store.put(&files[files.len() - 1], rows(&mut random)).await;
            }
            1 => pair.store.put(files.choose(&mut random).unwrap(), rows(&mut random)).await,
            2 => {
                let path = Path::from(files.swap_remove(random.random_range(0..files.len())));
                object_store::ObjectStoreExt::delete(&shared(&pair.store), &path).await.unwrap();
            }
            _ => {}
        }
        let mut filter = conjuncts.sample(&mut random, 1 + step % 2).map(ToString::to_string).collect::<Vec<_>>();
        if random.random() {
            filter.push(window(random.random_range(0..SECONDS / 4), random.random_range(SECONDS..2 * SECONDS)));
        }
        pair.compare(&panels.choose(&mut random).unwrap().replace("{filter}", &filter.join(" AND "))).await;
    }
    let reused = Reused::of(&pair.on);
    assert!(reused.masks().0 + reused.states().0 > 0, "{reused:?}");
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reuse_changes_no_result_first_seed() {
    compare(seed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reuse_changes_no_result_second_seed() {
    compare(!seed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reuse_changes_no_result_third_seed() {
    compare(seed() ^ (1 << 32)).await;
}
