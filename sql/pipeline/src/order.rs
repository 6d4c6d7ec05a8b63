//! Lists every planner hook and rule of a session in execution order. A condition after `=>` limits a step to some profiles.
//!
//! Five planner hooks hold per-statement data, so they are added to the statement's own copy of the session:
//!
//! | hook | added by | for a statement with | position |
//! |---|---|---|---|
//! | `Widener` | `frontend/src/wide_selects/mod.rs` | a long select list or union | first of the relation planners |
//! | `DeferredPlanner` | [`flightcache_dialect::rewrite`] | clauses that need their input's columns | after `Widener` |
//! | `InstantDifferences` | [`functions::set_time_zone`] | any time zone, or none | after the expression planners |
//! | `Planner` | [`flightcache_postgres::use_dialect`] | the `PostgreSQL` dialect | after `InstantDifferences` |
//! | `WideDividends` | `frontend/src/identifiers/mod.rs` | a wide dividend, found in its first plan | last |
//!
//! The `PostgreSQL` dialect puts a rewrite before [`syntax_rewrites`]. It
//! also rewrites the planner's result, so that `json` is compared by value.
//!
//! `DataFusion`'s rules are listed by type, so an upstream rename is a compile error. `tests.rs` fails if `DataFusion` adds or
//! reorders a rule.

use std::sync::Arc;

use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::planner::{ExprPlanner, RelationPlanner};
use datafusion::optimizer::analyzer::function_rewrite::ApplyFunctionRewrites;
use datafusion::optimizer::{self as df, Analyzer, OptimizerRule};
use datafusion::physical_optimizer::{self as df_physical, PhysicalOptimizerRule};
use flightcache_corrections::{self as corrections, CorrectCalls, logical, physical};
use flightcache_datafusion::{self as tables, checked, fields};
use flightcache_frontend::identifiers::SyntaxRewrites;
use {flightcache_functions as functions, flightcache_operators as operators};

use crate::barrier::PushHarmlessFilters;
use crate::{Profile, rules};

type LogicalRule = Arc<dyn OptimizerRule + Send + Sync>;

/// Makes a list of steps. `step => condition` is left out unless the condition holds.
macro_rules! steps {
    ($($step:expr $(=> $condition:expr)?,)*) => {
        [$((true $(&& $condition)?).then(|| Arc::new($step) as _)),*].into_iter().flatten().collect()
    };
}

/// Returns the syntax rewrites that run after a dialect's own rewrite and before the rewrites of `flightcache_dialect`.
pub(crate) fn syntax_rewrites() -> SyntaxRewrites {
    SyntaxRewrites(vec![functions::bind_arrows_of_statement])
}

pub(crate) fn relation_planners() -> Vec<Arc<dyn RelationPlanner>> {
    steps![corrections::HideDependencies,]
}

/// Returns the expression planners in order of priority. The first planner that handles an expression wins.
pub(crate) fn expression_planners(profile: Profile) -> Vec<Arc<dyn ExprPlanner>> {
    steps![
        corrections::WidenDividends,
        corrections::ChooseTypes,
        // This precedes `DataFusion`'s planners, which would treat a variant as a struct.
        functions::VariantPlanner,
        datafusion::functions::core::planner::CoreFunctionPlanner::default(),
        datafusion::functions_nested::planner::NestedFunctionPlanner,
        datafusion::functions_nested::planner::FieldAccessPlanner,
        datafusion::functions::datetime::planner::DatetimeFunctionPlanner,
        datafusion::functions::unicode::planner::UnicodeFunctionPlanner,
        datafusion::functions_aggregate::planner::AggregateFunctionPlanner,
        datafusion::functions_window::planner::WindowFunctionPlanner,
        functions::Expansion,
        corrections::ShiftDefaults,
        functions::Operators,
        flightcache_dialect::parameters::OperandPlanner => profile != Profile::Filter,
        checked::CheckConstants => profile != Profile::Filter,
    ]
}

