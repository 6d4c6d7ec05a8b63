//! Decides which statements of a dump may still run after others have failed. The command line runs them.
//!
//! The name of a failed definition may now refer to a discovered table, or to an older view. So no statement that uses the name
//! may run. A view whose owner was not restored must get no grant, which would lend the view the rights of the user who replays
//! the dump. A statement's dependencies come from its syntax, as the server parses it: a column or a CTE with a table's name is
//! not a use of that table.
//!
//! Tests: also `ci/tests/test_restore.py`.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::execution::SessionState;
use flightcache_dialect::Text;
use flightcache_frontend::identifiers::tables_to_open;
use flightcache_frontend::time_travel::split_name;
use flightcache_proto::{Error, Result};
use flightcache_table::{TableDefinition, ViewDefinition};

use super::declared_views::on_large_stack;
use crate::SqlConfig;
use crate::catalog::default_scope;
use crate::parse::{Definition, Grammar, GrantChange, NameChange, Statement, own_name};
use crate::plan::SessionStates;

/// Something that one statement of a dump restores, and that later statements may depend on: either a definition or a view's
/// owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Definition(String),
    Owner(String),
}

/// What one statement of a dump restores and needs.
#[derive(Debug)]
pub struct Dependencies {
    restores: Option<Part>,
    /// The definitions and view owners that must be restored before this statement runs. `None` if the statement creates a view
    /// whose query cannot be parsed, so that its dependencies are unknown.
    needs: Option<Vec<Part>>,
    /// Whether the statement creates a table at a URL, and so needs no other statement.
    pub is_at_url: bool,
}

impl Dependencies {
    /// Returns the dependencies of each statement, or `None` for a kind of statement that dumps do not contain.
    ///
    /// This function blocks, and makes no request.
    pub fn of_all(config: &SqlConfig, statements: &[&str]) -> Result<Vec<Option<Self>>> {
        on_large_stack(|| {
            let states = SessionStates::new(config, &Arc::default())?;
            let mut postgres = states.base().clone();
            flightcache_postgres::use_dialect(&mut postgres, default_scope(), flightcache_postgres::IntervalStyle::Postgres)
                .map_err(|e| Error::internal(e.strip_backtrace()))?;
            Ok(statements.iter().map(|statement| Self::of(statement, states.base(), &postgres)).collect())
        })?
    }

    fn of(statement: &str, own: &SessionState, postgres: &SessionState) -> Option<Self> {
        let Statement::Name(change) = Statement::parse(statement).ok()? else { return None };
        let is_at_url =
            matches!(&change, NameChange::Create { definition: Definition::Table(text, _), .. } if text.contains("://"));
        let (restores, needs) = match change {
            NameChange::Create { name, definition: Definition::Table(text, _), .. } => {
                (Some(Part::Definition(name)), table_of(&text).map(|table| vec![table]))
            }
            NameChange::Create { name, definition: Definition::View(view), .. } => {
                (Some(Part::Definition(name)), tables_of(&view, own, postgres))
            }
            NameChange::Grants { name, change: GrantChange::Owner(_) } => {
                (Some(Part::Owner(name.clone())), Some(vec![Part::Definition(name)]))
            }
            NameChange::Grants { name, change: GrantChange::Grant(_) } => {
                (None, Some(vec![Part::Definition(name.clone()), Part::Owner(name)]))
            }
            NameChange::WarmRule(rule) => (None, table_of(&rule.table).map(|table| vec![table])),
            NameChange::Grants { .. } | NameChange::Drop { .. } => return None,
        };
        Some(Self { restores, needs, is_at_url })
    }
}

/// Returns a dependency on the table that the serialized definition `text` refers to. The dependency matters only if the table
/// is referred to by name, because a dump does not have to restore a URL.
fn table_of(text: &str) -> Option<Part> {
    Some(Part::Definition(TableDefinition::parse(split_name(text).0).ok()?.url().to_owned()))
}

fn tables_of(view: &ViewDefinition, own: &SessionState, postgres: &SessionState) -> Option<Vec<Part>> {
    let (grammar, state) = if view.is_postgres() { (Grammar::Postgres, postgres) } else { (Grammar::Own, own) };
    let references = tables_to_open(state, Statement::parse_query(&Text::new(&view.query), grammar).ok()?).ok()?;
    references.iter().filter_map(|reference| own_name(reference).ok()).map(|name| table_of(&name)).collect()
}

/// Records for each definition and owner replayed so far whether it was restored.
#[derive(Debug, Default)]
pub struct Restored(BTreeMap<Part, bool>);

impl Restored {
    /// Records the outcome of a statement. A skipped statement counts as failed.
    pub fn record(&mut self, statement: &Dependencies, has_run: bool) {
        self.0.extend(statement.restores.clone().map(|part| (part, has_run)));
    }

    /// Describes a failed dependency that keeps `statement` from running, or returns `None` if the statement may run.
    pub fn missing(&self, statement: &Dependencies) -> Option<String> {
        let is_needed = |failed: &Part| {
            let means_it =
                |needed: &Part| needed == failed || (!self.0.contains_key(needed) && needed.folded() == failed.folded());
            statement.needs.as_ref().is_none_or(|needs| needs.iter().any(means_it))
        };
        self.0.iter().find(|(part, has_run)| !**has_run && is_needed(part)).map(|(part, _)| match part {
            Part::Definition(name) => format!("{name:?}"),
            Part::Owner(name) => format!("the owner of {name:?}"),
        })
    }
}

impl Part {
    /// Returns this dependency with its name normalised for comparison. If no name matches exactly, names are compared without
    /// regard to letter case, and `a.b` matches `a/b`.
    fn folded(&self) -> Self {
        let fold = |name: &str| name.to_lowercase().replace('.', "/");
        match self {
            Self::Definition(name) => Self::Definition(fold(name)),
            Self::Owner(name) => Self::Owner(fold(name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(name: &str, needs: &[&str]) -> Dependencies {
        let part = |name: &&str| Part::Definition((*name).to_owned());
        Dependencies { restores: Some(part(&name)), needs: Some(needs.iter().map(part).collect()), is_at_url: false }
    }

    #[test]
    fn a_name_means_a_failed_definition_unless_another_has_its_exact_spelling() {
        let mut restored = Restored::default();
        for (name, has_run) in [("Orders", false), ("orders", true), ("shop/stock", false)] {
            restored.record(&definition(name, &[]), has_run);
        }
        for (read, may_run) in [("orders", true), ("Orders", false), ("ORDERS", false), ("Shop.stock", false), ("stock", true)] {
            assert_eq!(restored.missing(&definition("v", &[read])).is_none(), may_run, "{read}");
        }
        let unreadable = Dependencies { restores: None, needs: None, is_at_url: false };
        assert!(restored.missing(&unreadable).is_some() && Restored::default().missing(&unreadable).is_none());
    }
}
