//! The server's certificate: its key, its expiry, and whether clients and other nodes will accept it.

use std::path::Path;
use std::sync::Arc;

use chrono::{DateTime, SecondsFormat};
use flightcache_proto::{Error, Result};
use rustls::RootCertStore;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;

use super::Findings;
use crate::access::{Access, AccessSettings};
use crate::settings::{Settings, host_of};

pub(super) async fn check(settings: &Settings, access: &AccessSettings) -> Findings {
    let mut findings = Findings::default();
    let part = AccessSettings {
        certificate: access.certificate.clone(),
        key: access.key.clone(),
        ca: access.ca.clone(),
        ..AccessSettings::default()
    };
    let loaded: Arc<Access> = match Access::start(part).await {
        Ok(loaded) => loaded,
        Err(error) => {
            findings.problems.push(error.message);
            return findings;
        }
    };
    let (Some(path), Some(expires_at)) = (&access.certificate, loaded.certificate_expiry()) else { return findings };
    let expiry = DateTime::from_timestamp(expires_at as i64, 0).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true);
    let mut causes = Vec::new();
    if expires_at <= UnixTime::now().as_secs() {
        causes.push(format!("it expired at {expiry}; renew it"));
    } else if let Some(ca) = access.ca.as_deref().filter(|_| settings.cluster.is_some()) {
        // Verify the server's certificate against `ca`, as other cluster nodes will. A standalone server skips this check,
        // because it uses `ca` only to verify clients.
        causes.extend(check_chain(path, ca).err().map(|error| error.message));
    }
    if let Some(host) = announced_host(settings) {
        causes.extend(check_name(path, &host).err().map(|error| error.message));
    }
    findings.problems.extend(causes.iter().map(|cause| format!("certificate {}: {cause}", path.display())));
    findings.summary.push(format!("certificate: valid until {expiry}"));
    findings
}

/// Returns the host that the server advertises. A standalone server with TLS advertises none unless `advertise` is set.
fn announced_host(settings: &Settings) -> Option<String> {
    match &settings.advertise {
        Some(location) => host_of(location),
        None => settings.cluster.as_ref().map(|_| settings.listen.ip().to_string()),
    }
}

fn check_name(path: &Path, host: &str) -> Result<()> {
    let name = ServerName::try_from(host).map_err(|e| Error::invalid(format!("no certificate can name {host}: {e}")))?;
    let (certificate, _) = read_chain(path)?;
    verify_server_name(&parse(&certificate)?, &name).map_err(|_| {
        Error::invalid(format!("it is not for {host}, which the server announces; add that name to it, or change --advertise"))
    })
}

fn check_chain(path: &Path, ca: &Path) -> Result<()> {
    let (certificate, intermediates) = read_chain(path)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read_certificates(ca)?);
    #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&parse(&certificate)?, &roots, &intermediates, UnixTime::now(), algorithms)
        .map_err(|e| Error::invalid(format!("other nodes verify it against {}, and would refuse it: {e}", ca.display())))
}

fn parse<'a>(certificate: &'a CertificateDer<'a>) -> Result<ParsedCertificate<'a>> {
    ParsedCertificate::try_from(certificate).map_err(|e| Error::invalid(e.to_string()))
}

/// Reads the server's certificate and its intermediate certificates.
fn read_chain(path: &Path) -> Result<(CertificateDer<'static>, Vec<CertificateDer<'static>>)> {
    let mut certificates = read_certificates(path)?.into_iter();
    let own = certificates.next().ok_or_else(|| Error::invalid("the file has no certificate"))?;
    Ok((own, certificates.collect()))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let failed = |cause: String| Error::invalid(format!("{}: {cause}", path.display()));
    let pem = std::fs::read(path).and_then(flightcache_proto::saved::lines).map_err(|e| failed(e.to_string()))?;
    CertificateDer::pem_slice_iter(pem.as_bytes()).map(|certificate| certificate.map_err(|e| failed(e.to_string()))).collect()
}
