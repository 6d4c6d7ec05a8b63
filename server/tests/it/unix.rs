//! Tests of serving Flight over a Unix socket.

use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixListener;

use flightcache::{Client, ErrorKind};
use flightcache_server::Settings;
use futures::TryStreamExt as _;

use crate::cluster::{start, start_without_sources};
use crate::store::TestStore;
use crate::support::{Cache, file, settings, values};

const URL: &str = "s3://lake/t.parquet";

fn over(path: &std::path::Path) -> Settings {
    Settings { listen_unix: Some(path.to_owned()), ..settings() }
}

async fn refused(settings: &Settings) -> flightcache::Error {
    start_without_sources(settings).await.err().expect("the socket was taken")
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_go_over_the_socket_alone() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cache.sock");
    // The slot map advertises an unreachable address, so a client that follows the map fails.
    let settings = Settings { advertise: Some("grpc://127.0.0.1:1".to_owned()), ..over(&path) };
    let store = TestStore::holding(file(0, 40_000, 10_000, 2)).await;
    let server = start(&settings, &store).await;
    assert_eq!(server.unix_path(), Some(&*path));
    let location = format!("grpc+unix://{}", path.display());
    let connected = Client::connect(&location).await.unwrap();
    for client in [connected, Client::lazy(&location).unwrap()] {
        for _ in 0..2 {
            let scans = [client.scan(URL), client.scan(URL).in_one_request()];
            for scan in scans {
                let batches: Vec<_> = scan.columns(["c0"]).send().await.unwrap().try_collect().await.unwrap();
                assert!(values(&batches).into_iter().eq(0..40_000));
            }
        }
        assert_eq!(client.info(URL).await.unwrap()[0].rows, 40_000);
        assert_eq!(client.list("").await.unwrap().len(), 1);
    }
    assert!(server.shutdown().await);
    assert!(!path.exists(), "the socket's file goes with its server");
    let error = Client::connect(&location).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_under_way_outlives_the_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cache.sock");
    let patient = Settings { drain: std::time::Duration::from_mins(1), ..over(&path) };
    let cache = Cache::serving_with(patient, file(0, 2_000_000, 100_000, 2)).await;
    let client = Client::connect(&format!("grpc+unix://{}", path.display())).await.unwrap();
    // Scan with a single request. A scan that is split into several requests would send some of them after the server has
    // stopped.
    let mut scan = client.scan(URL).columns(["c0"]).in_one_request().send().await.unwrap();
    let first = scan.try_next().await.unwrap().unwrap();
    let stopping = tokio::spawn(cache.stop());
    crate::support::until("the socket is closed", || !path.exists()).await;
    let mut batches = vec![first];
    batches.extend(scan.collect().await.unwrap());
    assert!(values(&batches).into_iter().eq(0..2_000_000));
    drop(client);
    stopping.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn who_connects_and_says_nothing_keeps_no_server() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cache.sock");
    let patient = Settings { drain: std::time::Duration::from_mins(2), ..over(&path) };
    let cache = Cache::with(patient, TestStore::new()).await;
    let mute_outside = tokio::net::TcpStream::connect(cache.server.flight_addr()).await.unwrap();
    let mute_here = tokio::net::UnixStream::connect(&path).await.unwrap();
    // Connections are accepted in order, so a response on a new connection shows that the silent connections were accepted.
    for location in [format!("grpc://{}", cache.server.flight_addr()), format!("grpc+unix://{}", path.display())] {
        Client::connect(&location).await.unwrap().stats().await.unwrap();
    }
    let began = std::time::Instant::now();
    cache.stop().await;
    assert!(began.elapsed() < std::time::Duration::from_mins(1), "{:?}", began.elapsed());
    drop((mute_outside, mute_here));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_dead_servers_socket_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cache.sock");
    // Dropping a listener leaves its file.
    drop(UnixListener::bind(&path).unwrap());
    assert!(std::fs::symlink_metadata(&path).unwrap().file_type().is_socket());
    let cache = Cache::with(over(&path), TestStore::new()).await;
    let location = format!("grpc+unix://{}", path.display());
    Client::connect(&location).await.unwrap().stats().await.unwrap();

    let error = refused(&over(&path)).await;
    assert!(error.message.contains("another server answers") && error.message.contains("cache.sock"), "{error}");
    Client::connect(&location).await.unwrap().stats().await.unwrap();
    cache.stop().await;

    std::fs::write(&path, "of somebody else").unwrap();
    let error = refused(&over(&path)).await;
    assert!(error.message.contains("no socket"), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), b"of somebody else");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_has_taken_the_sockets_place_is_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cache.sock");
    let cache = Cache::with(over(&path), TestStore::new()).await;
    // Rename the socket instead of deleting it, so that the new file cannot reuse its inode.
    std::fs::rename(&path, directory.path().join("moved")).unwrap();
    std::fs::write(&path, "of somebody else").unwrap();
    cache.stop().await;
    assert_eq!(std::fs::read(&path).unwrap(), b"of somebody else");
}
