//! Writes to a scratch dataset, which is stored on the cluster's own nodes.

use std::sync::Arc;

use bytes::Bytes;
use flightcache_proto::write::{PutMode, PutRequest, Written};
use flightcache_proto::{Error, Result};
use flightcache_scratch::{DatasetName, Put, PutOptions, Scratch};

use crate::layout::WriteLayout;
use crate::pipeline::Sink;
use crate::{Batches, PutCall, TableWriter, about, as_directory, unwritten};

impl Sink for Put {
    async fn send(&mut self, bytes: Bytes) -> Result<()> {
        self.write(bytes).await
    }
}

/// Fails if another dataset has the same name in a different letter case. SQL finds a table in any letter case, so a second
/// spelling would change what existing queries read.
pub(super) fn check_spelling(scratch: &Scratch, name: &DatasetName) -> Result<()> {
    let own = name.as_str();
    if own.contains('/') || scratch.schema_tag(name).is_some() {
        return Ok(());
    }
    let folded = own.to_lowercase();
    let is_alike =
        |other: &str| if other.is_ascii() { other.eq_ignore_ascii_case(&folded) } else { other.to_lowercase() == folded };
    if scratch.names("").iter().any(|other| other != name && is_alike(other.as_str())) {
        return Err(Error::invalid(format!("{}: a dataset of this name already exists in another letter case", name.url())));
    }
    Ok(())
}

impl TableWriter {
    pub(super) async fn put_in_scratch(
        &self,
        scratch: &Arc<Scratch>,
        call: &PutCall,
        mut layout: WriteLayout,
        batches: Batches,
    ) -> Result<Written> {
        let PutRequest { url, mode, ttl, redundancy, token, .. } = call.request.clone();
        let name = DatasetName::from_url(&url)?;
        scratch.caught_up().await.map_err(unwritten)?;
        check_spelling(scratch, &name)?;
        let mut schema_tag = layout.schema_tag();
        if mode == PutMode::Append {
            let directory = as_directory(&name.url());
            // Read the schema hash before the schema itself. If the dataset is replaced with a different schema after this
            // point, the hash no longer matches and the commit fails.
            if let Some(tag) = scratch.schema_tag(&name)
                && let Some(table) =
                    call.unless_cancelled(self.targets.existing_table(&directory, &directory)).await.map_err(unwritten)?
            {
                layout = layout.appended_to(&table).map_err(|error| about(&url, &error))?;
                schema_tag = tag;
            }
        }
        let options = PutOptions { mode, ttl, redundancy, token, owner: call.caller.name().to_owned(), schema_tag };
        let mut put = scratch.put(name, options).await.map_err(unwritten)?;
        let (rows, _) = self.budget.encode(call, &Arc::new(layout), batches, &mut put).await?;
        put.commit(rows).await
    }
}
