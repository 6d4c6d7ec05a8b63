//! Dropping rows before a window keeps all rows whose rank passes the filter.

use std::ops::RangeInclusive;

use crate::harness::{
    ANY_FRAME, KEYS, Order, Rows, Session, Table, for_cases, groups, partition_by, pick, ranks, sample, seeded,
};

/// Checks the rows whose rank by the function with this index is `wanted`. Returns the number of rows that the operator passed on.
fn check(session: &Session, table: &Table, keys: &[&str], order: &Order, function: usize, wanted: RangeInclusive<i64>) -> usize {
    let mut expected = Rows::new();
    for rows in groups(table, keys).into_values().map(|rows| order.sorted(table, rows)) {
        let ranked = ranks(table, order, &rows).into_iter().map(|ranks| ranks[function]).zip(rows);
        expected.extend(ranked.filter(|(rank, _)| wanted.contains(rank)).map(|(rank, row)| vec![table["id"][row], Some(rank)]));
    }
    let filter = match wanted.into_inner() {
        (0, last) => format!("< {}", last + 1),
        (1, last) => format!("<= {last}"),
        (_, last) => format!("= {last}"),
    };
    let name = ["row_number", "rank", "dense_rank"][function];
    let sql =
        format!("SELECT id, {name}() OVER ({} {order} {ANY_FRAME}) AS place FROM t QUALIFY place {filter}", partition_by(keys));
    session.run(&[table], &sql).has_rows(&["id", "integer"], &expected).count("TopRowsExec", "output_rows")
}

#[test]
fn the_first_rows_and_their_ties_stay() {
    for_cases(60, |rng| {
        let keys = sample(rng, &KEYS, &[3]);
        let (partition, by) = keys.split_at(pick(rng, &[0, 1, 1, 2]));
        let function = pick(rng, &[0, 1, 2]);
        let order = if function == 0 { Order::by(rng, by).without_ties() } else { Order::by(rng, by) };
        let (first, last) = pick(rng, &[(1, 1), (1, 3), (0, 39), (2, 2)]);
        check(&Session::random(rng), &Table::small(rng), partition, &order, function, first..=last)
    });
}

#[test]
fn most_rows_are_dropped_from_runs_with_late_rows() {
    let rng = &mut seeded(0);
    let table = Table::uniform(rng, 20_000, 9_000).with("long", |row| Some(if row % 997 == 0 { 3 } else { row / 300 }));
    for key in ["x", "narrow", "id"] {
        let passed = check(&Session::new(2, 4_096), &table, &["long"], &Order::by(rng, &[key]), 1, 1..=2);
        assert!((1..2_000).contains(&passed), "{passed}");
    }
}

#[test]
fn more_rows_pass_if_memory_is_short() {
    let rng = &mut seeded(0);
    let table = Table::uniform(rng, 60_000, 15_000);
    let order = Order::by(rng, &["id"]);
    let passed = [2 << 20, 1 << 30].map(|bytes| check(&Session::limited(1, bytes), &table, &["long"], &order, 0, 1..=1));
    assert!(passed[0] > passed[1], "{passed:?}");
}

#[test]
fn rows_that_other_calls_or_conditions_need_stay() {
    let table = Table::uniform(&mut seeded(0), 100, 3);
    for (calls, filter) in [
        ("rank() OVER w AS place, lead(id) OVER w", "place = 1"),
        ("rank() OVER w AS place, count(*) OVER (PARTITION BY day)", "place = 1"),
        ("rank() OVER w AS place", "place = 1 OR id < 9"),
        ("ntile(4) OVER w AS place", "place = 1"),
    ] {
        let sql = format!("SELECT * FROM (SELECT id, {calls} FROM t WINDOW w AS (PARTITION BY day ORDER BY id)) WHERE {filter}");
        assert!(Session::new(2, 64).run(&[&table], &sql).operators("TopRowsExec").is_empty());
    }
}
