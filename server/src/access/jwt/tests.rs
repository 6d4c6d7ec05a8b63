//! Tests of token verification against a local mock identity provider.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flightcache_base::url::is_trusted_url;
use futures::FutureExt as _;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair,
    KeyPair as _, RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512, RSA_PSS_SHA256, RSA_PSS_SHA384, RSA_PSS_SHA512,
    RsaEncoding, RsaKeyPair,
};
use serde_json::json;

use super::super::unix_time;
use super::discovery::MAX_DOCUMENT_BYTES;
use super::*;

/// A mock identity provider with its own signing keys.
pub(in super::super) struct LoginService {
    pub(in super::super) url: String,
    state: Arc<ServiceState>,
    es256: EcdsaKeyPair,
    es384: EcdsaKeyPair,
    ed25519: Ed25519KeyPair,
    rsa: RsaKeyPair,
}

#[derive(Default)]
struct ServiceState {
    /// The status and body that `/keys` responds with.
    keys: Mutex<(StatusCode, Value)>,
    fetches: AtomicUsize,
}

impl ServiceState {
    fn answer(&self) -> Response {
        self.fetches.fetch_add(1, Ordering::Relaxed);
        let (status, body) = self.keys.lock().clone();
        // A client that followed this redirect would be counted as a second fetch.
        (status, [("location", "/keys")], body.to_string()).into_response()
    }
}

fn ecdsa(algorithm: &'static EcdsaSigningAlgorithm) -> EcdsaKeyPair {
    let random = SystemRandom::new();
    let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap()
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

impl LoginService {
    pub(in super::super) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let service = Self {
            url: url.clone(),
            state: Arc::default(),
            es256: ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING),
            es384: ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING),
            ed25519: Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap(),
            rsa: RsaKeyPair::from_der(include_bytes!("rsa_test_key.der")).unwrap(),
        };
        service.publish(StatusCode::OK, service.keys());
        let configuration = json!({"issuer": url, "jwks_uri": format!("{url}keys")}).to_string();
        let state = Arc::clone(&service.state);
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(async move || configuration))
            .route("/keys", get(async move || state.answer()));
        tokio::spawn(async move { axum::serve(listener, router).await });
        service
    }

    /// Withdraws the key that signs [`LoginService::token`].
    pub(in super::super) fn withdraw_key(&self) {
        let mut keys = self.keys();
        keys["keys"].as_array_mut().unwrap().retain(|key| key["kid"] != "p256");
        self.publish(StatusCode::OK, keys);
    }

    fn publish(&self, status: StatusCode, keys: Value) {
        *self.state.keys.lock() = (status, keys);
    }

    fn fetches(&self) -> usize {
        self.state.fetches.load(Ordering::Relaxed)
    }

    fn keys(&self) -> Value {
        let ec = |kid: &str, curve: &str, key: &EcdsaKeyPair| {
            let (x, y) = key.public_key().as_ref()[1..].split_at(key.public_key().as_ref().len() / 2);
            json!({"kty": "EC", "kid": kid, "crv": curve, "x": encode(x), "y": encode(y), "use": "sig"})
        };
        let rsa = RsaPublicKeyComponents::<Vec<u8>>::from(self.rsa.public());
        json!({"keys": [
            {"kty": "unheard of"},
            {"kty": "RSA", "kid": "for encryption", "use": "enc", "n": encode(&rsa.n), "e": encode(&rsa.e)},
            {"kty": "oct", "kid": "symmetric", "k": encode("hush")},
            {"kty": "RSA", "kid": "rsa", "n": encode(&rsa.n), "e": encode(&rsa.e), "x5t": "ignored"},
            ec("p256", "P-256", &self.es256),
            ec("p384", "P-384", &self.es384),
            {"kty": "OKP", "kid": "ed", "crv": "Ed25519", "x": encode(self.ed25519.public_key()), "alg": "EdDSA"},
        ]})
    }

    /// Returns a valid token, with `claims` overriding the default claims. A null value removes a claim.
    pub(in super::super) fn token(&self, claims: &Value) -> String {
        self.sign(&json!({"alg": "ES256", "kid": "p256"}), &self.claims(claims))
    }

    fn claims(&self, others: &Value) -> Value {
        let now = unix_time();
        let mut claims =
            json!({"iss": self.url, "aud": "flightcache", "exp": now + 600, "nbf": now, "sub": "ann", "groups": ["risk"]});
        for (name, value) in others.as_object().unwrap() {
            claims[name] = value.clone();
        }
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        claims
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let random = SystemRandom::new();
        let rsa = |encoding: &'static dyn RsaEncoding| {
            let mut signature = vec![0; self.rsa.public().modulus_len()];
            self.rsa.sign(encoding, &random, message.as_bytes(), &mut signature).unwrap();
            signature
        };
        // HMAC tokens are signed with the public key, which a verifier that confuses algorithms would accept.
        let modulus = RsaPublicKeyComponents::<Vec<u8>>::from(self.rsa.public()).n;
        let signature = match header["alg"].as_str().unwrap() {
            "RS256" => rsa(&RSA_PKCS1_SHA256),
            "RS384" => rsa(&RSA_PKCS1_SHA384),
            "RS512" => rsa(&RSA_PKCS1_SHA512),
            "PS256" => rsa(&RSA_PSS_SHA256),
            "PS384" => rsa(&RSA_PSS_SHA384),
            "PS512" => rsa(&RSA_PSS_SHA512),
            "ES256" => self.es256.sign(&random, message.as_bytes()).unwrap().as_ref().to_vec(),
            "ES384" => self.es384.sign(&random, message.as_bytes()).unwrap().as_ref().to_vec(),
            "EdDSA" => self.ed25519.sign(message.as_bytes()).as_ref().to_vec(),
            "HS256" => hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &modulus), message.as_bytes()).as_ref().to_vec(),
            _ => Vec::new(),
        };
        format!("{message}.{}", encode(signature))
    }

    fn issuer(&self) -> Arc<Issuer> {
        Arc::new(Issuer::new(&self.url, "flightcache").unwrap())
    }
}

