mod bounds;
mod forgetting;

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flightcache_proto::Version;
use proptest::prelude::*;
use tempfile::TempDir;

use super::files::Operation;
use super::*;

const CAPACITY: u64 = 64 << 20;

fn memory() -> Arc<Memory> {
    memory_of(64 << 20)
}

fn memory_of(capacity_bytes: u64) -> Arc<Memory> {
    Memory::new(capacity_bytes, 64 << 20, Duration::ZERO, 0.8)
}

fn metrics() -> Arc<Metrics> {
    Arc::new(Metrics::new().unwrap())
}

fn budget() -> Arc<WriteBudget> {
    Arc::new(WriteBudget::new("100GiB".parse().unwrap()))
}

fn config(directory: &Path, capacity_bytes: u64) -> DiskConfig {
    let write_limit = "100GiB".parse().unwrap();
    DiskConfig { directories: vec![directory.to_owned()], capacity_bytes, write_limit }
}

/// Opens a cache as soon as its previous owner has unlocked the directory, and waits until its indexes are loaded.
async fn open(directory: &Path, capacity_bytes: u64) -> Arc<DiskCache> {
    open_in(&memory(), directory, capacity_bytes).await
}

async fn open_empty() -> (TempDir, Arc<DiskCache>) {
    let directory = TempDir::new().unwrap();
    let cache = open(directory.path(), CAPACITY).await;
    (directory, cache)
}

/// Like `open`, but counts the index against the given `memory`.
async fn open_in(memory: &Arc<Memory>, directory: &Path, capacity_bytes: u64) -> Arc<DiskCache> {
    loop {
        match DiskCache::open(&config(directory, capacity_bytes), memory, &metrics()) {
            Ok(cache) => {
                cache.restored().await;
                return cache;
            }
            Err(error) if error.message.contains("another server") => std::thread::yield_now(),
            Err(error) => panic!("{error}"),
        }
    }
}

/// Opens an empty cache that calls `fault` before each file operation, so that the operation can fail or block.
async fn open_with(fault: impl Fn(Operation) -> io::Result<()> + Send + Sync + 'static) -> (TempDir, DiskCache) {
    let directory = TempDir::new().unwrap();
    let mut files = Files::new(directory.path().join(DIRECTORY));
    files.fault = Some(Arc::new(fault));
    let budget = budget();
    let opened = Directory::open(files, CAPACITY, Arc::clone(&budget), &memory(), &metrics()).unwrap();
    opened.restored().await;
    (directory, DiskCache::new(vec![opened], budget))
}

/// Like `open_with`, but `fault` is called only while the returned flag is set.
async fn open_switched(
    fault: impl Fn(Operation) -> io::Result<()> + Send + Sync + 'static,
) -> (TempDir, DiskCache, Arc<AtomicBool>) {
    let flag = Arc::new(AtomicBool::new(false));
    let is_on = Arc::clone(&flag);
    let (directory, cache) =
        open_with(move |operation| if is_on.load(Ordering::Relaxed) { fault(operation) } else { Ok(()) }).await;
    (directory, cache, flag)
}

