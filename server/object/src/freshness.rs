//! How stale a response from the cache may be.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The bound on staleness of a source's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Freshness {
    /// Objects never change once written.
    Immutable,
    /// A version counts as current for this long after the store last confirmed it.
    Ttl(Duration),
    /// Every request revalidates the version with the store.
    Always,
}

impl Freshness {
    /// Returns how long a listing may be reused. Listings of immutable objects expire too, because new objects can appear.
    pub fn listing_ttl(self) -> Duration {
        match self {
            Self::Immutable => Duration::from_mins(1),
            Self::Ttl(ttl) => ttl,
            Self::Always => Duration::ZERO,
        }
    }

    /// Returns whether a version that the store confirmed `age` ago may be served without revalidation.
    pub fn covers(self, age: Duration) -> bool {
        match self {
            Self::Immutable => true,
            Self::Ttl(ttl) => age < ttl,
            Self::Always => false,
        }
    }
}

impl Default for Freshness {
    fn default() -> Self {
        Self::Ttl(Duration::from_mins(1))
    }
}

impl FromStr for Freshness {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let lower = text.trim().to_ascii_lowercase();
        let ttl = |text: &str| {
            let duration = text.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("ttl"));
            humantime::parse_duration(duration.map_or(text, |(_, duration)| duration).trim()).ok()
        };
        match lower.as_str() {
            "immutable" => Ok(Self::Immutable),
            "always" => Ok(Self::Always),
            // Try the original letter case first, because `M` means months and `m` means minutes.
            _ => ttl(text)
                .or_else(|| ttl(&lower))
                .map(Self::Ttl)
                .ok_or_else(|| "expected immutable, always, or a time with its unit, such as 60s or ttl=60s".to_owned()),
        }
    }
}

impl fmt::Display for Freshness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Immutable => f.write_str("immutable"),
            Self::Ttl(ttl) => write!(f, "ttl={}", humantime::format_duration(*ttl)),
            Self::Always => f.write_str("always"),
        }
    }
}

impl TryFrom<String> for Freshness {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Freshness> for String {
    fn from(freshness: Freshness) -> Self {
        freshness.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_forms_round_trip() {
        for text in ["immutable", "always", "ttl=1m", "ttl=250ms"] {
            assert_eq!(text.parse::<Freshness>().unwrap().to_string(), text);
        }
        for text in ["ttl=60s", "60s", " 1 min ", "TTL = 60S"] {
            assert_eq!(text.parse(), Ok(Freshness::default()), "{text}");
        }
        assert_eq!("Immutable".parse(), Ok(Freshness::Immutable));
        for text in ["", "60", "age=60s", "ttl", "ttl=", "ttl=soon", "never"] {
            assert!(text.parse::<Freshness>().is_err(), "{text}");
        }
    }

    #[test]
    fn age_is_bounded() {
        assert!(Freshness::Immutable.covers(Duration::MAX));
        assert!(!Freshness::Always.covers(Duration::ZERO));
        let ttl = Freshness::Ttl(Duration::from_secs(1));
        assert!(ttl.covers(Duration::from_millis(999)) && !ttl.covers(Duration::from_secs(1)));
    }
}
