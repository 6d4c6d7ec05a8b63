//! Lost nodes, damage, partitions and drains.

use flightcache_proto::ErrorKind;
use flightcache_proto::write::DatasetHealth::{Degraded, Healthy, Unavailable};
use flightcache_scratch::PutOptions;

use crate::simulation::{REPAIR_DELAY_S, append, configured, data, flip_byte, in_memory, name, on_disk, pass, replace};

const REPAIRED_S: u64 = REPAIR_DELAY_S + 3;

#[tokio::test(start_paused = true)]
async fn any_two_of_six_may_be_lost_but_no_third() {
    let bytes = data(0, 600_001);
    for (first, second) in (0..6).flat_map(|first| (0..first).map(move |second| (first, second))) {
        let cluster = in_memory(6);
        cluster.put(0, "t", replace("4+2"), &bytes).await.unwrap();
        assert_eq!(cluster.node(0).nodes_needed(), 6);
        cluster.kill(first);
        // Make all requests to the node fail, while the node remains a cluster member.
        cluster.set(second, |node| node.fails = Some(""));
        cluster.assert_has("t", &[&bytes]).await;
        cluster.kill(second);
        assert_eq!(cluster.info("t").health, Degraded);
        cluster.kill(cluster.live()[0]);
        assert_eq!(cluster.get(cluster.live()[0], "t").await.unwrap_err().kind, ErrorKind::Unavailable);
        assert_eq!(cluster.info("t").health, Unavailable);
    }
}

