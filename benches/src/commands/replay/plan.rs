//! Turns traces into schedules of requests, and validates them before anything runs.

use std::collections::{HashMap, HashSet};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use flightcache_traces::{Access, Request, Trace, WHOLE_OBJECT};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use super::error::ReplayError;
use super::side::{ObjectRead, Read};
use crate::data::workloads::{self, Scale, Workload, WorkloadError, workload};

/// Maximum number of concurrent requests that check whether an object exists.
const LOOKUPS_AT_A_TIME: usize = 16;

/// The requests of a trace, with the times at which they will be replayed.
#[derive(Clone, Debug)]
pub struct Schedule {
    pub trace: String,
    /// The scheduled time of each request, as an offset from the start at replay speed. The offsets are ascending.
    pub due: Vec<Duration>,
    pub reads: Vec<Arc<Read>>,
    /// For each request, the indexes of the requests that were the first in the trace to read each of its objects. A request
    /// that reads a new object lists itself.
    pub firsts: Vec<Vec<usize>>,
    /// Number of requests that, according to the trace, read only some row groups of an object. The replay reads all row
    /// groups.
    pub partial: usize,
}

/// The Flightcache servers that a replay uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Servers {
    /// Servers that are started in this process. The replay runs once for each number of servers in the list.
    Own(Vec<usize>),
    /// Servers that are already running at these locations.
    Running(Vec<String>),
}

impl Servers {
    /// Returns the number of servers for each run of the replay.
    pub fn counts(&self) -> Vec<usize> {
        match self {
            Self::Own(counts) => counts.clone(),
            Self::Running(locations) => vec![locations.len()],
        }
    }
}

impl FromStr for Servers {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(counts) = text.split(',').map(str::parse).collect::<Result<Vec<usize>, _>>() {
            return if counts.contains(&0) { Err("at least one server is needed".into()) } else { Ok(Self::Own(counts)) };
        }
        let locations: Vec<String> = text.split(',').map(ToOwned::to_owned).collect();
        match locations.iter().find(|location| !location.starts_with("grpc://") && !location.starts_with("grpc+tcp://")) {
            Some(wrong) => Err(format!("{wrong:?} is neither a number nor a location such as grpc://127.0.0.1:50051")),
            None => Ok(Self::Running(locations)),
        }
    }
}

/// Loads the traces with the given names or file paths. Returns all original traces if `names` is empty.
pub fn traces(names: &[String]) -> Result<Vec<Workload>, WorkloadError> {
    if names.is_empty() {
        return Ok(workloads::originals());
    }
    names.iter().map(|name| workload(name, Scale::Files)).collect()
}

impl Schedule {
    /// Schedules `trace` at `speed` times its recorded speed. Absolute URLs in the trace must start with `prefix`, which is
    /// stripped to get the objects' names.
    pub fn new(name: &str, trace: &Trace, speed: f64, prefix: Option<&str>) -> Result<Self, ReplayError> {
        let (mut due, mut reads, mut firsts) = (Vec::new(), Vec::new(), Vec::new());
        let mut first_of = HashMap::new();
        // The times in a recorded trace count from the server's start, so shift them to begin at zero.
        let start_us = trace.requests().next().map_or(0, |request| request.at_us);
        for (index, request) in trace.requests().enumerate() {
            let read = read(name, request, prefix)?;
            due.push(Duration::from_micros(request.at_us - start_us).div_f64(speed));
            firsts.push(read.names().map(|object| *first_of.entry(object.to_owned()).or_insert(index)).collect());
            reads.push(Arc::new(read));
        }
        if reads.is_empty() {
            return Err(ReplayError::Empty { trace: name.to_owned() });
        }
        Ok(Self { trace: name.to_owned(), due, reads, firsts, partial: partial(trace) })
    }

    /// Returns whether the request with this index is the first to read at least one of its objects.
    pub fn is_cold(&self, request: usize) -> bool {
        self.firsts[request].contains(&request)
    }

    /// Returns the time between the first and the last request.
    pub fn span(&self) -> Duration {
        self.due.last().copied().unwrap_or_default().saturating_sub(self.due.first().copied().unwrap_or_default())
    }
}

fn read(trace: &str, request: Request<'_>, prefix: Option<&str>) -> Result<Read, ReplayError> {
    let object = |url: &str| match prefix {
        _ if !url.contains("://") => Ok(url.to_owned()),
        None => Err(ReplayError::Absolute { trace: trace.to_owned(), url: url.to_owned() }),
        Some(prefix) => url.strip_prefix(prefix).map(ToOwned::to_owned).ok_or_else(|| ReplayError::Outside {
            trace: trace.to_owned(),
            url: url.to_owned(),
            prefix: prefix.to_owned(),
        }),
    };
    let read = |(url, columns): (&str, Vec<&str>)| {
        let columns = (!columns.contains(&WHOLE_OBJECT)).then(|| columns.into_iter().map(ToOwned::to_owned).collect());
        Ok(ObjectRead { name: object(url)?, columns })
    };
    Ok(Read { objects: request.objects().into_iter().map(read).collect::<Result<_, _>>()? })
}

/// Counts the requests that skip row groups of an object. The number of row groups in an object is inferred from the highest
/// row group that any request reads.
fn partial(trace: &Trace) -> usize {
    let mut last_of: HashMap<&str, u32> = HashMap::new();
    for (url, group) in row_groups(&trace.accesses) {
        let last = last_of.entry(url).or_default();
        *last = group.max(*last);
    }
    let is_partial = |request: &Request<'_>| {
        let mut read: HashMap<&str, HashSet<u32>> = HashMap::new();
        for (url, group) in row_groups(request.accesses) {
            read.entry(url).or_default().insert(group);
        }
        read.iter().any(|(url, groups)| groups.len() as u64 <= u64::from(last_of[url]))
    };
    trace.requests().filter(is_partial).count()
}

fn row_groups(accesses: &[Access]) -> impl Iterator<Item = (&str, u32)> {
    accesses.iter().filter_map(|access| Some((&*access.url, access.row_group?)))
}

/// Returns the distinct names of all objects that the schedules read. Fails if an object is missing from the store.
pub async fn objects(schedules: &[Schedule], store: &Arc<dyn ObjectStore>, data: &str) -> Result<Vec<String>, ReplayError> {
    let mut needed = HashMap::new();
    for schedule in schedules {
        for object in schedule.reads.iter().flat_map(|read| read.names()) {
            needed.entry(object.to_owned()).or_insert_with(|| schedule.trace.clone());
        }
    }
    let look_up = |(object, trace): (String, String)| async move {
        let path = Path::parse(&object).map_err(object_store::Error::from);
        let found = match path {
            Ok(path) => store.head(&path).await,
            Err(error) => Err(error),
        };
        match found {
            Ok(_) => Ok(object),
            Err(source) => Err(ReplayError::Missing { trace, object, data: data.to_owned(), source: source.into() }),
        }
    };
    futures::stream::iter(needed).map(look_up).buffer_unordered(LOOKUPS_AT_A_TIME).try_collect().await
}
