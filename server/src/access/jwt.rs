//! Verifies JSON Web Tokens against the public keys of their issuer.
//!
//! ```text
//!  {issuer}/.well-known/openid-configuration --jwks_uri--> keys        (OpenID Connect Discovery 1.0, RFC 7517)
//!  token --header: alg, kid--> one of the keys --> signature, exp, nbf, iss, aud --> User       (RFC 7519)
//! ```
//! A token's contents cannot change where keys are fetched from, or bypass the limit on how often they are fetched.

mod discovery;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind as JwtErrorKind;
use jsonwebtoken::jwk::{Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation};
use lru::LruCache;
use parking_lot::Mutex;
use reqwest::redirect::Policy;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

use self::discovery::{cause, differs_by_slash};
use super::claims::Claims;
use super::credentials::unauthenticated;

const LEEWAY_SECONDS: u64 = 30;
/// Minimum time between two fetches of the issuer's keys.
const FETCH_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum time between two fetches of the token issuer's public keys while no key is cached. It is shorter than the usual
/// [`FETCH_INTERVAL`], because no user's token can be verified without keys.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of verified tokens that are cached to avoid checking their signatures again.
const MAX_VERIFIED: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();

/// A login service whose tokens are accepted.
pub(super) struct Issuer {
    url: String,
    audience: String,
    http: reqwest::Client,
    keys: watch::Sender<Vec<Jwk>>,
    /// When the last fetch of keys ended, and its outcome. The task that fetches holds the lock meanwhile.
    last_fetch: tokio::sync::Mutex<Option<(Instant, Result<()>)>>,
    /// Cache of verified users, keyed by the digest of their token.
    verified: Mutex<LruCache<String, User>>,
}

#[derive(Clone)]
pub(super) struct User {
    pub(super) issuer: String,
    pub(super) name: String,
    pub(super) claims: Claims,
    /// When the token expires, in seconds since 1970, including the leeway for clock skew.
    pub(super) expires_at: u64,
    pub(super) key: SigningKey,
}

/// The key that a token's header names.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SigningKey {
    algorithm: Algorithm,
    id: Option<String>,
}

impl Issuer {
    pub(super) fn new(url: &str, audience: &str) -> Result<Self> {
        // This fails harmlessly if a crypto provider is already installed.
        let _ = RING.install_default();
        let http = reqwest::Client::builder().redirect(Policy::none()).timeout(FETCH_TIMEOUT).build();
        Ok(Self {
            url: url.to_owned(),
            audience: audience.to_owned(),
            http: http.map_err(|e| Error::invalid(format!("access: {url} cannot be asked for its keys: {}", cause(&e))))?,
            keys: watch::Sender::default(),
            last_fetch: tokio::sync::Mutex::default(),
            verified: Mutex::new(LruCache::new(MAX_VERIFIED)),
        })
    }

    /// Returns whether this issuer has the given URL and audience.
    pub(super) fn is(&self, url: &str, audience: &str) -> bool {
        self.url == url && self.audience == audience
    }

    /// Verifies a token and returns its user. `digest` is the token's digest, under which the result is cached.
    pub(super) async fn verify(self: &Arc<Self>, token: &str, digest: &str) -> Result<User> {
        if let Some(user) = self.verified.lock().get(digest) {
            return Ok(user.clone());
        }
        let header = jsonwebtoken::decode_header(token).ok().filter(|header| header.alg.family() != AlgorithmFamily::Hmac);
        let header = header.ok_or_else(|| unauthenticated("the token is no JSON Web Token signed with a public key"))?;
        let user = self.check(token, SigningKey { algorithm: header.alg, id: header.kid }).await?;
        self.verified.lock().put(digest.to_owned(), user.clone());
        Ok(user)
    }

    async fn check(self: &Arc<Self>, token: &str, key: SigningKey) -> Result<User> {
        let public_key = self.published_key(&key).await?;
        let mut validation = Validation::new(key.algorithm);
        validation.leeway = LEEWAY_SECONDS;
        validation.validate_nbf = true;
        // This validates the `aud` claim only if the token has one.
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
        let claims = jsonwebtoken::decode::<Value>(token, &public_key, &validation).map_err(|e| refusal(e.kind()))?.claims;
        self.check_issued_here(&claims["iss"])?;
        if claims["aud"].is_null() {
            self.check_client(&claims)?;
        }
        let email = claims["email"].as_str().map_or_default(|email| format!(" ({email})"));
        Ok(User {
            issuer: self.url.clone(),
            name: claims["sub"].as_str().unwrap_or_default().to_owned() + &email,
            expires_at: (claims["exp"].as_f64().unwrap_or_default() as u64).saturating_add(LEEWAY_SECONDS),
            claims: Claims::All(Arc::new(claims)),
            key,
        })
    }

