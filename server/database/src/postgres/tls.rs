//! TLS with libpq's rules.
//!
//! If there are root certificates, the server's chain is verified in every mode. Only `verify-full` also checks the host name. A
//! file that the address does not name is taken from `~/.postgresql`, if it exists there.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flightcache_proto::{Error, Result, saved};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, InconsistentKeys, RootCertStore, SignatureScheme};
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::{Certificate, Version};

use super::address::{PostgresAddress, Server, SslMode};

/// Reads the certificates for `address`, and returns the TLS configuration. This function blocks.
pub(super) fn client_config(address: &PostgresAddress) -> Result<ClientConfig> {
    let may_use_tls = address.ssl_mode != SslMode::Disable && !address.servers.iter().all(Server::is_unix_socket);
    let defaults = std::env::home_dir().filter(|_| may_use_tls).map(|home| home.join(".postgresql"));
    let find = |key: &str, default_name: &str| -> Option<PathBuf> {
        let named = address.files.get(key).cloned();
        named.or_else(|| defaults.as_ref().map(|directory| directory.join(default_name)).filter(|path| path.exists()))
    };

    let roots = if address.trusts_system() {
        Some(Roots::new(rustls_native_certs::load_native_certs().certs, "the system's certificate store")?)
    } else if let Some(path) = find("sslrootcert", "root.crt") {
        Some(Roots::new(read_certificates(&path)?, &path.display().to_string())?)
    } else if may_use_tls && address.ssl_mode >= SslMode::VerifyCa {
        return Err(Error::invalid(
            "this `sslmode` needs root certificates, and ~/.postgresql/root.crt does not exist: set `sslrootcert` to a file, \
             or to `system`",
        ));
    } else {
        None
    };

    #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let checks_name = address.ssl_mode == SslMode::VerifyFull;
    let verifier = Verifier { roots, checks_name, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = match address.parameter("ssl_min_protocol_version") {
        Some("TLSv1.3") => builder.with_protocol_versions(&[&rustls::version::TLS13]),
        _ => builder.with_safe_default_protocol_versions(),
    };
    let builder = builder.map_err(Error::internal_from)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match (find("sslcert", "postgresql.crt"), find("sslkey", "postgresql.key")) {
        (Some(certificate), Some(key)) => {
            builder.with_client_cert_resolver(Arc::new(read_client_certificate(&certificate, &key, &provider)?))
        }
        _ if address.files.contains_key("sslcert") || address.files.contains_key("sslkey") => {
            return Err(Error::invalid("a client certificate needs both `sslcert` and `sslkey`"));
        }
        _ => builder.with_no_client_auth(),
    };
    // The server requires this protocol name with `sslnegotiation=direct`.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

fn read_client_certificate(certificate: &Path, key: &Path, provider: &CryptoProvider) -> Result<SingleCertAndKey> {
    // The parser's error is dropped, because it may quote the key.
    let private = PrivateKeyDer::from_pem_slice(read_pem(key)?.as_bytes());
    let private = private.map_err(|_| invalid_file(key, &"there is no unencrypted private key in PEM format"))?;
    let private = provider.key_provider.load_private_key(private).map_err(|error| invalid_file(key, &error))?;
    let pair = CertifiedKey::new(read_certificates(certificate)?, private);
    // Other errors are left to the server, which accepts X.509 version 1 although rustls cannot parse that version.
    if matches!(pair.keys_match(), Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch))) {
        return Err(invalid_file(key, &"the key does not belong to the client certificate"));
    }
    Ok(SingleCertAndKey::from(pair))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read_pem(path)?;
    let certificates: Result<Vec<CertificateDer<'static>>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
    certificates.ok_or_else(|| invalid_file(path, &"there is no certificate in PEM format"))
}

fn read_pem(path: &Path) -> Result<String> {
    std::fs::read(path).and_then(saved::lines).map_err(|error| invalid_file(path, &error))
}