#[tokio::test(start_paused = true)]
async fn repair_lets_one_holder_after_the_other_die() {
    let bytes = data(0, 3 << 20);
    for (redundancy, last) in [("2+1", "2+1"), ("2", "2"), ("", "2+1")] {
        let cluster = in_memory(6);
        cluster.put(0, "t", replace(redundancy), &bytes).await.unwrap();
        for _ in 0..3 {
            cluster.kill(cluster.holders()[0]);
            pass(REPAIR_DELAY_S - 1).await;
            assert_eq!(cluster.info("t").health, Degraded);
            pass(4).await;
            assert_eq!((cluster.info("t").health, cluster.stored_bytes()), (Healthy, cluster.info("t").stored_bytes));
        }
        assert_eq!(cluster.info("t").redundancy.to_string(), last);
        cluster.assert_has("t", &[&bytes]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn repair_keeps_to_its_rate() {
    let cluster = configured(4, |config| {
        config.directory = None;
        config.repair_bytes_per_second = 1 << 20;
    });
    cluster.put(0, "t", replace("2+1"), &data(0, 12 << 20)).await.unwrap();
    cluster.kill(cluster.holders()[0]);
    pass(REPAIR_DELAY_S + 9).await;
    assert_eq!(cluster.info("t").health, Degraded);
    pass(3).await;
    assert_eq!(cluster.info("t").health, Healthy);
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_was_given_up_for_lost_stays_until_its_replacement_is_confirmed() {
    let cluster = on_disk(4);
    let bytes = data(0, 300_000);
    cluster.put(0, "t", replace("2+1"), &bytes).await.unwrap();
    let holders = cluster.holders();
    let spare = (0..4).find(|at| !holders.contains(at)).unwrap();
    cluster.split(&holders[..1]).await;
    pass(60).await;
    assert_eq!(cluster.holders().len(), 4);
    cluster.set(spare, |node| node.fails = Some("holds"));
    cluster.split(&[]).await;
    pass(60).await;
    assert_eq!(cluster.holders().len(), 4);
    cluster.kill(spare);
    cluster.kill(holders[1]);
    pass(2).await;
    cluster.assert_has("t", &[&bytes]).await;
    cluster.start(spare);
    cluster.start(holders[1]);
    pass(REPAIRED_S).await;
    assert_eq!((cluster.info("t").health, cluster.holders().len()), (Healthy, 3));
}

#[tokio::test(start_paused = true)]
async fn damage_is_found_without_a_read_and_repaired() {
    let cluster = on_disk(3);
    let bytes = data(0, 300_000);
    cluster.put(0, "t", replace("2+1"), &bytes).await.unwrap();
    for round in 0..9 {
        let shard = &cluster.files(round % 3, "shards")[0];
        match round / 3 {
            0 => flip_byte(shard, 100_000),
            1 => std::fs::File::options().write(true).open(shard).unwrap().set_len(70_000).unwrap(),
            _ => std::fs::remove_file(shard).unwrap(),
        }
        pass(15).await;
        assert_eq!((cluster.info("t").health, cluster.stored_bytes()), (Healthy, cluster.info("t").stored_bytes));
        assert_eq!(cluster.total(|usage| usage.damaged_shards), round as u64 + 1);
    }
    cluster.assert_has("t", &[&bytes]).await;
}

#[tokio::test(start_paused = true)]
async fn damage_counts_by_stripe() {
    let bytes = data(0, 300_000);
    for (offsets, expected) in [([1_000, 70_000, 140_000], Ok(true)), ([1_000, 2_000, 140_000], Err(ErrorKind::Corrupt))] {
        let cluster = on_disk(3);
        cluster.put(0, "t", replace("2+1"), &bytes).await.unwrap();
        (0..3).for_each(|at| flip_byte(&cluster.files(at, "shards")[0], offsets[at]));
        assert_eq!(cluster.get(0, "t").await.map(|parts| parts == [bytes.clone()]).map_err(|error| error.kind), expected);
        pass(15).await;
        assert_eq!(cluster.info("t").health, if expected.is_ok() { Healthy } else { Unavailable });
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_manifest_is_an_error_until_a_peer_replaces_it() {
    let cluster = on_disk(2);
    let bytes = data(0, 100);
    cluster.put(0, "t", replace("1"), &bytes).await.unwrap();
    assert_eq!(cluster.holders(), [0]);
    cluster.kill(0);
    cluster.kill(1);
    flip_byte(&cluster.files(0, "manifests")[0], 200);
    cluster.start(0);
    pass(30).await;
    assert_eq!(cluster.get(0, "t").await.unwrap_err().kind, ErrorKind::Corrupt);
    assert_eq!(cluster.put(0, "t", append(), &bytes).await.unwrap_err().kind, ErrorKind::Corrupt);
    cluster.start(1);
    cluster.assert_has("t", &[&bytes]).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_drains_to_one_node_and_grows_again() {
    let cluster = in_memory(4);
    let bytes = data(0, 300_000);
    let datasets = [("single", "1"), ("copied", "3"), ("coded", "2+1"), ("default", "")];
    for (dataset, redundancy) in datasets {
        cluster.put(0, dataset, replace(redundancy), &bytes).await.unwrap();
    }
    for at in 0..3 {
        assert_eq!(cluster.drain(at).await, 0);
        cluster.kill(at);
        assert_eq!(cluster.info("default").health, if at < 2 { Healthy } else { Degraded });
        for (dataset, _) in datasets {
            cluster.assert_has(dataset, &[&bytes]).await;
        }
    }
    (4..6).for_each(|at| cluster.start(at));
    pass(REPAIRED_S).await;
    assert_eq!(datasets.map(|(dataset, _)| cluster.info(dataset).health), [Healthy; 4]);
    assert_eq!(cluster.info("default").redundancy.to_string(), "2+1");
    assert_eq!(cluster.stored_bytes(), datasets.iter().map(|(dataset, _)| cluster.info(dataset).stored_bytes).sum::<u64>());
}

#[tokio::test(start_paused = true)]
async fn a_drain_without_room_says_so_and_keeps_its_shards() {
    let cluster = configured(2, |config| config.capacity_bytes = 1_000);
    for dataset in ["a", "b"] {
        cluster.put(0, dataset, replace("1"), &data(0, 800)).await.unwrap();
    }
    assert_eq!(cluster.node(0).nodes_needed(), 3);
    assert_eq!(cluster.drain(0).await, 1);
    assert_eq!(cluster.holders(), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_sides_of_a_partition_merge() {
    let cluster = in_memory(4);
    let [old, left, right] = [0, 1, 2].map(|seed| data(seed, 100));
    for dataset in ["appended", "replaced", "deleted"] {
        cluster.put(0, dataset, replace(""), &old).await.unwrap();
    }
    cluster.split(&[0, 1]).await;
    for (at, part) in [(0, &left), (3, &right)] {
        cluster.put(at, "appended", append(), part).await.unwrap();
        cluster.put(at, "replaced", replace(""), part).await.unwrap();
        cluster.put(at, "retried", PutOptions { token: Some("once".into()), ..append() }, &old).await.unwrap();
    }
    cluster.node(3).delete(&name("deleted")).await.unwrap();
    cluster.split(&[]).await;
    cluster.assert_has("deleted", &[]).await;
    cluster.assert_has("appended", &[&old, &left, &right]).await;
    cluster.assert_has("replaced", &[&right]).await;
    cluster.assert_has("retried", &[&old]).await;
}

#[tokio::test(start_paused = true)]
async fn a_holder_without_the_manifest_fails_the_put_and_catches_up() {
    let cluster = in_memory(2);
    cluster.set(1, |node| node.fails = Some("merge"));
    assert_eq!(cluster.put(0, "t", replace("2"), &data(0, 10)).await.unwrap_err().kind, ErrorKind::Unavailable);
    pass(2).await;
    cluster.kill(0);
    cluster.assert_has("t", &[&data(0, 10)]).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_member_does_not_reduce_the_default_to_one_copy() {
    let cluster = in_memory(2);
    pass(1).await;
    cluster.set(1, |node| node.fails = Some(""));
    assert_eq!(cluster.put(0, "t", replace(""), &data(0, 10)).await.unwrap_err().kind, ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_hanging_member_stops_no_call_and_its_late_work_revives_nothing() {
    let (old, new) = (data(0, 300_000), data(1, 300_000));
    // Let each node hang in turn, so that one iteration hits the node that serializes the dataset's commits.
    for hanging in 0..4 {
        let cluster = in_memory(4);
        let at = (hanging + 1) % 4;
        cluster.put(at, "t", replace("3+1"), &old).await.unwrap();
        cluster.set(hanging, |node| node.hangs = Some(""));
        cluster.assert_has("t", &[&old]).await;
        cluster.put(at, "t", replace("2+1"), &new).await.unwrap();
        assert!(cluster.get(at, "t").await.unwrap().iter().eq([&new]));
        cluster.set(hanging, |node| node.hangs = None);
        cluster.node(at).delete(&name("t")).await.unwrap();
        pass(120).await;
        cluster.assert_has("t", &[]).await;
        assert_eq!(cluster.stored_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_arrives_after_its_put_has_failed_is_removed() {
    let cluster = in_memory(3);
    cluster.set(1, |node| node.hangs = Some("write"));
    assert_eq!(cluster.put(0, "t", replace("2+1"), &data(0, 300_000)).await.unwrap_err().kind, ErrorKind::Unavailable);
    pass(61).await;
    assert_eq!(cluster.holders(), [1]);
    pass(60).await;
    cluster.assert_has("t", &[]).await;
    assert_eq!(cluster.stored_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stood_still_catches_up_before_it_serves() {
    let cluster = in_memory(2);
    cluster.put(0, "t", replace("2"), &data(0, 10)).await.unwrap();
    cluster.set(1, |node| node.fails = Some(""));
    cluster.node(0).delete(&name("t")).await.unwrap();
    tokio::time::advance(std::time::Duration::from_secs(5)).await;
    assert_eq!(cluster.list(1, "t").await.unwrap_err().kind, ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_returning_node_serves_nothing_until_a_member_responds() {
    let cluster = on_disk(2);
    cluster.put(0, "t", replace("2"), &data(0, 10)).await.unwrap();
    cluster.kill(1);
    cluster.node(0).delete(&name("t")).await.unwrap();
    cluster.set(0, |node| node.fails = Some(""));
    cluster.start(1);
    assert_eq!(cluster.get(1, "t").await.unwrap_err().kind, ErrorKind::Unavailable);
    cluster.set(0, |node| node.fails = None);
    cluster.assert_has("t", &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_is_acknowledged_only_once_the_holders_have_the_manifest() {
    let cluster = in_memory(2);
    let once = PutOptions { token: Some("once".into()), ..append() };
    for fails in [Some("merge"), Some("merge"), None] {
        cluster.set(1, |node| node.fails = fails);
        let written = cluster.put(0, "t", once.clone(), &data(0, 10)).await;
        assert_eq!(written.is_ok_and(|written| written.duplicate), fails.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_side_with_enough_shards_extends_the_ttl() {
    let cluster = in_memory(3);
    let bytes = data(0, 1_000);
    let ttl = |seconds| Some(std::time::Duration::from_secs(seconds));
    cluster.put(0, "t", PutOptions { ttl: ttl(10), ..replace("2+1") }, &bytes).await.unwrap();
    cluster.split(&[0]).await;
    let extension = PutOptions { ttl: ttl(100), redundancy: replace("1").redundancy, ..append() };
    assert_eq!(cluster.put(0, "t", extension.clone(), &bytes).await.unwrap_err().kind, ErrorKind::Unavailable);
    cluster.put(1, "t", extension, &bytes).await.unwrap();
    pass(20).await;
    cluster.split(&[]).await;
    cluster.assert_has("t", &[&bytes; 2]).await;
    pass(REPAIRED_S).await;
    assert_eq!(cluster.info("t").health, Healthy);
}

#[tokio::test(start_paused = true)]
async fn a_restart_frees_a_replaced_version_whose_writer_is_gone() {
    let cluster = on_disk(2);
    for size in [1_000, 10] {
        cluster.put(0, "t", replace("2"), &data(0, size)).await.unwrap();
    }
    cluster.kill(0);
    cluster.kill(1);
    cluster.start(1);
    assert_eq!((cluster.stored_bytes(), cluster.files(1, "shards").len()), (18, 1));
}

#[tokio::test(start_paused = true)]
async fn a_quota_error_says_whether_deleting_helps() {
    let cluster = configured(1, |config| config.capacity_bytes = 1 << 20);
    let error = cluster.put(0, "huge", replace("1"), &data(0, 2 << 20)).await.unwrap_err();
    assert!(error.message.contains("alone exceeds its scratch quota of 1.0 MiB"), "{error}");
    cluster.put(0, "first", replace("1"), &data(0, 600_000)).await.unwrap();
    let error = cluster.put(0, "second", replace("1"), &data(0, 600_000)).await.unwrap_err();
    assert!(error.message.contains("is full; delete datasets"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_alone_serves_nothing_until_a_member_or_the_operator_speaks() {
    let cluster = on_disk(3);
    let bytes = data(0, 10);
    for dataset in ["deleted", "kept"] {
        cluster.put(0, dataset, replace("3"), &bytes).await.unwrap();
    }
    cluster.kill(2);
    cluster.node(0).delete(&name("deleted")).await.unwrap();
    cluster.kill(0);
    cluster.kill(1);
    for _ in 0..2 {
        cluster.start(2);
        pass(60).await;
        assert!(cluster.get(2, "deleted").await.unwrap_err().message.contains("--scratch-alone"));
        assert_eq!(cluster.put(2, "new", replace("1"), &bytes).await.unwrap_err().kind, ErrorKind::Unavailable);
        assert!(cluster.node(2).names("").is_empty());
        cluster.kill(2);
    }
    cluster.start(2);
    cluster.start(0);
    cluster.assert_has("deleted", &[]).await;
    cluster.assert_has("kept", &[&bytes]).await;
    cluster.kill(2);
    cluster.kill(0);
    cluster.start(2);
    cluster.node(2).forget_peers().unwrap();
    cluster.assert_has("kept", &[&bytes]).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_node_of_a_cluster_that_drained_restarts_alone() {
    let cluster = on_disk(2);
    cluster.put(0, "t", replace(""), &data(0, 10)).await.unwrap();
    cluster.drain(1).await;
    pass(1).await;
    cluster.kill(1);
    cluster.kill(0);
    cluster.start(0);
    cluster.assert_has("t", &[&data(0, 10)]).await;
}

#[tokio::test(start_paused = true)]
async fn the_default_skips_a_node_that_cannot_write() {
    let cluster = on_disk(3);
    pass(1).await;
    std::fs::remove_dir_all(cluster.directory(2)).unwrap();
    for (at, size) in [(0, 10), (0, 300_000), (2, 300_000)] {
        cluster.put(at, "t", replace(""), &data(0, size)).await.unwrap();
        cluster.assert_has("t", &[&data(0, size)]).await;
    }
    let error = cluster.put(0, "t", replace("3"), &data(0, 10)).await.unwrap_err();
    assert!(error.message.contains("node-2") && error.message.ends_with("nothing was written"), "{error}");
}
