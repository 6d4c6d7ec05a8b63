//! Runs puts and deletes, with their audit lines and metrics, and has the caches invalidated.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Result;
use flightcache_proto::action::OverwrittenObject;
use flightcache_proto::write::{DeleteRequest, Deleted, PutRequest, Written};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use crate::fill::{Change, Transfer};
use crate::{Batches, PutCall, TableWriter};

impl TableWriter {
    /// Writes batches, and commits when their stream ends without an error. Dropping the future before that aborts the put.
    pub fn put(
        self: &Arc<Self>,
        request: PutRequest,
        schema: SchemaRef,
        batches: Batches,
        caller: &Caller,
    ) -> BoxFuture<'static, Result<Written>> {
        self.put_partitioned(request, Vec::new(), schema, batches, caller)
    }

    /// Like [`Self::put`], but writes into `key=value` directories for the columns `keys`. The batches must be sorted by these
    /// columns.
    pub fn put_partitioned(
        self: &Arc<Self>,
        request: PutRequest,
        keys: Vec<String>,
        schema: SchemaRef,
        batches: Batches,
        caller: &Caller,
    ) -> BoxFuture<'static, Result<Written>> {
        let (writer, running) = (Arc::clone(self), Arc::clone(self));
        let caller = caller.clone();
        let url = request.url.clone();
        let meter = ScanMeter::charged_to(self.engine.ledger(), &caller);
        let put = move |cancel| meter.paying(running.run_put(PutCall { request, schema, caller, cancel }, keys, batches).boxed());
        async move { writer.run(&url, put).await }.boxed()
    }

    /// Deletes an object, a dataset or a prefix. Once started, the delete continues even if the future is dropped.
    pub fn delete(self: &Arc<Self>, request: DeleteRequest, caller: &Caller) -> BoxFuture<'static, Result<Deleted>> {
        let (writer, running) = (Arc::clone(self), Arc::clone(self));
        let caller = caller.clone();
        let url = request.url.clone();
        let meter = ScanMeter::charged_to(self.engine.ledger(), &caller);
        let delete = move |_| meter.paying(running.run_delete(request, caller).boxed());
        async move { writer.run(&url, delete).await }.boxed()
    }

    async fn run_put(self: Arc<Self>, call: PutCall, keys: Vec<String>, batches: Batches) -> Result<Written> {
        let mut change = None;
        let result = if keys.is_empty() {
            self.write_one(&call, batches, &mut change).await
        } else {
            self.write_partitioned(&call, &keys, batches, &|changes| self.publish_objects(changes).boxed()).await
        };
        let (url, rows, bytes) = result.as_ref().map_or((&call.request.url, 0, 0), |put| (&put.url, put.rows, put.bytes));
        call.caller.audit(&format!("put {}", call.request.mode), url, rows, bytes, outcome(&result));
        self.engine.metrics().writes.with_label_values(&["put", outcome(&result)]).inc();
        self.engine.metrics().written_bytes.inc_by(bytes);
        self.publish_change(change).await;
        result
    }

    async fn run_delete(self: Arc<Self>, request: DeleteRequest, caller: Caller) -> Result<Deleted> {
        let mut change = None;
        let result = self.remove(&request, &caller, &mut change).await;
        let what = if request.recursive { "delete recursive" } else { "delete" };
        caller.audit(what, &request.url, 0, result.as_ref().map_or(0, |deleted| deleted.bytes), outcome(&result));
        self.engine.metrics().writes.with_label_values(&["delete", outcome(&result)]).inc();
        self.publish_change(change).await;
        result
    }

    async fn publish_change(&self, change: Option<Change>) {
        if let Some(change) = change {
            self.engine.changes.invalidate_written(&change.url, change.version.clone()).await;
            self.filler.publish_all(vec![change]).await;
        }
    }

    async fn publish_objects(&self, changes: Vec<Change>) {
        let object = |change: &Change| OverwrittenObject { url: change.url.clone(), version: change.version.clone() };
        self.engine.changes.invalidate_objects(changes.iter().map(object).collect()).await;
        self.filler.publish_all(changes).await;
    }

    /// Responds to another node's notice of a write.
    pub async fn answer_peer(&self, body: &[u8], caller: &Caller) -> Result<Vec<Bytes>> {
        caller.check_server()?;
        match serde_json::from_slice(body) {
            Ok(Transfer::Offered(offer)) => self.filler.accept(&offer).await,
            Ok(Transfer::OfferedObjects(offers)) => self.filler.accept_all(offers).await,
            Ok(Transfer::Read(offer, range)) => return self.filler.read_offered(&offer, range).await,
            Ok(Transfer::ReadObjects(offers)) => return self.filler.read_offered_objects(&offers).await,
            Err(_) => return self.engine.changes.answer_peer(body).await,
        }
        Ok(Vec::new())
    }
}

fn outcome<T>(result: &Result<T>) -> &'static str {
    result.as_ref().err().map_or("ok", |error| error.kind.as_str())
}
