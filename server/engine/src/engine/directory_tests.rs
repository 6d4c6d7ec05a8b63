//! Tests the rows, column types, warnings and list requests of directory tables, using an in-memory store and a paused clock.
//! `ci/tests/test_large_directories.py` and `ci/tests/test_layouts.py` cover SQL and the S3 protocol.

use arrow::datatypes::{DataType, Field};
use datafusion::common::ScalarValue;
use flightcache_object::Freshness;
use flightcache_proto::ScanRequest;
use serde_json::json;
use tokio::time::Instant;

use super::outage_tests::{Lake, Response, file};
use super::*;

const TABLE: &str = "s3://lake/t/";

/// Returns the key of a file in a table with six files an hour, and ten hours a month.
fn hourly(number: i64) -> String {
    format!("t/month={}/hour={}/{number:08}.parquet", 1_000 + number / 60, number / 6 % 10)
}

fn daily(number: i64) -> String {
    format!("t/day={}/a.parquet", 1_000 + number)
}

/// Returns a lake with `count` files. Each file in `numbered` holds its own number, and all other files hold -1.
async fn lake_of(freshness: Freshness, key: fn(i64) -> String, count: i64, numbered: impl Iterator<Item = i64>) -> Lake {
    let lake = Lake::empty(freshness).await;
    let other = file(&[-1]);
    for number in 0..count {
        lake.put(&key(number), other.clone()).await;
    }
    for number in numbered {
        lake.put(&key(number), file(&[number])).await;
    }
    lake
}

async fn select(lake: &Lake, table: &str, columns: &str, filter: &str) -> Result<Response> {
    let columns = Some(columns.split(' ').map(str::to_owned).collect());
    lake.respond(ScanRequest { columns, filter: Some(filter.to_owned()), ..ScanRequest::new(table) }).await
}

async fn values(lake: &Lake, filter: &str) -> Vec<i64> {
    select(lake, TABLE, "a", filter).await.unwrap().values
}

/// Returns whether `month` and `hour` are integers in a scan of one month.
async fn are_integers(lake: &Lake, month: i64) -> Result<[bool; 2]> {
    let schema = select(lake, TABLE, "a month hour", &format!("month = '{month}'")).await?.schema;
    Ok([1, 2].map(|at| *schema.field(at).data_type() == DataType::Int64))
}

