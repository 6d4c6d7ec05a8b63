//! TLS connections, which verify that the server's certificate matches its host name.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flightcache_proto::{Error, Result, saved};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use http::uri::Authority;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{AlertDescription, CertificateError, CipherSuite, ClientConfig, RootCertStore};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tower::BoxError;

use super::files::FileCache;
use super::location::host;

/// Size of the socket's read buffer. Without the buffer, rustls would make a system call for every 4 KiB.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// Prefix of the error message of a failed handshake.
pub(super) const HANDSHAKE_FAILED: &str = "TLS: ";
/// Advice that is added to the error message when the client has connected to the admin port by mistake.
pub(super) const USE_FLIGHT_PORT: &str = "use the Flight port, which is 50051 by default";

/// The files that configure TLS: the trusted certificate authorities and the client certificate.
#[derive(Debug, Default)]
pub(super) struct TlsFiles {
    /// PEM file of the trusted certificate authorities. If `None`, the system's authorities are trusted.
    pub(super) ca: Option<PathBuf>,
    /// PEM files of the client certificate and its private key.
    pub(super) certificate: Option<(PathBuf, PathBuf)>,
    config: FileCache<Arc<ClientConfig>>,
}

impl TlsFiles {
    pub(super) fn new(ca: Option<PathBuf>, certificate: Option<(PathBuf, PathBuf)>) -> Self {
        Self { ca, certificate, config: FileCache::default() }
    }

    /// Returns the TLS configuration, which is rebuilt if the files have changed.
    fn config(&self) -> Result<Arc<ClientConfig>> {
        let pair = self.certificate.iter().flat_map(|(certificate, key)| [certificate, key]);
        let files: Vec<&Path> = self.ca.iter().chain(pair).map(PathBuf::as_path).collect();
        self.config.get(&files, || self.read().map(Arc::new))
    }

    fn read(&self) -> Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        match &self.ca {
            Some(ca) => {
                for certificate in certificates(ca)? {
                    roots.add(certificate).map_err(|e| invalid(ca, &e))?;
                }
            }
            // Skips system certificates that are too old for rustls to parse.
            None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
        }
        if roots.is_empty() {
            return Err(Error::invalid("TLS: this system trusts no CA certificates, and there is no `ca`"));
        }
        #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
        let mut provider = rustls::crypto::ring::default_provider();
        // Prefers the fastest cipher suite. Servers follow the client's order.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let config = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
        let config = config.map_err(Error::internal_from)?.with_root_certificates(roots);
        let mut config = match &self.certificate {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                // The parser's error is dropped, because it may quote the key.
                let private = PrivateKeyDer::from_pem_slice(pem(key)?.as_bytes());
                let private = private.map_err(|_| invalid(key, &"there is no private key in it"))?;
                config.with_client_auth_cert(certificates(certificate)?, private).map_err(|e| invalid(certificate, &e))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    /// Returns a message that says why a handshake failed, with the fix if one is known.
    fn explain(&self, error: &std::io::Error) -> String {
        let fix = match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidCertificate(cause)) => match cause {
                // `BadSignature` means that another CA with the same name has signed the certificate.
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    let trusted =
                        self.ca.as_ref().map_or("that this system trusts".to_owned(), |ca| format!("in {}", ca.display()));
                    format!(
                        "no CA {trusted} has signed the server's certificate: name the right CA's PEM file with --ca, the option `ca` \
                         or FLIGHTCACHE_CA"
                    )
                }
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                    "connect by a name in the certificate, or add this name to it".to_owned()
                }
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. } => {
                    "renew the server's certificate, or correct this host's clock".to_owned()
                }
                _ => return format!("{HANDSHAKE_FAILED}{error}"),
            },
            Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
                format!("this port refuses HTTP/2, as the admin port does: {USE_FLIGHT_PORT}")
            }
            _ => return format!("{HANDSHAKE_FAILED}{error}"),
        };
        format!("{HANDSHAKE_FAILED}{error}; {fix}")
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_slice_iter(pem(path)?.as_bytes()).collect::<Result<Vec<_>, _>>();
    let read = read.map_err(|e| invalid(path, &e))?;
    if read.is_empty() { Err(invalid(path, &"there is no certificate in it")) } else { Ok(read) }
}

fn pem(path: &Path) -> Result<String> {
    std::fs::read(path).and_then(saved::lines).map_err(|e| invalid(path, &e))
}

fn invalid(path: &Path, why: &dyn std::fmt::Display) -> Error {
    Error::invalid(format!("TLS: {}: {why}", path.display()))
}

/// Opens a TCP connection, and then performs the TLS handshake.
#[derive(Clone, Debug)]
pub(super) struct TlsConnector {
    tcp: HttpConnector,
    files: Arc<TlsFiles>,
    server: ServerName<'static>,
}

impl TlsConnector {
    /// Creates a connector. Reads the TLS files now, so that an invalid file is reported before the first connection.
    pub(super) fn new(tcp: HttpConnector, files: Arc<TlsFiles>, server: &Authority) -> Result<Self> {
        files.config()?;
        let name = ServerName::try_from(host(server).to_owned());
        let server = name.map_err(|e| Error::invalid(format!("no certificate can name {server}: {e}")))?;
        Ok(Self { tcp, files, server })
    }
}

impl tower::Service<Uri> for TlsConnector {
    type Response = TokioIo<TlsStream<BufReader<TcpStream>>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(ready!(self.tcp.poll_ready(cx))?))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, files, server) = (self.tcp.call(uri), Arc::clone(&self.files), self.server.clone());
        async move {
            let tcp = BufReader::with_capacity(READ_BUFFER_BYTES, connecting.await?.into_inner());
            let connected = tokio_rustls::TlsConnector::from(files.config()?).connect(server, tcp).await;
            connected.map(TokioIo::new).map_err(|e| files.explain(&e).into())
        }
        .boxed()
    }
}
