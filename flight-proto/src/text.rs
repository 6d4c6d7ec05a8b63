//! Text for people. Names, values and messages come from files and stores, so any of them may hold what a terminal would obey.

use std::fmt::Write as _;

/// The key of a field's metadata whose value heads a column without a name in tables for people: what the statement says, such as `1 + 1`.
pub const HEADING_METADATA: &str = "flightcache.heading";

/// Whether a character acts on a terminal instead of showing: a control character, a separator of lines or paragraphs, or a control of
/// the Unicode bidirectional algorithm (UAX #9), which reorders the text around it.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{206f}')
}

/// Appends a character. An unprintable one is spelled as in JSON, such as `\u001b`.
pub fn push_escaped(text: &mut String, character: char) {
    if is_unprintable(character) {
        // Writing to a string does not fail.
        let _ = write!(text, "\\u{:04x}", u32::from(character));
    } else {
        text.push(character);
    }
}

/// One line that does nothing to a terminal but show. Tabs and line breaks become spaces.
///
/// ```
/// assert_eq!(flightcache_proto::text::printable("a\x1b[2J\nb\u{202e}"), r"a\u001b[2J b\u202e");
/// ```
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        push_escaped(&mut shown, if matches!(character, '\t' | '\n' | '\r') { ' ' } else { character });
    }
    shown
}

/// As [`printable`], but line feeds stay.
pub fn printable_lines(text: &str) -> String {
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// A name as a quoted identifier of SQL: in double quotes, with its own quotes doubled.
#[doc(hidden)]
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
