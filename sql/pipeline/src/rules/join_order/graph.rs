//! The join graph, which describes the relations and conditions of a join tree independently of the join order.
//!
//! Inner joins and filters commute with each other, and with a semi, anti or left join on its preserved side. So such a tree can
//! be evaluated in three stages: the cross product of its inner-joined relations, then the other joins in dependency order, then
//! all conditions. Any other operator is a leaf of the tree, and counts as one relation.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::FieldRef;
use datafusion::common::{Column, DFSchema, NullEquality, TableReference};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Expr, ExprSchemable as _, Join, JoinType, LogicalPlan, Projection};

/// A bit set of the relations of a join graph.
pub(super) type Set = u64;

pub(super) fn is_subset(part: Set, whole: Set) -> bool {
    part & !whole == 0
}

/// Returns the indexes of a set's relations in ascending order.
pub(super) fn members(mut set: Set) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let first = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(first)
    })
}

#[derive(Default)]
pub(super) struct JoinGraph {
    pub(super) relations: Vec<Relation>,
    /// Equivalence classes of join keys. The joins require all keys in a class to be equal.
    pub(super) classes: Vec<Vec<Key>>,
    pub(super) conditions: Vec<Condition>,
}

pub(super) struct Relation {
    pub(super) plan: Arc<LogicalPlan>,
    /// The semi, anti or left join that has this relation as its right input. `None` for an inner-joined relation.
    pub(super) attachment: Option<Attachment>,
}

/// A semi, anti or left join. It is stored on the relation that is its right input, which is called an attached relation.
pub(super) struct Attachment {
    pub(super) join_type: JoinType,
    pub(super) on: Vec<(Expr, Expr)>,
    pub(super) filter: Option<Expr>,
    pub(super) null_equality: NullEquality,
    pub(super) null_aware: bool,
    /// The relations that the join's left input must contain. At least one of them is inner-joined.
    pub(super) requires: Set,
}

/// A join key, which is an expression over a single inner-joined relation.
pub(super) struct Key {
    pub(super) expr: Expr,
    pub(super) relation: usize,
}

/// A conjunct, which applies as soon as all its relations are joined.
pub(super) struct Condition {
    pub(super) expr: Expr,
    pub(super) relations: Set,
    /// The relations that each operand refers to, if the condition is an equality that can be a join key.
    pub(super) operands: Option<[Set; 2]>,
}

impl Condition {
    /// Returns whether the join of `left` and `right` is the lowest join that has all the relations of this condition.
    pub(super) fn applies_at(&self, left: Set, right: Set) -> bool {
        is_subset(self.relations, left | right) && !is_subset(self.relations, left) && !is_subset(self.relations, right)
    }

    /// Returns whether this condition is a join key whose left operand uses only `first` and whose right operand uses only
    /// `second`.
    pub(super) fn is_key(&self, first: Set, second: Set) -> bool {
        self.operands.is_some_and(|operands| is_subset(operands[0], first) && is_subset(operands[1], second))
    }
}

/// The predicates of a tree's inner joins and filters.
#[derive(Default)]
struct Predicates<'a> {
    /// Each key, and whether both its operands have the same type.
    keys: Vec<(&'a (Expr, Expr), bool)>,
    conjuncts: Vec<&'a Expr>,
}

impl JoinGraph {
    /// Builds the graph of a join tree. Returns `None` if the plan is not a join tree, has too many relations, or has column
    /// names that would be ambiguous without its projections.
    pub(super) fn of(plan: &LogicalPlan) -> Option<Self> {
        let mut graph = Self::default();
        let mut predicates = Predicates::default();
        is_join_tree(plan).then(|| graph.take_apart(plan, &mut predicates))??;
        let plans: Vec<_> = graph.relations.iter().map(|relation| Arc::clone(&relation.plan)).collect();
        let mut names = Names::default();
        for (at, plan) in plans.iter().enumerate().filter(|(at, _)| graph.relations[*at].has_visible_columns()) {
            names.add(plan.schema(), at)?;
        }
        for at in 0..graph.relations.len() {
            let Some(attachment) = &graph.relations[at].attachment else { continue };
            let referred = names.relations(attachment.on.iter().map(|(left, _)| left).chain(&attachment.filter))? & !(1 << at);
            let requires = graph.with_required(referred);
            if let Some(attachment) = graph.relations[at].attachment.as_mut().filter(|_| requires != 0) {
                attachment.requires = requires;
            }
        }
        for ((left, right), is_of_one_type) in predicates.keys {
            let operands = [graph.with_required(names.relations([left])?), graph.with_required(names.relations([right])?)];
            if is_of_one_type && operands.iter().all(|relations| relations.is_power_of_two()) {
                graph.equate([(left, operands[0]), (right, operands[1])]);
            } else {
                graph.add_condition(left.clone().eq(right.clone()), operands[0] | operands[1], Some(operands));
            }
        }
        for conjunct in predicates.conjuncts {
            graph.add_condition(conjunct.clone(), graph.with_required(names.relations([conjunct])?), None);
        }
        Some(graph)
    }

