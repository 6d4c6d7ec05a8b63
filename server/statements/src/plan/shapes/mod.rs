//! Statements that differ only in the constants of their filters are analysed once.
//!
//! 1. `shape.rs` leaves the constants out of a statement's tokens.
//! 2. When a shape comes again with other values, it is also analysed with a *marker* for each constant (`constant.rs`).
//! 3. A constant whose marker is not in a filter's comparison with a column becomes part of the shape, and step 2 repeats.
//! 4. The plan with markers becomes the shape's *template*, if replacing the markers by the real values gives the real plan.
//! 5. A later statement fills the template with its own values. Like any cached plan, a template is valid only for the same
//!    views and schemas, and is not optimised yet.
//!
//! Tests: `ci/tests/test_shapes.py`.

mod constant;
mod shape;

use std::collections::BTreeSet;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{ExprSchema as _, ScalarValue};
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::Text;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, for_each_node, for_each_part};
use flightcache_frontend::literals::is_utc;
use flightcache_proto::Result;

use self::constant::Constant;
pub(crate) use self::shape::StatementShape;
use super::analyse;
use super::cache::{CachedStatement, MAX_STATEMENT_BYTES, PlanCache};
use super::comparison::Comparison;
use super::scope::StatementScope;
use super::views::NameResolver;
use crate::parse::{Grammar, Statement};
use crate::request::StatementRequest;
use crate::resolve::FileChoice;

/// A cache of plan templates for recent queries, keyed by their tokens without the filter constants.
#[derive(Default)]
pub(super) struct StatementShapes {
    /// For each constant of a shape, whether its value may still vary between statements that share a template.
    known: PlanCache<Arc<[u8]>, Arc<[bool]>>,
    templates: PlanCache<TemplateKey, Progress>,
}

#[derive(PartialEq, Eq, Hash)]
struct TemplateKey {
    shape: Arc<[u8]>,
    /// For each constant, its value if that value is part of the key, or `None` if the value may vary.
    fixed: Vec<Option<ScalarValue>>,
    /// The names of the placeholder columns, which stand for columns that unopened files may have. The cache key includes these
    /// names because one statement may be analysed several times, each time with different placeholders.
    stand_ins: BTreeSet<String>,
    has_samples: bool,
}

#[derive(Clone)]
enum Progress {
    /// The statement has been seen with these constants, but has no reusable plan template yet.
    Seen(Arc<[ScalarValue]>),
    Ready(Arc<Template>),
    Refused,
}

struct Template {
    statement: CachedStatement,
    /// The placeholder literals in the plan, each with the index of the statement's constant that replaces it.
    markers: Vec<(ScalarValue, usize)>,
    expects_folder_time: bool,
}

/// The analysis of a statement that may share a plan template with statements that differ only in filter constants.
pub(super) struct ShapedAnalysis<'a> {
    pub(super) shape: &'a StatementShape,
    pub(super) request: &'a StatementRequest,
    pub(super) text: &'a Text,
    pub(super) now: DateTime<Utc>,
}