fn invalid_file(path: &Path, cause: &dyn Display) -> Error {
    Error::invalid(format!("{}: {cause}", path.display()))
}

/// The trusted certificates.
#[derive(Debug)]
struct Roots {
    store: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    fn new(certificates: Vec<CertificateDer<'static>>, origin: &str) -> Result<Self> {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(certificates.iter().cloned());
        if store.is_empty() {
            return Err(Error::invalid(format!("{origin} has no usable root certificate")));
        }
        Ok(Self { store, certificates })
    }

    /// Returns whether `error` only objects that the server presents a trusted root as its own certificate.
    ///
    /// `openssl req -x509` marks a self-signed certificate as an authority, and libpq accepts such a certificate from a server.
    /// webpki checks the period of validity before it raises this error.
    fn excuses(&self, certificate: &CertificateDer<'_>, error: &rustls::Error) -> bool {
        let rustls::Error::InvalidCertificate(CertificateError::Other(cause)) = error else {
            return false;
        };
        matches!(cause.0.downcast_ref::<webpki::Error>(), Some(webpki::Error::CaUsedAsEndEntity))
            && self.certificates.iter().any(|root| root[..] == certificate[..])
    }
}

/// Verifies as much of the server's certificate as the mode demands. The handshake's signature is verified in every mode, since
/// channel binding relies on it.
#[derive(Debug)]
struct Verifier {
    /// The roots that the chain must lead to. If `None`, any certificate is accepted.
    roots: Option<Roots>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Verifies a certificate of X.509 version 1, which webpki does not parse. A root must have signed it directly. It has no
    /// extensions, so the host is compared with its common name, as libpq does.
    fn verify_version_1(
        &self,
        certificate: &Certificate,
        roots: &Roots,
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let signed = certificate.tbs_certificate();
        let bytes = signed.to_der().map_err(|_| CertificateError::BadEncoding)?;
        let is_issuer = |root| has_signed(root, self.algorithms.all, &bytes, certificate.signature().raw_bytes());
        let [from, until] =
            [signed.validity().not_before, signed.validity().not_after].map(|time| time.to_unix_duration().as_secs());
        let mut names = signed.subject().iter();
        if !roots.certificates.iter().any(is_issuer) {
            Err(CertificateError::UnknownIssuer)
        } else if !(from..=until).contains(&now.as_secs()) {
            Err(CertificateError::Expired)
        } else if self.checks_name && !names.any(|name| name.to_string().eq_ignore_ascii_case(&format!("CN={}", host.to_str()))) {
            Err(CertificateError::NotValidForName)
        } else {
            Ok(())
        }
    }
}

/// Returns whether the key of `signer` has signed `message` with one of `algorithms`.
fn has_signed(
    signer: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some(key) = public_key(signer) else { return false };
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(&key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let version_1 = Certificate::from_der(end_entity).ok().filter(|it| it.tbs_certificate().version() == Version::V1);
        if let (Some(roots), Some(certificate)) = (&self.roots, version_1) {
            self.verify_version_1(&certificate, roots, server_name, now)?;
        } else if let Some(roots) = &self.roots {
            let parsed = ParsedCertificate::try_from(end_entity)?;
            if let Err(error) =
                verify_server_cert_signed_by_trust_anchor(&parsed, &roots.store, intermediates, now, self.algorithms.all)
                && !roots.excuses(end_entity, &error)
            {
                return Err(error);
            }
            if self.checks_name {
                verify_server_name(&parsed, server_name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let of_scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signature.scheme);
        let is_valid =
            of_scheme.is_some_and(|(_, algorithms)| has_signed(certificate, algorithms, message, signature.signature()));
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
        rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the public key of a certificate of any X.509 version. `openssl x509 -req` has long made version 1.
fn public_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    Some(Certificate::from_der(certificate).ok()?.tbs_certificate().subject_public_key_info().to_der().ok()?.into())
}
