//! JSON is text whose field has a mark. The mark tells it from a string that has to be put in quotes.

use arrow::datatypes::Field;
use flightcache_frontend::schema::{EXTENSION_NAME, JSON};

/// This key counts only beside the extension's name, which a cast to text removes.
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

    /// The field with this mark.
    pub fn on(self, field: Field) -> Field {
        let keys = [(EXTENSION_NAME, JSON), (JSONB, "")].into_iter().take(if self == Self::Jsonb { 2 } else { 1 });
        field.with_metadata(keys.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }
}
