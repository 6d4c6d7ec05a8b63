//! Imports traces in third-party formats: the two-column CSV of ISTZIIO, and CSV as libCacheSim reads it.
//!
//! Each row becomes a request for a whole object named `{id}.parquet`. Times are shifted so that the first is 0.
//!
//! A file that a spreadsheet has saved gives the same trace as the plain file, or an error with the line and the cause:
//!
//! 1. `rows` finds the delimiter and splits the text into cells.
//! 2. `columns` distinguishes the header from a request, and finds the columns.
//! 3. `number` parses each number twice, with a decimal point and with a decimal comma. One of the two is chosen at the end
//!    of the file.

use std::io::BufRead;
use std::str::FromStr;

use crate::error::{Error, Problem, Result};
use crate::trace::{Access, Trace};

mod columns;
mod number;
mod rows;

use columns::{Columns, LIB_CACHE_SIM_NAMES, Names, SplitCells, TWO_COLUMN_NAMES, cell};
use number::{Assume, DecimalMarks, Readings, is_rounded};
use rows::{Row, Rows};

/// The header of ISTZIIO's traces.
pub const TWO_COLUMN_HEADER: &str = "timestamp,file_index";

/// The size of an object, in bytes and in rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectSize {
    /// Size of the decoded data in bytes.
    pub bytes: u64,
    /// Number of rows.
    pub rows: u64,
}

/// Reads a CSV trace with the header [`TWO_COLUMN_HEADER`], in which each row has a time in milliseconds and a file index.
///
/// `size_of` returns the size of the file with a given index. The first column may also be called `timestamp_ms`.
pub fn two_column(input: impl BufRead + Send, size_of: impl Fn(u64) -> Option<ObjectSize>) -> Result<Trace> {
    let format = Format {
        names: &TWO_COLUMN_NAMES,
        columns: Columns { time: 1, object: 2, size: None },
        delimiter: None,
        time_unit: "milliseconds",
        time_unit_us: 1_000,
        integer: "a file index",
    };
    let header = |row: &Row<'_>| TWO_COLUMN_NAMES.find(&row.cells).map(Some).ok_or(Problem::Header(TWO_COLUMN_HEADER));
    format.read(input, header, |_, file| {
        let size = size_of(file).ok_or(Problem::UnknownFile(file))?;
        Ok((format!("{file}.parquet"), size))
    })
}

/// The column positions and the delimiter of a libCacheSim CSV trace. Columns are counted from 1, as in libCacheSim.
///
/// Parsed from libCacheSim's `--trace-type-params`: `time-col=2, obj-id-col=5, obj-size-col=4, delimiter=;, has-header=true`.
/// Omitted parameters take their values from [`LibCacheSim::default`]. A header with known names, such as `size,key,time`,
/// overrides the default column positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LibCacheSim {
    /// The column that holds the request's time, in whole or fractional seconds since any epoch.
    pub time_col: usize,
    /// The column that holds the object's name, which may be any text.
    pub obj_id_col: usize,
    /// The column that holds the object's size in bytes.
    pub obj_size_col: usize,
    /// The field delimiter. A tab, `;`, `|` or `,` is used instead if it fits the first line better.
    pub delimiter: char,
    /// Whether the first line is a header and must be skipped. A header with known column names is skipped regardless.
    pub has_header: bool,
}

impl Default for LibCacheSim {
    fn default() -> Self {
        Self { time_col: 1, obj_id_col: 2, obj_size_col: 3, delimiter: ',', has_header: false }
    }
}

impl FromStr for LibCacheSim {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut layout = Self::default();
        // Splitting at commas turns `delimiter=,` into `delimiter=` and an empty part, which is skipped.
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let refused = || Error::parameter(format!("trace parameters: cannot use `{part}`"));
            let (name, value) = part.split_once('=').ok_or_else(refused)?;
            let column = || value.parse().ok().filter(|column| *column > 0).ok_or_else(refused);
            match name {
                "time-col" => layout.time_col = column()?,
                "obj-id-col" => layout.obj_id_col = column()?,
                "obj-size-col" => layout.obj_size_col = column()?,
                "delimiter" if value.is_empty() => layout.delimiter = ',',
                "delimiter" if value == "\\t" => layout.delimiter = '\t',
                "delimiter" => layout.delimiter = value.parse().map_err(|_| refused())?,
                "has-header" => layout.has_header = value.parse().map_err(|_| refused())?,
                // Accepted but ignored, because object ids are always treated as text.
                "obj-id-is-num" => {}
                _ => return Err(refused()),
            }
        }
        Ok(layout)
    }
}

impl LibCacheSim {
    fn columns(&self) -> Columns {
        Columns { time: self.time_col, object: self.obj_id_col, size: Some(self.obj_size_col) }
    }

    /// Returns the column positions to use if `row`, the first row of the file, is a header, and `None` if it is a request.
    fn header(&self, row: &Row<'_>) -> Result<Option<Columns>, Problem> {
        let columns = self.columns();
        let named = LIB_CACHE_SIM_NAMES.find(&row.cells);
        let has_numbers = columns.numbers_in(&row.cells) > 0;
        // A row that contains numbers is a header only if the user set `has_header` and the row is on line 1. A row without
        // numbers is a header if the user set `has_header`, or if it has known column names.
        let is_header = if has_numbers { self.has_header && row.line == 1 } else { self.has_header || named.is_some() };
        match named {
            _ if !is_header => Ok(None),
            _ if columns != Self::default().columns() => Ok(Some(columns)),
            None if LIB_CACHE_SIM_NAMES.contradict(&row.cells, columns) => Err(Problem::ColumnOrder),
            _ => Ok(named.or(Some(columns))),
        }
    }
}

