//! Who pays for the requests to a store. `object_store` passes no context on to most of them, so the task has it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use flightcache_guard::exempt;
use flightcache_proto::action::Totals;

use super::ScanMeter;
use crate::telemetry::ledger::Bill;
use crate::telemetry::store_use::StoreUse;

tokio::task_local! {
    static CURRENT: Option<Arc<Account>>;
}

fn current() -> Option<Arc<Account>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

/// One meter's use of the stores. Work that outlives the meter holds it too.
#[derive(Debug)]
pub(super) struct Account {
    /// The payer of the task that made the meter. It pays if the meter is charged to nobody.
    inherited: Option<Arc<Bill>>,
    payer: OnceLock<Arc<Bill>>,
    /// All requests, for the meter's statistics.
    pub(super) requests: AtomicU64,
    /// This use of the store is not in the ledger yet. The lock guards this field only.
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
        self.unsettled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Use that is still unsettled when the account is dropped is attributed to no table.
impl Drop for Account {
    fn drop(&mut self) {
        if let Some(bill) = self.payer.get() {
            exempt(|| bill.settle(Vec::new(), bill.is_concealed, Totals::default(), *self.unsettled()));
        }
    }
}

/// Charges the meter that pays in the current task. Returns whether that reaches the ledger.
pub(in super::super) fn charge_current(used: StoreUse) -> bool {
    let Some(account) = current() else { return false };
    account.requests.fetch_add(used.requests(), Ordering::Relaxed);
    account.payer.get().inspect(|_| *account.unsettled() += used).is_some()
}

/// Has the current task's payer pay for work that is spawned, or polled later.
pub fn with_current_payer<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(current(), work)
}

#[doc(hidden)]
impl ScanMeter {
    pub(super) fn own_or_inherited_bill(&self) -> Option<&Arc<Bill>> {
        self.bill().or(self.of_request().account.inherited.as_ref())
    }

    /// Charges this meter with the requests that `work` sends to stores, unless another meter pays for them within it.
    pub fn paying<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        if let Some(bill) = self.own_or_inherited_bill() {
            self.account.payer.get_or_init(|| Arc::clone(bill));
        }
        CURRENT.scope(Some(Arc::clone(&self.account)), work)
    }
}
