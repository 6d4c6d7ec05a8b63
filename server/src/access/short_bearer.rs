//! Short bearer tokens, which `Handshake` returns in place of a long secret. They are needed because gRPC's C++ and Java
//! clients reject response headers above 8 KiB.
//!
//! ```text
//!  fcshort1.SUBJECT.MATCHES.MAC      in base64: JSON, 8 bytes for each claim value that a role names, and HMAC-SHA256
//! ```
//! A short bearer carries an identity but no rights, so it gets the same roles as the original secret. It is stateless: any
//! server that has the signing secret accepts it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flightcache_proto::Result;
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::claims::Claims;
use super::cluster_token::mac_key;
use super::credentials::unauthenticated;
use super::identity::Identity;
use super::jwt::{SigningKey, User};
use super::rules::Rules;

const PREFIX: &str = "fcshort1.";
/// Maximum length of a secret that `Handshake` returns unchanged. It leaves room for other headers within the clients' limit of 8
/// KiB.
pub(super) const MAX_ECHOED_BYTES: usize = 7_680;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Subject {
    Token { digest: String },
    User { issuer: String, audience: String, name: String, expires_at: u64, key: SigningKey },
}

/// Issues a short bearer token for an API token or a JWT user. Returns `None` for other identities.
pub(super) fn sign(identity: &Identity, rules: &Rules, secret: &str) -> Option<String> {
    let (subject, matches) = match identity {
        Identity::Token { digest, .. } => (Subject::Token { digest: digest.clone() }, Vec::new()),
        Identity::User(User { issuer, name, claims, expires_at, key }) => {
            let subject = Subject::User {
                issuer: issuer.clone(),
                audience: rules.audience()?.to_owned(),
                name: name.clone(),
                expires_at: *expires_at,
                key: key.clone(),
            };
            (subject, claims.matched(rules.roles()).into_iter().flat_map(u64::to_le_bytes).collect())
        }
        _ => return None,
    };
    let body = format!("{}.{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(&subject).ok()?), URL_SAFE_NO_PAD.encode(matches));
    let mac = hmac::sign(&mac_key(secret), signed(&body).as_bytes());
    Some(format!("{PREFIX}{body}.{}", URL_SAFE_NO_PAD.encode(mac)))
}

/// Verifies a short bearer token against `secrets`, and returns its identity. Returns `None` for other kinds of tokens.
pub(super) fn identify(bearer: &str, rules: &Rules, secrets: &[String]) -> Option<Result<Identity>> {
    let parts = bearer.strip_prefix(PREFIX)?;
    let invalid = || unauthenticated("the bearer from the handshake is not valid on this server: authenticate again");
    Some(verify(parts, rules, secrets).ok_or_else(invalid))
}

fn verify(parts: &str, rules: &Rules, secrets: &[String]) -> Option<Identity> {
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
    let (body, mac) = parts.rsplit_once('.')?;
    let (message, mac) = (signed(body), decode(mac)?);
    secrets.iter().find(|secret| hmac::verify(&mac_key(secret), message.as_bytes(), &mac).is_ok())?;
    let (subject, matches) = body.split_once('.')?;
    match serde_json::from_slice::<Subject>(&decode(subject)?).ok()? {
        Subject::Token { digest } => Some(Identity::Token { name: rules.token(&digest)?.to_owned(), digest }),
        Subject::User { issuer, audience, name, expires_at, key } => {
            let matches = decode(matches)?.as_chunks::<8>().0.iter().copied().map(u64::from_le_bytes).collect();
            let user = User { issuer, name, claims: Claims::Matched(Arc::new(matches)), expires_at, key };
            (rules.audience() == Some(audience.as_str())).then_some(Identity::User(user))
        }
    }
}

/// Builds the text to sign. Its first line distinguishes it from other messages that are signed with the cluster secret.
fn signed(body: &str) -> String {
    format!("flightcache short bearer 1\n{body}")
}
