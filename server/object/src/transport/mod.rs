//! HTTP to an object store, below `object_store`: retries, deadlines, throttling, and failures without secrets.
//!
//! ```text
//!  request --admission.rs--> attempt --+-- response.rs --> object_store
//!     ^                                |
//!     +------- retry, hedge -----------+-- failure.rs ---> a one-sentence error message
//! ```
//!
//! `object_store` retries no request itself. It only resumes an interrupted body, with a new request through this module.
//! `token_service.rs` is the client for the services that issue credentials. `write.rs` sends the requests that change a store.
//! `api.rs` is the client for catalogs. `billing.rs` says which requests have a price. `crawl.rs` warns of slow responses.

mod admission;
pub mod api;
mod billing;
mod blob_batch;
mod client;
mod crawl;
mod failure;
mod progress;
mod redact;
mod response;
mod retry;
#[cfg(test)]
mod tests;
mod token_service;
mod write;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use flightcache_base::telemetry::meter::with_current_payer;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::store_use::{StoreCounter, Verb};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use prometheus::IntCounter;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::admission::Admission;
use self::admission::{MAX_PROBE_INTERVAL, Ticket, Turn};
use self::billing::verb_of;
use self::crawl::CrawlWarnings;
pub(super) use self::failure::{Failure, describe};
pub(super) use self::progress::Progress;
use self::redact::Secrets;
use self::retry::{MAX_BACKOFF, backoff};
pub(super) use self::token_service::{BoundedCredentials, CREDENTIALS_TIMEOUT, TokenService};
pub(super) use self::write::complete_if_absent;
use super::options::ClientSettings;
use super::url::Cloud;
use crate::aws::RenewedKeys;

/// The defaults of `--store-timeout` and `--store-retries`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: usize = 10;
/// How long after its last progress a request fails, with the default settings. Together with the wait for a permit, this stays
/// under 30 s.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(22);
const MIN_SILENCE: Duration = Duration::from_secs(5);

/// The timeouts and the retry limit of requests to a store.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetryPolicy {
    retries: usize,
    /// Time without a response after which one attempt fails.
    timeout: Duration,
    /// Time without a response after which another attempt is sent in parallel with the first.
    silence: Duration,
    /// Time without a new byte after which a response body is resumed with a new request.
    body_idle: Duration,
    /// Time without progress after which the whole request fails.
    deadline: Duration,
}

impl RetryPolicy {
    pub(super) fn new(timeout: Duration, retries: usize) -> Self {
        // Cap the timeout, so that adding it to an `Instant` cannot overflow.
        let timeout = timeout.min(Duration::from_hours(24));
        let is_raised = timeout > DEFAULT_TIMEOUT || retries > DEFAULT_RETRIES;
        let all_attempts = timeout.max(MAX_BACKOFF) * (retries.min(10_000) as u32 + 1);
        Self {
            retries,
            timeout,
            silence: MIN_SILENCE.max(timeout / 6),
            body_idle: if is_raised { timeout } else { timeout.min(DEFAULT_DEADLINE / 2) },
            deadline: if is_raised { all_attempts.max(DEFAULT_DEADLINE) } else { DEFAULT_DEADLINE },
        }
    }
}

/// The HTTP transport for all requests to one source's store. Clones share the connections and the admission control.
#[derive(Clone, Debug)]
pub(super) struct Transport(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    client: HttpClient,
    cloud: Cloud,
    allows_http: bool,
    policy: RetryPolicy,
    admission: Arc<Admission>,
    requests: IntCounter,
    counter: StoreCounter,
    retried: IntCounter,
    throttled: IntCounter,
    crawl_warnings: CrawlWarnings,
    /// Whether the store has rejected an upload for lacking a checksum, as a bucket with Object Lock does.
    needs_checksums: AtomicBool,
    /// The keys that sign uploads to S3.
    upload_keys: OnceLock<RenewedKeys>,
}

impl Transport {
    pub(super) fn new(
        cloud: Cloud,
        client: &ClientSettings,
        timeout: Duration,
        retries: usize,
        metrics: &Metrics,
    ) -> Result<Self, String> {
        let policy = RetryPolicy::new(client.timeout.unwrap_or(timeout), retries);
        let http = client::of_source(&client.options)?;
        Ok(Self::over(http, cloud, client.allows_http, policy, metrics))
    }

