//! Decodes predicates into logical expressions, which can be planned against whichever types the columns are cached in.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use datafusion::common::{Column, ScalarValue};
use datafusion::logical_expr::expr::{BinaryExpr, Case, Cast, InList, Like, ScalarFunction, TryCast};
use datafusion::logical_expr::{Expr, Operator as Op, ScalarUDF};
use flightcache_frontend::markers::Marker;
use flightcache_piece::{KeySet, copied_bytes};
use flightcache_proto::predicate::{
    self as wire, Expression, HintKind, Keys, Kind, MAX_BYTES, MAX_DEPTH, MAX_HINTS, MAX_ITEMS, MAX_KEY_SET_BYTES, Predicate,
    Values,
};
use flightcache_proto::{Error, Result};

use super::bloom::InBloom;
use super::key_set::{self, InKeySet};
use super::write::BUILT_IN;
use super::{OPERATORS, values};

const MAX_EXPRESSIONS: usize = 100_000;

/// Decodes a predicate's exact part, ignoring its optional dynamic filters. Column names are not checked against the table
/// until the expression is planned.
pub fn read(predicate: &Predicate) -> Result<Expr> {
    Reader::new(predicate.values.as_ref())?.expr(predicate.expression.as_ref(), 0)
}

/// Decodes a predicate into its exact part (`None` if that is true for all rows) and its optional dynamic filters, in the
/// sender's order.
pub fn read_parts(predicate: &Predicate) -> Result<(Option<Expr>, Vec<Expr>)> {
    Reader::new(predicate.values.as_ref())?.parts(predicate)
}

/// Decodes an optional filter by a set of join keys. Returns `None` if it refers to keys in another process, or has an unknown
/// form.
fn read_key_set(set: &wire::KeySet, bytes_left: &mut usize) -> Result<Option<Expr>> {
    let keys = match &set.keys {
        Some(Keys::Encoded(bytes)) => {
            let keys = KeySet::from_bytes_within(bytes, *bytes_left).map_err(|e| invalid(e.message))?;
            *bytes_left = bytes_left.saturating_sub(keys.weight_bytes());
            Some(Arc::new(keys))
        }
        Some(Keys::Reference(reference)) => key_set::referred_to(reference),
        None => None,
    };
    let column = Expr::Column(Column::new_unqualified(&set.column));
    Ok(keys.map(|keys| ScalarUDF::new_from_impl(InKeySet::new(keys)).call(vec![column])))
}

/// Decodes expressions that share one set of value lists.
pub(crate) struct Reader {
    lists: Vec<ArrayRef>,
    expressions: usize,
    /// Total number of items in the lists referenced so far. A list counts each time that it is referenced.
    items: usize,
    bytes: usize,
}

fn invalid(what: impl std::fmt::Display) -> Error {
    Error::invalid(format!("predicate: {what}"))
}

impl Reader {
    pub(crate) fn new(values: Option<&Values>) -> Result<Self> {
        Ok(Self::of_lists(values.map(values::read).transpose()?.unwrap_or_default()))
    }

    pub(super) fn of_lists(lists: Vec<ArrayRef>) -> Self {
        Self { lists, expressions: 0, items: 0, bytes: 0 }
    }

    pub(super) fn parts(mut self, predicate: &Predicate) -> Result<(Option<Expr>, Vec<Expr>)> {
        let exact = self.expr(predicate.expression.as_ref(), 0)?;
        let exact = Some(exact).filter(|exact| !matches!(exact, Expr::Literal(ScalarValue::Boolean(Some(true)), _)));
        let mut hints = Vec::new();
        let mut bytes_left = MAX_KEY_SET_BYTES;
        for hint in predicate.hints.iter().take(MAX_HINTS) {
            match &hint.kind {
                Some(HintKind::Expression(expression)) => hints.push(self.expr(Some(expression), 0)?),
                Some(HintKind::KeySet(set)) => hints.extend(read_key_set(set, &mut bytes_left)?),
                None => {}
            }
        }
        Ok((exact, hints))
    }

    fn boxed(&mut self, expression: Option<&Expression>, depth: usize) -> Result<Box<Expr>> {
        self.expr(expression, depth).map(Box::new)
    }

