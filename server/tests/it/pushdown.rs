//! Pushdown changes no result: scans with filters, against `DataFusion` filtering the same rows in memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, BooleanArray, Date32Array, DictionaryArray, Float64Array, Int64Array, ListArray, RecordBatch,
    StringArray, StructArray, TimestampMicrosecondArray,
};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{Field, Int32Type, Int64Type};
use bytes::Bytes;
use datafusion::physical_plan::displayable;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_pipeline::Profile;
use flightcache_server::Settings;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;

use crate::support::{Cache, decimals, row_groups, settings, to_parquet_with, values};

const ROWS: i64 = 3_000;
const URL: &str = "s3://lake/t.parquet";
/// A filter whose cast fails on NaN and infinity. SQL does not specify whether the cast is evaluated for rows that the other
/// conditions exclude.
const FALLIBLE: &str = "cast(f AS bigint) = 3 AND f > 3 AND f < 4";

/// Returns a table with a sorted key, and with NULLs in most columns.
///
/// The floats include NaN, infinities and zeros, each with both signs.
fn table() -> RecordBatch {
    let null = |row: i64| row % 7 == 3;
    let maybe = |row: i64, value: i64| (!null(row)).then_some(value);
    let floats = [1.5, -2.0, f64::NAN, -f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 0.0, -0.0, 3.25];
    let words = ["alpha", "beta", "", "Gamma", "%x_"];
    let float = |row: i64| (!null(row)).then(|| if row < 1_000 { (row % 10) as f64 } else { floats[(row % 9) as usize] });
    let columns: [(&str, ArrayRef); 9] = [
        ("id", Arc::new((0..ROWS).collect::<Int64Array>())),
        ("small", Arc::new((0..ROWS).map(|row| maybe(row, row * 31 % 20 - 10)).collect::<Int64Array>())),
        ("f", Arc::new((0..ROWS).map(float).collect::<Float64Array>())),
        ("word", Arc::new((0..ROWS).map(|row| (!null(row)).then(|| words[(row % 5) as usize])).collect::<StringArray>())),
        ("text", Arc::new((0..ROWS).map(|row| Some(format!("row {row}"))).collect::<StringArray>())),
        ("flag", Arc::new((0..ROWS).map(|row| maybe(row, row).map(|row| row % 3 == 0)).collect::<BooleanArray>())),
        ("price", decimals((0..ROWS).map(|row| maybe(row, row)), 12, 2)),
        ("day", Arc::new((0..ROWS).map(|row| Some(19_700 + row as i32 % 400)).collect::<Date32Array>())),
        (
            "at",
            Arc::new(
                (0..ROWS).map(|row| maybe(row, row * 60_000_000)).collect::<TimestampMicrosecondArray>().with_timezone("+02:00"),
            ),
        ),
    ];
    let lists =
        ListArray::from_iter_primitive::<Int64Type, _, _>((0..ROWS).map(|row| Some((0..row % 4).map(Some).collect::<Vec<_>>())));
    let codes: DictionaryArray<Int32Type> = (0..ROWS).map(|row| (!null(row)).then(|| words[(row / 100 % 5) as usize])).collect();
    // Where the struct is NULL, make its fields NULL too. `get_field` returns a field's value even in a NULL struct, but
    // Parquet does not store that value. The results in memory and from Parquet would otherwise differ.
    let is_point = |row: i64| row % 5 != 2;
    let x: ArrayRef = Arc::new((0..ROWS).map(|row| maybe(row, row % 11).filter(|_| is_point(row))).collect::<Int64Array>());
    let y = (0..ROWS).map(|row| is_point(row).then(|| words[(row % 5) as usize]));
    let y: ArrayRef = Arc::new(y.collect::<StringArray>());
    let fields = vec![Field::new("x", x.data_type().clone(), true), Field::new("y", y.data_type().clone(), true)];
    let valid = (0..ROWS).map(is_point).collect::<NullBuffer>();
    let points = StructArray::new(fields.into(), vec![x, y], Some(valid));
    let nested: [(&str, ArrayRef); 3] = [("list", Arc::new(lists)), ("code", Arc::new(codes)), ("point", Arc::new(points))];
    RecordBatch::try_from_iter_with_nullable(columns.into_iter().chain(nested).map(|(name, array)| (name, array, true))).unwrap()
}

fn parquet(table: &RecordBatch) -> Bytes {
    to_parquet_with(table, row_groups(500).set_bloom_filter_enabled(true))
}

