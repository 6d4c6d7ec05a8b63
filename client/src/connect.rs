//! Connection options: how the client reaches servers and authenticates to them.
//!
//! ```text
//!  location.rs: TCP, TLS or a Unix socket --may credentials go there?--> a channel, tls.rs --> channel.rs: calls that say who asks
//!                                                                                                ^
//!                                          credentials.rs: a token, a file with one (files.rs) --+
//! ```
//!
//! Every call of this crate goes over an `AuthorizedChannel`, which only `ConnectOptions::channel` creates. That function
//! checks each address, so a server address from an untrusted routing table (slot map) cannot make the client send credentials
//! over an insecure connection. `diagnosis.rs` explains a first connection that failed, and sends no credential.

mod channel;
mod credentials;
mod diagnosis;
mod dialer;
mod files;
mod location;
mod tls;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, Result, zones};
use futures::TryFutureExt as _;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::Endpoint;

pub(crate) use self::channel::{AuthorizedChannel, CallContext, DO_EXCHANGE_PATH};
pub use self::credentials::Credentials;
use self::credentials::{Token, TokenFile};
pub(crate) use self::diagnosis::explain;
#[doc(hidden)]
pub use self::dialer::Dialer;
use self::dialer::{DialedChannel, DialingConnector};
pub(crate) use self::location::Location;
use self::tls::{TlsConnector, TlsFiles};
use crate::health::PeerHealth;
use crate::memory::ReceiveMemory;

/// Maximum size of an HTTP/2 frame.
///
/// A server's messages have at most 2 MiB, unless they hold one large row. So each message arrives in one frame and needs no
/// reassembly, except at the edge of a flow-control window.
const MAX_FRAME_BYTES: u32 = 4 << 20;
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The connection's flow-control window, which is the largest that HTTP/2 allows.
///
/// The stream windows already bound the unread bytes. With a smaller connection window, streams that wait for their reader
/// (prefetched responses, paused scans) could use it up and starve the stream that is being read.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Connect timeout for the seed (the first server that the client contacts), which may be the only server. The timeout allows
/// for a DNS lookup and for two retransmissions of the TCP connection request, the first after a second.
pub(crate) const SEED_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Connect timeout for a server that is one of several. It allows for one retransmission of the TCP connection request, after a
/// second.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between TCP keepalive probes on an idle connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unacknowledged TCP keepalive probes after which a connection is closed.
const PROBES: u32 = 3;
/// Maximum time that a server may stay silent before the client gives up on it.
pub(crate) const SILENCE: Duration = PROBE_INTERVAL.saturating_mul(PROBES);

/// Options for how the client reaches servers and authenticates to them.
///
/// Credentials are sent only over TLS, to this host, or over Unix sockets, unless [`ConnectOptions::plaintext`] is set. That
/// holds for all servers of a cluster: the client does not contact a server that the slot map names without TLS.
///
/// ```no_run
/// # async fn example() -> flightcache::Result<()> {
/// let options = flightcache::ConnectOptions::default().ca("/run/tls/ca.crt").token_file("/run/secrets/flightcache");
/// let cache = options.connect("grpc+tls://cache.example:50051").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct ConnectOptions {
    credentials: Option<Arc<dyn Credentials>>,
    tls: Arc<TlsFiles>,
    plaintext: bool,
    /// Whether the first server was reached over TLS. If so, no other host is contacted in clear text.
    is_private: bool,
    /// Maximum bytes of a response that a server may send ahead of the reader.
    unread_bytes: Option<u32>,
    /// Accounts for the memory of responses that are being received.
    pub(crate) memory: Option<Arc<dyn ReceiveMemory>>,
    /// Whether keepalive pings are suppressed while no request is in flight.
    is_quiet: bool,
    pub(crate) zone: Option<String>,
    /// A shared record of the peers' health. If `None`, the client keeps its own record.
    pub(crate) health: Option<Arc<PeerHealth>>,
    /// A custom connector. If set, it opens every connection, whatever the server's address.
    connector: Option<DialingConnector>,
}

