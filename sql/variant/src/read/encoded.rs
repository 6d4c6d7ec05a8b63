//! Variant's binary encoding.

use flightcache_proto::{Error, ErrorKind, Result};

use super::{Array, Items, Object, Place, Value, corrupt};

const MAX_DECIMAL_DIGITS: u8 = 38;

/// Unsigned little-endian numbers of one width.
#[derive(Clone, Copy)]
struct Numbers<'a> {
    bytes: &'a [u8],
    width: usize,
}

/// An object or an array in the variant binary encoding.
#[derive(Clone)]
pub(super) struct Container<'a> {
    /// For each member of an object, the index of its key in the metadata dictionary.
    ids: Numbers<'a>,
    /// The offset of each element in `parts`, followed by the total length.
    offsets: Numbers<'a>,
    parts: &'a [u8],
}

/// The keys in a variant's metadata.
struct Keys<'a> {
    offsets: Numbers<'a>,
    bytes: &'a [u8],
}

fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Result<&'a [u8]> {
    bytes.split_off(..count).ok_or_else(|| corrupt("it ends within a value"))
}

fn fixed<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N]> {
    take(bytes, N)?.try_into().map_err(corrupt)
}

fn number(bytes: &[u8]) -> usize {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

fn text(bytes: &[u8]) -> Result<&str> {
    str::from_utf8(bytes).map_err(|_| corrupt("a string or a key is not UTF-8"))
}

impl<'a> Numbers<'a> {
    fn take(bytes: &mut &'a [u8], count: usize, width: usize) -> Result<Self> {
        Ok(Self { bytes: take(bytes, count.saturating_mul(width))?, width })
    }

    fn get(self, at: usize) -> Result<usize> {
        let bytes = self.bytes.get(at.saturating_mul(self.width)..).and_then(|rest| rest.get(..self.width));
        bytes.map(number).ok_or_else(|| corrupt("a key is not in its metadata"))
    }

    /// Returns the bytes of `of` between the offsets at the indexes `at` and `at + 1`.
    fn slice(self, at: usize, of: &'a [u8]) -> Result<&'a [u8]> {
        of.get(self.get(at)?..self.get(at + 1)?).ok_or_else(|| corrupt("an offset is out of range"))
    }
}

impl<'a> Keys<'a> {
    fn new(mut bytes: &'a [u8]) -> Result<Self> {
        let [header] = fixed(&mut bytes)?;
        if header & 0x0f != 1 {
            return Err(Error::new(ErrorKind::Unsupported, format!("a VARIANT has version {}, not 1", header & 0x0f)));
        }
        let width = usize::from(header >> 6) + 1;
        let count = number(take(&mut bytes, width)?);
        Ok(Self { offsets: Numbers::take(&mut bytes, count.saturating_add(1), width)?, bytes })
    }

    fn get(&self, id: usize) -> Result<&'a [u8]> {
        self.offsets.slice(id, self.bytes)
    }
}

impl<'a> Container<'a> {
    /// Consumes the body of an encoded object or array from `bytes`. `id_width` is 0 for an array, which has no keys.
    fn take(bytes: &mut &'a [u8], is_large: bool, id_width: u8, offset_width: u8) -> Result<Self> {
        let count = number(take(bytes, if is_large { 4 } else { 1 })?);
        let ids = Numbers::take(bytes, count, id_width.into())?;
        let offsets = Numbers::take(bytes, count.saturating_add(1), offset_width.into())?;
        Ok(Self { ids, offsets, parts: take(bytes, offsets.get(count)?)? })
    }

    pub(super) fn len(&self) -> usize {
        self.offsets.bytes.len() / self.offsets.width - 1
    }

    pub(super) fn item(&self, at: usize, place: Place<'a>) -> Result<Value<'a>> {
        decode(&mut self.offsets.slice(at, self.parts)?, place)
    }

    /// Returns the bytes from the start of member `at` to the end of the object. Values may be stored in any order, so the next
    /// offset does not show where this value ends.
    fn bytes_from(&self, at: usize) -> Result<&'a [u8]> {
        self.parts.get(self.offsets.get(at)?..).ok_or_else(|| corrupt("an offset is out of range"))
    }

    /// Looks up an object's member by key. The search is linear, because writers disagree on the sort order of non-ASCII keys.
    pub(super) fn member(&self, key: &str, place: Place<'a>) -> Result<Option<Value<'a>>> {
        let keys = Keys::new(place.row.metadata)?;
        for at in 0..self.len() {
            if keys.get(self.ids.get(at)?)? == key.as_bytes() {
                return decode(&mut self.bytes_from(at)?, place).map(Some);
            }
        }
        Ok(None)
    }

    pub(super) fn members(&self, place: Place<'a>) -> Result<Vec<(&'a str, Value<'a>)>> {
        let keys = Keys::new(place.row.metadata)?;
        let mut bytes_left = self.parts.len();
        let member = |at| {
            let key = text(keys.get(self.ids.get(at)?)?)?;
            place.count_key(key)?;
            let mut bytes = self.bytes_from(at)?;
            let before = bytes.len();
            let value = decode(&mut bytes, place)?;
            bytes_left = bytes_left.checked_sub(before - bytes.len()).ok_or_else(|| corrupt("an object's values overlap"))?;
            Ok((key, value))
        };
        (0..self.len()).map(member).collect()
    }
}

/// Decodes one variant value from the start of `bytes`, and advances past it.
pub(super) fn decode<'a>(bytes: &mut &'a [u8], place: Place<'a>) -> Result<Value<'a>> {
    let [first] = fixed(bytes)?;
    let header = first >> 2;
    Ok(match first & 3 {
        0 => primitive(header, bytes)?,
        1 => Value::Text(text(take(bytes, header.into())?)?),
        2 => {
            let container = Container::take(bytes, header & 16 != 0, (header >> 2 & 3) + 1, (header & 3) + 1)?;
            Value::Object(Object { place: place.deeper()?, encoded: Some(container), shredded: &[], at: 0 })
        }
        _ => {
            let container = Container::take(bytes, header & 4 != 0, 0, (header & 3) + 1)?;
            Value::Array(Array { place: place.deeper()?, items: Items::Encoded(container) })
        }
    })
}

fn primitive<'a>(type_id: u8, bytes: &mut &'a [u8]) -> Result<Value<'a>> {
    let sized = |bytes: &mut &'a [u8]| {
        let count = number(take(bytes, 4)?);
        take(bytes, count)
    };
    Ok(match type_id {
        0 => Value::Null,
        1 | 2 => Value::Bool(type_id == 1),
        3 => Value::Int(i8::from_le_bytes(fixed(bytes)?).into(), 8),
        4 => Value::Int(i16::from_le_bytes(fixed(bytes)?).into(), 16),
        5 => Value::Int(i32::from_le_bytes(fixed(bytes)?).into(), 32),
        6 => Value::Int(i64::from_le_bytes(fixed(bytes)?), 64),
        7 => Value::Double(f64::from_le_bytes(fixed(bytes)?)),
        8..=10 => {
            let [scale] = fixed(bytes)?;
            let digits = match type_id {
                8 => i32::from_le_bytes(fixed(bytes)?).into(),
                9 => i64::from_le_bytes(fixed(bytes)?).into(),
                _ => i128::from_le_bytes(fixed(bytes)?),
            };
            let precision = (digits.unsigned_abs().checked_ilog10().unwrap_or(0) as u8 + 1).max(scale);
            if precision > MAX_DECIMAL_DIGITS {
                return Err(corrupt(format_args!("a decimal has {precision} digits")));
            }
            // The encoding stores no precision, so use the precision that `DuckDB` reports.
            Value::Decimal { digits, precision: if type_id == 10 { MAX_DECIMAL_DIGITS } else { precision }, scale }
        }
        11 => Value::Date(i32::from_le_bytes(fixed(bytes)?)),
        12 | 13 | 18 | 19 => {
            let ticks = i64::from_le_bytes(fixed(bytes)?);
            Value::Timestamp { ticks, is_nanos: type_id >= 18, is_instant: matches!(type_id, 12 | 18) }
        }
        14 => Value::Float(f32::from_le_bytes(fixed(bytes)?)),
        15 => Value::Bytes(sized(bytes)?),
        16 => Value::Text(text(sized(bytes)?)?),
        17 => Value::Time(i64::from_le_bytes(fixed(bytes)?)),
        20 => Value::Uuid(fixed(bytes)?),
        _ => return Err(Error::new(ErrorKind::Unsupported, format!("a VARIANT has a value of the unknown type {type_id}"))),
    })
}
