//! Tests that the recorded sample of the stored format still opens, and that files and requests of other formats are
//! rejected.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use flightcache_proto::ErrorKind;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::simulation::{in_memory, on_disk, pass, replace};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ci/released/scratch-1");

fn pattern(size: usize) -> Bytes {
    (0..size).map(|at| (at % 251) as u8).collect()
}

fn copy_node(from: &Path, to: &Path) {
    for kind in ["manifests", "shards"] {
        fs::create_dir_all(to.join(kind)).unwrap();
        for file in fs::read_dir(from.join(kind)).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), to.join(kind).join(file.file_name())).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn any_two_nodes_of_the_sample_have_all_of_it() {
    for nodes in (0..4).flat_map(|first| (0..first).map(move |second| [first, second])) {
        let cluster = on_disk(0);
        for at in nodes {
            copy_node(&Path::new(SAMPLE).join(at.to_string()), &cluster.directory(at));
            cluster.start(at);
        }
        cluster.assert_has("coded", &[&pattern(132_001)]).await;
        cluster.assert_has("team/copied", &[&pattern(100), &pattern(7)]).await;
        cluster.assert_has("deleted", &[]).await;
        pass(15).await;
        assert_eq!(cluster.total(|usage| usage.damaged_shards), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn files_of_a_newer_format_stop_the_start_and_stay() {
    for kind in ["manifests", "shards"] {
        let cluster = on_disk(1);
        cluster.put(0, "t", replace(""), &pattern(10)).await.unwrap();
        cluster.kill(0);
        let path = &cluster.files(0, kind)[0];
        fs::write(path, format!("flightcache-scratch 2 {:016x} {{}}\n", xxh3_64_with_seed(b"{}", 2))).unwrap();
        assert_eq!(cluster.try_start(0).unwrap_err().kind, ErrorKind::Unsupported);
        assert!(path.exists());
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_checked() {
    let node = in_memory(1).node(0);
    let read =
        |name: &str, bytes: u64| format!("\u{1}{{\"read\":{{\"key\":[{name:?},\"{:032}\"],\"stripe\":0,\"bytes\":{bytes}}}}}", 0);
    assert_eq!(node.answer(read("t", 10).into()).await, Ok(Bytes::new()));
    for (request, kind) in [
        (String::new(), ErrorKind::Unsupported),
        ("\u{2}\"free_bytes\"".to_owned(), ErrorKind::Unsupported),
        ("\u{1}{".to_owned(), ErrorKind::InvalidRequest),
        (read("../t", 10), ErrorKind::InvalidRequest),
        (read("t", u64::MAX), ErrorKind::InvalidRequest),
    ] {
        assert_eq!(node.answer(request.into()).await.unwrap_err().kind, kind);
    }
}
