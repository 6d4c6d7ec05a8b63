//! Window functions have the results of their definitions, which are evaluated for one row at a time.

use rand::RngExt as _;

use crate::harness::{
    AGGREGATES, ANY_FRAME, COUNT_DISTINCT, Call, Cell, KEYS, Order, Rows, Run, SUM, Session, StdRng, Table, for_cases, groups,
    partition_by, pick, ranks, rounded, sample, seeded,
};

/// The offsets of a frame's ends from the current row. `None` is unbounded.
type Frame = [Option<i64>; 2];

const FRAMES: [Frame; 9] = [
    [None, Some(0)],
    [None, Some(-1)],
    [None, None],
    [Some(0), None],
    [Some(0), Some(0)],
    [Some(-3), Some(1)],
    [Some(-90), Some(-2)],
    [Some(2), Some(5)],
    [Some(-20), Some(20)],
];

fn between([start, end]: Frame, distance: fn(i64) -> String) -> String {
    let bound = |offset: Option<i64>, side| match offset {
        None => format!("UNBOUNDED {side}"),
        Some(0) => "CURRENT ROW".to_owned(),
        Some(offset) => format!("{} {}", distance(offset.abs()), if offset < 0 { "PRECEDING" } else { "FOLLOWING" }),
    };
    format!("BETWEEN {} AND {}", bound(start, "PRECEDING"), bound(end, "FOLLOWING"))
}

struct Case {
    session: Session,
    table: Table,
    partition: Vec<&'static str>,
    order: Order,
}

