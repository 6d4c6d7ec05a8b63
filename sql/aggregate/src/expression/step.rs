//! Evaluates the graph for the rows of one step. Each node is evaluated once, in the first of these ways that applies:
//!
//! 1. Arithmetic and casts run on narrow integers, if the bounds of the integers rule out an overflow.
//! 2. The node is evaluated once per distinct value, if all inputs are constants or share the same dictionary codes. Integers in
//!    a narrow range also count as a dictionary, and a costly call's single input gets a dictionary if it has few distinct values.
//!    An error here only falls through to the next way, because the failing value might not occur in any selected row.
//! 3. `CASE`, `AND`, `OR` and time functions use specialized kernels.
//! 4. `DataFusion` evaluates the node for each row.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{and_kleene, or_kleene};
use datafusion::common::{Result, internal_datafusion_err};
use datafusion::logical_expr::Operator;
use flightcache_grouping::ValueCache;
use flightcache_grouping::arrays::array_of;
use flightcache_piece::{Integers, is_integer_like};

use super::time::BucketValues;
use super::{Call, Graph, NodeId, Shortcut};
use crate::path::{Path, Paths};
use crate::vector::{Dictionary, Vector, nulls_of, repeat, with_null_appended};

/// Minimum ratio of a batch's rows to the width of an integer range at which an expression is evaluated once per integer in the
/// range, instead of once per row.
const MIN_ROWS_A_VALUE: u64 = 4;
/// Maximum number of entries of a dictionary that is built for values without one. Each new entry invalidates the cached results.
const MAX_FOUND_VALUES: usize = 1 << 10;

/// Per-node caches that the batches of a row group share.
pub(crate) struct Caches(Vec<NodeCache>);

#[derive(Default)]
struct NodeCache {
    /// The distinct values of the node's inputs, and the results for these values (`None` if the evaluation failed).
    by_value: Option<(Vec<ArrayRef>, Option<ArrayRef>)>,
    /// An array of all integers in a range, keyed by the range's bounds and by whether a NULL is appended.
    range: Option<((i64, i64, bool), ArrayRef)>,
    buckets: Option<BucketValues>,
    /// The dictionary that `search_dictionary` builds for the node.
    found: ValueCache,
    /// Whether evaluating this conditional expression's operands for all rows failed in an earlier batch. If so, `DataFusion`
    /// evaluates the whole expression instead.
    has_failed: bool,
}

impl Caches {
    pub(crate) fn new(graph: &Graph) -> Self {
        Self((0..graph.len()).map(|_| NodeCache::default()).collect())
    }
}

/// The representations of one node's values that have been computed so far in this batch.
#[derive(Clone, Default)]
struct Forms {
    vector: Option<Vector>,
    array: Option<ArrayRef>,
    integers: Option<Arc<Integers>>,
    dictionary: Option<Dictionary>,
    is_true: Option<BooleanBuffer>,
}

pub(crate) struct Step<'a> {
    pub(crate) graph: &'a Graph,
    /// Number of rows in the batch, which is at least one.
    pub(crate) rows: usize,
    pub(crate) paths: &'a mut Paths,
    forms: Vec<Forms>,
    caches: &'a mut Caches,
}

impl<'a> Step<'a> {
    pub(crate) fn new(
        graph: &'a Graph,
        rows: usize,
        columns: Vec<Option<Vector>>,
        caches: &'a mut Caches,
        paths: &'a mut Paths,
    ) -> Self {
        let mut forms: Vec<Forms> = columns.into_iter().map(|vector| Forms { vector, ..Forms::default() }).collect();
        forms.resize(graph.len(), Forms::default());
        Self { graph, rows, paths, forms, caches }
    }

    pub(crate) fn vector(&mut self, node: NodeId) -> Result<Vector> {
        if let Some(vector) = &self.forms[node].vector {
            return Ok(vector.clone());
        }
        let vector = self.evaluate(node)?;
        Ok(self.forms[node].vector.insert(vector).clone())
    }

    pub(crate) fn array(&mut self, node: NodeId) -> Result<ArrayRef> {
        if let Some(array) = &self.forms[node].array {
            return Ok(Arc::clone(array));
        }
        let array = self.vector(node)?.to_array(self.rows, self.graph.data_type(node))?;
        Ok(Arc::clone(self.forms[node].array.insert(array)))
    }

    /// Returns the node's values as narrow integers, or `None` if they cannot be represented that way.
    pub(crate) fn integers(&mut self, node: NodeId) -> Result<Option<Arc<Integers>>> {
        if self.forms[node].integers.is_none() {
            self.forms[node].integers = self.vector(node)?.to_integers(self.rows, self.graph.data_type(node));
        }
        Ok(self.forms[node].integers.clone())
    }

