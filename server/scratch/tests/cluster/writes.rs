//! Puts, deletes and expiry.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flightcache_proto::ErrorKind;
use flightcache_proto::write::PutMode;
use flightcache_scratch::PutOptions;
use futures::future::join_all;

use crate::simulation::{append, configured, data, in_memory, name, on_disk, pass, replace};

fn lasting(seconds: u64, options: PutOptions) -> PutOptions {
    PutOptions { ttl: Some(Duration::from_secs(seconds)), ..options }
}

#[tokio::test(start_paused = true)]
async fn any_range_of_any_size_is_read_without_decoding() {
    for cluster in [on_disk(6), in_memory(6)] {
        for redundancy in ["1", "3", "2+1", "4+2"] {
            for size in [1, 7, 65_530, 65_536, 65_537, 131_072, 262_145, 2 << 20, (4 << 20) + 3] {
                let bytes = data(0, size);
                cluster.put(0, "t", replace(redundancy), &bytes).await.unwrap();
                let part = &cluster.list(1, "t").await.unwrap()[0];
                for range in [0..size, size - 1..size, size / 3..size / 2 + 1] {
                    let read = cluster.read(1, part, range.start as u64..range.end as u64).await.unwrap();
                    assert!(read == bytes[range.clone()], "{redundancy} {size} {range:?}");
                }
                cluster.node(2).delete(&name("t")).await.unwrap();
                assert_eq!(cluster.stored_bytes(), 0);
            }
        }
        assert_eq!(cluster.total(|usage| usage.decoded_stripes + usage.damaged_shards), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_default_is_the_cheapest_that_survives_one_loss() {
    for (nodes, size, expected, factor, needed) in [
        (1, 1 << 20, "1", 1.0, 1),
        (2, 1 << 20, "2", 2.0, 2),
        (3, 1 << 20, "2+1", 1.5, 2),
        (5, 1 << 20, "4+1", 1.25, 2),
        (5, 9_000, "2", 2.0, 2),
    ] {
        let cluster = in_memory(nodes);
        let written = cluster.put(0, "t", replace(""), &data(0, size)).await.unwrap();
        assert_eq!(written.redundancy.unwrap().to_string(), expected);
        assert!((cluster.stored_bytes() as f64 / size as f64 - factor).abs() < 0.01);
        assert!((cluster.total(|usage| usage.data_bytes) as f64 / size as f64 - 1.0).abs() < 0.01);
        assert_eq!(cluster.stored_bytes(), cluster.info("t").stored_bytes);
        assert_eq!(cluster.node(0).nodes_needed(), needed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_put_changes_nothing_and_leaves_nothing() {
    let cluster = configured(3, |config| config.capacity_bytes = 2 << 20);
    let old = data(0, 100);
    cluster.put(0, "t", replace("3"), &old).await.unwrap();
    for (options, kind) in [
        (replace("2+1"), ErrorKind::ResourceExhausted),
        (replace(""), ErrorKind::ResourceExhausted),
        (replace("4+2"), ErrorKind::Unavailable),
        (lasting(1 << 40, replace("")), ErrorKind::InvalidRequest),
        (PutOptions { mode: PutMode::Create, ..append() }, ErrorKind::InvalidRequest),
        (PutOptions { schema_tag: 1, ..append() }, ErrorKind::Changed),
    ] {
        assert_eq!(cluster.put(1, "t", options, &data(1, 5 << 20)).await.unwrap_err().kind, kind);
        assert_eq!(cluster.stored_bytes(), 3 * 108);
        assert_eq!(cluster.files(2, "shards").len(), 1);
    }
    cluster.assert_has("t", &[&old]).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_put_is_kept_and_an_abandoned_one_is_not() {
    let cluster = on_disk(3);
    for kills_writer in [false, true] {
        let mut put = cluster.node(0).put(name("t"), replace("2+1")).await.unwrap();
        put.write(data(0, 3 << 20)).await.unwrap();
        pass(30).await;
        assert_eq!(cluster.holders().len(), 3);
        if kills_writer {
            cluster.kill(0);
        }
        drop(put);
        pass(12).await;
        assert_eq!((cluster.stored_bytes(), cluster.files(1, "shards").len()), (0, 0));
        cluster.assert_has("t", &[]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn of_racing_writers_one_creates_and_all_append() {
    let cluster = in_memory(4);
    let parts: Vec<_> = (0..12).map(|seed| data(seed, 100)).collect();
    let race = |dataset, options: PutOptions| {
        let cluster = &cluster;
        join_all(parts.iter().enumerate().map(move |(at, part)| cluster.put(at % 4, dataset, options.clone(), part)))
    };
    let created = race("created", PutOptions { mode: PutMode::Create, ..append() }).await;
    let winners: Vec<_> = parts.iter().zip(created).filter_map(|(part, result)| result.is_ok().then_some(part)).collect();
    assert_eq!(winners.len(), 1);
    cluster.assert_has("created", &winners).await;

    assert!(race("appended", append()).await.iter().all(Result::is_ok));
    let read = cluster.get(0, "appended").await.unwrap();
    assert!(read.len() == parts.len() && parts.iter().all(|part| read.contains(part)));

    let retried = race("retried", PutOptions { token: Some("once".into()), ..append() }).await;
    assert_eq!(retried.into_iter().filter(|written| !written.as_ref().unwrap().duplicate).count(), 1);
    assert_eq!(cluster.stored_bytes(), (1 + 12 + 1) * 2 * 108);
}

#[tokio::test(start_paused = true)]
async fn a_later_write_wins_against_a_clock_that_is_ahead() {
    let cluster = in_memory(2);
    cluster.set(0, |node| node.clock_ahead_ms = 600_000);
    cluster.put(0, "t", replace(""), &data(0, 10)).await.unwrap();
    cluster.put(1, "t", replace(""), &data(1, 10)).await.unwrap();
    cluster.assert_has("t", &[&data(1, 10)]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replaced_version_serves_its_readers_until_they_stop_or_its_space_is_needed() {
    let cluster = configured(1, |config| config.capacity_bytes = 5 << 20);
    let old = data(0, 2 << 20);
    cluster.put(0, "t", replace(""), &old).await.unwrap();
    let part = &cluster.list(0, "t").await.unwrap()[0];
    cluster.put(0, "t", replace(""), &data(1, 10)).await.unwrap();
    for _ in 0..4 {
        pass(3).await;
        assert_eq!(cluster.read(0, part, 0..9).await.unwrap(), old[..9]);
    }
    pass(6).await;
    assert_eq!(cluster.read(0, part, 0..9).await.unwrap_err().kind, ErrorKind::NotFound);
    assert_eq!(cluster.stored_bytes(), 18);
    for _ in 0..4 {
        cluster.put(0, "t", replace(""), &old).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_dataset_expires_whole_and_an_append_can_extend_it() {
    let cluster = on_disk(3);
    let part = data(0, 100);
    let first = cluster.put(0, "t", lasting(10, replace("3")), &part).await.unwrap();
    let second = cluster.put(1, "t", append(), &part).await.unwrap();
    assert_eq!((second.expires_ms, second.redundancy), (first.expires_ms, first.redundancy));
    cluster.kill(2);
    cluster.put(1, "t", PutOptions { mode: PutMode::Append, ..lasting(20, replace("2")) }, &part).await.unwrap();
    pass(18).await;
    cluster.start(2);
    cluster.assert_has("t", &[&part; 3]).await;
    assert_eq!(cluster.holders().len(), 3);
    pass(3).await;
    cluster.assert_has("t", &[]).await;
    assert_eq!(cluster.stored_bytes(), 0);
    cluster.put(1, "t", append(), &part).await.unwrap();
    cluster.assert_has("t", &[&part]).await;
}

#[tokio::test(start_paused = true)]
async fn a_tombstone_outlives_the_data_and_then_goes() {
    let cluster = on_disk(3);
    cluster.put(0, "t", lasting(48 * 3_600, replace("3")), &data(0, 100)).await.unwrap();
    cluster.kill(1);
    cluster.kill(2);
    cluster.node(0).delete(&name("t")).await.unwrap();
    for (hours, returning, tombstones) in [(47, 1, 1), (50, 2, 0)] {
        cluster.skipped_ms.store(hours * 3_600_000, Ordering::Relaxed);
        pass(1).await;
        cluster.start(returning);
        cluster.assert_has("t", &[]).await;
        pass(1).await;
        assert_eq!((cluster.stored_bytes(), cluster.files(returning, "manifests").len()), (0, tombstones));
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_below_another_is_no_part_of_it() {
    let cluster = in_memory(1);
    cluster.put(0, "a", replace(""), &data(0, 10)).await.unwrap();
    cluster.put(0, "a/b", replace(""), &data(1, 10)).await.unwrap();
    cluster.assert_has("a", &[&data(0, 10)]).await;
    assert_eq!(cluster.node(0).names("a/"), [name("a/b")]);
}

#[tokio::test(start_paused = true)]
async fn a_nearly_full_node_does_not_limit_the_default() {
    let cluster = configured(4, |config| config.capacity_bytes = 2 << 20);
    cluster.put(0, "filler", replace("1"), &data(0, 1_900_000)).await.unwrap();
    let written = cluster.put(0, "t", replace(""), &data(1, 3 << 20)).await.unwrap();
    assert_eq!(written.redundancy.unwrap().to_string(), "2+1");
}
