//! Partial aggregates, which a scan returns instead of its rows.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Field, Fields, Schema, SchemaRef};
use datafusion::common::DFSchema;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite as _;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::empty::EmptyExec;
use flightcache_aggregate::{Plan, unpacked};
use flightcache_base::opaque::Opaque;
use flightcache_pipeline::StepBound;
use flightcache_proto::Result;
use flightcache_proto::aggregation::{self, Aggregation};
use flightcache_proto::predicate::{Expression, Kind};
use lru::LruCache;
use parking_lot::Mutex;

use crate::filter::{is_open_ended, on_deep_stack};
use crate::guard;
use crate::reuse::{KeyFormula, StateLayout};

/// Maximum serialized size of an aggregation that is known to fit a thread's regular stack. Larger ones may nest too deeply.
const SHALLOW_BYTES: usize = 4 << 10;

const MAX_CACHED: usize = 256;

/// Maximum number of columns that an aggregate may have for similar queries to reuse its partial results. The limit keeps the
/// cached column descriptions small.
const MAX_LAYOUT_COLUMNS: usize = 64;

/// A description of the columns of a partial aggregate, paired with the expression that computes each group key.
type LaidOut = (Arc<StateLayout>, Vec<Option<KeyFormula>>);

/// A partial aggregate over a scan's columns.
pub(crate) struct Aggregate {
    aggregation: Aggregation,
    columns: SchemaRef,
    canonical: OnceLock<Option<Vec<u8>>>,
    exec: Opaque<AggregateExec>,
    layout: OnceLock<Option<LaidOut>>,
    pub(crate) plan: Arc<Plan>,
    pub(crate) schema: SchemaRef,
    /// The first columns of `schema`, which the requester gets. Any others are hidden counts.
    pub(crate) answer: SchemaRef,
    /// Whether deleted rows can be subtracted from the states.
    pub(crate) is_counted: bool,
    counted: OnceLock<Option<Arc<Self>>>,
    /// Whether the aggregation may nest too deeply for a thread's regular stack.
    pub(crate) is_deep: bool,
    /// Whether one of the expressions may take unbounded time or memory, so that the aggregate must run as a job that can be
    /// stopped.
    pub(crate) is_open_ended: bool,
}

/// An LRU cache of small parsed aggregations. The lock guards map operations only.
pub(crate) struct AggregateCache(Mutex<LruCache<AggregateKey, Arc<Aggregate>>>);

type AggregateKey = (Vec<u8>, Fields);

impl AggregateCache {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::unbounded()))
    }

    /// Parses a `flightcache.v1.Aggregation` over `columns`, or returns the cached aggregate.
    pub(crate) fn read(&self, bytes: &[u8], columns: &Schema) -> Result<Arc<Aggregate>> {
        let entries = || self.0.lock();
        let fields = columns.fields();
        let key = (bytes.len() + fields.size() <= SHALLOW_BYTES).then(|| (bytes.to_vec(), fields.clone()));
        if let Some(known) = key.as_ref().and_then(|key| entries().get(key).cloned()) {
            return Ok(known);
        }
        let aggregate = Arc::new(Aggregate::read(bytes, &Arc::new(Schema::new(fields.clone())))?);
        // Do not cache an aggregate with an expression of unbounded cost, because constant folding may have turned that
        // expression into a very large literal.
        if let Some(key) = key.filter(|_| !aggregate.is_open_ended && aggregate.plan.is_immutable()) {
            let mut entries = entries();
            if entries.put(key, Arc::clone(&aggregate)).is_none() && entries.len() > MAX_CACHED {
                entries.pop_lru();
            }
        }
        Ok(aggregate)
    }
}