    /// Returns the semi, anti or left join whose right input is `set`, if `set` is a single relation.
    pub(super) fn attachment(&self, set: Set) -> Option<&Attachment> {
        set.is_power_of_two().then(|| self.relations[set.trailing_zeros() as usize].attachment.as_ref())?
    }

    fn take_apart<'a>(&mut self, plan: &'a LogicalPlan, predicates: &mut Predicates<'a>) -> Option<()> {
        match plan {
            LogicalPlan::Projection(projection) => self.add_input(&projection.input, predicates),
            LogicalPlan::Filter(filter) => {
                predicates.conjuncts.extend(split_conjunction(&filter.predicate));
                self.add_input(&filter.input, predicates)
            }
            LogicalPlan::Join(join) if join.join_type == JoinType::Inner => {
                let is_of_one_type = |(left, right): &(Expr, Expr)| {
                    left.get_type(join.left.schema()).ok() == right.get_type(join.right.schema()).ok()
                };
                predicates.keys.extend(join.on.iter().map(|key| (key, is_of_one_type(key))));
                predicates.conjuncts.extend(join.filter.iter().flat_map(split_conjunction));
                self.add_input(&join.left, predicates)?;
                self.add_input(&join.right, predicates)
            }
            LogicalPlan::Join(join) => {
                let mut attachment = Attachment {
                    join_type: join.join_type,
                    on: join.on.clone(),
                    filter: join.filter.clone(),
                    null_equality: join.null_equality,
                    null_aware: join.null_aware,
                    // Default to the first relation of the preserved side, in case the join's condition refers to no relation
                    // there.
                    requires: Set::checked_shl(1, self.relations.len() as u32)?,
                };
                let mut inputs = [&join.left, &join.right];
                if matches!(join.join_type, JoinType::Right | JoinType::RightSemi | JoinType::RightAnti) {
                    inputs.reverse();
                    attachment.join_type = join.join_type.swap();
                    attachment.on = attachment.on.into_iter().map(|(left, right)| (right, left)).collect();
                }
                self.add_input(inputs[0], predicates)?;
                self.add_relation(inputs[1], Some(attachment))
            }
            _ => None,
        }
    }

    fn add_input<'a>(&mut self, input: &'a Arc<LogicalPlan>, predicates: &mut Predicates<'a>) -> Option<()> {
        if is_join_tree(input) { self.take_apart(input, predicates) } else { self.add_relation(input, None) }
    }

    fn add_relation(&mut self, plan: &Arc<LogicalPlan>, attachment: Option<Attachment>) -> Option<()> {
        (self.relations.len() < Set::BITS as usize).then(|| self.relations.push(Relation { plan: Arc::clone(plan), attachment }))
    }

    /// Adds a condition. A condition without columns is assigned to the first relation, which is always inner-joined.
    fn add_condition(&mut self, expr: Expr, relations: Set, operands: Option<[Set; 2]>) {
        self.conditions.push(Condition { expr, relations: relations.max(1), operands });
    }

    /// Extends `set` with the relations that its semi, anti and left joins depend on. This ensures that a condition on a left
    /// join's columns applies after that join.
    fn with_required(&self, set: Set) -> Set {
        members(set).filter_map(|at| self.relations[at].attachment.as_ref()).fold(set, |all, join| all | join.requires)
    }

    fn equate(&mut self, keys: [(&Expr, Set); 2]) {
        let [first, second] = keys.map(|(expr, relation)| {
            self.classes.iter().position(|class| class.iter().any(|key| key.expr == *expr)).unwrap_or_else(|| {
                self.classes.push(vec![Key { expr: expr.clone(), relation: relation.trailing_zeros() as usize }]);
                self.classes.len() - 1
            })
        });
        if first != second {
            let merged = self.classes.remove(first.max(second));
            self.classes[first.min(second)].extend(merged);
        }
    }
}

