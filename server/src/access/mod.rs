//! Authentication: turns a connection and its headers into a [`Caller`].
//!
//! ```text
//!  TCP --listener.rs, tls.rs--> ConnectionInfo --+
//!  headers --credentials.rs--> secret -----------+--Access::authenticate--> Caller --> may they read this URL?
//! ```
//!
//! A secret is an API token, another server's bearer token (`cluster_token.rs`), or a JSON Web Token (`jwt.rs`). A client
//! certificate also authenticates a caller. The caller gets every role that lists its identity (`claims.rs`). A long secret can
//! be exchanged for a short one (`short_bearer.rs`).
//!
//! Start reading at [`AccessSettings`] (the configuration), then [`Caller`] (the resulting rights), `Access`, and the module
//! for each kind of credential. `rules.rs` holds everything that is read from files, so that a reload is atomic.

mod claims;
mod cluster_token;
mod credentials;
mod identity;
mod jwt;
mod listener;
mod reload;
mod rules;
mod short_bearer;
#[cfg(test)]
mod tests;
mod tls;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use flightcache_base::caller::Role;
pub(crate) use flightcache_base::caller::{AUDIT_TARGET, Caller};
use flightcache_proto::{Error, Result};
use http::HeaderMap;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use uuid::Uuid;

pub(crate) use self::credentials::bearer_of;
#[doc(hidden)]
pub use self::credentials::digest_of;
use self::credentials::unauthenticated;
use self::identity::Identity;
pub(crate) use self::listener::{ConnectionInfo, SecureListener, SecureStream};
pub(crate) use self::reload::{LastFailure, Trigger, Triggers};
use self::rules::Rules;
pub(crate) use self::tls::Port;
pub use crate::settings::AccessSettings;

/// Maximum number of failed authentications that are audited individually per [`REFUSALS_INTERVAL`]. The rest are only counted,
/// because anyone who can reach the port could otherwise flood the log and displace the lines of known callers.
const MAX_AUDITED_REFUSALS: u64 = 10;
const REFUSALS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the issuer's keys are refreshed, which removes the keys that it has withdrawn.
const KEY_INTERVAL: Duration = Duration::from_mins(10);

/// Authenticates requests. It is cheap enough to call for every request.
pub(crate) struct Access {
    /// The current access rules, or `None` if authentication is disabled.
    rules: Option<watch::Sender<Arc<Rules>>>,
    /// The address at which other servers of the cluster reach this server.
    location: OnceLock<String>,
    /// Number of failed authentications in the current audit interval.
    refusals: AtomicU64,
    /// The secret that signs short bearer tokens if there is no cluster secret. It is random, so a restart invalidates those
    /// tokens.
    own_secret: Arc<[String]>,
}

impl Access {
    /// Creates an instance without authentication, which gives every caller all rights.
    pub(crate) fn open() -> Arc<Self> {
        Arc::new(Self::new(None))
    }

    /// Loads access control from `settings`.
    pub(crate) async fn start(settings: AccessSettings) -> Result<Arc<Self>> {
        let rules = blocking(move || Rules::read(settings)).await?;
        Ok(Arc::new(Self::new(Some(rules))))
    }

    fn new(rules: Option<Rules>) -> Self {
        let rules = rules.map(|rules| watch::Sender::new(Arc::new(rules)));
        let own_secret = Arc::from([format!("{}{}", Uuid::new_v4(), Uuid::new_v4())]);
        Self { rules, location: OnceLock::new(), refusals: AtomicU64::new(0), own_secret }
    }

    fn rules(&self) -> Option<Arc<Rules>> {
        self.rules.as_ref().map(|rules| Arc::clone(&rules.borrow()))
    }

    /// Returns whether metrics and health checks also require credentials.
    pub(crate) fn has_private_metrics(&self) -> bool {
        self.rules().is_some_and(|rules| rules.has_private_metrics())
    }

    /// Returns whether authentication is disabled.
    pub(crate) fn is_open(&self) -> bool {
        self.rules.is_none()
    }

