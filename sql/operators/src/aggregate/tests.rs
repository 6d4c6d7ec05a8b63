//! Partial and final aggregates together have the rows of a naive grouping.

use crate::harness::{
    AGGREGATES, COUNT_DISTINCT, Call, KEYS, Order, Rows, Run, SUM, SUM_DISTINCT, Session, Table, for_cases, grouped, groups,
    pick, sample, seeded,
};

const MAX_GROUPS: &str = "execution.skip_partial_aggregation_probe_rows_threshold";

fn check(session: &Session, table: &Table, key: &str, call: Call) -> Run {
    let run = session.run(&[table], &format!("SELECT {key}, {} FROM t GROUP BY 1", call.sql));
    run.has_rows(&[key, call.kind], &grouped(table, &[key], call))
}

#[test]
fn keys_of_all_kinds_are_grouped_and_rolled_up() {
    for_cases(60, |rng| {
        let table = Table::small(rng);
        let keys = sample(rng, &KEYS, &[1, 1, 2, 4]);
        let calls = sample(rng, &[&AGGREGATES[..], &[COUNT_DISTINCT, SUM_DISTINCT].repeat(2)].concat(), &[2]);
        let list = keys.join(", ");
        let (grouping, fewest_keys) =
            if pick(rng, &[true, false, false]) { (format!("ROLLUP ({list})"), 0) } else { (list.clone(), keys.len()) };
        let mut expected = Rows::new();
        for count in fewest_keys..=keys.len() {
            let groups = if count == 0 { [(Vec::new(), table.rows())].into() } else { groups(&table, &keys[..count]) };
            for (mut key, rows) in groups {
                let flagged: Vec<_> = rows.iter().copied().filter(|&row| table["flag"][row] == Some(1)).collect();
                key.resize(keys.len(), None);
                expected.push([key, vec![calls[0].of(&table, &rows), calls[1].of(&table, &flagged)]].concat());
            }
        }
        let sql = format!("SELECT {list}, {}, {} FILTER (WHERE flag) FROM t GROUP BY {grouping}", calls[0].sql, calls[1].sql);
        let run = Session::random(rng).set(MAX_GROUPS, pick(rng, &[3, 100_000])).run(&[&table], &sql);
        run.has_rows(&[keys, vec![calls[0].kind, calls[1].kind]].concat(), &expected).count("Aggregate", "batched_hash")
    });
}

#[test]
fn first_and_last_values_follow_their_order() {
    for_cases(25, |rng| {
        let table = Table::small(rng);
        let [key, by, value] = sample(rng, &KEYS, &[3])[..] else { unreachable!() };
        let order = Order::by(rng, &[by, "id"]);
        let ends = groups(&table, &[key]).into_iter().map(|(key, rows)| {
            let rows = order.sorted(&table, rows);
            vec![key[0], table[value][rows[0]], table[value][rows[rows.len() - 1]]]
        });
        let sql = format!("SELECT {key}, first_value({value} {order}), last_value({value} {order}) FROM t GROUP BY 1");
        let run = Session::new(3, pick(rng, &[7, 64])).run(&[&table], &sql);
        run.has_rows(&[key, value, value], &ends.collect()).count("Aggregate", "batched_hash")
    });
}

#[test]
fn runs_of_keys_may_have_late_rows() {
    let rng = &mut seeded(0);
    for (key, call) in ["narrow", "sparse", "long"].into_iter().cycle().zip(AGGREGATES) {
        let table =
            Table::uniform(rng, 9_000, 500).with(key, |row| (row / 90 != 7).then_some(if row == 3_000 { 2 } else { row / 90 }));
        check(&Session::new(2, 2_048), &table, key, call);
    }
}

#[test]
fn only_narrow_keys_need_no_hashing() {
    let table = Table::uniform(&mut seeded(0), 20_000, 3_000);
    for (key, is_narrow) in [("narrow", true), ("day", true), ("sparse", false), ("long", false)] {
        let run = check(&Session::new(2, 4_096), &table, key, SUM);
        assert_eq!(["direct_keys", "dense_merges"].map(|counter| run.count("Aggregate", counter) > 0), [is_narrow; 2]);
    }
}

#[test]
fn a_partial_aggregate_stops_grouping_after_many_unique_keys() {
    let table = Table::uniform(&mut seeded(0), 4_000, 9).with("long", |row| Some(row.min(1_000)));
    let states = |max_groups| {
        let run = check(&Session::new(2, 64).set(MAX_GROUPS, max_groups), &table, "long", SUM);
        run.count("Aggregate", "output_rows") - 1_001
    };
    assert_eq!([100, 100_000].map(states), [4_000, 1_002]);
}

#[test]
fn an_aggregate_without_memory_hands_over() {
    let table = Table::uniform(&mut seeded(0), 80_000, 60_000);
    for (key, call) in [("long", SUM), ("narrow", Call::named("stddev(half)"))] {
        assert!(check(&Session::limited(2, 3 << 20), &table, key, call).count("Aggregate", "handed_over") > 0);
    }
}
