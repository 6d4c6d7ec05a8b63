//! Checks random writes under random faults against a model that applies the writes in order.
//!
//! A run is a series of episodes. In each episode, one fault strikes at a random moment of a write, more writes and reads
//! follow, and the cluster recovers. A write that failed may still have taken effect, so the model keeps every history that
//! is consistent with the reads so far.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::ErrorKind;
use flightcache_proto::write::{DatasetHealth, PutMode};
use flightcache_scratch::PutOptions;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::simulation::{REPAIR_DELAY_S, Simulation, data, flip_byte, name, on_disk, pass, replace};

const NODES: usize = 5;
const DATASETS: [&str; 3] = ["a", "b", "a/c"];
const EPISODES: usize = 12;
/// Seconds in an hour. The test advances the clock by whole hours, while TTLs end on the half hour. So no dataset expires
/// during a read.
const HOUR_S: u64 = 3_600;

#[derive(Clone, Debug, Default, PartialEq)]
struct Dataset {
    /// The dataset's parts, as indexes into [`Run::contents`].
    parts: Vec<usize>,
    hours_left: u64,
}

#[derive(Clone, Debug)]
struct Write {
    dataset: &'static str,
    /// The part and the TTL that the write adds. Empty for a delete.
    added: Dataset,
    is_append: bool,
    is_acknowledged: bool,
    /// The side of the network partition on which the write was made, if any. The other side may or may not know of the
    /// write.
    side: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    KillAndWipe,
    Drain,
    Damage,
    Split,
}

struct Run {
    cluster: Simulation,
    random: StdRng,
    contents: Vec<Bytes>,
    /// The state of each dataset at the start of the episode.
    settled: BTreeMap<&'static str, Dataset>,
    writes: Vec<Write>,
    /// The nodes that are partitioned from the rest of the cluster.
    minority: Vec<usize>,
    acknowledged: usize,
}

impl Run {
    fn side(&self, at: usize) -> Option<bool> {
        (!self.minority.is_empty()).then(|| self.minority.contains(&at))
    }

    fn any_node(&mut self) -> usize {
        *self.cluster.live().choose(&mut self.random).unwrap()
    }

    /// Returns every state that `dataset` may have, as seen from `side` of a partition. `side` is `None` if there is no
    /// partition.
    fn allowed(&self, dataset: &str, side: Option<bool>) -> Vec<Dataset> {
        let mut states = vec![self.settled[dataset].clone()];
        for write in self.writes.iter().filter(|write| write.dataset == dataset) {
            let is_certain = write.is_acknowledged && (side.is_none() || side == write.side);
            let without = if is_certain { Vec::new() } else { states.clone() };
            for state in &mut states {
                if !write.is_append {
                    *state = Dataset::default();
                }
                state.parts.extend(&write.added.parts);
                state.hours_left = state.hours_left.max(write.added.hours_left);
            }
            states.extend(without);
        }
        states
    }

