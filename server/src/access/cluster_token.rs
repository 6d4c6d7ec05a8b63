//! Authenticates the servers of a cluster to each other, with bearer tokens signed by their shared secret.
//!
//! ```text
//!  fcserver.EXPIRY.MAC.SENDER        MAC: HMAC-SHA256 over expiry, receiver and sender, in base64
//! ```
//! A token is valid for one receiver and one minute, so an intercepted token can be replayed only there and only briefly.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flightcache_proto::{Error, Result};
use ring::hmac;

use super::credentials::{digest_of, unauthenticated};
use super::identity::Identity;

const PREFIX: &str = "fcserver.";
const LIFETIME_SECONDS: u64 = 60;
/// Minimum length of a cluster secret. A shorter one could be brute-forced from a captured bearer token or gossip message.
const MIN_SECRET_BYTES: usize = 32;

/// The shared secrets of a cluster. The first signs new tokens, and tokens signed with any of them are accepted.
#[derive(Clone, Default)]
pub(super) struct ClusterSecrets(Arc<[String]>);

impl ClusterSecrets {
    /// Parses the contents of a secrets file, which has one secret per line.
    pub(super) fn parse(text: &[u8]) -> Result<Self> {
        let text = str::from_utf8(text).map_err(|_| Error::invalid("access: the cluster secret is not text"))?;
        let secrets: Arc<[String]> = text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect();
        if secrets.is_empty() || secrets.iter().any(|secret| secret.len() < MIN_SECRET_BYTES) {
            return Err(Error::invalid(format!(
                "access: a cluster secret has at least {MIN_SECRET_BYTES} characters; `flightcache token` makes one"
            )));
        }
        Ok(Self(secrets))
    }

    pub(super) fn lines(&self) -> &Arc<[String]> {
        &self.0
    }

    /// Returns whether one of the secrets has this digest.
    pub(super) fn contains(&self, digest: &str) -> bool {
        self.0.iter().any(|secret| digest_of(secret) == digest)
    }

    /// Returns a bearer token that authenticates the server at `sender` to the server at `receiver`, or `None` if there is no
    /// secret.
    pub(super) fn bearer(&self, sender: &str, receiver: &str, now: u64) -> Option<String> {
        let (sender, expiry) = (authority(sender), now + LIFETIME_SECONDS);
        let mac = hmac::sign(&mac_key(self.0.first()?), signed(expiry, receiver, &sender).as_bytes());
        Some(format!("{PREFIX}{expiry}.{}.{sender}", URL_SAFE_NO_PAD.encode(mac)))
    }

    /// Verifies a bearer token addressed to `receiver`, and returns the server that signed it. Returns `None` if it is not a
    /// cluster token.
    pub(super) fn identify(&self, bearer: &str, receiver: &str, now: u64) -> Option<Result<Identity>> {
        let parts = bearer.strip_prefix(PREFIX)?;
        let identify = || {
            let (expiry, rest) = parts.split_once('.')?;
            let (mac, sender) = rest.split_once('.')?;
            let (expiry, mac) = (expiry.parse().ok()?, URL_SAFE_NO_PAD.decode(mac).ok()?);
            let signed = signed(expiry, receiver, sender);
            let secret = self.0.iter().find(|secret| hmac::verify(&mac_key(secret), signed.as_bytes(), &mac).is_ok())?;
            Some((expiry, Identity::Server { location: sender.to_owned(), secret: digest_of(secret) }))
        };
        Some(match identify() {
            None => Err(unauthenticated("another cluster secret was used, or it was used for another server")),
            Some((expiry, _)) if expiry < now => {
                Err(unauthenticated("a server's bearer has expired: check that the nodes' clocks agree"))
            }
            Some((_, server)) => Ok(server),
        })
    }
}

pub(super) fn mac_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

/// Builds the text to sign. Its first line distinguishes it from other messages that are signed with the same secret.
fn signed(expiry: u64, receiver: &str, sender: &str) -> String {
    format!("flightcache bearer\n{expiry}\n{}\n{sender}", authority(receiver))
}

/// Returns the host and port of a location, without the scheme.
fn authority(location: &str) -> String {
    let authority = location.split_once("://").map_or(location, |(_, rest)| rest);
    authority.trim_end_matches('/').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "grpc+tcp://cache-0.example:50051";
    const B: &str = "grpc+tcp://cache-1.example:50051";

    fn secrets(lines: &[&str]) -> ClusterSecrets {
        let lines: Vec<String> = lines.iter().map(|line| line.repeat(32)).collect();
        ClusterSecrets::parse(lines.join("\n").as_bytes()).unwrap()
    }

    fn is_accepted(secrets: &ClusterSecrets, bearer: &str, receiver: &str, now: u64) -> bool {
        secrets.identify(bearer, receiver, now).unwrap().is_ok()
    }

    #[test]
    fn a_bearer_is_good_for_one_receiver_and_a_minute() {
        let secrets = secrets(&["s"]);
        let bearer = secrets.bearer(A, B, 1_000).unwrap();
        let Ok(Identity::Server { location, .. }) = secrets.identify(&bearer, "grpc+tls://Cache-1.example:50051", 1_060).unwrap()
        else {
            panic!("refused");
        };
        assert_eq!(location, "cache-0.example:50051");
        assert!(!is_accepted(&secrets, &bearer, B, 1_061) && !is_accepted(&secrets, &bearer, A, 1_000));
        let later = bearer.replacen("1060", "9999", 1);
        let other_sender = bearer.replace("cache-0", "cache-2");
        for forged in [later.as_str(), &other_sender, "fcserver.", "fcserver.1060", "fcserver.1060..a", "fcserver.x.y.z"] {
            assert!(!is_accepted(&secrets, forged, B, 1_000), "{forged}");
        }
        assert!(secrets.identify("fct_token", B, 1_000).is_none());
        assert!(ClusterSecrets::default().bearer(A, B, 1_000).is_none());
        assert!(!is_accepted(&ClusterSecrets::default(), &bearer, B, 1_000));
    }

    #[test]
    fn secrets_can_be_rotated() {
        let (old, both, new) = (secrets(&["o"]), secrets(&["n", "o"]), secrets(&["n"]));
        let (by_old, by_both) = (old.bearer(A, B, 0).unwrap(), both.bearer(A, B, 0).unwrap());
        assert!(is_accepted(&both, &by_old, B, 0) && is_accepted(&both, &by_both, B, 0) && is_accepted(&new, &by_both, B, 0));
        assert!(!is_accepted(&new, &by_old, B, 0) && !is_accepted(&old, &by_both, B, 0));
        assert!(both.contains(&digest_of(&old.0[0])) && !new.contains(&digest_of(&old.0[0])));
    }

    #[test]
    fn weak_secrets_are_refused_without_being_told() {
        for weak in ["", "\n \n", "hush", "0123456789abcdef0123456789abcdef\nhush"] {
            assert!(ClusterSecrets::parse(weak.as_bytes()).is_err_and(|error| !error.message.contains("hush")), "{weak:?}");
        }
    }
}
