//! Directories whose files differ or change, and directories that are named without their closing slash.

use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use datafusion::prelude::SessionContext;
use flightcache_object::Freshness;
use flightcache_server::Settings;

use crate::sql;
use crate::store::{TestStore, shared};
use crate::support::{Cache, file, settings, values};

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_has_the_columns_of_all_files_of_a_partly_declared_table() {
    let cache = Cache::start().await;
    for k in 0..140 {
        cache.store.put(&format!("p/k={k:03}/a.parquet"), file(k * 10, 10, 10, if k == 139 { 2 } else { 1 })).await;
    }
    let mut client = sql::client(&cache.server);
    let create = "CREATE EXTERNAL TABLE p STORED AS PARQUET PARTITIONED BY (k VARCHAR) LOCATION 's3://lake/p/'";
    sql::ask(&mut client, create).await.unwrap();
    let rows = sql::ask(&mut client, "SELECT * FROM p LIMIT 2").await.unwrap();
    assert_eq!(values(&rows).len(), 2);
    let names: Vec<_> = rows[0].schema_ref().fields().iter().map(|field| field.name().as_str()).collect();
    assert_eq!(names, ["c0", "c1", "k"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registered_table_sees_a_change_that_its_cache_cannot_answer_without() {
    for key in ["t/a.parquet", "t/b.parquet"] {
        let freshness = Freshness::Ttl(Duration::from_hours(1));
        let cache = Cache::with(Settings { freshness, ..settings() }, TestStore::new()).await;
        cache.store.put("t/a.parquet", file(0, 200_000, 20_000, 2)).await;
        let session = SessionContext::new();
        session.register_table("t", cache.client.table("s3://lake/t/").await.unwrap()).unwrap();
        let read = async |filter: &str| {
            let rows = session.sql(&format!("SELECT * FROM t WHERE {filter}")).await.unwrap().collect().await.unwrap();
            let mut values = values(&rows);
            values.sort_unstable();
            values
        };
        assert!(read("c0 < 100000").await.into_iter().eq(0..100_000));
        cache.store.take_reads();
        let listings = cache.store.listings();
        assert_eq!(read("c0 < 100000").await.len(), 100_000);
        assert_eq!((cache.store.take_reads().len(), cache.store.listings()), (0, listings), "a repeat asks the store nothing");
        object_store::ObjectStoreExt::delete(&shared(&cache.store), &"t/a.parquet".into()).await.unwrap();
        cache.store.put(key, file(7, 200_000, 20_000, 2)).await;
        assert!(read("c0 >= 0").await.into_iter().eq(7..200_007), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn evicting_a_directory_without_its_slash_reaches_the_disk() {
    let (store, disk) = (Arc::new(TestStore::new()), tempfile::tempdir().unwrap());
    let settings = Settings { disk: vec![disk.path().to_owned()], disk_capacity: ByteSize::mib(128), ..settings() };
    let before = Cache::with(settings.clone(), Arc::clone(&store)).await;
    for name in ["t", "tt"] {
        store.put(&format!("{name}/a.parquet"), file(0, 200_000, 50_000, 1)).await;
        before.values(&format!("s3://lake/{name}"), "c0").await.unwrap();
    }
    before.stop().await;

    let after = Cache::with(settings.clone(), Arc::clone(&store)).await;
    // The source is configured as immutable, so the server sees the new rows only after an eviction.
    for key in ["t/a.parquet", "tt/a.parquet"] {
        store.put(key, file(7, 200_000, 50_000, 1)).await;
    }
    after.client.evict("s3://lake/t").await.unwrap();
    assert!(after.server.engine().stats().disk_records > 0, "the other directory stays");
    after.client.evict("s3://lake/tt").await.unwrap();
    assert_eq!(after.server.engine().stats().disk_records, 0);
    assert_eq!(after.values("s3://lake/t", "c0").await.unwrap().into_iter().min(), Some(7));
    after.stop().await;

    let again = Cache::with(settings, store).await;
    assert_eq!(again.values("s3://lake/tt", "c0").await.unwrap().into_iter().min(), Some(7), "evicted rows do not return");
    again.stop().await;
}