    fn over(client: HttpClient, cloud: Cloud, allows_http: bool, policy: RetryPolicy, metrics: &Metrics) -> Self {
        Self(Arc::new(Shared {
            client,
            cloud,
            allows_http,
            policy,
            admission: Arc::new(Admission::new(policy.deadline)),
            requests: metrics.store_http_requests.clone(),
            counter: StoreCounter::new(metrics),
            retried: metrics.store_retries.clone(),
            throttled: metrics.store_throttled.clone(),
            crawl_warnings: CrawlWarnings::default(),
            needs_checksums: AtomicBool::new(false),
            upload_keys: OnceLock::new(),
        }))
    }

    /// Sets the keys with which an upload is signed again after a checksum has been added to it.
    pub(super) fn sign_checksums_with(&self, keys: RenewedKeys) {
        self.0.upload_keys.get_or_init(|| keys);
    }

    pub(super) fn admission(&self) -> Arc<Admission> {
        Arc::clone(&self.0.admission)
    }

    /// Returns the retry configuration with which `object_store` resumes an interrupted response body.
    pub(super) fn resumption(&self) -> RetryConfig {
        let backoff = BackoffConfig { max_backoff: Duration::from_secs(1), ..BackoffConfig::default() };
        RetryConfig { max_retries: self.0.policy.retries, retry_timeout: Duration::MAX, backoff }
    }

    /// Sends a request, retrying until it has a response or runs out of attempts or time. Dropping the future cancels all
    /// attempts except probes.
    ///
    /// An attempt that gets no response is not cancelled, because the store may only be slow. The next attempt runs in
    /// parallel, and the first response wins.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let Shared { cloud, policy, admission, .. } = &*self.0;
        if request.uri().scheme_str() == Some("http") && !self.0.allows_http {
            return Err(Failure::plain_http(*cloud));
        }
        if !request.method().is_safe() {
            return Box::pin(self.0.send_write(request)).await;
        }
        let progress = request.extensions().get::<Progress>().cloned().unwrap_or_default();
        let retries = progress.retries(policy.retries);
        let path = xxh3_64(request.uri().path_and_query().map_or("", |path| path.as_str()).as_bytes());
        let arrived_at = Instant::now();
        let deadline = || admission.shorten(progress.deadline(policy.deadline), arrived_at);
        let mut pending: FuturesUnordered<BoxFuture<'static, Result<HttpResponse, Failure>>> = FuturesUnordered::new();
        let mut attempts = 0;
        let mut send_at = arrived_at;
        let mut last_failure = None;
        loop {
            let is_first = attempts == 0;
            let turn = async {
                if send_at > Instant::now() {
                    sleep_until(send_at).await;
                }
                admission.turn(path, is_first, &progress).await
            };
            tokio::select! {
                biased;
                () = admission.until(|contact| contact.is_failing_fast), if !progress.is_check() => {
                    return Err(Failure::left_to_others(*cloud, admission.contact().is_reached));
                }
                Some(outcome) = pending.next() => match outcome {
                    Err(failure) if failure.is_transient => {
                        last_failure = Some(failure);
                        // No backoff is needed during an outage, because the probe interval already paces the attempts.
                        send_at = Instant::now() + if admission.outage().is_some() { Duration::ZERO } else { backoff(attempts) };
                    }
                    Err(failure) if failure.kind == flightcache_proto::ErrorKind::Denied && !progress.is_check() => {
                        admission.denied.notify_one();
                        return Err(failure);
                    }
                    outcome => return outcome,
                },
                () = sleep_until(deadline()) => {
                    if deadline() <= Instant::now() {
                        let silent = || Failure::silent(*cloud, progress.idle());
                        let of_others = || admission.outage().filter(|_| pending.is_empty()).map(|failure| failure.for_others());
                        return Err(last_failure.or_else(of_others).unwrap_or_else(silent));
                    }
                }
                turn = turn, if attempts <= retries => {
                    attempts += 1;
                    match turn {
                        Turn::ProbeFailed(failure) => last_failure = last_failure.or(Some(failure)),
                        Turn::Send(ticket) => {
                            let is_probe = ticket.is_probe();
                            send_at = Instant::now() + if is_probe { MAX_PROBE_INTERVAL } else { policy.silence };
                            let attempt = Arc::clone(&self.0).attempt(request.clone(), ticket, progress.clone());
                            pending.push(if is_probe { detached(attempt) } else { attempt.boxed() });
                        }
                    }
                }
            }
            if attempts > retries
                && pending.is_empty()
                && let Some(failure) = last_failure
            {
                return Err(failure);
            }
        }
    }
}

