//! Reads variant values in place: from encoded bytes (`encoded.rs`), from shredded columns (`shredded.rs`), or from both.
//!
//! The reader of `parquet_variant` is not used. It panics on a short UUID or an out-of-range date, validates recursively without
//! a limit, and takes exponential time if the fields of objects overlap. This reader validates only the values that it visits,
//! and bounds the work for each row:
//!
//! - Values nest at most [`MAX_DEPTH`] deep.
//! - The parts of an object or array together are no larger than it is.
//! - Each use of a key counts against [`MAX_KEY_BYTES`], since a few bytes can refer to a long key.

mod encoded;
mod shredded;

use std::cell::Cell;
use std::fmt::Display;
use std::ops::Range;

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::datatypes::DataType;
use flightcache_proto::{Error, ErrorKind, Result};

use self::encoded::Container;
use self::shredded::{Shredded, bytes_at};
use crate::schema::METADATA;

pub(crate) const MAX_DEPTH: usize = 128;
const MAX_KEY_BYTES: usize = 64 << 20;

#[derive(Clone)]
pub(crate) enum Value<'a> {
    Null,
    Bool(bool),
    /// An integer, and the width of its stored type in bits.
    Int(i64, u8),
    Decimal {
        digits: i128,
        precision: u8,
        scale: u8,
    },
    Float(f32),
    Double(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    Uuid([u8; 16]),
    /// Days since 1970.
    Date(i32),
    /// Microseconds since midnight.
    Time(i64),
    /// Microseconds or nanoseconds since 1970.
    Timestamp {
        ticks: i64,
        is_nanos: bool,
        is_instant: bool,
    },
    Array(Array<'a>),
    Object(Object<'a>),
}

/// State that all nested values of one variant share: its metadata dictionary, and the total length of the keys read so far.
struct Row<'a> {
    metadata: &'a [u8],
    key_bytes: Cell<usize>,
}

/// The context for reading a nested value: the variant row that it belongs to, and its nesting depth.
#[derive(Clone, Copy)]
struct Place<'a> {
    row: &'a Row<'a>,
    depth: usize,
}

#[derive(Clone)]
pub(crate) struct Array<'a> {
    /// The variant row and the nesting depth of the array's items.
    place: Place<'a>,
    items: Items<'a>,
}

#[derive(Clone)]
enum Items<'a> {
    Encoded(Container<'a>),
    Shredded(&'a Shredded<'a>, Range<usize>),
}

#[derive(Clone)]
pub(crate) struct Object<'a> {
    /// The variant row and the nesting depth of the object's members.
    place: Place<'a>,
    encoded: Option<Container<'a>>,
    /// The columns of the shredded fields, sorted by key. `at` is this object's row in them. A shredded field takes precedence
    /// over an encoded member with the same key.
    shredded: &'a [(&'a str, Shredded<'a>)],
    at: usize,
}

/// Calls `consume` with the value of each variant in a struct array. A NULL is [`Value::Null`].
///
/// An array of another type is read as variants of its values.
pub(crate) fn with_values<T>(variants: &ArrayRef, consume: impl FnOnce(&[Value<'_>]) -> Result<T>) -> Result<T> {
    let (columns, metadata) = match variants.as_struct_opt() {
        Some(group) => (Shredded::of_group(group)?, Some(group.column_by_name(METADATA).ok_or_else(|| corrupt("no metadata"))?)),
        None => (Shredded::of_primitives(variants), None),
    };
    let row = |at| {
        let metadata = metadata.map_or(Ok(None), |metadata| bytes_at(metadata, at))?;
        Ok(Row { metadata: metadata.unwrap_or_default(), key_bytes: Cell::new(0) })
    };
    let rows = (0..variants.len()).map(row).collect::<Result<Vec<_>>>()?;
    let mut values = Vec::with_capacity(rows.len());
    for (at, row) in rows.iter().enumerate() {
        values.push(columns.get(at, Place { row, depth: 0 })?.unwrap_or(Value::Null));
    }
    consume(&values)
}

pub(crate) fn corrupt(what: impl Display) -> Error {
    Error::new(ErrorKind::Corrupt, format!("a VARIANT is damaged: {what}"))
}

fn unsupported(data_type: &DataType) -> Error {
    Error::new(ErrorKind::Unsupported, format!("a VARIANT cannot hold a value of type {data_type}"))
}

impl Place<'_> {
    fn deeper(self) -> Result<Self> {
        if self.depth == MAX_DEPTH {
            return Err(Error::new(ErrorKind::Unsupported, format!("a VARIANT is nested more than {MAX_DEPTH} levels deep")));
        }
        Ok(Self { depth: self.depth + 1, ..self })
    }

    fn count_key(self, key: &str) -> Result<()> {
        self.row.key_bytes.set(self.row.key_bytes.get() + key.len());
        if self.row.key_bytes.get() > MAX_KEY_BYTES {
            let message = format!("the keys of one VARIANT take more than {MAX_KEY_BYTES} bytes when they are written out");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        Ok(())
    }
}

impl<'a> Array<'a> {
    pub(crate) fn len(&self) -> usize {
        match &self.items {
            Items::Encoded(container) => container.len(),
            Items::Shredded(_, rows) => rows.len(),
        }
    }

    /// Returns the item at index `at`, which must be less than the array's length.
    pub(crate) fn get(&self, at: usize) -> Result<Value<'a>> {
        match &self.items {
            Items::Encoded(container) => container.item(at, self.place),
            Items::Shredded(items, rows) => Ok(items.get(rows.start + at, self.place)?.unwrap_or(Value::Null)),
        }
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = Result<Value<'a>>> {
        (0..self.len()).map(|at| self.get(at))
    }
}

impl<'a> Object<'a> {
    fn shredded_field(&self, key: &str) -> Option<&'a Shredded<'a>> {
        self.shredded.binary_search_by_key(&key, |(key, _)| key).ok().map(|at| &self.shredded[at].1)
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<Value<'a>>> {
        match (self.shredded_field(key), &self.encoded) {
            (Some(field), _) => field.get(self.at, self.place),
            (None, Some(container)) => container.member(key, self.place),
            (None, None) => Ok(None),
        }
    }

    /// Returns the object's members, sorted by key.
    pub(crate) fn members(&self) -> Result<Vec<(&'a str, Value<'a>)>> {
        let mut members = self.encoded.as_ref().map_or(Ok(Vec::new()), |container| container.members(self.place))?;
        members.retain(|(key, _)| self.shredded_field(key).is_none());
        for (key, field) in self.shredded {
            if let Some(value) = field.get(self.at, self.place)? {
                self.place.count_key(key)?;
                members.push((key, value));
            }
        }
        members.sort_by_key(|(key, _)| *key);
        if members.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(corrupt("an object has a key twice"));
        }
        Ok(members)
    }
}