impl Case {
    fn random(rng: &mut StdRng, keys: &[&'static str]) -> Self {
        let mut partition = sample(rng, &KEYS, &[0, 1, 1, 2]);
        partition.retain(|key| !keys.contains(key));
        Self { session: Session::random(rng), table: Table::small(rng), partition, order: Order::by(rng, keys) }
    }

    /// Checks `calls`, each with the kind of its result. `results` takes a sorted partition, and a position in it.
    fn check(&self, calls: &[(&str, &str)], frame: &str, results: &dyn Fn(&[usize], usize) -> Vec<Cell>) -> Run {
        let Self { session, table, partition, order } = self;
        let mut expected = Rows::new();
        for rows in groups(table, partition).into_values().map(|rows| order.sorted(table, rows)) {
            expected.extend((0..rows.len()).map(|at| [table.row(rows[at], &["id"]), results(&rows, at)].concat()));
        }
        let columns: Vec<_> = calls.iter().enumerate().map(|(at, (call, _))| format!("{call} OVER w AS c{at}")).collect();
        let kinds: Vec<_> = ["id"].into_iter().chain(calls.iter().map(|(_, kind)| *kind)).collect();
        let sql = format!("SELECT id, {} FROM t WINDOW w AS ({} {order} {frame})", columns.join(", "), partition_by(partition));
        session.run(&[table], &sql).has_rows(&kinds, &expected)
    }
}

#[test]
fn ranks_count_peers() {
    for_cases(25, |rng| {
        let keys = sample(rng, &[&KEYS[..], &["x"]].concat(), &[1, 2]);
        let case = Case::random(rng, &keys);
        let calls =
            [("rank()", "integer"), ("dense_rank()", "integer"), ("percent_rank()", "rounded"), ("cume_dist()", "rounded")];
        let run = case.check(&calls, ANY_FRAME, &|rows, at| {
            let ranks = ranks(&case.table, &case.order, rows);
            let [_, rank, dense] = ranks[at];
            let not_after = ranks.iter().filter(|other| other[1] <= rank).count() as f64;
            let percent = (rank - 1) as f64 / (rows.len() - 1).max(1) as f64;
            [rank, dense, rounded(percent), rounded(not_after / rows.len() as f64)].map(Some).to_vec()
        });
        run.count("Window", "whole_batches")
    });
}

#[test]
fn positions_and_shifts_stay_within_their_partition() {
    for_cases(25, |rng| {
        let [key, value] = [pick(rng, &KEYS), pick(rng, &KEYS)];
        let case = Case::random(rng, &[key, "id"]);
        let steps = pick(rng, &[1, 2, 70]);
        let nulls = pick(rng, &["", "IGNORE NULLS"]);
        let [lag, lead] = ["lag", "lead"].map(|name| format!("{name}({value}, {steps}) {nulls}"));
        let calls = [
            ("row_number()", "integer"),
            ("ntile(7)", "integer"),
            ("lag(narrow, -2, 9)", "narrow"),
            (&lag, value),
            (&lead, value),
        ];
        let run = case.check(&calls, ANY_FRAME, &|rows, at| {
            let mut tiles: Vec<i64> = (1..=7).cycle().take(rows.len()).collect();
            tiles.sort_unstable();
            let cell = |&row: &usize| Some(case.table[value][row]).filter(|cell| cell.is_some() || nulls.is_empty());
            vec![
                Some(at as i64 + 1),
                Some(tiles[at]),
                rows.get(at + 2).map_or(Some(9), |&row| case.table["narrow"][row]),
                rows[..at].iter().rev().filter_map(cell).nth(steps - 1).flatten(),
                rows[at + 1..].iter().filter_map(cell).nth(steps - 1).flatten(),
            ]
        });
        run.count("Window", "whole_batches")
    });
}

#[test]
fn frames_of_rows_have_their_values_and_aggregates() {
    for_cases(40, |rng| {
        let [key, value] = [pick(rng, &KEYS), pick(rng, &KEYS)];
        let case = Case::random(rng, &[key, "id"]);
        let frame = pick(rng, &FRAMES);
        let aggregates = sample(rng, &AGGREGATES, &[3]);
        let nulls = pick(rng, &["", "IGNORE NULLS"]);
        let values =
            [("first", ""), ("last", ""), ("nth", ", 3")].map(|(name, more)| format!("{name}_value({value}{more}) {nulls}"));
        let calls = values.iter().map(|call| (&**call, value)).chain(aggregates.iter().map(|call| (call.sql, call.kind)));
        let run =
            case.check(&calls.collect::<Vec<_>>(), &format!("ROWS {}", between(frame, |rows| rows.to_string())), &|rows, at| {
                let offsets = frame[0].unwrap_or(i64::MIN)..=frame[1].unwrap_or(i64::MAX);
                let rows: Vec<_> =
                    (-(at as i64)..).zip(rows).filter(|(offset, _)| offsets.contains(offset)).map(|(_, &row)| row).collect();
                let cells: Vec<_> =
                    rows.iter().map(|&row| case.table[value][row]).filter(|cell| cell.is_some() || nulls.is_empty()).collect();
                let values = [cells.first(), cells.last(), cells.get(2)].map(|cell| cell.copied().flatten());
                values.into_iter().chain(aggregates.iter().map(|call| call.of(&case.table, &rows))).collect()
            });
        run.count("Window", "whole_batches")
    });
}

#[test]
fn frames_of_ranges_have_their_aggregates() {
    for_cases(40, |rng| {
        let (key, distance): (_, fn(i64) -> String) = match rng.random_range(0..4) {
            0 => ("narrow", |cells| cells.to_string()),
            1 => ("money", |cells| format!("0.{cells:02}")),
            2 => ("day", |cells| format!("INTERVAL '{cells} days'")),
            _ => ("seen", |cells| format!("INTERVAL '{cells} hours'")),
        };
        let case = Case::random(rng, &[key]);
        let frame = pick(rng, &FRAMES);
        let aggregates = sample(rng, &AGGREGATES, &[3]);
        let calls: Vec<_> = aggregates.iter().map(|call| (call.sql, call.kind)).collect();
        let place = |row: usize| Order::place(case.table[key][row], case.order.0[0].1);
        let run = case.check(&calls, &format!("RANGE {}", between(frame, distance)), &|rows, at| {
            let (side, current) = place(rows[at]);
            let [start, end] = frame.map(|offset| offset.map(|offset| (side, current.map(|cell| cell + offset))));
            let mut rows = rows.to_vec();
            rows.retain(|&row| start.is_none_or(|start| start <= place(row)) && end.is_none_or(|end| place(row) <= end));
            aggregates.iter().map(|call| call.of(&case.table, &rows)).collect()
        });
        run.count("Window", "whole_batches")
    });
}

#[test]
fn a_partition_that_exceeds_the_memory_is_handed_over() {
    let rng = &mut seeded(0);
    // Small partitions come before and after the large one.
    let table = Table::uniform(rng, 40_000, 9_000).with("day", |row| Some(if row < 2_000 { row % 9 } else { 4 }));
    let case = Case { session: Session::limited(1, 2 << 20), table, partition: vec!["day"], order: Order::by(rng, &["id"]) };
    let run =
        case.check(&[("lag(long)", "long")], "", &|rows, at| vec![rows[..at].last().and_then(|&row| case.table["long"][row])]);
    assert!(run.count("Window", "handed_over") > 0);
}

fn check_totals(session: &Session, table: &Table, keys: &[&str], call: Call, first_key: &str) -> Run {
    let mut expected = Rows::new();
    for rows in groups(table, keys).values() {
        let total = call.of(table, rows);
        expected.extend(rows.iter().map(|&row| vec![table[first_key][row], table["id"][row], total]));
    }
    expected.sort_by_key(|row| (row[0].is_none(), row[0], row[1]));
    let sql = format!("SELECT {first_key}, id, {} OVER ({}) FROM t ORDER BY 1, 2", call.sql, partition_by(keys));
    session.run(&[table], &sql).has_rows_in_order(&[first_key, "id", call.kind], &expected)
}

#[test]
fn the_totals_of_partitions_need_no_sort() {
    for_cases(40, |rng| {
        let call = pick(rng, &[&AGGREGATES[..], &[COUNT_DISTINCT]].concat());
        check_totals(&Session::random(rng), &Table::small(rng), &sample(rng, &KEYS, &[1, 2]), call, "x")
            .count("Window", "unsorted")
    });
}

#[test]
fn totals_keep_an_order_that_the_plan_relies_on() {
    let run = check_totals(&Session::new(1, 64), &Table::uniform(&mut seeded(0), 300, 9), &["day"], SUM, "day");
    assert_eq!(run.count("Window", "unsorted"), 0);
}

#[test]
fn totals_without_memory_sort_after_all() {
    let run = check_totals(&Session::limited(1, 4 << 20), &Table::uniform(&mut seeded(0), 60_000, 200), &["long"], SUM, "x");
    assert!(run.count("Window", "unsorted") > 0 && run.count("", "handed_over") > 0);
}
