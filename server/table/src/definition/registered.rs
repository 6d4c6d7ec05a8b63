//! The partitions that a catalog states for a directory. Other folders are not part of the table.

use std::collections::BTreeSet;
use std::hash::{Hash as _, Hasher as _};

use flightcache_object::hive_directories;
use xxhash_rust::xxh3::Xxh3Default;

use super::projection::Projection;
use crate::schema::is_same_ignoring_case;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) enum PartitionValues {
    /// The values in the folders of each partition.
    Registered(BTreeSet<Vec<Option<String>>>),
    /// The values of each key.
    Projected(Vec<Projection>),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CatalogPartitions {
    keys: Vec<String>,
    values: PartitionValues,
    /// A hash of the partitions and of the table's columns.
    pub(crate) id: u64,
}

impl CatalogPartitions {
    pub(crate) fn new(definition: &str, keys: Vec<String>, values: PartitionValues) -> Self {
        let mut id = Xxh3Default::new();
        (definition, &values).hash(&mut id);
        Self { keys, values, id: id.finish() }
    }

    /// Returns whether `folder`, a path below the table, lies in a partition. With `or_above`, it may also contain one.
    pub(crate) fn has(&self, folder: &str, or_above: bool) -> bool {
        let value = |(name, key): (&str, &String)| {
            hive_directories(name).find(|(name, _)| is_same_ignoring_case(name, key)).map(|(_, value)| value)
        };
        let values: Option<Vec<_>> = folder.split_inclusive('/').zip(&self.keys).map(value).collect();
        values.filter(|values| or_above || values.len() == self.keys.len()).is_some_and(|values| match &self.values {
            PartitionValues::Registered(all) => all.range(values.clone()..).next().is_some_and(|next| next.starts_with(&values)),
            PartitionValues::Projected(keys) => keys.iter().zip(&values).all(|(key, value)| key.has(value.as_deref())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_lie_in_a_partition_and_folders_may_lead_to_one() {
        let registered = [vec![Some("1".to_owned()), Some("a/b".to_owned())]].into();
        let partitions = CatalogPartitions::new("", vec!["day".into(), "city".into()], PartitionValues::Registered(registered));
        let folders =
            ["", "day=1/", "Day=1/city=a%2Fb/", "day=1/city=a%2Fb/run/", "day=2/", "day=1/city=a/", "old/day=1/city=a%2Fb/"];
        assert_eq!(folders.map(|folder| partitions.has(folder, true)), [true, true, true, true, false, false, false]);
        assert_eq!(folders.map(|folder| partitions.has(folder, false)), [false, false, true, true, false, false, false]);
    }
}
