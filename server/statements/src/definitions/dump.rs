//! The created definitions as a script: tables, then each view with its grants after the views that it reads, then warm rules.
//!
//! Statements that need more than the configuration file and the stores come last, since `psql` and older command-line clients
//! may stop at the first error. `replay.rs` lets the current command-line client continue after an error.
//!
//! Tests: `ci/tests/test_definitions.py`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use flightcache_base::caller::Caller;
use flightcache_postgres::quote_literal;
use flightcache_proto::action::{DumpPart, WarmRule};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{TableDefinition, ViewDefinition};

use super::Definitions;
use super::declared_views::take_in_order;
use crate::catalog::{create_table, identifier, in_parentheses, qualified};
use crate::parse::locations_comment;

/// The start of the line that identifies a script as a dump, in every version.
const TITLE: &str = "-- Flightcache's created definitions.";
const HEADER: &str = "Replay them with `flightcache sql --file FILE`.\n\
                      -- Scratch datasets, and what the configuration file declares, are not included.";
const VERSION_LABEL: &str = "Dump version ";
/// The version of the dump format.
///
/// It is raised when an older command-line client would replay a dump wrongly.
/// Dumps of release 0.1.3 state no version, and are of version 1.
const VERSION: u64 = 1;
const DEFERRED: &str =
    "-- The rest needs a scratch dataset, or a table, view or role that no longer exists. Restore those first.";
const INCOMPLETE: &str = "this may not be all: a full dump needs the right `manage`, and `read` on all that the definitions read";

