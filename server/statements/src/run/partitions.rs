//! Splits a statement that only scans, filters and projects into one partition per node.
//!
//! Clients read the partitions in parallel, each from the node that owns its rows.
//!
//! A partition's ticket consists of the statement and a [`Partition`]. Any node can redeem the ticket: the node plans the
//! statement for its caller as usual, and then leaves out the row groups of other slots. All partitions have to read the same
//! table state, although they are planned at different times and on different nodes. So a ticket names the snapshot of an Iceberg
//! or Delta table, and the objects of any other table. Objects that have been added since are left out.
//!
//! Tests: `ci/tests/test_sql_partitions.py`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::ExecutionPlan;
use flightcache_datafusion::spread;
use flightcache_dialect::walk::has_node;
use flightcache_proto::action::TableObject;
use flightcache_proto::{Error, ErrorKind, Part, Result, Slot};
use futures::FutureExt as _;
use xxhash_rust::xxh3::xxh3_64;

use super::Runner;
use super::subqueries::SubquerySource;
use crate::plan::{Asked, Opening, Operators, PlannedStatement, Spilling};
use crate::request::{Handle, Partition, StatementRequest, from_datafusion};

/// Maximum total bytes of the tickets in one `FlightInfo`. They are sent in one message, and clients accept messages of up to 4
/// MiB.
const MAX_TICKETS_BYTES: usize = 2 << 20;

fn slot_of(object: &str, row_group: u32) -> Slot {
    Slot::of(object, Part::RowGroup(row_group))
}

fn hash_of(object: &TableObject) -> u64 {
    xxh3_64(format!("{}\n{}", object.url, object.version.as_deref().unwrap_or_default()).as_bytes())
}

/// Restricts the scan in a statement's plan to the row groups of one partition.
pub(super) fn narrow(
    partition: &Partition,
    planned: &PlannedStatement,
    plan: Arc<dyn ExecutionPlan>,
) -> Result<Arc<dyn ExecutionPlan>> {
    if !only_scans(planned)? {
        return Err(Error::invalid("this statement has no partitions: it does more than scan, filter and project one table"));
    }
    if columns_hash(planned) != partition.columns_hash {
        return Err(Error::new(
            ErrorKind::Changed,
            "the table's columns have changed since the statement was planned: run it again",
        ));
    }
    let mut missing: BTreeSet<u64> = partition.objects.iter().copied().collect();
    let wanted = missing.clone();
    let narrowed = plan.transform_up(|plan| {
        let Some(objects) = spread::objects(&*plan) else { return Ok(Transformed::no(plan)) };
        let mut urls = BTreeSet::new();
        for (object, _) in objects.filter(|(object, _)| partition.pinned.is_some() || wanted.contains(&hash_of(object))) {
            missing.remove(&hash_of(object));
            urls.insert(object.url.as_str());
        }
        let is_left_out = |url: &str, row_group| usize::from(!urls.contains(url) || !partition.has(slot_of(url, row_group)));
        Ok(Transformed::yes(spread::parts(&*plan, 1, is_left_out)?.remove(0)))
    });
    let narrowed = narrowed.data().map_err(|error| from_datafusion(&error))?;
    if missing.is_empty() {
        return Ok(narrowed);
    }
    let message = format!(
        "{} of the table's files were overwritten or deleted since the statement was planned: run it again",
        missing.len()
    );
    Err(Error::new(ErrorKind::Changed, message))
}