/// Builds the analyzer. It first applies all expression rewrites in one pass, and then runs each rule once.
pub(crate) fn analyzer(profile: Profile) -> Analyzer {
    let is_statement = profile != Profile::Filter;
    let function_rewrites = steps![
        functions::Corrections,
        corrections::RoundCasts::ToTimestamps,
        rules::StepBound => profile.is_server(),
        rules::ReadPredicates => profile.is_server(),
        corrections::ChooseTypes,
    ];
    let rules = steps![
        // File functions are volatile, so `NUMBER_DRAWS` would number their calls like calls of `random()` if it ran first.
        tables::rules::REPLACE_FILE_FUNCTIONS => is_statement,
        corrections::NUMBER_DRAWS,
        functions::GUARD_MIXED_NUMBERS => is_statement,
        // This rule needs the grouping expressions as the user wrote them.
        corrections::NAME_GROUPING_KEYS,
        // This precedes the type coercion rules, so that they see the comparisons of `IN` and `ANY` as ordinary comparisons.
        corrections::UNNEST_SUBQUERIES,
        corrections::CHECK_WINDOWS,
        functions::VARIANTS,
        functions::TimeZones { is_coerced: false } => is_statement,
        flightcache_frontend::literals::EXACT_LITERALS => is_statement,
        df::analyzer::resolve_grouping_function::ResolveGroupingFunction::new(),
        df::analyzer::type_coercion::TypeCoercion::new(),
        functions::TimeZones { is_coerced: true } => is_statement,
        ApplyFunctionRewrites::new(vec![Arc::new(corrections::RoundCasts::ToOthers)]) => is_statement,
        corrections::SPELL_PADDED_KEYS => is_statement,
        checked::CHECK_ARITHMETIC => is_statement,
        // This rule evaluates constant arguments, so it follows all rules that change their meaning.
        functions::STREAM_SERIES,
    ];
    Analyzer { function_rewrites, rules }
}

/// Returns the logical optimizer rules, which run repeatedly until the plan stops changing. Three of `DataFusion`'s rules are
/// omitted because `UNNEST_SUBQUERIES` replaces them.
pub(crate) fn optimizer(profile: Profile, correct_calls: CorrectCalls) -> Vec<LogicalRule> {
    use logical::Around;
    let push_down_filter: LogicalRule = Arc::new(df::push_down_filter::PushDownFilter::new());
    // `PushHarmlessFilters` keeps unsafe filters away from the rows that a view hides. It must wrap the rule directly, so that
    // no other wrapper changes a filter after it was checked.
    let push_down_filter = if profile.is_server() { Arc::new(PushHarmlessFilters(push_down_filter)) } else { push_down_filter };
    steps![
        df::optimize_unions::OptimizeUnions::new(),
        df::unions_to_filter::UnionsToFilter::new(),
        Around(df::simplify_expressions::SimplifyExpressions::new(), corrections::simplify_guarded),
        Around(df::replace_distinct_aggregate::ReplaceDistinctWithAggregate::new(), logical::replace_distinct),
        corrections::GroupIntervalsByLength,
        Around(df::eliminate_join::EliminateJoin::new(), logical::eliminate_joins),
        df::scalar_subquery_to_join::ScalarSubqueryToJoin::new(),
        Around(df::extract_equijoin_predicate::ExtractEquijoinPredicate::new(), logical::extract_keys),
        Around(df::eliminate_duplicated_expr::EliminateDuplicatedExpr::new(), logical::drop_repeated_keys),
        df::eliminate_filter::EliminateFilter::new(),
        Around(df::eliminate_cross_join::EliminateCrossJoin::new(), logical::flatten_joins),
        df::eliminate_limit::EliminateLimit::new(),
        df::propagate_empty_relation::PropagateEmptyRelation::new(),
        df::filter_null_join_keys::FilterNullJoinKeys::default(),
        df::eliminate_outer_join::EliminateOuterJoin::new(),
        df::push_down_limit::PushDownLimit::new(),
        Around(corrections::OrientFilters(push_down_filter), logical::push_filter),
        Around(df::single_distinct_to_groupby::SingleDistinctToGroupBy::new(), logical::group_by_distinct_argument),
        rules::GroupDistinctValues => matches!(profile, Profile::Server { spills: true, .. }),
        Around(df::eliminate_group_by_constant::EliminateGroupByConstant::new(), logical::drop_dependent_keys),
        df::common_subexpr_eliminate::CommonSubexprEliminate::new(),
        df::extract_leaf_expressions::ExtractLeafExpressions::new(),
        df::extract_leaf_expressions::PushDownLeafProjections::new(),
        correct_calls,
        // This rule must follow the previous one, which replaces aggregates and would not recognise them once this rule has
        // wrapped them.
        functions::CalendarFrames,
        corrections::ComputeSortKeys,
        optimize_projections(),
        corrections::NameJoinKeys,
    ]
}