impl ConnectOptions {
    /// Reads the options from environment variables.
    ///
    /// The variables are `FLIGHTCACHE_TOKEN`, or `FLIGHTCACHE_TOKEN_FILE`, which takes precedence; `FLIGHTCACHE_CA`;
    /// `FLIGHTCACHE_CERTIFICATE` and `FLIGHTCACHE_KEY`; `FLIGHTCACHE_PLAINTEXT`, which is `true` or `false`; and
    /// `FLIGHTCACHE_ZONE`.
    pub fn from_env() -> Result<Self> {
        Self::from_variables(|name| std::env::var_os(name))
    }

    fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Result<Self> {
        // An empty variable counts as unset.
        let variable = |name| variable(name).filter(|value| !value.is_empty());
        let mut options = Self::default();
        if let Some(secret) = variable("FLIGHTCACHE_TOKEN") {
            options = options.token(secret.to_string_lossy());
        }
        if let Some(path) = variable("FLIGHTCACHE_TOKEN_FILE") {
            options = options.token_file(path);
        }
        if let Some(path) = variable("FLIGHTCACHE_CA") {
            options = options.ca(path);
        }
        options.zone = variable("FLIGHTCACHE_ZONE").map(|zone| zone.to_string_lossy().into_owned());
        options = match (variable("FLIGHTCACHE_CERTIFICATE"), variable("FLIGHTCACHE_KEY")) {
            (Some(certificate), Some(key)) => options.certificate(certificate, key),
            (None, None) => options,
            _ => return Err(Error::invalid("FLIGHTCACHE_CERTIFICATE and FLIGHTCACHE_KEY must be set together")),
        };
        match variable("FLIGHTCACHE_PLAINTEXT").as_ref().map(|value| value.to_str()) {
            None | Some(Some("false" | "0")) => Ok(options),
            Some(Some("true" | "1")) => Ok(options.plaintext(true)),
            Some(_) => Err(Error::invalid("FLIGHTCACHE_PLAINTEXT is neither true nor false")),
        }
    }

    /// Authenticates with a secret: an API token, or a JSON Web Token.
    #[must_use]
    pub fn token(self, secret: impl Into<String>) -> Self {
        self.credentials(Arc::new(Token::new(&secret.into())))
    }