fn filters() -> impl Strategy<Value = String> {
    let op = prop::sample::select(vec!["=", "<>", "<", "<=", ">", ">=", "IS DISTINCT FROM"]);
    let literal = |column: &'static str, values: Vec<&'static str>| (Just(column), prop::sample::select(values));
    let side = prop_oneof![
        literal("id", vec!["0", "499", "500", "1234", "2999", "5000", "-1", "NULL", "17.5"]),
        literal("small", vec!["-10", "0", "9", "10", "NULL"]),
        literal("f", vec!["0.0", "-0.0", "1.5", "5", "-2", "'NaN'::double", "'inf'::double", "1e300", "NULL"]),
        literal("word", vec!["'alpha'", "''", "'Gamma'", "'zeta'", "NULL"]),
        literal("code", vec!["'alpha'", "''", "'Gamma'", "'zeta'", "NULL"]),
        literal("point['x']", vec!["0", "7", "10", "NULL"]),
        literal("point['y']", vec!["'alpha'", "'zeta'"]),
        literal("text", vec!["'row 7'", "'row 2999'", "'row'", "'s'"]),
        literal("price", vec!["0", "12.34", "29.99", "100"]),
        literal("day", vec!["DATE '2023-12-09'", "DATE '2024-06-01'", "DATE '2030-01-01'"]),
        // Use no UTC offsets in these literals. The expected results come from plain DataFusion, which treats even a literal
        // with an offset as a local time in the column's zone.
        literal("at", vec!["TIMESTAMP '1970-01-01T10:00:00'", "TIMESTAMP '1970-01-02T19:00:00'"]),
    ];
    let comparison = (side.clone(), op, any::<bool>()).prop_map(|((column, value), op, swapped)| {
        if swapped { format!("{value} {op} {column}") } else { format!("{column} {op} {value}") }
    });
    let listed = (side, any::<bool>())
        .prop_map(|((column, value), not)| format!("{column} {}IN ({value}, {value})", if not { "NOT " } else { "" }));
    let other = prop::sample::select(vec![
        "flag",
        "NOT flag",
        "flag IS NULL",
        "f IS NOT NULL",
        "isnan(f)",
        "abs(f) > 2",
        "word LIKE '%a'",
        "word NOT LIKE 'a%'",
        "word ILIKE 'g%'",
        "word LIKE '\\%x%'",
        "length(text) = 5",
        "id % 100 = 7",
        "cardinality(list) > 2",
        "array_has(list, 2)",
        "list = [0, 1]",
        "list IS NOT NULL",
        "code LIKE '%a'",
        "code IS NULL",
        "upper(code) = 'BETA'",
        "code = word",
        "point IS NULL",
        "point['x'] + small > 5",
        "f BETWEEN 1 AND 4",
        "f > 2 AND f < 3",
        "id BETWEEN 700 AND 720",
        "coalesce(small, 100) > 50",
        "CASE WHEN f > 1 THEN flag ELSE small > 0 END",
        "date_part('year', day) = 2024",
        "f = f",
        "f <> f",
        "small = f",
        "id < small",
        "true",
        "false",
        "NULL",
        "upper(word) = 'BETA'",
        "substr(text, 5) = '12'",
        "word || text = 'alpharow 5'",
        "f / 0 > 1",
        FALLIBLE,
        "price * 2 = 10.00",
    ])
    .prop_map(str::to_owned);
    prop_oneof![4 => comparison, 1 => listed, 3 => other].prop_recursive(3, 8, 2, |inner| {
        prop_oneof![
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("({a} AND {b})")),
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("({a} OR {b})")),
            inner.prop_map(|a| format!("NOT ({a})")),
        ]
    })
}

