//! Evaluates the graph for the rows of one step. Each node is evaluated once, in the first of these ways that applies:
//!
//! 1. Arithmetic and casts on narrow integers, if their bounds rule out an overflow.
//! 2. Once for each distinct value, if all inputs are constants or follow from the same codes. A narrow range of integers is a dictionary too.
//!    A value that fails may be one that no selected row has, so a failure only leads to the next way.
//! 3. `CASE`, `AND`, `OR` and functions of time, by kernels of their own.
//! 4. By `DataFusion`, for each row.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{and_kleene, or_kleene};
use arrow::datatypes::DataType;
use datafusion::common::{Result, internal_datafusion_err};
use datafusion::logical_expr::Operator;
use flightcache_piece::Integers;

use super::strings::StringDictionary;
use super::time::BucketValues;
use super::{Call, Graph, NodeId, Shortcut};
use crate::path::{Path, Paths};
use crate::vector::{Dictionary, Vector, array_of, nulls_of, repeat, with_null_appended};

/// A range of integers is evaluated as a dictionary if a step has at least so many rows for each.
const MIN_ROWS_A_VALUE: u64 = 4;

/// What the steps of a row group share, by node.
pub(crate) struct Caches(Vec<NodeCache>);

#[derive(Default)]
struct NodeCache {
    /// The distinct values of the inputs, and the results for them; `None` if that failed.
    by_value: Option<(Vec<ArrayRef>, Option<ArrayRef>)>,
    /// All integers between two bounds, and whether a NULL follows them.
    range: Option<((i64, i64, bool), ArrayRef)>,
    buckets: Option<BucketValues>,
    strings: Option<StringDictionary>,
    /// The node below this guard has failed before.
    has_failed: bool,
}

impl Caches {
    pub(crate) fn new(graph: &Graph) -> Self {
        Self((0..graph.len()).map(|_| NodeCache::default()).collect())
    }
}

/// The forms of one node's values that were asked for so far.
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
    /// At least one.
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

    /// `None` if the values are not narrow integers.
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

    /// Evaluates a call for some rows only. The others are NULL.
    pub(crate) fn evaluate_selected(&mut self, call: &Call, selected: BooleanBuffer) -> Result<ArrayRef> {
        let batch = call.batch(self.arrays(call)?, self.rows)?;
        call.expr.evaluate_selection(&batch, &BooleanArray::new(selected, None))?.into_array_of_size(self.rows)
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
                // A required field has some value where its struct is NULL.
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
            // Codes are worth keeping: they make cheap keys.
            Shortcut::Arithmetic(_) | Shortcut::Rescale(_) if self.has_only_coded_inputs(call)? => None,
            Shortcut::Arithmetic(arithmetic) => arithmetic.evaluate(self)?,
            Shortcut::Rescale(rescale) => rescale.evaluate(self)?,
            _ => None,
        };
        if let Some(integers) = narrow {
            self.paths.insert(Path::NarrowArithmetic);
            return Ok(Some(Vector::Integers(integers)));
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

    /// What a node makes of some arrays, which is computed again only when they are other arrays. `None` if that fails.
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

    /// The values of a node as a dictionary, if they are one, or are integers of a narrow range, or few strings.
    pub(crate) fn dictionary(&mut self, node: NodeId) -> Result<Option<Dictionary>> {
        if let Some(dictionary) = &self.forms[node].dictionary {
            return Ok(Some(dictionary.clone()));
        }
        let data_type = self.graph.data_type(node);
        let integers = match self.vector(node)? {
            Vector::Dictionary(dictionary) => return Ok(Some(dictionary)),
            Vector::Integers(integers) => Some(integers),
            Vector::Array(array) if StringDictionary::takes(data_type) && array.data_type() == data_type => {
                let strings = self.caches.0[node].strings.get_or_insert_with(|| StringDictionary::new(data_type));
                self.forms[node].dictionary = strings.encode(&array)?;
                return Ok(self.forms[node].dictionary.clone());
            }
            // Calendar functions are dear enough to pay for a pass over the values.
            Vector::Array(_) if *data_type == DataType::Date32 => self.integers(node)?,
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
                // Loose bounds may lie outside the type.
                let Ok(values) = array_of(integers.base..=integers.max, None, data_type) else { return Ok(None) };
                let values = if has_nulls { with_null_appended(&values)? } else { values };
                Arc::clone(&cache.insert((bounds, values)).1)
            }
        };
        Ok(Some(self.forms[node].dictionary.insert(Dictionary::new(integers, values)).clone()))
    }
}