    /// Checks the claim `iss`.
    fn check_issued_here(&self, stated: &Value) -> Result<()> {
        let url = self.url.as_str();
        if stated == url || stated.as_array().is_some_and(|all| all.iter().any(|one| one == url)) {
            return Ok(());
        }
        Err(unauthenticated(match stated.as_str() {
            Some(stated) if differs_by_slash(stated, url) => {
                format!("the token's issuer {stated:?} differs by a trailing slash from the configured {url:?}")
            }
            _ => format!("the token is of another issuer than {url:?}"),
        }))
    }

    /// Checks the audience of a token without `aud`. Amazon Cognito's access tokens name the app client in `client_id` instead.
    fn check_client(&self, claims: &Value) -> Result<()> {
        if claims["token_use"] != "access" {
            return Err(refusal(&JwtErrorKind::MissingRequiredClaim("aud".to_owned())));
        }
        if claims["client_id"] != self.audience.as_str() {
            return Err(unauthenticated("the access token's `client_id` is not this server's audience"));
        }
        Ok(())
    }

    /// Returns the named public key of the issuer, and fetches the keys if it is unknown. If the fetch fails, the error gives its
    /// cause.
    pub(super) async fn published_key(self: &Arc<Self>, named: &SigningKey) -> Result<DecodingKey> {
        if let Some(key) = self.key(named) {
            return Ok(key);
        }
        // The fetch runs in its own task, so that it completes even if this request is cancelled.
        let fetched = tokio::spawn(Arc::clone(self).fetch_keys()).await;
        self.key(named).ok_or_else(|| match fetched {
            Ok(Err(error)) if error.kind == ErrorKind::Unavailable => error,
            Ok(Err(error)) => unauthenticated(error.message),
            _ => unauthenticated("the token is signed with a key that its issuer does not publish"),
        })
    }

    /// Returns the cached key that a token's header names, if the key supports the header's algorithm.
    fn key(&self, named: &SigningKey) -> Option<DecodingKey> {
        self.keys.borrow().iter().find_map(|jwk| {
            let is_named = named.id.is_none() || named.id == jwk.common.key_id;
            let is_for_it = jwk.common.key_algorithm.is_none_or(|algorithm| algorithm == KeyAlgorithm::from(named.algorithm))
                && jwk.common.public_key_use.as_ref().is_none_or(|public_use| *public_use == PublicKeyUse::Signature);
            let key = (is_named && is_for_it).then(|| DecodingKey::from_jwk(jwk).ok()).flatten()?;
            (key.family() == named.algorithm.family()).then_some(key)
        })
    }

    /// Fetches the keys, or returns the outcome of a recent fetch. A failed fetch keeps the previous keys.
    pub(super) async fn fetch_keys(self: Arc<Self>) -> Result<()> {
        let mut last_fetch = self.last_fetch.lock().await;
        let interval = if self.keys.borrow().is_empty() { RETRY_INTERVAL } else { FETCH_INTERVAL };
        if let Some((_, outcome)) = last_fetch.as_ref().filter(|(at, _)| at.elapsed() < interval) {
            return outcome.clone();
        }
        let outcome = self.published_keys().await.map(|keys| {
            drop(self.keys.send_replace(keys));
            // Cached tokens may have been signed with a key that has now been withdrawn.
            self.verified.lock().clear();
        });
        if let Err(error) = &outcome {
            tracing::warn!(%error, "keys of JSON Web Tokens were not fetched: the previous keys remain in use");
        }
        *last_fetch = Some((Instant::now(), outcome.clone()));
        outcome
    }
}

/// Converts a validation failure to an error whose message reveals nothing about the token's contents.
fn refusal(kind: &JwtErrorKind) -> Error {
    unauthenticated(match kind {
        JwtErrorKind::ExpiredSignature => "the token has expired".to_owned(),
        JwtErrorKind::ImmatureSignature => "the token is not valid yet".to_owned(),
        JwtErrorKind::InvalidAudience => "the token is for another audience".to_owned(),
        JwtErrorKind::MissingRequiredClaim(claim) | JwtErrorKind::InvalidClaimFormat(claim) => {
            format!("the token has no valid claim `{claim}`")
        }
        JwtErrorKind::InvalidSignature => "the token's signature is wrong".to_owned(),
        _ => "the token is malformed".to_owned(),
    })
}

/// A crypto provider that verifies signatures with `ring`. It cannot sign, since the server issues no JSON Web Tokens.
static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(JwtErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), SignatureError> {
        let verified = match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match self.algorithm {
                    Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(SignatureError::new()),
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            DecodingKeyKind::SecretOrDer(key) => {
                let algorithm: &'static dyn signature::VerificationAlgorithm = match self.algorithm {
                    Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &signature::ED25519,
                    _ => return Err(SignatureError::new()),
                };
                UnparsedPublicKey::new(algorithm, key).verify(message, signature)
            }
        };
        verified.map_err(|_| SignatureError::new())
    }
}

#[cfg(test)]
pub(super) mod tests;
