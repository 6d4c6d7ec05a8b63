//! Lets a statement with an idle reader release its admission permit, so that cursors and streams block no other statement.
//!
//! 1. The reader has requested nothing for [`IDLE_AFTER`], and its channel is full, so the statement's operators wait.
//! 2. The statement exchanges its permit for a permit of the paused queue. That queue is limited, because a paused statement
//!    keeps its memory and threads.
//! 3. When the reader continues, it gets no batch until the statement is admitted again. So the operators wait until then.
//!
//! Tests: `ci/tests/test_connections.py`.

use std::convert::Infallible;
use std::time::Duration;

use flightcache_base::fair_queue::FairPermit;
use flightcache_base::telemetry::meter::ScanMeter;
use tokio::sync::{Notify, watch};

use super::channel::AnswerChannel;
use super::supervisor::Supervisor;
use crate::request::StatementRequest;

const IDLE_AFTER: Duration = Duration::from_millis(200);

/// The signals with which a statement is paused while its client reads no rows, and is resumed when the client continues.
#[derive(Default)]
pub(super) struct ReaderPace {
    reads: Notify,
    is_paused: watch::Sender<bool>,
}

impl ReaderPace {
    /// Waits until the reader may take a batch.
    /// The reader must also watch the supervisor, which may end while the statement is paused.
    pub(super) async fn before_read(&self) {
        self.reads.notify_one();
        // The sender is in `self`, so this cannot fail.
        let _ = self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await;
    }

    /// Holds an admission permit whenever the reader is not idle. Dropping the future releases any permit that it holds.
    pub(super) async fn hold(
        &self,
        mut turn: FairPermit,
        channel: &AnswerChannel,
        supervisor: &Supervisor,
        request: &StatementRequest,
    ) -> Infallible {
        let share = ScanMeter::as_ref(&request.meter);
        loop {
            let idle = async {
                tokio::time::sleep(IDLE_AFTER).await;
                while !channel.is_full() {
                    tokio::time::sleep(IDLE_AFTER).await;
                }
                supervisor.paused.acquire(share, None).await
            };
            let place = tokio::select! {
                biased;
                () = self.reads.notified() => continue,
                place = idle => place,
            };
            self.is_paused.send_replace(true);
            drop(turn);
            self.reads.notified().await;
            // Leave the queue of paused statements before waiting for a permit to run. That queue is bounded, and a running
            // statement can only pause and release its permit if the queue has a free place.
            drop(place);
            // Wait for readmission without the usual queue timeout, because failing now would lose a partly read result. The
            // statement's overall timeout still applies.
            turn = supervisor.running.acquire(share, request.caller.limits().statements).await;
            self.is_paused.send_replace(false);
        }
    }
}
