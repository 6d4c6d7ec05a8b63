//! Ensures that the names in a view with an owner keep referring to the same locations.
//!
//! Only a manager can change what a configured or created name refers to. But writers control datasets, discovered tables and
//! their own views: for example, `team_a/acl/` takes over the name `team_a.acl` from `team/a/acl/`. So such a name must still
//! have the URL that the view recorded when it was created. The check runs whenever a name is resolved, because table discovery
//! may finish at any time.
//!
//! Tests: `ci/tests/test_view_locations.py`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use flightcache_base::caller::Caller;
use flightcache_table::{NamedDefinition, TableRegistry, ViewDefinition};

use super::names::has_owner;

/// The table names that views refer to, each with the URLs that it resolved to when the view was created. Two views may have
/// recorded different URLs for one name.
#[derive(Debug, Default)]
pub(crate) struct RecordedLocations(BTreeSet<(String, BTreeSet<String>)>);

impl RecordedLocations {
    /// Collects the recorded locations of the view defined by `text`, and of all views that it reads.
    pub(crate) fn of(text: &str, tables: &TableRegistry) -> Self {
        let everybody = Caller::everybody();
        let mut recorded = BTreeSet::new();
        let mut visited = HashSet::new();
        let mut pending = vec![text.to_owned()];
        while let Some(text) = pending.pop() {
            for (name, urls) in ViewDefinition::parse(&text).map_or_default(|view| view.names) {
                if visited.insert(name.clone()) {
                    pending.extend(tables.get(&name, &everybody).map(|named| named.text));
                }
                recorded.insert((name, urls));
            }
        }
        Self(recorded)
    }

    /// Returns whether a writer has redirected a table name that a view uses. This requires that users with write access can
    /// control the name, and that the name's URLs have changed since the view was created.
    pub(super) fn is_taken_by(&self, named: &NamedDefinition, tables: &TableRegistry, caller: &Caller) -> bool {
        let NamedDefinition { name, text, is_created } = named;
        let is_writers_view = || caller.split_schema(name).is_some() && ViewDefinition::is_view(text) && !has_owner(text);
        !self.0.is_empty()
            && !tables.is_configured(name)
            && (!is_created || is_writers_view())
            && tables.urls_of(text).is_ok_and(|urls| self.is_displaced_by(name, &urls))
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Returns whether `name`, which now resolves to `urls`, resolved to other URLs when a view that uses it was created.
    ///
    /// Queries match names in any letter case, and `a.b` matches `a/b`. A new table with a different spelling can therefore take
    /// over a name too.
    fn is_displaced_by(&self, name: &str, urls: &BTreeSet<String>) -> bool {
        let is_recorded = self.0.iter().any(|(recorded, _)| recorded == name);
        let is_same = |recorded: &str| if is_recorded { recorded == name } else { folded(recorded) == folded(name) };
        let trimmed =
            |urls: &BTreeSet<String>| urls.iter().map(|url| url.trim_end_matches('/').to_owned()).collect::<BTreeSet<_>>();
        self.0.iter().any(|(recorded, former)| is_same(recorded) && trimmed(former) != trimmed(urls))
    }
}

/// For a view that is restored from a dump, sets the recorded URLs of its tables to those `stated` in the dump, instead of the
/// URLs that the tables have now.
pub(crate) fn restore_locations(view: &mut ViewDefinition, stated: BTreeMap<String, BTreeSet<String>>) {
    view.names.retain(|name, _| !stated.keys().any(|other| folded(other) == folded(name)));
    view.names.extend(stated);
}

fn folded(name: &str) -> String {
    name.to_lowercase().replace('/', ".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_displaced_by_another_url_in_any_spelling() {
        let records = [
            ("team_a/acl", "s3://lake/team/a/acl/"),
            ("Staff", "scratch://Staff"),
            ("twin", "scratch://twin"),
            ("Twin", "scratch://Twin"),
            ("torn", "s3://lake/Torn/"),
            ("torn", "s3://lake/torn/"),
            ("created", "s3://lake/created"),
        ];
        let recorded = RecordedLocations(records.map(|(name, url)| (name.to_owned(), [url.to_owned()].into())).into());
        for (name, url, is_displaced) in [
            ("team_a/acl", "s3://lake/team/a/acl/", false),
            ("team_a/acl", "s3://lake/team_a/acl/", true),
            ("team_a/acl", "s3://lake/team/a/acl.parquet", true),
            ("team_a/acl", "scratch://team_a/acl", true),
            ("team_a/ACL", "scratch://team_a/ACL", true),
            ("team_a.acl", "scratch://team_a.acl", true),
            ("staff", "scratch://staff", true),
            ("twin", "scratch://twin", false),
            ("Twin", "scratch://Twin", false),
            ("torn", "s3://lake/torn/", true),
            ("created", "s3://lake/created/", false),
            ("other", "s3://lake/other/", false),
        ] {
            assert_eq!(recorded.is_displaced_by(name, &[url.to_owned()].into()), is_displaced, "{name} at {url}");
        }
    }
}
