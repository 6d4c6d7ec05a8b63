//! Hash joins have the rows of nested loops.

use std::collections::BTreeSet;

use datafusion::common::DataFusionError;
use rand::Rng as _;

use crate::harness::{KEYS, Rows, Run, Session, Table, for_cases, groups, sample, seeded};

/// Checks a join whose build side is `t`. `matches` evaluates `condition` for a row of `t` and a row of `u`.
fn check(session: &Session, [t, u]: [&Table; 2], kind: &str, condition: &str, matches: &dyn Fn(usize, usize) -> bool) -> Run {
    const COLUMNS: [&str; 2] = ["id", "long"];
    let pairs = t.rows().into_iter().flat_map(|a| u.rows().into_iter().map(move |b| [a, b]));
    let pairs: Vec<_> = pairs.filter(|&[a, b]| matches(a, b)).collect();
    let rows_of = |side: usize, has_match: bool| -> Rows {
        let table = [t, u][side];
        let matched: BTreeSet<_> = pairs.iter().map(|pair| pair[side]).collect();
        let rows = table.rows().into_iter().filter(|row| matched.contains(row) == has_match);
        rows.map(|row| table.row(row, &COLUMNS)).collect()
    };
    let run = |columns| session.run(&[t, u], &format!("SELECT {columns} FROM t {kind} JOIN u ON {condition}"));
    if let Some((side, test)) = kind.split_once(' ') {
        return run("id, long").has_rows(&COLUMNS, &rows_of(usize::from(side == "RIGHT"), test == "SEMI"));
    }
    let mut expected: Rows = pairs.iter().map(|&[a, b]| [t.row(a, &COLUMNS), u.row(b, &COLUMNS)].concat()).collect();
    if matches!(kind, "LEFT" | "FULL") {
        expected.extend(rows_of(0, false).into_iter().map(|row| [row, vec![None; 2]].concat()));
    }
    if matches!(kind, "RIGHT" | "FULL") {
        expected.extend(rows_of(1, false).into_iter().map(|row| [vec![None; 2], row].concat()));
    }
    run("t.id, t.long, u.id, u.long").has_rows(&COLUMNS.repeat(2), &expected)
}

#[test]
fn all_kinds_of_joins_match_keys_of_all_kinds() {
    let rng = &mut seeded(0);
    for kind in ["INNER", "LEFT", "RIGHT", "FULL", "LEFT SEMI", "LEFT ANTI", "RIGHT SEMI", "RIGHT ANTI"].repeat(10) {
        let [t, u] = [Table::small(rng), Table::small(rng)];
        let keys = sample(rng, &[&KEYS[..], &["id"]].concat(), &[1, 1, 2]);
        let nulls_match = rng.random_bool(0.3);
        let has_filter = rng.random_bool(0.4);
        let equals = if nulls_match { "IS NOT DISTINCT FROM" } else { "=" };
        let mut conditions: Vec<_> = keys.iter().map(|key| format!("(t.{key} {equals} u.{key})")).collect();
        conditions.extend(has_filter.then(|| "t.half < u.half".to_owned()));
        let run = check(&Session::random(rng), [&t, &u], kind, &conditions.join(" AND "), &|a, b| {
            keys.iter().all(|&key| t[key][a] == u[key][b] && (nulls_match || t[key][a].is_some()))
                && (!has_filter || t["half"][a].is_some() && t["half"][a] < u["half"][b])
        });
        assert!(run.count("HashJoin", "batched_hash") > 0);
    }
}

#[test]
fn only_narrow_keys_index_a_large_table_directly() {
    for (key, is_direct) in [("id", true), ("narrow", true), ("sparse", false), ("long", false)] {
        let rng = &mut seeded(0);
        let [t, u] = [20_000, 2_000].map(|rows| Table::uniform(rng, rows, 20_000));
        let built = groups(&t, &[key]);
        let mut expected = Rows::new();
        for b in u.rows().into_iter().filter(|&b| u[key][b].is_some()) {
            expected.extend(built.get(&u.row(b, &[key])).into_iter().flatten().map(|&a| vec![t["id"][a], u["id"][b]]));
        }
        let run = Session::new(2, 4_096).run(&[&t, &u], &format!("SELECT t.id, u.id FROM t JOIN u ON t.{key} = u.{key}"));
        assert_eq!(run.has_rows(&["id", "id"], &expected).count("HashJoin", "direct_table") > 0, is_direct);
    }
}

#[test]
fn a_filter_uses_shortcuts() {
    for_cases(3, |rng| {
        let [t, u] = [Table::small(rng), Table::small(rng)];
        let run =
            check(&Session::random(rng), [&t, &u], "FULL", "t.id = u.id AND t.seen < u.seen + INTERVAL '1 hour'", &|a, b| {
                t["id"][a] == u["id"][b] && t["seen"][a].is_some() && t["seen"][a] <= u["seen"][b]
            });
        run.count("HashJoin", "interval_shortcut")
    });
}

#[test]
fn only_the_build_side_must_fit_the_memory() {
    let [large, small] = [60_000, 10].map(|rows| Table::uniform(&mut seeded(0), rows, 9_000));
    let session = Session::limited(2, 1 << 20);
    check(&session, [&small, &large], "INNER", "t.id = u.id", &|a, b| small["id"][a] == large["id"][b]);
    // This kind of error has the server plan the statement again.
    let error = session.try_run(&[&large, &small], "SELECT t.long FROM t JOIN u ON t.id = u.id").err().unwrap();
    assert!(matches!(error.find_root(), DataFusionError::ResourcesExhausted(_)), "{error}");
}
