//! Tests of the options and the summaries. `ci/tests/test_scaling_bench.py` measures real processes.

use super::*;
use crate::commands::sql::check;
use crate::commands::sql::tests::parse;
use crate::report::{Sql, SqlQuery, SqlSide};

fn run(node_cpu_ms: &[f64]) -> SqlScaling {
    SqlScaling { node_cpu_ms: node_cpu_ms.to_vec(), estimated_ms: None }
}

/// Returns a side with these CPU times of its nodes for each statement. A statement without times has failed.
fn side(name: &str, times: &[&[f64]]) -> SqlSide {
    let query = |times: &&[f64]| SqlQuery { scaling: (!times.is_empty()).then(|| run(times)), ..SqlQuery::default() };
    SqlSide { name: name.to_owned(), queries: times.iter().map(query).collect() }
}

#[test]
fn clusters_are_compared_over_the_heavy_statements_that_all_ran() {
    let sides = [
        side("one", &[&[800.0], &[200.0], &[10.0], &[900.0]]),
        side("two", &[&[100.0, 100.0], &[400.0, 400.0], &[9.0, 3.0], &[]]),
        side("three", &[&[1.0, 70.0, 1.0], &[280.0, 1.0, 1.0], &[9.0, 3.0, 3.0], &[1.0, 1.0, 1.0]]),
    ];
    let lines = summary::of_nodes(&sides, 3);
    for part in ["two: over the 2 statements", "busiest node takes 0.50", "all nodes take 1.00", "for 1 of them"] {
        assert!(lines[0].contains(part), "{lines:?}");
    }
    assert_eq!(lines[2], "three: the busiest node takes 0.70 of the busiest of two.");
    assert!(lines[4].starts_with("two: the 1 small statements take 12.0 ms"), "{lines:?}");
}

#[test]
fn each_program_is_compared_with_its_own_single_node() {
    let sides = [side("a", &[&[200.0]]), side("a2", &[&[200.0, 1.0]]), side("b", &[&[100.0]]), side("b2", &[&[60.0, 1.0]])];
    let lines = summary::of_nodes(&sides, 2);
    assert!(lines.len() == 2 && lines[1].contains("busiest node takes 0.60"), "{lines:?}");
}

#[test]
fn gains_are_compared_with_the_first_measured_side() {
    let mut sides = vec![side("plain", &[&[]]), side("peer", &[&[800.0]]), side("ours", &[&[400.0]])];
    for scaling in sides.iter_mut().filter_map(|side| side.queries[0].scaling.as_mut()) {
        scaling.estimated_ms = Some(100.0);
    }
    let lines = summary::of_cores(&Sql { suite: String::new(), queries: vec![1], sides }, 16);
    assert!(lines[1].ends_with("100 ms on 16 cores. The gain is 4.00, or 0.50 of that of peer."), "{lines:?}");
}

#[test]
fn work_that_moves_between_nodes_is_counted() {
    let runs = [run(&[8.0, 1.0, 1.0]), run(&[1.0, 9.0, 1.0]), run(&[1.0, 1.0, 7.0])];
    assert_eq!(median_run(&runs).as_ref(), runs.first());
}

#[test]
fn scaling_needs_a_program_a_single_node_and_a_warm_round() {
    let is_valid = |line: &str| parse(&line.split(' ').collect::<Vec<_>>()).is_ok_and(|options| check(&options).is_ok());
    assert!(is_valid("--data d --server-program p --nodes 1,3,6") && !is_valid("--data d --nodes 1,3,6"));
    for flags in ["--nodes 3,6", "--nodes 1,6,3", "--nodes 1,3 --estimate-cores 4", "--estimate-cores 4 --rounds 0"] {
        assert!(!is_valid(&format!("--data d --server-program p {flags}")), "{flags}");
    }
}