impl Aggregate {
    fn read(bytes: &[u8], columns: &SchemaRef) -> Result<Self> {
        let aggregation = Aggregation::parse(bytes)?;
        let options = ConfigOptions::new();
        let has_open_end = Cell::new(false);
        let bound = |expr: Expr, over: &DFSchema| {
            has_open_end.set(has_open_end.get() || is_open_ended(&expr));
            Ok(expr.transform_up(|expr| StepBound.rewrite(expr, over, &options))?.data)
        };
        let plan = || {
            let exec =
                flightcache_datafusion::aggregate::read(&aggregation, Arc::new(EmptyExec::new(Arc::clone(columns))), &bound)?;
            Ok((Plan::new(&exec).map_err(|error| crate::filter::of_expression(&error).about("aggregation"))?, exec))
        };
        let (plan, exec) = guard::confine("the aggregation", bytes.len(), || on_deep_stack(plan))?;
        Ok(Self {
            aggregation,
            columns: Arc::clone(columns),
            canonical: OnceLock::new(),
            exec: Opaque::new(exec),
            layout: OnceLock::new(),
            schema: Arc::clone(plan.schema()),
            answer: Arc::clone(plan.schema()),
            is_counted: plan.missing_counts().is_some_and(|missing| missing.is_empty()),
            counted: OnceLock::new(),
            plan: Arc::new(plan),
            is_deep: bytes.len() > SHALLOW_BYTES,
            is_open_ended: has_open_end.get(),
        })
    }

    /// Returns a canonical encoding, which is equal only for aggregates that compute the same states from the same values.
    ///
    /// The encoding has no aliases, and identifies each column by its position in the scan. Returns `None` if the states are not
    /// deterministic.
    pub(crate) fn canonical(&self) -> Option<&[u8]> {
        self.canonical.get_or_init(|| self.plan.is_immutable().then(|| canonical(&self.aggregation, &self.columns))?).as_deref()
    }

    /// Returns a description of this aggregate's partial result columns, which is used to match it with similar aggregates.
    /// Returns `None` if the aggregate cannot be matched.
    pub(crate) fn layout(&self) -> Option<&LaidOut> {
        let lay_out = || {
            let fields = self.columns.fields();
            let has_twins = fields.iter().enumerate().any(|(at, it)| fields.find(it.name()).is_some_and(|first| first.0 != at));
            (!has_twins).then_some(())?;
            let (layout, formulas) = StateLayout::new(&self.aggregation, &self.exec, &self.columns)?;
            Some((Arc::new(layout), formulas))
        };
        let is_small = !self.is_deep && self.schema.fields().len().max(self.columns.fields().len()) <= MAX_LAYOUT_COLUMNS;
        self.layout.get_or_init(|| self.canonical().filter(|_| is_small).and_then(|_| on_deep_stack(lay_out))).as_ref()
    }

    /// Returns this aggregate with the hidden counts that subtracting deleted rows needs, or unchanged if that is impossible.
    pub(super) fn with_counts(self: Arc<Self>) -> Arc<Self> {
        let add = || {
            let mut aggregation = self.aggregation.clone();
            let mut states: Vec<_> = self.schema.fields().iter().cloned().collect();
            for sum in self.plan.missing_counts().filter(|missing| !missing.is_empty() && self.plan.is_immutable())? {
                let operands = sum.map_or_default(|at| aggregation.aggregates[at].clone());
                aggregation.aggregates.push(aggregation::Aggregate { function: "count".to_owned(), ..operands });
                states.push(Arc::new(Field::new("", DataType::Int64, false)));
            }
            aggregation.state = flightcache_datafusion::schema::write(&Schema::new(states));
            Some(Arc::new(Self { answer: Arc::clone(&self.schema), ..Self::read(&aggregation.to_bytes(), &self.columns).ok()? }))
        };
        self.counted.get_or_init(add).clone().unwrap_or(self)
    }

    /// Returns cached states with this aggregate's names and types.
    pub(crate) fn named(&self, states: &[RecordBatch]) -> Option<Vec<RecordBatch>> {
        let named = |batch: &RecordBatch| {
            let columns =
                batch.columns().iter().zip(self.schema.fields()).map(|(column, it)| unpacked(column, it.data_type()).ok());
            RecordBatch::try_new(Arc::clone(&self.schema), columns.collect::<Option<_>>()?).ok()
        };
        states.iter().map(named).collect()
    }

