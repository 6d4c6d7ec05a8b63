//! Tests of the generated statements of the `sweep` suite, and of their ranking by relative time.

use super::ranking::Ranking;
use super::{QuerySet, generate, select};
use crate::commands::sql::tests::parse;
use crate::report::{SqlQuery, SqlSide};

fn statements(seed: u64) -> Vec<String> {
    generate(seed, 1_000).unwrap().into_iter().map(|query| query.sql).collect()
}

fn numbers_of(kind: &str, numbers: &[usize]) -> Result<Vec<usize>, String> {
    let all = QuerySet { name: String::new(), queries: generate(1, 1_000)? };
    Ok(select(all, &[kind.to_owned()], numbers)?.queries.iter().map(|query| query.number).collect())
}

#[test]
fn the_seed_decides_the_statements() {
    let first = statements(1);
    assert_eq!(first, statements(1));
    let changed = statements(2).iter().filter(|sql| !first.contains(sql)).count();
    assert!(changed > 200, "{changed}");
}

#[test]
fn every_seed_covers_the_kinds_and_the_functions() {
    let functions = "count count_if sum avg min max arg_max arg_min arg_max_null arg_min_null any_value first last array_agg \
        string_agg bool_and bool_or bit_and bit_or bit_xor grouping mode histogram median mad quantile_cont quantile_disc stddev \
        stddev_pop var_samp var_pop corr covar_samp covar_pop regr_slope regr_intercept regr_r2 regr_count regr_avgx regr_avgy \
        regr_sxx regr_sxy regr_syy approx_count_distinct approx_quantile row_number rank dense_rank percent_rank cume_dist ntile \
        lag lead first_value last_value nth_value";
    for seed in 0..5 {
        let mut kinds: Vec<String> = generate(seed, 1_000).unwrap().into_iter().filter_map(|query| query.kind).collect();
        kinds.dedup();
        assert_eq!(kinds.len(), 41);
        let text = statements(seed).join("\n").replace('(', "( ");
        for function in functions.split(' ') {
            assert!(text.contains(&format!(" {function}(")), "seed {seed} lacks {function}");
        }
        assert!(text.contains("offset 900\n"));
    }
}

#[test]
fn a_subset_keeps_its_numbers() {
    assert_eq!(numbers_of("top-of-dimension", &[]).unwrap(), [7, 8, 9, 10, 11, 12]);
    assert_eq!(numbers_of("top-of-dimension", &[1, 8]).unwrap(), [8]);
    assert!(numbers_of("top-of-dimension", &[1]).unwrap_err().contains("none of --queries"));
    assert!(numbers_of("top", &[]).unwrap_err().contains("no kind top, but two-dimensions, top-of-dimension"));
    assert!(
        crate::commands::sql::check(&parse(&["--data", "none", "--seed", "1"]).unwrap()).unwrap_err().contains("--suite sweep")
    );
}

#[test]
fn the_worst_ratio_is_first_and_a_failure_counts_as_slow() {
    let side = |times: [f64; 3]| SqlSide {
        name: "side".to_owned(),
        queries: times.map(|warm_ms| SqlQuery { warm_ms, ..SqlQuery::default() }).to_vec(),
    };
    let mut ours = side([0.0, 150.0, 0.0]);
    ours.queries[2].failure = Some("failed".to_owned());
    let other = side([10.0; 3]);
    let queries = generate(1, 1_000).unwrap();
    let ranking = Ranking::new(&queries[5..8], &ours, &other);
    assert!(ranking.statements().lines().nth(1).unwrap().ends_with(&queries[6].sql));
    let means: Vec<String> = ranking.kinds().column_cells_iter(1).flatten().map(comfy_table::Cell::content).collect();
    assert_eq!(means, ["8.00", "0.50"]);
    let headline = ranking.headline();
    assert!(headline.contains("takes 2.00 of") && headline.contains("for 1 of 3 queries"), "{headline}");
    assert_eq!(ranking.common_headline(), None);

    // Only the first two of these statements call common functions.
    let calls = super::functions::generate(1).unwrap();
    let headline = Ranking::new(&calls[198..201], &side([0.0, 150.0, 990.0]), &other).common_headline().unwrap();
    assert!(headline.contains("mean is 2.00") && headline.contains("for 1 of 2 queries"), "{headline}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`ci/test slow` runs it"]
async fn every_statement_has_the_result_of_duckdb() {
    compare_with_duckdb("sweep").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`ci/test slow` runs it"]
async fn every_call_has_the_result_of_duckdb() {
    compare_with_duckdb("functions").await;
}

async fn compare_with_duckdb(suite: &str) {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().to_str().unwrap();
    let options = crate::commands::parse_options(&[data, "--suite", suite, "--rows", "3000"]).unwrap();
    crate::commands::generate::run(options).await.unwrap();
    let arguments = ["--data", data, "--suite", suite, "--reference=duckdb-tables", "--doors=flight-sql", "--rounds=0"];
    crate::commands::sql::run(parse(&arguments).unwrap()).await.unwrap();
}
