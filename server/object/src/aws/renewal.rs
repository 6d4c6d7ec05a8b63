//! Credentials that are renewed before they expire: a source's own AWS credentials, and credentials that a catalog vends.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::transport::Failure;

/// The lifetime assumed for credentials without an expiry time. This is the shortest lifetime that AWS STS grants.
const ASSUMED_LIFETIME: Duration = Duration::from_mins(15);
const MAX_LIFETIME: Duration = Duration::from_hours(24);
/// How long before expiry a background renewal starts. The margin is capped at half of the credentials' lifetime.
const RENEWAL_MARGIN: Duration = Duration::from_mins(5);
/// How long before expiry requests start to wait for the renewal. The margin is capped at a quarter of the lifetime.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
/// Minimum time between two renewals. It matters if renewals fail, or return credentials that have already expired by this
/// host's clock.
pub(super) const RENEWAL_PAUSE: Duration = Duration::from_secs(1);

/// Credentials and their expiry time: access keys for S3, or a bearer token for GCS in `keys.token`.
#[derive(Clone)]
pub struct ExpiringKeys {
    pub keys: Arc<AwsCredential>,
    pub expires_at: Option<SystemTime>,
}

/// A function that fetches new credentials. It returns `None` if the catalog no longer vends any, in which case the source's
/// own credentials apply again.
pub type Renewer = Arc<dyn Fn() -> BoxFuture<'static, Result<Option<ExpiringKeys>>> + Send + Sync>;

/// Returns whether `object_store` can sign with `keys`. Signing panics on characters that are invalid in an HTTP header.
pub fn are_well_formed(keys: &AwsCredential) -> bool {
    fits_a_header(&keys.key_id) && keys.token.as_deref().is_none_or(fits_a_header)
}

pub fn fits_a_header(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Credentials that are renewed automatically. Clones share the credentials and their renewal.
#[derive(Clone)]
pub(crate) struct RenewedKeys(Arc<Shared>);

struct Shared {
    renewer: Renewer,
    /// Returns whether the files that the last renewal read have changed since. It is called without the lock of `state`.
    have_files_changed: Box<dyn Fn() -> bool + Send + Sync>,
    /// The current credentials and their renewal times. The lock is never held across an await.
    state: Mutex<RenewalState>,
    /// The lock that the renewing task holds. That task is spawned, so a paused or cancelled reader cannot block other readers.
    renewal: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone)]
struct RenewalState {
    /// The latest credentials. `None` before the first renewal, and after a catalog has withdrawn them.
    keys: Option<Arc<AwsCredential>>,
    renew_at: Instant,
    usable_until: Instant,
    /// The error of the last renewal, if it failed.
    failure: Option<Error>,
    /// When a renewal was last forced because the store rejected the credentials.
    refused_at: Option<Instant>,
}

impl RenewalState {
    /// Marks the credentials as expired, so that the next request waits for new credentials.
    fn expire(&mut self) {
        self.renew_at = Instant::now();
        self.usable_until = self.renew_at;
    }

    fn replace(&mut self, ExpiringKeys { keys, expires_at }: ExpiringKeys) {
        let left = |at: SystemTime| at.duration_since(SystemTime::now()).unwrap_or_default().min(MAX_LIFETIME);
        let lifetime = expires_at.map_or(ASSUMED_LIFETIME, left);
        let expires_at = Instant::now() + lifetime;
        self.keys = Some(keys);
        self.renew_at = expires_at - RENEWAL_MARGIN.min(lifetime / 2);
        self.usable_until = expires_at - EXPIRY_MARGIN.min(lifetime / 4);
        self.failure = None;
    }
}

impl RenewedKeys {
    /// Creates credentials that `renewer` renews. If `first` is `None`, the credentials are fetched on first use.
    pub(crate) fn new(first: Option<ExpiringKeys>, renewer: Renewer) -> Self {
        Self::from_files(first, renewer, Box::new(|| false))
    }

