//! Tests that an invalidated record never reappears, whatever failures preceded the invalidation.

use super::*;

#[tokio::test]
async fn what_was_out_of_reach_is_forgotten_as_well() {
    let (directory, cache) = open_empty().await;
    let key = key(0, 0, 0);
    write_and_flush(&cache, &key, vec![1; 10]).await;
    let (own, away) = (directory.path().join(DIRECTORY), directory.path().join("away"));
    std::fs::rename(&own, &away).unwrap();
    assert_eq!(read(&cache, &key).await, None);
    forget_all(&cache).await.unwrap_err();
    std::fs::rename(&away, &own).unwrap();
    forget_all(&cache).await.unwrap();
    drop(cache);
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &key).await, None);
}

#[tokio::test]
async fn what_was_taken_for_damaged_is_forgotten_as_well() {
    let (directory, cache) = open_empty().await;
    let key = key(0, 0, 0);
    write_and_flush(&cache, &key, vec![1; 10]).await;
    // The record is intact on disk, but fails to parse and so is treated as damaged.
    let damaged = cache.read(&key, |_| Err::<(), _>(Error::internal("damaged"))).await;
    assert_eq!((damaged, cache.usage().records), (None, 0));
    forget_all(&cache).await.unwrap();
    drop(cache);
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &key).await, None);
}

#[tokio::test]
async fn what_was_taken_for_damaged_is_forgotten_after_the_rest_of_its_object_is_gone() {
    let (directory, cache, is_full) = open_switched(full_device).await;
    let keys = [key(0, 0, 0), key(0, 0, 1)];
    for key in &keys {
        write_and_flush(&cache, key, vec![1; 10]).await;
    }
    assert_eq!(cache.read(&keys[1], |_| Err::<(), _>(Error::internal("damaged"))).await, None);
    // Simulate a full disk, so that the cache evicts its oldest segment file. That file holds the last indexed record of the
    // object.
    is_full.store(true, Ordering::Relaxed);
    write_and_flush(&cache, &key(1, 0, 0), vec![1; 10]).await;
    is_full.store(false, Ordering::Relaxed);
    assert_eq!((read(&cache, &keys[0]).await, cache.usage().records), (None, 0));
    forget_all(&cache).await.unwrap();
    drop(cache);
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &keys[1]).await, None);
}

#[tokio::test]
async fn what_was_taken_for_damaged_while_its_segment_was_finished_is_forgotten_as_well() {
    let is_finishing = Arc::new(AtomicBool::new(false));
    let finishing = Arc::clone(&is_finishing);
    let (release, fault) = hanging(Operation::Sync);
    let (directory, cache) = open_with(move |operation| {
        finishing.fetch_or(operation == Operation::Sync, Ordering::Relaxed);
        fault(operation)
    })
    .await;
    let key = key(0, 0, 0);
    write(&cache, &key, vec![1; 10], WriteReason::Reused);
    let misread = async {
        while !is_finishing.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
        let damaged = cache.read(&key, |_| Err::<(), _>(Error::internal("damaged"))).await;
        drop(release);
        damaged
    };
    let ((), damaged) = tokio::join!(cache.flush(), misread);
    assert_eq!((damaged, cache.usage().records), (None, 0));
    forget_all(&cache).await.unwrap();
    drop(cache);
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &key).await, None);
}

#[tokio::test]
async fn no_flipped_bit_brings_back_what_was_forgotten() {
    let (directory, cache) = open_empty().await;
    write_and_flush(&cache, &key(0, 0, 0), vec![1; 10]).await;
    forget_all(&cache).await.unwrap();
    let name = Path::new(DIRECTORY).join(tombstones::NAME);
    let bytes = std::fs::read(directory.path().join(&name)).unwrap();
    for at in 0..bytes.len() {
        let (copy, mut damaged) = (copy_of(directory.path()), bytes.clone());
        damaged[at] ^= 1;
        std::fs::write(copy.path().join(&name), damaged).unwrap();
        let cache = open(copy.path(), CAPACITY).await;
        assert_eq!((read(&cache, &key(0, 0, 0)).await, cache.usage().directories_off), (None, 0), "byte {at}");
    }
}

#[tokio::test]
async fn tombstones_that_found_no_room_are_written_at_the_end() {
    let (directory, cache, is_full) = open_switched(full_device).await;
    write_and_flush(&cache, &key(0, 0, 0), vec![1; 10]).await;
    is_full.store(true, Ordering::Relaxed);
    forget_all(&cache).await.unwrap_err();
    is_full.store(false, Ordering::Relaxed);
    cache.close().await;
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &key(0, 0, 0)).await, None);
}

#[tokio::test]
async fn half_a_tombstone_costs_no_record() {
    let (directory, cache) = open_empty().await;
    write(&cache, &key(0, 0, 0), vec![1; 10], WriteReason::Reused);
    cache.close().await;
    std::fs::write(directory.path().join(DIRECTORY).join(tombstones::NAME), r#"123 {"url":"s3:"#).unwrap();
    assert!(read(&*open(directory.path(), CAPACITY).await, &key(0, 0, 0)).await.is_some());
}

#[tokio::test]
async fn the_disk_serves_other_objects_while_memory_is_invalidated() {
    use futures::FutureExt as _;

    let (_directory, cache) = open_empty().await;
    let [old, late, other] = [key(0, 0, 0), key(0, 0, 1), key(1, 0, 0)];
    for key in [&old, &other] {
        write(&cache, key, vec![1; 10], WriteReason::Reused);
    }
    cache.flush().await;
    let in_memory = || {
        assert_eq!(read(&cache, &old).now_or_never(), Some(None));
        assert_ne!(read(&cache, &other).now_or_never(), Some(None));
        assert!(write(&cache, &late, vec![1; 10], WriteReason::Reused));
    };
    cache.forget(Some(&[&old.object.url]), &|object| *object == *old.object, in_memory).await.1.unwrap();
    cache.flush().await;
    assert_eq!((read(&cache, &old).await, read(&cache, &late).await), (None, None));
    write_and_flush(&cache, &old, vec![2; 10]).await;
    assert_eq!(read(&cache, &old).await, Some(vec![2; 10]));
}
