//! Loads the built-in traces by name, and other traces from files. The commands `replay`, `simulate` and `export` use them.

use std::fs::File;
use std::io::{BufReader, ErrorKind};

use flightcache_traces::generate::{HotObjects, OnOff, RequestLoad, SequentialScans, bursts, scan_mix, zipf};
use flightcache_traces::{Access, Error, Trace, original};

/// Selects the size of a generated trace, and the objects that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// A large trace for simulations, with thousands of objects that need not exist.
    Simulated,
    /// A small trace over the files that `generate` writes. It has two requests per second for a minute, which resembles the
    /// original traces.
    Files,
}

/// The parameters of all generated traces at one scale.
struct Parameters {
    load: RequestLoad,
    /// The objects of the traces `zipf` and `bursts`.
    hot: HotObjects,
    /// The parameters of the `scan-mix` trace: the popular objects that are requested between scans, and the scans.
    mixed: (HotObjects, SequentialScans),
    /// The parameters of the `hot-scan` trace: a small set of popular objects, and long scans.
    hot_set: (HotObjects, SequentialScans),
    /// For the `shift` trace, whose working set changes over time: the objects of each successive working set.
    shifting: HotObjects,
    /// For the `rounds` trace: the number of objects in each successive working set, and how many times each set is read.
    rounds: (u64, u64),
    /// Number of times that the `loop` trace reads its working set. The set has the same size as in the `rounds` trace.
    loop_rounds: u64,
    /// For the `hot-loops` trace: the number of objects in the hot set, the number of objects in each table, and the number of
    /// tables.
    hot_loops: (u64, u64, u64),
    on_off: OnOff,
}

/// Number of successive working sets in the traces `shift` and `rounds`.
const PHASES: u64 = 4;
/// Number of rows in each simulated object. With 20 float64 columns, that is 16 MB.
const OBJECT_ROWS: u64 = 100_000;
const OBJECT_BYTES: u64 = OBJECT_ROWS * original::COLUMNS * size_of::<f64>() as u64;

const SIMULATED: Parameters = {
    let hot = HotObjects { objects: 4_000, exponent: 1.0, object_bytes: OBJECT_BYTES };
    let scans = SequentialScans { share: 0.3, length: 500, objects: 4_000, object_bytes: OBJECT_BYTES };
    Parameters {
        load: RequestLoad { seed: 7, requests: 40_000, rate_per_s: 100.0 },
        hot,
        mixed: (hot, scans),
        hot_set: (HotObjects { objects: 500, exponent: 0.0, ..hot }, SequentialScans { share: 0.5, length: 2_000, ..scans }),
        shifting: HotObjects { objects: 2_000, ..hot },
        rounds: (500, 20),
        loop_rounds: 20,
        hot_loops: (100, 300, 10),
        on_off: OnOff { mean_on_s: 2.0, mean_off_s: 8.0 },
    }
};

/// The parameters for `Scale::Files`. In traces with both hot sets and scans, the hot sets use the small files and the scans
/// use the large files.
const FILES: Parameters = {
    // The object sizes are placeholders. `of_files` replaces them with the sizes of the real files.
    let hot = HotObjects { objects: SMALL_FILES + LARGE_FILES, exponent: 1.0, object_bytes: 0 };
    let scans = SequentialScans { share: 0.3, length: 5, objects: LARGE_FILES, object_bytes: 0 };
    Parameters {
        load: RequestLoad { seed: 7, requests: 120, rate_per_s: 2.0 },
        hot,
        mixed: (HotObjects { objects: SMALL_FILES, ..hot }, scans),
        hot_set: (
            HotObjects { objects: SET_FILES, exponent: 0.0, ..hot },
            SequentialScans { share: 0.5, length: LARGE_FILES, ..scans },
        ),
        shifting: HotObjects { objects: SET_FILES, ..hot },
        rounds: (SET_FILES, 8),
        loop_rounds: 32,
        hot_loops: (2, 2, 5),
        on_off: OnOff { mean_on_s: 2.0, mean_off_s: 8.0 },
    }
};
const SMALL_FILES: u64 = 9;
const LARGE_FILES: u64 = 10;
/// Number of files in each successive working set.
const SET_FILES: u64 = 4;

