//! The audit trail of a request: its text, the access rights that it has used, and the audit lines written so far.

use std::sync::Arc;

use flightcache_guard::exempt;
use flightcache_proto::ErrorKind;
use parking_lot::Mutex;

use super::prefix::covers;
use super::{Caller, CallerKind, literal_part};

/// Number of resources that a request records individually for rechecking its access rights. Beyond this number, the request
/// records the whole URL prefix that its role may read, instead of each URL.
const MAX_NEEDS: usize = 256;
/// Maximum number of table names that a request's audit trail records as not found.
const MAX_UNKNOWN: usize = 16;

/// A resource that a request reads. The caller must remain allowed to read it for as long as the request runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    Url(String),
    View {
        name: String,
        /// The view's query at the time of the access check, if the caller reads the view through a `GRANT`. If the query is
        /// later replaced, a grant on the new query does not authorize this request.
        granted_query: Option<String>,
    },
    /// A catalog's table, which is allowed by its name or by its location.
    CatalogTable {
        name: String,
        location: String,
    },
}

/// The audit record of one request. All callers derived for the request share it, including those with the rights of a view's
/// owner.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Trail {
    /// The statement, scan or action.
    pub what: String,
    pub urls: String,
    /// The resources that the request reads. A resource that is read with the rights of a view's owner is paired with the
    /// owner's role.
    pub needs: Vec<(Option<Arc<str>>, Need)>,
    /// The names that were reported as not found. The caller is not told whether such a name exists but is hidden.
    pub unknown: Vec<String>,
    /// The reason for the request's most recent access denial, as written to the audit log.
    pub refusal: Option<String>,
    /// Whether a failure of this request has already been written to the audit log.
    pub has_failure_line: bool,
    /// The kind of the error that ended the request when its caller lost a right.
    pub revocation: Option<ErrorKind>,
}

impl Caller {
    /// Returns this caller with an empty audit trail. Only clients get a trail, because other callers are not audited and have
    /// no rights to lose.
    #[must_use]
    pub fn with_new_trail(self) -> Self {
        Self { trail: (self.kind() == CallerKind::Client).then(Arc::<Mutex<Trail>>::default), ..self }
    }

    /// Returns this caller with the audit trail of `other`, so that its actions are recorded as part of the request of `other`.
    #[must_use]
    pub fn with_trail_of(self, other: &Self) -> Self {
        Self { trail: other.trail.clone(), ..self }
    }

    /// Calls `visit` on the trail, if the caller has one. The trail's lock is held during the call, so `visit` must not call
    /// this method again.
    pub fn trail<T>(&self, visit: impl FnOnce(&mut Trail) -> T) -> Option<T> {
        let trail = self.trail.as_ref()?;
        Some(exempt(|| visit(&mut trail.lock())))
    }

    /// Records the request's text and URLs, as the audit log will show them.
    pub fn asks(&self, what: &str, urls: &str) {
        self.trail(|trail| {
            super::shortened(what).clone_into(&mut trail.what);
            super::shortened(urls).clone_into(&mut trail.urls);
        });
    }

    /// Records a name that was reported to the caller as not found.
    pub fn misses(&self, name: &str) {
        self.trail(|trail| {
            if trail.unknown.len() < MAX_UNKNOWN && !trail.unknown.iter().any(|known| known == name) {
                trail.unknown.push(name.to_owned());
            }
        });
    }

    /// Records a resource that the request reads, so that the request ends if this caller loses the right to read it.
    pub fn needs(&self, need: impl FnOnce() -> Need) {
        self.trail(|trail| {
            let need = (self.owner.clone(), need());
            if !trail.needs.contains(&need) {
                trail.needs.push(need);
            }
        });
    }

    /// Records that the request depends on the right to read `url`. Does nothing if a recorded URL already covers `url`, as a
    /// table's URL covers the table's files.
    pub(super) fn needs_url(&self, url: &str) {
        let Some(url) = literal_part(url).filter(|_| self.kind() == CallerKind::Client) else { return };
        self.trail(|trail| {
            let mut own = trail.needs.iter().filter(|(owner, _)| *owner == self.owner);
            if own.any(
                |(_, need)| matches!(need, Need::Url(known) | Need::CatalogTable { location: known, .. } if covers(known, url)),
            ) {
                return;
            }
            let prefix = self.allowed().find(|allowed| trail.needs.len() >= MAX_NEEDS && covers(allowed, url));
            trail.needs.push((self.owner.clone(), Need::Url(prefix.map_or(url, String::as_str).to_owned())));
        });
    }
}
