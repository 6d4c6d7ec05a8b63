//! Creates a temporary certificate and the access settings for measuring a server with TLS.

use std::path::{Path, PathBuf};

use flightcache::{Client, ConnectOptions};
use flightcache_server::access::{AccessSettings, Role};
use tempfile::TempDir;

/// The bearer token with which the benchmark's clients authenticate. The server is configured only with `DIGEST`, the token's
/// SHA-256 hash.
const SECRET: &str = "flightcache-bench";
const DIGEST: &str = "sha256:ef176a31ea8dfaae9c2a627764418d089a1e5feab6fcbb50a4c7e0e4e71abd27";

/// A server's certificate and key, in a temporary directory that is deleted on drop.
#[derive(Debug)]
pub(super) struct Certificate(TempDir);

impl Certificate {
    /// Generates a self-signed certificate for the loopback.
    pub(super) fn new() -> Result<Self, Box<dyn std::error::Error>> {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
        let directory = tempfile::tempdir()?;
        std::fs::write(certificate(directory.path()), made.cert.pem())?;
        std::fs::write(key(directory.path()), made.signing_key.serialize_pem())?;
        Ok(Self(directory))
    }

    pub(super) fn directory(&self) -> &Path {
        self.0.path()
    }
}

fn certificate(directory: &Path) -> PathBuf {
    directory.join("certificate.pem")
}

fn key(directory: &Path) -> PathBuf {
    directory.join("key.pem")
}

/// Returns server settings that enable TLS with the certificate in `directory`, and let the benchmark's token read `urls`.
pub(super) fn access(directory: &Path, urls: Vec<String>) -> AccessSettings {
    let tokens = [("bench".to_owned(), DIGEST.to_owned())].into();
    let role = Role { name: "bench".to_owned(), read: urls, tokens, ..Role::default() };
    AccessSettings {
        certificate: Some(certificate(directory)),
        key: Some(key(directory)),
        roles: vec![role],
        ..AccessSettings::default()
    }
}

/// Connects to `address`, using TLS and the benchmark's token if a certificate `directory` is given.
pub(super) async fn connect(address: &str, directory: Option<&Path>) -> flightcache::Result<Client> {
    match directory {
        None => Client::connect(&format!("grpc://{address}")).await,
        Some(directory) => {
            let options = ConnectOptions::default().ca(certificate(directory)).token(SECRET);
            options.connect(&format!("grpc+tls://{address}")).await
        }
    }
}