/// A fault that fails writes as a full device does.
fn full_device(operation: Operation) -> io::Result<()> {
    if operation == Operation::Write { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

/// Returns a sender, and a fault that blocks the operation `blocked` until the sender is dropped.
fn hanging(blocked: Operation) -> (mpsc::Sender<()>, impl Fn(Operation) -> io::Result<()> + Send + Sync + 'static) {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    (release, move |operation: Operation| if operation == blocked { released.lock().recv().or(Ok(())) } else { Ok(()) })
}

fn key(object: u8, version: u8, column: u32) -> RecordKey {
    let version = Version::ETag(version.to_string().into());
    let object = Arc::new(ObjectId { url: format!("s3://lake/{object}.parquet").into(), version, footer: 7 });
    RecordKey { object, part: RecordPart::Chunk { row_group: 0, column } }
}

fn write(cache: &DiskCache, key: &RecordKey, bytes: Vec<u8>, reason: WriteReason) -> bool {
    cache.write(key, bytes.len() as u64, reason, |_| true, move || Ok(vec![bytes.into()]))
}

/// Offers a record, which the cache may refuse, and waits until its segment is finished.
async fn write_and_flush(cache: &DiskCache, key: &RecordKey, bytes: Vec<u8>) {
    write(cache, key, bytes, WriteReason::Reused);
    cache.flush().await;
}

async fn read(cache: &DiskCache, key: &RecordKey) -> Option<Vec<u8>> {
    cache.read(key, |record| Ok(record.to_vec())).await
}

/// Advances Tokio's clock, which the cache's callers use. The cache's own threads are not affected.
async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

async fn forget_all(cache: &DiskCache) -> Result<()> {
    cache.forget(None, &|_| true, || ()).await.1
}

fn size_of(directory: &Path) -> u64 {
    let files = std::fs::read_dir(directory.join(DIRECTORY)).unwrap();
    // A file may be removed while the directory is being listed.
    files.map(|file| file.unwrap().metadata().map_or(0, |metadata| metadata.len())).sum()
}

/// Copies a cache directory as it is now, which simulates the state after `kill -9`.
fn copy_of(directory: &Path) -> TempDir {
    let copy = TempDir::new().unwrap();
    std::fs::create_dir(copy.path().join(DIRECTORY)).unwrap();
    for file in std::fs::read_dir(directory.join(DIRECTORY)).unwrap() {
        let path = file.unwrap().path();
        std::fs::copy(&path, copy.path().join(DIRECTORY).join(path.file_name().unwrap())).unwrap();
    }
    copy
}

#[derive(Clone, Debug)]
enum Step {
    Write { object: u8, version: u8, column: u32, bytes: usize, is_improved: bool },
    Forget(u8),
    Flush,
    Reopen,
    Crash,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = (0..4_u8, 0..2_u8, 0..4_u32, 0..20_000_usize, any::<bool>());
    let write = write.prop_map(|(object, version, column, bytes, is_improved)| Step::Write {
        object,
        version,
        column,
        bytes,
        is_improved,
    });
    let step = prop_oneof![
        12 => write,
        2 => (0..4_u8).prop_map(Step::Forget),
        3 => Just(Step::Flush),
        1 => Just(Step::Reopen),
        1 => Just(Step::Crash),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// A flushed record reads back as it was last written, as long as the disk has room. An unflushed record may be
    /// readable, but an invalidated record never is.
    #[test]
    fn records_are_those_that_were_written_last(steps in steps()) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let mut directory = TempDir::new().unwrap();
            let mut cache = open(directory.path(), CAPACITY).await;
            // For each object, its version and the bytes written to each column. `flushed` is the same as of the last
            // flush.
            let mut written: HashMap<u8, (u8, HashMap<u32, Vec<u8>>)> = HashMap::new();
            let mut flushed = written.clone();
            // Every write that was accepted and not invalidated, as object, version, column and bytes.
            let mut accepted: HashSet<(u8, u8, u32, Vec<u8>)> = HashSet::new();
            let mut unflushed = accepted.clone();
            for (at, step) in steps.into_iter().enumerate() {
                if matches!(step, Step::Flush | Step::Reopen | Step::Crash) {
                    unflushed.clear();
                }
                match step {
                    Step::Write { object, version, column, bytes, is_improved } => {
                        let bytes = vec![at as u8; bytes];
                        let reason = if is_improved { WriteReason::Improved } else { WriteReason::Reused };
                        if write(&cache, &key(object, version, column), bytes.clone(), reason) {
                            accepted.insert((object, version, column, bytes.clone()));
                            unflushed.insert((object, version, column, bytes.clone()));
                            let known = written.entry(object).or_insert_with(|| (version, HashMap::new()));
                            if known.0 != version {
                                *known = (version, HashMap::new());
                            }
                            known.1.insert(column, bytes);
                        } else {
                            assert!(!is_improved, "there is room for it");
                        }
                    }
                    Step::Forget(object) => {
                        let url = key(object, 0, 0).object.url.clone();
                        cache.forget(Some(&[&*url]), &|id| id.url == url, || ()).await.1.unwrap();
                        written.remove(&object);
                        flushed.remove(&object);
                        accepted.retain(|record| record.0 != object);
                    }
                    Step::Flush => {
                        cache.flush().await;
                        flushed = written.clone();
                    }
                    Step::Reopen => {
                        cache.flush().await;
                        flushed = written.clone();
                        drop(cache);
                        cache = open(directory.path(), CAPACITY).await;
                    }
                    Step::Crash => {
                        let copy = copy_of(directory.path());
                        drop(cache);
                        directory = copy;
                        cache = open(directory.path(), CAPACITY).await;
                        written = flushed.clone();
                    }
                }
                for (object, (version, columns)) in &flushed {
                    for (column, bytes) in columns {
                        let found = read(&cache, &key(*object, *version, *column)).await;
                        // A write since the last flush is readable as soon as the writer thread has processed it.
                        let is_newer = |found: &Vec<u8>| unflushed.contains(&(*object, *version, *column, found.clone()));
                        assert!(found.is_some_and(|found| found == *bytes || is_newer(&found)), "object {object} version {version} column {column}");
                    }
                }
                for object in 0..4 {
                    for version in 0..2 {
                        let found = read(&cache, &key(object, version, 0)).await;
                        assert!(found.is_none_or(|bytes| accepted.contains(&(object, version, 0, bytes))));
                    }
                }
            }
        });
    }
}

