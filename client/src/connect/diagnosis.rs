//! Explains why a first connection failed, and names the fix.
//!
//! HTTP/2 reports a port of another protocol as a bad frame, a reset or a closed connection, whichever comes first. So after a failure the
//! port is sent a TLS `ClientHello`, and if need be HTTP/2's preface. Neither holds a credential. The reply tells what listens there.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind};
use http::uri::Authority;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::location::{Location, host};
use super::tls::{HANDSHAKE_FAILED, USE_FLIGHT_PORT};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The HTTP/2 connection preface, followed by an empty SETTINGS frame (RFC 9113, 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// What a probe found at a host and port.
enum Listener {
    Tls,
    Http1,
    Http2,
    /// The host's name has no address.
    NoAddress(io::Error),
    /// No connection was made.
    Unreachable(io::Error),
    /// The reply is missing, late, or of another protocol.
    Unknown,
}

/// Diagnoses why the first request to `location` failed, and adds advice to the error. If the port replied but is the wrong
/// one, such as a port of another protocol, sets the error's `is_stated` flag as if a server had sent the error.
pub(crate) async fn explain(location: &str, error: Error) -> Error {
    if error.is_stated || !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Internal | ErrorKind::ResourceExhausted) {
        return error;
    }
    let (authority, uses_tls) = match Location::parse(location) {
        Ok(Location::Tcp(authority)) => (authority, false),
        Ok(Location::Tls(authority)) => (authority, true),
        Ok(Location::Unix(_)) | Err(_) => return error,
    };
    let port = authority.port_u16().unwrap_or(if uses_tls { 443 } else { 80 });
    let listener = tokio::time::timeout(PROBE_TIMEOUT, probe(&authority, port)).await.unwrap_or(Listener::Unknown);
    let misdirected = |message: String| Error::new(ErrorKind::Unavailable, message).stated();
    match listener {
        Listener::Tls if !uses_tls => misdirected(format!("this port speaks TLS: connect to grpc+tls://{authority}")),
        Listener::Tls if error.message.starts_with(HANDSHAKE_FAILED) => error.stated(),
        Listener::Http2 if uses_tls => {
            misdirected(format!("this port does not speak TLS: connect to grpc://{authority}, or give the server a certificate"))
        }
        Listener::Http1 => {
            let scheme = if uses_tls { " without TLS" } else { "" };
            misdirected(format!("this port speaks HTTP/1{scheme}, as the admin port does: {USE_FLIGHT_PORT}"))
        }
        Listener::NoAddress(cause) => {
            Error::new(error.kind, format!("the host {} is unknown ({cause}): check its spelling", host(&authority)))
        }
        Listener::Unreachable(cause) => Error::new(error.kind, format!("{error}: {cause}")),
        Listener::Tls | Listener::Http2 | Listener::Unknown => error,
    }
}

async fn probe(authority: &Authority, port: u16) -> Listener {
    let addresses: Vec<_> = match tokio::net::lookup_host((host(authority), port)).await {
        Ok(addresses) => addresses.collect(),
        Err(cause) => return Listener::NoAddress(cause),
    };
    let Some(hello) = client_hello(host(authority)) else { return Listener::Unknown };
    match greet(&addresses, &hello).await {
        // A plain HTTP/2 server may answer a TLS greeting by just resetting the connection. So try again with the HTTP/2
        // greeting.
        Listener::Unknown => greet(&addresses, HTTP2_PREFACE).await,
        listener => listener,
    }
}

async fn greet(addresses: &[SocketAddr], greeting: &[u8]) -> Listener {
    let mut stream = match TcpStream::connect(addresses).await {
        Ok(stream) => stream,
        Err(cause) => return Listener::Unreachable(cause),
    };
    let mut reply = [0; 5];
    if stream.write_all(greeting).await.is_err() || stream.read_exact(&mut reply).await.is_err() {
        return Listener::Unknown;
    }
    match &reply {
        // A record with an alert or a handshake message (RFC 8446, 5.1).
        [0x15 | 0x16, 0x03, ..] => Listener::Tls,
        b"HTTP/" => Listener::Http1,
        // A short SETTINGS or GOAWAY frame (RFC 9113, 3.4).
        [0, _, _, 0x04 | 0x07, _] => Listener::Http2,
        _ => Listener::Unknown,
    }
}

fn client_hello(host: &str) -> Option<Vec<u8>> {
    #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().ok()?.with_root_certificates(RootCertStore::empty());
    let name = ServerName::try_from(host.to_owned()).ok()?;
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config.with_no_client_auth()), name).ok()?.write_tls(&mut hello).ok()?;
    Some(hello)
}
