//! Tests the disk tier's limits on file sizes, memory use and bytes written.

use super::*;

#[tokio::test]
async fn the_index_takes_at_most_half_of_the_memory() {
    let directory = TempDir::new().unwrap();
    let memory = memory_of(200_000);
    let cache = open_in(&memory, directory.path(), CAPACITY).await;
    for number in 0..30 {
        let object = key(number, 0, 0).object;
        // The index of these 100 records takes 10 KB of memory.
        for column in 0..100 {
            let key = RecordKey { object: Arc::clone(&object), part: RecordPart::Chunk { row_group: 0, column } };
            assert!(write(&cache, &key, vec![1; 10], WriteReason::Reused));
        }
        cache.flush().await;
        assert!(memory.usage().resident <= 110_000, "{:?} after {number} segments", memory.usage());
    }
    assert!(cache.usage().records >= 1_000, "{:?}", cache.usage());
    assert!(!write(&cache, &key(99, 0, 0), vec![1; 10], WriteReason::Loaded), "nothing goes for what is loaded once");
    drop(cache);

    let smaller = memory_of(40_000);
    let cache = open_in(&smaller, directory.path(), CAPACITY).await;
    assert!(smaller.usage().resident <= 20_000, "{:?}", smaller.usage());
    assert_eq!(cache.usage().records, 200, "the newest are left");
}

#[tokio::test]
async fn files_that_cannot_be_removed_take_their_space_and_are_read_from() {
    let no_removal =
        |operation: Operation| if operation == Operation::Remove { Err(io::Error::from_raw_os_error(5)) } else { Ok(()) };
    let (directory, cache) = open_with(no_removal).await;
    for column in 0..20 {
        write_and_flush(&cache, &key(0, 0, column), vec![1; 4_000_000]).await;
        assert!(size_of(directory.path()) <= CAPACITY, "after {column} records");
    }
    assert_eq!(cache.usage().directories_off, 1);
    assert!(read(&cache, &key(0, 0, 0)).await.is_some());
}

#[tokio::test]
async fn what_moves_on_counts_in_the_write_limit() {
    let (directory, metrics) = (TempDir::new().unwrap(), metrics());
    let limited = DiskConfig { write_limit: "1GiB,20MB".parse().unwrap(), ..config(directory.path(), 8 << 20) };
    let cache = DiskCache::open(&limited, &memory(), &metrics).unwrap();
    // Mark all records as in use. Once the disk is full, eviction then copies as many bytes as are newly written.
    cache.keep_in_use(|_| true);
    let mut column = 0;
    while write(&cache, &key(0, 0, column), vec![1; 100_000], WriteReason::Reused) {
        column += 1;
        if column % 8 == 0 {
            cache.flush().await;
        }
    }
    cache.flush().await;
    let written = metrics.disk_written_bytes.get();
    assert!((20_000_000..23_000_000).contains(&written), "{written}");
}

#[tokio::test]
async fn a_disk_that_hangs_keeps_a_small_part_of_the_memory_and_is_switched_off() {
    let (release, fault) = hanging(Operation::Write);
    let (_directory, cache) = open_with(fault).await;
    let accepted = (0..64).filter(|column| write(&cache, &key(0, 0, *column), vec![1; 1 << 20], WriteReason::Reused)).count();
    // The queue takes an eighth of 128 MiB, plus the record that exceeds that limit.
    assert_eq!(accepted, 17);
    let footer = |object| RecordKey { part: RecordPart::Footer, ..key(object, 0, 0) };
    assert!(write(&cache, &footer(0), vec![1; 10], WriteReason::Loaded), "they are small");

    // For the first half minute, a disk without progress only counts as busy.
    assert_eq!(cache.usage().directories_off, 0);
    pass(Duration::from_secs(31)).await;
    assert_eq!((0..3).filter(|column| write(&cache, &key(1, 0, *column), vec![1; 10], WriteReason::Reused)).count(), 0);
    assert_eq!(cache.usage().directories_off, 1);
    assert!(!write(&cache, &footer(1), vec![1; 10], WriteReason::Loaded));
    drop(release);
    cache.flush().await;
    assert_eq!(cache.usage().directories_off, 0);
}

#[tokio::test]
async fn directories_share_the_capacity_and_one_that_is_lost_leaves_the_others() {
    let directory = TempDir::new().unwrap();
    let two = ["a", "b"].map(|name| directory.path().join(name));
    let config = DiskConfig { directories: two.to_vec(), ..config(directory.path(), CAPACITY) };
    let cache = DiskCache::open(&config, &memory(), &metrics()).unwrap();
    let object = key(0, 0, 0).object;
    let key = |row_group| RecordKey { object: Arc::clone(&object), part: RecordPart::Chunk { row_group, column: 0 } };
    for row_group in 0..32 {
        assert!(write(&cache, &key(row_group), vec![1; 10], WriteReason::Reused));
    }
    cache.close().await;
    drop(cache);

    // Replace one of the directories with a file, so that it cannot be opened.
    std::fs::remove_dir_all(&two[0]).unwrap();
    std::fs::write(&two[0], "").unwrap();
    let cache = DiskCache::open(&config, &memory(), &metrics()).unwrap();
    cache.restored().await;
    let DiskUsage { capacity_bytes, records, directories_off, .. } = cache.usage();
    assert_eq!((capacity_bytes, records, directories_off), (CAPACITY / 2, 16, 1));
    for row_group in 0..32 {
        write(&cache, &key(row_group), vec![1; 10], WriteReason::Reused);
    }
    cache.flush().await;
    assert_eq!(cache.usage().records, 32);
    // Invalidation must fail while one cache directory is unavailable. If that directory came back, its old records would be
    // served again.
    forget_all(&cache).await.unwrap_err();
}

#[tokio::test]
async fn pinned_records_outlast_five_times_the_capacity() {
    let directory = TempDir::new().unwrap();
    let cache = open(directory.path(), 8 << 20).await;
    // Pin half of the disk in total: first enough consecutive records to fill whole segments, and then records that are mixed
    // with unpinned ones.
    let is_pinned = |column: u32| column < 30 || column < 60 && column.is_multiple_of(3);
    for column in 0..400 {
        cache.set_pinned(&key(0, 0, column), is_pinned(column));
        assert!(write(&cache, &key(0, 0, column), vec![1; 100_000], WriteReason::Reused));
        if column % 10 == 9 {
            cache.flush().await;
            assert!(size_of(directory.path()) <= 8 << 20);
        }
    }
    let kept: Vec<u32> = (0..300).filter(|&column| cache.record_bytes(&key(0, 0, column)).is_some()).collect();
    assert_eq!(kept, (0..300).filter(|&column| is_pinned(column)).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_trickle_counts_as_its_bytes_and_keeps_its_records_in_few_files() {
    let (directory, cache) = open_empty().await;
    for column in 0..150 {
        write_and_flush(&cache, &key(0, 0, column), vec![1; 10]).await;
    }
    assert!(std::fs::read_dir(directory.path().join(DIRECTORY)).unwrap().count() < 70);
    assert_eq!((cache.usage().records, read(&cache, &key(0, 0, 0)).await), (150, Some(vec![1; 10])));
    assert!(cache.usage().bytes <= 150 * 4_200, "{:?}", cache.usage());
}
