//! The trace format: JSON Lines, with one line for each row group that a request reads.
//!
//! ```json
//! {"at_us":0,"request":1,"url":"s3://lake/t.parquet","row_group":0,"columns":["a","b"],"bytes":[48000,1200],"rows":6000,"hit":[true,false]}
//! {"at_us":8000,"request":2,"url":"11.parquet","row_group":null,"columns":["*"],"bytes":[96000000],"rows":600000}
//! ```
//!
//! Lines with the same `request` number belong to one request. Its first line gives its start time, and none of its other lines
//! may have an earlier time. A server writes a request's lines when the request ends, or in batches while it runs, so the lines
//! of a file may otherwise be in any order. [`Trace::read`] sorts the requests by start time, and groups the lines of each.
//!
//! A server marks each line that it records with the format version, written as that number of tabs after the opening brace.
//! Tabs are used because JSON ignores them, whereas older readers reject any additional line or field.
//!
//! | number of tabs | meaning of a column's `bytes` |
//! |---|---|
//! | 2 | the column's size in memory. Requests that reuse a cached result are recorded too |
//! | none | the decoded size (servers up to 0.1.2), the size in memory (0.1.3), or the size that a generator or an import gave |

use std::collections::HashMap;
use std::io::{BufRead, Write};
use std::sync::{Arc, LazyLock};

use itertools::Itertools as _;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Problem, Result};
use crate::lines::{MAX_LINE_BYTES, for_each_line};

mod shared;

use shared::AccessInterner;

/// The format version of the lines that a server records. Increment it whenever the meaning of a field changes.
const VERSION: usize = 2;

/// The column name that stands for all columns. It is the only column of an access to a whole object.
pub const WHOLE_OBJECT: &str = "*";

/// An ordered list of column names. Accesses read from one trace share equal lists, as a trace has many lines but few names.
pub type ColumnNames = Arc<[Arc<str>]>;

static ALL_COLUMNS: LazyLock<ColumnNames> = LazyLock::new(|| Arc::new([Arc::from(WHOLE_OBJECT)]));

/// One line of a trace: a request's read of one row group, or of a whole object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// Microseconds since the trace's start.
    pub at_us: u64,
    /// The number of the request that this access belongs to. Each request of a trace has a different number.
    pub request: u64,
    /// The object that is read: either a URL, or a relative name to which the replay adds a prefix.
    #[serde(with = "shared::text")]
    pub url: Arc<str>,
    /// The index of the row group. `None` means the whole object, in which case the only column is [`WHOLE_OBJECT`].
    pub row_group: Option<u32>,
    /// The names of the columns that are read.
    #[serde(with = "shared::list")]
    pub columns: ColumnNames,
    /// For each column, its size in the cache in bytes: the cached size on a hit, and the size as loaded on a miss. Older
    /// servers recorded the decoded size instead.
    pub bytes: Vec<u64>,
    /// Number of rows that this access contributes to the response, or 0 if unknown.
    pub rows: u64,
    /// For each column, whether it was a cache hit. Only traces that a server recorded have this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit: Option<Vec<bool>>,
}

impl Access {
    /// Creates an access that reads a whole object.
    pub fn whole_object(at_us: u64, request: u64, url: impl Into<Arc<str>>, bytes: u64, rows: u64) -> Self {
        let columns = Arc::clone(&ALL_COLUMNS);
        Self { at_us, request, url: url.into(), row_group: None, columns, bytes: vec![bytes], rows, hit: None }
    }

    /// Parses and validates one line of a trace, given without its line feed.
    pub fn from_line(line: &str) -> Result<Self, Problem> {
        let version = line.trim_start().strip_prefix('{').unwrap_or_default().bytes().take_while(|byte| *byte == b'\t').count();
        if version > VERSION {
            return Err(Problem::Json(format!("its version is {version}, and this program reads up to {VERSION}: upgrade it")));
        }
        let access: Self = serde_json::from_str(line).map_err(|e| {
            // Remove the position from the message: `serde_json` sees only this line, so it would always report line 1.
            Problem::Json(e.to_string().replace(&format!(" at line {} column {}", e.line(), e.column()), ""))
        })?;
        access.check()?;
        Ok(access)
    }

    /// Serializes the access as one line, without a line feed. Fails if the line could not be read back.
    pub fn to_line(&self) -> Result<String, Problem> {
        self.line_of_version(0)
    }

