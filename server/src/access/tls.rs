//! TLS configuration of the server's ports, and parsing of client certificates.

use std::sync::{Arc, Weak};

use chrono::NaiveDateTime;
use flightcache_proto::{Error, Result};
use parking_lot::Mutex;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio_rustls::TlsAcceptor;
use webpki::EndEntityCert;

/// One of the server's ports, which determines the protocol that TLS negotiates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// The Arrow Flight port, which serves gRPC over HTTP/2.
    Flight,
    /// The admin port, which serves HTTP/1.1.
    Admin,
    /// `PostgreSQL`'s protocol.
    Postgres,
}

pub(super) struct TlsAcceptors {
    flight: TlsAcceptor,
    admin: TlsAcceptor,
    postgres: TlsAcceptor,
    /// The verifier of client certificates. If it is `None`, no client certificate is accepted.
    authorities: Option<Authorities>,
    /// When the server's certificate expires, in seconds since 1970.
    pub(super) expires_at: Option<u64>,
}

type Authorities = Arc<dyn ClientCertVerifier>;

impl TlsAcceptors {
    /// Builds the acceptors from PEM data. If `ca` is given, clients may present certificates signed by it.
    pub(super) fn new(certificate: &[u8], key: &[u8], ca: Option<&[u8]>) -> Result<Self> {
        let invalid = |what: &str| Error::invalid(format!("access: {what}"));
        let certificates = certificates(certificate).ok_or_else(|| invalid("the certificate is not in PEM format"))?;
        let expires_at = certificates.first().and_then(|certificate| expires_at(certificate));
        // The parser's error is discarded, because it may quote the private key.
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| invalid("the key is not in PEM format"))?;
        #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
        let provider = Arc::new(ring::default_provider());
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let config = config.map_err(Error::internal_from)?;
        let authorities: Option<Authorities> = match ca {
            None => None,
            Some(ca) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(self::certificates(ca).ok_or_else(|| invalid("the ca is not in PEM format"))?);
                let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).allow_unauthenticated();
                Some(verifier.build().map_err(|e| invalid(&format!("the ca: {e}")))?)
            }
        };
        let config = match &authorities {
            None => config.with_no_client_auth(),
            Some(authorities) => config.with_client_cert_verifier(Arc::clone(authorities)),
        };
        let mut config =
            config.with_single_cert(certificates, key).map_err(|e| invalid(&format!("the certificate and its key: {e}")))?;
        if ca.is_some() {
            // Disable TLS session resumption, because a resumed session could outlive the client's certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }
        let acceptor = |protocols: &[&[u8]]| {
            let mut config = config.clone();
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            TlsAcceptor::from(Arc::new(config))
        };
        Ok(Self {
            flight: acceptor(&[b"h2"]),
            admin: acceptor(&[b"http/1.1"]),
            postgres: acceptor(&[b"postgresql"]),
            authorities,
            expires_at,
        })
    }

    pub(super) fn of(&self, port: Port) -> &TlsAcceptor {
        match port {
            Port::Flight => &self.flight,
            Port::Admin => &self.admin,
            Port::Postgres => &self.postgres,
        }
    }

    /// Returns whether the current CAs trust a client certificate. They may have changed since the client connected.
    pub(super) fn vouch_for(&self, certificate: &ClientCertificate) -> bool {
        self.authorities.as_ref().is_some_and(|authorities| certificate.is_valid_by(authorities))
    }
}

/// Parses the certificates of a PEM file. Returns `None` if it is invalid or has none.
fn certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok().filter(|certificates| !certificates.is_empty())
}

/// The names, expiry and chain of a verified client certificate.
#[derive(Clone, Debug)]
pub(crate) struct ClientCertificate {
    /// The certificate's URIs and DNS names, or its common name if it has neither. This is never empty.
    pub(super) names: Vec<String>,
    /// When the certificate expires, in seconds since 1970.
    pub(super) expires_at: u64,
    /// The client's certificate, followed by the intermediate certificates.
    chain: Vec<CertificateDer<'static>>,
    /// The verifier that last accepted this certificate.
    verified_by: Arc<Mutex<Option<Weak<dyn ClientCertVerifier>>>>,
}

