//! Carries a statement's result from the threads that compute it to the client's stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_guard::{Guard, exempt};
use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::retry::Failure;

/// The channels that carry a statement's result to its reader, and a record of what was sent. They outlive each execution
/// attempt, so an attempt uses them within `exempt`, which suspends its resource limits.
pub(super) struct AnswerChannel {
    pub(super) sender: mpsc::Sender<RecordBatch>,
    /// The result's schema, the sender for that schema, and the memory tracker. The lock is held only to read or update these
    /// fields.
    head: Mutex<Head>,
    pub(super) has_sent: AtomicBool,
    /// Whether the last plan had a join that cannot spill.
    pub(super) has_hash_join: AtomicBool,
}

struct Head {
    schema_sender: Option<oneshot::Sender<(SchemaRef, Vec<String>)>>,
    schema: Option<SchemaRef>,
    /// The memory tracker of the statement's last execution attempt. The attempt's batches stay charged to it until the result's
    /// reader is dropped.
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
            let mut head = self.head.lock();
            if head.schema.get_or_insert_with(|| Arc::clone(schema)).fields() != schema.fields() {
                return Err(Error::new(ErrorKind::Changed, "the answer's schema changed while the statement ran"));
            }
            if let Some(sender) = head.schema_sender.take() {
                // Sending fails only if the result's reader was dropped, in which case the statement is about to be stopped.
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

    /// Keeps the memory tracker of an execution attempt alive for as long as the reader may hold that attempt's batches.
    pub(super) fn hold(&self, guard: Arc<Guard>) {
        self.head.lock().guard = Some(guard);
    }

    /// Adds the progress of a stopped execution attempt to `failure`, for deciding on a retry. If the attempt has sent no rows,
    /// also releases its memory tracker.
    pub(super) fn end_job(&self, failure: Failure) -> Failure {
        let has_sent = self.has_sent.load(Ordering::SeqCst);
        if !has_sent {
            self.head.lock().guard = None;
        }
        Failure { has_sent, has_hash_join: self.has_hash_join.load(Ordering::SeqCst), ..failure }
    }
}

pub(super) fn reader_left() -> Error {
    Error::new(ErrorKind::Cancelled, "the caller disconnected")
}
