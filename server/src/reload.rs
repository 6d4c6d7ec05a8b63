//! Reloads the configuration of a running server, and publishes the result in the metrics and in the cluster's profile.
//!
//! `[access]` and its files are polled, so that a revoked token ends without a signal. `[tables]` and `[[warm]]` are not: a poll could read a half-written
//! file, which would be valid and have no tables. They wait for SIGHUP, or for the atomic swap of a link by which Kubernetes replaces a file.

use std::path::PathBuf;
use std::sync::Arc;

use flightcache_proto::{Error, Result};

use crate::access::{Access, LastFailure, Trigger, Triggers};
use crate::settings::{Settings, tables_in, warm_rules_in};
use crate::sql::Sql;

/// Lists the settings that nodes compare.
type SharedSettings = fn(&Settings) -> Vec<(String, String)>;

pub(crate) struct Reloader {
    /// The settings of the start, with the current tables.
    settings: Settings,
    access: Arc<Access>,
    sql: Arc<Sql>,
    shared_settings: SharedSettings,
    /// None if there is nothing to reload.
    triggers: Option<Triggers>,
}

impl Reloader {
    /// Listens for SIGHUP and sets the gauges before the server says that it is ready.
    pub(crate) fn new(settings: &Settings, access: Arc<Access>, sql: Arc<Sql>, shared_settings: SharedSettings) -> Self {
        let triggers = (settings.file.is_some() || !access.is_open()).then(Triggers::listen);
        let reloader = Self { settings: settings.clone(), access, sql, shared_settings, triggers };
        reloader.publish();
        reloader
    }

    /// Runs for as long as it is polled.
    pub(crate) async fn run(mut self) {
        let Some(triggers) = self.triggers.take() else { return };
        let access = Arc::clone(&self.access);
        tokio::join!(self.follow(triggers), access.maintain());
    }

    async fn follow(&mut self, mut triggers: Triggers) {
        let mut access_failure = LastFailure::default();
        let mut tables_failure = LastFailure::default();
        // None at first, so that the first poll covers a swap during the start.
        let mut known_target = None;
        // After a failure the file is polled, so that fixing it clears the gauge. That lasts until the next signal or swap, since a poll may
        // have read a half-written file.
        let mut is_retrying = false;
        loop {
            let trigger = triggers.next().await;
            if trigger == Trigger::Hangup {
                tracing::info!("reloading [access], [tables] and [[warm]]; other settings need a restart");
            }
            let mut has_changed = self.access.reload(trigger, &mut access_failure).await;
            let target = self.link_target().await;
            let is_swapped = target.is_some() && target != known_target;
            known_target = target;
            let is_asked = trigger == Trigger::Hangup || is_swapped;
            if is_asked || is_retrying {
                let reloaded = self.reload_tables().await;
                has_changed |= reloaded == Ok(true);
                is_retrying = reloaded.is_err() || !is_asked;
                tables_failure.record("[tables]", trigger, reloaded.err());
            }
            if has_changed {
                self.publish();
            }
            let is_failing = access_failure.is_failing() || tables_failure.is_failing();
            self.sql.engine().metrics().config_reload_failed.set(i64::from(is_failing));
        }
    }

    /// The file that the configuration's path leads to, if that path is a symbolic link.
    async fn link_target(&self) -> Option<PathBuf> {
        let file = self.settings.file.clone()?;
        let resolve = move || file.is_symlink().then(|| file.canonicalize().ok()).flatten().filter(|target| target.is_file());
        tokio::task::spawn_blocking(resolve).await.ok()?
    }

    /// Reloads the tables and their warm rules, both or neither. Returns whether the tables changed.
    async fn reload_tables(&mut self) -> Result<bool> {
        let Some(file) = self.settings.file.clone() else { return Ok(false) };
        // A pipe is empty when it is read again.
        let read = move || -> Result<_> {
            if file.metadata().is_ok_and(|file| !file.is_file()) {
                return Ok(None);
            }
            Ok(Some((tables_in(&file)?, warm_rules_in(&file)?)))
        };
        let read = tokio::task::spawn_blocking(read).await.map_err(|e| Error::internal(format!("tables: {e}")))?;
        let Some((tables, rules)) = read? else { return Ok(false) };
        let has_changed = self.sql.set_configured_tables(tables.clone());
        self.settings.tables = tables;
        self.sql.engine().warmer().configure(&rules);
        Ok(has_changed)
    }

    fn publish(&self) {
        let engine = self.sql.engine();
        engine.metrics().certificate_expiry.set(self.access.certificate_expiry().unwrap_or(0) as i64);
        engine.cluster().update_profile((self.shared_settings)(&self.settings), self.access.roles_digest());
    }
}
