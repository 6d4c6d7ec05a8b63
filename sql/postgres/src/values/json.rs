//! Encodes values as JSON, as `PostgreSQL`'s `to_json` does.

use super::{Value, calendar};

/// The limit up to which a double represents every integer exactly.
const MAX_SAFE_INTEGER: u64 = 1 << 53;

/// How numbers are written in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numbers {
    Plain,
    /// Writes decimals and large integers as strings, because many JSON parsers would round them to doubles.
    Quoted,
}

impl Value<'_> {
    pub fn write_json(self, numbers: Numbers, out: &mut Vec<u8>) {
        let separate = |at: usize, out: &mut Vec<u8>| out.extend((at > 0).then_some(b','));
        let is_bare = match self {
            Self::Text(text) => return write_string(text, out),
            // A file can declare any text to be JSON, so write invalid JSON as a string.
            Self::Json(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_err() => return write_string(text, out),
            // Remove line breaks. In valid JSON they are only whitespace, and they would split a record of newline-delimited
            // JSON.
            Self::Json(text) if numbers == Numbers::Quoted => {
                return out.extend(text.bytes().filter(|byte| !b"\n\r".contains(byte)));
            }
            Self::List(items, from, to) => {
                out.push(b'[');
                for (at, item) in items.values(from..to).enumerate() {
                    separate(at, out);
                    item.write_json(numbers, out);
                }
                return out.push(b']');
            }
            Self::Map([keys, values], from, to) => {
                out.push(b'{');
                for row in from..to {
                    separate(row - from, out);
                    keys.value(row).write_quoted(out);
                    out.push(b':');
                    values.value(row).write_json(numbers, out);
                }
                return out.push(b'}');
            }
            Self::Struct(members, row) => {
                out.push(b'{');
                for (at, (name, member)) in members.iter().enumerate() {
                    separate(at, out);
                    write_string(name, out);
                    out.push(b':');
                    member.value(row).write_json(numbers, out);
                }
                return out.push(b'}');
            }
            Self::Null => return out.extend_from_slice(b"null"),
            Self::Bool(_) | Self::Json(_) => true,
            Self::Int(value) => numbers == Numbers::Plain || value.unsigned_abs() <= MAX_SAFE_INTEGER,
            Self::Numeric(..) => numbers == Numbers::Plain,
            Self::Float4(value) => value.is_finite(),
            Self::Float8(value) => value.is_finite(),
            _ => false,
        };
        if is_bare { self.write_plain(out) } else { self.write_quoted(out) }
    }

    /// Appends the value as it appears in JSON, except that a string is neither quoted nor escaped.
    pub fn write_plain(self, out: &mut Vec<u8>) {
        match self {
            Self::Bool(value) => out.extend_from_slice(if value { b"true" } else { b"false" }),
            Self::Timestamp(seconds, nanoseconds, offset) => calendar::write_timestamp(out, seconds, nanoseconds, offset, true),
            _ => self.write_scalar(out),
        }
    }

    fn write_quoted(self, out: &mut Vec<u8>) {
        let mut text = Vec::new();
        self.write_plain(&mut text);
        write_string(&String::from_utf8_lossy(&text), out);
    }
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    // Writing to memory cannot fail.
    let _ = serde_json::to_writer(out, text);
}