    pub(crate) async fn authenticate(&self, headers: &HeaderMap, connection: &ConnectionInfo) -> Result<Caller> {
        let caller = self.caller_of(headers, connection).await;
        caller.map(|caller| caller.on(&connection.transactions)).inspect_err(|error| {
            if self.refusals.fetch_add(1, Ordering::Relaxed) < MAX_AUDITED_REFUSALS {
                let unknown = Identity::Nobody.into_caller(&connection.address, Vec::new());
                unknown.audit("refused", "", 0, 0, &error.message);
            }
        })
    }

    async fn caller_of(&self, headers: &HeaderMap, connection: &ConnectionInfo) -> Result<Caller> {
        let Some(rules) = self.rules() else { return Ok(Identity::Everybody.into_caller(&connection.address, Vec::new())) };
        let identity = match bearer_of(headers)? {
            Some(_) if !self.takes_credentials(connection) => {
                return Err(unauthenticated(
                    "credentials are not taken over a connection that is not encrypted: give the server a certificate, or set \
                     `plaintext = true` in its [access] if something else encrypts",
                ));
            }
            Some(secret) => self.identify(&rules, &secret).await?,
            None => {
                let needed = "this server needs credentials: a token as bearer or password, or a client certificate";
                Identity::Certificate(connection.certificate.clone().ok_or_else(|| unauthenticated(needed))?)
            }
        };
        rules.admit(identity, &connection.address)
    }

    /// Returns whether credentials are accepted on a connection. By default, they are rejected where they could be intercepted.
    pub(crate) fn takes_credentials(&self, connection: &ConnectionInfo) -> bool {
        connection.is_private || self.rules().is_none_or(|rules| rules.takes_plaintext())
    }

    /// Verifies a secret, and returns the identity that it belongs to.
    async fn identify(&self, rules: &Rules, secret: &str) -> Result<Identity> {
        let digest = digest_of(secret);
        if let Some(name) = rules.token(&digest) {
            return Ok(Identity::Token { name: name.to_owned(), digest });
        }
        let location = self.location.get().map_or("", String::as_str);
        if let Some(server) = rules.cluster.identify(secret, location, unix_time()) {
            return server;
        }
        if let Some(identity) = short_bearer::identify(secret, rules, self.signing_secrets(rules)) {
            let identity = identity?;
            // Like the JSON Web Token that it replaces, a short bearer token becomes invalid when the issuer withdraws the
            // signing key.
            if let (Identity::User(user), Some(issuer)) = (&identity, &rules.issuer) {
                issuer.published_key(&user.key).await?;
            }
            return Ok(identity);
        }
        match &rules.issuer {
            Some(issuer) if secret.split('.').count() == 3 => issuer.verify(secret, &digest).await.map(Identity::User),
            _ => Err(unauthenticated("this server does not know these credentials")),
        }
    }

    /// Returns the bearer token for the response to `Handshake`. This is `secret` itself, or a short replacement if clients would
    /// reject its length.
    pub(crate) fn handshake_bearer(&self, caller: &Caller, secret: String) -> String {
        if secret.len() <= short_bearer::MAX_ECHOED_BYTES {
            return secret;
        }
        let Some(rules) = self.rules() else { return "unchecked".to_owned() };
        let signing_secret = self.signing_secrets(&rules).first();
        signing_secret
            .and_then(|signing_secret| short_bearer::sign(Identity::of(caller), &rules, signing_secret))
            .unwrap_or(secret)
    }

    /// Returns the secrets for short bearer tokens. The first signs new tokens, and all are valid for verification.
    fn signing_secrets<'a>(&'a self, rules: &'a Rules) -> &'a [String] {
        let shared = rules.cluster.lines();
        if shared.is_empty() { &self.own_secret } else { shared }
    }

    /// Returns `caller` with its current rights. If its credentials are revoked or expired, this writes an audit line and fails
    /// with `Unauthenticated`.
    pub(crate) fn renew(&self, caller: &Caller) -> Result<Caller> {
        match self.rules() {
            Some(rules) => rules
                .admit(Identity::of(caller).clone(), caller.address())
                .inspect_err(|error| caller.audit_refusal("", &error.message)),
            None => Ok(caller.clone()),
        }
    }

