//! The sizing curve of the whole cluster, which is the sum of its nodes' curves.

use std::sync::Arc;

use flightcache_proto::action::{self, Sizing, UsageRequest};
use flightcache_proto::{Error, Result};
use tokio_util::task::AbortOnDropHandle;

use super::{Activity, PATIENCE};

impl Activity {
    /// The cluster's curve; or for another node, this one's.
    pub(crate) async fn sizing_report(&self, request: UsageRequest) -> Result<Sizing> {
        if !request.passed_on {
            return self.sizing().await;
        }
        self.caller.check_server()?;
        let mut own = Sizing::default();
        own.add(self.engine.sizing());
        Ok(own)
    }

    /// Runs outside any job, since it connects to other nodes.
    pub(crate) async fn sizing(&self) -> Result<Sizing> {
        let engine = Arc::clone(&self.engine);
        let body = serde_json::to_vec(&UsageRequest { passed_on: true }).map_err(|e| Error::internal(e.to_string()))?;
        let collect = async move {
            let mut sizing = Sizing::default();
            sizing.add(engine.sizing());
            for (node, response) in engine.peers().act_on_all(action::SIZING, &body, PATIENCE).await {
                match response.ok().and_then(|parts| serde_json::from_slice::<Sizing>(parts.first()?).ok()) {
                    Some(theirs) => sizing.add(theirs.points),
                    None => sizing.missing_nodes.push(node.id),
                }
            }
            sizing.points.retain(|point| point.capacity_bytes > 0);
            sizing
        };
        flightcache_guard::exempt(|| AbortOnDropHandle::new(self.io.spawn(collect)))
            .await
            .map_err(|e| Error::internal(e.to_string()))
    }
}