#[tokio::test]
async fn records_are_found_before_their_segment_is_finished() {
    let (_directory, cache) = open_empty().await;
    let (first, second) = (key(0, 0, 0), key(0, 0, 1));
    for (key, byte) in [(&first, 1), (&second, 2)] {
        assert!(write(&cache, key, vec![byte; 5_000], WriteReason::Loaded));
        while read(&cache, key).await.is_none() {
            tokio::task::yield_now().await;
        }
    }
    assert_eq!((read(&cache, &first).await, cache.usage().records), (Some(vec![1; 5_000]), 0));
    // A record stays readable while it is being rewritten.
    assert!(write(&cache, &first, vec![3; 5_000], WriteReason::Improved));
    assert!(read(&cache, &first).await.is_some());
    forget_all(&cache).await.unwrap();
    assert_eq!((read(&cache, &first).await, read(&cache, &second).await), (None, None));
    cache.flush().await;
    assert_eq!(cache.usage().records, 0);
}

#[tokio::test]
async fn files_stay_within_the_capacity_and_what_is_used_stays_longest() {
    let directory = TempDir::new().unwrap();
    let (capacity, record) = (8 << 20, 100_000);
    let cache = open(directory.path(), capacity).await;
    let used = key(255, 0, 0);
    assert!(write(&cache, &used, vec![255; record], WriteReason::Reused));
    cache.flush().await;
    for number in 0..800 {
        assert_eq!(read(&cache, &used).await, Some(vec![255; record]), "after {number} records");
        let next = key((number % 250) as u8, 0, number);
        while !write(&cache, &next, vec![1; record], WriteReason::Reused) {
            cache.flush().await;
        }
        if number % 8 == 0 {
            cache.flush().await;
        }
        assert!(size_of(directory.path()) <= capacity);
    }
    cache.flush().await;
    let usage = cache.usage();
    assert!(usage.bytes > capacity * 6 / 10 && usage.bytes <= capacity, "{usage:?}");
    drop(cache);

    let smaller = open(directory.path(), capacity / 4).await;
    assert!(size_of(directory.path()) <= capacity / 4);
    assert!(smaller.usage().records > 0, "the newest are left");
}

#[tokio::test]
async fn two_processes_cannot_use_one_directory() {
    let directory = TempDir::new().unwrap();
    let _first = open(directory.path(), CAPACITY).await;
    let Err(error) = DiskCache::open(&config(directory.path(), CAPACITY), &memory(), &metrics()) else { panic!("it was opened") };
    assert!(error.message.contains("another server uses it"), "{error}");
}

#[cfg(unix)]
#[tokio::test]
async fn nobody_else_can_read_the_files() {
    use std::os::unix::fs::PermissionsExt as _;
    let (directory, cache) = open_empty().await;
    write_and_flush(&cache, &key(0, 0, 0), vec![1; 10]).await;
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let own = directory.path().join(DIRECTORY);
    assert_eq!(mode(&own), 0o700);
    let files: Vec<_> = std::fs::read_dir(own).unwrap().map(|file| mode(&file.unwrap().path())).collect();
    assert!(files.len() >= 2 && files.iter().all(|mode| *mode == 0o600), "{files:?}");
}