    pub(crate) fn is_true(&mut self, node: NodeId) -> Result<BooleanBuffer> {
        if let Some(is_true) = &self.forms[node].is_true {
            return Ok(is_true.clone());
        }
        let is_true = self.vector(node)?.is_true(self.rows);
        Ok(self.forms[node].is_true.insert(is_true).clone())
    }

    /// Evaluates a call only for the `selected` rows. The result is NULL in all other rows.
    pub(crate) fn evaluate_selected(&mut self, call: &Call, selected: BooleanBuffer) -> Result<ArrayRef> {
        let batch = call.batch(self.arrays(call)?, self.rows)?;
        call.faster.evaluate_selection(&batch, &BooleanArray::new(selected, None))?.into_array_of_size(self.rows)
    }

    fn arrays(&mut self, call: &Call) -> Result<Vec<ArrayRef>> {
        call.inputs.iter().map(|&input| self.array(input)).collect()
    }

    fn evaluate(&mut self, id: NodeId) -> Result<Vector> {
        let node = &self.graph.nodes[id];
        let call = node.call.as_ref().ok_or_else(|| internal_datafusion_err!("column {id} was not read"))?;
        if let Some(vector) = self.shortcut(id, call, &node.shortcut)? {
            return Ok(vector);
        }
        self.paths.insert(Path::ByRow);
        Ok(Vector::Array(call.evaluate(self.arrays(call)?, self.rows)?))
    }

    fn shortcut(&mut self, id: NodeId, call: &Call, shortcut: &Shortcut) -> Result<Option<Vector>> {
        let narrow = match shortcut {
            Shortcut::Volatile => return Ok(None),
            Shortcut::Field(position) => match self.vector(call.inputs[0])? {
                // A non-nullable field holds an arbitrary value where its struct is NULL, so it can be used directly only if the
                // struct has no NULLs.
                Vector::Struct(array, fields)
                    if array.null_count() == 0 || array.as_struct().fields()[*position].is_nullable() =>
                {
                    return Ok(fields.get(*position).cloned());
                }
                _ => None,
            },
            Shortcut::Guard(inner) if !self.caches.0[id].has_failed => {
                if let Ok(vector) = self.vector(*inner) {
                    return Ok(Some(vector));
                }
                self.caches.0[id].has_failed = true;
                None
            }
            // Keep dictionary-encoded inputs encoded, because their codes are cheap to group by.
            Shortcut::Arithmetic(_) | Shortcut::Rescale(_) if self.has_only_coded_inputs(call)? => None,
            Shortcut::Arithmetic(arithmetic) => arithmetic.evaluate(self)?,
            Shortcut::Rescale(rescale) => rescale.evaluate(self)?,
            Shortcut::ToFloat(cast) if let Some(floats) = cast.evaluate(self)? => {
                self.paths.insert(Path::NarrowArithmetic);
                return Ok(Some(Vector::Array(floats)));
            }
            _ => None,
        };
        if let Some(integers) = narrow {
            self.paths.insert(Path::NarrowArithmetic);
            return Ok(Some(Vector::Integers(integers)));
        }
        if call.is_costly
            && !matches!(shortcut, Shortcut::Time(_))
            && let [input] = call.inputs[..]
        {
            self.search_dictionary(input)?;
        }
        if let Some(vector) = self.by_value(id, call)? {
            return Ok(Some(vector));
        }
        match shortcut {
            Shortcut::Case(case) => case.evaluate(self, id),
            Shortcut::Logic(operator, left, right) => {
                let kernel = if *operator == Operator::And { and_kleene } else { or_kleene };
                Ok(Some(Vector::Array(Arc::new(kernel(self.array(*left)?.as_boolean(), self.array(*right)?.as_boolean())?))))
            }
            Shortcut::Time(buckets) => {
                let Some(times) = self.integers(call.inputs[0])? else { return Ok(None) };
                let vector = buckets.evaluate(call, &times, &mut self.caches.0[id].buckets);
                if vector.is_some() {
                    self.paths.insert(Path::ByTimeBucket);
                }
                Ok(vector)
            }
            _ => Ok(None),
        }
    }

    fn has_only_coded_inputs(&mut self, call: &Call) -> Result<bool> {
        let mut dictionaries = 0;
        for &input in &call.inputs {
            match self.vector(input)? {
                Vector::Constant(_) => {}
                Vector::Dictionary(_) => dictionaries += 1,
                _ => return Ok(false),
            }
        }
        Ok(dictionaries <= 1)
    }