    /// Decodes an expression that is nested `depth` levels deep.
    pub(crate) fn expr(&mut self, expression: Option<&Expression>, depth: usize) -> Result<Expr> {
        self.expressions += 1;
        if depth > MAX_DEPTH || self.expressions > MAX_EXPRESSIONS {
            return Err(invalid(format!("more than {MAX_DEPTH} levels or {MAX_EXPRESSIONS} expressions")));
        }
        let depth = depth + 1;
        let kind = expression.and_then(|expression| expression.kind.as_ref());
        Ok(match kind.ok_or_else(|| invalid("an expression of no known kind"))? {
            Kind::Column(name) => Expr::Column(Column::new_unqualified(name)),
            Kind::Literal(number) => {
                let list = self.taken(*number)?;
                if list.len() != 1 {
                    return Err(invalid(format!("value {number} is a list of {}", list.len())));
                }
                Expr::Literal(scalar(&list, 0)?, None)
            }
            Kind::And(all) => self.chain(&all.items, Op::And, depth)?,
            Kind::Or(any) => self.chain(&any.items, Op::Or, depth)?,
            Kind::Not(expression) => Expr::Not(self.boxed(Some(expression), depth)?),
            Kind::IsNull(expression) => Expr::IsNull(self.boxed(Some(expression), depth)?),
            Kind::IsNotNull(expression) => Expr::IsNotNull(self.boxed(Some(expression), depth)?),
            Kind::Negative(expression) => Expr::Negative(self.boxed(Some(expression), depth)?),
            Kind::Binary(binary) => canonical_or_binary(BinaryExpr::new(
                self.boxed(binary.left.as_deref(), depth)?,
                operator(binary.operator)?,
                self.boxed(binary.right.as_deref(), depth)?,
            )),
            Kind::InList(in_list) => {
                let expr = self.boxed(in_list.expression.as_deref(), depth)?;
                let list = self.taken(in_list.list)?;
                let items = (0..list.len()).map(|at| Ok(Expr::Literal(scalar(&list, at)?, None))).collect::<Result<_>>()?;
                Expr::InList(InList::new(expr, items, in_list.negated))
            }
            Kind::Like(like) => {
                let expr = self.boxed(like.expression.as_deref(), depth)?;
                let pattern = self.boxed(like.pattern.as_deref(), depth)?;
                Expr::Like(Like::new(like.negated, expr, pattern, None, like.case_insensitive))
            }
            Kind::Cast(cast) => {
                let expr = self.boxed(cast.expression.as_deref(), depth)?;
                let data_type = self.list(cast.r#type)?.data_type().clone();
                if cast.r#try { Expr::TryCast(TryCast::new(expr, data_type)) } else { Expr::Cast(Cast::new(expr, data_type)) }
            }
            Kind::Case(case) => {
                let expr = case.expression.as_deref().map(|expr| self.boxed(Some(expr), depth)).transpose()?;
                let mut whens = Vec::new();
                for wire::When { when, then } in &case.whens {
                    whens.push((self.boxed(when.as_ref(), depth)?, self.boxed(then.as_ref(), depth)?));
                }
                if whens.is_empty() {
                    return Err(invalid("a CASE without WHEN"));
                }
                let otherwise = case.r#else.as_deref().map(|expr| self.boxed(Some(expr), depth)).transpose()?;
                Expr::Case(Case::new(expr, whens, otherwise))
            }
            Kind::Call(call) => {
                let function =
                    BUILT_IN.get(call.function.as_str()).ok_or_else(|| invalid(format!("no function {:?}", call.function)))?;
                let arguments = call.arguments.iter().map(|argument| self.expr(Some(argument), depth)).collect::<Result<_>>()?;
                Expr::ScalarFunction(ScalarFunction::new_udf(Arc::clone(function), arguments))
            }
            Kind::Bloom(bloom) => {
                let expr = self.expr(bloom.expression.as_deref(), depth)?;
                let filter = InBloom::new(&bloom.filter).ok_or_else(|| invalid("a Bloom filter that cannot be read"))?;
                Expr::ScalarFunction(ScalarFunction::new_udf(Arc::new(ScalarUDF::new_from_impl(filter)), vec![expr]))
            }
        })
    }

    fn list(&self, number: u32) -> Result<&ArrayRef> {
        self.lists.get(number as usize).ok_or_else(|| invalid(format!("no value {number}")))
    }

    /// Returns the predicate's list of constants with the index `number`. The caller will copy the items, so each call adds
    /// their count and size to running totals, and fails if a total exceeds its limit.
    fn taken(&mut self, number: u32) -> Result<ArrayRef> {
        let list = Arc::clone(self.list(number)?);
        self.items = self.items.saturating_add(list.len());
        self.bytes = self.bytes.saturating_add(copied_bytes(&list));
        if self.items > MAX_ITEMS || self.bytes > 2 * MAX_BYTES {
            return Err(invalid(format!("it refers to more than {MAX_ITEMS} items, or {} bytes of them", 2 * MAX_BYTES)));
        }
        Ok(list)
    }

    /// Combines `items` with one operator into a balanced tree, to keep the nesting shallow.
    fn chain(&mut self, items: &[Expression], op: Op, depth: usize) -> Result<Expr> {
        let mut level = items.iter().map(|item| self.expr(Some(item), depth)).collect::<Result<Vec<_>>>()?;
        while level.len() > 1 {
            let mut pairs = level.into_iter();
            level = Vec::new();
            while let Some(left) = pairs.next() {
                level.push(match pairs.next() {
                    Some(right) => Expr::BinaryExpr(BinaryExpr::new(Box::new(left), op, Box::new(right))),
                    None => left,
                });
            }
        }
        level.pop().ok_or_else(|| invalid("a chain of operators has no operands"))
    }
}

/// Restores a [`Marker::Canonical`] from its encoding `nanvl(x, NaN) + 0`, because pruning can see through the marker. Returns
/// any other binary expression unchanged.
fn canonical_or_binary(mut binary: BinaryExpr) -> Expr {
    let is = |expr: &Expr, value: f32| {
        expr.as_literal().is_some_and(|literal| *literal == value.into() || *literal == f64::from(value).into())
    };
    if binary.op == Op::Plus
        && is(&binary.right, 0.0)
        && let Expr::ScalarFunction(call) = &mut *binary.left
        && call.name() == "nanvl"
        && matches!(&call.args[..], [_, nan] if is(nan, f32::NAN))
    {
        let mut float = call.args.swap_remove(0);
        Marker::Canonical.put(&mut float);
        return float;
    }
    Expr::BinaryExpr(binary)
}

fn scalar(list: &dyn Array, at: usize) -> Result<ScalarValue> {
    ScalarValue::try_from_array(list, at).map_err(|e| invalid(e.strip_backtrace()))
}

fn operator(operator: i32) -> Result<Op> {
    let known = OPERATORS.iter().find(|(_, known)| *known as i32 == operator);
    known.map(|(op, _)| *op).ok_or_else(|| invalid(format!("unknown operator {operator}")))
}
