//! A trail records a request's text, the rights that it has used, and its audit lines so far.

use std::sync::{Arc, Mutex, PoisonError};

use flightcache_guard::exempt;
use flightcache_proto::ErrorKind;

use super::prefix::covers;
use super::{Caller, CallerKind, literal_part};

/// Beyond this many needs, a request depends on the whole prefixes of its roles instead of single URLs.
const MAX_NEEDS: usize = 256;
/// Unknown names that a request remembers.
const MAX_UNKNOWN: usize = 16;

/// Something that a request reads, and so must stay allowed to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    Url(String),
    View {
        name: String,
        /// The query that a grant let the caller read. A later grant of another query does not stand in for it.
        granted_query: Option<String>,
    },
    /// A catalog's table, which is allowed by its name or by its location.
    CatalogTable {
        name: String,
        location: String,
    },
}

/// The record of one request. All of its callers share it, also those with the rights of a view's owner.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Trail {
    /// The statement, scan or action.
    pub what: String,
    pub urls: String,
    /// Each need has the role of the view's owner, if it arose within a granted view.
    pub needs: Vec<(Option<Arc<str>>, Need)>,
    /// Names that were not found. The caller is not told if one of them exists.
    pub unknown: Vec<String>,
    /// The reason in the last audit line of a denial.
    pub refusal: Option<String>,
    /// An audit line already tells of a failure.
    pub has_failure_line: bool,
    /// The kind of the error that ended the request when its caller lost a right.
    pub revocation: Option<ErrorKind>,
}

#[doc(hidden)]
impl Caller {
    /// This caller with an empty trail. Only clients have one: the others are not audited, and have no rights to lose.
    #[must_use]
    pub fn with_new_trail(self) -> Self {
        Self { trail: (self.kind() == CallerKind::Client).then(Arc::<Mutex<Trail>>::default), ..self }
    }

    /// This caller as a part of another's request.
    #[must_use]
    pub fn with_trail_of(self, other: &Self) -> Self {
        Self { trail: other.trail.clone(), ..self }
    }

    /// Reads or changes the trail, if there is one. Its lock is held meanwhile, so `visit` must not call this again.
    pub fn trail<T>(&self, visit: impl FnOnce(&mut Trail) -> T) -> Option<T> {
        let trail = self.trail.as_ref()?;
        Some(exempt(|| visit(&mut trail.lock().unwrap_or_else(PoisonError::into_inner))))
    }

    /// Notes what the request asks for, as the audit log will show it.
    pub fn asks(&self, what: &str, urls: &str) {
        self.trail(|trail| {
            super::shortened(what).clone_into(&mut trail.what);
            super::shortened(urls).clone_into(&mut trail.urls);
        });
    }

    /// Notes a name that the caller was not shown.
    pub fn misses(&self, name: &str) {
        self.trail(|trail| {
            if trail.unknown.len() < MAX_UNKNOWN && !trail.unknown.iter().any(|known| known == name) {
                trail.unknown.push(name.to_owned());
            }
        });
    }

    /// Notes that the request ends if this caller may no longer read something.
    pub fn needs(&self, need: impl FnOnce() -> Need) {
        self.trail(|trail| {
            let need = (self.owner.clone(), need());
            if !trail.needs.contains(&need) {
                trail.needs.push(need);
            }
        });
    }

    /// Notes a URL that the caller may read, unless it lies within an earlier need, as a table's files do.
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
