//! What only this program's plans have, as bytes for other nodes; `DataFusion` says the rest.

use std::sync::Arc;

use datafusion::common::{Result, not_impl_err};
use datafusion::execution::TaskContext;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_proto::physical_plan::{PhysicalExtensionCodec, PhysicalPlanDecodeContext, PhysicalProtoConverterExtension};
use flightcache_datafusion::{Cache, codec, to_datafusion};
use flightcache_proto::Error;

use super::super::compact_batches::CompactBatchesExec;
use super::drain::DrainExec;

/// First bytes of what is said.
const SCAN: u8 = 0;
const COMPACT_BATCHES: u8 = 1;
const DRAIN: u8 = 2;

/// Says scans of the cache, which are read at the other node through its own.
#[derive(Debug)]
pub(super) struct PlanCodec(pub(super) Arc<dyn Cache>);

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
            _ => Err(to_datafusion(Error::invalid("a part of a plan that cannot be read"))),
        }
    }
}
