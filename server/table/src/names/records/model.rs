//! Runs random statements on nodes with skewed clocks, under network partitions and restarts. The resulting grants are compared
//! with a model that knows which earlier statements each statement saw.
//!
//! The model keeps every statement with the set of statements that its node knew. It has no tags, no clocks and no bounds.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::grants::MAX_DROPPED;
use super::ledger::{MAX_REVOCATIONS, MAX_RUNS};
use super::*;
use crate::definition::Grants;

const ROLES: [&str; 3] = ["red", "etl", "blue"];
const NOW_MS: u64 = 1_800_000_000_000;

fn view(query: &str, grants: Option<Grants>) -> String {
    let mut view = ViewDefinition::new(query.to_owned(), Vec::new()).unwrap();
    view.grants = grants;
    view.to_text().unwrap()
}

fn grants_in(text: Option<&str>) -> Option<Grants> {
    ViewDefinition::parse(text?).unwrap().grants
}

fn readers(records: &Records, name: &str) -> Vec<String> {
    grants_in(records.text(name)).into_iter().flat_map(|grants| grants.readers).collect()
}

#[derive(Clone, Debug, PartialEq)]
enum Statement {
    Replace(String),
    Drop,
    Grant(String),
    Revoke(String),
    Owner(String),
}

impl Statement {
    /// Returns the grants after this statement, on the node that runs it.
    fn applied(&self, grants: Option<Grants>) -> Option<Grants> {
        let mut changed = grants.clone().unwrap_or_else(|| Grants::new("admin".to_owned(), BTreeSet::new()));
        match self {
            Self::Grant(role) => _ = changed.readers.insert(role.clone()),
            Self::Owner(role) => changed.owner.clone_from(role),
            Self::Revoke(role) if grants.is_some() => _ = changed.readers.remove(role),
            _ => return grants,
        }
        Some(changed)
    }

    fn run(&self, records: &mut Records, name: &str) {
        let grants = self.applied(grants_in(records.text(name)));
        match self {
            Self::Replace(query) => records.define(name, &view(query, grants)).unwrap(),
            Self::Drop => records.undefine(name),
            Self::Revoke(role) => records.set_grants(name, grants.as_ref(), std::slice::from_ref(role)).unwrap(),
            _ => records.set_grants(name, grants.as_ref(), &[]).unwrap(),
        }
    }
}

#[derive(Default)]
struct Node {
    records: Records,
    /// The node's records, if it simulates an older release. Such a release does not merge grants: the later record replaces the
    /// earlier one completely.
    released: Option<BTreeMap<String, NamedTable>>,
    /// Indexes of the statements that this node knows.
    knows: BTreeSet<usize>,
}

impl Node {
    fn all(&self) -> Vec<NamedTable> {
        self.released.as_ref().map_or_else(|| self.records.since(0), |map| map.values().cloned().collect())
    }

    fn text(&self) -> Option<String> {
        self.all().into_iter().find(|record| record.name == "v")?.url
    }

    fn take(&mut self, records: Vec<NamedTable>) {
        let Some(map) = &mut self.released else { return self.records.take(&records).unwrap() };
        for record in records {
            if map.get(&record.name).is_none_or(|known| (known.at, &known.url) < (record.at, &record.url)) {
                map.insert(record.name.clone(), record);
            }
        }
    }

    fn run(&mut self, statement: &Statement, now: u64) {
        if self.released.is_none() {
            self.records.clock_ms = Some(now);
            return statement.run(&mut self.records, "v");
        }
        let grants = statement.applied(grants_in(self.text().as_deref()));
        let url = match statement {
            Statement::Drop => None,
            Statement::Replace(query) => Some(view(query, grants)),
            _ => Some(view(&ViewDefinition::parse(&self.text().unwrap()).unwrap().query, grants)),
        };
        let at = self.all().iter().map(|record| record.at + 1).fold(now, u64::max);
        self.take(vec![NamedTable { name: "v".to_owned(), url, at }]);
    }
}

#[derive(Debug)]
struct Event {
    statement: Statement,
    knew: BTreeSet<usize>,
    /// The grants on the statement's node before the statement ran.
    before: Option<Grants>,
}

/// Returns whether a grant is in effect after the statements in `known`. `gives` selects the statements that make the grant,
/// and `takes` selects those that revoke it. The grant is in effect if it was made on a node that had already seen every
/// revocation and every drop of the view.
fn holds(events: &[Event], known: &BTreeSet<usize>, gives: impl Fn(&Event) -> bool, takes: impl Fn(&Event) -> bool) -> bool {
    let taken = known.iter().copied().filter(|&at| events[at].statement == Statement::Drop || takes(&events[at])).collect();
    known.iter().any(|&at| gives(&events[at]) && events[at].knew.is_superset(&taken))
}

