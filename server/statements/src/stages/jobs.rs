//! The jobs that other nodes' calls run in: one for each statement on each node, however many stages it has there.
//!
//! A call names its statement in a header. On the statement's own node it joins the statement's job. Elsewhere the first call starts a job,
//! which lasts until the last call ends. A call that brings a plan stays open for as long as its statement runs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use flightcache_engine::guard;
use flightcache_guard::{Job, Payer, Purpose, Stop};
use flightcache_proto::Result;
use futures::future::BoxFuture;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;

use crate::lock;
use crate::request::stopped_status;

/// The header that tells another node which distributed statement a call belongs to. Its value is the id of the statement's job.
pub(super) const STATEMENT_HEADER: &str = "flightcache-statement";

/// The live jobs of statements, by id. The lock guards the map, and is held while a job's threads start.
#[derive(Debug, Default)]
pub(crate) struct StatementJobs(Mutex<HashMap<String, Weak<Job>>>);

/// A handle to the job (the threads and resource limits) of a statement that this node coordinates. While it exists, calls from
/// other nodes for that statement run in the same job. Dropping it stops the job, even if such calls are still running.
pub(crate) struct SharedJob(Arc<Job>);

impl Drop for SharedJob {
    fn drop(&mut self) {
        self.0.guard().stop(Stop::Dropped);
    }
}

impl StatementJobs {
    pub(crate) fn share(&self, job: &Arc<Job>) -> SharedJob {
        self.live().insert(job.guard().id().unwrap_or_default().to_owned(), Arc::downgrade(job));
        SharedJob(Arc::clone(job))
    }

    fn join(&self, id: &str, payer: Payer) -> Result<Arc<Job>> {
        let mut jobs = self.live();
        if let Some(job) = jobs.get(id).and_then(Weak::upgrade) {
            return Ok(job);
        }
        let job = Arc::new(Job::new(guard::threads(Purpose::Statement)?, payer, id.to_owned()));
        jobs.insert(id.to_owned(), Arc::downgrade(&job));
        Ok(job)
    }

    fn live(&self) -> MutexGuard<'_, HashMap<String, Weak<Job>>> {
        let mut jobs = lock(&self.0);
        jobs.retain(|_, job| job.strong_count() > 0);
        jobs
    }

    /// Handles another node's call for a distributed statement, on that statement's threads and under its limits. Operators that
    /// the call starts keep running on those threads.
    pub(super) async fn answer(
        &self,
        statement: Option<String>,
        payer: Payer,
        call: BoxFuture<'static, Response<Body>>,
    ) -> Result<Response<Body>> {
        // A ping belongs to no statement.
        let Some(id) = statement else {
            let answered = AbortOnDropHandle::new(guard::shared_threads()?.handle().spawn(call)).await;
            return Ok(answered.unwrap_or_else(|_| stopped(Stop::Panicked).into_http()));
        };
        let job = self.join(&id, payer)?;
        let response = job.run(call).await.unwrap_or_else(|cause| stopped(cause).into_http());
        Ok(response.map(|body| if body.is_end_stream() { body } else { until_stopped(body, job) }))
    }
}

fn stopped(cause: Stop) -> Status {
    stopped_status(&guard::stopped("the statement", cause))
}

/// Wraps a response body so that it ends with an error once `job` is stopped. Otherwise the receiver would mistake the truncated
/// stream for a complete result.
fn until_stopped(mut body: Body, job: Arc<Job>) -> Body {
    let frames = async_stream::stream! {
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
