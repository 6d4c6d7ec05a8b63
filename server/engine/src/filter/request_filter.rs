//! Applies a scan's filter to partition values, before the table's schema is known.
//!
//! Of `day = '2031-04-05' AND price > 3`, the first conjunct can be bound to the partition columns alone. The second cannot, and is ignored.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use arrow::array::RecordBatch;
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::SchemaRef;
use datafusion::physical_expr::PhysicalExpr;
use flightcache_datafusion::fields::FieldColumns;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_proto::{Result, ScanRequest};
use flightcache_table::{FileMatches, PartitionFilter};

use super::predicate::{FilterPlanner, Predicate};

pub(crate) struct RequestFilter<'a> {
    pub(crate) planner: &'a Arc<FilterPlanner>,
    pub(crate) request: &'a ScanRequest,
    pub(crate) asked_at_us: i64,
}

impl RequestFilter<'_> {
    /// Binds the request's SQL filter and its serialized predicate. If the request has both, rows must match both. The nested
    /// fields that they test are added to the columns of `table`.
    pub(crate) fn predicate(&self, typed: Option<&TypedPredicate>, table: &mut FieldColumns) -> Result<Option<Predicate>> {
        let Self { planner, request, asked_at_us } = *self;
        let filter = request.filter.as_ref().map(|sql| Predicate::parse(planner, sql, table, asked_at_us)).transpose()?;
        let sent =
            request.predicate.as_ref().map(|bytes| Predicate::read(planner, bytes, typed, table, asked_at_us)).transpose()?;
        match (filter, sent) {
            (Some(filter), Some(sent)) => Ok(Some(filter.and(sent))),
            (filter, sent) => Ok(filter.or(sent)),
        }
    }
}

impl PartitionFilter for RequestFilter<'_> {
    fn may_match(&self, values: &RecordBatch, unknown: &[BooleanBuffer]) -> FileMatches {
        let files = values.num_rows();
        let conjuncts = Predicate::conjuncts_over(self.planner, self.request, values.schema_ref(), self.asked_at_us);
        let files = conjuncts.iter().fold(BooleanBuffer::new_set(files), |may_match, conjunct| {
            let arrays: Vec<_> = conjunct.columns().iter().map(|&column| Arc::clone(values.column(column))).collect();
            // Ignore errors here: the scan reports them if it hits them.
            let Ok(matches) = conjunct.evaluate(&arrays, files) else { return may_match };
            &may_match & &conjunct.columns().iter().fold(matches.values().clone(), |matches, &column| &matches | &unknown[column])
        });
        FileMatches { files, depends_on_time: conjuncts.iter().any(Predicate::depends_on_time) }
    }

    fn bind(&self, schema: &SchemaRef) -> Option<Arc<dyn PhysicalExpr>> {
        // Ignore errors here: the scan itself reports them.
        Some(Arc::clone(self.predicate(None, &mut FieldColumns::new(schema)).ok()??.announced()))
    }

    fn hash(&self) -> u64 {
        // Use a randomly keyed hasher, so that a user cannot craft a filter whose hash collides with another user's filter.
        static HASHES: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        HASHES.hash_one((&self.request.filter, &self.request.predicate))
    }
}
