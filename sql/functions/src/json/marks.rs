//! JSON is stored as text, with a *mark* in the field's metadata. The mark distinguishes JSON from an ordinary string, which must
//! be quoted when it is embedded in JSON.

use arrow::datatypes::Field;
use flightcache_frontend::schema::{EXTENSION_NAME, JSON};

/// The metadata key that marks a field as `jsonb`. It is ignored unless the field also has the JSON extension type, which a cast
/// to text removes.
const JSONB: &str = "flightcache.jsonb";

/// The kind of JSON that a field holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    Json,
    /// `PostgreSQL`'s `jsonb`, which is compared by its value.
    Jsonb,
}

impl Mark {
    pub fn of(field: &Field) -> Option<Self> {
        let kind = || if field.metadata().contains_key(JSONB) { Self::Jsonb } else { Self::Json };
        (field.extension_type_name() == Some(JSON)).then(kind)
    }

    /// Returns `field` with metadata that marks it as this kind of JSON.
    pub fn on(self, field: Field) -> Field {
        let keys = [(EXTENSION_NAME, JSON), (JSONB, "")].into_iter().take(if self == Self::Jsonb { 2 } else { 1 });
        field.with_metadata(keys.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }
}