/// Returns the ids of the rows that `DataFusion` selects with `filter`, or its error.
async fn oracle(context: &SessionContext, filter: &str) -> Result<Vec<i64>, String> {
    let frame = context.sql(&format!("SELECT id FROM t WHERE {filter}")).await.map_err(|e| e.to_string())?;
    let batches = frame.collect().await.map_err(|e| e.to_string())?;
    let mut ids = values(&batches);
    ids.sort_unstable();
    Ok(ids)
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_select_what_datafusion_selects() {
    compare_filters(60).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`ci/test slow` runs it"]
async fn many_filters_select_what_datafusion_selects() {
    compare_filters(300).await;
}

async fn compare_filters(cases: usize) {
    let table = table();
    let cache = Cache::serving(parquet(&table)).await;
    let mut runner = crate::support::runner();
    let filters = filters();
    let ours = SessionContext::new();
    ours.register_table("t", cache.client.table(URL).await.unwrap()).unwrap();
    // The server evaluates a scan's SQL filter with this project's fixes for `DataFusion` bugs, whereas a user's own session
    // lacks those fixes.
    let corrected = flightcache_pipeline::session(Profile::Filter, SessionConfig::new(), Arc::default()).unwrap().into();
    let plain = SessionContext::new();
    for context in [&plain, &corrected] {
        context.register_batch("t", table.clone()).unwrap();
    }
    let (mut selected, mut pushed) = (0, 0);
    for case in 0..cases as u64 {
        let filter = filters.new_tree(&mut runner).unwrap().current();
        let expected = oracle(&corrected, &filter).await;
        let scan = || cache.client.scan(URL).filter(&filter).columns(["id"]);
        // Scan with an empty cache first, so that pruned chunks are not cached by chance. Then scan from the cache, with a limit.
        cache.client.evict(URL).await.unwrap();
        let cold = async { scan().send().await?.collect().await }.await;
        match (&expected, &cold) {
            (Ok(expected), cold) if filter.contains(FALLIBLE) => match cold {
                Ok(cold) => assert_eq!(&values(cold), expected, "case {case}: {filter}"),
                Err(error) => assert!(error.message.contains("Can't cast value"), "case {case}: {filter}: {error}"),
            },
            (Ok(expected), Ok(cold)) => {
                assert_eq!(&values(cold), expected, "case {case}: {filter}");
                selected += usize::from(!expected.is_empty());
                let limit = case % 50;
                let few = scan().limit(limit).send().await.unwrap().collect().await.unwrap();
                let first = &expected[..expected.len().min(limit as usize)];
                assert_eq!(values(&few), first, "case {case}, limit {limit}: {filter}");
                // Reads by row number skip statistics-based pruning, so the filter is evaluated on every row.
                let all = scan().rows(0..ROWS as u64).send().await.unwrap().collect().await.unwrap();
                assert_eq!(&values(&all), expected, "case {case}, by rows: {filter}");
                // Through a `DataFusion` table, the filter is either pushed down as a predicate or evaluated by the client.
                let plan =
                    ours.sql(&format!("SELECT id FROM t WHERE {filter}")).await.unwrap().create_physical_plan().await.unwrap();
                pushed += usize::from(!displayable(plan.as_ref()).indent(false).to_string().contains("FilterExec"));
                let mut ids = values(&datafusion::physical_plan::collect(plan, ours.task_ctx()).await.unwrap());
                ids.sort_unstable();
                assert_eq!(Ok(ids), oracle(&plain, &filter).await, "case {case}, from a table: {filter}");
            }
            // The oracle failed, for example on an overflow or a division by zero.
            // The cache may skip the offending rows and succeed.
            (Err(_), _) => {}
            (Ok(_), Err(error)) => panic!("case {case}: {filter}: {error}"),
        }
    }
    assert!(selected > cases / 3, "the filters select something: {selected}");
    assert!(pushed > cases / 2, "most can be said as predicates: {pushed}");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_and_the_same_scan_in_sql_read_the_same_bytes() {
    // A large column keeps the file from being read whole with its footer.
    let table = table();
    let noise: StringArray =
        (0..ROWS as u64).map(|row| Some(format!("{:x}", row.wrapping_mul(0x9e37_79b9_7f4a_7c15)).repeat(40))).collect();
    let columns = table.schema_ref().fields().iter().map(|field| field.name().as_str()).zip(table.columns().iter().cloned());
    let table = RecordBatch::try_from_iter(columns.chain([("noise", Arc::new(noise) as ArrayRef)])).unwrap();
    let cache = Cache::serving_with(Settings { reuse: false, ..settings() }, parquet(&table)).await;
    let reads = async |rows: BoxFuture<'_, flightcache::Result<Vec<RecordBatch>>>| {
        cache.client.evict(URL).await.unwrap();
        cache.client.scan(URL).limit(0).send().await.unwrap().collect().await.unwrap();
        cache.store.take_reads();
        let ids = values(&rows.await.ok()?).into_iter().collect::<BTreeSet<_>>();
        Some((ids, cache.store.take_reads().iter().map(|range| format!("{range:?}")).collect::<BTreeSet<_>>()))
    };
    let mut runner = crate::support::runner();
    let (mut distinct, mut different) = (BTreeSet::new(), Vec::new());
    // A statement evaluates conditions on lists above its scan, and its optimizer rewrites `NOT IN` and conditions with NULL.
    let is_scanned_as_written =
        |filter: &String| !["list", "NOT IN", "NULL"].iter().any(|part| filter.replace("IS NULL", "").contains(part));
    let filters = filters().prop_filter("the same scan", is_scanned_as_written);
    for _ in 0..200 {
        let filter = filters.new_tree(&mut runner).unwrap().current();
        let of_ticket =
            reads(async { cache.client.scan(URL).filter(&filter).columns(["id"]).send().await?.collect().await }.boxed()).await;
        let statement = format!("SELECT id FROM '{URL}' WHERE {filter}");
        let of_sql = reads(async { cache.client.sql(statement).await?.collect().await }.boxed()).await;
        if let (Some(of_ticket), Some(of_sql)) = (of_ticket, of_sql) {
            assert_eq!(of_ticket.0, of_sql.0, "{filter}");
            different
                .extend((of_ticket.1 != of_sql.1).then(|| format!("{filter}: {:?}, but in SQL {:?}", of_ticket.1, of_sql.1)));
            distinct.insert(of_ticket.1);
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n"));
    assert!(distinct.len() > 20, "the filters read different bytes: {}", distinct.len());
    cache.stop().await;
}
