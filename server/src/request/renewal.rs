//! Periodically rechecks a running request's authorization. The request fails if its credentials become invalid, or if a right
//! that it uses is revoked. Other changes to rights do not affect it.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use flightcache_base::caller::{CallerKind, Need};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{TableDefinition, ViewDefinition};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use super::Request;
use crate::access::Caller;

/// Interval at which a running request's rights are rechecked. Together with the reload time, it stays within the documented 10 s
/// for a revocation.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

impl Request {
    /// Rechecks the caller's credentials and its access to everything that the request has read. Returns the caller with its
    /// current rights.
    pub(crate) fn renew(&mut self) -> Result<Caller> {
        let renewed = self.requests.access.renew(&self.caller).and_then(|caller| self.check_needs(&caller).map(|()| caller));
        match &renewed {
            Ok(_) => self.due_at = Instant::now() + INTERVAL,
            Err(error) => drop(self.caller.trail(|trail| trail.revocation = Some(error.kind))),
        }
        Ok(renewed?.with_trail_of(&self.caller))
    }

    /// Starts another request on the same stream, with the caller's current rights. It does not depend on the rights that earlier
    /// requests used.
    pub(crate) fn next(&self, what: &str) -> Result<Self> {
        let caller = self.requests.access.renew(&self.caller)?.with_new_trail();
        caller.asks(what, "");
        Ok(Self { caller, due_at: Instant::now() + INTERVAL, ..self.clone() })
    }

    pub(crate) fn is_due(&self) -> bool {
        self.is_limited() && Instant::now() >= self.due_at
    }

    /// Rechecks the caller's rights if a check is due. A port calls this before it sends buffered rows.
    pub(crate) fn check(&mut self) -> Result<()> {
        if self.is_due() { self.renew().map(drop) } else { Ok(()) }
    }

    /// Awaits `work` while periodically rechecking the caller's access rights. If a required right is revoked, this cancels
    /// `work` and fails. No timer is created if `work` completes on its first poll.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T> {
        let mut work = pin!(work);
        let mut timer = pin!(None);
        std::future::poll_fn(|cx| {
            loop {
                self.check()?;
                let polled = work.as_mut().poll(cx);
                if polled.is_ready() || !self.is_limited() {
                    return polled.map(Ok);
                }
                if timer
                    .as_ref()
                    .as_pin_ref()
                    .is_none_or(|timer: std::pin::Pin<&tokio::time::Sleep>| timer.deadline() != self.due_at)
                {
                    timer.set(Some(tokio::time::sleep_until(self.due_at)));
                }
                if timer.as_mut().as_pin_mut().is_some_and(|timer| timer.poll(cx).is_pending()) {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Wraps a response stream, whose first message is the schema, so that it fails if the caller loses the right to read it.
    pub(crate) fn watch<T: Send + 'static>(
        mut self,
        mut messages: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        if !self.is_limited() {
            return messages;
        }
        let watched = async_stream::try_stream! {
            let mut ahead = None;
            for number in 0_u64.. {
                let next = async { if let Some(next) = ahead.take() { next } else { messages.next().await } };
                let Some(message) = self.during(next).await? else { break };
                let message = message.inspect_err(|error| self.audit_denial(error))?;
                if number == 1 {
                    // Before the first rows are sent, write an audit line saying that the read has started. Skip this line if
                    // the stream has no further message, because the stream has then already written its final audit line.
                    ahead = messages.next().now_or_never();
                    if !matches!(ahead, Some(None)) {
                        self.announce();
                    }
                }
                yield message;
            }
        };
        watched.boxed()
    }

    /// Returns whether the caller's rights must be rechecked. Requests from other servers are exempt, because the user's own node
    /// checks them.
    fn is_limited(&self) -> bool {
        self.caller.kind() == CallerKind::Client
    }

    fn check_needs(&self, renewed: &Caller) -> Result<()> {
        let needs = self.caller.trail(|trail| trail.needs.clone()).unwrap_or_default();
        // Check that the caller still has all of its roles. A view can filter rows with `has_role`, so a request that reads a
        // view must fail if any role was revoked.
        let has_roles = self.caller.role_names().all(|role| renewed.role_names().any(|kept| kept == role));
        let lost = needs.iter().find(|(owner, need)| match owner {
            Some(owner) => !has_roles || renewed.as_owner(owner).is_none_or(|owner| !self.may_read(need, &owner)),
            None => !self.may_read(need, renewed),
        });
        let Some((_, Need::Url(lost) | Need::View { name: lost, .. } | Need::CatalogTable { name: lost, .. })) = lost else {
            return Ok(());
        };
        // The error does not name the resource, because it may be a table behind a view, which the caller must not learn about.
        // The audit log names it.
        let message = "a right that this request needs was revoked, or a view that it reads was dropped or replaced";
        self.caller.audit_refusal(lost, message);
        Err(Error::new(ErrorKind::Denied, message))
    }

    fn may_read(&self, need: &Need, reader: &Caller) -> bool {
        let names = self.requests.sql.engine().tables().names();
        match need {
            Need::Url(url) => reader.may_read(url),
            Need::CatalogTable { name, location } => reader.may_read(location) || TableDefinition::may_read(name, reader),
            Need::View { name, granted_query } => names.get(name, reader).is_some_and(|view| {
                if granted_query.is_some() && *granted_query != ViewDefinition::query_only(&view.text).ok() {
                    return false;
                }
                let grants = ViewDefinition::parse(&view.text).ok().and_then(|view| view.grants);
                let owner = grants.filter(|grants| grants.include(reader)).and_then(|grants| reader.as_owner(&grants.owner));
                owner.iter().chain([reader]).any(|caller| names.may_read_tables(&view.text, caller))
            }),
        }
    }
}
