//! The two notations of libpq's connection strings. Both are parsed into the same parameters.

use std::collections::BTreeMap;

use flightcache_proto::{Error, Result};
use percent_encoding::percent_decode_str;

/// Values by libpq's keyword. If a keyword is repeated, its last value applies.
pub(super) type Parameters = BTreeMap<String, String>;

/// Parses `[user[:password]@][host][:port][,…][/database][?key=value[&…]]`, which is a URI without its scheme and `//`.
pub(super) fn parse_uri(text: &str) -> Result<Parameters> {
    let (text, query) = text.split_once('?').unwrap_or((text, ""));
    let (authority, database) = text.split_once('/').unwrap_or((text, ""));
    // An `@` after the first `/` means that a password contains a `/`. The password's pieces must not become a host or a
    // database.
    if database.contains('@') {
        return Err(malformed_uri());
    }
    let (credentials, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let servers = servers.split(',').map(split_port).collect::<Result<Vec<_>>>()?;
    let (hosts, ports): (Vec<&str>, Vec<&str>) = servers.into_iter().unzip();
    let hosts = hosts.join(",");
    let ports = if ports.iter().all(|port| port.is_empty()) { String::new() } else { ports.join(",") };

    let mut pairs =
        vec![("user", user), ("password", password), ("host", hosts.as_str()), ("port", ports.as_str()), ("dbname", database)];
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        pairs.push(match pair.split_once('=').ok_or_else(malformed_uri)? {
            // libpq accepts this parameter of JDBC.
            ("ssl", "true") => ("sslmode", "require"),
            pair => pair,
        });
    }
    pairs.into_iter().map(|(key, value)| Ok((decode(key)?, decode(value)?))).collect()
}

/// Splits `host`, `host:port`, `[ipv6]` or `[ipv6]:port` into the host and the port, which may be empty.
fn split_port(server: &str) -> Result<(&str, &str)> {
    let Some(bracketed) = server.strip_prefix('[') else {
        return Ok(server.split_once(':').unwrap_or((server, "")));
    };
    let with_port = bracketed.split_once("]:");
    with_port.or_else(|| bracketed.strip_suffix(']').map(|host| (host, ""))).ok_or_else(malformed_uri)
}

fn decode(text: &str) -> Result<String> {
    Ok(percent_decode_str(text).decode_utf8().map_err(|_| malformed_uri())?.into_owned())
}

fn malformed_uri() -> Error {
    Error::invalid("the PostgreSQL URI is malformed: percent-encode any `/`, `?`, `@`, `&` or `%` in a name or password")
}

/// Parses `key=value` pairs that are separated by white space. A value may be in single quotes, and `\` escapes any character.
pub(super) fn parse_keywords(text: &str) -> Result<Parameters> {
    let mut parameters = Parameters::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (key, after_key) = rest.split_once('=').ok_or_else(malformed_keywords)?;
        let (value, after_value) = split_value(after_key.trim_start())?;
        parameters.insert(key.trim_end().to_owned(), value);
        rest = after_value.trim_start();
    }
    Ok(parameters)
}

/// Returns the unescaped value at the start of `text`, and the text after the value.
fn split_value(text: &str) -> Result<(String, &str)> {
    let quoted = text.strip_prefix('\'');
    let is_quoted = quoted.is_some();
    let mut characters = quoted.unwrap_or(text).chars();
    let mut value = String::new();
    loop {
        match characters.next() {
            Some('\\') => value.extend(characters.next()),
            Some('\'') if is_quoted => break,
            Some(character) if is_quoted || !character.is_ascii_whitespace() => value.push(character),
            None if is_quoted => return Err(malformed_keywords()),
            _ => break,
        }
    }
    Ok((value, characters.as_str()))
}

fn malformed_keywords() -> Error {
    Error::invalid(
        "the PostgreSQL address is malformed: write `key=value` pairs, with single quotes around a value that has spaces",
    )
}