    /// Returns the same aggregates, also grouped by the columns `names`. `columns` must begin with this aggregate's own columns.
    pub(crate) fn with_keys<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
        columns: &Schema,
        cache: &AggregateCache,
    ) -> Option<Arc<Self>> {
        let mut aggregation = self.aggregation.clone();
        let mut states: Vec<_> = self.schema.fields().iter().cloned().collect();
        for name in names {
            let mut key = Expression::new(Kind::Column(name.clone()));
            if !aggregation.inputs.is_empty() {
                let input = Expression::new(Kind::Column(aggregation.inputs.len().to_string()));
                aggregation.inputs.push(std::mem::replace(&mut key, input));
            }
            states.insert(aggregation.groups.len(), Arc::clone(columns.fields().find(name)?.1));
            aggregation.groups.push(key);
        }
        aggregation.state = flightcache_datafusion::schema::write(&Schema::new(states));
        cache.read(&aggregation.to_bytes(), columns).ok()
    }
}

fn canonical(aggregation: &Aggregation, columns: &Schema) -> Option<Vec<u8>> {
    // Store the types of the input columns in the `state` field. Its original contents are redundant, because the rest of the
    // aggregation determines the state types.
    let types = columns.fields().iter().map(|field| Field::new("", field.data_type().clone(), true));
    let state = flightcache_datafusion::schema::write(&Schema::new(types.collect::<Vec<_>>()));
    let mut aggregation = Aggregation { state, ..aggregation.clone() };
    let mut left: Vec<&mut Expression> = aggregation.inputs.iter_mut().collect();
    // Find the expressions that refer to the scan's columns. Normally these are `aggregation.inputs`. If that list is empty,
    // they are the group keys and the aggregates' arguments and filters.
    if left.is_empty() {
        left.extend(&mut aggregation.groups);
        for aggregate in &mut aggregation.aggregates {
            left.extend(aggregate.arguments.iter_mut().chain(&mut aggregate.filter));
        }
    }
    while let Some(expression) = left.pop() {
        match expression.kind.as_mut()? {
            Kind::Column(name) => *name = columns.fields().find(name)?.0.to_string(),
            Kind::Literal(_) => {}
            Kind::And(all) | Kind::Or(all) => left.extend(&mut all.items),
            Kind::Not(operand) | Kind::IsNull(operand) | Kind::IsNotNull(operand) | Kind::Negative(operand) => left.push(operand),
            Kind::Binary(binary) => left.extend(binary.left.as_deref_mut().into_iter().chain(binary.right.as_deref_mut())),
            Kind::InList(list) => left.extend(list.expression.as_deref_mut()),
            Kind::Like(like) => left.extend(like.expression.as_deref_mut().into_iter().chain(like.pattern.as_deref_mut())),
            Kind::Cast(cast) => left.extend(cast.expression.as_deref_mut()),
            Kind::Case(case) => {
                left.extend(case.expression.as_deref_mut().into_iter().chain(case.r#else.as_deref_mut()));
                left.extend(case.whens.iter_mut().flat_map(|branch| branch.when.iter_mut().chain(&mut branch.then)));
            }
            Kind::Call(call) => left.extend(&mut call.arguments),
            Kind::Bloom(bloom) => left.extend(bloom.expression.as_deref_mut()),
        }
    }
    Some(aggregation.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the canonical bytes of `count(counted)` over two columns of `data_type`.
    fn count(names: [&str; 2], data_type: &DataType, counted: &str, alias: &str) -> Vec<u8> {
        let column = |name: &str| Expression::new(Kind::Column(name.into()));
        let function = aggregation::Aggregate { function: "count".into(), arguments: vec![column("0")], ..Default::default() };
        let state = flightcache_datafusion::schema::write(&Schema::new(vec![Field::new(alias, DataType::Int64, true)]));
        let aggregation =
            Aggregation { version: 1, inputs: vec![column(counted)], aggregates: vec![function], state, ..Default::default() };
        let columns = Arc::new(Schema::new(names.map(|name| Field::new(name, data_type.clone(), true)).to_vec()));
        Aggregate::read(&aggregation.to_bytes(), &columns).unwrap().canonical().unwrap().to_vec()
    }

    #[test]
    fn canonical_bytes_have_positions_and_types_but_no_names() {
        let first = count(["a", "b"], &DataType::Int32, "a", "n");
        assert_eq!(first, count(["x", "y"], &DataType::Int32, "x", "total"));
        assert_ne!(first, count(["b", "a"], &DataType::Int32, "a", "n"));
        assert_ne!(first, count(["a", "b"], &DataType::Int64, "a", "n"));
    }
}
