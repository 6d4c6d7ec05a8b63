//! Sorts and pages have the rows of a naive sort.

use crate::harness::{KEYS, Order, Run, Session, StdRng, Table, for_cases, pick, sample, seeded};

fn random_order(rng: &mut StdRng) -> Order {
    let keys = sample(rng, &[&KEYS[..], &["x", "list"]].concat(), &[1, 1, 2, 3, 12]);
    Order::by(rng, &keys).without_ties()
}

/// Selects the keys, so that the result is the same for any order of ties.
fn check(session: &Session, table: &Table, order: &Order, offset: usize, limit: Option<usize>) -> Run {
    let columns: Vec<_> = order.0.iter().map(|(key, _)| *key).collect();
    let page = limit.map_or_default(|limit| format!("LIMIT {limit} OFFSET {offset}"));
    let rows = order.sorted(table, table.rows()).into_iter().skip(offset).take(limit.unwrap_or(usize::MAX));
    let run = session.run(&[table], &format!("SELECT {} FROM t {order} {page}", columns.join(", ")));
    run.has_rows_in_order(&columns, &rows.map(|row| table.row(row, &columns)).collect())
}

#[test]
fn keys_of_all_kinds_are_sorted_once() {
    for_cases(50, |rng| {
        let run = check(&Session::random(rng), &Table::small(rng), &random_order(rng), 0, None);
        assert!(run.operators("Merge").is_empty());
        run.count("SortExec", "radix")
    });
}

#[test]
fn many_rows_are_sorted_in_buckets() {
    let rng = &mut seeded(0);
    // Rows with nearly sorted keys are copied in slices.
    let table = Table::uniform(rng, 70_000, 9_000).with("day", |row| Some(row / 500));
    for keys in [&["day"][..], &["sparse", "long"]] {
        assert_eq!(check(&Session::new(2, 8_192), &table, &Order::by(rng, keys), 0, None).count("SortExec", "bucketed"), 1);
    }
}

#[test]
fn a_large_limit_drops_only_later_rows() {
    let rng = &mut seeded(0);
    let table = Table::uniform(rng, 50_000, 9_000);
    // A pivot drops no ties, and lists cannot be compared with a pivot at all.
    for keys in [&["narrow", "id"][..], &["flag"], &["long", "x"], &["list", "id"]] {
        let run = check(&Session::new(1, 4_096), &table, &Order::by(rng, keys), 0, Some(4_100));
        assert_eq!(run.count("SortExec", "radix"), 1);
    }
}

#[test]
fn a_deep_page_is_selected() {
    let rng = &mut seeded(0);
    for offset in [4_096, 20_000, 39_990, 40_001] {
        let keys = sample(rng, &KEYS, &[1, 2, 3]);
        let order = Order::by(rng, &keys).without_ties();
        let run = check(&Session::new(pick(rng, &[1, 3]), 4_096), &Table::varied(rng, 40_000), &order, offset, Some(30));
        assert_eq!(run.count("Limit", "selection"), 1);
        // An early page never buffers enough rows for a pivot, and a page beyond the end needs none.
        assert!(!(20_000..40_000).contains(&offset) || run.count("SortExec", "pivots") > 0);
    }
}

#[test]
fn a_sort_without_memory_hands_over() {
    let rng = &mut seeded(0);
    let table = Table::uniform(rng, 60_000, 9_000);
    let order = Order::by(rng, &["long", "id"]);
    let run = check(&Session::limited(2, 2 << 20), &table, &order, 0, None);
    assert!(run.count("SortExec", "handed_over") > 0 && run.count("SortExec", "spill_count") > 0);
    let page = check(&Session::limited(1, 2 << 20), &table, &order, 6_000, Some(30));
    assert!(page.count("SortExec", "handed_over") > 0);
}

#[test]
fn only_a_large_sort_with_idle_cores_is_parallel() {
    let rng = &mut seeded(0);
    // One value of `flag` has nearly half of the rows, so its bucket fills many batches.
    for (rows, cores, keys, sorts) in
        [(100_000, 16, &["flag", "id"][..], 1), (70_000, 3, &["flag"], 1), (70_000, 1, &["id"], 0), (9_000, 16, &["id"], 0)]
    {
        let run = check(&Session::new(cores, 4_096), &Table::uniform(rng, rows, 9_000), &Order::by(rng, keys), 0, None);
        assert_eq!(run.count("SortExec", "parallel_sorts"), sorts);
    }
}
