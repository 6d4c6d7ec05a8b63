//! How the servers of a cluster respond to clients that route by a slot map, and to their peers.

use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use arrow::datatypes::DataType;
use arrow_flight::FlightData;
use arrow_flight::decode::FlightRecordBatchStream;
use flightcache::{ErrorKind, ScanRequest};
use flightcache_piece::{ColumnReader, Selection, read_chunks};
use flightcache_proto::accept::{ACCEPT_HEADER, CHUNKS};
use flightcache_proto::chunks::ChunkSetPart;
use flightcache_proto::route::{EPOCH_HEADER, PEER_HEADER};
use flightcache_proto::{ObjectShare, Part, Share, Slot};
use flightcache_server::Server;
use futures::TryStreamExt as _;

use crate::cluster::client;
use crate::peers::{ROWS, ThreeServers, URL, whole};
use crate::support::{raw_get, values};

/// Sends a `DoGet` with `headers`, as a peer or a client with a slot map does, and returns the rows or the kind of error.
async fn get_as(server: &Server, ticket: Vec<u8>, headers: &[(&'static str, String)]) -> Result<Vec<RecordBatch>, ErrorKind> {
    let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let kind = |status: &tonic::Status| {
        let stated = status.metadata().get(flightcache_proto::error::ERROR_KIND_METADATA).unwrap().to_str().unwrap().to_owned();
        ErrorKind::ALL.into_iter().find(|kind| kind.as_str() == stated).unwrap()
    };
    let frames = raw_get(server, ticket, &headers).await.map_err(|status| kind(&status))?;
    let frames: Vec<_> = frames.try_collect().await.map_err(|status| kind(&status))?;
    if frames.iter().any(|frame| matches!(ChunkSetPart::parse(&frame.data_header), Ok(Some(_)))) {
        return Ok(read_sets(&frames));
    }
    let frames = futures::stream::iter(frames.into_iter().map(Ok));
    Ok(FlightRecordBatchStream::new_from_flight_data(frames).try_collect().await.unwrap())
}

/// Decodes the chunk sets in `frames`, which hold one `Int64` column.
fn read_sets(frames: &[FlightData]) -> Vec<RecordBatch> {
    let (mut batches, mut set) = (Vec::new(), Vec::new());
    for frame in frames {
        let Some(part) = ChunkSetPart::parse(&frame.data_header).unwrap() else { continue };
        set.extend_from_slice(&frame.data_body);
        if set.len() as u64 == part.total_bytes {
            let all = Selection::all(part.rows as usize);
            let chunks = read_chunks(&Buffer::from(std::mem::take(&mut set)), all.len(), &[DataType::Int64]).unwrap();
            let column = ColumnReader::open(&chunks[0], &all, all.len(), &DataType::Int64).unwrap().read(&all).unwrap();
            batches.push(RecordBatch::try_from_iter([("c0", column)]).unwrap());
        }
    }
    batches
}

/// Returns a request for part of a scan, which reads `c0` from the given row groups of one version of the object.
fn share(version: &str, row_groups: &[u32]) -> Share {
    let object = ObjectShare { url: URL.to_owned(), version: Some(version.to_owned()), row_groups: Some(row_groups.to_vec()) };
    Share {
        scan: ScanRequest { columns: Some(vec!["c0".to_owned()]), ..ScanRequest::new(URL) },
        objects: vec![object],
        epoch: 0,
        schema: None,
        schema_hash: 0,
        asked_at_us: 0,
    }
}

fn encoded(share: Share) -> Vec<u8> {
    flightcache_proto::Ticket::Share(share).encode()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_by_an_old_map_is_sent_on() {
    let three = ThreeServers::start("moved", |settings| settings).await;
    let version = client(&three.servers[0]).await.info(URL).await.unwrap()[0].version.clone().unwrap();
    let map = three.servers[0].engine().slot_map();
    for row_group in 0..20_u32 {
        let slot = Slot::of(URL, Part::RowGroup(row_group));
        let rows = i64::from(row_group) * 10_000..i64::from(row_group + 1) * 10_000;
        let ticket = || encoded(share(&version, &[row_group]));
        for server in &three.servers {
            let is_owner = map.owner(slot).id == server.cluster().node_id();
            let epoch = |epoch: u64| [(EPOCH_HEADER, epoch.to_string())];
            // Every server serves the request if the client's routing table version (epoch) is current, newer or absent.
            for headers in [&epoch(map.epoch())[..], &epoch(map.epoch() + 1), &[]] {
                let answer = get_as(server, ticket(), headers).await.unwrap();
                assert!(values(&answer).into_iter().eq(rows.clone()));
            }
            let older = get_as(server, ticket(), &epoch(map.epoch() - 1)).await;
            assert_eq!(older.as_ref().err(), (!is_owner).then_some(&ErrorKind::Moved), "row group {row_group}");
        }
    }
    // A ticket for a whole scan is not tied to any node, so it is served even if the client's routing table is outdated.
    let scan = flightcache_proto::Ticket::Scan(ScanRequest::new(URL)).encode();
    assert!(get_as(&three.servers[0], scan, &[(EPOCH_HEADER, "1".to_owned())]).await.is_ok());
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_ask_each_other_for_one_row_group_of_its_owner() {
    let three = ThreeServers::start("asked", |settings| settings).await;
    let version = client(&three.servers[0]).await.info(URL).await.unwrap()[0].version.clone().unwrap();
    let map = three.servers[0].engine().slot_map();
    let slot = Slot::of(URL, Part::RowGroup(3));
    let (owners, others): (Vec<_>, Vec<_>) =
        three.servers.iter().partition(|server| map.owner(slot).id == server.cluster().node_id());
    let (owner, other) = (owners[0], others[0]);
    let as_peer = |ask: &str, accept: &str| [(PEER_HEADER, ask.to_owned()), (ACCEPT_HEADER, accept.to_owned())];
    let ask = async |server: &Server, share: Share, headers: &[_]| get_as(server, encoded(share), headers).await;
    let three_of = || share(&version, &[3]);

    assert_eq!(ask(owner, three_of(), &as_peer("resident", CHUNKS)).await.err(), Some(ErrorKind::NotFound), "nothing is");
    assert_eq!(ask(other, three_of(), &as_peer("load", CHUNKS)).await.err(), Some(ErrorKind::Moved));
    assert_eq!(ask(other, three_of(), &as_peer("warm", CHUNKS)).await.err(), Some(ErrorKind::Moved));
    assert_eq!(three.sum(|stats| stats.resident_chunks), 0);
    assert!(ask(owner, three_of(), &as_peer("warm", "")).await.unwrap().is_empty());
    assert_eq!(owner.engine().stats().resident_chunks, 1);
    for kind in ["load", "resident"] {
        let rows = values(&ask(owner, three_of(), &as_peer(kind, CHUNKS)).await.unwrap());
        assert!(rows.into_iter().eq(30_000..40_000), "{kind}");
        assert_eq!(ask(owner, three_of(), &as_peer(kind, "chunks=2")).await.err(), Some(ErrorKind::Unsupported), "{kind}");
    }

    let whole = ObjectShare { row_groups: None, ..three_of().objects[0].clone() };
    let scan = |scan: ScanRequest| Share { scan, ..three_of() };
    let c0 = three_of().scan;
    let asked = [
        share(&version, &[3, 4]),
        share(&version, &[]),
        Share { objects: vec![whole], ..three_of() },
        Share { objects: Vec::new(), ..three_of() },
        Share { objects: vec![three_of().objects[0].clone(); 2], ..three_of() },
        share(&version, &[20]),
        scan(ScanRequest::new(URL)),
        scan(ScanRequest { limit: Some(1), ..c0.clone() }),
        scan(ScanRequest { filter: Some("c0 > 3".to_owned()), ..c0.clone() }),
        scan(ScanRequest { rows: Some(vec![1]), ..c0 }),
    ];
    for asked in asked {
        let answer = ask(owner, asked.clone(), &as_peer("resident", CHUNKS)).await;
        assert_eq!(answer.err(), Some(ErrorKind::InvalidRequest), "{asked:?}");
    }
    let scan = flightcache_proto::Ticket::Scan(ScanRequest::new(URL)).encode();
    assert_eq!(get_as(owner, scan, &as_peer("load", CHUNKS)).await.err(), Some(ErrorKind::InvalidRequest));
    let mut unversioned = three_of();
    unversioned.objects[0].version = None;
    assert_eq!(ask(owner, unversioned, &as_peer("resident", CHUNKS)).await.err(), Some(ErrorKind::InvalidRequest));
    let other_version = share("\"another\"", &[3]);
    assert_eq!(ask(owner, other_version, &as_peer("load", CHUNKS)).await.err(), Some(ErrorKind::Changed));
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_as_resident_is_sent_whatever_is_evicted_meanwhile() {
    let three = ThreeServers::start("pinned", |settings| settings).await;
    let server = &three.servers[0];
    assert!(whole(server).await.into_iter().eq(0..ROWS));
    let version = client(server).await.info(URL).await.unwrap()[0].version.clone().unwrap();
    three.store.take_reads();
    let headers = [(PEER_HEADER, "resident"), (ACCEPT_HEADER, CHUNKS)];
    let mut frames = raw_get(server, encoded(share(&version, &[3])), &headers).await.unwrap();
    frames.message().await.unwrap().unwrap();
    client(server).await.evict(URL).await.unwrap();
    assert_eq!(three.sum(|stats| stats.resident_chunks), 0);
    let mut bytes = 0;
    while let Some(frame) = frames.message().await.unwrap() {
        bytes += frame.data_body.len();
    }
    assert!(bytes >= 10_000 * 8, "{bytes} bytes");
    assert_eq!(three.store.take_reads(), []);
    three.stop().await;
}