#[tokio::test(start_paused = true)]
async fn each_level_is_pruned_before_it_is_entered() {
    let cases = [
        ("month = 1050 AND hour = 3", 3_018..3_024, 1),
        ("month BETWEEN 1040 AND 1041", 2_400..2_520, 2),
        ("month = 7", 0..0, 0),
    ];
    let lake = lake_of(Freshness::Always, hourly, 6_000, cases.iter().flat_map(|(_, files, _)| files.clone())).await;
    for (filter, files, listings) in cases {
        values(&lake, filter).await;
        lake.take_pages();
        assert_eq!(values(&lake, filter).await, files.collect::<Vec<_>>(), "{filter}");
        // Sampling the table takes five list requests: one for the root, and two each to descend to the first and the last
        // partition.
        assert_eq!(lake.take_pages(), 5 + listings, "{filter}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_filter_that_keeps_many_folders_lists_flat() {
    let lake = lake_of(Freshness::Always, daily, 6_000, 0..100).await;
    values(&lake, "day = 1500").await;
    lake.take_pages();
    assert_eq!(values(&lake, "day < 1100").await, (0..100).collect::<Vec<_>>());
    assert!(lake.take_pages() < 40);
}

#[tokio::test(start_paused = true)]
async fn a_flat_listing_serves_narrower_filters() {
    let lake = lake_of(Freshness::Ttl(Duration::from_hours(1)), daily, 5_200, 0..30).await;
    values(&lake, "day < 1030").await;
    lake.take_pages();
    assert_eq!((values(&lake, "day = 1010").await, lake.take_pages()), (vec![10], 0));
}

#[tokio::test(start_paused = true)]
async fn the_greatest_value_is_found_by_type_in_every_branch() {
    let key = |number: i64| format!("t/month={}/hour={}/{number}.parquet", 1_000 + number % 3, number % 10);
    let lake = lake_of(Freshness::Always, key, 5_100, 0..0).await;
    for hour in [10, 11] {
        lake.put(&format!("t/month=1001/hour={hour}/a.parquet"), file(&[hour])).await;
        tokio::time::advance(Duration::from_secs(1)).await;
        let open =
            Box::pin(lake.engine.opener.open_table(TABLE, Instant::now(), &Caller::everybody(), &Arc::default())).await.unwrap();
        let greatest = open.extreme(&Field::new("hour", DataType::Int64, true), true).await.unwrap();
        assert_eq!(greatest, Some(ScalarValue::from(hour)));
        assert_eq!(values(&lake, &format!("hour = {hour}")).await, [hour]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_table_that_shrinks_or_changes_its_format_is_seen_as_a_new_node_sees_it() {
    let lake = lake_of(Freshness::Always, hourly, 6_000, 0..0).await;
    let [text, hudi] = ["t/month=1030/hour=unknown/a.parquet", "t/.hoodie/hoodie.properties"];
    let bytes = file(&[0]);
    lake.put(text, bytes.clone()).await;
    assert_eq!(are_integers(&lake, 1_001).await, Ok([true, true]));
    lake.delete((3_000..6_000).map(hourly)).await;
    assert_eq!(are_integers(&lake, 1_001).await, Ok([true, false]));
    for key in (3_000..6_000).map(hourly) {
        lake.put(&key, bytes.clone()).await;
    }
    assert_eq!(are_integers(&lake, 1_001).await, Ok([true, true]));
    lake.put(hudi, bytes).await;
    assert!(are_integers(&lake, 1_001).await.unwrap_err().message.contains("Hudi"));
    lake.delete((0..6_000).map(hourly).chain([text, hudi].map(str::to_owned))).await;
    assert!(are_integers(&lake, 1_001).await.unwrap_err().message.contains("no Parquet objects"));
}

#[tokio::test(start_paused = true)]
async fn types_follow_from_the_sample_whatever_was_requested_before() {
    // The table's size is estimated from five evenly spaced months. Putting 900 files in each of those months makes the whole
    // table of 1,001 months appear to exceed the limit on files per request.
    let lake = lake_of(Freshness::Always, |number| hourly(60 * number), 1_001, 0..0).await;
    let bytes = file(&[0]);
    for (month, at) in [1_000, 1_250, 1_500, 1_750, 2_000].into_iter().flat_map(|month| (0..900).map(move |at| (month, at))) {
        lake.put(&format!("t/month={month}/hour={}/{at}.parquet", at % 10), bytes.clone()).await;
    }
    lake.put("t/month=1030/hour=unknown/a.parquet", file(&[1])).await;
    lake.put("t/month=1031/hour=007/a.parquet", file(&[2])).await;
    assert_eq!(are_integers(&lake, 1_050).await, Ok([true, true]));
    for month in [1_030, 1_031] {
        assert!(are_integers(&lake, month).await.unwrap_err().message.contains("PARTITIONED BY"), "{month}");
    }
    assert_eq!(values(&lake, "month = 1030").await, [-1, 1]);
    let declared = json!({"url": TABLE, "partitioned_by": ["month INT", "hour VARCHAR"]}).to_string();
    assert_eq!(select(&lake, &declared, "a", "month = 1031 AND hour = '007'").await.unwrap().values, [2]);
    // Type inference sees all top-level folder names, so one non-numeric month stops `month` from being an integer.
    lake.put("t/month=1900b/hour=1/a.parquet", bytes).await;
    assert!(!are_integers(&lake, 1_050).await.unwrap()[0]);
}

#[tokio::test(start_paused = true)]
async fn copies_are_left_out_and_other_folders_are_named() {
    let lake = Lake::empty(Freshness::Always).await;
    for (name, folders, total, warning) in [
        ("bills", "dt=1 dt=2 staging/batch=1", 3, None),
        ("late", "dt=1 dt=2 late", 7, Some(("off_shape", "late/"))),
        ("runs", "dt=1/run-1 dt=2/run-1 dt=2/run-2", 7, Some(("off_shape", "dt=2/run-2/"))),
        ("staging/logs", "prod staging", 3, None),
    ] {
        // Each file has its own bit, so the sum shows which files were read.
        for (at, folder) in folders.split(' ').enumerate() {
            lake.put(&format!("{name}/{folder}/part-0.parquet").replace("/./", "/"), file(&[1 << at])).await;
        }
        let url = format!("s3://lake/{name}/");
        let Response { schema, values, warnings } = lake.respond(ScanRequest::new(url.as_str())).await.unwrap();
        assert_eq!((values.iter().sum::<i64>(), warnings.len()), (total, usize::from(warning.is_some())), "{name}");
        assert!(schema.fields().iter().all(|field| ["a", "b", "dt"].contains(&field.name().as_str())), "{name}");
        if let Some((code, folder)) = warning {
            assert!(warnings[0].code == code && warnings[0].message.contains(&format!("{url}{folder}")), "{warnings:?}");
        }
    }
    for (name, keys) in [("dated", ["2026-05-01/a", "Latest/a"]), ("flat", ["a", "backup/a"])] {
        for (at, key) in keys.into_iter().enumerate() {
            lake.put(&format!("{name}/{key}.parquet"), file(&[1 << at])).await;
        }
        let error = lake.respond(ScanRequest::new(format!("s3://lake/{name}/"))).await.err().unwrap();
        assert!(error.message.contains("may hold copies") && error.message.contains("exclude"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_exclude_pattern_that_looks_mistyped_is_named() {
    let lake = Lake::empty(Freshness::Always).await;
    lake.put("t/part-0.parquet", file(&[1])).await;
    lake.put("t/staging/part-0.parquet", file(&[2])).await;
    let mistyped = [" staging", "\"staging\"", "{old, staging}", "^staging$", "old|staging"];
    for pattern in mistyped.into_iter().chain(["stag*", "old copy"]) {
        let table = json!({"url": TABLE, "exclude": [pattern]}).to_string();
        let mut warnings = lake.respond(ScanRequest::new(table)).await.unwrap().warnings;
        warnings.retain(|warning| warning.code == "mistyped_exclude");
        assert_eq!(warnings.len(), usize::from(mistyped.contains(&pattern)), "{pattern}");
        assert!(warnings.iter().all(|warning| warning.message.contains(&json!(pattern).to_string())), "{warnings:?}");
    }
}