impl Runner {
    /// Splits a prepared query into partitions that a client can fetch in parallel.
    ///
    /// Each partition comes with a hash slot, and should be requested from the nodes that own that slot. Returns no partitions
    /// if the query has to run as a whole, or reads little data.
    pub(crate) async fn partitions(self: &Arc<Self>, listed: StatementRequest) -> Vec<(Handle, Slot)> {
        if !self.supervisor.config.is_cluster || self.engine.slot_map().nodes().len() < 2 {
            return Vec::new();
        }
        let min_bytes = self.supervisor.config.one_node_bytes.unwrap_or(crate::LARGE_SCAN_BYTES);
        let runner = Arc::clone(self);
        let mut request = listed.clone();
        let planning = async move {
            let Asked::Query(query) = runner.planner.read(&mut request)? else { return Ok(Vec::new()) };
            let opening = Opening { arrived_at: runner.arrivals.of_flight(&request.handle).checked_since, has_all_files: false };
            let planned = runner.planner.plan(&request, &query, opening).await?;
            runner.cut(&planned, &request.handle, min_bytes).await
        };
        // Any error in the query is reported when the query runs.
        self.plan_once(&listed, planning.boxed()).await.unwrap_or_default()
    }

    async fn cut(&self, planned: &PlannedStatement, handle: &Handle, min_bytes: u64) -> Result<Vec<(Handle, Slot)>> {
        let cluster = self.engine.cluster();
        let map = self.engine.peers().serving_map();
        // A node of another version may refuse the tickets.
        let version = |node: &str| cluster.profile(node).map(|profile| profile.version.clone());
        let are_alike = map.nodes().iter().all(|node| version(&node.id) == version(cluster.node_id()));
        if !are_alike || !only_scans(planned)? {
            return Ok(Vec::new());
        }
        let physical = planned.physical(Spilling::AsEstimated, Operators::Custom, &mut SubquerySource::cached(self)).await;
        let physical = physical.map_err(|error| from_datafusion(&error))?;
        let mut scan = &physical.plan;
        while let [input] = scan.children()[..] {
            scan = input;
        }
        let is_large = spread::size(&**scan).is_some_and(|size| size.bytes >= min_bytes);
        let Some(objects) = spread::objects(&**scan).filter(|_| is_large) else { return Ok(Vec::new()) };
        let pinned = spread::pinned(&**scan).map(str::to_owned);
        let empty = Partition {
            now_us: planned.now.timestamp_micros(),
            pinned,
            columns_hash: columns_hash(planned),
            ..Partition::default()
        };
        let mut by_owner: BTreeMap<&str, (Partition, Slot)> = BTreeMap::new();
        for (object, row_groups) in objects {
            for slot in row_groups.into_iter().map(|row_group| slot_of(&object.url, row_group)) {
                let (partition, _) = by_owner.entry(&map.owner(slot).id).or_insert_with(|| (empty.clone(), slot));
                partition.add(slot);
                if partition.pinned.is_none() && partition.objects.last() != Some(&hash_of(object)) {
                    partition.objects.push(hash_of(object));
                }
            }
        }
        let with_handle = |(partition, slot)| (handle.of_partition(partition), slot);
        let handles: Vec<_> = by_owner.into_values().map(with_handle).collect();
        let bytes: usize = handles.iter().map(|(handle, _)| prost::Message::encoded_len(handle)).sum();
        Ok(if handles.len() > 1 && bytes <= MAX_TICKETS_BYTES { handles } else { Vec::new() })
    }
}

/// Returns whether each result row derives from one row of one table, in no particular order.
fn only_scans(planned: &PlannedStatement) -> Result<bool> {
    let is_by_row = |node: &LogicalPlan| {
        matches!(
            node,
            LogicalPlan::Projection(_) | LogicalPlan::Filter(_) | LogicalPlan::SubqueryAlias(_) | LogicalPlan::TableScan(_)
        )
    };
    let plan = planned.analysed.bind(&planned.scope).map_err(|error| from_datafusion(&error))?;
    // Never partition a query that reads a view through a `GRANT`. A partition's ticket sets `now()` and the table snapshot, and
    // the view's reader must not control either.
    Ok(!has_node(&plan, |node| !is_by_row(node)) && planned.scope.granted().is_empty())
}

fn columns_hash(planned: &PlannedStatement) -> u64 {
    let columns: Vec<String> =
        planned.schema().fields().iter().map(|field| format!("{:?} {}", field.name(), field.data_type())).collect();
    xxh3_64(columns.join("\n").as_bytes())
}
