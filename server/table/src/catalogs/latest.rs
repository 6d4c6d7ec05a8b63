//! Caches the latest result of one kind of request to a catalog, and shares it between concurrent callers.

use flightcache_proto::{ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Caches the latest result of a request, and deduplicates concurrent requests. Requests run one at a time, and are numbered as
/// they begin. A caller reuses the last result if:
///
/// 1. the result's request began after the caller arrived, even if that request failed; or
/// 2. the result is a value that the caller considers fresh, given the time of its request.
///
/// Any number of callers that arrive during one request therefore cause at most one more request.
pub(super) struct Latest<T> {
    /// The last result and the request counter. The lock is never held across an await.
    state: Mutex<LatestResultState<T>>,
    /// The lock that is held while a request is in flight. [`Latest::get`] must therefore run in a task that a slow client
    /// cannot stall, or all other callers would be blocked too.
    turn: tokio::sync::Mutex<()>,
}

struct LatestResultState<T> {
    /// The number of the last request that began.
    begun: u64,
    last: Option<Fetched<T>>,
    /// While `last` is an `Unavailable` error, the last result from before the outage.
    before_outage: Option<Fetched<T>>,
}

impl<T> LatestResultState<T> {
    /// Returns the last result that the catalog actually sent, ignoring a current outage.
    fn responded(&self) -> Option<&Fetched<T>> {
        self.before_outage.as_ref().or(self.last.as_ref())
    }
}

struct Fetched<T> {
    number: u64,
    asked_at: Instant,
    result: Result<T>,
}

impl<T> Default for Latest<T> {
    fn default() -> Self {
        let state = LatestResultState { begun: 0, last: None, before_outage: None };
        Self { state: Mutex::new(state), turn: tokio::sync::Mutex::default() }
    }
}

impl<T: Clone> Latest<T> {
    /// Returns the last value and the time of its request, regardless of its age. Returns `None` if the catalog has since
    /// responded with an error.
    pub(super) fn cached(&self) -> Option<(T, Instant)> {
        let state = self.state.lock();
        let last = state.responded()?;
        Some((last.result.clone().ok()?, last.asked_at))
    }

    /// Returns a value and the time of its request. `fetch` is polled only if no other request's result is usable.
    pub(super) async fn get(
        &self,
        is_fresh: impl Fn(&T, Instant) -> bool,
        fetch: impl Future<Output = Result<T>>,
    ) -> Result<(T, Instant)> {
        let begun_before = self.state.lock().begun;
        if let Some(result) = self.usable(begun_before, &is_fresh) {
            return result;
        }
        let _turn = self.turn.lock().await;
        if let Some(result) = self.usable(begun_before, &is_fresh) {
            return result;
        }
        let number = {
            let mut state = self.state.lock();
            state.begun += 1;
            state.begun
        };
        let asked_at = Instant::now();
        let result = fetch.await;
        let is_outage = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable);
        let mut state = self.state.lock();
        let before = state.last.replace(Fetched { number, asked_at, result: result.clone() });
        state.before_outage = state.before_outage.take().or(before).filter(|_| is_outage);
        Ok((result?, asked_at))
    }

    fn usable(&self, begun_before: u64, is_fresh: &impl Fn(&T, Instant) -> bool) -> Option<Result<(T, Instant)>> {
        let state = self.state.lock();
        let last = state.last.as_ref()?;
        let is_usable = last.number > begun_before || last.result.as_ref().is_ok_and(|value| is_fresh(value, last.asked_at));
        is_usable.then(|| last.result.clone().map(|value| (value, last.asked_at)))
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::pin;
    use std::time::Duration;

    use flightcache_proto::Error;
    use futures::poll;
    use tokio::sync::oneshot;

    use super::*;

    const NEVER: fn(&i32, Instant) -> bool = |_, _| false;
    const FOR_A_MINUTE: fn(&i32, Instant) -> bool = |_, asked_at| asked_at.elapsed() < Duration::from_mins(1);

    #[tokio::test]
    async fn callers_share_the_first_request_that_begins_after_them() {
        for second in [Ok(2), Err(Error::internal("down"))] {
            let latest = Latest::default();
            let (respond, response) = oneshot::channel();
            let mut early = pin!(latest.get(NEVER, async { Ok(response.await.unwrap()) }));
            let mut late = pin!(latest.get(NEVER, ready(second.clone())));
            let mut later = pin!(latest.get(NEVER, ready(Ok(3))));
            assert!(poll!(&mut early).is_pending() && poll!(&mut late).is_pending() && poll!(&mut later).is_pending());
            respond.send(1).unwrap();
            let results = [early.await, late.await, later.await].map(|result| result.map(|(value, _)| value));
            assert_eq!(results, [Ok(1), second.clone(), second]);
            assert_eq!(latest.get(NEVER, ready(Ok(4))).await.unwrap().0, 4);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_value_is_as_old_as_its_request() {
        let latest = Latest::default();
        let get = async |value: i32| latest.get(FOR_A_MINUTE, ready(Ok(value))).await.unwrap().0;
        assert_eq!([get(1).await, get(2).await], [1, 1]);
        tokio::time::advance(Duration::from_mins(1)).await;
        let slow = async {
            tokio::time::advance(Duration::from_mins(1)).await;
            Ok(3)
        };
        assert_eq!(latest.get(FOR_A_MINUTE, slow).await.unwrap().0, 3);
        assert_eq!(get(4).await, 4);
    }
}
