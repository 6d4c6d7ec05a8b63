//! How servers are reached, and told who asks.
//!
//! ```text
//!  location.rs: TCP, TLS or a Unix socket --may credentials go there?--> a channel, tls.rs --> channel.rs: calls that say who asks
//!                                                                                                ^
//!                                          credentials.rs: a token, a file with one (files.rs) --+
//! ```
//!
//! Every call of this crate goes over an `AuthorizedChannel`, which only `ConnectOptions::channel` makes. So no slot map, whoever sends it,
//! can have a credential sent to where others may read it. `diagnosis.rs` explains a first connection that failed, and sends no credential.

mod channel;
mod credentials;
mod diagnosis;
mod dialer;
mod files;
mod location;
mod tls;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use flightcache_proto::{Error, Result, zones};
use futures::FutureExt as _;
use futures::future::BoxFuture;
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
use self::dialer::DialingConnector;
pub(crate) use self::location::Location;
use self::tls::{TlsConnector, TlsFiles};
use crate::health::PeerHealth;
use crate::memory::ReceiveMemory;

/// A server's messages have 2 MiB at most, unless they hold one large row. They come in one frame each, but at a window's edge: then
/// their bodies need not be put together.
const MAX_FRAME_BYTES: u32 = 4 << 20;
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The largest there is: the streams' windows bound what is unread. A connection's window would let streams that wait for their
/// reader (shares read ahead, scans that pause) use it up and starve the one that is read.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// How long to connect to a server that may be the only one: a request to connect is sent anew after a second, and once more. A name has
/// to be looked up as well.
pub(crate) const SEED_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to connect to a server that is one of several: a request to connect is sent anew after a second.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Where nothing comes, whether the other host still acknowledges is asked this often,
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// and so many times.
const PROBES: u32 = 3;
/// How long a server may say nothing before it is given up.
pub(crate) const SILENCE: Duration = PROBE_INTERVAL.saturating_mul(PROBES);

/// How servers are reached, and told who asks.
///
/// Credentials go over TLS, to this host, and over Unix sockets; elsewhere only with [`ConnectOptions::plaintext`]. That holds for all
/// servers of a cluster: one that its slot map names without TLS is not asked.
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
    /// The first server was reached by TLS: none of the others is asked in clear text.
    is_private: bool,
    /// Bytes that a server may send of an answer before they are read.
    unread_bytes: Option<u32>,
    /// Accounts for answers that are being received.
    pub(crate) memory: Option<Arc<dyn ReceiveMemory>>,
    /// Sends nothing while no request is under way.
    is_quiet: bool,
    pub(crate) zone: Option<String>,
    /// Without it, a client keeps a record of its own.
    pub(crate) health: Option<Arc<PeerHealth>>,
    /// Replaces the connectors of all locations.
    connector: Option<DialingConnector>,
}

impl ConnectOptions {
    /// What the environment says: `FLIGHTCACHE_TOKEN`, or `FLIGHTCACHE_TOKEN_FILE`, which counts more; `FLIGHTCACHE_CA`;
    /// `FLIGHTCACHE_CERTIFICATE` and `FLIGHTCACHE_KEY`; `FLIGHTCACHE_PLAINTEXT`, which is `true` or `false`; `FLIGHTCACHE_ZONE`.
    pub fn from_env() -> Result<Self> {
        Self::from_variables(|name| std::env::var_os(name))
    }

    fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Result<Self> {
        // An empty one says nothing.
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
            _ => return Err(Error::invalid("FLIGHTCACHE_CERTIFICATE and FLIGHTCACHE_KEY need each other")),
        };
        match variable("FLIGHTCACHE_PLAINTEXT").as_ref().map(|value| value.to_str()) {
            None | Some(Some("false" | "0")) => Ok(options),
            Some(Some("true" | "1")) => Ok(options.plaintext(true)),
            Some(_) => Err(Error::invalid("FLIGHTCACHE_PLAINTEXT is neither true nor false")),
        }
    }

    /// Shows a secret: an API token, or a JSON Web Token.
    #[must_use]
    pub fn token(self, secret: impl Into<String>) -> Self {
        self.credentials(Arc::new(Token::new(&secret.into())))
    }

    /// Shows the secret in a file, which is read again when it changes.
    #[must_use]
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        self.credentials(Arc::new(TokenFile::new(path.into())))
    }

    /// Shows these instead of a token.
    #[must_use]
    pub fn credentials(self, credentials: Arc<dyn Credentials>) -> Self {
        Self { credentials: Some(credentials), ..self }
    }

    /// Trusts servers whose certificates are signed by one in this PEM file, instead of those that the system trusts.
    #[must_use]
    pub fn ca(self, path: impl Into<PathBuf>) -> Self {
        let tls = TlsFiles::new(Some(path.into()), self.tls.certificate.clone());
        Self { tls: Arc::new(tls), ..self }
    }

    /// Shows a certificate to servers that are reached by TLS. Both are PEM files, read again when they change.
    #[must_use]
    pub fn certificate(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        let tls = TlsFiles::new(self.tls.ca.clone(), Some((certificate.into(), key.into())));
        Self { tls: Arc::new(tls), ..self }
    }

    /// Has credentials sent to other hosts without TLS: something else encrypts there, such as a service mesh.
    #[must_use]
    pub fn plaintext(self, plaintext: bool) -> Self {
        Self { plaintext, ..self }
    }

    /// Reads from the nodes of this zone, instead of the zone of the first node that responds. While the zone has no active node,
    /// another one serves.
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

    /// Has servers send no more than this of an answer before it is read, for those who read many at a time.
    #[must_use]
    pub fn unread_bytes(self, bytes: u32) -> Self {
        Self { unread_bytes: Some(bytes), ..self }
    }

    /// Sends no pings while no request is under way: servers of others may take them for an attack.
    #[must_use]
    pub fn quiet_while_idle(self) -> Self {
        Self { is_quiet: true, ..self }
    }

    /// Shares a server's record of its peers.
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

    /// Returns the options for probes, which run in the background and must not start a server that the user has stopped.
    pub(crate) fn for_probes(&self) -> Self {
        Self {
            connector: self.connector.clone().map(|connector| DialingConnector { may_start: false, ..connector }),
            ..self.clone()
        }
    }

    /// For all that the server at a location says of others.
    pub(crate) fn within(&self, seed: &Location) -> Self {
        Self { is_private: matches!(seed, Location::Tls(_)), ..self.clone() }
    }

    /// Has credentials looked up again, after a server refused them.
    pub(crate) fn expire_credentials(&self) {
        if let Some(credentials) = &self.credentials {
            credentials.expire();
        }
    }

    /// Refuses places where others may read what is sent, if that matters.
    fn check(&self, location: &Location) -> Result<()> {
        if self.plaintext || !location.is_exposed() || (self.credentials.is_none() && !self.is_private) {
            return Ok(());
        }
        let why = if self.is_private { "this cache was reached by TLS" } else { "credentials would be sent in clear text" };
        Err(Error::invalid(format!(
            "{location} is not asked, for {why}: use grpc+tls://, or say `plaintext` if something else encrypts on the way"
        )))
    }

    /// A channel to a server, connected when it is first used.
    pub(crate) fn channel(&self, location: &Location, timeout: Duration) -> Result<AuthorizedChannel> {
        self.check(location)?;
        self.zone.as_deref().map_or(Ok(()), zones::check_name)?;
        let uri = match location {
            Location::Tcp(authority) => format!("http://{authority}"),
            Location::Tls(authority) => format!("https://{authority}"),
            // HTTP/2 has to be told some host.
            Location::Unix(_) => "http://localhost".to_owned(),
        };
        let endpoint = Endpoint::from_shared(uri)
            .map_err(|e| Error::invalid(format!("{location}: {e}")))?
            // A server that is stopped says nothing.
            .http2_keep_alive_interval(Duration::from_secs(10))
            // One that is very busy says it late.
            .keep_alive_timeout(Duration::from_secs(20))
            .keep_alive_while_idle(!self.is_quiet)
            .initial_stream_window_size(self.unread_bytes.unwrap_or(STREAM_WINDOW_BYTES))
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES);
        let authorized =
            |channel| AuthorizedChannel::new(channel, self.credentials.clone(), location.to_string(), self.zone.as_deref());
        if let Some(connector) = &self.connector {
            return Ok(authorized(endpoint.connect_with_connector_lazy(connector.clone())));
        }
        let endpoint = endpoint.connect_timeout(SEED_CONNECT_TIMEOUT);
        let channel = match location {
            Location::Tcp(_) => endpoint.connect_with_connector_lazy(tcp(timeout)),
            Location::Tls(server) => {
                endpoint.connect_with_connector_lazy(TlsConnector::new(tcp(timeout), Arc::clone(&self.tls), server)?)
            }
            Location::Unix(path) => endpoint.connect_with_connector_lazy(UnixConnector(path.as_path().into())),
        };
        Ok(authorized(channel))
    }
}

fn tcp(timeout: Duration) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(timeout));
    // A host that is gone, or cut off, acknowledges nothing; one that is busy does, by its kernel.
    tcp.set_keepalive(Some(PROBE_INTERVAL));
    tcp.set_keepalive_interval(Some(PROBE_INTERVAL));
    tcp.set_keepalive_retries(Some(PROBES));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(SILENCE));
    tcp
}

/// Connects to a Unix socket, whatever it is asked for.
#[derive(Clone, Debug)]
struct UnixConnector(Arc<Path>);

impl tower::Service<Uri> for UnixConnector {
    type Response = TokioIo<UnixStream>;
    type Error = std::io::Error;
    type Future = BoxFuture<'static, std::io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let path = Arc::clone(&self.0);
        async move { UnixStream::connect(&path).await.map(TokioIo::new) }.boxed()
    }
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
