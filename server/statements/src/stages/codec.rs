//! Serialises Flightcache's own plan nodes for other cluster nodes. `DataFusion` serialises the rest of a plan.

use std::sync::Arc;

use arrow::compute::SortOptions;
use datafusion::common::{Result, not_impl_err};
use datafusion::execution::TaskContext;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_proto::physical_plan::{PhysicalExtensionCodec, PhysicalPlanDecodeContext, PhysicalProtoConverterExtension};
use flightcache_datafusion::{Cache, codec, to_datafusion};
use flightcache_operators::{CompactBatchesExec, TopRows, TopRowsExec};
use flightcache_pipeline::Memory;
use flightcache_proto::Error;
use prost::Message;
use uuid::Uuid;

use super::drain::DrainExec;
use super::join_keys::{KeepKeysExec, KeptKeysExec, NodeKeys};
use super::task::TaskExec;

/// Tags that identify the kind of plan node in the first byte of its encoding.
const SCAN: u8 = 0;
const COMPACT_BATCHES: u8 = 1;
const DRAIN: u8 = 2;
const TOP_ROWS: u8 = 3;
const TASK: u8 = 4;
const KEEP_KEYS: u8 = 5;
const KEPT_KEYS: u8 = 6;

const MEMORIES: [Memory; 3] = [Memory::Ample, Memory::Short, Memory::Exhausted];

/// The wire format of a [`TopRows`].
#[derive(Message)]
struct TopRowsMessage {
    #[prost(uint32, repeated, tag = "1")]
    partition: Vec<u32>,
    #[prost(uint32, tag = "2")]
    key: u32,
    #[prost(bool, tag = "3")]
    descending: bool,
    #[prost(bool, tag = "4")]
    nulls_first: bool,
    #[prost(uint32, tag = "5")]
    places: u32,
    #[prost(bool, tag = "6")]
    is_dense: bool,
}

/// Encodes and decodes Flightcache's plan nodes. A decoded scan reads through the cache of the node that decodes it.
#[derive(Debug)]
pub(super) struct PlanCodec(pub(super) Arc<dyn Cache>, pub(super) Arc<NodeKeys>);

impl PhysicalExtensionCodec for PlanCodec {
    fn try_encode(
        &self,
        node: Arc<dyn ExecutionPlan>,
        buf: &mut Vec<u8>,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> Result<()> {
        if let Some(compact) = node.downcast_ref::<CompactBatchesExec>() {
            buf.extend([COMPACT_BATCHES, u8::from(compact.reserves())]);
            return Ok(());
        }
        if node.is::<DrainExec>() {
            buf.push(DRAIN);
            return Ok(());
        }
        if let Some(task) = node.downcast_ref::<TaskExec>() {
            buf.extend([TASK, task.memory as u8, u8::from(task.analysis.is_some())]);
            return Ok(());
        }
        if let Some(keep) = node.downcast_ref::<KeepKeysExec>() {
            buf.push(KEEP_KEYS);
            buf.extend(keep.keys.id.as_bytes());
            buf.extend(keep.columns.iter().flat_map(|&column| (column as u32).to_le_bytes()));
            return Ok(());
        }
        if let Some(kept) = node.downcast_ref::<KeptKeysExec>() {
            buf.push(KEPT_KEYS);
            buf.extend(kept.keys.id.as_bytes());
            return Ok(());
        }
        if let Some(top) = node.downcast_ref::<TopRowsExec>() {
            let &TopRows { ref partition, key, options: SortOptions { descending, nulls_first }, places, is_dense } = top.rows();
            let partition = partition.iter().map(|&column| column as u32).collect();
            let message = TopRowsMessage { partition, key: key as u32, descending, nulls_first, places: places as u32, is_dense };
            buf.push(TOP_ROWS);
            buf.extend(message.encode_to_vec());
            return Ok(());
        }
        let Some(scan) = codec::write(&*node, self, converter)? else {
            return not_impl_err!("{} on other nodes", node.name());
        };
        buf.push(SCAN);
        buf.extend(scan);
        Ok(())
    }

    fn try_decode(
        &self,
        buf: &[u8],
        inputs: &[Arc<dyn ExecutionPlan>],
        context: &TaskContext,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        match (buf, inputs) {
            ([SCAN, scan @ ..], []) => {
                codec::read(scan, Arc::clone(&self.0), &PhysicalPlanDecodeContext::new(context, self), converter)
            }
            ([COMPACT_BATCHES, reserves], [input]) => Ok(Arc::new(CompactBatchesExec::new(Arc::clone(input), *reserves != 0))),
            ([DRAIN], [input]) => Ok(Arc::new(DrainExec::new(Arc::clone(input)))),
            ([TASK, memory, is_analyzed], [input]) if let Some(memory) = MEMORIES.into_iter().find(|it| *it as u8 == *memory) => {
                Ok(TaskExec::plan(Arc::clone(input), memory, (*is_analyzed != 0).then(Default::default)))
            }
            ([KEEP_KEYS, rest @ ..], [input]) if let Some((id, columns)) = rest.split_first_chunk() => {
                let columns = columns.as_chunks().0.iter().map(|&column| u32::from_le_bytes(column) as usize).collect();
                Ok(Arc::new(KeepKeysExec { input: Arc::clone(input), columns, keys: self.1.get(Uuid::from_bytes(*id)) }))
            }
            ([KEPT_KEYS, id @ ..], [input]) if let Ok(id) = Uuid::from_slice(id) => {
                Ok(Arc::new(KeptKeysExec { input: Arc::clone(input), keys: self.1.get(id) }))
            }
            ([TOP_ROWS, message @ ..], [input]) if let Ok(message) = TopRowsMessage::decode(message) => {
                let TopRowsMessage { partition, key, descending, nulls_first, places, is_dense } = message;
                let partition = partition.into_iter().map(|column| column as usize).collect();
                let options = SortOptions { descending, nulls_first };
                let rows = TopRows { partition, key: key as usize, options, places: places as usize, is_dense };
                Ok(Arc::new(TopRowsExec::try_new(Arc::clone(input), rows)?))
            }
            _ => Err(to_datafusion(Error::invalid("a part of a plan that cannot be read"))),
        }
    }
}
