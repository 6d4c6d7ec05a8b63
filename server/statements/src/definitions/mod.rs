//! The definitions of tables, views, grants and warm rules: changing them, replicating them to other nodes, and dumping them.

mod bootstrap;
mod datasets;
mod declared_views;
mod dump;
mod grants;
mod replay;
mod replication;

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_proto::action::WarmRulesRequest;
use flightcache_proto::cause::Cause;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{NameKind, NamedDefinition, TableRegistry, is_in_own_schema};
use flightcache_write::TableWriter;
use tokio::runtime::Handle as IoHandle;
use tokio::time::Instant;

pub use self::declared_views::declare_views;
pub use self::dump::as_dump;
pub use self::replay::{Dependencies, Restored};
use self::replication::Replication;
use crate::parse::{Definition, NameChange};
use crate::plan::{NameResolver, Planner};
use crate::request::{Handle, StatementRequest, from_datafusion};
use crate::resolve::has_owner;

pub(crate) fn no_schema(schema: &str) -> Error {
    Error::invalid(format!("schema {schema:?} does not exist: a role with write = [\"{SCRATCH_ROOT}{schema}/\"] makes it"))
        .because(Cause::UnknownSchema)
}

/// Applies changes to a server's definitions of tables, views, grants and warm rules.
pub(crate) struct Definitions {
    engine: Arc<Engine>,
    table_writer: Arc<TableWriter>,
    tables: Arc<TableRegistry>,
    planner: Arc<Planner>,
    pub(crate) replication: Replication,
    io: IoHandle,
}

impl Definitions {
    pub(crate) fn new(engine: Arc<Engine>, table_writer: Arc<TableWriter>, planner: Arc<Planner>, io: IoHandle) -> Self {
        let tables = Arc::clone(engine.tables().names());
        let replication = Replication { engine: Arc::clone(&engine), tables: Arc::clone(&tables) };
        Self { engine, table_writer, tables, planner, replication, io }
    }

    /// Fails if the server is read only.
    pub(crate) fn check_writing(&self) -> Result<()> {
        let message =
            "this server is read only; --writable turns on writing to a store, and --scratch-capacity datasets and SQL tables";
        if self.table_writer.targets.is_enabled() { Ok(()) } else { Err(Error::new(ErrorKind::Unsupported, message)) }
    }

    /// Checks that the caller may make a change. Does no I/O.
    ///
    /// All users share one namespace, so a caller who may create and drop names can learn which names exist.
    pub(crate) fn check(&self, change: &NameChange, caller: &Caller) -> Result<()> {
        if let Some(url) = self.dataset_to_drop(change, caller) {
            return self.table_writer.targets.check(&url, caller);
        }
        // Only a caller with the `manage` right may learn which schemas were discovered automatically.
        let has_schema =
            |schema| if caller.may_manage() { self.tables.has_schema(schema, caller) } else { caller.has_schema(schema) };
        match change {
            NameChange::Create { schema: Some(schema), definition: Definition::Table(..), .. }
                if !has_schema(schema) || caller.has_schema(schema) =>
            {
                let message =
                    format!("an external table is in the schema public or in a discovered one, and {schema:?} lies outside them");
                return Err(Error::invalid(message));
            }
            NameChange::Create { schema: Some(schema), .. } if !has_schema(schema) => {
                self.check_schema(schema, caller)?;
                return Err(no_schema(schema));
            }
            NameChange::Create { name, definition: Definition::View(_), .. } | NameChange::Drop { name, .. } => {
                self.check_name(name, caller)?;
            }
            NameChange::WarmRule(_) => caller.check_manage()?,
            _ => self.check_naming(caller)?,
        }
        self.check_undeclared(change, caller)?;
        if let NameChange::Create { definition: Definition::Table(url, _), .. } = change {
            self.engine.tables().resolve(url, caller)?;
        }
        Ok(())
    }