    fn by_value(&mut self, id: NodeId, call: &Call) -> Result<Option<Vector>> {
        let mut shared: Option<Dictionary> = None;
        let mut inputs = Vec::with_capacity(call.inputs.len());
        for &input in &call.inputs {
            if let Vector::Constant(value) = self.vector(input)? {
                inputs.push(value);
                continue;
            }
            let Some(dictionary) = self.dictionary(input)? else { return Ok(None) };
            if shared.as_ref().is_some_and(|shared| !Arc::ptr_eq(&shared.codes, &dictionary.codes)) {
                return Ok(None);
            }
            inputs.push(Arc::clone(&dictionary.values));
            shared = Some(dictionary);
        }
        let len = shared.as_ref().map_or(1, |shared| shared.values.len());
        let evaluate = |inputs: &[ArrayRef]| {
            let widened = |input: &ArrayRef| if input.len() == len { Ok(Arc::clone(input)) } else { repeat(input, len) };
            call.evaluate(inputs.iter().map(widened).collect::<Result<_>>()?, len)
        };
        let Some(values) = self.cached(id, inputs, evaluate) else { return Ok(None) };
        Ok(Some(match shared {
            Some(Dictionary { codes, .. }) => {
                self.paths.insert(Path::ByValue);
                Vector::Dictionary(Dictionary { codes, values })
            }
            None => Vector::Constant(values),
        }))
    }

    /// Returns `compute(inputs)`, or `None` if it fails. The outcome is cached for the node until `inputs` are different arrays,
    /// compared by pointer.
    pub(super) fn cached(
        &mut self,
        id: NodeId,
        inputs: Vec<ArrayRef>,
        compute: impl FnOnce(&[ArrayRef]) -> Result<ArrayRef>,
    ) -> Option<ArrayRef> {
        let cache = &mut self.caches.0[id].by_value;
        cache.take_if(|(last, _)| last.len() != inputs.len() || !last.iter().zip(&inputs).all(|(a, b)| Arc::ptr_eq(a, b)));
        let (_, result) = cache.get_or_insert_with(|| {
            let result = compute(&inputs).ok();
            (inputs, result)
        });
        result.clone()
    }

    /// Returns the node's values as a dictionary. If needed, it scans the rows for a narrow range or for a few distinct values.
    pub(crate) fn search_dictionary(&mut self, node: NodeId) -> Result<Option<Dictionary>> {
        let data_type = self.graph.data_type(node);
        if matches!(self.vector(node)?, Vector::Array(_)) {
            self.integers(node)?;
        }
        let is_supported = (data_type.is_string() || is_integer_like(data_type)) && ValueCache::supports(data_type);
        if self.dictionary(node)?.is_none() && is_supported && !matches!(self.vector(node)?, Vector::Constant(_)) {
            let array = self.array(node)?;
            if array.data_type() == data_type {
                let found = self.caches.0[node].found.dictionary(&array, MAX_FOUND_VALUES)?;
                self.forms[node].dictionary = found.map(|(codes, values)| Dictionary::of_codes(codes, values));
            }
        }
        Ok(self.forms[node].dictionary.clone())
    }

    /// Returns the node's values as a dictionary if they already are one, or are known to be integers in a narrow range.
    fn dictionary(&mut self, node: NodeId) -> Result<Option<Dictionary>> {
        if let Some(dictionary) = &self.forms[node].dictionary {
            return Ok(Some(dictionary.clone()));
        }
        let data_type = self.graph.data_type(node);
        let integers = match self.vector(node)? {
            Vector::Dictionary(dictionary) => return Ok(Some(self.forms[node].dictionary.insert(dictionary).clone())),
            Vector::Integers(integers) => Some(integers),
            Vector::Array(_) => self.forms[node].integers.clone(),
            _ => None,
        };
        let Some(integers) = integers.filter(|integers| integers.span() < self.rows as u64 / MIN_ROWS_A_VALUE) else {
            return Ok(None);
        };
        let has_nulls = nulls_of(&integers).is_some();
        let bounds = (integers.base, integers.max, has_nulls);
        let values = match &mut self.caches.0[node].range {
            Some((last, values)) if *last == bounds => Arc::clone(values),
            cache => {
                // Give up if the range does not fit `data_type`. That can happen because the bounds may be wider than the
                // actual values.
                let Ok(values) = array_of(integers.base..=integers.max, None, data_type) else { return Ok(None) };
                let values = if has_nulls { with_null_appended(&values)? } else { values };
                Arc::clone(&cache.insert((bounds, values)).1)
            }
        };
        Ok(Some(self.forms[node].dictionary.insert(Dictionary::new(integers, values)).clone()))
    }
}
