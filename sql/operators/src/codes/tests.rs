//! Grouping by the codes of a join's build side gives the groups of its values.

use std::collections::BTreeMap;

use crate::harness::{AGGREGATES, Call, KEYS, Rows, SUM, Session, Table, for_cases, groups, pick, sample, seeded};

/// A table that is joined to the facts on the column `on`, and whose columns `keys` are group keys.
struct Dimension<'a> {
    table: &'a Table,
    on: &'a str,
    keys: &'a [&'a str],
    keeps_all_facts: bool,
}

/// Returns the groups of the joined rows by the facts' `few` and the dimensions' keys, each with an aggregate of the facts.
fn expected(facts: &Table, dimensions: &[Dimension], call: Call) -> Rows {
    let mut joined: Vec<_> = facts.rows().into_iter().map(|row| (facts.row(row, &["few"]), row)).collect();
    for &Dimension { table, on, keys, keeps_all_facts } in dimensions {
        let mut by_key = groups(table, &[on]);
        by_key.remove(&vec![None]);
        for (key, row) in std::mem::take(&mut joined) {
            let found: Rows = match by_key.get(&facts.row(row, &[on])) {
                Some(rows) => rows.iter().map(|&row| table.row(row, keys)).collect(),
                None => vec![vec![None; keys.len()]; usize::from(keeps_all_facts)],
            };
            joined.extend(found.into_iter().map(|more| ([key.clone(), more].concat(), row)));
        }
    }
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, row) in joined {
        groups.entry(key).or_default().push(row);
    }
    groups.into_iter().map(|(key, rows)| [key, vec![call.of(facts, &rows)]].concat()).collect()
}

#[test]
fn dimensions_may_have_duplicates_nulls_and_gaps() {
    for_cases(30, |rng| {
        let [t, u, v] = [Table::small(rng), Table::small(rng), Table::uniform(rng, 30, 20)];
        let mut keys = [vec![pick(rng, &["short", "long", "viewed"])], sample(rng, &KEYS, &[0, 1])].concat();
        keys.dedup();
        let on = pick(rng, &["id", "narrow", "long"]);
        let [inner, outer] = [(); 2].map(|()| pick(rng, &["INNER", "RIGHT"]));
        let call = pick(rng, &AGGREGATES[1..]);
        let dimensions = [
            Dimension { table: &u, on, keys: &keys, keeps_all_facts: inner == "RIGHT" },
            Dimension { table: &v, on: "day", keys: &["short"], keeps_all_facts: outer == "RIGHT" },
        ];
        let list = format!("t.few, u.{}, v.short", keys.join(", u."));
        let joins = format!("v {outer} JOIN (u {inner} JOIN t ON u.{on} = t.{on}) ON v.day = t.day");
        let sql = format!("SELECT {list}, {} FROM {joins} GROUP BY {list}", call.sql.replace('(', "(t."));
        let kinds = [&["few"], &keys[..], &["short", call.kind]].concat();
        let run = Session::random(rng).run(&[&t, &u, &v], &sql).has_rows(&kinds, &expected(&t, &dimensions, call));
        run.operators("DecodeKeysExec").len()
    });
}

const BY_LABEL: &str = "SELECT t.few, u.day, u.long, sum(t.narrow) FROM u RIGHT JOIN t ON u.day = t.day GROUP BY 1, 2, 3";
const KINDS: [&str; 4] = ["few", "day", "long", "integer"];

/// Returns the tables and the result of `BY_LABEL`. The last label repeats a row, after several batches of unique keys.
fn labelled() -> (Table, Table, Rows) {
    let rng = &mut seeded(0);
    let t = Table::uniform(rng, 40_000, 9_000).with("day", |row| Some(row % 3_100));
    let u = Table::uniform(rng, 3_001, 0).with("day", |row| Some(row % 3_000)).with("long", |row| Some(row % 10));
    let rows = expected(&t, &[Dimension { table: &u, on: "day", keys: &["day", "long"], keeps_all_facts: true }], SUM);
    (t, u, rows)
}

#[test]
fn coded_groups_can_be_handed_over() {
    let (t, u, rows) = labelled();
    let run = Session::limited(2, 1 << 20).run(&[&t, &u], BY_LABEL).has_rows(&KINDS, &rows);
    assert!(!run.operators("DecodeKeysExec").is_empty() && run.count("Aggregate", "handed_over") > 0);
}

#[test]
fn only_groups_near_a_limit_are_decoded() {
    let (t, u, mut rows) = labelled();
    rows.sort_by_key(|row| std::cmp::Reverse((row[3], row[0], row[1])));
    let sql = format!("{BY_LABEL} ORDER BY 4 DESC NULLS LAST, 1 DESC NULLS LAST, 2 DESC NULLS LAST LIMIT 9 OFFSET 2");
    let run = Session::new(2, 512).run(&[&t, &u], &sql).has_rows_in_order(&KINDS, &rows[2..11].to_vec());
    assert!((11..100).contains(&run.count("TopRowsExec", "output_rows")));
}