    /// Like [`Self::new`], for a `renewer` that reads files which the user may correct.
    pub(super) fn from_files(
        first: Option<ExpiringKeys>,
        renewer: Renewer,
        have_files_changed: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Self {
        let now = Instant::now();
        let mut state = RenewalState { keys: None, renew_at: now, usable_until: now, failure: None, refused_at: None };
        if let Some(first) = first {
            state.replace(first);
        }
        Self(Arc::new(Shared { renewer, have_files_changed, state: Mutex::new(state), renewal: Arc::default() }))
    }

    pub(super) fn fixed(keys: AwsCredential) -> Self {
        let keys = ExpiringKeys { keys: Arc::new(keys), expires_at: None };
        Self::new(Some(keys.clone()), Arc::new(move || std::future::ready(Ok(Some(keys.clone()))).boxed()))
    }

    /// Returns the latest credentials, which may have expired. Does no I/O.
    pub(crate) fn latest(&self) -> Option<Arc<AwsCredential>> {
        self.0.state.lock().keys.clone()
    }

    /// Returns valid credentials. Shortly before they expire, this starts a background renewal. Once they are no longer usable,
    /// this waits for the renewal.
    pub(crate) async fn current(&self) -> Result<Option<Arc<AwsCredential>>> {
        let mut state = self.0.state.lock().clone();
        let now = Instant::now();
        if now < state.usable_until {
            if now >= state.renew_at
                && let Ok(turn) = Arc::clone(&self.0.renewal).try_lock_owned()
            {
                tokio::spawn(self.clone().renew(turn));
            }
            return Ok(state.keys);
        }
        if now >= state.renew_at || self.expire_if_files_changed() {
            let this = self.clone();
            let renewal = tokio::spawn(async move {
                let turn = Arc::clone(&this.0.renewal).lock_owned().await;
                this.renew(turn).await;
            });
            renewal.await.map_err(Error::internal_from)?;
            state = self.0.state.lock().clone();
        }
        // Return the newest credentials even if they look expired: this host's clock may be wrong, so the store decides.
        state.failure.map_or(Ok(state.keys), Err)
    }

    /// Makes the next request wait for a renewal if the credentials' files have changed. Returns whether they have.
    fn expire_if_files_changed(&self) -> bool {
        (self.0.have_files_changed)().then(|| self.0.state.lock().expire()).is_some()
    }

    /// Handles the store's rejection of the credentials `refused`, and returns whether different credentials are now available.
    /// A renewal is forced only if the store reported the credentials as invalid, or if the credential files have changed. A
    /// mere lack of permission therefore causes no request to the issuer.
    pub(super) async fn replace_refused(&self, refused: &Arc<AwsCredential>, are_invalid: bool) -> bool {
        if !self.expire_if_files_changed() && are_invalid {
            let mut state = self.0.state.lock();
            let now = Instant::now();
            if state.keys.as_ref() == Some(refused) && state.refused_at.is_none_or(|at| now >= at + RENEWAL_PAUSE) {
                state.refused_at = Some(now);
                state.expire();
            }
        }
        self.current().await.is_ok_and(|keys| keys.is_some_and(|keys| keys != *refused))
    }

    async fn renew(self, _turn: OwnedMutexGuard<()>) {
        if Instant::now() < self.0.state.lock().renew_at {
            return;
        }
        let renewed = (self.0.renewer)().await;
        let mut state = self.0.state.lock();
        match renewed {
            Ok(Some(renewed)) => state.replace(renewed),
            Ok(None) => {
                state.keys = None;
                state.failure = None;
            }
            Err(error) => {
                // Log only the first failure to renew existing keys. Without keys, the waiting request reports the error.
                if state.keys.is_some() && state.failure.is_none() {
                    flightcache_base::log!(warn, %error, "credentials were not renewed");
                }
                state.failure = Some(error);
            }
        }
        state.renew_at = state.renew_at.max(Instant::now() + RENEWAL_PAUSE);
    }
}

/// A credential provider for clients that do not report when credentials are rejected. It checks the credential files for
/// changes before each request instead.
#[derive(Debug)]
pub(super) struct RecheckedKeys(pub(super) RenewedKeys);

#[async_trait]
impl CredentialProvider for RecheckedKeys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.0.expire_if_files_changed();
        self.0.get_credential().await
    }
}

impl fmt::Debug for RenewedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RenewedKeys")
    }
}

#[async_trait]
impl CredentialProvider for RenewedKeys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let withdrawn = || Error::new(ErrorKind::Unavailable, "the catalog has just withdrawn its credentials");
        Ok(self.current().await.and_then(|keys| keys.ok_or_else(withdrawn)).map_err(Failure::from)?)
    }
}
