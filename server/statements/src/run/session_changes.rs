//! Runs session statements for the protocols without transactions, which are all but that of the `PostgreSQL` port.
//!
//! A session has its own `TimeZone` and `dialect`, and a connection has its own `default_transaction_read_only`.
//! Any other setting accepts only the value that it already has.

use flightcache_base::caller::Caller;
use flightcache_proto::{Error, Result};

use crate::parse::SessionStatement;
use crate::request::settings::{
    self, DEFAULT_READ_ONLY, DIALECT, TIME_ZONE, boolean, canonical_time_zone, postgres_time_zone, set_option,
};

impl SessionStatement {
    pub(crate) fn run(&self, caller: &Caller) -> Result<()> {
        let transaction = caller.transaction();
        match self {
            Self::Begin(_) => transaction.begin(),
            Self::End { is_commit: true, .. } => transaction.commit(),
            Self::End { .. } => transaction.roll_back()?,
            _ => {}
        }
        if let Some((value, false)) = self.assigned(DEFAULT_READ_ONLY) {
            transaction.set_read_only(value.and_then(boolean) == Some(true));
        }
        self.change_session(caller)
    }

    /// Applies the part of [`Self::run`] that changes the caller's session.
    pub(crate) fn change_session(&self, caller: &Caller) -> Result<()> {
        let refused =
            |name| Error::invalid(format!("SET LOCAL cannot change {name}, as there are no transactions: leave out LOCAL"));
        match self.assigned(DIALECT) {
            // `RESET ALL` keeps the dialect, because the rest of a script is still written in that dialect.
            _ if *self == Self::Reset(None) => {}
            Some((dialect, false)) => set_option(caller, DIALECT, dialect)?,
            Some((_, true)) => return Err(refused(DIALECT)),
            None => {}
        }
        let Some((zone, is_local)) = self.assigned(TIME_ZONE) else { return Ok(()) };
        let east = zone.filter(|_| caller.postgres().is_some()).map(postgres_time_zone).transpose()?;
        let zone = east.as_deref().or(zone);
        if !is_local {
            return set_option(caller, TIME_ZONE, zone);
        }
        let is_same = *canonical_time_zone(zone.unwrap_or("UTC"))? == *caller.time_zone()?.as_deref().unwrap_or("UTC");
        if is_same { Ok(()) } else { Err(refused(TIME_ZONE)) }
    }

    /// Returns the value that the statement assigns to `setting`, which is `None` for a reset, and whether the
    /// assignment is `LOCAL`.
    fn assigned(&self, setting: &str) -> Option<(Option<&str>, bool)> {
        let is_it = |name: &str| settings::find(name).is_ok_and(|found| found.name == setting);
        match self {
            Self::Set(all) => all.iter().rfind(|set| is_it(&set.name)).map(|set| (set.value.as_deref(), set.is_local)),
            Self::Reset(name) => name.as_deref().is_none_or(is_it).then_some((None, false)),
            _ => None,
        }
    }
}