#[tokio::test]
async fn damaged_segments_lose_records_and_tell_no_wrong_ones() {
    let (directory, cache) = open_empty().await;
    let keys: Vec<RecordKey> = (0..3).map(|column| key(0, 0, column)).collect();
    for (at, key) in keys.iter().enumerate() {
        write(&cache, key, vec![at as u8; 5_000], WriteReason::Reused);
    }
    cache.flush().await;
    let whole = copy_of(directory.path());
    let name = Path::new(DIRECTORY).join(segment::name(0));
    let bytes = std::fs::read(whole.path().join(&name)).unwrap();
    let index_start = bytes.len() - 400;
    let changes = (0..index_start).step_by(997).chain(index_start..bytes.len());
    for at in changes {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        std::fs::write(whole.path().join(&name), &damaged).unwrap();
        let cache = open(whole.path(), CAPACITY).await;
        for (number, key) in keys.iter().enumerate() {
            let found = read(&cache, key).await;
            assert!(found.is_none_or(|found| found == vec![number as u8; 5_000]), "byte {at}");
        }
        drop(cache);
    }
    for end in [0, 31, 32, 5_000, bytes.len() - 1] {
        std::fs::write(whole.path().join(&name), &bytes[..end]).unwrap();
        let cache = open(whole.path(), CAPACITY).await;
        assert_eq!((cache.usage().records, read(&cache, &keys[0]).await), (0, None), "{end} bytes");
        drop(cache);
    }
}

#[tokio::test]
async fn reads_that_fail_are_misses_and_then_not_tried_for_a_while() {
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&reads);
    let (_directory, cache, fails) = open_switched(move |operation| {
        counted.fetch_add(usize::from(operation == Operation::Read), Ordering::Relaxed);
        if operation == Operation::Read { Err(io::Error::from_raw_os_error(5)) } else { Ok(()) }
    })
    .await;
    let key = key(0, 0, 0);
    write_and_flush(&cache, &key, vec![1; 10]).await;
    assert!(read(&cache, &key).await.is_some());
    fails.store(true, Ordering::Relaxed);
    for _ in 0..3 {
        assert_eq!(read(&cache, &key).await, None);
    }
    let before = reads.load(Ordering::Relaxed);
    assert_eq!((read(&cache, &key).await, cache.usage().directories_off), (None, 1));
    assert_eq!((reads.load(Ordering::Relaxed), cache.record_bytes(&key)), (before, None));

    fails.store(false, Ordering::Relaxed);
    pass(Duration::from_mins(1)).await;
    assert_eq!((read(&cache, &key).await, cache.usage().directories_off), (Some(vec![1; 10]), 0));
}

#[tokio::test]
async fn a_disk_that_became_read_only_is_read_from() {
    let read_only =
        |operation: Operation| if operation == Operation::Read { Ok(()) } else { Err(io::ErrorKind::ReadOnlyFilesystem.into()) };
    let (_directory, cache, is_read_only) = open_switched(read_only).await;
    write_and_flush(&cache, &key(0, 0, 0), vec![1; 10]).await;
    is_read_only.store(true, Ordering::Relaxed);
    for column in 1..4 {
        assert!(write(&cache, &key(0, 0, column), vec![1; 10], WriteReason::Reused));
        cache.flush().await;
    }
    assert_eq!((write(&cache, &key(0, 0, 4), vec![1; 10], WriteReason::Reused), cache.usage().directories_off), (false, 1));
    assert_eq!((read(&cache, &key(0, 0, 0)).await, read(&cache, &key(0, 0, 1)).await), (Some(vec![1; 10]), None));
}

#[tokio::test]
async fn a_record_whose_making_panics_costs_no_other() {
    let (_directory, cache) = open_empty().await;
    assert!(cache.write(&key(0, 0, 0), 10, WriteReason::Reused, |_| true, || panic!("as a bug would have it")));
    assert!(write(&cache, &key(0, 0, 1), vec![1; 10], WriteReason::Reused));
    cache.flush().await;
    assert_eq!((read(&cache, &key(0, 0, 0)).await, read(&cache, &key(0, 0, 1)).await), (None, Some(vec![1; 10])));
}