/// Checks a token as if it had not been seen before.
async fn verify(issuer: &Arc<Issuer>, token: &str) -> Result<User> {
    issuer.verify(token, token).await
}

#[tokio::test]
async fn every_algorithm_with_a_public_key_is_accepted() {
    let service = LoginService::start().await;
    let issuer = service.issuer();
    for (algorithm, kid) in [
        ("RS256", "rsa"),
        ("RS384", "rsa"),
        ("RS512", "rsa"),
        ("PS256", "rsa"),
        ("PS384", "rsa"),
        ("PS512", "rsa"),
        ("ES256", "p256"),
        ("ES384", "p384"),
        ("EdDSA", "ed"),
    ] {
        let token = service.sign(&json!({"alg": algorithm, "kid": kid}), &service.claims(&json!({})));
        let user = verify(&issuer, &token).await.unwrap();
        assert!(user.name == "ann" && user.claims.has("groups", "risk"));
    }
    // A token needs no key ID if only one key supports its algorithm.
    assert!(verify(&issuer, &service.sign(&json!({"alg": "EdDSA"}), &service.claims(&json!({})))).await.is_ok());
    assert_eq!(service.fetches(), 1);
}

#[tokio::test]
async fn claims_say_who_it_is() {
    let service = LoginService::start().await;
    let issuer = service.issuer();
    for (claims, name, groups) in [
        (json!({"email": "ann@corp"}), "ann (ann@corp)", &["risk"][..]),
        (json!({"groups": "hr"}), "ann", &["hr"]),
        (json!({"groups": ["risk", 5, "hr"], "aud": ["other", "flightcache"]}), "ann", &["risk", "hr"]),
        (json!({"groups": null, "nbf": null}), "ann", &[]),
        (json!({"aud": null, "token_use": "access", "client_id": "flightcache"}), "ann", &["risk"]),
    ] {
        let user = verify(&issuer, &service.token(&claims)).await.unwrap();
        let found: Vec<_> = ["risk", "hr"].into_iter().filter(|group| user.claims.has("groups", group)).collect();
        assert_eq!((user.name.as_str(), found), (name, groups.to_vec()));
    }
}