/// Reads a libCacheSim CSV trace with the given `layout`. The format has no row counts, so `rows` is 0 in every access.
pub fn lib_cache_sim(input: impl BufRead + Send, layout: &LibCacheSim) -> Result<Trace> {
    let format = Format {
        names: &LIB_CACHE_SIM_NAMES,
        columns: layout.columns(),
        delimiter: Some(layout.delimiter).filter(|delimiter| *delimiter != ','),
        time_unit: "seconds",
        time_unit_us: SECOND_US,
        integer: "a number of bytes",
    };
    let object = |mut name: String, bytes| {
        let extension = name.rsplit_once('.').map(|(_, extension)| extension);
        if !extension.is_some_and(|extension| extension.eq_ignore_ascii_case("parquet")) {
            name.push_str(".parquet");
        }
        Ok((name, ObjectSize { bytes, rows: 0 }))
    };
    format.read(input, |row| layout.header(row), object)
}

const SECOND_US: u64 = 1_000_000;

/// The properties in which the two-column format and the libCacheSim format differ.
struct Format {
    names: &'static Names,
    /// The column positions to use if the file has no header.
    columns: Columns,
    /// The delimiter that the user gave.
    delimiter: Option<char>,
    time_unit: &'static str,
    time_unit_us: u64,
    /// Describes the content of the integer column for error messages, such as "a file index".
    integer: &'static str,
}

/// A parsed row whose numbers may still be ambiguous, until the file's decimal mark is known.
struct ParsedRow {
    line: u64,
    time: Readings,
    /// The object's id. Empty if the format identifies objects by a file index.
    id: String,
    integer: Readings,
}

impl Format {
    /// Reads a CSV file into a trace with one request for each row.
    ///
    /// `header` returns the column positions if the first row is a header. `object` returns the object's name and size,
    /// given a row's id and the value of its integer column.
    fn read(
        &self,
        input: impl BufRead + Send,
        header: impl Fn(&Row<'_>) -> Result<Option<Columns>, Problem>,
        object: impl Fn(String, u64) -> Result<(String, ObjectSize), Problem>,
    ) -> Result<Trace> {
        let mut rows = Rows::new(input, self.delimiter, |cells| self.columns.rank(self.names, cells))?;
        let delimiter = rows.delimiter();
        let mut columns = self.columns;
        let mut split_cells = SplitCells::default();
        let mut marks = DecimalMarks::default();
        let mut parsed = Vec::new();
        let mut first_line = None;
        while let Some(row) = rows.read()? {
            if first_line.is_none() {
                first_line = Some(row.line);
                if let Some(named) = header(&row).map_err(|problem| problem.at(row.line))? {
                    columns = named;
                    split_cells.header(&row, columns);
                    continue;
                }
            }
            if delimiter == ',' {
                split_cells.check(&row, columns)?;
            }
            let row = self.parse(&row, columns).map_err(|problem| problem.at(row.line))?;
            marks.observe(row.time);
            marks.observe(row.integer);
            parsed.push(row);
        }
        if parsed.is_empty() {
            return Err(Problem::NoRequests.at(first_line.unwrap_or(1)));
        }

        // Files with semicolons usually come from locales that use a decimal comma.
        let assume_whole = if delimiter == ';' { Assume::Nothing } else { Assume::CommaIsThousands };
        let has_fractions = self.time_unit_us == SECOND_US && (delimiter != ';' || self.delimiter == Some(';'));
        let assume_time = if has_fractions { Assume::PointIsDecimal } else { assume_whole };
        let mut trace = Trace { accesses: Vec::with_capacity(parsed.len()) };
        let mut times_us = None;
        for (request, ParsedRow { line, time, id, integer }) in (1..).zip(parsed) {
            let number = |readings, assume, column| marks.choose(readings, assume).ok_or(Problem::Ambiguous { column }.at(line));
            let malformed = |column, expected| Problem::Field { column, expected }.at(line);
            let at_us = number(time, assume_time, columns.time)?.times(self.time_unit_us);
            let at_us = at_us.ok_or_else(|| malformed(columns.time, self.time_unit))?;
            let integer = number(integer, assume_whole, columns.integer())?.whole();
            let integer = integer.ok_or_else(|| malformed(columns.integer(), self.integer))?;
            let (name, size) = object(id, integer).map_err(|problem| problem.at(line))?;
            let (first_us, start_us) = times_us.unwrap_or((at_us, at_us));
            if at_us < start_us {
                return Err(Problem::Time { at_us, start_us }.at(line));
            }
            times_us = Some((first_us, at_us));
            trace.accesses.push(Access::whole_object(at_us - first_us, request, name, size.bytes, size.rows));
        }
        Ok(trace)
    }

    fn parse(&self, row: &Row<'_>, columns: Columns) -> Result<ParsedRow, Problem> {
        if !row.cells.iter().any(|cell| Readings::of(cell).is_some()) {
            return Err(Problem::NoNumbers);
        }
        let text = |column| Some(cell(&row.cells, column)).filter(|text| !is_rounded(text)).ok_or(Problem::Rounded { column });
        let number = |column, expected| Readings::of(text(column)?).ok_or(Problem::Field { column, expected });
        let time = number(columns.time, self.time_unit)?;
        let id = if columns.size.is_some() { text(columns.object)? } else { "" };
        // Reject an empty id, and an id that contains a line break. A line break appears when two stray quotes make the CSV
        // parser read several rows as one cell.
        if (columns.size.is_some() && id.is_empty()) || id.contains('\n') {
            return Err(Problem::Field { column: columns.object, expected: "an object id" });
        }
        Ok(ParsedRow { line: row.line, time, id: id.to_owned(), integer: number(columns.integer(), self.integer)? })
    }
}

#[cfg(test)]
mod spreadsheet_tests;
#[cfg(test)]
mod tests;