/// A built-in synthetic trace, with the function that generates it.
struct Synthetic {
    name: &'static str,
    /// The trace's description for `Scale::Simulated` and for `Scale::Files`.
    about: [&'static str; 2],
    generate: fn(&Parameters) -> flightcache_traces::Result<Trace>,
}

const SYNTHETIC: [Synthetic; 8] = [
    Synthetic {
        name: "zipf",
        about: ["4,000 objects of 16 MB by Zipf's law, exponent 1", "files 1 to 19 by Zipf's law, exponent 1"],
        generate: |of| zipf(of.load, of.hot),
    },
    Synthetic {
        name: "scan-mix",
        about: [
            "as zipf; 30 % of the requests are scans of 500 objects each over a table of 4,000",
            "files 1 to 9 by Zipf's law, exponent 1; 30 % of the requests are scans of 5 files each over files 10 to 19",
        ],
        generate: |of| scan_mix(of.load, of.mixed.0, of.mixed.1),
    },
    Synthetic {
        name: "hot-scan",
        about: [
            "500 objects of 16 MB at random; half of the requests are scans of 2,000 objects each over a table of 4,000",
            "files 1 to 4 at random; half of the requests are scans of files 10 to 19",
        ],
        generate: |of| scan_mix(of.load, of.hot_set.0, of.hot_set.1),
    },
    Synthetic {
        name: "shift",
        about: [
            "as zipf with 2,000 objects, all of them replaced by others three times",
            "files 1 to 4 by Zipf's law, exponent 1, all of them replaced by four others three times",
        ],
        generate: |of| {
            let load = |phase| RequestLoad { seed: of.load.seed + phase, requests: of.load.requests / PHASES, ..of.load };
            Ok(in_turn((0..PHASES).map(|phase| zipf(load(phase), of.shifting)).collect::<Result<_, _>>()?))
        },
    },
    Synthetic {
        name: "rounds",
        about: [
            "four sets of 500 objects of 16 MB after each other, each read in 20 rounds",
            "four sets of four files after each other, each read in 8 rounds",
        ],
        generate: |of| Ok(in_turn((0..PHASES).map(|_| rounds(of)).collect())),
    },
    Synthetic {
        name: "bursts",
        about: ["as zipf, in bursts of 2 s, 8 s apart", "as zipf, in bursts of 2 s, 8 s apart"],
        generate: |of| {
            let OnOff { mean_on_s, mean_off_s } = of.on_off;
            // Raise the rate during bursts, so that the mean rate equals that of the other traces.
            let rate_per_s = of.load.rate_per_s * (mean_on_s + mean_off_s) / mean_on_s;
            bursts(RequestLoad { rate_per_s, ..of.load }, of.hot, of.on_off)
        },
    },
    Synthetic {
        name: "loop",
        about: ["500 objects of 16 MB, read in 20 rounds", "files 1 to 4, read in 32 rounds"],
        generate: |of| Ok(in_order(of, (0..of.loop_rounds).flat_map(|_| numbered("", 0..of.rounds.0)))),
    },
    Synthetic {
        name: "hot-loops",
        about: [
            "100 objects of 16 MB read four times, then four of ten tables of 300 objects twice each, and so on",
            "files 1 and 2 read four times, then four of five tables of 2 files twice each, and so on",
        ],
        generate: |of| {
            let (hot, table, tables) = of.hot_loops;
            let scans =
                move |at: u64| (0..2).flat_map(move |_| numbered("scan-", at % tables * table..(at % tables + 1) * table));
            let turn = |turn: u64| (0..4).flat_map(move |_| numbered("", 0..hot)).chain((4 * turn..4 * turn + 4).flat_map(scans));
            Ok(in_order(of, (0..).flat_map(turn).take(of.load.requests as usize)))
        },
    },
];

/// A trace with its name and description.
pub struct Workload {
    /// The name of a built-in trace, or the path of a trace file.
    pub name: String,
    /// A short description of the trace.
    pub about: String,
    /// Whether the trace was generated rather than recorded.
    pub is_synthetic: bool,
    /// The requests of the trace.
    pub trace: Trace,
}

/// An error from loading a trace.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    /// The name is neither a built-in trace nor an existing file.
    #[error("unknown trace '{name}': no such file, and the known ones are {}", known().join(", "))]
    Unknown {
        /// The requested name.
        name: String,
    },
    /// The file cannot be opened.
    #[error("cannot read trace {path}: {source}")]
    Open {
        /// The path of the file.
        path: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The trace could not be read, parsed or generated.
    #[error("{name}: {source}")]
    Trace {
        /// The name or path of the trace.
        name: String,
        /// The underlying error, which includes the line number if there is one.
        source: Error,
    },
}

/// Returns all built-in traces: first the original traces, and then the synthetic traces.
pub fn all(scale: Scale) -> Result<Vec<Workload>, WorkloadError> {
    known().into_iter().map(|name| workload(name, scale)).collect()
}

/// Returns the original traces of Flightcache's predecessor.
pub fn originals() -> Vec<Workload> {
    original::all().map(|(name, trace)| original_workload(name, trace)).into()
}

/// Loads the built-in trace `name`, or else reads the JSON Lines file at that path.
pub fn workload(name: &str, scale: Scale) -> Result<Workload, WorkloadError> {
    let in_trace = |source| WorkloadError::Trace { name: name.to_owned(), source };
    if let Some((_, trace)) = original::all().into_iter().find(|(known, _)| *known == name) {
        return Ok(original_workload(name, trace));
    }
    if let Some(synthetic) = SYNTHETIC.iter().find(|synthetic| synthetic.name == name) {
        let [simulated, on_files] = synthetic.about;
        let (about, trace) = match scale {
            Scale::Simulated => (simulated, (synthetic.generate)(&SIMULATED)),
            Scale::Files => (on_files, (synthetic.generate)(&FILES).map(of_files)),
        };
        let trace = trace.map_err(in_trace)?;
        return Ok(Workload { name: name.to_owned(), about: about.to_owned(), is_synthetic: true, trace });
    }
    let file = File::open(name).map_err(|source| match source.kind() {
        ErrorKind::NotFound => WorkloadError::Unknown { name: name.to_owned() },
        _ => WorkloadError::Open { path: name.to_owned(), source },
    })?;
    let trace = Trace::read(BufReader::new(file)).map_err(in_trace)?;
    Ok(Workload { name: name.to_owned(), about: "from a file".to_owned(), is_synthetic: false, trace })
}

fn original_workload(name: &str, trace: Trace) -> Workload {
    Workload { name: name.to_owned(), about: "original trace".to_owned(), is_synthetic: false, trace }
}

fn known() -> Vec<&'static str> {
    original::all().iter().map(|(name, _)| *name).chain(SYNTHETIC.iter().map(|synthetic| synthetic.name)).collect()
}