#[tokio::test]
async fn hostile_tokens_are_refused() {
    let service = LoginService::start().await;
    let issuer = service.issuer();
    let (now, good) = (unix_time(), service.claims(&json!({})));
    let mut tokens = Vec::new();
    for (header, reason) in [
        (json!({"alg": "none"}), "public key"),
        (json!({"alg": "None", "kid": "rsa"}), "public key"),
        (json!({"alg": "HS256", "kid": "rsa"}), "public key"),
        (json!({"alg": "HS256", "kid": "symmetric"}), "public key"),
        (json!({"alg": "ES256", "kid": "rsa"}), "does not publish"),
        (json!({"alg": "RS256", "kid": "p256"}), "does not publish"),
        (json!({"alg": "RS256", "kid": "for encryption"}), "does not publish"),
        (json!({"alg": "ES256", "kid": "p384"}), "signature"),
        (json!({"alg": "ES256", "kid": "p256", "crit": ["exp"]}), "malformed"),
    ] {
        tokens.push((service.sign(&header, &good), reason));
    }
    for (claims, reason) in [
        (json!({"exp": now - LEEWAY_SECONDS - 1}), "expired"),
        (json!({"exp": null}), "`exp`"),
        (json!({"exp": (now + 600).to_string()}), "`exp`"),
        (json!({"exp": -1}), "`exp`"),
        (json!({"nbf": now + LEEWAY_SECONDS + 60}), "not valid yet"),
        (json!({"nbf": "now"}), "`nbf`"),
        (json!({"aud": "other"}), "audience"),
        (json!({"aud": null}), "`aud`"),
        (json!({"iss": "https://login.example/"}), "issuer"),
        (json!({"iss": ["https://login.example/"]}), "issuer"),
        (json!({"iss": service.url.trim_end_matches('/')}), "trailing slash"),
        (json!({"iss": null}), "`iss`"),
        (json!({"aud": null, "client_id": "flightcache"}), "`aud`"),
        (json!({"aud": null, "token_use": "access"}), "`client_id`"),
        (json!({"aud": null, "token_use": "access", "client_id": "other"}), "`client_id`"),
        (json!({"aud": "other", "token_use": "access", "client_id": "flightcache"}), "audience"),
        (json!({"aud": [], "token_use": "access", "client_id": "flightcache"}), "audience"),
        (json!({"sub": null, "email": "ann@corp"}), "`sub`"),
        (json!({"sub": 5}), "`sub`"),
    ] {
        tokens.push((service.token(&claims), reason));
    }
    let token = service.token(&json!({}));
    let (signed, signature) = token.rsplit_once('.').unwrap();
    let (header, _) = signed.split_once('.').unwrap();
    tokens.push((format!("{header}.{}.{signature}", encode(service.claims(&json!({"sub": "bob"})).to_string())), "signature"));
    tokens.push((format!("{signed}."), "signature"));
    for (token, reason) in tokens {
        let error = verify(&issuer, &token).await.err().unwrap_or_else(|| panic!("{reason}: {token} is accepted"));
        assert!(error.kind == ErrorKind::Unauthenticated && error.message.contains(reason), "{reason}: {error}");
    }
    assert!(verify(&issuer, &token).await.is_ok());
}

