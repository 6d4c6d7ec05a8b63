//! Tests that statements share planning work, such as analysed plans and table descriptions. Also counts the requests needed to
//! scan many files.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use flightcache_object::Freshness;
use flightcache_proto::ErrorKind;
use flightcache_server::Settings;

use crate::answers::numbers;
use crate::sql::{ask, assert_kind, client, parquet_of, text};
use crate::store::TestStore;
use crate::support::{Cache, file, settings};

type Holds = fn(Option<i64>) -> bool;

async fn without_reuse(freshness: Freshness) -> Cache {
    Cache::with(Settings { freshness, reuse: false, ..settings() }, TestStore::new()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_text_is_planned_anew_for_another_schema() {
    let cache = without_reuse(Freshness::Always).await;
    let mut sql = client(&cache.server);
    let statement = "SELECT * FROM 's3://lake/t/' WHERE a IS NOT NULL";
    let number: ArrayRef = Arc::new(Int64Array::from(vec![7]));
    let word: ArrayRef = Arc::new(StringArray::from(vec!["seven"]));
    for columns in [vec![("a", &number)], vec![("a", &word)], vec![("b", &number), ("a", &word)]] {
        let rows = RecordBatch::try_from_iter(columns.into_iter().map(|(name, column)| (name, Arc::clone(column)))).unwrap();
        cache.store.put("t/0.parquet", parquet_of(&rows)).await;
        assert_eq!(text(&mut sql, statement).await, arrow::util::pretty::pretty_format_batches(&[rows]).unwrap().to_string());
    }
    cache.store.put("t/0.parquet", file(0, 1, 1, 1)).await;
    assert_kind(&ask(&mut sql, statement).await.unwrap_err(), ErrorKind::NotFound, statement);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statistics_follow_each_file_that_comes_or_changes() {
    let cache = without_reuse(Freshness::Always).await;
    // Statistics give the result of the first statement, and prune files for the second.
    let statements = ["SELECT max(c0) FROM 's3://lake/t/'", "SELECT count(c1 + 0) FROM 's3://lake/t/' WHERE c0 >= 15"];
    for (key, first, expected) in
        [("b", 10, [19, 5]), ("a", 0, [19, 5]), ("c", 20, [29, 15]), ("a", 50, [59, 25]), ("b", 0, [59, 20])]
    {
        cache.store.put(&format!("t/{key}.parquet"), file(first, 10, 4, 2)).await;
        for (statement, expected) in statements.iter().zip(expected) {
            assert_eq!(numbers(&cache, statement).await, [expected], "{statement}, after {key}");
        }
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_files_are_read_in_few_requests() {
    let cache = without_reuse(Freshness::Immutable).await;
    for at in 0..100 {
        cache.store.put(&format!("t/part={}/{at:03}.parquet", at % 2), file(10 * at, 10, 5, 1)).await;
    }
    let plans = || cache.server.engine().metrics().plan_seconds.get_sample_count();
    let ids = || (25..975).filter(|id| id / 10 % 2 == 1);
    let before = plans();
    let sum = "SELECT sum(c0 * part) FROM 's3://lake/t/' WHERE c0 >= 25 AND c0 < 975";
    assert_eq!(numbers(&cache, sum).await, [ids().sum::<i64>()]);
    // Check that scans are not planned once per file. The limit allows two plans for looking up the table, and one or two plans
    // for each partition, which plans consecutive files together.
    let partitions = std::thread::available_parallelism().unwrap().get() as u64;
    assert!(plans() - before <= 3 + partitions, "{} plans", plans() - before);
    let rows = "SELECT c0 FROM 's3://lake/t/' WHERE c0 >= 25 AND c0 < 975 AND part = 1 ORDER BY c0";
    assert!(numbers(&cache, rows).await.into_iter().eq(ids()));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_are_pruned_together_keep_their_own_statistics() {
    let cache = without_reuse(Freshness::Immutable).await;
    // Some files have NULLs, some lack the column, and some have it in a narrower type.
    let value = |id: i64| (id / 10 % 4 != 1 && (id / 10 % 4 != 2 || id % 3 > 0)).then_some(id);
    for at in 0..24 {
        let ids = 10 * at..10 * (at + 1);
        let mut columns = vec![("id", Arc::new(ids.clone().collect::<Int64Array>()) as ArrayRef)];
        let values: ArrayRef = Arc::new(ids.map(value).collect::<Int64Array>());
        match at % 4 {
            1 => {}
            3 => columns.push(("v", arrow::compute::cast(&values, &arrow::datatypes::DataType::Int32).unwrap())),
            _ => columns.push(("v", values)),
        }
        cache.store.put(&format!("t/{at:02}.parquet"), parquet_of(&RecordBatch::try_from_iter(columns).unwrap())).await;
    }
    let conditions: [(&str, Holds); 4] = [
        ("v >= 35 AND v < 205", |v| v.is_some_and(|v| (35..205).contains(&v))),
        ("v <> 64", |v| v.is_some_and(|v| v != 64)),
        ("v IS NOT NULL", |v| v.is_some()),
        ("v IS NULL", |v| v.is_none()),
    ];
    for (condition, holds) in conditions {
        let ids = numbers(&cache, &format!("SELECT id FROM 's3://lake/t/' WHERE {condition} ORDER BY id")).await;
        assert_eq!(ids, (0..240).filter(|&id| holds(value(id))).collect::<Vec<_>>(), "{condition}");
    }
    cache.stop().await;
}
