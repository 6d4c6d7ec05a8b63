//! Parses a configuration file into a tree of TOML values with line numbers.

use flightcache_proto::saved;
use toml::de::{DeTable, DeValue};

use super::file_error::FileError;

/// A TOML value, and the line of its key.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Debug)]
pub(super) enum Value {
    /// A string, a date or a time.
    Text(String),
    Integer(i128),
    Float(f64),
    Boolean(bool),
    List(Vec<Node>),
    /// The entries of a table, in file order.
    Table(Vec<(String, Node)>),
}

impl Node {
    /// Parses a TOML file, accepting the text encodings and line endings that common editors produce.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, FileError> {
        let text = saved::text(bytes).map_err(|error| FileError::new(error.to_string()))?;
        let text = if text.contains('\n') { text } else { text.replace('\r', "\n") };
        let lines = Lines(text.match_indices('\n').map(|(offset, _)| offset).collect());
        let table = DeTable::parse(&text).map_err(|error| {
            let line = lines.at(error.span().map_or(0, |span| span.start));
            syntax_error(error.message(), text.split('\n').nth(line - 1).unwrap_or_default()).at(line)
        })?;
        lines.node(&DeValue::Table(table.into_inner()), 1)
    }

    /// Returns the entries of a table, or an empty slice for any other value.
    pub(super) fn entries(&self) -> &[(String, Self)] {
        if let Value::Table(entries) = &self.value { entries } else { &[] }
    }

    /// Returns the items of a list. Any other value is treated as a list of one item.
    pub(super) fn items(&self) -> &[Self] {
        if let Value::List(items) = &self.value { items } else { std::slice::from_ref(self) }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Self> {
        self.entries().iter().find(|(key, _)| key_name(key) == name).map(|(_, node)| node)
    }

    /// Removes and returns the entry `name`. This is used for keys that are not fields of [`Settings`](super::Settings).
    pub(super) fn take(&mut self, name: &str) -> Option<Self> {
        let Value::Table(entries) = &mut self.value else { return None };
        let at = entries.iter().position(|(key, _)| key_name(key) == name)?;
        Some(entries.remove(at).1)
    }

    /// Removes and returns the [items](Self::items) that satisfy `is_taken`.
    pub(super) fn take_items(&mut self, is_taken: impl Fn(&Self) -> bool) -> Vec<Self> {
        if is_taken(self) {
            return vec![Self { line: self.line, value: std::mem::replace(&mut self.value, Value::List(Vec::new())) }];
        }
        let Value::List(items) = &mut self.value else { return Vec::new() };
        items.extract_if(.., |item| is_taken(item)).collect()
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Self> {
        let Value::Table(entries) = &mut self.value else { return None };
        entries.iter_mut().find(|(key, _)| key_name(key) == name).map(|(_, node)| node)
    }

    /// Applies `replace` to the URL of a source or a table, or to each URL in a list. The URL is either the value itself or its
    /// `url` key.
    pub(super) fn replace_urls(&mut self, replace: &dyn Fn(&str) -> Result<String, String>) -> Result<(), FileError> {
        match &mut self.value {
            Value::Text(url) => *url = replace(url).map_err(|cause| FileError::new(cause).at(self.line))?,
            Value::List(items) => items.iter_mut().try_for_each(|item| item.replace_urls(replace))?,
            _ => {
                if let Some(url) = self.get_mut("url") {
                    url.replace_urls(replace).map_err(|error| error.under("url"))?;
                }
            }
        }
        Ok(())
    }

    /// Returns a scalar value as text, or `None` for a list or a table.
    pub(super) fn text(&self) -> Option<String> {
        match &self.value {
            Value::Text(text) => Some(text.clone()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Float(number) => Some(number.to_string()),
            Value::Boolean(value) => Some(value.to_string()),
            Value::List(_) | Value::Table(_) => None,
        }
    }
}

/// Normalises a setting's key. For example, `Disk-Capacity` becomes `disk_capacity`.
pub(super) fn key_name(key: &str) -> String {
    key.to_ascii_lowercase().replace('-', "_")
}

/// The offsets of a text's line feeds.
struct Lines(Vec<usize>);

impl Lines {
    fn at(&self, offset: usize) -> usize {
        1 + self.0.partition_point(|line_feed| *line_feed < offset)
    }

    /// Converts a parsed value to a node. The TOML parser limits nesting, which bounds this recursion.
    fn node(&self, value: &DeValue<'_>, line: usize) -> Result<Node, FileError> {
        let out_of_range = || FileError::new("the number is out of range").at(line);
        let value = match value {
            DeValue::String(text) => Value::Text(text.to_string()),
            DeValue::Datetime(time) => Value::Text(time.to_string()),
            DeValue::Integer(number) => {
                Value::Integer(i128::from_str_radix(number.as_str(), number.radix()).map_err(|_| out_of_range())?)
            }
            DeValue::Float(number) => Value::Float(number.as_str().parse().map_err(|_| out_of_range())?),
            DeValue::Boolean(value) => Value::Boolean(*value),
            DeValue::Array(items) => {
                let items = items.iter().map(|item| self.node(item.get_ref(), self.at(item.span().start)));
                Value::List(items.collect::<Result<_, _>>()?)
            }
            DeValue::Table(table) => {
                let mut entries = Vec::new();
                for (key, value) in table {
                    let node = self.node(value.get_ref(), self.at(key.span().start));
                    entries.push((key.get_ref().to_string(), node.map_err(|error| error.under(key.get_ref()))?));
                }
                entries.sort_by_key(|(_, node)| node.line);
                Value::Table(entries)
            }
        };
        Ok(Node { line, value })
    }
}

/// Builds a syntax error from the parser's message, which never quotes the file. It adds the key of the offending line and a
/// likely fix.
fn syntax_error(message: &str, line: &str) -> FileError {
    let fix = if line.contains(['\u{201C}', '\u{201D}', '\u{201E}', '\u{2018}', '\u{2019}']) {
        "; replace the typographic quotes with \""
    } else if line.contains(['\u{A0}', '\u{202F}', '\u{200B}', '\u{FEFF}', '\u{3000}']) {
        "; the line has a no-break space or another invisible character"
    } else if line.trim_start().starts_with([';', '/']) {
        "; a comment begins with #"
    } else if line.trim_start().starts_with("```") {
        "; remove the Markdown code fence"
    } else if line.trim_start().starts_with('[') && message.contains("duplicate") {
        "; this section's name is already set further up"
    } else if message.contains("escape") {
        "; put text with backslashes in single quotes"
    } else if is_unquoted(line) {
        "; put text in quotes, as in capacity = \"4GiB\""
    } else {
        ""
    };
    let error = FileError::new(format!("invalid TOML: {message}{fix}"));
    match assignment(line) {
        Some((key, _)) => error.under(key),
        None => error,
    }
}

fn is_unquoted(line: &str) -> bool {
    assignment(line).is_some_and(|(_, value)| {
        !value.contains(['"', '\'']) && value.split('#').next().is_some_and(|value| DeValue::parse(value.trim()).is_err())
    })
}

/// Splits a line into its key and value. Returns `None` for other lines, including a fragment of a pasted secret such as
/// `c2VjcmV0=`.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once('=')?;
    let is_spaced = key.ends_with([' ', '\t']);
    let key = key.trim();
    let value = value.trim();
    let is_key = !key.is_empty() && key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.'));
    (is_key && (is_spaced || !value.trim_matches(['=', '"', '\'']).is_empty())).then_some((key, value))
}