impl ClientCertificate {
    /// Parses the chain that a client presented. Returns `None` if the certificate is malformed or has no usable name.
    pub(super) fn read(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let der = chain.first()?;
        let certificate = EndEntityCert::try_from(der).ok()?;
        let mut names: Vec<_> = certificate.valid_uri_names().chain(certificate.valid_dns_names()).map(str::to_owned).collect();
        if names.is_empty() {
            names.push(common_name(certificate.subject()).filter(|name| !is_constrained(name))?.to_owned());
        }
        let chain = chain.iter().map(|der| der.clone().into_owned()).collect();
        Some(Self { names, expires_at: expires_at(der)?, chain, verified_by: Arc::default() })
    }

    /// Returns whether `authorities` trust this certificate. A successful check is cached until the authorities change.
    fn is_valid_by(&self, authorities: &Authorities) -> bool {
        let mut verified_by = self.verified_by.lock();
        let authorities_then = verified_by.as_ref().map(Weak::as_ptr);
        if authorities_then.is_some_and(|then| std::ptr::addr_eq(then, Arc::as_ptr(authorities))) {
            return true;
        }
        let Some((certificate, between)) = self.chain.split_first() else { return false };
        let is_valid = authorities.verify_client_cert(certificate, between, UnixTime::now()).is_ok();
        if is_valid {
            *verified_by = Some(Arc::downgrade(authorities));
        }
        is_valid
    }
}

/// Returns whether a name looks like a URI or a DNS name. Such a common name is unsafe to use, because a CA's name constraints
/// are not enforced on common names.
fn is_constrained(name: &str) -> bool {
    name.contains("://") || name.contains('.') && DnsName::try_from(name).is_ok()
}

/// Returns the end of a certificate's validity, in seconds since 1970 (RFC 5280, 4.1.2.5).
fn expires_at(certificate: &[u8]) -> Option<u64> {
    let (mut fields, _) = der_value(der_value(certificate)?.0)?;
    // Skip the version, the serial number, the signature algorithm and the issuer.
    for _ in 0..4 {
        fields = der_value(fields)?.1;
    }
    let (_, not_after) = der_value(der_value(fields)?.0)?;
    let time = str::from_utf8(der_value(not_after)?.0).ok()?;
    // Until 2049, the year has two digits.
    let century = match time.len() {
        13 if time < "50" => "20",
        13 => "19",
        _ => "",
    };
    let time = NaiveDateTime::parse_from_str(&format!("{century}{time}"), "%Y%m%d%H%M%SZ").ok()?;
    time.and_utc().timestamp().try_into().ok()
}

/// Extracts the common name from a DER subject. A subject is a sequence of sets of attributes, each with an object identifier and
/// a value (RFC 5280, 4.1.2.4).
fn common_name(mut subject: &[u8]) -> Option<&str> {
    const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
    while !subject.is_empty() {
        let (mut names, rest) = der_value(subject)?;
        while !names.is_empty() {
            let (attribute, rest) = der_value(names)?;
            let (identifier, value) = der_value(attribute)?;
            if identifier == COMMON_NAME {
                return str::from_utf8(der_value(value)?.0).ok();
            }
            names = rest;
        }
        subject = rest;
    }
    None
}

/// Returns the contents of the first DER value, and the bytes that follow it.
fn der_value(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&[_, length], rest) = der.split_first_chunk()?;
    let (length, rest) = match length {
        0..=0x7f => (usize::from(length), rest),
        0x81 => rest.split_first().map(|(&length, rest)| (usize::from(length), rest))?,
        0x82 => rest.split_first_chunk().map(|(&length, rest)| (usize::from(u16::from_be_bytes(length)), rest))?,
        _ => return None,
    };
    rest.split_at_checked(length)
}