/// Runs a probe in its own task, so that it continues if its request is dropped, because other requests wait for its outcome.
/// The attempt's timeout bounds the task.
fn detached(
    attempt: impl Future<Output = Result<HttpResponse, Failure>> + Send + 'static,
) -> BoxFuture<'static, Result<HttpResponse, Failure>> {
    let task = tokio::spawn(with_current_payer(attempt));
    async move { task.await.unwrap_or_else(|panic| Err(flightcache_proto::Error::internal(panic.to_string()).into())) }.boxed()
}

impl Shared {
    /// Sends one attempt, and counts it in the request metrics. The attempt is marked as free if it never reached the store, or
    /// if the store does not bill its response.
    async fn execute(&self, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
        let verb = verb_of(request);
        self.requests.inc();
        self.counter.count_request(verb);
        let response = self.client.execute(request.clone()).await;
        let (head, mut body) = response
            .inspect_err(|error| {
                if error.kind() == HttpErrorKind::Connect {
                    self.counter.waive_request(verb);
                }
            })?
            .into_parts();
        let mut code = String::new();
        if head.status.is_client_error() {
            let bytes = failure::error_body(body).await;
            code = failure::code_and_message(&head, &bytes).0;
            body = bytes.into();
        }
        if billing::is_free(self.cloud, head.status, &code) {
            self.counter.waive_request(verb);
        }
        Ok(HttpResponse::from_parts(head, body))
    }

    /// Sends one HTTP request, and reports its outcome to the admission control through `ticket`.
    async fn attempt(
        self: Arc<Self>,
        request: HttpRequest,
        mut ticket: Ticket,
        progress: Progress,
    ) -> Result<HttpResponse, Failure> {
        progress.count_attempt();
        let response = timeout(self.policy.timeout, self.execute(&request));
        tokio::pin!(response);
        let response = tokio::select! {
            biased;
            response = &mut response => response,
            () = sleep(self.policy.silence) => {
                if ticket.silent(Failure::not_responding(self.cloud), self.policy.silence) {
                    progress.release_permit();
                }
                response.await
            }
        };
        let outcome = match response {
            Ok(Ok(response)) => self.accept(&request, response, progress).await,
            Ok(Err(error)) => Err(Failure::unreached(&self.cloud.to_string(), request.uri(), &error)),
            Err(_) => Err(Failure::silent(self.cloud, self.policy.timeout)),
        };
        match &outcome {
            Err(failure) if failure.is_transient => {
                self.retried.inc();
                if failure.is_throttling() {
                    self.throttled.inc();
                }
                ticket.failed(failure);
            }
            _ => ticket.responded(),
        }
        outcome
    }

    async fn accept(&self, request: &HttpRequest, response: HttpResponse, progress: Progress) -> Result<HttpResponse, Failure> {
        let status = response.status();
        if !status.is_success() && status != http::StatusCode::NOT_MODIFIED {
            return Err(Failure::of_store(self.cloud, response, &Secrets::of(request)).await);
        }
        let warnings = Some((self.crawl_warnings.clone(), request.uri().clone()));
        if verb_of(request) == Verb::List {
            let page = response::with_idle_timeout(response, self.policy, progress, None, warnings);
            return response::listing(self.cloud, request.uri(), page).await;
        }
        let response = response::as_partial(self.cloud, request, response)?;
        Ok(response::with_idle_timeout(response, self.policy, progress, Some(self.retried.clone()), warnings))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        Ok(self.send(request).await?)
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
