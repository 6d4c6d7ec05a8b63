//! A put to a dataset in the cluster.

use std::sync::Arc;

use bytes::Bytes;
use flightcache_proto::Result;
use flightcache_proto::write::{PutMode, PutRequest, Written};
use flightcache_scratch::{DatasetName, Put, PutOptions, Scratch};

use super::layout::Layout;
use super::pipeline::Sink;
use super::{Batches, PutCall, Writer, about, as_directory};

impl Sink for Put {
    async fn send(&mut self, bytes: Bytes) -> Result<()> {
        self.write(bytes).await
    }
}

impl Writer {
    pub(super) async fn put_in_scratch(
        &self,
        scratch: &Arc<Scratch>,
        call: &PutCall,
        mut layout: Layout,
        batches: Batches,
    ) -> Result<Written> {
        let PutRequest { url, mode, ttl, redundancy, token, .. } = call.request.clone();
        let name = DatasetName::from_url(&url)?;
        let mut schema_tag = layout.schema_tag();
        if mode == PutMode::Append {
            scratch.catch_up().await;
            let directory = as_directory(&name.url());
            // The tag is read first: if the dataset is replaced by another schema from here on, the commit fails.
            if let Some(tag) = scratch.schema_tag(&name)
                && let Some(table) = call.unless_cancelled(self.existing_table(&directory, &directory)).await?
            {
                layout = layout.appended_to(&table).map_err(|error| about(&url, &error))?;
                schema_tag = tag;
            }
        }
        let options = PutOptions { mode, ttl, redundancy, token, owner: call.caller.name().to_owned(), schema_tag };
        let mut put = scratch.put(name, options).await?;
        let (rows, _) = self.encode(call, &Arc::new(layout), batches, &mut put).await?;
        put.commit(rows).await
    }
}
