//! The values, rows and columns that both clients return.

use flightcache_proto::text::quote_identifier;
use flightcache_proto::{Error, ErrorKind, Result};

/// One value of a result.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Value {
    /// SQL's NULL.
    Null,
    /// An integer, or a boolean as 0 or 1.
    Integer(i64),
    /// Text, or a floating-point number of `SQLite` as text that parses to the same number.
    Text(String),
    /// A blob, or text of `SQLite` that is not UTF-8.
    Bytes(Vec<u8>),
}

impl Value {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Null | Self::Integer(_) => 0,
            Self::Text(text) => text.capacity(),
            Self::Bytes(bytes) => bytes.capacity(),
        }
    }
}

/// The values of one row, in the order in which they were selected.
pub type Row = Vec<Value>;

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column's name, without quotes.
    pub name: String,
    /// Whether the column's type has no [`Value`], so that the database must convert the column to text.
    pub(crate) needs_cast: bool,
}

impl Column {
    /// Returns a SQL expression that selects the column so that it arrives as a [`Value`] without loss.
    pub fn selected(&self) -> String {
        let name = quote_identifier(&self.name);
        if self.needs_cast { format!("CAST({name} AS TEXT)") } else { name }
    }
}

/// Collects the rows of a result, up to a limit on their memory.
pub(crate) struct RowBuffer {
    rows: Vec<Row>,
    size_bytes: u64,
    max_bytes: u64,
}

impl RowBuffer {
    pub(crate) fn new(max_bytes: u64) -> Self {
        Self { rows: Vec::new(), size_bytes: 0, max_bytes }
    }

    /// Appends a row. Fails with `ResourceExhausted` if the rows then exceed the limit.
    pub(crate) fn push(&mut self, row: Row) -> Result<()> {
        let heap_bytes: usize = row.iter().map(Value::heap_bytes).sum();
        self.size_bytes += (size_of::<Row>() + row.capacity() * size_of::<Value>() + heap_bytes) as u64;
        if self.size_bytes > self.max_bytes {
            let message = format!("the rows of a query to the database need more than {} bytes of memory", self.max_bytes);
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.rows.push(row);
        Ok(())
    }

    pub(crate) fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}
