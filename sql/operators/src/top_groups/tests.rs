//! Dropping groups changes neither the first groups of an order, nor the errors of the others.

use std::collections::BTreeMap;

use arrow::compute::SortOptions;
use rand::RngExt as _;

use crate::harness::{Call, Cell, Order, Rows, SUM, Session, Table, groups, seeded};

/// A key column, and the rows of each of its values.
type Groups = (&'static str, BTreeMap<Vec<Cell>, Vec<usize>>);

/// Returns a table with many keys, a few of which are frequent. NULL is the most frequent, and a few groups have only NULL values.
fn skewed() -> Table {
    let rng = &mut seeded(0);
    let keys: Vec<i64> = (0..140_000).map(|_| (rng.random::<f64>().powi(4) * 1e6) as i64).collect();
    let key = |row: i64| Some(keys[row as usize]).filter(|&key| key > 0);
    let table = Table::uniform(rng, keys.len(), 500_000).with("sparse", key).with("long", key);
    let mut gain = |row: i64| (row % 20_000 > 0).then(|| rng.random_range(-3_000..9_000));
    table.with("narrow", &mut gain).with("half", &mut gain).with("money", |row| gain(row).map(|gain: i64| -gain.abs()))
}

/// Returns whether groups were dropped.
fn check(session: &Session, table: &Table, (key, groups): &Groups, call: Call, options: SortOptions) -> bool {
    let mut rows: Rows = groups.iter().map(|(key, rows)| vec![key[0], call.of(table, rows)]).collect();
    let place = |row: &Vec<Cell>| (Order::place(row[1], options), row[0]);
    rows.select_nth_unstable_by_key(22, place).0.sort_by_key(place);
    let order = Order(vec![("measure", options)]);
    let sql = format!("SELECT {key}, {} AS measure FROM t GROUP BY 1 {order}, 1 NULLS FIRST LIMIT 20 OFFSET 2", call.sql);
    let run = session.run(&[table], &sql).has_rows_in_order(&[key, call.kind], &rows[2..22].to_vec());
    let is_bounded = run.count("TopGroupsExec", "bounded") > 0;
    assert_eq!(run.count("Aggregate", "output_rows") < rows.len(), is_bounded);
    is_bounded
}

#[test]
fn groups_that_cannot_reach_a_limit_are_dropped() {
    let table = skewed();
    let sparse = ("sparse", groups(&table, &["sparse"]));
    let long = ("long", sparse.1.clone());
    let ascending = SortOptions::new(false, false);
    for (key, call, options, is_bounded) in [
        (&sparse, "count(*)", ascending.desc(), true),
        (&sparse, "sum(narrow)", ascending.desc().nulls_first(), true),
        (&sparse, "sum(half)", ascending.desc(), true),
        (&sparse, "min(narrow)", ascending, true),
        (&long, "max(seen)", ascending.desc(), true),
        (&sparse, "sum(money)", ascending.desc(), false),
        (&sparse, "count(*)", ascending, false),
    ] {
        assert_eq!(check(&Session::new(3, 8_192), &table, key, Call::named(call), options), is_bounded);
    }
}

#[test]
fn all_rows_pass_if_memory_is_short() {
    let table = skewed();
    let long = ("long", groups(&table, &["long"]));
    assert!(!check(&Session::limited(2, 8 << 20), &table, &long, SUM, SortOptions::new(true, false)));
}

#[test]
fn a_dropped_group_still_fails_the_statement() {
    let table = skewed().with("id", Some).with("day", |row| Some(if row % 2 == 0 { row % 10 } else { row }));
    let run = |zero_at: i64| {
        let sql = format!("SELECT day, count(*), max(1 / (id - {zero_at})) FROM t GROUP BY 1 ORDER BY 2 DESC LIMIT 3");
        Session::new(2, 8_192).try_run(&[&table], &sql)
    };
    assert!(run(999_999).unwrap().count("TopGroupsExec", "bounded") > 0);
    assert!(run(77).is_err());
}
