//! Looks up an unknown name by listing only the folders that it could mean: for `shop.orders`, the root, `shop/` and `shop/orders/`.
//!
//! The lookups of one source run one at a time, at a limited rate. A request waits for its own lookup, so it sees every earlier
//! upload. A name that is unknown for the first time is probably mistyped, so the lookups of such names also share a small
//! budget.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_object::Demand;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::verdict::Standing;
use super::walk::Found;
use super::{Discovery, LATER_WAIT, PAUSE, Search, naming};

/// Maximum number of unknown names that each source remembers.
const MAX_MISSED_NAMES: usize = 1_024;
/// The burst allowance of the rate limiter for lookups of unknown table names. Each request to the object store adds [`PAUSE`]
/// to a backlog. Lookups are delayed only once the backlog exceeds this duration.
const BURST: Duration = Duration::from_secs(2);

/// The state of the most recent search for an unknown table name in one source.
#[derive(Debug)]
pub(super) struct LastLookup {
    names: Arc<[String]>,
    began: Instant,
    /// The state of the rate limiter: each store request of a lookup moves this time forward by a fixed pause.
    paused_until: Instant,
}

/// Why a name is looked up. The lookups in earlier schemas are limited by the source's freshness bound instead of a rate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    New,
    Repeated,
    EarlierSchema,
}

impl Discovery {
    /// Looks for tables with these names, which are in lower case. A lookup that outlasts its request continues in the background.
    pub(crate) async fn look_up(self: &Arc<Self>, names: Arc<[String]>, caller: &Caller) {
        let (Some(runtime), Some(last_name)) = (self.runtime.get(), names.last()) else { return };
        let known = self.names();
        self.refresh(true, caller).await;
        let is_new = |name: &String| !known.contains_key(name) && self.names().contains_key(name);
        if names.iter().any(is_new) {
            return;
        }
        let now = Instant::now();
        let mut lookups = Vec::new();
        for (at, search) in self.searches.lock().iter_mut().enumerate() {
            let is_readable = !caller.readable_within(search.walk.root()).is_empty();
            let Some(found) = search.found.as_ref().filter(|found| is_readable && !found.is_refused) else { continue };
            let is_repeated = search.missed.contains(last_name);
            let reason = if is_repeated { Reason::Repeated } else { Reason::New };
            if is_repeated || search.has_changed() || search.fruitless.allows(now, found.requests) {
                lookups.push(runtime.spawn(Arc::clone(self).look_up_in(at, Arc::clone(&names), now, reason)));
            }
            if !is_repeated {
                search.missed.push_front(last_name.clone());
                search.missed.truncate(MAX_MISSED_NAMES);
            }
        }
        // Wait on the server's runtime, because a statement's threads have no timer.
        let _ = runtime.spawn(async move { timeout(LATER_WAIT, join_all(lookups)).await }).await;
        // If the lookup found a table in a new schema, discover the rest of that schema now.
        let is_in_new_schema =
            |name: &String| name.find('/').is_some_and(|end| !known.keys().any(|it| it.starts_with(&name[..=end])));
        if names.iter().any(|name| is_new(name) && is_in_new_schema(name)) {
            self.refresh(false, caller).await;
        }
    }

    /// Looks for tables in earlier schemas of a search path. Their absence is cached for the source's freshness bound.
    pub(crate) async fn look_up_earlier(self: &Arc<Self>, names: Arc<[String]>, caller: &Caller) {
        let Some(runtime) = self.runtime.get() else { return };
        let now = Instant::now();
        let mut lookups = Vec::new();
        for (at, search) in self.searches.lock().iter_mut().enumerate() {
            let Some(last) = search.earlier_names.get(&names).copied().max(search.found_at) else { continue };
            let has_changed = search.changes.overlapping(search.walk.root(), &[Demand::Check, Demand::Drop]) >= Some(last);
            let is_due = has_changed || now - last >= search.walk.ttl();
            if is_due && !caller.readable_within(search.walk.root()).is_empty() {
                if search.earlier_names.len() >= MAX_MISSED_NAMES {
                    search.earlier_names.clear();
                }
                search.earlier_names.insert(Arc::clone(&names), now);
                lookups.push(runtime.spawn(Arc::clone(self).look_up_in(at, Arc::clone(&names), now, Reason::EarlierSchema)));
            }
        }
        if !lookups.is_empty() {
            let _ = runtime.spawn(async move { timeout(LATER_WAIT, join_all(lookups)).await }).await;
        }
    }

    async fn look_up_in(self: Arc<Self>, at: usize, names: Arc<[String]>, arrived_at: Instant, reason: Reason) {
        let walk = Arc::clone(&self.searches.lock()[at].walk);
        let turn = Arc::clone(&self.searches.lock()[at].last_lookup);
        let Ok(mut last) = timeout(LATER_WAIT, turn.lock()).await else { return };
        if last.as_ref().is_some_and(|last| last.names == names && last.began > arrived_at) {
            return;
        }
        let paused_until = last.as_ref().map_or(arrived_at, |last| last.paused_until);
        let pause = if reason == Reason::EarlierSchema { Duration::ZERO } else { PAUSE };
        if !pause.is_zero() {
            sleep((paused_until - Instant::now()).saturating_sub(BURST)).await;
        }
        let began = Instant::now();
        let seen = walk.run(Some(&names)).await;
        let paused_until = paused_until.max(began) + pause * seen.requests as u32;
        let mut searches = self.searches.lock();
        if searches[at].add_lookup(&names, &seen, reason != Reason::New) {
            self.publish_names(&searches);
        }
        *last = Some(LastLookup { names, began, paused_until });
    }
}

impl Search {
    /// Adds the tables called `names` that a targeted search has found, and returns whether any of them is new. Other paths in
    /// `seen` are ignored, because the search listed too few folders to classify them.
    fn add_lookup(&mut self, names: &[String], seen: &Found, is_repeated: bool) -> bool {
        let has_failed = self.has_failed(seen);
        let Some(found) = &mut self.found else { return false };
        if has_failed {
            found.failed.clone_from(&seen.failed);
            found.gap.clone_from(&seen.gap);
            found.is_refused = seen.is_refused;
        }
        let mut tables = naming::names([(self.walk.root(), &seen.paths)].into_iter());
        tables.retain(|name, table| {
            names.contains(name) && found.paths.get(&table.url).is_none_or(|known| known.standing == Standing::NoTable)
        });
        let has_new = !tables.is_empty();
        found.paths.extend(tables.into_values().map(|table| (table.url, table.verdict)));
        if !has_new && !is_repeated {
            self.fruitless_requests += seen.requests;
            if self.fruitless_requests >= found.requests {
                self.fruitless_requests = 0;
                self.fruitless.add(Instant::now(), found.requests);
            }
        }
        has_new
    }
}