    /// Sets the location at which other servers reach this one, such as `grpc+tls://cache-0:50051`. Only cluster tokens addressed
    /// to this location are accepted.
    pub(crate) fn set_location(&self, location: &str) {
        // Later calls are ignored, because the first location is the one that was advertised.
        let _ = self.location.set(location.to_owned());
    }

    /// Returns a bearer token that authenticates this node to `receiver` for one minute, or `None` if there is no cluster secret.
    pub(crate) fn peer_bearer(&self, receiver: &str) -> Option<String> {
        self.rules()?.cluster.bearer(self.location.get()?, receiver, unix_time())
    }

    /// Returns the current cluster secrets. The first is used for outgoing messages, and all are accepted for incoming ones.
    pub(crate) fn cluster_secrets(&self) -> Arc<[String]> {
        self.rules().map_or_default(|rules| Arc::clone(rules.cluster.lines()))
    }

    /// Returns whether the Flight and admin ports use TLS. A reload cannot change this.
    pub(crate) fn has_tls(&self) -> bool {
        self.rules().is_some_and(|rules| rules.tls.is_some())
    }

    /// Returns the TLS acceptor for a port with the current certificate, or `None` if there is no certificate.
    pub(crate) fn tls_acceptor(&self, port: Port) -> Option<TlsAcceptor> {
        self.rules()?.tls.as_ref().map(|tls| tls.of(port).clone())
    }

    /// Returns when the server's certificate expires, in seconds since 1970, or `None` without TLS.
    pub(crate) fn certificate_expiry(&self) -> Option<u64> {
        self.rules()?.tls.as_ref()?.expires_at
    }

    /// Returns a digest of the roles and their tokens, for nodes to compare. Do not log it: it could confirm a guess of a weak
    /// token.
    pub(crate) fn roles_digest(&self) -> Option<String> {
        self.rules().map(|rules| rules.roles_digest())
    }

    /// Checks that the token issuer's public keys can be fetched, if an issuer is configured.
    pub(crate) async fn check_issuer(&self) -> Result<()> {
        let Some(issuer) = self.rules().and_then(|rules| rules.issuer.clone()) else { return Ok(()) };
        issuer.published_keys().await.map(drop)
    }

    /// Periodically refreshes the token issuer's keys, and logs how many failed authentications were omitted from the audit
    /// log. Runs until the future is dropped.
    pub(crate) async fn maintain(&self) {
        if self.rules.is_some() {
            tokio::join!(self.follow_keys(), self.count_refusals());
        }
    }

    /// Applies a new `[access]` section, or rereads the files of the current one if `section` is `None`. Returns whether anything
    /// changed. After an error, the previous rules stay in effect.
    pub(crate) async fn replace(&self, section: Option<AccessSettings>) -> Result<bool> {
        let Some(rules) = &self.rules else { return Ok(false) };
        let before = Arc::clone(&rules.borrow());
        let Some(changed) = blocking(move || before.read_again(section)).await? else { return Ok(false) };
        rules.send_replace(Arc::new(changed));
        tracing::info!("access control has changed");
        Ok(true)
    }

    async fn count_refusals(&self) {
        loop {
            tokio::time::sleep(REFUSALS_INTERVAL).await;
            let suppressed = self.refusals.swap(0, Ordering::Relaxed).saturating_sub(MAX_AUDITED_REFUSALS);
            if suppressed > 0 {
                tracing::info!(target: AUDIT_TARGET, who = "nobody", what = "refused", suppressed);
            }
        }
    }

    async fn follow_keys(&self) {
        loop {
            if let Some(issuer) = self.rules().and_then(|rules| rules.issuer.clone()) {
                // `fetch_keys` logs its own failures.
                let _ = issuer.fetch_keys().await;
            }
            tokio::time::sleep(KEY_INTERVAL).await;
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("location", &self.location).finish_non_exhaustive()
    }
}

async fn blocking<T: Send + 'static>(read: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(read).await.map_err(|e| Error::internal(format!("access: {e}")))?
}

fn unix_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
