//! What is forgotten does not return, whatever happened to it before.

use super::*;

#[tokio::test]
async fn what_was_out_of_reach_is_forgotten_as_well() {
    let directory = TempDir::new().unwrap();
    let cache = open(directory.path(), CAPACITY).await;
    let key = key(0, 0, 0);
    write(&cache, &key, vec![1; 10], WriteReason::Reused);
    cache.flush().await;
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
    let directory = TempDir::new().unwrap();
    let cache = open(directory.path(), CAPACITY).await;
    let key = key(0, 0, 0);
    write(&cache, &key, vec![1; 10], WriteReason::Reused);
    cache.flush().await;
    // It lies there whole, and was read otherwise.
    let damaged = cache.read(&key, |_| Err::<(), _>(Error::internal("damaged"))).await;
    assert_eq!((damaged, cache.usage().records), (None, 0));
    forget_all(&cache).await.unwrap();
    drop(cache);
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &key).await, None);
}

#[tokio::test]
async fn what_was_taken_for_damaged_is_forgotten_after_the_rest_of_its_object_is_gone() {
    let (directory, is_full) = (TempDir::new().unwrap(), Arc::new(AtomicBool::new(false)));
    let full = Arc::clone(&is_full);
    let cache = open_with(directory.path(), move |operation| {
        let fails = operation == Operation::Write && full.load(Ordering::Relaxed);
        if fails { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    })
    .await;
    let keys = [key(0, 0, 0), key(0, 0, 1)];
    for key in &keys {
        write(&cache, key, vec![1; 10], WriteReason::Reused);
        cache.flush().await;
    }
    assert_eq!(cache.read(&keys[1], |_| Err::<(), _>(Error::internal("damaged"))).await, None);
    // A full disk loses its oldest segment, which holds the other record.
    is_full.store(true, Ordering::Relaxed);
    write(&cache, &key(1, 0, 0), vec![1; 10], WriteReason::Reused);
    cache.flush().await;
    is_full.store(false, Ordering::Relaxed);
    assert_eq!((read(&cache, &keys[0]).await, cache.usage().records), (None, 0));
    forget_all(&cache).await.unwrap();
    drop(cache);
    assert_eq!(read(&*open(directory.path(), CAPACITY).await, &keys[1]).await, None);
}

#[tokio::test]
async fn what_was_taken_for_damaged_while_its_segment_was_finished_is_forgotten_as_well() {
    let (directory, is_finishing) = (TempDir::new().unwrap(), Arc::new(AtomicBool::new(false)));
    let (release, released) = mpsc::channel::<()>();
    let (finishing, released) = (Arc::clone(&is_finishing), Mutex::new(released));
    let cache = open_with(directory.path(), move |operation| {
        if operation == Operation::Sync {
            finishing.store(true, Ordering::Relaxed);
            // Returns once the sender is dropped.
            let _ = released.lock().unwrap().recv();
        }
        Ok(())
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