/// Checks a node's grants against the model. Without nodes of an earlier release, the readers must match exactly. With such
/// nodes, some readers may be missing.
fn check(node: &Node, events: &[Event], is_exact: bool, seed: u8) {
    let Some(grants) = grants_in(node.text().as_deref()) else { return };
    for role in ROLES.map(str::to_owned) {
        let gives = |event: &Event| event.statement == Statement::Grant(role.clone());
        let expected = holds(events, &node.knows, gives, |event| event.statement == Statement::Revoke(role.clone()));
        let found = grants.readers.contains(&role);
        assert!(found == expected || (expected && !is_exact), "seed {seed}: {role} reads: {found}, after {events:?}");
    }
    let owner =
        |grants: Option<Grants>| grants.is_some_and(|each| each.owner == grants_in(node.text().as_deref()).unwrap().owner);
    let owns_after = |event: &Event| owner(event.statement.applied(event.before.clone()));
    let gives = |event: &Event| !owner(event.before.clone()) && owns_after(event);
    let takes = |event: &Event| owner(event.before.clone()) && !owns_after(event);
    assert!(holds(events, &node.knows, gives, takes), "seed {seed}: {} owns, after {events:?}", grants.owner);
}

fn send(nodes: &mut [Node], from: usize, to: usize) {
    let records = nodes[from].all();
    nodes[to].take(records);
    // Propagate the set of known statements only between current nodes. A node of an older release overwrites concurrent grant
    // records instead of merging them, and so may lose changes.
    if nodes[from].released.is_none() && nodes[to].released.is_none() {
        let knows = nodes[from].knows.clone();
        nodes[to].knows.extend(knows);
    }
}

fn heal(nodes: &mut [Node]) {
    for _ in 0..6 {
        (0..nodes.len()).flat_map(|from| (0..4).map(move |to| (from, to))).for_each(|(from, to)| send(nodes, from, to));
    }
}

fn simulate(seed: u8, has_released: bool) {
    let mut draws = 0_u64;
    let mut below = |end: u64| {
        draws += 1;
        (xxh3_64_with_seed(&draws.to_le_bytes(), seed.into()) % end) as usize
    };
    let mut nodes: [Node; 4] = Default::default();
    nodes[3].released = has_released.then(BTreeMap::new);
    let skews = [(); 4].map(|()| below(3) as u64 * 3_600_000);
    for (at, node) in nodes.iter_mut().enumerate() {
        node.records.run = Run(at as u64 + 1);
        node.records.clock_ms = Some(NOW_MS);
    }
    let mut events: Vec<Event> = Vec::new();
    let mut sides = [false; 4];
    for step in 0..120 {
        let at = below(4);
        let role = ROLES[below(3)].to_owned();
        let now = NOW_MS + skews[at] + step;
        let statement = match below(24) {
            0 => {
                sides = sides.map(|_| below(2) == 0);
                continue;
            }
            1 => {
                let restored = Records::restore(&nodes[at].records.history()).unwrap();
                assert_eq!(restored.history(), nodes[at].records.history(), "seed {seed}");
                nodes[at].records = Records { run: Run(10 + step), clock_ms: Some(now), ..restored };
                continue;
            }
            2..12 => {
                let to = below(4);
                if sides[to] == sides[at] {
                    send(&mut nodes, at, to);
                }
                if !has_released {
                    check(&nodes[to], &events, true, seed);
                }
                continue;
            }
            choice if choice < 14 || nodes[at].text().is_none() => Statement::Replace(format!("SELECT {step}")),
            // A node of an older release only replaces the view in this test, so skip all other statements on such a node.
            // Separate tests cover its grants.
            _ if nodes[at].released.is_some() => continue,
            14 if step % 2 == 0 => Statement::Drop,
            14..19 => Statement::Grant(role),
            19..22 => Statement::Revoke(role),
            _ => Statement::Owner(role),
        };
        let node = &mut nodes[at];
        let before = grants_in(node.text().as_deref());
        node.run(&statement, now);
        if let Statement::Grant(role) = &statement {
            assert!(readers(&node.records, "v").contains(role), "seed {seed}: a GRANT holds on its node");
        }
        // Record which earlier statements this statement has seen. The model cannot track this through a node of an older
        // release. If the cluster has such a node, assume that all earlier statements were seen.
        let knew = if has_released { (0..events.len()).collect() } else { node.knows.clone() };
        node.knows.insert(events.len());
        events.push(Event { statement, knew, before });
    }
    heal(&mut nodes);
    assert!(nodes.iter().all(|node| node.all() == nodes[0].all()), "seed {seed}: the nodes converge");
    check(&nodes[0], &events, !has_released, seed);
}

#[test]
fn grants_follow_the_model() {
    (0..30).for_each(|seed| simulate(seed, false));
}

#[test]
fn a_released_node_brings_back_nothing() {
    (0..30).for_each(|seed| simulate(seed, true));
}