/// Returns the rules that the server runs once on an optimised plan that has joins. Each rule traverses the plan itself.
pub(crate) fn for_joins() -> Vec<LogicalRule> {
    steps![rules::ReorderJoins, optimize_projections(),]
}

fn optimize_projections() -> impl OptimizerRule + Send + Sync {
    logical::Around(df::optimize_projections::OptimizeProjections::new(), logical::merge_projections)
}

/// Builds the query planner. Its outer layer pushes field accesses into scans, and its inner layer creates physical operators.
pub(crate) fn query_planner(profile: Profile) -> Arc<dyn QueryPlanner + Send + Sync> {
    Arc::new(fields::FieldsPlanner(Some(match profile {
        Profile::Server { .. } => Arc::new(rules::JoinPlanner),
        Profile::Python | Profile::Filter => Arc::new(corrections::CorrectedPlanner),
    })))
}

/// Returns the physical optimizer rules, each of which runs once.
pub(crate) fn physical_optimizer(profile: Profile) -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    use df_physical::filter_pushdown::FilterPushdown;
    use df_physical::output_requirements::OutputRequirements;
    use df_physical::projection_pushdown::ProjectionPushdown;
    use physical::Around;
    let is_server = profile.is_server();
    steps![
        OutputRequirements::new_add_mode(),
        Around(df_physical::aggregate_statistics::AggregateStatistics::new(), physical::answer_from_statistics),
        df_physical::join_selection::JoinSelection::new(),
        df_physical::limited_distinct_aggregation::LimitedDistinctAggregation::new(),
        tables::rules::UNORDER_PERCENTILES,
        functions::COARSEN_TIME_KEYS,
        tables::rules::EAGER_AGGREGATION,
        Around(FilterPushdown::new(), physical::push_filters),
        checked::GUARD_ARITHMETIC,
        fields::NUMBER_PARAMETERS,
        fields::MERGE_FIELDS,
        df_physical::window_topn::WindowTopN::new(),
        // The next rule places sorts according to plan properties, so the incorrect properties must be removed first.
        corrections::HIDE_FALSE_PROPERTIES,
        Around(df_physical::ensure_requirements::EnsureRequirements::new(), physical::ensure_requirements),
        df_physical::combine_partial_final_agg::CombinePartialFinalAggregate::new(),
        df_physical::update_aggr_exprs::OptimizeAggregateOrder::new(),
        Around(ProjectionPushdown::new(), physical::push_projections),
        Around(OutputRequirements::new_remove_mode(), physical::keep_result_order),
        df_physical::topk_aggregation::TopKAggregation::new(),
        Around(df_physical::limit_pushdown_past_window::LimitPushPastWindows::new(), physical::limit_windows),
        df_physical::hash_join_buffering::HashJoinBuffering::new(),
        df_physical::limit_pushdown::LimitPushdown::new(),
        df_physical::topk_repartition::TopKRepartition::new(),
        Around(ProjectionPushdown::new(), physical::push_projections),
        df_physical::pushdown_sort::PushdownSort::new(),
        df_physical::ensure_coop::EnsureCooperative::new(),
        Around(FilterPushdown::new_post_optimization(), physical::push_filters),
        corrections::AVOID_FAULTY_STREAMS,
        df_physical::sanity_checker::SanityCheckPlan::new(),
        tables::rules::AGGREGATE_PUSHDOWN,
        // The security barriers of views stop expressions from being pushed down. No later rule moves an expression, so the
        // barriers can be removed here.
        tables::barrier::REMOVE_BARRIERS => is_server,
        tables::rules::SKIP_ROW_GROUPS,
        rules::FULL_SORTS => matches!(profile, Profile::Server { spills: true, .. }),
        // A plan that is cut into stages gets these filters later, in each task (`task.rs`).
        tables::join_filters::JOIN_FILTERS,
        // The server applies this rule later, when it combines a scan's files into multi-file requests.
        tables::top::SCAN_TOP_ROWS => profile == Profile::Python,
        operators::KEEP_TOP_ROWS => is_server,
        operators::INSERT_COMPACT_BATCHES => is_server,
        rules::COALESCE_NESTED_LOOP_INPUT => is_server,
        rules::YIELD_IN_JOINS,
        rules::HIDE_LIMITS_FROM_STAGES => is_server,
    ]
}
