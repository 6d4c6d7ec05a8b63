//! Parses one JSON row into a tree. Unlike `serde_json::Value`, it preserves the order of keys and the digits of numbers, and
//! rejects duplicate keys.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;

use jiter::{Jiter, JiterError, JiterErrorType, JsonErrorType, Peek};

/// Maximum nesting depth, which bounds the recursion over a value.
const MAX_DEPTH: usize = 128;
/// Maximum number of keys for which comparing all pairs is quicker than hashing.
const MAX_COMPARED_KEYS: usize = 32;
/// Number of keys for which a row has room at first.
const USUAL_COLUMNS: usize = 16;

pub(super) type Entries<'a> = Vec<(Cow<'a, str>, Value<'a>)>;

/// A parsed JSON value, which borrows all texts that have no escapes. `Display` formats it as JSON again.
pub(super) enum Value<'a> {
    Null,
    Boolean(bool),
    Number(&'a str),
    Text(Cow<'a, str>),
    List(Vec<Self>),
    Object(Entries<'a>),
}

/// Why a text is not valid JSON.
pub(super) enum Invalid {
    /// The text ends within a value.
    Unfinished,
    /// A cause, and the offset of the byte to which it applies.
    At(usize, String),
}

impl From<JiterError> for Invalid {
    fn from(JiterError { error_type, index }: JiterError) -> Self {
        use JsonErrorType::{EofWhileParsingList, EofWhileParsingObject, EofWhileParsingString, EofWhileParsingValue};
        match error_type {
            JiterErrorType::JsonError(
                EofWhileParsingList | EofWhileParsingObject | EofWhileParsingString | EofWhileParsingValue,
            ) => Self::Unfinished,
            other => Self::At(index, other.to_string()),
        }
    }
}

impl<'a> Value<'a> {
    /// Parses JSON, and also accepts `NaN`, `Infinity` and `-Infinity`, which Python writes.
    pub(super) fn parse(text: &'a str) -> Result<Self, Invalid> {
        let mut parser = Jiter::new(text.as_bytes()).with_allow_inf_nan();
        let first = parser.peek()?;
        let value = Self::read(text, &mut parser, first, 0)?;
        parser.finish()?;
        Ok(value)
    }

    /// Reads the value whose first byte is `peek`.
    #[expect(clippy::inline_always, reason = "a scalar is then built in its list, without a copy of the result")]
    #[inline(always)]
    fn read(text: &'a str, parser: &mut Jiter<'a>, peek: Peek, depth: usize) -> Result<Self, Invalid> {
        let start = parser.current_index();
        let at_start = |error| JiterError { index: start, ..error };
        Ok(match peek {
            Peek::String => Self::Text(borrowed(text, parser.known_str()?)),
            Peek::Array | Peek::Object => Self::read_nested(text, parser, peek, depth + 1)?,
            Peek::Null => parser.known_null().map(|()| Self::Null).map_err(at_start)?,
            Peek::True | Peek::False => Self::Boolean(parser.known_bool(peek).map_err(at_start)?),
            _ => Self::Number(&text[start..][..parser.known_number_bytes(peek).map_err(at_start)?.len()]),
        })
    }

    fn read_nested(text: &'a str, parser: &mut Jiter<'a>, peek: Peek, depth: usize) -> Result<Self, Invalid> {
        let start = parser.current_index();
        if depth > MAX_DEPTH {
            return Err(Invalid::At(start, format!("it is nested more than {MAX_DEPTH} levels deep")));
        }
        if peek == Peek::Array {
            let mut items = Vec::new();
            let mut next = parser.known_array()?;
            while let Some(peek) = next {
                items.push(Self::read(text, parser, peek, depth)?);
                next = parser.array_step()?;
            }
            return Ok(Self::List(items));
        }
        let mut entries = Vec::with_capacity(if depth == 1 { USUAL_COLUMNS } else { 0 });
        let mut next = parser.known_object()?.map(|key| borrowed(text, key));
        while let Some(key) = next {
            let peek = parser.peek()?;
            entries.push((key, Self::read(text, parser, peek, depth)?));
            next = parser.next_key()?.map(|key| borrowed(text, key));
        }
        match repeated_key(&entries) {
            Some(key) => {
                // A key with escapes is a copy, so only the place of its object is known.
                let offset = text.substr_range(key).map_or(start, |range| range.start - 1);
                Err(Invalid::At(offset, format!("the key {key:?} is there twice")))
            }
            None => Ok(Self::Object(entries)),
        }
    }

    /// Returns 1 plus the number of array items at all nesting levels. This is an upper bound on the entries that the value adds
    /// to any one Arrow column.
    pub(super) fn size(&self) -> usize {
        1 + match self {
            Self::List(items) => items.iter().map(Self::size).sum(),
            Self::Object(entries) => entries.iter().map(|(_, value)| value.size() - 1).sum(),
            _ => 0,
        }
    }
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let string = |text: &str| serde_json::Value::from(text);
        match self {
            Self::Null => f.write_str("null"),
            Self::Boolean(value) => write!(f, "{value}"),
            Self::Number(digits) => f.write_str(digits),
            Self::Text(text) => write!(f, "{}", string(text)),
            Self::List(items) => write!(f, "[{}]", items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")),
            Self::Object(entries) => {
                let entries: Vec<String> = entries.iter().map(|(key, value)| format!("{}:{value}", string(key))).collect();
                write!(f, "{{{}}}", entries.join(","))
            }
        }
    }
}

/// Returns a parsed string as a part of `text`, or as a copy if the parser had to replace escapes.
#[inline]
fn borrowed<'a>(text: &'a str, string: &str) -> Cow<'a, str> {
    text.as_bytes()
        .subslice_range(string.as_bytes())
        .map_or_else(|| Cow::Owned(string.to_owned()), |range| Cow::Borrowed(&text[range]))
}

fn repeated_key<'a>(entries: &'a Entries<'_>) -> Option<&'a str> {
    let keys = || entries.iter().map(|(key, _)| key.as_ref());
    if entries.len() <= MAX_COMPARED_KEYS {
        return keys().enumerate().find(|(at, key)| keys().take(*at).any(|earlier| earlier == *key)).map(|(_, key)| key);
    }
    let mut seen = HashSet::with_capacity(entries.len());
    keys().find(|key| !seen.insert(*key))
}
