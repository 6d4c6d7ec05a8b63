//! Quotes and parses SQL identifiers, string literals and time zone names.

use flightcache_proto::text::quote_identifier;

/// The key words that cannot be a column's name without quotes.
pub(crate) const RESERVED: &str = "all analyse analyze and any array as asc asymmetric authorization between bigint binary bit boolean both \
    case cast char character check coalesce collate collation column concurrently constraint create cross current_catalog current_date \
    current_role current_schema current_time current_timestamp current_user dec decimal default deferrable desc distinct do else end except \
    exists extract false fetch float for foreign freeze from full grant greatest group grouping having ilike in initially inner inout int \
    integer intersect interval into is isnull join lateral leading least left like limit localtime localtimestamp national natural nchar \
    none normalize not notnull null nullif numeric offset on only or order out outer overlaps overlay placing position precision primary \
    real references returning right row select session_user setof similar smallint some substring symmetric table tablesample then time \
    timestamp to trailing treat trim true union unique user using values varchar variadic verbose when where window with";

/// Returns `name` as a SQL identifier, in double quotes if it needs them.
pub fn quote_name(name: &str) -> String {
    let is_plain = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|character| matches!(character, 'a'..='z' | '0'..='9' | '_'))
        && !RESERVED.split(' ').any(|word| word == name);
    if is_plain { name.to_owned() } else { quote_identifier(name) }
}

pub fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Splits a list of identifiers such as `public, "Sales"` or `public."Orders"` at `separator`. Unquoted names are converted to
/// lower case.
pub fn split_names(text: &str, separator: char) -> Vec<String> {
    let mut names = Vec::new();
    let mut name = String::new();
    let mut is_quoted = false;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => name.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => name.push(character),
            _ if character == separator => names.push(std::mem::take(&mut name)),
            _ if character.is_whitespace() => {}
            _ => name.push(character.to_ascii_lowercase()),
        }
    }
    names.push(name);
    names
}

/// Converts a POSIX time zone such as `UTC+3`, `-05:30` or `<+02>-02` to an offset east of UTC. This flips the sign, because
/// POSIX offsets count westwards.
pub fn offset_of_posix_zone(zone: &str) -> Option<String> {
    let west = zone.rsplit_once('>').map_or_else(|| zone.trim_start_matches(char::is_alphabetic), |(_, offset)| offset);
    let digits = west.trim_start_matches(['+', '-']);
    let is_offset = !digits.is_empty() && digits.chars().all(|character| character.is_ascii_digit() || character == ':');
    is_offset.then(|| format!("{}{digits}", if west.starts_with('-') { '+' } else { '-' }))
}
