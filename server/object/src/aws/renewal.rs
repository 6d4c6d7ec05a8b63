//! Credentials that are renewed before they expire: a source's own for AWS, and those that a catalog vends.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::transport::Failure;

/// The lifetime of credentials that state none: the shortest that AWS STS grants.
const ASSUMED_LIFETIME: Duration = Duration::from_mins(15);
const MAX_LIFETIME: Duration = Duration::from_hours(24);
/// Renewal begins this long before expiry, or at half of a short lifetime.
const RENEWAL_MARGIN: Duration = Duration::from_mins(5);
/// Requests wait for the renewal from this long before expiry, or in the last quarter of a short lifetime.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
/// The least time between two renewals, if they fail or bring credentials that have expired by this host's clock.
pub(super) const RENEWAL_PAUSE: Duration = Duration::from_secs(1);

/// Keys for S3, or a token for GCS in `keys.token`.
#[derive(Clone)]
pub struct ExpiringKeys {
    pub keys: Arc<AwsCredential>,
    pub expires_at: Option<SystemTime>,
}

/// Gets new credentials. `None` says that a catalog vends none any more, so the source's own apply again.
pub type Renewer = Arc<dyn Fn() -> BoxFuture<'static, Result<Option<ExpiringKeys>>> + Send + Sync>;

/// Whether the library can sign with these keys. It panics on characters that a header cannot have.
pub fn are_well_formed(keys: &AwsCredential) -> bool {
    fits_a_header(&keys.key_id) && keys.token.as_deref().is_none_or(fits_a_header)
}

pub fn fits_a_header(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Clones share the credentials and their renewal.
#[derive(Clone)]
pub(crate) struct RenewedKeys(Arc<Shared>);

struct Shared {
    renewer: Renewer,
    /// Never held across an await.
    state: Mutex<State>,
    /// Held by the task that renews. That task is spawned, so a paused or cancelled reader holds up nobody.
    renewal: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone)]
struct State {
    /// `None` before the first renewal, and once a catalog has withdrawn them.
    keys: Option<Arc<AwsCredential>>,
    renew_at: Instant,
    usable_until: Instant,
    /// Why the last renewal failed.
    failure: Option<Error>,
    /// When the store's refusal last forced a renewal.
    refused_at: Option<Instant>,
}

impl State {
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
    /// Without `first`, the first use gets them.
    pub(crate) fn new(first: Option<ExpiringKeys>, renewer: Renewer) -> Self {
        let now = Instant::now();
        let mut state = State { keys: None, renew_at: now, usable_until: now, failure: None, refused_at: None };
        if let Some(first) = first {
            state.replace(first);
        }
        Self(Arc::new(Shared { renewer, state: Mutex::new(state), renewal: Arc::default() }))
    }

    pub(super) fn fixed(keys: AwsCredential) -> Self {
        let keys = ExpiringKeys { keys: Arc::new(keys), expires_at: None };
        Self::new(Some(keys.clone()), Arc::new(move || std::future::ready(Ok(Some(keys.clone()))).boxed()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest credentials, which may have expired. No I/O.
    pub(crate) fn latest(&self) -> Option<Arc<AwsCredential>> {
        self.state().keys.clone()
    }

    /// Valid credentials. They are renewed in the background while they last, and waited for after that.
    pub(crate) async fn current(&self) -> Result<Option<Arc<AwsCredential>>> {
        let mut state = self.state().clone();
        let now = Instant::now();
        if now < state.usable_until {
            if now >= state.renew_at
                && let Ok(turn) = Arc::clone(&self.0.renewal).try_lock_owned()
            {
                tokio::spawn(self.clone().renew(turn));
            }
            return Ok(state.keys);
        }
        if now >= state.renew_at {
            let this = self.clone();
            let renewal = tokio::spawn(async move {
                let turn = Arc::clone(&this.0.renewal).lock_owned().await;
                this.renew(turn).await;
            });
            renewal.await.map_err(|e| Error::internal(e.to_string()))?;
            state = self.state().clone();
        }
        // If the newest credentials look expired, the clocks may differ. The store decides.
        state.failure.map_or(Ok(state.keys), Err)
    }

    /// The store has said that these credentials have expired. Returns whether there are others now.
    pub(super) async fn replace_refused(&self, refused: &Arc<AwsCredential>) -> bool {
        {
            let mut state = self.state();
            let now = Instant::now();
            if state.keys.as_ref() == Some(refused) && state.refused_at.is_none_or(|at| now >= at + RENEWAL_PAUSE) {
                state.refused_at = Some(now);
                state.renew_at = now;
                state.usable_until = now;
            }
        }
        self.current().await.is_ok_and(|keys| keys.is_some_and(|keys| keys != *refused))
    }

    async fn renew(self, _turn: OwnedMutexGuard<()>) {
        if Instant::now() < self.state().renew_at {
            return;
        }
        let renewed = (self.0.renewer)().await;
        let mut state = self.state();
        match renewed {
            Ok(Some(renewed)) => state.replace(renewed),
            Ok(None) => {
                state.keys = None;
                state.failure = None;
            }
            Err(error) => {
                // Otherwise the request that waits reports it.
                if state.keys.is_some() && state.failure.is_none() {
                    flightcache_base::log!(warn, %error, "credentials were not renewed");
                }
                state.failure = Some(error);
            }
        }
        state.renew_at = state.renew_at.max(Instant::now() + RENEWAL_PAUSE);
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
