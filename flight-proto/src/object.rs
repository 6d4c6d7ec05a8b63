//! Objects and their versions.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::error::Error;

/// The version of an object. Two reads of the same URL and version return the same bytes.
///
/// Entity tags are equal with or without their quotes, since some stores leave them out in listings.
#[derive(Clone, Debug, Eq)]
pub enum Version {
    /// A strong entity tag (RFC 9110, section 8.8.3); for files, inode, modification time and size.
    ETag(Arc<str>),
    /// A store's version id, where there is no usable entity tag.
    Id(Arc<str>),
}

impl Version {
    /// Creates a version from an `ETag` or a version id. Weak tags (`W/"…"`) never match in `If-Match`, so they are ignored.
    pub fn new(etag: Option<&str>, id: Option<&str>) -> Option<Self> {
        match (etag, id) {
            (Some(tag), _) if !tag.is_empty() && !tag.starts_with("W/") => Some(Self::ETag(tag.into())),
            (_, Some(id)) if !id.is_empty() => Some(Self::Id(id.into())),
            _ => None,
        }
    }

    /// Returns the key that versions are compared by: whether this is an entity tag, and its text without quotes.
    fn key(&self) -> (bool, &str) {
        match self {
            Self::ETag(tag) => (true, tag.trim_matches('"')),
            Self::Id(id) => (false, id),
        }
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl std::hash::Hash for Version {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ETag(tag) => write!(f, "etag:{tag}"),
            Self::Id(id) => write!(f, "id:{id}"),
        }
    }
}

/// Parses a version from the text that its `Display` implementation writes.
impl FromStr for Version {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let version = match text.split_once(':') {
            Some(("etag", tag)) => Self::new(Some(tag), None),
            Some(("id", id)) => Self::new(None, Some(id)),
            _ => None,
        };
        version.ok_or_else(|| Error::invalid(format!("{text:?} is not an object's version")))
    }
}

/// Identifies one version of an object, as read with one particular footer. Objects without a version are read but never cached,
/// so they have no id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObjectId {
    /// Canonical URL.
    pub url: Arc<str>,
    /// The object version from which all the bytes were read.
    pub version: Version,
    /// XXH3-64 hash of the footer that the object is read with. It is part of the id because a wrong footer would produce
    /// different data.
    pub footer: u64,
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.url, self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_tags_are_no_version() {
        assert_eq!(Version::new(Some("W/\"a\""), None), None);
        assert_eq!(Version::new(Some("W/\"a\""), Some("7")), Some(Version::Id("7".into())));
        assert_eq!(Version::new(Some("\"a\""), Some("7")), Some(Version::ETag("\"a\"".into())));
        assert_eq!(Version::new(None, None), None);
    }

    #[test]
    fn display_forms_are_read() {
        for version in [Version::ETag("\"a:b\"".into()), Version::Id("id:7".into())] {
            assert_eq!(version.to_string().parse::<Version>().unwrap(), version);
        }
        for text in ["", "a", "etag:", "id:", "etag:W/\"a\"", "ETAG:a"] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
    }
}
