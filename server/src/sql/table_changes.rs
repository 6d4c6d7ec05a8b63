//! `CREATE EXTERNAL TABLE` and `DROP TABLE`, the only statements that change anything.

use std::sync::Arc;

use flightcache_proto::{Error, Result};

use super::error::from_datafusion;
use super::handle::Handle;
use super::session::Sql;
use super::statement::Statement;
use crate::access::Caller;
use crate::telemetry::log::excerpt;

impl Sql {
    /// Whether a change could be made; without I/O. Names are the same for all, so that whoever makes and drops them learns which there are.
    pub(super) fn check(&self, statement: &Statement, caller: &Caller) -> Result<()> {
        let sources = || self.engine.catalog().sources().iter().map(|source| source.root());
        match statement {
            Statement::Query(_) => Ok(()),
            Statement::DropTable { .. } => caller.check_manage_all(sources()),
            Statement::CreateTable { url, .. } => {
                caller.check_manage_all(sources())?;
                self.engine.catalog().tables().resolve(url, caller).map(drop)
            }
        }
    }

    pub(super) async fn change(&self, statement: Statement, caller: &Caller) -> Result<()> {
        self.check(&statement, caller)?;
        match statement {
            Statement::Query(_) => return Err(Error::internal("a query changes nothing")),
            Statement::CreateTable { name, url, if_not_exists, or_replace } => {
                // It has to be there.
                let opened = self.names(&Handle::default(), None, caller, &Arc::default()).open(&url).await;
                opened.map_err(|e| from_datafusion(&e))?;
                self.tables.create(&name, &url, if_not_exists, or_replace).await?;
                if let Some(other) = self.tables.spellings(&name, caller).into_iter().find(|other| *other != name) {
                    tracing::warn!(name, other, "the names of two tables differ only in letter case");
                }
                tracing::info!(name, url = excerpt(&url), "create external table");
                caller.audit(&format!("create table {name}"), &url, 0, 0, "ok");
            }
            Statement::DropTable { name, if_exists } => {
                self.tables.remove(&name, if_exists, caller).await?;
                tracing::info!(name, "drop table");
                caller.audit(&format!("drop table {name}"), "", 0, 0, "ok");
            }
        }
        self.wait_until_replicated().await;
        Ok(())
    }
}