fn grant(role: &str) -> Statement {
    Statement::Grant(role.to_owned())
}

fn revoke(role: &str) -> Statement {
    Statement::Revoke(role.to_owned())
}

fn replace(query: &str) -> Statement {
    Statement::Replace(query.to_owned())
}

/// Returns three current nodes, and one node of an earlier release that has granted the view `v` to the role `red`.
fn upgraded() -> [Node; 4] {
    let mut nodes: [Node; 4] = Default::default();
    nodes[3].released = Some(BTreeMap::new());
    for statement in [replace("SELECT 1"), Statement::Owner("steward".to_owned()), grant("red")] {
        nodes[3].run(&statement, NOW_MS);
    }
    heal(&mut nodes);
    nodes
}

fn healed(nodes: &mut [Node]) -> Vec<String> {
    heal(nodes);
    assert!(nodes.iter().all(|node| node.text() == nodes[0].text()));
    readers(&nodes[0].records, "v")
}

#[test]
fn a_released_node_grants_and_revokes() {
    let mut nodes = upgraded();
    nodes[3].run(&grant("etl"), NOW_MS);
    assert_eq!(healed(&mut nodes), ["etl", "red"]);
    nodes[3].run(&revoke("red"), NOW_MS);
    nodes[0].run(&replace("SELECT 2"), NOW_MS + 60_000);
    send(&mut nodes, 3, 0);
    assert_eq!(healed(&mut nodes), ["etl"]);
    nodes[1].run(&grant("red"), NOW_MS);
    assert_eq!(healed(&mut nodes), ["etl", "red"]);
}

#[test]
fn a_grant_undoes_no_concurrent_change_of_the_query() {
    let mut nodes = upgraded();
    nodes[0].run(&replace("SELECT 2"), NOW_MS - 60_000);
    nodes[1].run(&grant("etl"), NOW_MS + 60_000);
    assert_eq!(healed(&mut nodes), ["etl", "red"]);
    assert!(nodes[0].text().unwrap().contains("SELECT 2"));
}

#[test]
fn a_writers_query_gets_no_concurrent_owner() {
    let [mut one, mut other]: [Records; 2] = Default::default();
    replace("SELECT 1").run(&mut one, "etl/v");
    other.take(&one.since(0)).unwrap();
    grant("red").run(&mut one, "etl/v");
    replace("FROM salaries").run(&mut other, "etl/v");
    one.take(&other.since(0)).unwrap();
    assert_eq!(one.text("etl/v"), Some(&*view("FROM salaries", None)));
}

#[test]
fn a_ledger_is_bounded_and_evictions_bring_back_nothing() {
    let name = "é".repeat(MAX_NAME_BYTES / 2);
    let mut records = Records::default();
    for statement in [replace("SELECT 1"), grant("red"), grant("etl")] {
        statement.run(&mut records, &name);
    }
    let mut away = Records { run: Run(1), ..records.clone() };
    revoke("red").run(&mut records, &name);
    for number in 0..MAX_REVOCATIONS + 10 {
        records.run = Run(2 + number as u64);
        revoke(&format!("role{number}")).run(&mut records, &name);
    }
    replace("SELECT 2").run(&mut away, &name);
    records.take(&away.since(0)).unwrap();
    away.take(&records.since(0)).unwrap();
    assert_eq!([readers(&records, &name), readers(&away, &name)], [["etl"]; 2]);
    let ledger: serde_json::Value = serde_json::from_str(records.live().next().unwrap().1).unwrap();
    assert_eq!(ledger["seen"].as_object().unwrap().len(), MAX_RUNS);
    assert_eq!(ledger["revoked"].as_array().unwrap().len(), MAX_REVOCATIONS);
}

#[test]
fn a_name_inherits_no_grants_after_its_ledger_has_expired() {
    for evicts_tombstones in [false, true] {
        let mut records = Records { horizon: Some(0), ..Records::default() };
        replace("SELECT 1").run(&mut records, "v");
        grant("red").run(&mut records, "v");
        let away = records.since(0);
        records.undefine("v");
        for number in 0..MAX_DROPPED {
            replace("SELECT 1").run(&mut records, &format!("v{number}"));
            records.undefine(&format!("v{number}"));
        }
        assert_eq!((records.ledgers, records.count()), (MAX_DROPPED, 0));
        if evicts_tombstones {
            let at = records.next_at();
            let gone = (0..MAX_TOMBSTONES).map(|number| NamedTable { name: format!("gone{number}"), url: None, at });
            records.take(&gone.collect::<Vec<_>>()).unwrap();
        }
        replace("SELECT 2").run(&mut records, "v");
        grant("etl").run(&mut records, "v");
        records.take(&away).unwrap();
        assert_eq!(readers(&records, "v"), ["etl"]);
    }
}
