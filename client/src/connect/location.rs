//! The location of a server, and whether traffic to it can be intercepted.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use flightcache_proto::{Error, Result};
use http::uri::Authority;

/// A parsed location such as `grpc://host:50051`. Locations that differ only in the spelling of their scheme are equal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Location {
    /// Host and port.
    Tcp(Authority),
    /// Host and port, reached over TLS.
    Tls(Authority),
    /// A Unix socket.
    Unix(PathBuf),
}

impl Location {
    pub(crate) fn parse(location: &str) -> Result<Self> {
        let (scheme, rest) = match location.split_once("://") {
            Some(parts) => parts,
            None if is_host_and_port(location) => ("grpc", location),
            None => ("", ""),
        };
        let authority = || {
            let authority = rest.trim_end_matches('/').parse();
            authority.map_err(|e| Error::invalid(format!("{location:?} does not name a host and port: {e}")))
        };
        match scheme {
            "grpc+tcp" | "grpc" | "http" => authority().map(Self::Tcp),
            "grpc+tls" | "grpcs" | "https" => authority().map(Self::Tls),
            "grpc+unix" if rest.starts_with('/') => Ok(Self::Unix(rest.into())),
            _ => Err(Error::invalid(format!(
                "{location:?} is not a location such as host:50051, grpc+tls://host:50051 or grpc+unix:///path/of.sock"
            ))),
        }
    }

    /// Returns whether others could read the traffic to this location or impersonate the server.
    pub(super) fn is_exposed(&self) -> bool {
        match self {
            Self::Tcp(authority) => {
                let host = host(authority);
                !host.eq_ignore_ascii_case("localhost") && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            }
            Self::Tls(_) | Self::Unix(_) => false,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(authority) => write!(f, "grpc+tcp://{authority}"),
            Self::Tls(authority) => write!(f, "grpc+tls://{authority}"),
            Self::Unix(path) => write!(f, "grpc+unix://{}", Path::display(path)),
        }
    }
}

/// Returns whether `text` is a host and port without a scheme, such as `localhost:50051` or `[::1]:50051`.
fn is_host_and_port(text: &str) -> bool {
    !text.contains('@') && text.parse::<Authority>().is_ok_and(|parsed| !parsed.host().is_empty() && parsed.port_u16().is_some())
}

/// Returns the host name, or the IP address without brackets.
pub(super) fn host(authority: &Authority) -> &str {
    let host = authority.host();
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_leaves_this_host_in_clear_text_is_exposed() {
        for (location, is_exposed) in [
            ("grpc://127.0.0.1:1", false),
            ("grpc+tcp://127.8.9.10:1", false),
            ("http://[::1]:1", false),
            ("grpc://LocalHost:1", false),
            ("grpc+unix:///run/a.sock", false),
            ("grpc+tls://cache:1", false),
            ("grpcs://10.0.0.7", false),
            ("https://cache:1", false),
            ("localhost:1", false),
            ("cache:1", true),
            ("grpc://cache:1", true),
            ("grpc+tcp://10.0.0.7:1", true),
            ("grpc://[2001:db8::1]:1", true),
            ("grpc://localhost.example:1", true),
            ("grpc://127.0.0.1.example:1", true),
            ("grpc://127.0.0.1:1@cache:1", true),
            ("grpc://localhost@cache", true),
        ] {
            assert_eq!(Location::parse(location).unwrap().is_exposed(), is_exposed, "{location}");
        }
    }

    #[test]
    fn spellings_of_a_place_are_one() {
        let same = |a: &str, b: &str| Location::parse(a).unwrap() == Location::parse(b).unwrap();
        assert!(same("grpc://Cache:1", "grpc+tcp://cache:1") && same("grpcs://cache:1", "grpc+tls://cache:1"));
        assert!(same("cache:1", "grpc://cache:1") && same("[::1]:1", "grpc://[::1]:1"));
        for no_location in ["cache", ":1", "cache:", "cache:port", "cache:65536", "a@cache:1", "cache:1/path", "::1"] {
            assert!(Location::parse(no_location).is_err(), "{no_location}");
        }
        assert!(!same("grpc://cache:1", "grpc+tls://cache:1") && !same("grpc://cache:1", "grpc://cache:2"));
        for location in ["grpc+tcp://[::1]:1", "grpc+tls://cache:1", "grpc+unix:///run/a.sock"] {
            assert_eq!(Location::parse(location).unwrap().to_string(), location);
        }
    }
}
