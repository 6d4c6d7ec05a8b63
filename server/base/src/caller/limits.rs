//! A caller's part of a shared server: their weight, and the limits of their roles.

use std::ops::RangeInclusive;
use std::time::Duration;

use flightcache_guard::Share;
use serde::{Deserialize, Serialize};

use super::Caller;

/// How much of the cores and of the store's reads a user gets while others want them too. The default is 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Weight(pub f64);

/// The settings are refused if a weight is NaN.
impl Eq for Weight {}

impl Weight {
    pub const RANGE: RangeInclusive<f64> = 0.01..=100.0;
    /// Of work that nobody waits for, such as encoding and warming.
    pub const BACKGROUND: Self = Self(0.1);
}

/// What one user's statements may take on one node. The server's own limits hold too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Statements that run at a time.
    pub statements: Option<usize>,
    /// The memory of all of them.
    pub memory_bytes: Option<usize>,
    /// The time of one.
    pub timeout: Option<Duration>,
}

impl Caller {
    /// Each limit is the greatest that one of the caller's roles states.
    pub fn limits(&self) -> Limits {
        self.rights.roles.iter().fold(Limits::default(), |all, role| Limits {
            statements: all.statements.max(role.limits.statements),
            memory_bytes: all.memory_bytes.max(role.limits.memory_bytes),
            timeout: all.timeout.max(role.limits.timeout),
        })
    }

    /// The name under which the caller shares the server. Where callers are not authenticated, a host stands for its users.
    pub fn user(&self) -> String {
        match self.address().rsplit_once(':') {
            Some((host, _)) if self.is_everybody() => format!("{}@{host}", self.name()),
            _ => self.name().to_owned(),
        }
    }

    /// The share of a new request.
    pub fn share(&self) -> Share {
        let weight = self.rights.roles.iter().filter_map(|role| Some(role.weight?.0)).reduce(f64::max);
        Share::new(self.user(), weight.unwrap_or(1.0), self.limits().memory_bytes)
    }

    /// Whether the caller may read an object or a directory, whose URL lacks the closing slash.
    pub fn may_read_table(&self, url: &str) -> bool {
        self.may_read(url) || self.may_read(&format!("{url}/"))
    }
}