/// Generates a trace that reads one set of objects in order, several times over.
fn rounds(of: &Parameters) -> Trace {
    let (objects, rounds) = of.rounds;
    in_order(of, (0..rounds).flat_map(|_| numbered("", 0..objects)))
}

/// Returns the file names of the objects with the given indexes. The numbers in the names start at 1.
fn numbered(prefix: &'static str, objects: std::ops::Range<u64>) -> impl Iterator<Item = String> {
    objects.map(move |object| format!("{prefix}{}.parquet", object + 1))
}

/// Builds a trace with one request for each name, at even intervals.
fn in_order(of: &Parameters, names: impl Iterator<Item = String>) -> Trace {
    let gap_us = 1e6 / of.load.rate_per_s;
    let access =
        |(at, name): (u64, String)| Access::whole_object((at as f64 * gap_us) as u64, at, name, OBJECT_BYTES, OBJECT_ROWS);
    Trace { accesses: (0..).zip(names).map(access).collect() }
}

/// Maps the objects of `trace` to the files that `generate` writes, and sets their real sizes.
fn of_files(mut trace: Trace) -> Trace {
    for access in &mut trace.accesses {
        if let Some(number) = file(&access.url)
            && let Some(size) = original::object_size(number)
        {
            (access.url, access.bytes, access.rows) = (format!("{number}.parquet").into(), vec![size.bytes], size.rows);
        }
    }
    trace
}