impl ShapedAnalysis<'_> {
    /// Builds the statement from a cached plan template, and opens its tables in `scope`. Returns `None` if no template applies,
    /// in which case `scope` is left without any resolved names.
    pub(super) async fn reuse(&self, scope: &mut Arc<StatementScope>) -> Result<Option<CachedStatement>> {
        let key = self.key(scope);
        let Some(Progress::Ready(template)) = scope.planner.shapes.templates.get(&key) else { return Ok(None) };
        let Some(plan) = self.plan_from(&template) else { return Ok(None) };
        if template.expects_folder_time {
            scope.tables.cache.files().expect_folder_time();
        }
        if !template.statement.holds_for(&NameResolver::new(Arc::clone(scope))).await? {
            self.put(key, self.seen(), scope);
            *scope = scope.with_files(scope.tables.cache.files().choice.clone());
            return Ok(None);
        }
        scope.planner.analyses_reused.inc();
        let analysed = Arc::new(template.statement.analysed.with_plan(plan, self.request, self.text));
        Ok(Some(CachedStatement { analysed, ..template.statement.clone() }))
    }

    /// Records the statement `real`, which was analysed in `scope`. Once the same statement has been seen with different filter
    /// constants, tries to build a reusable plan template for it.
    pub(super) async fn learn(&self, real: &CachedStatement, scope: &Arc<StatementScope>) {
        if !real.is_shared_in(scope) || scope.tables.cache.files().lacks_files() || real.weight_bytes() > MAX_STATEMENT_BYTES {
            return;
        }
        let mut key = self.key(scope);
        let progress = match scope.planner.shapes.templates.get(&key) {
            None => self.seen(),
            Some(Progress::Seen(values)) if !self.values().eq(&*values) => {
                Box::pin(self.try_markers(&mut key, real, scope)).await.unwrap_or(Progress::Refused)
            }
            Some(_) => return,
        };
        self.put(key, progress, scope);
    }

    /// Analyses the statement with placeholder values for its constants. Constants that turn out not to be replaceable in the
    /// plan are added to `key`.
    async fn try_markers(&self, key: &mut TemplateKey, real: &CachedStatement, scope: &Arc<StatementScope>) -> Option<Progress> {
        let constants = &self.shape.constants;
        let marker = |(at, constant): (usize, &Constant)| constant.marker(at).filter(|_| key.fixed[at].is_none());
        let markers: Vec<Option<Constant>> = constants.iter().enumerate().map(marker).collect();
        let handle = self.shape.statement_with(&self.request.handle, self.text, &markers)?;
        let request = StatementRequest { handle, ..self.request.clone() };
        let text = Text::new(&request.handle.sql);
        let grammar = Grammar::of(&request.caller);
        let analysed = analyse(&request, Statement::parse_query(&text, grammar).ok()?, &text, grammar, scope, self.now).await;
        let statement = CachedStatement::new(analysed.ok()?, &request, &text, scope).ok()?;
        let found = find_markers(&statement.analysed.plan, &markers, self.is_in_utc());
        let template =
            Template { statement, markers: found, expects_folder_time: scope.tables.cache.files().expects_folder_time() };

        let mut has_all = true;
        for (at, fixed) in key.fixed.iter_mut().enumerate() {
            if fixed.is_none() && template.markers.iter().all(|(_, found)| *found != at) {
                *fixed = Some(constants[at].value.clone());
                has_all = false;
            }
        }
        // The template is verified by substituting the real constants for its placeholder values. That proves nothing if a real
        // constant happens to equal its placeholder.
        let is_marker = |(literal, at): &(ScalarValue, usize)| self.literal(*at, literal).as_ref() == Some(literal);
        let Some(plan) = self.plan_from(&template).filter(|_| has_all && !template.markers.iter().any(is_marker)) else {
            return Some(self.seen());
        };
        let own = &template.statement.analysed;
        let is_same =
            plan == real.analysed.plan && own.fields == real.analysed.fields && own.parameters == real.analysed.parameters;
        is_same.then(|| Progress::Ready(Arc::new(template)))
    }

    /// Substitutes this statement's constants for the placeholders in a cached plan template. Returns `None` if a constant
    /// cannot be converted exactly to its placeholder's type.
    fn plan_from(&self, template: &Template) -> Option<LogicalPlan> {
        let literals = template.markers.iter().map(|(marker, at)| Some((marker, self.literal(*at, marker)?)));
        let literals: Vec<(&ScalarValue, ScalarValue)> = literals.collect::<Option<_>>()?;
        let replace = |mut part: Expr| {
            if let Expr::Literal(value, _) = &mut part
                && let Some((_, own)) =
                    literals.iter().find(|(marker, _)| *marker == value && marker.data_type() == value.data_type())
            {
                value.clone_from(own);
            }
            Ok(Transformed::yes(part))
        };
        let plan = template.statement.analysed.plan.clone().transform_up_with_subqueries_dyn(|node| match node {
            LogicalPlan::Filter(_) => node.map_expressions_dyn(|predicate| predicate.transform_up_dyn(replace)),
            other => Ok(Transformed::no(other)),
        });
        Some(plan.ok()?.data)
    }

    fn literal(&self, constant: usize, marker: &ScalarValue) -> Option<ScalarValue> {
        self.shape.constants[constant].literal(&marker.data_type(), self.is_in_utc())
    }

    fn is_in_utc(&self) -> bool {
        self.request.caller.time_zone().is_ok_and(|zone| zone.as_deref().is_none_or(is_utc))
    }

    fn values(&self) -> impl Iterator<Item = &ScalarValue> {
        self.shape.constants.iter().map(|constant| &constant.value)
    }

    fn seen(&self) -> Progress {
        Progress::Seen(self.values().cloned().collect())
    }

    fn key(&self, scope: &StatementScope) -> TemplateKey {
        let known = scope.planner.shapes.known.get(&self.shape.key);
        let fixed = self.shape.constants.iter().enumerate().map(|(at, constant)| {
            let may_change = known.as_ref().map_or(constant.class.is_some(), |may_change| may_change[at]);
            (!may_change).then(|| constant.value.clone())
        });
        let FileChoice { syntax, needs, stand_ins, .. } = &scope.tables.cache.files().choice;
        let has_samples = syntax.is_some() && needs.is_empty();
        TemplateKey { shape: Arc::clone(&self.shape.key), fixed: fixed.collect(), stand_ins: stand_ins.clone(), has_samples }
    }

    fn put(&self, key: TemplateKey, progress: Progress, scope: &StatementScope) {
        let StatementShapes { known, templates } = &scope.planner.shapes;
        let key_bytes = key.shape.len() + 2 * self.values().map(ScalarValue::size).sum::<usize>();
        let plan_bytes = if let Progress::Ready(template) = &progress { template.statement.weight_bytes() } else { 0 };
        known.put(Arc::clone(&key.shape), key.fixed.iter().map(Option::is_none).collect(), key_bytes);
        templates.put(key, progress, 2 * key_bytes + plan_bytes);
    }
}

/// Finds the placeholder constants `markers` in a plan's filters, where they are compared with columns. Returns each literal
/// found, with its index in `markers`.
fn find_markers(plan: &LogicalPlan, markers: &[Option<Constant>], is_in_utc: bool) -> Vec<(ScalarValue, usize)> {
    let mut found = Vec::new();
    for_each_node(plan, |node| {
        let LogicalPlan::Filter(filter) = node else { return };
        for_each_part(&filter.predicate, |part| {
            let Some(Comparison { column, constants }) = Comparison::of(part, node.schema()) else { return };
            let Ok(column) = node.schema().data_type(column) else { return };
            for literal in constants.into_iter().filter_map(literal_within_casts) {
                let is_it =
                    |it: &Constant| it.suits(column) && it.literal(&literal.data_type(), is_in_utc).as_ref() == Some(literal);
                found.extend(markers.iter().position(|it| it.as_ref().is_some_and(is_it)).map(|at| (literal.clone(), at)));
            }
        });
    });
    found
}

fn literal_within_casts(expr: &Expr) -> Option<&ScalarValue> {
    if let Expr::Cast(cast) = expr { literal_within_casts(&cast.expr) } else { expr.as_literal() }
}
