//! Defines `BEGIN`, `COMMIT` and `ROLLBACK` for a server without transactions.
//!
//! A change to a name takes effect immediately. So a change after `BEGIN` is rejected, and a `ROLLBACK` after a change fails.
//! The transaction state belongs to a connection and ends with it. The state is only used to reject statements, and no result
//! depends on it.

use std::collections::HashMap;

use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;

/// The transaction states of one connection, by user, because a proxy may send several users' requests over one connection. A
/// user in the default state has no entry.
///
/// The lock is held only for map operations.
#[derive(Debug, Default)]
pub struct Transactions(Mutex<HashMap<String, TransactionState>>);

#[derive(Debug, Default, PartialEq, Eq)]
struct TransactionState {
    has_begun: bool,
    /// The value of the setting `default_transaction_read_only`.
    is_read_only: bool,
    /// A description of the last statement that changed data or definitions since `BEGIN`, `COMMIT` or `ROLLBACK`.
    last_change: Option<String>,
}

/// A handle to one user's transaction state on one connection.
#[derive(Clone, Copy, Debug)]
pub struct Transaction<'a> {
    /// The states of the caller's connection, or `None` for a caller inside this process.
    pub(super) connection: Option<&'a Transactions>,
    pub(super) user: &'a str,
}

impl Transaction<'_> {
    pub fn begin(self) {
        self.update(|state| {
            state.has_begun = true;
            state.last_change = None;
        });
    }

    pub fn commit(self) {
        self.end();
    }

    /// Ends the transaction. Fails if a change was made since the last `BEGIN`, `COMMIT` or `ROLLBACK`, because changes cannot
    /// be undone.
    pub fn roll_back(self) -> Result<()> {
        let Some(change) = self.end() else { return Ok(()) };
        let message = format!("ROLLBACK has undone nothing: there are no transactions, and {change} took effect at once");
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    pub fn is_read_only(self) -> bool {
        self.update(|state| state.is_read_only)
    }

    pub fn set_read_only(self, is_read_only: bool) {
        self.update(|state| state.is_read_only = is_read_only);
    }

    /// Checks that a change such as `DROP VIEW "v"` may run. It is rejected after `BEGIN`, where the client expects atomicity,
    /// and on a read-only connection.
    pub fn check_change(self, change: &str) -> Result<()> {
        let reason = match self.update(|state| (state.has_begun, state.is_read_only)) {
            (true, _) => "after BEGIN: there are no transactions, so ROLLBACK could not undo it. Send COMMIT or ROLLBACK first",
            (_, true) => "on a read-only connection. Send SET default_transaction_read_only = off first",
            (false, false) => return Ok(()),
        };
        Err(Error::new(ErrorKind::Unsupported, format!("{change} is refused {reason}")))
    }

    pub fn record_change(self, change: String) {
        self.update(|state| state.last_change = Some(change));
    }

    /// Ends the transaction, and returns the last recorded change.
    fn end(self) -> Option<String> {
        self.update(|state| {
            state.has_begun = false;
            state.last_change.take()
        })
    }

    fn update<T>(self, update: impl FnOnce(&mut TransactionState) -> T) -> T {
        let Some(connection) = self.connection else { return update(&mut TransactionState::default()) };
        // Exempt the update from the statement's resource limits. If the statement were stopped midway, the transaction state
        // would be lost.
        flightcache_guard::exempt(|| {
            let mut states = connection.0.lock();
            let mut state = states.remove(self.user).unwrap_or_default();
            let result = update(&mut state);
            if state != TransactionState::default() {
                states.insert(self.user.to_owned(), state);
            }
            result
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_of_one_connection_have_their_own_states() {
        let connection = Transactions::default();
        let [ann, bob] = ["ann", "bob"].map(|user| Transaction { connection: Some(&connection), user });
        ann.begin();
        assert!(ann.check_change("DROP").is_err() && bob.check_change("DROP").is_ok());
        bob.record_change("DROP".to_owned());
        assert!(ann.roll_back().is_ok() && bob.roll_back().is_err());
        assert!(connection.0.lock().is_empty());
    }
}