    async fn write(&mut self, at: usize) {
        let dataset = *DATASETS.choose(&mut self.random).unwrap();
        let mut write =
            Write { dataset, added: Dataset::default(), is_append: false, is_acknowledged: false, side: self.side(at) };
        let result = if self.random.random_ratio(1, 5) {
            self.cluster.node(at).delete(&name(dataset)).await.map(drop)
        } else {
            let size = *[20, 5_000, 70_000, 300_000].choose(&mut self.random).unwrap();
            let bytes = data(self.random.random(), size + self.random.random_range(0..9));
            write.added = Dataset { parts: vec![self.contents.len()], hours_left: self.random.random_range(1..4) };
            write.is_append = self.random.random_ratio(3, 5);
            self.contents.push(bytes.clone());
            let options = PutOptions {
                mode: if write.is_append { PutMode::Append } else { PutMode::Replace },
                ttl: Some(Duration::from_secs(write.added.hours_left * HOUR_S - HOUR_S / 2)),
                ..replace(["", "", "2", "3", "2+1", "2+2"].choose(&mut self.random).unwrap())
            };
            self.cluster.put(at, dataset, options, &bytes).await.map(drop)
        };
        println!("node {at}: {write:?}: {result:?}");
        assert!(!matches!(&result, Err(error) if error.kind == ErrorKind::Internal));
        // A dead node acknowledges nothing.
        write.is_acknowledged = result.is_ok() && self.cluster.live().contains(&at);
        self.acknowledged += usize::from(write.is_acknowledged);
        self.writes.push(write);
        // Advance the clock, because writes on different sides of a network partition are ordered only by their timestamps.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    /// Reads a dataset through node `at`, and asserts that the result is one of the states that the test's model allows.
    /// Returns that state, or `None` if the dataset is unavailable. A dataset may be unavailable only during a network
    /// partition.
    async fn read(&self, at: usize, dataset: &str) -> Option<Dataset> {
        let parts: Vec<usize> = match self.cluster.get(at, dataset).await {
            Ok(parts) => {
                parts.iter().map(|part| self.contents.iter().position(|known| known == part).expect("wrong bytes")).collect()
            }
            Err(error) if error.kind == ErrorKind::NotFound => Vec::new(),
            Err(error) if error.kind == ErrorKind::Unavailable && self.side(at).is_some() => return None,
            Err(error) => panic!("node {at}: {error}"),
        };
        let allowed = self.allowed(dataset, self.side(at));
        let state = allowed.iter().find(|state| state.parts == parts);
        assert!(state.is_some(), "node {at} reads {dataset} as {parts:?}, and not as one of {allowed:?}");
        state.cloned()
    }

    async fn episode(&mut self) {
        let faults = [Fault::Kill, Fault::KillAndWipe, Fault::Drain, Fault::Damage, Fault::Split, Fault::Split];
        let fault = *faults.choose(&mut self.random).unwrap();
        let victim = self.any_node();
        println!("{fault:?} of node {victim}");
        if fault == Fault::Split {
            self.minority = vec![victim, self.any_node()];
        }
        let cluster = self.cluster.clone();
        let minority = self.minority.clone();
        let delay = Duration::from_millis(self.random.random_range(1..14));
        let offset = self.random.random_range(1_000..1_000_000);
        let strike = async move {
            tokio::time::sleep(delay).await;
            match fault {
                Fault::Kill | Fault::KillAndWipe => cluster.kill(victim),
                Fault::Drain => assert_eq!(cluster.drain(victim).await, 0),
                Fault::Split => cluster.split(&minority).await,
                Fault::Damage => {}
            }
        };
        if fault == Fault::Damage {
            self.cluster.files(victim, "shards").iter().for_each(|shard| flip_byte(shard, offset));
        }
        let writer = self.any_node();
        tokio::join!(self.write(writer), strike);
        if fault == Fault::Drain {
            self.cluster.kill(victim);
        }
        for _ in 0..self.random.random_range(1..6) {
            let at = self.any_node();
            self.write(at).await;
            pass(self.random.random_range(0..REPAIR_DELAY_S)).await;
            for dataset in DATASETS {
                let at = self.any_node();
                self.read(at, dataset).await;
            }
        }
        if fault == Fault::Damage {
            // Shard headers are only read at startup, so restart the node to expose damage to them.
            self.cluster.kill(victim);
        }
        pass(1).await;
        if fault == Fault::KillAndWipe {
            std::fs::remove_dir_all(self.cluster.directory(victim)).unwrap();
        }
        if fault != Fault::Split {
            self.cluster.start(victim);
        }
        self.minority.clear();
        self.cluster.split(&[]).await;
        self.recover().await;
    }

    /// Asserts that all nodes agree immediately after the fault ends, and that later every dataset is healthy and no garbage
    /// is stored.
    async fn recover(&mut self) {
        for dataset in DATASETS {
            let state = self.read(0, dataset).await.unwrap();
            for at in 1..NODES {
                assert_eq!(self.read(at, dataset).await.unwrap().parts, state.parts);
            }
            self.writes.retain(|write| write.dataset != dataset);
            let hours_left = state.hours_left.saturating_sub(1);
            self.settled.insert(dataset, if hours_left == 0 { Dataset::default() } else { Dataset { hours_left, ..state } });
        }
        self.cluster.skipped_ms.fetch_add(HOUR_S * 1_000, std::sync::atomic::Ordering::Relaxed);
        pass(16).await;
        let datasets = self.cluster.node(0).datasets("");
        assert!(datasets.iter().all(|dataset| dataset.health == DatasetHealth::Healthy), "{datasets:?}");
        assert_eq!(self.cluster.stored_bytes(), datasets.iter().map(|dataset| dataset.stored_bytes).sum::<u64>());
        for dataset in DATASETS {
            self.read(0, dataset).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_answer_is_wrong_and_nothing_deleted_returns() {
    let base: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in base..base + 10 {
        println!("seed {seed}");
        let mut run = Run {
            cluster: on_disk(NODES),
            random: StdRng::seed_from_u64(seed),
            contents: Vec::new(),
            settled: DATASETS.map(|dataset| (dataset, Dataset::default())).into(),
            writes: Vec::new(),
            minority: Vec::new(),
            acknowledged: 0,
        };
        for _ in 0..EPISODES {
            run.episode().await;
        }
        assert!(run.acknowledged > EPISODES);
    }
}