    /// Checks that the caller may create and drop a view of this name. Write access to the view's schema is enough, unless the
    /// view has been assigned an owner role.
    fn check_name(&self, name: &str, caller: &Caller) -> Result<()> {
        if let Some((schema, _)) = name.split_once('/') {
            self.check_schema(schema, caller)?;
        }
        if !is_in_own_schema(name, caller) {
            return self.check_naming(caller);
        }
        match self.tables.get(name, &caller.unrestricted()) {
            Some(named) if has_owner(&named.text) || (named.is_created && NameKind::of(&named.text) == NameKind::Table) => {
                self.check_naming(caller)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the caller may change `schema`. The error does not reveal whether the schema exists.
    fn check_schema(&self, schema: &str, caller: &Caller) -> Result<()> {
        let url = format!("{SCRATCH_ROOT}{schema}/");
        if caller.may_write(&url) {
            return Ok(());
        }
        if caller.may_manage() {
            return self.check_naming(caller);
        }
        Err(caller.denied(&url, &format!("you may not change the schema {schema:?}: that needs the right `write` on {url}")))
    }

    /// Checks that the caller may manage the definitions of all sources.
    ///
    /// This requires no access to `scratch://`, whose datasets have separate rights. Otherwise, enabling scratch datasets would
    /// stop existing roles from managing definitions.
    fn check_naming(&self, caller: &Caller) -> Result<()> {
        if !caller.may_manage() {
            let message = "you may not manage this server: grants, views with an owner, and the external tables and views of the \
                           schema public need the right `manage`";
            return Err(caller.denied("", message));
        }
        caller.check_manage_all(self.engine.sources().iter().map(|source| source.root()).filter(|root| *root != SCRATCH_ROOT))
    }

    /// Checks and applies a change. This method is called on the statement's own threads.
    pub(crate) async fn change(&self, change: NameChange, caller: &Caller, meter: &ScanMeter) -> Result<()> {
        let work = async {
            self.check(&change, caller)?;
            let summary = change.summary();
            caller.transaction().check_change(&summary)?;
            let Some(change) = self.resolved(change, caller, meter).await? else { return Ok(()) };
            flightcache_guard::exempt_future(self.apply(change, summary, caller)).await
        };
        let mut work = Box::pin(work);
        // Enter the I/O runtime, so that it owns any new connections to other nodes. They must not be tied to this statement's
        // threads, which the next statement reuses.
        std::future::poll_fn(|cx| {
            let _entered = self.io.enter();
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Runs `REFRESH TABLE`, outside the statement's own threads. It changes no definition, so a transaction allows it.
    pub(crate) async fn refresh(&self, candidates: Vec<String>, caller: &Caller) -> Result<()> {
        let engine = Arc::clone(&self.engine);
        let caller = caller.clone();
        let refresh = self.io.spawn(async move { engine.changes.refresh(&candidates, &caller).await });
        refresh.await.map_err(|e| Error::internal(format!("refreshing a table: {e}")))?
    }

    /// Opens a new table or plans a new view, which checks that its sources exist. Returns `None` if there is nothing to do.
    async fn resolved(&self, mut change: NameChange, caller: &Caller, meter: &ScanMeter) -> Result<Option<NameChange>> {
        let NameChange::Create { name, definition, if_not_exists, .. } = &mut change else { return Ok(Some(change)) };
        // Synchronize the scratch datasets first, so that the new name cannot shadow a dataset that this node has not heard of
        // yet.
        if let Some(scratch) = self.engine.scratch() {
            flightcache_guard::exempt_future(scratch.caught_up()).await?;
        }
        let opening = ScanMeter::charged_to(self.engine.ledger(), caller);
        let scope = self.planner.scope(&StatementRequest::new(Handle::default(), caller, &opening), Instant::now());
        match definition {
            Definition::Table(text, stated) => {
                scope.tables.open(text).await.map_err(|e| from_datafusion(&e))?;
                let open = scope.tables.cache.open(text).await?;
                let (format, url) = open.table().format_and_location();
                if format != stated && !open.table().is_versioned() {
                    let advice = "Name its metadata file or its table in a catalog, or write STORED AS PARQUET for its raw files";
                    return Err(Error::invalid(format!("{url} has no metadata of {stated}. {advice}")));
                }
                for warning in scope.tables.cache.meter().warnings() {
                    meter.warn(&warning.code, url, &warning.message);
                }
            }
            Definition::View(_)
                if *if_not_exists && self.tables.get(name, caller).is_some() && !self.tables.is_discovered(name, caller) =>
            {
                return Ok(None);
            }
            Definition::View(_) if self.would_hide(name, caller).await => {
                let message = format!("{:?} already exists, and only a manager's view can hide it", name.replace('/', "."));
                return if *if_not_exists { Ok(None) } else { Err(Error::invalid(message).because(Cause::AlreadyExists)) };
            }
            Definition::View(view) => NameResolver::new(scope).define(name, view).await?,
        }
        Ok(Some(change))
    }

    /// Returns whether a view named `name`, created by a caller who may only write its schema, would shadow another table. That
    /// is either an automatically discovered table, or one that an administrator defined with the same name in another letter
    /// case.
    async fn would_hide(&self, name: &str, caller: &Caller) -> bool {
        let sources = self.engine.sources();
        let everybody = caller.unrestricted();
        if caller.may_manage() && sources.iter().all(|source| source.root() == SCRATCH_ROOT || caller.may_read(source.root())) {
            return false;
        }
        if self.tables.get(name, &everybody).is_some_and(|named| named.is_created) {
            return false;
        }
        self.tables.discover_missing(&[name.to_owned()], &everybody).await;
        let is_of_writer = |named: NamedDefinition| {
            named.text.starts_with(SCRATCH_ROOT)
                || (named.is_created && NameKind::of(&named.text) == NameKind::View && !has_owner(&named.text))
        };
        !self.tables.spellings(name, &everybody).iter().filter_map(|other| self.tables.get(other, &everybody)).all(is_of_writer)
    }

    /// Changes the registry, which all statements share, and waits for the other nodes.
    async fn apply(&self, change: NameChange, summary: String, caller: &Caller) -> Result<()> {
        let version = self.tables.version();
        let before = *version.borrow();
        let dataset = self.dataset_to_drop(&change, caller);
        let adds = match &change {
            NameChange::Grants { change, .. } => matches!(change, crate::parse::GrantChange::Grant(_)),
            other => matches!(other, NameChange::Create { .. } | NameChange::WarmRule(_)),
        };
        if adds && self.engine.cluster().is_volatile() {
            let advice = "Start a node with --data-directory on a lasting disk, or set volume.claim in the Helm chart";
            return Err(Error::invalid(format!(
                "this would be lost at a restart, because no node has lasting storage. {advice}"
            )));
        }
        match change {
            NameChange::Grants { name, change } => self.change_grants(&name, change, caller).await?,
            NameChange::WarmRule(rule) => {
                let warmer = Arc::clone(self.engine.warmer());
                let caller = caller.clone();
                let meter = ScanMeter::charged_to(self.engine.ledger(), &caller);
                let request = WarmRulesRequest { follow: Some(rule), unfollow: None };
                // Create the cache warming rule on the I/O runtime, because that loads Parquet footers, which a statement's
                // threads must not do. The rule may therefore be created even if the statement is cancelled.
                let created = self.io.spawn(async move { warmer.act(request, &caller, &meter).await });
                created.await.map_err(|e| Error::internal(format!("creating a warm rule: {e}")))??;
            }
            NameChange::Create { name, definition, if_not_exists, or_replace, .. } => {
                let text = match definition {
                    Definition::Table(text, _) => text,
                    Definition::View(view) => view.to_text()?,
                };
                // Check the caller's rights again, because the existing view may have been assigned an owner while the new query
                // was being planned.
                self.check_name(&name, caller)?;
                self.tables.create(&name, &text, if_not_exists, or_replace).await.map_err(|error| {
                    let is_taken = error.kind == ErrorKind::InvalidRequest && !self.tables.spellings(&name, caller).is_empty();
                    error.because(is_taken.then_some(Cause::AlreadyExists))
                })?;
                if let Some(other) = self.tables.spellings(&name, caller).into_iter().find(|other| *other != name) {
                    flightcache_base::log!(warn, name, other, "the names of two tables differ only in letter case");
                }
                let kind = NameKind::of(&text);
                match kind {
                    NameKind::Table => flightcache_base::log!(info, name, url = excerpt(&text), "create external table"),
                    NameKind::View => flightcache_base::log!(info, name, "create view"),
                }
                caller.audit(&format!("create {kind} {name}"), &text, 0, 0, "ok");
            }
            NameChange::Drop { kind, name, if_exists, must_be_unused } => {
                if must_be_unused && let Some(view) = self.tables.view_of(&name) {
                    let view =
                        if self.tables.get(&view, caller).is_some() { format!("view {view:?}") } else { "a view".to_owned() };
                    let message = format!("{view} reads {name:?}: drop that first, or leave out CASCADE and RESTRICT");
                    return Err(Error::invalid(message));
                }
                if let Some(url) = dataset {
                    if self.drop_dataset(&name, url, if_exists, caller).await? {
                        caller.transaction().record_change(summary);
                    }
                    return Ok(());
                }
                // Check the caller's rights again. At the first check, the name may have referred to a scratch dataset, to which
                // other rights apply.
                self.check_name(&name, caller)?;
                self.tables.remove(&name, kind, if_exists, caller).await?;
                flightcache_base::log!(info, name, "drop {kind}");
                caller.audit(&format!("drop {kind} {name}"), "", 0, 0, "ok");
            }
        }
        if *version.borrow() != before {
            caller.transaction().record_change(summary);
        }
        self.replication.wait().await;
        Ok(())
    }
}