#[tokio::test]
async fn unknown_keys_are_asked_for_once_a_minute() {
    let service = LoginService::start().await;
    let issuer = service.issuer();
    let unknown = |kid: usize| service.sign(&json!({"alg": "ES256", "kid": kid.to_string()}), &service.claims(&json!({})));
    let tokens: Vec<_> = (0..1_000).map(unknown).collect();
    let outcomes = futures::future::join_all(tokens.iter().map(|token| verify(&issuer, token))).await;
    let refused = outcomes.iter().filter(|outcome| outcome.is_err()).count();
    assert_eq!((refused, service.fetches()), (1_000, 1));

    // Cancelling the request that started a fetch must not block other requests from getting the keys.
    tokio::time::pause();
    tokio::time::advance(FETCH_INTERVAL).await;
    tokio::time::resume();
    let leaving = unknown(1_001);
    assert!(verify(&issuer, &leaving).now_or_never().is_none());
    assert!(verify(&issuer, &unknown(1_002)).await.is_err());
    assert_eq!(service.fetches(), 2);
}

#[tokio::test]
async fn keys_stay_while_the_issuer_fails() {
    let service = LoginService::start().await;
    let issuer = service.issuer();
    let good = service.keys();
    Arc::clone(&issuer).fetch_keys().await.unwrap();
    for (status, keys) in [
        (StatusCode::INTERNAL_SERVER_ERROR, good.clone()),
        (StatusCode::FOUND, good.clone()),
        (StatusCode::OK, json!({"keys": []})),
        (StatusCode::OK, json!("what?")),
        (StatusCode::OK, json!({"keys": [], "padding": "x".repeat(MAX_DOCUMENT_BYTES)})),
    ] {
        service.publish(status, keys);
        let fetches = service.fetches();
        tokio::time::pause();
        tokio::time::advance(FETCH_INTERVAL).await;
        tokio::time::resume();
        Arc::clone(&issuer).fetch_keys().await.unwrap_err();
        assert_eq!(service.fetches(), fetches + 1, "{status}");
        assert!(verify(&issuer, &service.token(&json!({}))).await.is_ok());
    }
}

#[tokio::test]
async fn a_misspelled_issuer_is_reported_as_that() {
    let service = LoginService::start().await;
    for (url, reason) in [
        (
            service.url.trim_end_matches('/').to_owned(),
            format!("trailing slash from the provider's: set issuer = {:?}", service.url),
        ),
        (service.url.replace("http:", "HTTP:"), "another issuer".to_owned()),
        (format!("{}realm", service.url), "404".to_owned()),
    ] {
        let issuer = Arc::new(Issuer::new(&url, "flightcache").unwrap());
        let error = verify(&issuer, &service.token(&json!({}))).await.err().unwrap();
        assert!(error.kind == ErrorKind::Unauthenticated && error.message.contains(&reason), "{error}");
    }
}

#[tokio::test]
async fn an_outage_of_the_issuer_is_reported_and_soon_over() {
    let service = LoginService::start().await;
    let issuer = service.issuer();
    let token = service.token(&json!({}));
    service.publish(StatusCode::SERVICE_UNAVAILABLE, json!({}));
    let error = verify(&issuer, &token).await.err().unwrap();
    assert!(error.kind == ErrorKind::Unavailable && error.message.contains("cannot be reached"), "{error}");
    service.publish(StatusCode::OK, service.keys());
    tokio::time::pause();
    tokio::time::advance(RETRY_INTERVAL).await;
    tokio::time::resume();
    assert!(verify(&issuer, &token).await.is_ok());
}

#[test]
fn only_https_and_this_host_are_asked() {
    for (url, expected) in [
        ("https://login.example/", true),
        ("http://127.0.0.1:5/", true),
        ("http://[::1]/", true),
        ("http://localhost/", true),
        ("http://login.example/", false),
        ("http://localhost.example/", false),
        ("http://127.0.0.1.example/", false),
        ("http://127.0.0.1@login.example/", false),
        ("file:///keys", false),
        ("login.example", false),
    ] {
        assert_eq!(is_trusted_url(url), expected, "{url}");
    }
}
