//! Each faster kernel is used, and has the values of its expression.

use crate::harness::{Cell, Session, Table, for_cases, seeded};

/// Checks an expression in a projection, and in a filter if it is a condition. `value` computes it from the cells of `columns`.
fn check(expression: &str, kind: &str, columns: &[&str], value: fn(&[Cell]) -> Cell) {
    for_cases(5, |rng| {
        let table = Table::small(rng);
        let session = Session::random(rng);
        let rows = table.rows().into_iter().map(|row| vec![table["id"][row], value(&table.row(row, columns))]);
        if kind == "flag" {
            let passing = rows.clone().filter(|row| row[1] == Some(1)).map(|row| vec![row[0]]);
            session.run(&[&table], &format!("SELECT id FROM t WHERE {expression}")).has_rows(&["id"], &passing.collect());
        }
        let run = session.run(&[&table], &format!("SELECT id, {expression} FROM t"));
        run.has_rows(&["id", kind], &rows.collect()).count("", "kernel_shortcut")
    });
}

#[test]
fn times_before_and_after_1970_have_their_days_and_shifts() {
    check("CAST(seen AS DATE)", "day", &["seen"], |row| Some(row[0]?.div_euclid(24)));
    check("CAST(seen - INTERVAL '1 second' AS DATE)", "day", &["seen"], |row| Some((row[0]? - 1).div_euclid(24)));
    check("seen + INTERVAL '2 days 1 hour'", "seen", &["seen"], |row| Some(row[0]? + 49));
}

#[test]
fn a_text_equals_no_longer_text_with_the_same_beginning() {
    check("short = ''", "flag", &["short"], |row| Some((row[0]? == 0).into()));
    check("short = 'abcdefg'", "flag", &["short"], |row| Some((row[0]? == 3).into()));
    check("short = 'twelve bytes'", "flag", &["short"], |row| Some((row[0]? == 6).into()));
}

#[test]
fn a_case_takes_its_first_true_branch() {
    let sql = "CASE WHEN short = 'a' THEN narrow WHEN flag THEN 7 END";
    check(sql, "integer", &["short", "narrow", "flag"], |row| match *row {
        [Some(2), narrow, _] => narrow,
        _ => (row[2]? == 1).then_some(7),
    });
    check("CASE WHEN flag THEN narrow END", "narrow", &["flag", "narrow"], |row| row[1].filter(|_| row[0] == Some(1)));
    check("CASE WHEN flag THEN money END", "money", &["flag", "money"], |row| row[1].filter(|_| row[0] == Some(1)));
    let sql = "CASE WHEN CASE WHEN flag THEN half END > 0 THEN id ELSE narrow END > 9";
    check(sql, "flag", &["flag", "half", "id", "narrow"], |row| {
        Some((row[if row[0] == Some(1) && row[1] > Some(0) { 2 } else { 3 }]? > 9).into())
    });
}

#[test]
fn a_branch_overflows_only_for_the_rows_that_take_it() {
    let sql = "CASE WHEN id < 9 THEN id + 9223372036854775799 END";
    check(sql, "integer", &["id"], |row| row[0]?.checked_add(i64::MAX - 8));
    let table = Table::uniform(&mut seeded(0), 20, 9);
    assert!(Session::new(1, 64).try_run(&[&table], &format!("SELECT {} FROM t", sql.replace('<', "<="))).is_err());
}
