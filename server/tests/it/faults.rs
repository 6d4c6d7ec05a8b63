//! Stores that fail, and objects that change while they are read.

use arrow_flight::error::FlightError;
use flightcache::ErrorKind;
use flightcache_object::Freshness;
use object_store::GetRange;

use crate::store::Fate;
use crate::support::{Cache, file, settings, until, values};

const URL: &str = "s3://lake/t.parquet";

#[tokio::test(flavor = "multi_thread")]
async fn an_overwrite_between_footer_and_data_gives_the_new_version_whole() {
    // The files have the same size and different values, so only the version distinguishes them.
    let (old, new) = (file(0, 60_000, 10_000, 2), file(1_000_000, 60_000, 10_000, 2));
    assert_eq!(old.len(), new.len());
    for nth in 0..4 {
        let cache = Cache::serving(old.clone()).await;
        cache.store.overwrite_at(nth, new.clone());
        match cache.do_get(format!(r#"{{"url": "{URL}", "columns": ["c0"]}}"#)).await {
            // Rows of the old version may have been sent before the overwrite was detected.
            // The scan then fails rather than mix versions.
            Err(error) => {
                let FlightError::Tonic(status) = error else { panic!("{error}") };
                assert_eq!(status.code(), tonic::Code::Aborted, "{status}");
                assert!(nth > 0, "before any row was read the server starts over: {status}");
            }
            Ok(batches) => assert!(values(&batches).into_iter().eq(1_000_000..1_060_000), "one version, the new one"),
        }
        assert!(cache.values(URL, "c0").await.unwrap().into_iter().eq(1_000_000..1_060_000));
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_of_another_schema_are_refused() {
    let always = flightcache_server::Settings { freshness: Freshness::Always, ..settings() };
    let cache = Cache::serving_with(always, file(0, 1_000, 1_000, 3)).await;
    let json = format!(r#"{{"url": "{URL}"}}"#);
    let [ticket] = &cache.tickets(&json).await[..] else { panic!("one share") };
    cache.store.put("t.parquet", file(5, 1_000, 1_000, 3)).await;
    assert_eq!(values(&cache.do_get(ticket.clone()).await.unwrap())[0], 5, "a share of all of an object follows it");
    cache.store.put("t.parquet", file(0, 1_000, 1_000, 2)).await;
    let Err(FlightError::Tonic(status)) = cache.do_get(ticket.clone()).await else { panic!("another schema is an error") };
    assert_eq!(status.code(), tonic::Code::Aborted, "{status}");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_a_listing_still_names_is_passed_over() {
    let cache = Cache::start().await;
    for name in ["a", "b"] {
        cache.store.put(&format!("t/{name}.parquet"), file(0, 1_000, 1_000, 1)).await;
    }
    assert_eq!(cache.values("s3://lake/t/", "c0").await.unwrap().len(), 2_000);
    cache.client.evict("s3://lake/t/b.parquet").await.unwrap();
    let mut deleted = false;
    cache.store.script(move |options, _| {
        let fate = if options.range.is_some() && !deleted { Fate::Delete } else { Fate::Serve };
        deleted = true;
        fate
    });
    assert_eq!(cache.values("s3://lake/t/", "c0").await.unwrap().len(), 1_000);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_of_thousands_of_objects_with_a_limit() {
    let cache = Cache::start().await;
    let object = file(0, 10, 10, 1);
    for i in 0..4_200 {
        cache.store.put(&format!("many/{i:05}.parquet"), object.clone()).await;
    }
    let rows = cache.client.scan("s3://lake/many/").filter("c0 >= 5").limit(7).send().await.unwrap().collect().await.unwrap();
    assert_eq!(values(&rows), [5, 6, 7, 8, 9, 5, 6]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_object_is_not_found() {
    let cache = Cache::serving(file(0, 10_000, 10_000, 1)).await;
    cache.store.script(|options, _| if matches!(options.range, Some(GetRange::Bounded(_))) { Fate::Delete } else { Fate::Serve });
    let error = cache.values(URL, "c0").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::NotFound, "{error}");
    assert!(error.message.contains(URL));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_are_typed_and_leave_nothing_behind() {
    for truncate in [false, true] {
        let cache = Cache::serving(file(0, 10_000, 10_000, 2)).await;
        cache.store.script(move |options, _| match (&options.range, truncate) {
            (Some(GetRange::Bounded(_)), false) => Fate::Fail,
            (Some(GetRange::Bounded(_)), true) => Fate::Truncate,
            _ => Fate::Serve,
        });
        let error = cache.values(URL, "c0").await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
        assert!(error.message.contains(URL), "{error}");
        assert_eq!(cache.settled().await.resident_chunks, 0);
        cache.store.script(|_, _| Fate::Serve);
        assert_eq!(cache.values(URL, "c0").await.unwrap().len(), 10_000);
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_leaves_disturbs_nobody() {
    let cache = Cache::serving(file(0, 10_000, 10_000, 1)).await;
    cache.client.info(URL).await.unwrap();
    cache.store.take_reads();
    cache.store.gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let scan = || {
        let client = cache.client.clone();
        tokio::spawn(async move { client.scan(URL).send().await?.collect().await })
    };
    let first = scan();
    until("the first one leads", || cache.server.engine().stats().chunks_missed == 1).await;
    let second = scan();
    until("the second one waits", || cache.server.engine().stats().chunks_joined == 1).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    cache.store.gate.add_permits(1_000);
    assert_eq!(values(&second.await.unwrap().unwrap()).len(), 10_000);
    assert_eq!(cache.store.take_reads().len(), 1, "the load went on for the second");
    cache.stop().await;
}