    /// Authenticates with the secret in a file. The file is read again when it changes.
    #[must_use]
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        self.credentials(Arc::new(TokenFile::new(path.into())))
    }

    /// Authenticates with custom credentials instead of a token.
    #[must_use]
    pub fn credentials(self, credentials: Arc<dyn Credentials>) -> Self {
        Self { credentials: Some(credentials), ..self }
    }

    /// Trusts the certificate authorities in this PEM file instead of the system's certificate authorities.
    #[must_use]
    pub fn ca(self, path: impl Into<PathBuf>) -> Self {
        let tls = TlsFiles::new(Some(path.into()), self.tls.certificate.clone());
        Self { tls: Arc::new(tls), ..self }
    }

    /// Presents a client certificate to servers that are reached over TLS. Both paths are PEM files, which are read again when
    /// they change.
    #[must_use]
    pub fn certificate(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        let tls = TlsFiles::new(self.tls.ca.clone(), Some((certificate.into(), key.into())));
        Self { tls: Arc::new(tls), ..self }
    }

    /// Allows credentials to be sent to other hosts without TLS. Use this where something else encrypts the traffic, such as a
    /// service mesh.
    #[must_use]
    pub fn plaintext(self, plaintext: bool) -> Self {
        Self { plaintext, ..self }
    }

    /// Reads from the nodes of this zone, instead of the zone of the first node that responds. While the zone has no active node,
    /// the client reads from another zone.
    ///
    /// ```no_run
    /// # async fn example() -> flightcache::Result<()> {
    /// let cache = flightcache::ConnectOptions::default().zone("us-east-1a").connect("cache.example:50051").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn zone(self, zone: impl Into<String>) -> Self {
        Self { zone: Some(zone.into()), ..self }
    }

    /// Limits the bytes of a response that a server may send ahead of the reader. This bounds memory for callers that read many
    /// responses concurrently.
    #[must_use]
    pub fn unread_bytes(self, bytes: u32) -> Self {
        Self { unread_bytes: Some(bytes), ..self }
    }

    /// Sends no keepalive pings while no request is in flight, because third-party servers may treat such pings as an attack.
    #[must_use]
    pub fn quiet_while_idle(self) -> Self {
        Self { is_quiet: true, ..self }
    }

    /// Makes the client use an existing tracker of node health instead of creating its own. A server that embeds this client
    /// passes its tracker here.
    #[doc(hidden)]
    #[must_use]
    pub fn health(self, health: Arc<PeerHealth>) -> Self {
        Self { health: Some(health), ..self }
    }

    /// Opens all connections through `dialer`. The location to connect to must be a Unix socket.
    #[doc(hidden)]
    #[must_use]
    pub fn dialer(self, dialer: Arc<dyn Dialer>) -> Self {
        Self { connector: Some(DialingConnector { dialer, may_start: true }), ..self }
    }

    /// Returns the options for health probes. Probes run in the background, so they must not restart a server that the user has
    /// stopped.
    pub(crate) fn for_probes(&self) -> Self {
        Self {
            connector: self.connector.clone().map(|connector| DialingConnector { may_start: false, ..connector }),
            ..self.clone()
        }
    }

    /// Returns the options for all servers of the cluster at `seed`. If `seed` uses TLS, the other hosts must use TLS too.
    pub(crate) fn within(&self, seed: &Location) -> Self {
        Self { is_private: matches!(seed, Location::Tls(_)), ..self.clone() }
    }

    /// Invalidates the cached credentials after a server has refused them.
    pub(crate) fn expire_credentials(&self) {
        if let Some(credentials) = &self.credentials {
            credentials.expire();
        }
    }

    /// Checks that it is safe to connect to `location`. An unencrypted connection to another host is refused if the client has
    /// credentials, or if it reached its first server over TLS. The `plaintext` option disables this check.
    fn check(&self, location: &Location) -> Result<()> {
        if self.plaintext || !location.is_exposed() || (self.credentials.is_none() && !self.is_private) {
            return Ok(());
        }
        let why = if self.is_private { "this cache was reached by TLS" } else { "credentials would be sent in clear text" };
        Err(Error::invalid(format!(
            "{location} is not contacted, because {why}: use grpc+tls://, or set `plaintext` if the network is encrypted in another way"
        )))
    }

    /// Creates a channel to a server. The channel connects when it is first used.
    pub(crate) fn channel(&self, location: &Location, timeout: Duration) -> Result<AuthorizedChannel> {
        self.check(location)?;
        self.zone.as_deref().map_or(Ok(()), zones::check_name)?;
        let uri = match location {
            Location::Tcp(authority) => format!("http://{authority}"),
            Location::Tls(authority) => format!("https://{authority}"),
            // HTTP/2 requires a host name, even on a Unix socket.
            Location::Unix(_) => "http://localhost".to_owned(),
        };
        let endpoint = Endpoint::from_shared(uri)
            .map_err(|e| Error::invalid(format!("{location}: {e}")))?
            // Pings detect a server process that is stopped.
            .http2_keep_alive_interval(Duration::from_secs(10))
            // A very busy server responds to pings late.
            .keep_alive_timeout(Duration::from_secs(20))
            .keep_alive_while_idle(!self.is_quiet)
            .initial_stream_window_size(self.unread_bytes.unwrap_or(STREAM_WINDOW_BYTES))
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES);
        let authorized =
            |channel| AuthorizedChannel::new(channel, self.credentials.clone(), location.to_string(), self.zone.as_deref());
        if let Some(connector) = &self.connector {
            let dialed = DialedChannel::new(endpoint, connector.clone());
            return Ok(authorized(dialed.get()).dialed_by(dialed));
        }
        let endpoint = endpoint.connect_timeout(SEED_CONNECT_TIMEOUT);
        let channel = match location {
            Location::Tcp(_) => endpoint.connect_with_connector_lazy(tcp(timeout)),
            Location::Tls(server) => {
                endpoint.connect_with_connector_lazy(TlsConnector::new(tcp(timeout), Arc::clone(&self.tls), server)?)
            }
            Location::Unix(path) => {
                let path = path.clone();
                let connect = move |_: Uri| UnixStream::connect(path.clone()).map_ok(TokioIo::new);
                endpoint.connect_with_connector_lazy(tower::service_fn(connect))
            }
        };
        Ok(authorized(channel))
    }
}

