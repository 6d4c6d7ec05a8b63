//! The way of a statement's answer from its jobs to its reader.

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

/// The channels to a statement's reader, and what has passed them. They outlive the statement's jobs, so jobs use them exempt.
pub(super) struct AnswerChannel {
    pub(super) sender: mpsc::Sender<RecordBatch>,
    /// The lock guards the fields only.
    head: Mutex<Head>,
    pub(super) has_sent: AtomicBool,
    /// The last plan had a join that cannot spill.
    pub(super) has_hash_join: AtomicBool,
}

struct Head {
    schema_sender: Option<oneshot::Sender<(SchemaRef, Vec<String>)>>,
    schema: Option<SchemaRef>,
    /// The last job's batches count as its memory until the reader has left.
    guard: Option<Arc<Guard>>,
}

impl AnswerChannel {
    /// `schema_sender` gets the answer's schema and the URLs of its tables, and `sender` its batches.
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
                // Nobody listens any more: the job is about to be stopped.
                let _ = sender.send((Arc::clone(schema), urls));
            }
            Ok(())
        })
    }

    /// Sends a cached answer, which needs no job.
    pub(super) async fn send_cached(&self, answer: &[RecordBatch]) -> Result<()> {
        for batch in answer {
            self.sender.send(batch.clone()).await.map_err(|_| reader_left())?;
        }
        Ok(())
    }

    /// Whether the next batch has to wait for the reader.
    pub(super) fn is_full(&self) -> bool {
        self.sender.capacity() == 0
    }

    /// Keeps a job's account open for as long as the reader may hold its batches.
    pub(super) fn hold(&self, guard: Arc<Guard>) {
        lock(&self.head).guard = Some(guard);
    }

    /// Adds what a stopped job has done to its failure. If it has sent no row, it never will, and its account is let go.
    pub(super) fn end_job(&self, failure: Failure) -> Failure {
        let has_sent = self.has_sent.load(Ordering::SeqCst);
        if !has_sent {
            lock(&self.head).guard = None;
        }
        Failure { has_sent, has_hash_join: self.has_hash_join.load(Ordering::SeqCst), ..failure }
    }
}

pub(super) fn reader_left() -> Error {
    Error::new(ErrorKind::Cancelled, "the caller went away")
}
