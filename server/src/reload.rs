//! Reloads the configuration of a running server, and publishes the result in the metrics and in the cluster's profile.
//!
//! A reload reads and validates the whole file as at startup, and any error leaves the tables unchanged. `[access]` and the files
//! that it names are still reloaded then, so that a token, a leaked cluster secret or an expiring certificate can always be
//! replaced.
//!
//! Periodic polling applies `[access]`, so that revoking a token needs no signal. It does not apply tables, views and warm rules,
//! because a half-written file may be valid and have no tables. Those are applied on SIGHUP, or when a symbolic link is swapped
//! atomically, which is how Kubernetes replaces a file.

use std::path::PathBuf;
use std::sync::Arc;

use flightcache_proto::{Error, Result};
use flightcache_statements::Sql;

use crate::access::{Access, LastFailure, Trigger, Triggers};
use crate::settings::{Flags, Settings, access_despite_errors, settings_in};

/// A function that returns the name and value of each setting that should be equal on all nodes of a cluster.
type SharedSettings = fn(&Settings) -> Vec<(String, String)>;

pub(crate) struct Reloader {
    /// The settings from startup, updated with the most recently loaded tables and `[access]`.
    settings: Settings,
    /// The command line. None if the server was started from settings alone.
    flags: Option<Flags>,
    access: Arc<Access>,
    sql: Arc<Sql>,
    shared_settings: SharedSettings,
    /// The events that trigger a reload, or `None` if there is nothing to reload.
    triggers: Option<Triggers>,
}

impl Reloader {
    /// Creates the reloader, installs the SIGHUP handler and sets the gauges. Call it before the server reports that it is ready.
    pub(crate) fn new(
        settings: &Settings,
        flags: Option<Flags>,
        access: Arc<Access>,
        sql: Arc<Sql>,
        shared_settings: SharedSettings,
    ) -> Self {
        let triggers = (settings.file.is_some() || !access.is_open()).then(Triggers::listen);
        let reloader = Self { settings: settings.clone(), flags, access, sql, shared_settings, triggers };
        reloader.publish();
        reloader
    }

    /// Watches for configuration changes until the future is dropped. Returns immediately if there is nothing to reload.
    pub(crate) async fn run(mut self) {
        let Some(triggers) = self.triggers.take() else { return };
        let access = Arc::clone(&self.access);
        tokio::join!(self.follow(triggers), access.maintain());
    }

    async fn follow(&mut self, mut triggers: Triggers) {
        let mut failure = LastFailure::default();
        // The last seen target of the config file's symbolic link. It starts as `None`, so that the first poll also detects a
        // change made during startup.
        let mut known_target = None;
        // Whether the last full reload, triggered by SIGHUP or a changed symbolic link, failed. If so, periodic polls reload
        // all sections too, so that fixing the file is enough. A successful poll does not clear the flag, because it may have
        // read a half-written file.
        let mut is_retrying = false;
        loop {
            let trigger = triggers.next().await;
            if trigger == Trigger::Hangup {
                tracing::info!("reloading [access], [tables], [views] and [[warm]]; other settings need a restart");
            }
            let target = self.link_target().await;
            let is_swapped = target.is_some() && target != known_target;
            known_target = target;
            let is_asked = trigger == Trigger::Hangup || is_swapped;
            let with_tables = is_asked || is_retrying;
            if !with_tables && self.access.is_open() {
                continue;
            }
            let reloaded = self.reload(with_tables).await;
            let has_changed = match reloaded {
                Ok(has_changed) => has_changed,
                Err(_) => self.reload_access().await,
            };
            if has_changed {
                self.publish();
            }
            if is_asked {
                is_retrying = reloaded.is_err();
            }
            failure.record("the configuration", trigger, reloaded.err());
            self.sql.engine().metrics().config_reload_failed.set(i64::from(failure.is_failing()));
        }
    }

    /// Returns the target of the configuration file's path, if that path is a symbolic link.
    async fn link_target(&self) -> Option<PathBuf> {
        let file = self.settings.file.clone()?;
        let resolve = move || file.is_symlink().then(|| file.canonicalize().ok()).flatten().filter(|target| target.is_file());
        tokio::task::spawn_blocking(resolve).await.ok()?
    }

    /// Loads the settings again as at startup. Returns `None` if there is no regular file to reread, since a pipe would now be
    /// empty.
    async fn read(&self) -> Result<Option<Settings>> {
        let Some(file) = self.settings.file.clone() else { return Ok(None) };
        let flags = self.flags.clone();
        let read = move || {
            if file.metadata().is_ok_and(|file| !file.is_file()) {
                return Ok(None);
            }
            flags.map_or_else(|| settings_in(&file), |flags| flags.settings()).map(Some)
        };
        tokio::task::spawn_blocking(read).await.map_err(|e| Error::internal(format!("settings: {e}")))?
    }

    /// Reloads the configuration atomically. Returns whether the access rules or the tables changed, in which case
    /// [`Self::publish`] has something new to report.
    async fn reload(&mut self, with_tables: bool) -> Result<bool> {
        let Some(new) = self.read().await? else { return self.access.replace(None).await };
        if new.access.is_some() != self.settings.access.is_some() {
            return Err(Error::invalid("settings: adding or removing [access] needs a restart"));
        }
        // No step after this one can fail, so a reload is never applied partially.
        let mut has_changed = self.access.replace(new.access.clone()).await?;
        self.settings.access = new.access;
        if with_tables {
            has_changed |= self.sql.set_configured_tables(new.tables.clone());
            self.sql.engine().tables().names().drop_hidden().await;
            self.settings.tables = new.tables;
            self.sql.engine().warmer().configure(&new.warm);
        }
        Ok(has_changed)
    }

    /// Reloads as much of `[access]` as a file with an error allows. Returns whether the rules changed.
    async fn reload_access(&mut self) -> bool {
        let mut sections = [None, None];
        if let (Some(file), Some(current)) =
            (self.settings.file.clone().filter(|file| file.is_file()), self.settings.access.clone())
        {
            sections = tokio::task::spawn_blocking(move || access_despite_errors(&file, current)).await.unwrap_or_default();
        }
        for (at, section) in sections.into_iter().enumerate().filter(|(at, section)| section.is_some() || *at == 1) {
            if let Ok(has_changed) = self.access.replace(section.clone()).await {
                self.settings.access = section.filter(|_| at == 0).or(self.settings.access.take());
                return has_changed;
            }
        }
        false
    }

    fn publish(&self) {
        let engine = self.sql.engine();
        engine.metrics().certificate_expiry.set(self.access.certificate_expiry().unwrap_or(0) as i64);
        engine.cluster().update_profile((self.shared_settings)(&self.settings), self.access.roles_digest());
    }
}
