//! Encodes physical expressions as predicates. An exact filter is encoded exactly or not at all. A dynamic filter may be widened
//! to a condition that keeps more rows.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use arrow::array::{Array, ArrayRef, new_empty_array};
use arrow::datatypes::{DataType, Schema};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{Operator as Op, ScalarUDF};
use datafusion::physical_expr::expressions::{
    BinaryExpr, CaseExpr, CastExpr, Column, DynamicFilterPhysicalExpr, InListExpr, IsNotNullExpr, IsNullExpr, LikeExpr, Literal,
    NegativeExpr, NotExpr, TryCastExpr,
};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_frontend::markers::Marker;
use flightcache_grouping::arrays::scalars_to_array;
use flightcache_proto::predicate::{
    Binary, Bloom, CHECKED_FUNCTIONS, CHECKED_VERSION, Call, Case, Cast, Expression, Expressions, FIELDS_VERSION, FIRST_VERSION,
    FUNCTIONS, HINTS_VERSION, Hint, InList, Kind, LATER_FUNCTIONS, Like, MAX_BYTES, MAX_DEPTH, MAX_ITEMS, Operator, Predicate,
    Values, When,
};

use super::{InBloom, OPERATORS, TypedPredicate, bloom, values};
use crate::expressions::amended::{self, built_in};
use crate::expressions::checked::{self, Operation};
use crate::expressions::fields::{CALLS_VERSION, access_of, guards_a_cast, name_of_call};
use crate::expressions::monotone::implied_ranges;
use crate::expressions::{calendar, castable};

/// Length above which an `IN` list is sent as a Bloom filter, where a wider filter is acceptable. The filter takes at most an
/// eighth of the bytes of 64-bit integers.
const LONG_LIST: usize = 1_024;

/// The functions a predicate may call: `DataFusion`'s, and checked arithmetic.
pub(super) static BUILT_IN: LazyLock<HashMap<&'static str, Arc<ScalarUDF>>> = LazyLock::new(|| {
    let mut known = vec![calendar::date_bin(), calendar::date_trunc(), amended::log()];
    known.extend(amended::functions_of_scans());
    known.extend(datafusion::functions::all_default_functions());
    known.extend(Operation::ALL.map(Operation::function));
    known.push(castable::function());
    let names = FUNCTIONS.iter().chain(&LATER_FUNCTIONS).chain(&CHECKED_FUNCTIONS).chain(&[castable::NAME]);
    names.filter_map(|name| Some((*name, Arc::clone(known.iter().find(|known| known.name() == *name)?)))).collect()
});

/// Encodes the conjunction of filters as a predicate of [`FIRST_VERSION`].
///
/// Every `exact` filter must be encodable. The `dynamic` filters contribute their current values, as far as these can be encoded.
/// Returns `None` if the exact filters cannot be encoded together, and `Some(None)` if there is nothing to send.
#[allow(clippy::option_option)]
pub fn write<'a>(
    exact: impl IntoIterator<Item = &'a Arc<dyn PhysicalExpr>> + Clone,
    dynamic: impl IntoIterator<Item = &'a Arc<dyn PhysicalExpr>>,
    table: &Schema,
) -> Option<Option<Predicate>> {
    Some(write_for(FIRST_VERSION, exact, dynamic, table)?.map(|typed| typed.encode()))
}

/// Like [`write()`], but may use all functions that a server of version `server_version` supports.
#[allow(clippy::option_option)]
pub(crate) fn write_for<'a>(
    server_version: u32,
    exact: impl IntoIterator<Item = &'a Arc<dyn PhysicalExpr>> + Clone,
    dynamic: impl IntoIterator<Item = &'a Arc<dyn PhysicalExpr>>,
    table: &Schema,
) -> Option<Option<TypedPredicate>> {
    let mut writer = Writer::for_server(table, server_version);
    let conjuncts = writer.conjuncts(exact.clone(), dynamic)?;
    // If the predicate is too long with the dynamic filters, try again without them.
    writer.predicate(conjuncts, Vec::new()).or_else(|| {
        let mut writer = Writer::for_server(table, server_version);
        let conjuncts = writer.conjuncts(exact, [])?;
        writer.predicate(conjuncts, Vec::new())
    })
}

/// Encodes expressions over a table's columns. The expressions share one set of value lists.
pub(crate) struct Writer<'a> {
    /// Whether the reader runs this release, and so has the functions that are never sent to others.
    pub(crate) is_of_same_release: bool,
    table: &'a Schema,
    lists: Vec<ArrayRef>,
    server_version: u32,
    /// The predicate version that a reader needs for the expressions written so far.
    version: u32,
}

