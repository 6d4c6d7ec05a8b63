//! Interns the URLs and column names that many lines of a trace repeat, so that each is stored only once.

use std::collections::HashSet;
use std::sync::Arc;

use super::{Access, ColumnNames};

/// The distinct URLs, column names and column lists that have been read from a trace so far.
#[derive(Default)]
pub(super) struct AccessInterner {
    texts: HashSet<Arc<str>>,
    lists: HashSet<ColumnNames>,
}

impl AccessInterner {
    /// Replaces the URL and the columns of `access` with their interned copies, and frees the spare capacity of its vectors.
    pub(super) fn share(&mut self, access: &mut Access) {
        access.url = self.text(&access.url);
        access.columns = self.list(&access.columns);
        access.bytes.shrink_to_fit();
        access.hit.iter_mut().for_each(Vec::shrink_to_fit);
    }

    fn text(&mut self, text: &Arc<str>) -> Arc<str> {
        if let Some(known) = self.texts.get(text) {
            return Arc::clone(known);
        }
        self.texts.insert(Arc::clone(text));
        Arc::clone(text)
    }

    fn list(&mut self, list: &ColumnNames) -> ColumnNames {
        if let Some(known) = self.lists.get(list) {
            return Arc::clone(known);
        }
        let list: ColumnNames = list.iter().map(|name| self.text(name)).collect();
        self.lists.insert(Arc::clone(&list));
        list
    }
}

/// Serializes and deserializes an `Arc<str>` as a JSON string.
pub(super) mod text {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(in crate::trace) fn serialize<S: Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text)
    }

    pub(in crate::trace) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<str>, D::Error> {
        String::deserialize(deserializer).map(Arc::from)
    }
}

/// Serializes and deserializes `ColumnNames` as a JSON array of strings.
pub(super) mod list {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::ColumnNames;

    pub(in crate::trace) fn serialize<S: Serializer>(list: &ColumnNames, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(list.iter().map(|name| &**name))
    }

    pub(in crate::trace) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ColumnNames, D::Error> {
        let names = Vec::<String>::deserialize(deserializer)?;
        Ok(names.into_iter().map(Arc::from).collect())
    }
}
