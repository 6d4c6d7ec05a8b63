//! A caller's share of the server: the scheduling weight and the limits that the caller's roles set.

use std::ops::RangeInclusive;
use std::time::Duration;

use flightcache_guard::Share;
use serde::{Deserialize, Serialize};

use super::Caller;

/// A user's relative share of the cores and of store reads when users compete for them. The default is 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Weight(pub f64);

/// `Eq` holds because a configuration with a NaN weight is rejected.
impl Eq for Weight {}

impl Weight {
    pub const RANGE: RangeInclusive<f64> = 0.01..=100.0;
    /// The weight of background work that no request waits for, such as encoding and warming.
    pub const BACKGROUND: Self = Self(0.1);
}

/// The limits on one user's statements on one node. The server's own limits also apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of concurrent statements.
    pub statements: Option<usize>,
    /// Maximum memory of all the user's statements together, in bytes.
    pub memory_bytes: Option<usize>,
    /// Maximum duration of one statement.
    pub timeout: Option<Duration>,
}

impl Caller {
    /// Returns the caller's limits. Each limit is the highest that any of the caller's roles sets.
    pub fn limits(&self) -> Limits {
        self.rights.roles.iter().fold(Limits::default(), |all, role| Limits {
            statements: all.statements.max(role.limits.statements),
            memory_bytes: all.memory_bytes.max(role.limits.memory_bytes),
            timeout: all.timeout.max(role.limits.timeout),
        })
    }

    /// Returns the user name under which the caller is scheduled and accounted. Without authentication, each client host counts
    /// as one user.
    pub fn user(&self) -> String {
        match self.address().rsplit_once(':') {
            Some((host, _)) if self.is_everybody() => format!("{}@{host}", self.name()),
            _ => self.name().to_owned(),
        }
    }

    /// Creates the scheduling state (user, weight and memory limit) for a new request of this caller. The weight is the highest
    /// that any of the caller's roles sets.
    pub fn share(&self) -> Share {
        let weight = self.rights.roles.iter().filter_map(|role| Some(role.weight?.0)).reduce(f64::max);
        Share::new(self.user(), weight.unwrap_or(1.0), self.limits().memory_bytes)
    }

    /// Returns whether the caller may read `url` as an object or as a directory. `url` has no trailing slash.
    pub fn may_read_table(&self, url: &str) -> bool {
        self.may_read(url) || self.may_read(&format!("{url}/"))
    }
}