    /// Like [`Self::to_line`], but marks the line with the format version, as a server does when it records a trace.
    pub fn to_recorded_line(&self) -> Result<String, Problem> {
        self.line_of_version(VERSION)
    }

    fn line_of_version(&self, version: usize) -> Result<String, Problem> {
        self.check()?;
        let mut line = serde_json::to_string(self).map_err(|e| Problem::Json(e.to_string()))?;
        line.insert_str(1, &"\t".repeat(version));
        if line.len() > MAX_LINE_BYTES { Err(Problem::TooLong) } else { Ok(line) }
    }

    fn check(&self) -> Result<(), Problem> {
        let columns = self.columns.len();
        let lengths = [("bytes", self.bytes.len()), ("hit", self.hit.as_ref().map_or(columns, Vec::len))];
        if let Some((field, len)) = lengths.into_iter().find(|(_, len)| *len != columns) {
            return Err(Problem::Length { columns, field, len });
        }
        if self.row_group.is_none() && self.columns != *ALL_COLUMNS {
            return Err(Problem::WholeObject);
        }
        Ok(())
    }
}

/// One request of a [`Trace`]: the consecutive accesses that have the same request number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The request's number, which is unique within the trace.
    pub number: u64,
    /// The start of the request, in microseconds since the start of the trace.
    pub at_us: u64,
    /// The accesses that the request makes. Never empty.
    pub accesses: &'a [Access],
}

impl<'a> Request<'a> {
    fn new(accesses: &'a [Access]) -> Self {
        Self { number: accesses[0].request, at_us: accesses[0].at_us, accesses }
    }

    /// Returns the distinct URLs of the objects that the request reads, in order of first access.
    pub fn urls(&self) -> Vec<&'a str> {
        self.accesses.iter().map(|access| &*access.url).unique().collect()
    }

    /// Returns the URL of each object that the request reads, with the columns that it reads from that object.
    ///
    /// Objects and columns are in order of first access. [`WHOLE_OBJECT`] stands for all columns.
    pub fn objects(&self) -> Vec<(&'a str, Vec<&'a str>)> {
        let mut accesses: HashMap<&str, Vec<&Access>> = HashMap::new();
        for access in self.accesses {
            accesses.entry(&access.url).or_default().push(access);
        }
        let columns = |url| accesses[url].iter().flat_map(|access| access.columns.iter().map(|column| &**column));
        self.urls().into_iter().map(|url| (url, columns(url).unique().collect())).collect()
    }
}

/// A sequence of requests to a cache, ordered by start time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The accesses, one for each line of the trace. The accesses of one request are adjacent.
    pub accesses: Vec<Access>,
}

impl Trace {
    /// Reads a trace in JSON Lines format, and sorts its requests by start time and then by number.
    ///
    /// The lines of one request keep their order from the file. Fails if a line has an earlier time than its request's first
    /// line.
    pub fn read(input: impl BufRead + Send) -> Result<Self> {
        let mut trace = Self::default();
        let mut shared = AccessInterner::default();
        let mut starts_us = HashMap::new();
        for_each_line(input, |number, line| {
            if number == 1 && !line.trim_start().starts_with('{') {
                return Err(Problem::NotJsonLines);
            }
            let mut access = Access::from_line(line)?;
            shared.share(&mut access);
            let start_us = *starts_us.entry(access.request).or_insert(access.at_us);
            if access.at_us < start_us {
                return Err(Problem::Time { at_us: access.at_us, start_us });
            }
            trace.accesses.push(access);
            Ok(())
        })?;
        trace.accesses.sort_by_key(|access| (starts_us[&access.request], access.request));
        Ok(trace)
    }

    /// Writes the trace in JSON Lines format.
    pub fn write(&self, mut output: impl Write) -> Result<()> {
        for (line, access) in (1..).zip(&self.accesses) {
            let text = access.to_line().map_err(|problem| Error::Line { line, problem })?;
            writeln!(output, "{text}")?;
        }
        Ok(output.flush()?)
    }

    /// Returns an iterator over the requests, in the order of the trace.
    pub fn requests(&self) -> impl Iterator<Item = Request<'_>> {
        self.accesses.chunk_by(|a, b| a.request == b.request).map(Request::new)
    }
}

#[cfg(test)]
mod tests;
