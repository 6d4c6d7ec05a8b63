//! Attributes store requests to the meter that pays for them. `object_store` passes no context to most requests, so the payer
//! is kept in a task-local variable.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use flightcache_guard::exempt;
use flightcache_proto::action::Totals;
use parking_lot::{Mutex, MutexGuard};

use super::ScanMeter;
use crate::telemetry::ledger::Bill;
use crate::telemetry::store_use::StoreUse;

tokio::task_local! {
    static CURRENT: Option<Arc<Account>>;
}

fn current() -> Option<Arc<Account>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

/// The store usage of one meter. Work that outlives the meter keeps the account alive.
#[derive(Debug)]
pub(super) struct Account {
    /// The user who was being charged in the task that created this account. That user pays unless the account is assigned its
    /// own payer.
    inherited: Option<Arc<Bill>>,
    payer: OnceLock<Arc<Bill>>,
    /// Total number of store requests, for the meter's statistics.
    pub(super) requests: AtomicU64,
    /// The store usage that has not yet been added to the ledger. The lock guards only this field.
    unsettled: Mutex<StoreUse>,
}

impl Default for Account {
    fn default() -> Self {
        let inherited = current().and_then(|account| account.payer.get().cloned());
        Self { inherited, payer: OnceLock::new(), requests: AtomicU64::new(0), unsettled: Mutex::default() }
    }
}

impl Account {
    pub(super) fn unsettled(&self) -> MutexGuard<'_, StoreUse> {
        self.unsettled.lock()
    }
}

/// Adds any remaining usage to the user's totals, without attributing it to a table.
impl Drop for Account {
    fn drop(&mut self) {
        if let Some(bill) = self.payer.get() {
            exempt(|| bill.settle(Vec::new(), bill.is_concealed, Totals::default(), *self.unsettled()));
        }
    }
}

/// Charges the object store usage `used` to the user that the current task works for. Returns `false` if the task has no such
/// user.
pub(in super::super) fn charge_current(used: StoreUse) -> bool {
    let Some(account) = current() else { return false };
    account.requests.fetch_add(used.requests(), Ordering::Relaxed);
    account.payer.get().inspect(|_| *account.unsettled() += used).is_some()
}

/// Wraps `work` so that the current task's payer is charged for it, even if it is spawned or polled later.
pub fn with_current_payer<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(current(), work)
}

impl ScanMeter {
    pub(super) fn own_or_inherited_bill(&self) -> Option<&Arc<Bill>> {
        self.bill().or(self.of_request().account.inherited.as_ref())
    }

    /// Wraps `work` so that this meter is charged for the store requests that it sends, unless a nested call names another
    /// meter.
    pub fn paying<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        if let Some(bill) = self.own_or_inherited_bill() {
            self.account.payer.get_or_init(|| Arc::clone(bill));
        }
        CURRENT.scope(Some(Arc::clone(&self.account)), work)
    }
}