#[tokio::test]
async fn segments_of_another_format_are_removed() {
    let (directory, cache) = open_empty().await;
    write_and_flush(&cache, &key(0, 0, 0), vec![1; 10]).await;
    drop(cache);
    let segment = directory.path().join(DIRECTORY).join(segment::name(0));
    let mut bytes = std::fs::read(&segment).unwrap();
    // The format version precedes the eight magic bytes at the end of the file.
    let format = bytes.len() - 16;
    bytes[format] += 1;
    std::fs::write(&segment, bytes).unwrap();
    let cache = open(directory.path(), CAPACITY).await;
    assert_eq!((cache.usage().records, segment.exists()), (0, false));
}

#[tokio::test]
async fn a_disk_that_hangs_is_left_alone() {
    let (release, fault) = hanging(Operation::Read);
    let (_directory, cache, hangs) = open_switched(fault).await;
    let key = key(0, 0, 0);
    write_and_flush(&cache, &key, vec![1; 10]).await;
    hangs.store(true, Ordering::Relaxed);
    let reads = (0..3).map(|_| read(&cache, &key));
    assert_eq!(futures::future::join_all(reads).await, [None, None, None]);
    assert_eq!(cache.usage().directories_off, 1);
    drop(release);
}

#[tokio::test]
async fn a_full_disk_loses_old_records_and_is_written_to_again() {
    let (_directory, cache, is_full) = open_switched(full_device).await;
    for column in 0..2 {
        write_and_flush(&cache, &key(0, 0, column), vec![1; 10]).await;
    }
    is_full.store(true, Ordering::Relaxed);
    write_and_flush(&cache, &key(0, 0, 2), vec![1; 10]).await;
    is_full.store(false, Ordering::Relaxed);
    write_and_flush(&cache, &key(0, 0, 3), vec![1; 10]).await;
    let mut found = Vec::new();
    for column in 0..4 {
        found.push(read(&cache, &key(0, 0, column)).await.is_some());
    }
    assert_eq!(found, [false, true, false, true]);
}

#[tokio::test]
async fn a_directory_that_vanished_fails_nobody_and_is_used_once_it_is_back() {
    let (directory, cache) = open_empty().await;
    write_and_flush(&cache, &key(0, 0, 0), vec![1; 10]).await;
    let (own, away) = (directory.path().join(DIRECTORY), directory.path().join("away"));
    std::fs::rename(&own, &away).unwrap();
    assert_eq!(read(&cache, &key(0, 0, 0)).await, None);
    for column in 1..5 {
        write_and_flush(&cache, &key(0, 0, column), vec![1; 10]).await;
    }
    assert_eq!(cache.usage().directories_off, 1);
    assert!(!write(&cache, &key(0, 0, 9), vec![1; 10], WriteReason::Reused));

    std::fs::rename(&away, &own).unwrap();
    pass(Duration::from_mins(1)).await;
    assert!(write(&cache, &key(0, 0, 9), vec![1; 10], WriteReason::Reused));
    cache.flush().await;
    assert_eq!((read(&cache, &key(0, 0, 9)).await, cache.usage().directories_off), (Some(vec![1; 10]), 0));
}

#[tokio::test]
async fn a_full_disk_takes_what_is_loaded_again() {
    let (directory, capacity) = (TempDir::new().unwrap(), 8 << 20);
    let cache = open(directory.path(), capacity).await;
    let load = |column| write(&cache, &key(0, 0, column), vec![1; 500_000], WriteReason::Loaded);
    let mut loaded = 0;
    while load(loaded) {
        cache.flush().await;
        loaded += 1;
    }
    assert!((12..=16).contains(&loaded), "{loaded} records fill it");
    // Check the rejection first, because the disk briefly has room while the writer replaces a segment.
    assert!(!load(loaded + 1));
    assert!(load(loaded));
}

#[tokio::test(start_paused = true)]
async fn no_more_is_written_than_the_limit() {
    let directory = TempDir::new().unwrap();
    let limited = DiskConfig { write_limit: "1000B".parse().unwrap(), ..config(directory.path(), CAPACITY) };
    let cache = DiskCache::open(&limited, &memory(), &metrics()).unwrap();
    let reuse = |column| write(&cache, &key(0, 0, column), vec![1; 1_000], WriteReason::Reused);
    assert_eq!((0..20).filter(|column| reuse(*column)).count(), 10);
    let footer = RecordKey { part: RecordPart::Footer, ..key(0, 0, 0) };
    assert!(write(&cache, &footer, vec![1; 1_000], WriteReason::Loaded), "without it, what was written is no use");
}

