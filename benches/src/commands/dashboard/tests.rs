//! Tests of the generated data files, of the comparison of results, and of a small benchmark run.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{
    ArrayRef, AsArray as _, Decimal128Array, Float64Array, Int64Array, RecordBatch, StringArray, StringViewArray,
};
use arrow::compute::concat_batches;
use arrow::datatypes::{Int64Type, TimestampMicrosecondType};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

use super::compare::difference;
use super::*;
use crate::harness::query_result::QueryResult;

fn events(lake: &Lake) -> RecordBatch {
    let read = |key| ParquetRecordBatchReaderBuilder::try_new(File::open(lake.directory().join(key)).unwrap()).unwrap().build();
    let batches: Vec<RecordBatch> = lake.keys().flat_map(|key| read(key).unwrap()).map(Result::unwrap).collect();
    concat_batches(&batches[0].schema(), &batches).unwrap()
}

#[test]
fn the_table_grows_and_a_compaction_changes_no_row() {
    let data = tempfile::tempdir().unwrap();
    let mut lake = Lake::create(data.path(), 4_000, 2).unwrap();
    let at_first = lake.now_us();
    lake.append().unwrap();
    lake.append().unwrap();
    assert!(lake.now_us() > at_first);
    let rows = events(&lake);
    assert!(rows["event_id"].as_primitive::<Int64Type>().values().iter().copied().eq(0..4_020));
    let times = rows["ts"].as_primitive::<TimestampMicrosecondType>().values();
    let late = times.windows(2).filter(|pair| pair[1] < pair[0]).count();
    assert!((40..160).contains(&late), "{late}");
    assert!(["user_id", "country", "revenue", "device"].iter().all(|column| rows[*column].null_count() > 0));

    lake.compact().unwrap();
    assert_eq!(std::fs::read_dir(lake.directory().join("events")).unwrap().count(), 2);
    assert_eq!(events(&lake), rows);
}

#[test]
fn a_second_run_generates_nothing_and_begins_with_the_same_rows() {
    let data = tempfile::tempdir().unwrap();
    let modified = |lake: &Lake| lake.directory().join(lake.keys().next().unwrap()).metadata().unwrap().modified().unwrap();
    let mut first = Lake::create(data.path(), 400, 1).unwrap();
    let rows = events(&first);
    first.append().unwrap();
    let second = Lake::create(data.path(), 400, 1).unwrap();
    assert_eq!(modified(&second), modified(&first));
    assert_eq!(events(&second), rows);
    let elsewhere = tempfile::tempdir().unwrap();
    assert_eq!(events(&Lake::create(elsewhere.path(), 400, 1).unwrap()), rows);
}

#[test]
fn results_differ_by_values_and_not_by_types() {
    let result = |column: ArrayRef| {
        let batch = RecordBatch::try_from_iter([("a", column)]).unwrap();
        QueryResult { schema: batch.schema(), batches: vec![batch], elapsed: Duration::ZERO }
    };
    let expected = result(Arc::new(Int64Array::from(vec![Some(100), None])));
    let compare = |column: ArrayRef, tolerance| difference(&result(column), &expected, tolerance).unwrap();
    assert_eq!(
        compare(Arc::new(Decimal128Array::from(vec![Some(100), None]).with_precision_and_scale(38, 0).unwrap()), 0.0),
        None
    );
    let floats = |values: &[Option<f64>]| Arc::new(Float64Array::from(values.to_vec())) as ArrayRef;
    assert_eq!(compare(floats(&[Some(104.0), None]), 0.05), None);
    assert_eq!(compare(floats(&[Some(106.0), None]), 0.05).unwrap(), "column a, row 0: 106 instead of 100");
    assert_eq!(compare(floats(&[Some(100.0), Some(0.0)]), 0.05).unwrap(), "column a, row 1: 0 instead of NULL");
    assert!(compare(floats(&[Some(f64::NAN), None]), 0.05).is_some());
    assert!(compare(floats(&[Some(100.0)]), 0.05).unwrap().starts_with("1 rows"));
    let names = result(Arc::new(StringArray::from(vec!["a", "b"])));
    let compare = |views: [&str; 2]| difference(&result(Arc::new(StringViewArray::from(views.to_vec()))), &names, 1.0).unwrap();
    assert_eq!(compare(["a", "b"]), None);
    assert!(compare(["b", "a"]).is_some());
}

/// Runs the benchmark, and returns its report and its page.
async fn report_of(arguments: &str) -> (Report, String) {
    let directory = tempfile::tempdir().unwrap();
    let json = directory.path().join("report.json");
    let html = directory.path().join("report.html");
    let arguments = format!("--rows 20000 --latency 0s --freshness always {arguments}");
    let options: Options = crate::commands::parse_options(&arguments.split_whitespace().collect::<Vec<_>>()).unwrap();
    run(Options { output: Output { json: Some(json.clone()), html: Some(html.clone()) }, ..options }).await.unwrap();
    (serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap(), std::fs::read_to_string(html).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn both_servers_have_the_results_of_plain_datafusion_in_every_refresh() {
    let arguments = "--sides plain,reuse-on,reuse-off --phases one-viewer,compaction,viewers,unrepeated --refreshes 1 --viewers 3 \
                     --viewer-panels 4 --unrepeated-rounds 1";
    let (report, html) = report_of(arguments).await;
    let dashboard = report.dashboard.unwrap();
    let phases: Vec<(&str, usize)> = dashboard.phases.iter().map(|phase| (phase.name.as_str(), phase.sides.len())).collect();
    assert_eq!(phases, [("1 viewer", 3), ("1 viewer, after a compaction", 3), ("3 viewers", 3), ("nothing repeats", 2)]);
    for side in dashboard.phases.iter().flat_map(|phase| &phase.sides) {
        assert!(side.refreshes_ms.len() == 1 && dashboard.sum_ms(side, None).is_some_and(|ms| ms > 0.0), "{side:?}");
    }
    assert_eq!(dashboard.kinds().len(), 4);
    assert!(report.headlines[0].starts_with("When nothing repeats, reuse on takes"), "{:?}", report.headlines);
    assert!(html.contains("<h3>nothing repeats</h3>") && report.clicks.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn clicks_have_the_same_results_with_a_warm_rule_and_without_reuse() {
    let (report, html) = report_of("--sides reuse-off,warm-rule --phases clicks").await;
    assert!(report.dashboard.unwrap().phases.is_empty());
    let clicks = report.clicks.unwrap();
    let counts: Vec<usize> = clicks.phases.iter().map(|stage| stage.sides[1].refreshes_ms.len()).collect();
    assert_eq!(counts, [1, 1, 5].repeat(SERIES.len()));
    assert!(report.headlines[0].starts_with("Clicks on a country, warm rule: from the third"), "{:?}", report.headlines);
    assert!(html.contains("<h3>a drill: later clicks</h3>"));
}

#[test]
fn no_click_repeats_an_aggregate_under_the_same_filter() {
    let window = Window { end_us: 0, without_bytes: None };
    let mut seen = std::collections::HashSet::new();
    for click in SERIES.iter().flat_map(|(_, clicks)| clicks).chain([&OPENING]) {
        for sql in CLICK_PANELS.iter().map(|panel| panel.statement(window, *click)) {
            assert!(seen.insert(sql.split(" ORDER BY").next().unwrap().to_owned()), "{sql}");
        }
    }
}
