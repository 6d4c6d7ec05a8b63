//! The jobs that other nodes' calls run in: one for each statement on each node, however many stages it has there.
//!
//! A call names its statement in a header. On the statement's own node it joins the statement's job, and elsewhere the first call
//! starts a job. A call that brings a plan stays open for as long as its statement runs. The job is stopped when the last of those
//! calls ends, or their sender leaves the cluster. Other calls must not keep it running, because the nodes read from each other.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flightcache_engine::guard;
use flightcache_guard::{Job, Payer, Purpose, Stop};
use flightcache_proto::Result;
use futures::future::BoxFuture;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;

use crate::request::stopped_status;

/// The header that tells another node which distributed statement a call belongs to. Its value is the id of the statement's job.
pub(super) const STATEMENT_HEADER: &str = "flightcache-statement";

/// The header with the id of the node that sends a call.
pub(super) const SENDER_HEADER: &str = "flightcache-sender";
/// Time for which a job outlasts its last plan, in case its statement sends another.
const LINGER: Duration = Duration::from_millis(200);

type JobsById = HashMap<String, (Weak<Job>, Weak<JobOwner>)>;

/// The live jobs of statements and their owners, by id. The lock guards the map, and is held while a job's threads start.
#[derive(Debug, Default)]
pub(crate) struct StatementJobs(Mutex<JobsById>);

/// Stops a job when it is dropped, even if calls still run in that job.
#[derive(Debug)]
pub(crate) struct JobOwner(Weak<Job>);

impl Drop for JobOwner {
    fn drop(&mut self) {
        self.0.upgrade().inspect(|job| job.guard().stop(Stop::Dropped));
    }
}

impl StatementJobs {
    /// Makes the calls for the statement of `job` run in that job, and returns its owner.
    pub(crate) fn own(&self, job: &Arc<Job>) -> Arc<JobOwner> {
        let mut jobs = self.live();
        let entry = jobs.entry(job.guard().id().unwrap_or_default().to_owned()).or_default();
        let known = entry.1.upgrade().filter(|_| entry.0.ptr_eq(&Arc::downgrade(job)));
        let owner = known.unwrap_or_else(|| Arc::new(JobOwner(Arc::downgrade(job))));
        *entry = (Arc::downgrade(job), Arc::downgrade(&owner));
        owner
    }

    fn join(&self, id: &str, payer: Payer) -> Result<Arc<Job>> {
        let mut jobs = self.live();
        if let Some(job) =
            jobs.get(id).and_then(|(job, _)| job.upgrade()).filter(|job| job.guard().cause() != Some(Stop::Dropped))
        {
            return Ok(job);
        }
        let job = Arc::new(guard::job(Purpose::Statement, payer, id.to_owned())?);
        jobs.insert(id.to_owned(), (Arc::downgrade(&job), Weak::new()));
        Ok(job)
    }

    fn live(&self) -> MutexGuard<'_, JobsById> {
        let mut jobs = self.0.lock();
        jobs.retain(|_, (job, _)| job.strong_count() > 0);
        jobs
    }

    /// Handles another node's call for a distributed statement, on that statement's threads and under its limits. Operators that
    /// the call starts keep running on those threads. A call with a plan has `sender_lost`, which ends when its sender is gone.
    pub(super) async fn answer(
        &self,
        statement: Option<String>,
        sender_lost: Option<BoxFuture<'static, ()>>,
        payer: Payer,
        call: BoxFuture<'static, Response<Body>>,
    ) -> Result<Response<Body>> {
        // A ping belongs to no statement.
        let Some(id) = statement else {
            let answered = AbortOnDropHandle::new(guard::shared_threads()?.handle().spawn(call)).await;
            return Ok(answered.unwrap_or_else(|_| stopped(Stop::Panicked).into_http()));
        };
        let job = self.join(&id, payer)?;
        let running = sender_lost.map(|sender_lost| {
            let (owner, ended) = (self.own(&job), CancellationToken::new());
            let running = ended.clone().drop_guard();
            #[expect(clippy::disallowed_methods, reason = "this task stops the job, so it must not be a part of it")]
            tokio::spawn(async move {
                ended.run_until_cancelled(sender_lost).await;
                tokio::time::sleep(LINGER).await;
                drop(owner);
            });
            running
        });
        let response = job.run(call).await.unwrap_or_else(|cause| stopped(cause).into_http());
        Ok(response.map(|body| if body.is_end_stream() { body } else { until_stopped(body, job, running) }))
    }
}

fn stopped(cause: Stop) -> Status {
    stopped_status(&guard::stopped("the statement", cause))
}

/// Wraps a response body so that it ends with an error once `job` is stopped. Otherwise the receiver would mistake the truncated
/// stream for a complete result.
fn until_stopped(mut body: Body, job: Arc<Job>, running: Option<DropGuard>) -> Body {
    let frames = async_stream::stream! {
        let _running = running;
        loop {
            let frame = tokio::select! {
                biased;
                frame = body.frame() => frame,
                _ = job.guard().stopped() => None,
            };
            if let Some(cause) = job.guard().cause() {
                let mut trailers = HeaderMap::new();
                yield stopped(cause).add_header(&mut trailers).map(|()| Frame::<Bytes>::trailers(trailers));
                break;
            }
            let Some(frame) = frame else { break };
            yield frame;
        }
    };
    Body::new(StreamBody::new(frames))
}