fn all_of(mut items: Vec<Expression>) -> Expression {
    match items.len() {
        1 => items.remove(0),
        _ => Expression::new(Kind::And(Expressions { items })),
    }
}

fn one_of(mut items: Vec<Expression>) -> Expression {
    match items.len() {
        1 => items.remove(0),
        _ => Expression::new(Kind::Or(Expressions { items })),
    }
}

/// Appends the operands of a chain of the operator `op` to `into`.
fn operands<'a>(expr: &'a Arc<dyn PhysicalExpr>, op: Op, into: &mut Vec<&'a Arc<dyn PhysicalExpr>>) {
    match expr.downcast_ref::<BinaryExpr>() {
        Some(binary) if *binary.op() == op => {
            operands(binary.left(), op, into);
            operands(binary.right(), op, into);
        }
        _ => into.push(expr),
    }
}

impl<'a> Writer<'a> {
    /// Creates a writer that uses only the functions that a server of version `server_version` supports.
    pub(crate) fn for_server(table: &'a Schema, server_version: u32) -> Self {
        Self {
            table,
            lists: Vec::new(),
            server_version,
            is_of_same_release: server_version >= CALLS_VERSION,
            version: FIRST_VERSION,
        }
    }

    /// Returns the predicate version that a reader needs for the expressions written so far.
    pub(crate) fn version(&self) -> u32 {
        self.version
    }

