//! Sends the keys of a join's small build side to a stage below its probe side, which then sends only the rows that may match.
//!
//! ```text
//!                  HashJoinExec
//!                 /            \
//!          (network)          (network)
//!              |                  |
//!        KeepKeysExec         semi join
//!          |       :          /       \
//!   build side     :   (broadcast)    probe side
//!                  :        |
//!                  '-> KeptKeysExec
//! ```
//!
//! The task then turns the keys of the semi join into filters for its scans, as it does for any join. The probe side waits for all
//! keys. That cannot deadlock, because the join needs no probe row before all tasks of its build side have ended.

mod exec;

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{JoinType, Result, internal_err};
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_expr::expressions::{Column, cast};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::joins::{HashJoinExec, HashJoinExecBuilder, PartitionMode};
use datafusion_distributed::{BroadcastExec, NetworkBoundary, NetworkBoundaryExt as _, NetworkBroadcastExec, Stage};
use flightcache_datafusion::join_filters::{column_of, drops_unmatched_probe_rows, source_of};
use flightcache_datafusion::output_size::has_filter;
use flightcache_dialect::walk::for_each_physical;

pub(super) use self::exec::{KeepKeysExec, KeptKeysExec, NodeKeys};
use super::Plan;
use super::boundaries::{rows_of, with_child, with_rows};

/// Sends the keys of the selective joins of `cut`, which is the plan `whole` in stages.
pub(super) fn send_join_keys(whole: &Plan, cut: Plan, config: &ConfigOptions) -> Result<Plan> {
    let mut sender = Sender { config, selective: Vec::new(), stages: 0 };
    for_each_physical(whole, |plan| {
        let join = plan.downcast_ref::<HashJoinExec>().filter(|join| *join.partition_mode() == PartitionMode::CollectLeft);
        let join = join.filter(|join| drops_unmatched_probe_rows(join) && has_filter(join.left()));
        sender.selective.extend(join.map(|join| Arc::clone(&join.on()[0].0)));
    });
    for_each_physical(&cut, |plan| sender.stages += usize::from(plan.is_network_boundary()));
    Ok(cut.transform_up(|plan| Ok(sender.send(&plan)?.map_or(Transformed::no(plan), Transformed::yes)))?.data)
}

struct Sender<'a> {
    config: &'a ConfigOptions,
    /// The first build key of each join whose build side is small and filtered. It identifies the join after the cut.
    selective: Vec<PhysicalExprRef>,
    stages: usize,
}

/// One key of a join: its position in the join's condition, and its column on each side.
#[derive(Clone, Copy)]
struct Key {
    position: usize,
    build: usize,
    probe: usize,
}

impl Sender<'_> {
    fn send(&mut self, plan: &Plan) -> Result<Option<Plan>> {
        let is_selective = |join: &&HashJoinExec| self.selective.iter().any(|key| Arc::ptr_eq(key, &join.on()[0].0));
        let Some(join) = plan.downcast_ref::<HashJoinExec>().filter(is_selective) else { return Ok(None) };
        let (left, right) = (join.left(), join.right());
        let source = if left.is::<CoalescePartitionsExec>() && left.fetch().is_none() { left.children()[0] } else { left };
        let keys = join.on().iter().enumerate().filter_map(|(position, (build, probe))| {
            Some(Key { position, build: column_of(build, &left.schema())?, probe: column_of(probe, &right.schema())? })
        });
        let target = self.lowest_boundary(right, keys.collect());
        let (Some(Stage::Local(stage)), Some((target, keys))) =
            (source.as_network_boundary().map(NetworkBoundary::input_stage), target)
        else {
            return Ok(None);
        };
        let keep = KeepKeysExec::new(Arc::clone(rows_of(source)), keys.iter().map(|key| key.build).collect());
        // The new stage has as many tasks as the build side, so its tasks run on the nodes that keep the keys.
        let broadcast = NetworkBroadcastExec::try_new(Arc::new(BroadcastExec::new(keep.kept()?, 1)), stage.tasks)?;
        let mut stage = stage.clone();
        self.stages += 1;
        (stage.num, stage.plan) = (self.stages, Arc::new(BroadcastExec::new(keep.kept()?, tasks_of(target))));
        let kept: Plan = broadcast.with_input_stage(Stage::Local(stage))?;
        let on = keys.iter().enumerate().map(|(at, key)| {
            let data_type = join.on()[key.position].0.data_type(&left.schema())?;
            let column = |plan: &Plan, at| {
                cast(Arc::new(Column::new(plan.schema().field(at).name(), at)), &plan.schema(), data_type.clone())
            };
            Ok((column(&kept, at)?, column(target, key.probe)?))
        });
        let on = on.collect::<Result<_>>()?;
        let matching = HashJoinExecBuilder::new(kept, Arc::clone(rows_of(target)), on, JoinType::RightSemi)
            .with_partition_mode(PartitionMode::CollectLeft)
            .with_null_equality(join.null_equality());
        let plan = with_child(plan, 0, with_rows_at(left, source, &(Arc::new(keep) as _))?)?;
        with_child(&plan, 1, with_rows_at(right, target, &matching.build_exec()?)?).map(Some)
    }

    /// Follows `keys` down from `plan`. Returns the lowest boundary with several sending tasks, and the keys that reach it.
    fn lowest_boundary<'a>(&self, plan: &'a Plan, keys: Vec<Key>) -> Option<(&'a Plan, Vec<Key>)> {
        if plan.is_network_boundary() && !keys.is_empty() {
            return self.lowest_boundary(rows_of(plan), keys.clone()).or((tasks_of(plan) > 1).then_some((plan, keys)));
        }
        let sources: Vec<_> =
            keys.into_iter().filter_map(|key| Some((key, source_of(&**plan, key.probe, self.config)?))).collect();
        let child = sources.iter().map(|(_, (child, _))| *child).max()?;
        let keys = sources.into_iter().filter(|(_, (other, _))| *other == child).map(|(key, (_, probe))| Key { probe, ..key });
        self.lowest_boundary(plan.children()[child], keys.collect())
    }
}

fn tasks_of(boundary: &Plan) -> usize {
    boundary.as_network_boundary().map_or(1, |boundary| boundary.input_stage().task_count())
}

/// Replaces the rows that cross `boundary`, which is a part of `plan`.
fn with_rows_at(plan: &Plan, boundary: &Plan, rows: &Plan) -> Result<Plan> {
    let replaced = Arc::clone(plan).transform_down(|plan| {
        if !Arc::ptr_eq(&plan, boundary) {
            return Ok(Transformed::no(plan));
        }
        Ok(Transformed::new(with_rows(&plan, Arc::clone(rows))?, true, TreeNodeRecursion::Stop))
    })?;
    if replaced.transformed { Ok(replaced.data) } else { internal_err!("a stage is missing from its plan") }
}