impl Relation {
    /// Returns whether this relation's columns are in the join's output. The right input of a semi or anti join is not.
    pub(super) fn has_output_columns(&self) -> bool {
        self.attachment.as_ref().is_none_or(|join| join.join_type == JoinType::Left)
    }

    /// Returns whether this relation's columns share a scope with those of other relations, in the output or in a join filter.
    fn has_visible_columns(&self) -> bool {
        self.has_output_columns() || self.attachment.as_ref().is_some_and(|join| join.filter.is_some())
    }
}

/// Returns whether a plan is a join that can be reordered, looking through filters and projections that only select columns.
fn is_join_tree(mut plan: &LogicalPlan) -> bool {
    loop {
        plan = match plan {
            LogicalPlan::Projection(projection) if selects_columns(projection) => &projection.input,
            LogicalPlan::Filter(filter) if !filter.predicate.is_volatile() => &filter.input,
            LogicalPlan::Join(join) => return may_move(join),
            _ => return false,
        };
    }
}

fn selects_columns(projection: &Projection) -> bool {
    let is_unchanged = |(expr, (table, field)): (&Expr, (Option<&TableReference>, &FieldRef))| {
        expr.try_as_col().is_some_and(|column| column.relation.as_ref() == table && column.name == *field.name())
    };
    projection.expr.iter().zip(projection.schema.iter()).all(is_unchanged)
}

fn may_move(join: &Join) -> bool {
    let mut exprs = join.on.iter().flat_map(|(left, right)| [left, right]).chain(&join.filter);
    // Reordering may turn an inner join's key into a filter. Keys and filters can compare NULL, NaN and negative zero
    // differently.
    let is_plain_equality = |(left, _): &(Expr, Expr)| {
        join.null_equality == NullEquality::NullEqualsNothing
            && left.get_type(join.left.schema()).is_ok_and(|key| !key.is_floating() && !key.is_nested())
    };
    !exprs.any(Expr::is_volatile)
        && match join.join_type {
            JoinType::Inner => join.on.iter().all(is_plain_equality),
            JoinType::Full | JoinType::LeftMark | JoinType::RightMark => false,
            _ => true,
        }
}

/// Maps column names to the relations that they belong to.
#[derive(Default)]
struct Names<'a>(HashMap<&'a str, Vec<(Option<&'a TableReference>, usize)>>);

impl<'a> Names<'a> {
    /// Adds the columns of a relation. Returns `None` if a name would be ambiguous with an earlier column.
    fn add(&mut self, schema: &'a DFSchema, relation: usize) -> Option<()> {
        for (table, field) in schema.iter() {
            let namesakes = self.0.entry(field.name()).or_default();
            if namesakes.iter().any(|(other, _)| may_be_same(table, *other)) {
                return None;
            }
            namesakes.push((table, relation));
        }
        Some(())
    }

    /// Returns the relations that `exprs` refer to, or `None` if a column is unknown or ambiguous.
    fn relations<'e>(&self, exprs: impl IntoIterator<Item = &'e Expr>) -> Option<Set> {
        let relation = |column: &Column| {
            let namesakes = self.0.get(column.name.as_str())?;
            let mut found = namesakes.iter().filter(|(table, _)| may_be_same(column.relation.as_ref(), *table));
            found.next().filter(|_| found.next().is_none()).map(|(_, relation)| *relation)
        };
        exprs.into_iter().flat_map(Expr::column_refs).try_fold(0, |set, column| Some(set | (1 << relation(column)?)))
    }
}

fn may_be_same(a: Option<&TableReference>, b: Option<&TableReference>) -> bool {
    a.zip(b).is_none_or(|(a, b)| a.resolved_eq(b))
}