    /// Encodes all `exact` expressions, and as much of the `wider` expressions as possible. Returns `None` if an exact expression
    /// cannot be encoded.
    pub(super) fn conjuncts<'e>(
        &mut self,
        exact: impl IntoIterator<Item = &'e Arc<dyn PhysicalExpr>>,
        wider: impl IntoIterator<Item = &'e Arc<dyn PhysicalExpr>>,
    ) -> Option<Vec<Expression>> {
        let mut all = exact.into_iter().map(|expr| self.exact(expr, 0)).collect::<Option<Vec<_>>>()?;
        all.extend(wider.into_iter().filter_map(|expr| self.try_wider(expr)));
        Some(all)
    }

    /// Encodes `expr`, or a weaker condition that keeps every row that `expr` keeps. If neither can be encoded, returns `None`
    /// and discards any constants that the attempt has recorded.
    pub(super) fn try_wider(&mut self, expr: &Arc<dyn PhysicalExpr>) -> Option<Expression> {
        let before = self.lists.len();
        let expression = self.wider(expr, 0);
        if expression.is_none() {
            self.lists.truncate(before);
        }
        expression
    }

    /// Builds the predicate from encoded conjuncts and optional dynamic filters. Returns `None` if it is too long, and
    /// `Some(None)` if it would be empty.
    #[allow(clippy::option_option)]
    pub(super) fn predicate(mut self, mut conjuncts: Vec<Expression>, hints: Vec<Hint>) -> Option<Option<TypedPredicate>> {
        if conjuncts.is_empty() {
            if hints.is_empty() {
                return Some(None);
            }
            // Add a constant `true`, because a version 1 reader ignores the optional filters and requires a main expression.
            conjuncts.push(self.literal(&ScalarValue::Boolean(Some(true)))?);
        }
        let message = Predicate { version: self.version, expression: Some(all_of(conjuncts)), values: None, hints };
        let typed = TypedPredicate { message, lists: self.lists()? };
        // Another node would reject a longer predicate.
        let fits = typed.estimated_bytes() <= MAX_BYTES / 2 || typed.encode().to_bytes().len() <= MAX_BYTES;
        fits.then_some(Some(typed))
    }

    /// Returns this writer with a new schema, against which later expressions are resolved.
    pub(crate) fn over(self, table: &Schema) -> Writer<'_> {
        Writer {
            table,
            lists: self.lists,
            is_of_same_release: self.is_of_same_release,
            server_version: self.server_version,
            version: self.version,
        }
    }

    /// Encodes the values of the expressions written so far. Returns `None` if they cannot be encoded or are too many, and
    /// `Some(None)` if there are none.
    #[allow(clippy::option_option)]
    pub(crate) fn values(self) -> Option<Option<Values>> {
        if self.lists.is_empty() { Some(None) } else { values::write(self.lists()?).map(Some) }
    }

    fn lists(self) -> Option<Vec<ArrayRef>> {
        (self.lists.iter().map(Array::len).sum::<usize>() <= MAX_ITEMS).then_some(self.lists)
    }

    fn value(&mut self, list: ArrayRef) -> u32 {
        self.lists.push(list);
        (self.lists.len() - 1) as u32
    }

    fn literal(&mut self, value: &ScalarValue) -> Option<Expression> {
        let list = plain(value).to_array().ok()?;
        values::is_sendable(list.data_type()).then(|| Expression::new(Kind::Literal(self.value(list))))
    }

    /// Encodes an expression with the same values as `expr`. The types are also the same, apart from dictionary encoding.
    pub(crate) fn exact(&mut self, expr: &Arc<dyn PhysicalExpr>, depth: usize) -> Option<Expression> {
        if depth >= MAX_DEPTH || depth == 0 && guards_a_cast(expr, self.table.fields()) {
            return None;
        }
        let deeper = depth + 1;
        if let Some(column) = expr.downcast_ref::<Column>() {
            let field = self.table.fields().get(column.index())?;
            return Some(Expression::new(Kind::Column(field.name().clone())));
        }
        if self.server_version >= FIELDS_VERSION
            && let Some(path) = access_of(expr, self.table.fields())
        {
            return Some(Expression::new(Kind::Column(path.name(self.table.fields())?)));
        }
        if let Some(name) = (self.server_version >= CALLS_VERSION).then(|| name_of_call(expr, self.table.fields())).flatten() {
            return Some(Expression::new(Kind::Column(name)));
        }
        if let Some(literal) = expr.downcast_ref::<Literal>() {
            return self.literal(literal.value());
        }
        if let Some(binary) = expr.downcast_ref::<BinaryExpr>() {
            return self.binary(expr, binary, deeper);
        }
        match Marker::of_physical(expr) {
            Some((Marker::Opaque, operand)) => return self.exact(operand, depth),
            Some((Marker::Canonical, operand)) => return self.canonical(operand, &expr.data_type(self.table).ok()?, deeper),
            _ => {}
        }
        let kind = if let Some(not) = expr.downcast_ref::<NotExpr>() {
            Kind::Not(Box::new(self.exact(not.arg(), deeper)?))
        } else if let Some(is_null) = expr.downcast_ref::<IsNullExpr>() {
            Kind::IsNull(Box::new(self.exact(is_null.arg(), deeper)?))
        } else if let Some(is_not_null) = expr.downcast_ref::<IsNotNullExpr>() {
            Kind::IsNotNull(Box::new(self.exact(is_not_null.arg(), deeper)?))
        } else if let Some(negative) = expr.downcast_ref::<NegativeExpr>() {
            Kind::Negative(Box::new(self.exact(negative.arg(), deeper)?))
        } else if let Some(list) = expr.downcast_ref::<InListExpr>() {
            let expression = Some(Box::new(self.exact(list.expr(), deeper)?));
            let items = items(list)?;
            let list_number = self.value(items);
            Kind::InList(Box::new(InList { expression, list: list_number, negated: list.negated() }))
        } else if let Some(like) = expr.downcast_ref::<LikeExpr>() {
            let expression = Some(Box::new(self.exact(like.expr(), deeper)?));
            let pattern = Some(Box::new(self.exact(like.pattern(), deeper)?));
            let (negated, case_insensitive) = (like.negated(), like.case_insensitive());
            Kind::Like(Box::new(Like { expression, pattern, negated, case_insensitive }))
        } else if let Some(cast) = expr.downcast_ref::<CastExpr>() {
            let is_plain = !cast.cast_options().safe && !cast.has_explicit_metadata();
            Kind::Cast(Box::new(self.cast(cast.expr(), cast.cast_type(), false, deeper).filter(|_| is_plain)?))
        } else if let Some(cast) = expr.downcast_ref::<TryCastExpr>() {
            Kind::Cast(Box::new(self.cast(cast.expr(), cast.cast_type(), true, deeper)?))
        } else if let Some(case) = expr.downcast_ref::<CaseExpr>() {
            Kind::Case(Box::new(self.case(case, deeper)?))
        } else if let Some(call) = expr.downcast_ref::<ScalarFunctionExpr>().filter(|call| call.name() == "cast_in_zone") {
            self.cast_in_zone(call, deeper)?
        } else {
            let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
            // A user-defined function may have the name of a built-in, so compare the functions too.
            BUILT_IN
                .get(call.fun().name())
                .filter(|known| built_in(known) == built_in(call.fun()) && !amended::differs_in_scans(call))?;
            (call.name() != castable::NAME || self.is_of_same_release).then_some(())?;
            for (functions, version) in [(&LATER_FUNCTIONS[..], HINTS_VERSION), (&CHECKED_FUNCTIONS[..], CHECKED_VERSION)] {
                if functions.contains(&call.fun().name()) {
                    if self.server_version < version {
                        return None;
                    }
                    self.version = self.version.max(version);
                }
            }
            let arguments = call.args().iter().map(|argument| self.exact(argument, deeper)).collect::<Option<_>>()?;
            Kind::Call(Call { function: call.fun().name().to_owned(), arguments })
        };
        Some(Expression::new(kind))
    }

    /// Encodes [`Marker::Canonical`] as `nanvl(float, NaN) + 0`, which the first predicate version supports.
    fn canonical(&mut self, float: &Arc<dyn PhysicalExpr>, of: &DataType, depth: usize) -> Option<Expression> {
        let (nan, zero) = match of {
            DataType::Float32 => (f32::NAN.into(), 0_f32.into()),
            DataType::Float64 => (f64::NAN.into(), 0_f64.into()),
            _ => return None,
        };
        let arguments = vec![self.exact(float, depth + 1)?, self.literal(&nan)?];
        let left = Some(Box::new(Expression::new(Kind::Call(Call { function: "nanvl".to_owned(), arguments }))));
        let right = Some(Box::new(self.literal(&zero)?));
        Some(Expression::new(Kind::Binary(Box::new(Binary { operator: Operator::Plus.into(), left, right }))))
    }

    fn binary(&mut self, expr: &Arc<dyn PhysicalExpr>, binary: &BinaryExpr, depth: usize) -> Option<Expression> {
        let operator = match binary.op() {
            op @ (Op::And | Op::Or) => {
                let mut chain = Vec::new();
                operands(expr, *op, &mut chain);
                let items = chain.into_iter().map(|item| self.exact(item, depth)).collect::<Option<Vec<_>>>()?;
                return Some(if *op == Op::And { all_of(items) } else { one_of(items) });
            }
            op => OPERATORS.iter().find(|(known, _)| known == op)?.1,
        };
        let left = Some(Box::new(self.exact(binary.left(), depth)?));
        let right = Some(Box::new(self.exact(binary.right(), depth)?));
        Some(Expression::new(Kind::Binary(Box::new(Binary { operator: operator.into(), left, right }))))
    }

    fn cast(&mut self, expr: &Arc<dyn PhysicalExpr>, data_type: &DataType, is_try: bool, depth: usize) -> Option<Cast> {
        let expression = Some(Box::new(self.exact(expr, depth)?));
        // Dictionary encoding does not affect a predicate's result, so cast to the value type.
        let data_type = match data_type {
            DataType::Dictionary(_, values) => values,
            data_type => data_type,
        };
        if !values::is_sendable(data_type) {
            return None;
        }
        Some(Cast { expression, r#type: self.value(new_empty_array(data_type)), r#try: is_try })
    }

    /// Encodes the usual forms of `AT TIME ZONE` with Arrow's casts: an instant's local time in any zone, and the instant of a time
    /// at a fixed offset. Arrow would fail for a local time that daylight saving skips or repeats.
    fn cast_in_zone(&mut self, call: &ScalarFunctionExpr, depth: usize) -> Option<Kind> {
        let [time, _, zone, is_try] = call.args() else { return None };
        let zone = zone.downcast_ref::<Literal>()?.value().try_as_str()??;
        let is_strict = *is_try.downcast_ref::<Literal>()?.value() == ScalarValue::Boolean(Some(false));
        let to = call.return_type();
        let (DataType::Timestamp(given, own), DataType::Timestamp(unit, label)) = (time.data_type(self.table).ok()?, to) else {
            return None;
        };
        match (own, label) {
            _ if !is_strict || given > *unit => None,
            (None, Some(_)) if zone == "UTC" || zone.starts_with(['+', '-']) && zone.contains(':') => {
                let in_zone = self.cast(time, &DataType::Timestamp(*unit, Some(zone.into())), false, depth + 1)?;
                let expression = Some(Box::new(Expression::new(Kind::Cast(Box::new(in_zone)))));
                Some(Kind::Cast(Box::new(Cast { expression, r#type: self.value(new_empty_array(to)), r#try: false })))
            }
            (Some(_), None) if self.server_version >= HINTS_VERSION => {
                self.version = self.version.max(HINTS_VERSION);
                let in_zone = self.cast(time, &DataType::Timestamp(*unit, Some(zone.into())), false, depth + 1)?;
                let arguments = vec![Expression::new(Kind::Cast(Box::new(in_zone)))];
                Some(Kind::Call(Call { function: "to_local_time".to_owned(), arguments }))
            }
            _ => None,
        }
    }

    fn case(&mut self, case: &CaseExpr, depth: usize) -> Option<Case> {
        let mut boxed = |expr: &Arc<dyn PhysicalExpr>| self.exact(expr, depth).map(Box::new);
        let expression = match case.expr() {
            Some(expr) => Some(boxed(expr)?),
            None => None,
        };
        let r#else = match case.else_expr() {
            Some(expr) => Some(boxed(expr)?),
            None => None,
        };
        let mut whens = Vec::new();
        for (when, then) in case.when_then_expr() {
            whens.push(When { when: self.exact(when, depth), then: self.exact(then, depth) });
        }
        whens.iter().all(|when| when.when.is_some() && when.then.is_some()).then_some(Case { expression, whens, r#else })
    }

    /// Encodes a condition that is true at least where `expr` is.
    fn wider(&mut self, expr: &Arc<dyn PhysicalExpr>, depth: usize) -> Option<Expression> {
        if depth >= MAX_DEPTH {
            return None;
        }
        let deeper = depth + 1;
        if let Some(dynamic) = expr.downcast_ref::<DynamicFilterPhysicalExpr>() {
            return self.wider(&dynamic.current().ok()?, depth);
        }
        if let Some(binary) = expr.downcast_ref::<BinaryExpr>() {
            let mut chain = Vec::new();
            operands(expr, *binary.op(), &mut chain);
            match binary.op() {
                Op::And => {
                    let said: Vec<_> = chain.into_iter().filter_map(|item| self.wider(item, deeper)).collect();
                    return (!said.is_empty()).then(|| all_of(said));
                }
                Op::Or => return Some(one_of(chain.into_iter().map(|item| self.wider(item, deeper)).collect::<Option<_>>()?)),
                _ => {}
            }
        }
        // The expression might fail for a row that the plan would remove first, so send only the ranges that it implies.
        if checked::may_fail(expr) && !expr.is::<CaseExpr>() {
            return self.exact(&implied_ranges(expr, self.table)?, depth);
        }
        if let Some(list) = expr.downcast_ref::<InListExpr>()
            && !list.negated()
            && list.len() > LONG_LIST
            && let Some(filter) = items(list).and_then(|items| bloom::write(&items))
        {
            let expression = Some(Box::new(self.exact(list.expr(), deeper)?));
            return Some(Expression::new(Kind::Bloom(Box::new(Bloom { expression, filter }))));
        }
        if let Some(call) = expr.downcast_ref::<ScalarFunctionExpr>()
            && let Some(bloom) = call.fun().inner().downcast_ref::<InBloom>()
        {
            let expression = Some(Box::new(self.exact(call.args().first()?, deeper)?));
            return Some(Expression::new(Kind::Bloom(Box::new(Bloom { expression, filter: bloom.bytes().to_vec() }))));
        }
        if let Some(literal) = expr.downcast_ref::<Literal>() {
            return match literal.value() {
                // A constant `true` filters nothing.
                ScalarValue::Boolean(Some(true)) => None,
                value => self.literal(value),
            };
        }
        // A partitioned join's filter is a `CASE` on the row's partition, which cannot be encoded. Accept a row that passes any
        // branch.
        if let Some(case) = expr.downcast_ref::<CaseExpr>() {
            let outcomes = case.when_then_expr().iter().map(|(_, then)| then).chain(case.else_expr());
            let mut said = Vec::new();
            for outcome in outcomes {
                match outcome.downcast_ref::<Literal>().map(Literal::value) {
                    Some(ScalarValue::Boolean(Some(false) | None) | ScalarValue::Null) => {}
                    _ => said.push(self.wider(outcome, deeper)?),
                }
            }
            return (!said.is_empty()).then(|| one_of(said));
        }
        self.exact(expr, depth).or_else(|| self.exact(&implied_ranges(expr, self.table)?, depth))
    }
}

/// Returns the value inside a dictionary scalar, and any other scalar unchanged.
fn plain(value: &ScalarValue) -> &ScalarValue {
    match value {
        ScalarValue::Dictionary(_, value) => plain(value),
        value => value,
    }
}

/// Returns the items of an `IN` list as an array, if they are all constants.
pub(super) fn items(list: &InListExpr) -> Option<ArrayRef> {
    let values = list.list().iter().map(constant).collect::<Option<Vec<_>>>()?;
    if values.is_empty() {
        return None;
    }
    let items = scalars_to_array(values).ok()?;
    values::is_sendable(items.data_type()).then_some(items)
}

/// Returns the value of a literal, or of a cast of a literal.
fn constant(expr: &Arc<dyn PhysicalExpr>) -> Option<ScalarValue> {
    if let Some(cast) = expr.downcast_ref::<CastExpr>() {
        return constant(cast.expr())?.cast_to(cast.cast_type()).ok().map(|value| plain(&value).clone());
    }
    Some(plain(expr.downcast_ref::<Literal>()?.value()).clone())
}
