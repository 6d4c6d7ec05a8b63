//! What `BEGIN`, `COMMIT` and `ROLLBACK` mean on a server without transactions.
//!
//! A change of a name takes effect at once. So a change after `BEGIN` is refused, and a `ROLLBACK` after a change fails. The state belongs to
//! a connection and ends with it. It only ever refuses: no result depends on it.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use flightcache_proto::{Error, ErrorKind, Result};

/// The states of one connection, by user: a proxy may send several users' requests over it. The default state has no entry.
///
/// The lock guards map operations only.
#[derive(Debug, Default)]
pub struct Transactions(Mutex<HashMap<String, State>>);

#[derive(Debug, Default, PartialEq, Eq)]
struct State {
    has_begun: bool,
    /// `default_transaction_read_only`.
    is_read_only: bool,
    /// The last change since `BEGIN`, `COMMIT` or `ROLLBACK`.
    last_change: Option<String>,
}

/// One user's state on one connection.
#[derive(Clone, Copy, Debug)]
pub struct Transaction<'a> {
    /// `None` for callers within the process.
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

    /// Fails if there is a change that it cannot undo. The transaction ends in either case.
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

    /// Refuses a change, such as `DROP VIEW "v"`, that its sender may expect to be atomic or forbidden.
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

    /// Returns the last change.
    fn end(self) -> Option<String> {
        self.update(|state| {
            state.has_begun = false;
            state.last_change.take()
        })
    }

    fn update<T>(self, update: impl FnOnce(&mut State) -> T) -> T {
        let Some(connection) = self.connection else { return update(&mut State::default()) };
        // A statement that is stopped midway must not lose the state.
        flightcache_guard::exempt(|| {
            let mut states = connection.0.lock().unwrap_or_else(PoisonError::into_inner);
            let mut state = states.remove(self.user).unwrap_or_default();
            let result = update(&mut state);
            if state != State::default() {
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
        assert!(connection.0.lock().unwrap().is_empty());
    }
}
