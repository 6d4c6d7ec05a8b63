//! Carries a statement's result from its jobs to its reader.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_guard::{Guard, exempt};
use flightcache_proto::cause::Result;
use flightcache_proto::{Error, ErrorKind};
use tokio::sync::{mpsc, oneshot};

use super::retry::Failure;
use crate::lock;

/// The channels to a statement's reader, and a record of what was sent.
/// The channels outlive the statement's jobs, so a job uses them within `exempt`.
pub(super) struct AnswerChannel {
    pub(super) sender: mpsc::Sender<RecordBatch>,
    /// The lock guards the fields only.
    head: Mutex<Head>,
    pub(super) has_sent: AtomicBool,
    /// Whether the last plan had a join that cannot spill.
    pub(super) has_hash_join: AtomicBool,
}

struct Head {
    schema_sender: Option<oneshot::Sender<(SchemaRef, Vec<String>)>>,
    schema: Option<SchemaRef>,
    /// The memory guard of the statement's last attempt. That attempt's batches count as its memory until the reader has left.
    guard: Option<Arc<Guard>>,
}

impl AnswerChannel {
    /// Creates the channels.
    /// `schema_sender` receives the result's schema and the URLs of its tables, and `sender` receives the batches.
    pub(super) fn new(schema_sender: oneshot::Sender<(SchemaRef, Vec<String>)>, sender: mpsc::Sender<RecordBatch>) -> Self {
        let head = Mutex::new(Head { schema_sender: Some(schema_sender), schema: None, guard: None });
        Self { sender, head, has_sent: AtomicBool::new(false), has_hash_join: AtomicBool::new(false) }
    }

    pub(super) fn begin(&self, schema: &SchemaRef, urls: Vec<String>) -> Result<()> {
        exempt(|| {
            let mut head = lock(&self.head);
            if head.schema.get_or_insert_with(|| Arc::clone(schema)).fields() != schema.fields() {
                return Err(Error::new(ErrorKind::Changed, "the answer's schema changed while the statement ran").into());
            }
            if let Some(sender) = head.schema_sender.take() {
                // Sending fails only if the reader has left, in which case the job is about to be stopped.
                let _ = sender.send((Arc::clone(schema), urls));
            }
            Ok(())
        })
    }

    /// Sends a cached result, which needs no threads for execution.
    pub(super) async fn send_cached(&self, answer: &[RecordBatch]) -> Result<()> {
        for batch in answer {
            self.sender.send(batch.clone()).await.map_err(|_| reader_left())?;
        }
        Ok(())
    }

    /// Returns whether the next batch has to wait for the reader.
    pub(super) fn is_full(&self) -> bool {
        self.sender.capacity() == 0
    }

    /// Keeps a job's memory guard alive for as long as the reader may hold the job's batches.
    pub(super) fn hold(&self, guard: Arc<Guard>) {
        lock(&self.head).guard = Some(guard);
    }

    /// Adds a stopped job's progress to its failure. If the job has sent no row, also releases the job's memory guard.
    pub(super) fn end_job(&self, failure: Failure) -> Failure {
        let has_sent = self.has_sent.load(Ordering::SeqCst);
        if !has_sent {
            lock(&self.head).guard = None;
        }
        Failure { has_sent, has_hash_join: self.has_hash_join.load(Ordering::SeqCst), ..failure }
    }
}

pub(super) fn reader_left() -> Error {
    Error::new(ErrorKind::Cancelled, "the caller disconnected")
}
