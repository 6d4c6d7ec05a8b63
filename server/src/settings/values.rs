//! One parser for each kind of value. Flags and variables use it through `clap`, and the file through [`super::keys`].
//!
//! Errors describe the expected value and never quote the input, because a secret may have been written under the wrong key.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use bytesize::ByteSize;
use flightcache_tiers::disk::WriteLimit;

use super::memory_limit_bytes;

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" | "y" | "t" => Ok(true),
        "false" | "no" | "off" | "0" | "n" | "f" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Parses `on`, `off`, or any other spelling of a boolean.
pub(super) fn switch(text: &str) -> Result<bool, String> {
    boolean(text).map_err(|_| "expected on or off".to_owned())
}

/// Parses a fraction such as `0.8` or `80%`.
pub(super) fn share(text: &str) -> Result<f64, String> {
    let share = match text.trim().strip_suffix('%') {
        Some(percent) => percent.trim_end().parse().map(|percent: f64| percent / 100.0),
        None => text.trim().parse(),
    };
    share.map_err(|_| "expected a share such as 0.8 or 80%".to_owned())
}

pub(super) fn size(text: &str) -> Result<ByteSize, String> {
    let text = text.trim();
    // The library would read `1.5` as one byte, and refuse a no-break space before the unit.
    let is_bare_decimal = text.contains('.') && text.parse::<f64>().is_ok();
    text.replace(char::is_whitespace, " ").parse().ok().filter(|_| !is_bare_decimal).ok_or_else(|| {
        let cause = if text.ends_with('%') {
            ": only a size of memory can be a percentage"
        } else if text.contains(',') {
            ": write a decimal point, and no comma"
        } else if text.parse().is_ok_and(|number: f64| number > 0.0) {
            ": the unit is missing"
        } else {
            ""
        };
        format!("expected a size such as 512MiB or 1.5GiB{cause}")
    })
}

/// `None` stands for `auto`.
pub(super) type SizeOrAuto = Option<ByteSize>;

pub(super) fn size_or_auto(text: &str) -> Result<SizeOrAuto, String> {
    if text.trim().eq_ignore_ascii_case("auto") { Ok(None) } else { size(text).map(Some) }
}

/// Parses a size for which zero disables a feature. Words such as `off` also mean zero.
pub(super) fn size_or_off(text: &str) -> Result<ByteSize, String> {
    if is_off(text) { Ok(ByteSize(0)) } else { size(text) }
}

fn is_off(text: &str) -> bool {
    ["off", "none", "never", "false"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}

/// Parses a size, or a percentage of [`memory_limit_bytes`].
pub(super) fn memory_size(text: &str) -> Result<ByteSize, String> {
    if !text.trim_end().ends_with('%') {
        return size(text);
    }
    let share = share(text).ok().filter(|share| (0.0..=1.0).contains(share)).ok_or("expected a percentage from 0% to 100%")?;
    let limit = memory_limit_bytes().ok_or("this system does not report its memory size: write a size such as 4GiB")?;
    Ok(ByteSize((limit as f64 * share) as u64))
}

/// Parses a rate in bytes per second, such as `200MiB` or `200MiB/s`.
pub(super) fn rate(text: &str) -> Result<ByteSize, String> {
    if text.trim_end().ends_with("bps") || text.contains("bit") || text.contains("b/s") {
        return Err("expected bytes a second, not bits: 1 Gbit/s is 125MB".to_owned());
    }
    size(text.trim_end().strip_suffix("/s").unwrap_or(text))
}

/// Parses a write limit per second and optionally per day: `200MiB`, `200MiB,5TiB` or `200MiB/s,5TiB/day`.
pub(super) fn write_limit(text: &str) -> Result<WriteLimit, String> {
    let text = text.replace("B/s", "B").replace("B/day", "B");
    let sizes: Option<Vec<String>> = text.split(',').map(|part| size(part).ok().map(exact_size)).collect();
    let limit = sizes.and_then(|sizes| sizes.join(",").parse().ok());
    limit.ok_or_else(|| "expected a write limit such as 200MiB a second, or 200MiB,5TiB a second and a day".to_owned())
}

/// Formats a size so that it parses back to exactly the same number of bytes.
pub(super) fn exact_size(size: ByteSize) -> String {
    let rounded = size.to_string();
    if rounded.parse() == Ok(size) {
        return rounded;
    }
    let bytes = size.as_u64();
    let units = [
        ("TiB", bytesize::TIB),
        ("TB", bytesize::TB),
        ("GiB", bytesize::GIB),
        ("GB", bytesize::GB),
        ("MiB", bytesize::MIB),
        ("MB", bytesize::MB),
        ("KiB", bytesize::KIB),
    ];
    let (unit, factor) = units.into_iter().find(|(_, factor)| bytes.is_multiple_of(*factor)).unwrap_or(("B", 1));
    format!("{} {unit}", bytes / factor)
}

pub(super) fn exact_write_limit(limit: WriteLimit) -> String {
    [limit.second].into_iter().chain(limit.day).map(exact_size).collect::<Vec<_>>().join(",")
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let parsed = humantime::parse_duration(text).or_else(|_| humantime::parse_duration(&text.to_ascii_lowercase()));
    parsed.map_err(|_| {
        let cause = if text.parse().is_ok_and(|number: f64| number > 0.0) { ": the unit is missing" } else { "" };
        format!("expected a duration such as 500ms, 30s or 1h 30m{cause}")
    })
}

/// Parses a duration for which zero disables a feature. Words such as `off` also mean zero.
pub(super) fn duration_or_off(text: &str) -> Result<Duration, String> {
    if is_off(text) { Ok(Duration::ZERO) } else { duration(text) }
}

/// Parses a listen address. A bare port number uses the loopback interface, like the defaults.
pub(super) fn address_or_port(text: &str) -> Result<SocketAddr, String> {
    text.trim().parse::<u16>().map(|port| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| address(text))
}

/// Parses `IP:PORT`, `HOST:PORT`, or `:PORT` for all interfaces, with an optional scheme. A host name resolves to its first IPv4
/// address if it has one.
pub(super) fn address(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    let text = match text.split_once("://") {
        Some(("grpc" | "grpc+tcp" | "http" | "tcp" | "udp", rest)) => rest.trim_end_matches('/'),
        Some(_) => return Err("expected an address without a scheme; a certificate in [access] turns TLS on".to_owned()),
        None => text,
    };
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let expected = "expected an address with a port, such as 0.0.0.0:50051, localhost:50051 or [::1]:50051";
    let (host, port) = text.rsplit_once(':').ok_or(expected)?;
    let port: u16 = port.parse().map_err(|_| expected)?;
    // Accept IPv4 in brackets, because a template such as `[$(POD_IP)]:50053` must work for both address families.
    if let Ok(ip) = host.trim_matches(['[', ']']).parse::<Ipv4Addr>() {
        return Ok((ip, port).into());
    }
    if matches!(host, "" | "*") {
        return Ok((Ipv4Addr::UNSPECIFIED, port).into());
    }
    if host.eq_ignore_ascii_case("localhost") {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    // The resolver would read a mistyped address such as `10.0.1` as 10.0.0.1.
    if host.contains(':') || !host.contains(char::is_alphabetic) {
        return Err(expected.to_owned());
    }
    let found = (host, port).to_socket_addrs().map_err(|error| format!("the host name does not resolve: {error}"))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the host name has no address".to_owned())
}