#[tokio::test]
async fn a_new_version_survives_what_forgets_the_old_one() {
    let (directory, cache) = open_empty().await;
    for version in 0..2 {
        write_and_flush(&cache, &key(0, version, 0), vec![version; 10]).await;
    }
    // The third version is still queued for writing when the second version is invalidated.
    write(&cache, &key(0, 2, 0), vec![2; 10], WriteReason::Reused);
    let new = key(0, 2, 0).object;
    let is_old = |id: &ObjectId| id.url == new.url && id.version != new.version;
    cache.forget(Some(&[&*new.url]), &is_old, || ()).await.1.unwrap();
    cache.flush().await;
    drop(cache);
    let cache = open(directory.path(), CAPACITY).await;
    assert_eq!(read(&cache, &key(0, 2, 0)).await, Some(vec![2; 10]));
    assert_eq!(cache.usage().records, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_hangs_keeps_nobody_waiting() {
    let directory = TempDir::new().unwrap();
    let (release, hang) = mpsc::channel::<()>();
    let hang = Mutex::new(hang);
    let mut files = Files::new(directory.path().join(DIRECTORY));
    files.fault = Some(Arc::new(move |_| hang.lock().recv().or(Ok(()))));
    let opened = open_within(Duration::from_millis(10), files, CAPACITY, &budget(), &memory(), &metrics());
    assert_eq!(opened.err().map(|error| error.kind), Some(ErrorKind::Unavailable));
    // Let the timed-out attempt finish opening the directory. It must then release the directory's lock, so that a new attempt
    // succeeds.
    drop(release);
    open(directory.path(), CAPACITY).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_forgotten_in_vain_is_forgotten_the_next_time() {
    let (directory, cache, is_full) = open_switched(full_device).await;
    assert!(write(&cache, &key(1, 1, 0), vec![7; 100], WriteReason::Reused));
    cache.flush().await;
    is_full.store(true, Ordering::Relaxed);
    forget_all(&cache).await.unwrap_err();
    is_full.store(false, Ordering::Relaxed);
    // The failed call removed the records from the index, but could not record their invalidation on disk. This second call
    // finds no records, and must still complete that disk write.
    forget_all(&cache).await.unwrap();
    let copy = copy_of(directory.path());
    assert_eq!(read(&*open(copy.path(), CAPACITY).await, &key(1, 1, 0)).await, None);
}

#[tokio::test]
async fn a_removed_directory_is_made_again_unless_another_server_has_it() {
    let (directory, cache) = open_empty().await;
    let is_kept = async |column| {
        write_and_flush(&cache, &key(0, 0, column), vec![1; 10]).await;
        read(&cache, &key(0, 0, column)).await.is_some()
    };
    assert!(is_kept(0).await);
    std::fs::remove_dir_all(directory.path().join(DIRECTORY)).unwrap();
    let other = open(directory.path(), CAPACITY).await;
    assert!(!is_kept(1).await);
    other.close().await;
    std::fs::remove_dir_all(directory.path().join(DIRECTORY)).unwrap();
    assert!(is_kept(2).await);
    assert_eq!(cache.usage().records, 1);
}

#[tokio::test]
async fn a_better_form_is_found_before_its_segment_is_finished() {
    let (_directory, cache) = open_empty().await;
    write(&cache, &key(0, 0, 0), vec![1; 10], WriteReason::Loaded);
    cache.flush().await;
    write(&cache, &key(0, 0, 0), vec![2; 10], WriteReason::Improved);
    // Write another record as a marker. Records are written in order, so once the marker is readable, the previous write is
    // done too.
    write(&cache, &key(0, 0, 1), vec![3; 10], WriteReason::Loaded);
    while read(&cache, &key(0, 0, 1)).await.is_none() {
        tokio::task::yield_now().await;
    }
    assert_eq!(read(&cache, &key(0, 0, 0)).await, Some(vec![2; 10]));
}
