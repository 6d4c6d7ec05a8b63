//! Adapts a decoded plan to this module's tables, and restores what protobuf has lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::datatypes::{FieldRef, Schema};
use datafusion::catalog::TableProvider;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Result, plan_err};
use datafusion::datasource::listing::{ListingTable, ListingTableUrl};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::execution::SessionState;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{
    Aggregate, Expr, ExprSchemable as _, FetchType, Limit, LogicalPlan, LogicalPlanBuilder, TableScan, TableType,
};
use datafusion::optimizer::Optimizer;
use datafusion::optimizer::push_down_limit::PushDownLimit;
use datafusion_ffi::proto::logical_extension_codec::FFI_LogicalExtensionCodec;
use datafusion_ffi::table_provider::ForeignTableProvider;
use flightcache_datafusion::aggregate::extremes;

use crate::exact::ExactTable;

/// The number of rows that protobuf writes for an `OFFSET` without a `LIMIT`.
const NO_LIMIT: usize = usize::MAX >> 1;

/// Rewrites a decoded plan to scan this module's tables directly instead of through the FFI. Returns an error with the reason
/// if the plan should instead run unchanged in the user's session.
pub(super) fn adapt(
    plan: LogicalPlan,
    expected: &Schema,
    users_codec: &FFI_LogicalExtensionCodec,
    state: &SessionState,
) -> Result<LogicalPlan> {
    use LogicalPlan::{Analyze, Copy, Ddl, Dml, Explain, Statement};
    let mut reads_cache = false;
    let adapt_node = |node| match node {
        Analyze(_) | Copy(_) | Ddl(_) | Dml(_) | Explain(_) | Statement(_) => plan_err!("it is not a query"),
        LogicalPlan::Limit(limit) if matches!(limit.get_fetch_type()?, FetchType::Literal(Some(NO_LIMIT))) => {
            Ok(Transformed::yes(LogicalPlan::Limit(Limit { fetch: None, ..limit })))
        }
        LogicalPlan::TableScan(scan) => {
            let table = source_as_provider(&scan.source)?;
            let cached = table.downcast_ref::<ExactTable>();
            reads_cache |= cached.is_some();
            let adapted = match cached {
                Some(cached) => cached_scan(scan, cached.inner())?,
                None => other_scan(scan, &table, users_codec)?,
            };
            Ok(Transformed::yes(adapted))
        }
        LogicalPlan::Aggregate(aggregate) => with_local_extremes(aggregate),
        node => Ok(Transformed::no(node)),
    };
    let plan = plan.transform_up_with_subqueries(adapt_node)?.data;
    if !reads_cache {
        return plan_err!("it reads no table of Cache.table");
    }
    // The names of nested fields are not compared, because `expected` comes through pyarrow, which renames the entries of a map.
    let is_same = |(ours, theirs): (&FieldRef, &FieldRef)| {
        ours.name() == theirs.name() && ours.data_type().equals_datatype(theirs.data_type())
    };
    let columns = plan.schema().fields();
    if columns.len() != expected.fields().len() || !columns.iter().zip(expected.fields()).all(is_same) {
        return plan_err!("its columns change when DataFusion serialises its plan");
    }
    // Protobuf drops the limits of scans, so they are pushed down again.
    Optimizer::with_rules(vec![Arc::new(PushDownLimit::new())]).optimize(plan, state, |_, _| {})
}

/// Keeps `min` and `max` of floats and nested values in this process. The server orders NaN and NULL elements differently, and
/// DataFusion's result beside NaN depends on the order of the rows, so no partial result can reproduce it.
fn with_local_extremes(aggregate: Aggregate) -> Result<Transformed<LogicalPlan>> {
    let input = Arc::clone(aggregate.input.schema());
    let disguise = |mut expr: Expr| {
        if matches!(&expr, Expr::AggregateFunction(call) if extremes::replacement(&call.func).is_some())
            && expr.get_type(&*input).is_ok_and(|values| values.is_floating() || values.is_nested())
            && let Expr::AggregateFunction(call) = &mut expr
        {
            // The wrapper that adds aliases computes the same, but the rules take it for a user's function.
            call.func = Arc::new(call.func.as_ref().clone().with_aliases([]));
            return Ok(Transformed::yes(expr));
        }
        Ok(Transformed::no(expr))
    };
    LogicalPlan::Aggregate(aggregate).map_expressions(|expr| expr.transform_up(disguise))
}

/// Rewrites `scan` to read `table` directly, without its [`ExactTable`] wrapper. The unwrapped table may return rows that fail
/// the scan's filters, so the returned plan applies the filters again after the scan.
fn cached_scan(scan: TableScan, table: Arc<dyn TableProvider>) -> Result<LogicalPlan> {
    let source = provider_as_source(table);
    let Some(filter) = conjunction(scan.filters.clone()) else { return Ok(LogicalPlan::TableScan(TableScan { source, ..scan })) };
    let returned = scan.projected_schema.columns();
    let schema = source.schema();
    let read = returned.iter().chain(filter.column_refs()).map(|column| schema.index_of(&column.name));
    let read = read.collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect();
    let rows = LogicalPlanBuilder::scan_with_filters(scan.table_name, source, Some(read), scan.filters)?;
    rows.filter(filter)?.project(returned.into_iter().map(Expr::Column))?.build()
}

/// Returns a scan of one of the session's own tables, or fails if this module cannot read that table.
fn other_scan(mut scan: TableScan, table: &Arc<dyn TableProvider>, codec: &FFI_LogicalExtensionCodec) -> Result<LogicalPlan> {
    let name = &scan.table_name;
    if let Some(ForeignTableProvider(foreign)) = table.downcast_ref() {
        // Reject views and system tables. This module would have to plan a view's query itself, which would pass that query
        // through the FFI a second time.
        if table.table_type() != TableType::Base {
            return plan_err!("{name} is a temporary view or a system table");
        }
        let mut foreign = foreign.clone();
        foreign.logical_codec = codec.clone();
        scan.source = provider_as_source(Arc::new(ForeignTableProvider(foreign)));
    } else if let Some(files) = table.downcast_ref::<ListingTable>() {
        if files.table_paths().iter().any(|path| path.scheme() != "file") {
            return plan_err!("{name} needs an object store of the session, so register it with Cache.table");
        }
        // Serializing a plan reduces a glob to its folder. A scan of a folder is therefore rejected, because it could read
        // files that the user's glob excluded.
        if files.table_paths().iter().any(ListingTableUrl::is_collection) {
            return plan_err!("{name} is a local folder or glob, so register it as a pyarrow dataset");
        }
        if files.options().format.compression_type().is_some_and(|compression| compression.is_compressed()) {
            return plan_err!("{name} has compressed text files");
        }
    }
    Ok(LogicalPlan::TableScan(scan))
}
