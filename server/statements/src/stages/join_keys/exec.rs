//! The two operators that pass the keys of a build side from one task to another task on the same node.
//!
//! If the build side fails or is dropped, its keys never become complete. Their reader then waits until the statement ends.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};

use arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties as _};
use flightcache_guard::exempt;
use flightcache_operators::own;
use flightcache_piece::held_bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use crate::stages::Plan;

/// The keys of one join on one node. They are freed when they have been read, or with the plans of both tasks.
#[derive(Debug)]
pub(crate) struct Keys {
    pub(crate) id: Uuid,
    /// The keys so far. The channel's lock is held only to read or change them.
    progress: watch::Sender<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The keys of each partition that has ended.
    partitions: Vec<(Vec<RecordBatch>, MemoryReservation)>,
    is_complete: bool,
}

/// The keys that this node keeps for the statements of other nodes. The lock guards the map, and is taken within `exempt`.
#[derive(Debug, Default)]
pub(crate) struct NodeKeys(Mutex<HashMap<Uuid, Weak<Keys>>>);

impl NodeKeys {
    pub(crate) fn get(&self, id: Uuid) -> Arc<Keys> {
        exempt(|| {
            let mut all = self.0.lock();
            all.retain(|_, keys| keys.strong_count() > 0);
            let keys = all.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| Keys::new(id));
            all.insert(id, Arc::downgrade(&keys));
            keys
        })
    }
}

impl Keys {
    fn new(id: Uuid) -> Arc<Self> {
        Arc::new(Self { id, progress: watch::Sender::default() })
    }
}

/// Passes its input on unchanged, and keeps a copy of the key columns.
#[derive(Clone, Debug)]
pub(crate) struct KeepKeysExec {
    pub(crate) input: Plan,
    pub(crate) columns: Vec<usize>,
    pub(crate) keys: Arc<Keys>,
}

impl KeepKeysExec {
    pub(super) fn new(input: Plan, columns: Vec<usize>) -> Self {
        Self { input, columns, keys: Keys::new(Uuid::new_v4()) }
    }

    /// Returns the operator that reads the keys.
    pub(super) fn kept(&self) -> Result<Plan> {
        let input = Arc::new(EmptyExec::new(Arc::new(self.schema().project(&self.columns)?)));
        Ok(Arc::new(KeptKeysExec { input, keys: Arc::clone(&self.keys) }))
    }
}

impl DisplayAs for KeepKeysExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.columns.iter().map(|&at| self.schema().field(at).name().clone()).collect();
        write!(f, "KeepKeysExec: keys=[{}]", names.join(", "))
    }
}

impl ExecutionPlan for KeepKeysExec {
    flightcache_dialect::single_input_operator!("KeepKeysExec", |old, input| Arc::new(Self { input, ..old.clone() }));

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let (columns, keys) = (self.columns.clone(), Arc::clone(&self.keys));
        let partitions = self.input.output_partitioning().partition_count();
        let reservation = MemoryConsumer::new(format!("KeepKeysExec[{partition}]")).register(context.memory_pool());
        let mut input = self.input.execute(partition, context)?;
        let batches = async_stream::try_stream! {
            let mut kept = Vec::new();
            while let Some(batch) = input.try_next().await? {
                let copy = own(&batch.project(&columns)?)?;
                reservation.try_grow(held_bytes(copy.columns()))?;
                kept.push(copy);
                yield batch;
            }
            keys.progress.send_modify(|progress| {
                progress.partitions.push((kept, reservation));
                progress.is_complete = progress.partitions.len() == partitions;
            });
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }
}

/// Returns the keys that a [`KeepKeysExec`] has kept on this node, once all its partitions have ended.
#[derive(Debug)]
pub(crate) struct KeptKeysExec {
    /// An empty plan with the schema of the keys.
    pub(crate) input: Plan,
    pub(crate) keys: Arc<Keys>,
}

flightcache_dialect::shown_by_name!(KeptKeysExec);

impl ExecutionPlan for KeptKeysExec {
    flightcache_dialect::single_input_operator!("KeptKeysExec", |old, input| Arc::new(Self {
        input,
        keys: Arc::clone(&old.keys)
    }));

    fn execute(&self, _: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let keys = Arc::clone(&self.keys);
        let batches = async_stream::stream! {
            // This cannot fail, because `keys` keeps the sender alive.
            _ = keys.progress.subscribe().wait_for(|progress| progress.is_complete).await;
            for (batches, _reservation) in keys.progress.send_replace(Progress::default()).partitions {
                for batch in batches {
                    yield Ok(batch);
                }
            }
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }
}
