//! Tests for typical bugs of result caches. Each test runs a series of similar queries, and compares every result with that of
//! a server without result caching.
//!
//! Tests with deleted rows or swapped names need an Iceberg or Delta table, and are in `ci/tests/test_reuse.py`.

use std::sync::Arc;

use arrow::array::{Int64Array, StringArray};
use flightcache::ErrorKind;

use super::pair::{EVENTS, FILE_ROWS, Pair, Reused, events, parquet, rows_of};
use crate::store::Fate;
use crate::support::until;

/// Runs each query twice. Asserts that the first run reuses no cached partial aggregates of other queries, and that the second
/// run reuses those of the first.
async fn each_has_its_own_states(pair: &Pair, queries: impl IntoIterator<Item = String>) {
    for sql in queries {
        assert_eq!(pair.ask(&sql).await.states().0, 0, "{sql}");
        assert_eq!(pair.ask(&sql).await.states(), (4, 0), "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_and_top_k_cut_no_result_short() {
    let pair = Pair::start(2).await;
    let limited = async || {
        let scan = pair.client.scan(EVENTS).filter("amount % 3 = 0").limit(2).in_one_request();
        scan.send().await.unwrap().collect().await.unwrap()
    };
    limited().await;
    assert_eq!(pair.on.engine().stats().result_bytes, 0);
    for _ in 0..3 {
        limited().await;
        pair.ask("SELECT id FROM events WHERE amount % 3 = 0 ORDER BY shop DESC, id LIMIT 3").await;
        pair.ask("SELECT shop, sum(amount) FROM events GROUP BY shop ORDER BY shop LIMIT 2").await;
        pair.ask("SELECT count(*) FROM (SELECT DISTINCT shop FROM events LIMIT 2)").await;
    }
    assert!(pair.ask("SELECT id FROM events WHERE amount % 3 = 0").await.masks().0 > 0);
    assert!(pair.ask("SELECT shop, sum(amount) FROM events GROUP BY shop").await.states().0 > 0);
    pair.ask("SELECT DISTINCT shop FROM events").await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_join_remove_no_rows_from_a_result() {
    let pair = Pair::start(2).await;
    let regions: StringArray = (0..10).map(|shop| Some(["north", "south", "east"][shop % 3])).collect();
    let shops = parquet([("shop", Arc::new((0..10).collect::<Int64Array>())), ("region", Arc::new(regions))]);
    pair.store.put("shops.parquet", shops).await;
    let joined = |columns: &str, region: &str, rest: &str| {
        format!("SELECT {columns} FROM events JOIN 's3://lake/shops.parquet' s USING (shop) WHERE region = '{region}' {rest}")
    };
    let mut reused = Vec::new();
    for region in ["north", "south", "east", "north"] {
        let sums = pair.ask(&joined("region, sum(amount)", region, "GROUP BY region")).await;
        let rows = pair.ask(&joined("id", region, "AND amount % 9 = 0")).await;
        reused.push((sums.states().0, rows.masks().0));
    }
    assert!(reused[2..].iter().all(|&(states, masks)| states == 8 && masks >= 8), "{reused:?}");
    pair.ask("SELECT shop, sum(amount) FROM events GROUP BY shop").await;
    pair.ask("SELECT id FROM events WHERE amount % 9 = 0").await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_literal_is_part_of_the_key() {
    let pair = Pair::start(1).await;
    let filters =
        ["amount IN (1, 2, 3, 4, 5)", "amount IN (1, 2, 3, 4, 6)", "shop IN (1, 2, 3, 4, 6)", "kind = 'view'", "kind = ''"];
    each_has_its_own_states(&pair, filters.map(|filter| format!("SELECT sum(id) FROM events WHERE {filter}"))).await;
    let sums =
        ["sum(id % 3)", "sum(id % 4)", "sum(shop % 4)", "sum(id) FILTER (WHERE shop = 1)", "sum(id) FILTER (WHERE shop = 2)"];
    each_has_its_own_states(&pair, sums.map(|sum| format!("SELECT {sum} FROM events"))).await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn floats_that_print_alike_are_different() {
    let pair = Pair::start(1).await;
    let bounds = ["1.0", "1.0000000000000002", "0.9999999999999999", "1.0000001"];
    each_has_its_own_states(&pair, bounds.map(|bound| format!("SELECT sum(id) FROM events WHERE ratio >= {bound}"))).await;
    for zero in ["0.0", "-0.0", "0.0"] {
        pair.ask(&format!("SELECT max(CASE WHEN shop < 20 THEN CAST('{zero}' AS DOUBLE) ELSE ratio END) FROM events")).await;
    }
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn constants_outside_the_file_and_conversions_are_part_of_the_key() {
    let pair = Pair::start(0).await;
    pair.store.put("sales/month=04/0.parquet", events(0, FILE_ROWS)).await;
    for (name, amount, month) in
        [("numbers", "BIGINT", "BIGINT"), ("texts", "BIGINT", "VARCHAR"), ("doubles", "DOUBLE", "BIGINT")]
    {
        let columns = format!("(amount {amount}, missing BIGINT) PARTITIONED BY (month {month})");
        pair.compare(&format!("CREATE EXTERNAL TABLE {name} {columns} STORED AS PARQUET LOCATION 's3://lake/sales/'")).await;
    }
    // Each case is a table and a grouping column. All tables read the same file, but the cases must not share cached results.
    // They differ in the type of `month`, in the type of `amount`, or by grouping on a column that the file lacks.
    let cases = [("numbers", "month"), ("texts", "month"), ("numbers", "missing"), ("doubles", "month")];
    each_has_its_own_states(&pair, cases.map(|(table, key)| format!("SELECT {key}, sum(amount / 2) FROM {table} GROUP BY 1")))
        .await;
    for (table, key) in [cases[0], cases[2], cases[0], cases[3]] {
        pair.ask(&format!("SELECT amount FROM {table} WHERE amount / 2 = coalesce({key}, 7)")).await;
    }
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subquery_is_not_taken_for_its_earlier_result() {
    let pair = Pair::start(1).await;
    for bound in [10, 10, 10, 90, 10] {
        pair.store.put("bounds.parquet", parquet([("bound", Arc::new(Int64Array::from(vec![bound, 0])))])).await;
        let bounds = "'s3://lake/bounds.parquet'";
        pair.compare(&format!("SELECT sum(id) FROM events WHERE amount > (SELECT sum(bound) FROM {bounds})")).await;
        pair.compare(&format!("SELECT sum(amount * (SELECT sum(bound) FROM {bounds})) FROM events")).await;
        pair.compare(&format!("SELECT id FROM events WHERE amount IN (SELECT bound FROM {bounds}) AND shop < 9")).await;
    }
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn time_zones_are_part_of_the_key() {
    let pair = Pair::start(1).await;
    let zones = ["+00:00", "+05:45", "-00:15"];
    let by_hour = |zone: &str| format!("SELECT date_trunc('hour', at AT TIME ZONE '{zone}'), count(*) FROM events GROUP BY 1");
    each_has_its_own_states(&pair, zones.map(by_hour)).await;
    for zone in zones.iter().cycle().take(6) {
        pair.ask(&format!("SELECT id FROM events WHERE date_part('minute', at AT TIME ZONE '{zone}') = 5")).await;
    }
    // This table reads the same column of the same file without a time zone.
    pair.compare(&format!("CREATE EXTERNAL TABLE naive (at TIMESTAMP(6)) STORED AS PARQUET LOCATION '{EVENTS}'")).await;
    let by_hour = |table: &str| format!("SELECT date_trunc('hour', at), max(at) FROM {table} GROUP BY 1");
    each_has_its_own_states(&pair, ["events", "naive"].map(by_hour)).await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bounds_prove_nothing_about_null_and_nan() {
    let pair = Pair::start(1).await;
    let sum = |filter: &str| format!("SELECT sum(id) FROM events WHERE {filter}");
    pair.ask(&sum("true")).await;
    assert_eq!(pair.ask(&sum("id >= 0")).await.states(), (4, 0));
    assert_eq!(pair.ask(&sum("at < now()")).await.states(), (4, 0));
    // Two of the row groups have NULLs.
    assert_eq!(pair.ask(&sum("amount >= 0")).await.states(), (2, 2));
    assert_eq!(pair.ask(&sum("ratio < 100")).await.states(), (0, 4));
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volatile_functions_leave_nothing() {
    let pair = Pair::start(1).await;
    for sql in ["SELECT sum(id * id) FROM events WHERE random() < 0.5", "SELECT sum(id * random()) FROM events"] {
        let mut answers = std::collections::HashSet::new();
        for _ in 0..3 {
            answers.insert(rows_of(&pair.client, sql).await.unwrap());
        }
        assert_eq!(answers.len(), 3, "{sql}");
    }
    for _ in 0..3 {
        // The server may also refuse a volatile filter.
        if let Ok(stream) = pair.client.scan(EVENTS).filter("random() * id < 500").send().await {
            drop(stream.collect().await);
        }
    }
    assert_eq!(pair.on.engine().stats().results_published, 0);
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_and_failed_statements_leave_nothing_and_block_nobody() {
    let pair = Pair::start(0).await;
    // The file is too large to be read together with its footer.
    pair.store.put("t.parquet", crate::support::file(0, 100_000, 100_000, 2)).await;
    pair.ask("SELECT sum(c1 % 2) FROM 's3://lake/t.parquet'").await;
    let before = Reused::of(&pair.on);
    let sql = "SELECT c0 % 2, sum(c0) FROM 's3://lake/t.parquet' GROUP BY 1";
    pair.store.script(
        |options, _| if matches!(options.range, Some(object_store::GetRange::Bounded(_))) { Fate::Hold } else { Fate::Serve },
    );
    let cancel = async {
        until("its load is in flight", || pair.on.engine().stats().in_flight_bytes > 0).await;
        pair.client.cancel_statement(&pair.client.statements().await.unwrap()[0].id).await.unwrap();
    };
    assert!(tokio::join!(rows_of(&pair.client, sql), cancel).0.is_err());
    until("its load has ended", || pair.on.engine().stats().in_flight_bytes == 0).await;
    pair.store.script(|_, _| Fate::Serve);
    for _ in 0..2 {
        let failing = rows_of(&pair.client, "SELECT sum(1 / (c0 - 99999)) FROM 's3://lake/t.parquet'").await;
        assert_eq!(failing.unwrap_err().kind, ErrorKind::InvalidRequest);
    }
    assert_eq!(Reused::of(&pair.on).since(before).states(), (0, 0));
    assert_eq!(pair.ask(sql).await.states(), (0, 1));
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_in_rows_that_a_join_removes_fails_no_later_run() {
    let pair = Pair::start(2).await;
    pair.store.put("open.parquet", parquet([("shop", Arc::new(Int64Array::from(vec![3, 4])))])).await;
    pair.store
        .put("sales.parquet", parquet([("shop", Arc::new((0..2_000).map(|row| row * 7 % 100).collect::<Int64Array>()))]))
        .await;
    // Both subqueries would divide by zero for shop 0, but the join with the open shops removes that shop. Only two shops are
    // open, so their ids are pushed into the scan as a filter.
    for per_shop in [
        "SELECT shop, sum(100 / shop) AS total FROM 's3://lake/sales.parquet' GROUP BY shop",
        "SELECT shop, count(*) AS total FROM 's3://lake/sales.parquet' WHERE 100 % shop = 1 GROUP BY shop",
    ] {
        for _ in 0..3 {
            pair.ask(&format!("SELECT total FROM 's3://lake/open.parquet' o JOIN ({per_shop}) a ON a.shop = o.shop")).await;
        }
    }
    pair.stop().await;
}
