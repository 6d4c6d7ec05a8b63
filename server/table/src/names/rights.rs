//! Decides which names a caller may see, and which URLs the caller must be allowed to read for each name.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};

use super::{NameKind, Origin, TableRegistry};
use crate::definition::{Grants, TableDefinition, ViewDefinition};

/// Returns whether a name is in a schema that the caller may write.
pub fn is_in_own_schema(name: &str, caller: &Caller) -> bool {
    caller.split_schema(name).is_some_and(|(schema, _)| caller.may_write(&format!("{SCRATCH_ROOT}{schema}/")))
}

fn is_granted(text: &str, caller: &Caller) -> bool {
    ViewDefinition::is_view(text)
        && ViewDefinition::parse(text).is_ok_and(|view| view.grants.is_some_and(|to| to.include(caller)))
}

impl TableRegistry {
    /// Returns whether a name is visible to the caller. A writer sees every name in its own schema, even without the right to
    /// read it.
    pub(super) fn may_see(&self, name: &str, text: &str, caller: &Caller) -> bool {
        let Some((schema, _)) =
            caller.split_schema(name).filter(|_| ViewDefinition::is_view(text) || text.starts_with(SCRATCH_ROOT))
        else {
            return self.may_read_tables(text, caller) || is_granted(text, caller);
        };
        let may_enter =
            !ViewDefinition::is_view(text) || caller.may_manage() || caller.may_read(&format!("{SCRATCH_ROOT}{schema}/"));
        is_in_own_schema(name, caller) || is_granted(text, caller) || (may_enter && self.may_read_tables(text, caller))
    }

    /// Returns whether the caller may read a table, or everything that a view refers to. For a nested view, the caller needs
    /// either a grant or the right to read the nested view's tables.
    pub fn may_read_tables(&self, text: &str, caller: &Caller) -> bool {
        if NameKind::of(text) == NameKind::Table {
            return TableDefinition::may_read(text, caller);
        }
        let needs_no_urls = |name: &str, text: Option<&str>| match name.strip_prefix(ViewDefinition::OF_CATALOG) {
            Some(name) => TableDefinition::may_read(name, caller),
            None => text.is_some_and(|text| is_granted(text, caller)),
        };
        self.urls_except(text, &needs_no_urls).is_ok_and(|urls| urls.iter().all(|url| TableDefinition::may_read(url, caller)))
    }

    /// Returns the URLs that a definition reads, through views at any depth. For a table that no longer exists, its former URLs
    /// are returned, so that dropping a table does not change who may see a view of it. Performs no I/O.
    pub fn urls_of(&self, text: &str) -> Result<BTreeSet<String>> {
        self.urls_except(text, &|_, _| false)
    }

    /// Like `urls_of`, but returns the name of a catalog's table instead of its former location.
    pub(crate) fn tables_of(&self, text: &str) -> Result<BTreeSet<String>> {
        let names = std::cell::RefCell::new(Vec::new());
        let of_catalog =
            |name: &str| name.strip_prefix(ViewDefinition::OF_CATALOG).map(|name| names.borrow_mut().push(name.to_owned()));
        let urls = self.urls_except(text, &|name, _| of_catalog(name).is_some())?;
        Ok(urls.into_iter().chain(names.take()).collect())
    }

    /// Like `urls_of`, but skips each name for which `is_left_out` returns true. `is_left_out` receives the name, and its
    /// definition's text if there is one.
    fn urls_except(&self, text: &str, is_left_out: &dyn Fn(&str, Option<&str>) -> bool) -> Result<BTreeSet<String>> {
        let configured = self.configured();
        let created = self.created();
        let mut urls = BTreeSet::new();
        let mut visited = HashSet::new();
        let mut pending = vec![text];
        while let Some(text) = pending.pop() {
            if NameKind::of(text) == NameKind::Table {
                urls.insert(TableDefinition::parse(text)?.url().to_owned());
                continue;
            }
            let view = ViewDefinition::parse(text)?;
            urls.extend(view.urls);
            for (name, former_urls) in view.names {
                match configured.get(&name).map(String::as_str).or_else(|| created.text(&name)) {
                    text if is_left_out(&name, text) => {}
                    Some(text) => pending.extend(visited.insert(name).then_some(text)),
                    None => {
                        let current = self.datasets.url(&name).or_else(|| Some(self.discovery.names().get(&name)?.url.clone()));
                        urls.extend(former_urls.into_iter().chain(current));
                    }
                }
            }
        }
        Ok(urls)
    }

    /// Replaces the owner and the readers of a view, atomically on this node, and returns the view's new text. The roles in
    /// `revoked` also lose any grants that have not reached this node yet.
    pub async fn change_grants(
        self: &Arc<Self>,
        name: &str,
        revoked: &[String],
        changed: impl FnOnce(Option<Grants>) -> Result<Option<Grants>>,
    ) -> Result<String> {
        let mut text = String::new();
        self.change(Origin::Statement, |records| {
            let known = records.text(name).ok_or_else(|| Error::new(ErrorKind::NotFound, format!("no view {name:?}")))?;
            let mut view = ViewDefinition::parse(known)?;
            view.grants = changed(view.grants)?;
            text = view.to_text()?;
            records.set_grants(name, view.grants.as_ref(), revoked)
        })
        .await?;
        Ok(text)
    }
}