/// Returns the number of the file that stands for `object`. Scanned objects map to the large files, and successive working
/// sets map to consecutive ranges of files.
fn file(object: &str) -> Option<u64> {
    let object = object.strip_suffix(".parquet")?;
    let number = |text: &str| text.parse::<u64>().ok();
    if let Some(scanned) = object.strip_prefix("scan-") {
        return Some(SMALL_FILES + number(scanned)?);
    }
    match object.strip_prefix("set-").and_then(|object| object.split_once('/')) {
        Some((set, object)) => Some(number(set)?.checked_sub(1)? * SET_FILES + number(object)?),
        None => number(object),
    }
}

/// Concatenates traces in time. The objects of each trace get a distinct prefix, and its requests get distinct numbers.
fn in_turn(phases: Vec<Trace>) -> Trace {
    let (mut accesses, mut start_us, mut requests) = (Vec::new(), 0, 0);
    for (index, phase) in (1..).zip(phases) {
        let (mut last_us, mut last_request) = (0, 0);
        for mut access in phase.accesses {
            (last_us, last_request) = (access.at_us, access.request);
            access.at_us += start_us;
            access.request += requests;
            access.url = format!("set-{index}/{}", access.url).into();
            accesses.push(access);
        }
        start_us += last_us;
        requests += last_request + 1;
    }
    Trace { accesses }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn on_files_every_trace_reads_what_generate_makes() {
        for Workload { name, trace, is_synthetic, .. } in all(Scale::Files).unwrap() {
            for access in &trace.accesses {
                let number = access.url.strip_suffix(".parquet").and_then(|number| number.parse().ok());
                let size = number.and_then(original::object_size).unwrap_or_else(|| panic!("{name}: {}", access.url));
                assert_eq!((&access.bytes[..], access.rows), (&[size.bytes][..], size.rows), "{name}: {}", access.url);
            }
            if is_synthetic {
                let (requests, last_us) = (trace.requests().count(), trace.accesses.last().unwrap().at_us);
                assert!((120..=128).contains(&requests) && (30_000_000..120_000_000).contains(&last_us), "{name}: {last_us} µs");
            }
        }
    }

    #[test]
    fn scans_and_sets_have_files_of_their_own() {
        let files = |name: &str| {
            let trace = workload(name, Scale::Files).unwrap().trace;
            trace.accesses.iter().map(|access| file(&access.url).unwrap()).collect::<Vec<_>>()
        };
        let distinct = |files: &[u64]| files.iter().copied().collect::<HashSet<_>>();
        assert_eq!(distinct(&files("rounds")), (1..=16).collect());
        assert!(distinct(&files("shift")[..30]).is_subset(&(1..=4).collect()));
        assert!(distinct(&files("shift")[90..]).is_subset(&(13..=16).collect()));
        assert!(distinct(&files("hot-scan")).is_superset(&(10..=19).collect()));
        assert!(files("hot-scan").iter().all(|file| !(5..10).contains(file)));
        assert_eq!(
            ["scan-2.parquet", "set-3/4.parquet", "7.parquet", "t", "set-0/1.parquet"].map(file),
            [Some(11), Some(12), Some(7), None, None]
        );
    }
}
