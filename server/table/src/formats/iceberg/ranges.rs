//! Pruning by cached ranges. A field's ranges are decoded when a filter first tests it, and cached in two forms:
//!
//! - as arrays over a manifest's files, or over a list's manifests;
//! - as a single range that covers a whole manifest. This range can prune the manifest by any column, even after the manifest was
//!   evicted.

use std::collections::HashSet;

use arrow::datatypes::Field;
use datafusion::common::ScalarValue;

use crate::formats::versioned::{Containers, MetadataReader, Nulls, Pruner, RangeColumn, ValueRange};
use crate::schema::{FieldNames, MappingRules, field_id};

/// The URL of a manifest or a metadata file, and the label that identifies its content in cache keys.
pub(super) type Origin<'a> = (&'a str, &'a str);

/// Prunes one table state by one request's filter, and caches the decoded ranges.
#[derive(Clone, Copy)]
pub(super) struct CachingPruner<'a> {
    pub(super) pruner: Option<&'a Pruner>,
    pub(super) rules: &'a MappingRules,
    pub(super) reader: &'a MetadataReader,
}

/// The manifests or data files to prune, with the column ranges that the metadata file at `origin` records for them.
struct Stated<'a> {
    cache: CachingPruner<'a>,
    origin: Origin<'a>,
    containers: &'a dyn Containers,
}

/// The manifests to prune, using cached column ranges that each summarize all files of one manifest.
struct Covered<'a> {
    cache: CachingPruner<'a>,
    origins: &'a [Origin<'a>],
}

impl CachingPruner<'_> {
    /// Returns the indexes of the manifests or files that may have matching rows.
    pub(super) fn kept(self, origin: Origin<'_>, containers: &dyn Containers) -> Vec<usize> {
        Pruner::kept(self.pruner, &Stated { cache: self, origin, containers })
    }

    /// Returns the indexes of the manifests that may have matching rows, judged by the cached minimum and maximum over each
    /// manifest's files.
    pub(super) fn kept_manifests(self, origins: &[Origin<'_>]) -> Vec<usize> {
        Pruner::kept(self.pruner.filter(|_| origins.len() > 1), &Covered { cache: self, origins })
    }

    /// Returns whether the table has an Iceberg name mapping. With a mapping, a manifest's statistics can be misleading: if a
    /// file stores a field under an unmapped name, the field reads as its default or NULL.
    fn is_mapped(self) -> bool {
        matches!(self.rules.by_name, FieldNames::Mapped(_))
    }

    fn may_be_default(self, path: &[&Field]) -> bool {
        self.is_mapped() && path.iter().filter_map(|field| field_id(field)).any(|id| self.rules.defaults.contains_key(id))
    }

    /// Returns the cache key suffix for the value ranges of the field at `path`. It covers everything that the ranges depend on,
    /// except for the metadata file that they come from. Returns `None` if the ranges cannot be used for pruning.
    fn key(self, path: &[&Field]) -> Option<String> {
        let field = path.last().filter(|_| !self.may_be_default(path))?;
        Some(format!("{} {} {} {}", field_id(field)?, field.data_type(), path.len(), self.is_mapped()))
    }
}

impl Containers for Stated<'_> {
    fn count(&self) -> usize {
        self.containers.count()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        let mut ranges = self.containers.ranges(path);
        if self.cache.is_mapped() {
            ranges.iter_mut().filter(|range| range.nulls == Nulls::None).for_each(|range| range.nulls = Nulls::Unknown);
        }
        ranges
    }

    fn column(&self, path: &[&Field]) -> Option<RangeColumn> {
        let (url, content) = self.origin;
        let reader = self.cache.reader;
        let field = self.cache.key(path)?;
        let what = format!("{content} ranges {field}");
        if let Some(column) = reader.resident::<RangeColumn>(url, &what) {
            return Some((*column).clone());
        }
        let ranges = self.ranges(path);
        let covering = ValueRange::covering(&ranges);
        let bytes = covering.least.iter().chain(&covering.greatest).map(ScalarValue::size).sum::<usize>();
        reader.put(url, &format!("{content} range {field}"), covering, bytes as u64);
        let column = RangeColumn::new(ranges, path.last()?.data_type())?;
        reader.put(url, &what, column.clone(), column.0.iter().map(|array| array.get_array_memory_size() as u64).sum());
        Some(column)
    }

    fn lacks(&self, path: &[&Field], values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        self.containers.lacks(path, values).filter(|_| !self.cache.may_be_default(path))
    }
}

impl Containers for Covered<'_> {
    fn count(&self) -> usize {
        self.origins.len()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        let field = self.cache.key(path);
        let cached = |(url, content): &Origin<'_>| {
            let range = self.cache.reader.resident::<ValueRange>(url, &format!("{content} range {}", field.as_ref()?))?;
            Some((*range).clone())
        };
        self.origins.iter().map(|origin| cached(origin).unwrap_or_default()).collect()
    }
}