/// Returns `script` with the server's original line ends, or `None` if its leading comments are not those of a dump.
///
/// Fails if the dump has a newer version than this program reads.
pub fn as_dump(script: &str) -> Result<Option<String>> {
    let lines = script.split(['\n', '\r']).map(str::trim).take_while(|line| line.is_empty() || line.starts_with("--"));
    let header: Vec<&str> = lines.skip_while(|line| !line.starts_with(TITLE)).collect();
    let Some((_, below_title)) = header.first().and_then(|title| script.split_once(title)) else { return Ok(None) };
    if let Some((_, stated)) = header.iter().find_map(|line| line.split_once(VERSION_LABEL)) {
        let stated = stated.split(['.', ' ']).next().unwrap_or_default();
        if !stated.parse().is_ok_and(|stated: u64| stated <= VERSION) {
            let message = format!("the dump's version is {stated}, and this program reads up to {VERSION}: upgrade it");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
    }
    // Detect converted line endings from the title line, which the server always ends with LF. A tool that converted it has also
    // converted the line breaks within names and strings.
    let line_end = ["\r\r\n", "\r\n", "\r"].into_iter().find(|end| below_title.starts_with(end));
    Ok(Some(script.replace(line_end.unwrap_or("\n"), "\n")))
}

#[derive(Default)]
struct Script {
    statements: Vec<String>,
    deferred: Vec<String>,
    /// The names that exist once `statements` have run, besides the configured ones.
    restored: HashSet<String>,
}

impl Script {
    fn add(&mut self, is_restorable: bool, statement: &str) {
        if is_restorable { &mut self.statements } else { &mut self.deferred }.push(format!("{statement};"));
    }
}

impl Definitions {
    /// Handles the action `flightcache.dump`: returns an SQL script that recreates the definitions that the caller may see. Does
    /// no I/O.
    pub(crate) fn dump(&self, caller: &Caller) -> Result<Vec<DumpPart>> {
        let everybody = caller.unrestricted();
        let mut script = Script::default();
        let mut views = BTreeMap::new();
        // Always warn a caller without the `manage` right that the dump may be incomplete. Otherwise the warning would reveal
        // that hidden names exist.
        let mut is_complete = caller.may_manage();
        for name in self.tables.names(&everybody) {
            let Some(named) = self.tables.get(&name, &everybody).filter(|named| named.is_created) else { continue };
            if self.tables.get(&name, caller).is_none() || !self.tables.may_read_tables(&named.text, caller) {
                is_complete = false;
            } else if ViewDefinition::is_view(&named.text) {
                views.insert(name, ViewDefinition::parse(&named.text)?);
            } else {
                let table = TableDefinition::parse(&named.text)?;
                let is_restorable = !table.url().starts_with(SCRATCH_ROOT);
                // Always write `STORED AS PARQUET`, because the real format is detected from the table's files anyway.
                script.add(is_restorable, &create_table(&identifier(&name), &table, "PARQUET")?);
                script.restored.extend(is_restorable.then_some(name));
            }
        }
        for (name, view) in take_in_order(&mut views).into_iter().chain(views) {
            self.dump_view(name, &view, caller, &mut script);
        }
        for (rule, may_see) in self.engine.warmer().created_rules(caller) {
            is_complete &= may_see;
            if may_see {
                let table = TableDefinition::parse(&rule.table)?;
                let is_restorable = match self.tables.find(table.url(), &everybody) {
                    Ok(Some(named)) => self.is_restored(&named.name, &script),
                    _ if table.url().contains("://") => !table.url().starts_with(SCRATCH_ROOT),
                    _ => self.engine.tables().catalogs().parse(table.url()).is_some(),
                };
                script.add(is_restorable, &create_warm_rule(&rule));
            }
        }
        caller.audit("dump the definitions", "", 0, 0, "ok");
        let heading = (!script.deferred.is_empty()).then(|| DEFERRED.to_owned());
        let header = format!("{TITLE} {HEADER} {VERSION_LABEL}{VERSION}.");
        let texts = [header].into_iter().chain(script.statements).chain(heading).chain(script.deferred);
        let warning = (!is_complete).then(|| DumpPart::new(format!("-- Warning: {INCOMPLETE}."), Some(INCOMPLETE.to_owned())));
        Ok(warning.into_iter().chain(texts.map(|text| DumpPart::new(text, None))).collect())
    }

    fn dump_view(&self, name: String, view: &ViewDefinition, caller: &Caller, script: &mut Script) {
        let is_restorable = view.urls.iter().all(|url| !url.starts_with(SCRATCH_ROOT))
            && view.names.keys().all(|read| read.starts_with(ViewDefinition::OF_CATALOG) || self.is_restored(read, script));
        // Write `schema.name` only for schemas that a role defines. An automatically discovered schema may not exist when the
        // dump is replayed, so a name in it is written as one quoted identifier.
        let spelled = qualified(&name, caller.split_schema(&name));
        let columns = in_parentheses(&view.columns.iter().map(|column| identifier(column)).collect::<Vec<_>>());
        let dialect = if view.is_postgres() { " WITH (dialect = 'postgres')" } else { "" };
        // Write the URLs of the view's discovered tables and datasets into the dump. These tables have no fixed definition, so
        // a writer could point their names at other data before the dump is replayed.
        let mut unfixed = view.names.clone();
        unfixed.retain(|read, _| !read.starts_with(ViewDefinition::OF_CATALOG) && !self.tables.is_defined(read));
        let locations = locations_comment(&unfixed);
        script.add(is_restorable, &format!("CREATE VIEW {spelled}{columns}{dialect}{locations} AS {}", view.query));
        script.restored.extend(is_restorable.then_some(name));
        let Some(grants) = view.grants.as_ref().filter(|_| caller.may_manage()) else { return };
        // Keep each GRANT together with the ALTER VIEW that restores the view's owner. On its own, the GRANT would make a role
        // of the user who replays the dump the owner.
        let has_owner = is_restorable && caller.as_owner(&grants.owner).is_some();
        script.add(has_owner, &format!("ALTER VIEW {spelled} OWNER TO {}", identifier(&grants.owner)));
        for role in &grants.readers {
            let is_known = caller.as_owner(role).is_some();
            script.add(has_owner && is_known, &format!("GRANT SELECT ON {spelled} TO {}", identifier(role)));
        }
    }

    fn is_restored(&self, name: &str, script: &Script) -> bool {
        let is_durable = |urls: BTreeSet<String>| urls.iter().all(|url| !url.starts_with(SCRATCH_ROOT));
        let configured = self.tables.get(name, &Caller::everybody()).filter(|_| self.tables.is_configured(name));
        script.restored.contains(name)
            || self.tables.is_discovered(name, &Caller::everybody())
            || configured.is_some_and(|named| self.tables.urls_of(&named.text).is_ok_and(is_durable))
    }
}

fn create_warm_rule(rule: &WarmRule) -> String {
    let columns = in_parentheses(&rule.columns.iter().flatten().map(|column| identifier(column)).collect::<Vec<_>>());
    let filter = rule.filter.as_ref().map_or_default(|filter| format!(" WHERE {}", quote_literal(filter)));
    let every = quote_literal(serde_json::json!(rule)["every"].as_str().unwrap_or_default());
    let pinned = if rule.pin { " PINNED" } else { "" };
    let name = identifier(&rule.name);
    format!("CREATE OR REPLACE WARM RULE {name} ON {}{columns}{filter} EVERY {every}{pinned}", quote_literal(&rule.table))
}
