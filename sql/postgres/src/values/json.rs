//! Values as JSON, as `to_json` writes them.

use super::{Value, calendar};

/// The largest integer up to which a double holds each one.
const MAX_SAFE_INTEGER: u64 = 1 << 53;

/// How numbers are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numbers {
    Plain,
    /// Decimals and large integers are strings. Many parsers would round them to doubles.
    Quoted,
}

impl Value<'_> {
    pub fn write_json(self, numbers: Numbers, out: &mut Vec<u8>) {
        let separate = |at: usize, out: &mut Vec<u8>| out.extend((at > 0).then_some(b','));
        let is_bare = match self {
            Self::Text(text) => return write_string(text, out),
            // A file may declare anything as JSON.
            Self::Json(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_err() => return write_string(text, out),
            // Outside its strings a line break means nothing, and it would end a line of JSON.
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

    /// Appends a value's JSON, but a string without its quotes and escapes.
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