fn tcp(timeout: Duration) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(timeout));
    // TCP keepalive detects a host that is gone or cut off. A busy host is not disconnected, because its kernel acknowledges
    // the probes.
    tcp.set_keepalive(Some(PROBE_INTERVAL));
    tcp.set_keepalive_interval(Some(PROBE_INTERVAL));
    tcp.set_keepalive_retries(Some(PROBES));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(SILENCE));
    tcp
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(variables: &[(&str, &str)]) -> Result<ConnectOptions> {
        ConnectOptions::from_variables(|name| Some(variables.iter().find(|(known, _)| *known == name)?.1.into()))
    }

    fn check(options: &ConnectOptions, location: &str) -> Result<()> {
        options.check(&Location::parse(location).unwrap())
    }

    #[test]
    fn credentials_go_where_nobody_else_reads_them() {
        let (anybody, somebody) = (ConnectOptions::default(), ConnectOptions::default().token("hush"));
        let by_tls = anybody.within(&Location::parse("grpc+tls://cache:1").unwrap());
        for private in ["grpc+tls://cache:1", "grpc://127.0.0.1:1", "grpc+unix:///run/a.sock"] {
            for options in [&anybody, &somebody, &by_tls] {
                assert_eq!(check(options, private), Ok(()), "{private}");
            }
        }
        let exposed = "grpc+tcp://cache:1";
        assert_eq!(check(&anybody, exposed), Ok(()));
        for options in [somebody, by_tls] {
            let error = check(&options, exposed).unwrap_err();
            assert!(error.message.contains(exposed) && !error.message.contains("hush"), "{error}");
            assert_eq!(check(&options.plaintext(true), exposed), Ok(()));
        }
    }

    #[test]
    fn the_environment_has_a_variable_for_each_option() {
        let all = [
            ("FLIGHTCACHE_TOKEN", "hush"),
            ("FLIGHTCACHE_CA", "/ca"),
            ("FLIGHTCACHE_CERTIFICATE", "/crt"),
            ("FLIGHTCACHE_KEY", "/key"),
            ("FLIGHTCACHE_PLAINTEXT", "true"),
        ];
        let options = from(&all).unwrap();
        let shown = format!("{options:?}");
        assert!(["/ca", "/crt", "/key"].iter().all(|path| shown.contains(path)) && options.plaintext, "{shown}");
        assert!(shown.contains("Token") && !shown.contains("hush"), "{shown}");
        assert!(format!("{:?}", from(&[("FLIGHTCACHE_TOKEN_FILE", "/token")]).unwrap()).contains("/token"));

        let nothing = from(&all.map(|(name, _)| (name, ""))).unwrap();
        assert!(nothing.credentials.is_none() && nothing.tls.ca.is_none() && !nothing.plaintext);
        assert!(from(&all[..3]).is_err() && from(&[("FLIGHTCACHE_PLAINTEXT", "maybe")]).is_err());
    }
}
