//! Checks that the states of a row group give the same results as `DataFusion`'s own aggregate over the decoded rows.

mod oracle;
mod table;

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use arrow::buffer::BooleanBuffer;
use flightcache_aggregate::Path;
use flightcache_piece::held_bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use self::oracle::{Oracle, Reading};
use self::table::{Form, table};

const ROWS: usize = 6_000;
const ENCODED: Form = Form::Encoded(3_072);

const KEYS: &[&str] = &[
    "id",
    "saw",
    "small",
    "drift",
    "edge",
    "sparse",
    "huge",
    "unsigned",
    "nothing",
    "rate",
    "wide",
    "f",
    "flag",
    "word",
    "kind",
    "dict",
    "text",
    "region",
    "day",
    "nest",
    "nest['n']",
    "nest['s']",
    "upper(nest['s'])",
    "lower(word)",
    "upper(dict)",
    "concat(kind, region)",
    "concat(kind, word)",
    "small % 3",
    "edge + edge",
    "small + drift",
    "word IS NULL",
    "fare > 100 AND flag",
    "CASE WHEN kind IN ('alpha', 'beta') THEN 'greek' WHEN kind = '' THEN NULL ELSE kind END",
    "CASE WHEN fare < 10 THEN 'low' WHEN small > 0 THEN 'high' END",
    "CASE small WHEN 1 THEN 'one' WHEN 2 THEN word END",
    "date_part('month', day)",
    "date_trunc('week', day)",
    "date_trunc('hour', at)",
    "date_trunc('hour', berlin)",
    "date_trunc('day', berlin)",
    "date_trunc('hour', odd)",
    "date_trunc('month', early)",
    "date_part('hour', berlin)",
    "date_part('dow', early)",
    "date_part('minute', odd)",
    "CAST(at AS DATE)",
    "CAST(berlin AS DATE)",
    "CAST(early AS DATE)",
    "date_bin(INTERVAL '7 minutes', at, TIMESTAMP '2030-01-01 00:00:03')",
    "date_bin(INTERVAL '1 day', berlin)",
    "date_bin(INTERVAL '5 hours', early)",
    "date_bin(INTERVAL '2 months', early)",
];

const AGGREGATES: &[&str] = &[
    "count(*)",
    "count(word)",
    "count(nothing)",
    "count(nest)",
    "max(nest['s'])",
    "sum(nest['n'])",
    "count(small, word)",
    "sum(small)",
    "sum(tiny)",
    "sum(huge)",
    "sum(unsigned)",
    "sum(nothing)",
    "sum(wide)",
    "sum(fare)",
    "sum(saw - id * 3)",
    "sum(huge + id)",
    "sum(edge * edge)",
    "sum(tiny - CAST(9 AS TINYINT UNSIGNED))",
    "sum(price * (1 - rate))",
    "sum(price * (1 - rate) * (1 + rate))",
    "sum(rate - price + small)",
    "sum(price * price * price)",
    "sum(wide * rate)",
    "sum(length(word))",
    "sum(CAST(price AS DECIMAL(9, 4)))",
    "sum(CAST(sparse AS SMALLINT))",
    "sum(CASE WHEN word = 'beta' THEN 1 ELSE 0 END)",
    "sum(CASE WHEN flag THEN price * rate ELSE 0 END)",
    "sum(CASE WHEN fare > 50 THEN small WHEN flag THEN drift END)",
    "sum(CASE WHEN small <> 0 THEN id / small END)",
    "sum(CASE WHEN kind = '17' THEN CAST(kind AS INT) END)",
    "sum(CASE WHEN flag THEN fare END)",
    "avg(small)",
    "avg(nothing)",
    "avg(price)",
    "avg(rate)",
    "avg(wide)",
    "avg(price * (1 - rate))",
    "avg(fare)",
    "min(small)",
    "max(small)",
    "min(huge)",
    "max(huge)",
    "max(unsigned)",
    "min(wide)",
    "max(wide)",
    "min(price)",
    "max(day)",
    "min(berlin)",
    "max(fare)",
    "min(word)",
    "max(kind)",
    "max(dict)",
    "min(text)",
    "max(region)",
    "bool_or(flag)",
    "bit_xor(sparse)",
    "round(stddev(fare), 6)",
    "count(DISTINCT word)",
    "count(DISTINCT drift)",
    "count(DISTINCT sparse)",
    "count(DISTINCT f)",
    "count(DISTINCT lower(kind))",
    "sum(DISTINCT small)",
    "approx_distinct(word)",
    "approx_distinct(saw)",
];

const FILTERS: &[&str] = &["flag", "word = 'beta'", "small > 7 OR kind LIKE 'a%'", "id < -50", "region = 'north'", "nothing = 1"];

fn statement(rng: &mut StdRng) -> String {
    let count = *[0, 1, 1, 1, 2, 2, 3].choose(rng).unwrap();
    let keys: Vec<&str> = KEYS.sample(rng, count).copied().collect();
    let mut columns: Vec<String> = keys.iter().map(ToString::to_string).collect();
    let count = rng.random_range(usize::from(keys.is_empty())..5);
    for aggregate in AGGREGATES.sample(rng, count) {
        let filter = FILTERS.choose(rng).filter(|_| rng.random_bool(0.3) && !aggregate.starts_with("round"));
        columns.push(filter.map_or_else(|| aggregate.to_string(), |filter| format!("{aggregate} FILTER (WHERE {filter})")));
    }
    let columns: Vec<String> = columns.iter().enumerate().map(|(at, column)| format!("{column} AS c{at}")).collect();
    let groups = if keys.is_empty() { String::new() } else { format!(" GROUP BY {}", keys.join(", ")) };
    format!("SELECT {} FROM t{groups}", columns.join(", "))
}

fn reading(rng: &mut StdRng) -> Reading {
    let forms = [ENCODED, ENCODED, ENCODED, Form::Encoded(2_500), Form::Arrow, Form::Parquet];
    let forms = (0..rng.random_range(1..3)).map(|_| *forms.choose(rng).unwrap()).collect();
    let row_groups = rng.random_range(1..3);
    let mask = |_| {
        let share = *[1.0, 1.0, 0.9, 0.4, 0.01, 0.0].choose(rng).unwrap();
        let first = if rng.random_bool(0.2) { rng.random_range(0..ROWS) } else { 0 };
        (0..ROWS).map(|row| row >= first && rng.random_bool(share)).collect()
    };
    let masks = (0..row_groups).map(mask).collect();
    Reading { forms, masks, emits_early: rng.random_bool(0.3) }
}

/// Checks random statements against the oracle. Set `FLIGHTCACHE_AGGREGATE_CASES` to change the number of statements.
async fn random_statements(seed: u64, mut oracle: Oracle) {
    let cases = std::env::var("FLIGHTCACHE_AGGREGATE_CASES").map_or(25, |cases| cases.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let mut failed = 0;
    for _ in 0..cases {
        failed += usize::from(oracle.check(&statement(&mut rng), &reading(&mut rng)).await.has_failed);
    }
    assert!(failed < cases / 3, "{failed} of {cases} statements only compare errors");
}

#[tokio::test]
async fn random_statements_1() {
    random_statements(1, Oracle::new(table(ROWS))).await;
}

#[tokio::test]
async fn random_statements_2() {
    random_statements(2, Oracle::new(table(ROWS))).await;
}

#[tokio::test]
async fn random_statements_3() {
    random_statements(3, Oracle::checked(table(ROWS))).await;
}

#[tokio::test]
async fn checked_arithmetic_takes_the_shortcuts() {
    let mut oracle = Oracle::checked(table(ROWS));
    let sql = "SELECT word, sum(price * (1 - rate) * (1 + rate)), sum(id * id - id), sum(CASE WHEN flag THEN id * id END) \
               FROM t GROUP BY word";
    let paths = oracle.check(sql, &oracle.all_rows(ENCODED)).await.paths;
    assert!(
        paths.contains(Path::NarrowArithmetic) && paths.contains(Path::NarrowCase) && !paths.contains(Path::ByRow),
        "{paths:?}"
    );
    for select in ["sum(id * 9000000000000000000)", "sum(id + 9000000000000000000)", "sum(CAST(id AS DECIMAL(38, 34)))"] {
        assert!(oracle.check(&format!("SELECT {select} FROM t"), &oracle.all_rows(ENCODED)).await.has_failed, "{select}");
    }
}

#[tokio::test]
async fn each_shortcut_is_taken() {
    use Path::{
        AscendingKey, ByRow, ByTimeBucket, ByValue, DirectTable, DistinctPairs, HashedKeys, NarrowAccumulator, NarrowArithmetic,
        NarrowCase, PackedTable, UnhashedKey,
    };
    let mut oracle = Oracle::new(table(ROWS));
    let cases: [(&str, &str, &[Path]); 13] = [
        (
            "word, kind",
            "sum(price * (1 - rate)), avg(price * (1 - rate) * 2)",
            &[DirectTable, NarrowArithmetic, NarrowAccumulator],
        ),
        ("id", "sum(price), min(day)", &[AscendingKey, NarrowAccumulator]),
        ("saw", "count(*)", &[AscendingKey, DirectTable]),
        ("sparse, word", "avg(small)", &[PackedTable, NarrowAccumulator]),
        ("flag, region, small", "count(*) FILTER (WHERE word = 'beta')", &[DirectTable, ByValue]),
        ("lower(word)", "sum(CASE WHEN kind = 'beta' THEN price ELSE 0 END)", &[DirectTable, ByValue, NarrowCase]),
        ("CASE WHEN small > 0 THEN 'a' WHEN drift > 9 THEN 'b' END", "count(*)", &[DirectTable, NarrowCase]),
        ("date_part('year', day)", "count(*)", &[DirectTable, ByValue]),
        ("date_trunc('day', berlin)", "count(*)", &[DirectTable, ByTimeBucket]),
        ("date_bin(INTERVAL '5 minutes', at)", "count(*)", &[DirectTable, ByTimeBucket]),
        ("CAST(at AS DATE), date_part('hour', at)", "count(*)", &[DirectTable, ByTimeBucket]),
        ("flag", "count(DISTINCT word), approx_distinct(kind)", &[DirectTable, DistinctPairs]),
        ("day", "sum(price), avg(small)", &[DirectTable, UnhashedKey]),
    ];
    for (keys, aggregates, expected) in cases {
        let sql = format!("SELECT {keys}, {aggregates} FROM t GROUP BY {keys}");
        let paths = oracle.check(&sql, &oracle.all_rows(ENCODED)).await.paths;
        assert!(expected.iter().all(|path| paths.contains(*path)), "{sql}: {paths:?}");
        assert!(!paths.contains(ByRow) && !paths.contains(HashedKeys), "{sql}: {paths:?}");
    }
    let cold =
        oracle.check("SELECT lower(word), kind, sum(price * 2) FROM t GROUP BY 1, 2", &oracle.all_rows(Form::Parquet)).await;
    assert!([DirectTable, ByValue, NarrowArithmetic].iter().all(|path| cold.paths.contains(*path)), "{:?}", cold.paths);
    let fields = oracle.check("SELECT nest['s'], nest['n'], count(*) FROM t GROUP BY 1, 2", &oracle.all_rows(ENCODED)).await;
    assert!(fields.paths.contains(DirectTable) && !fields.paths.contains(HashedKeys), "{:?}", fields.paths);
    let cold_fields = oracle.check("SELECT nest['s'], sum(nest['n']) FROM t GROUP BY 1", &oracle.all_rows(Form::Parquet)).await;
    assert!(cold_fields.paths.contains(DirectTable) && !cold_fields.paths.contains(ByRow), "{:?}", cold_fields.paths);
    // The time zone of `odd` is +05:07, so its hours do not begin at a quarter of an hour in UTC.
    let odd = oracle.check("SELECT date_trunc('hour', odd), count(*) FROM t GROUP BY 1", &oracle.all_rows(ENCODED)).await;
    assert!(!odd.paths.contains(ByTimeBucket));
}

#[tokio::test]
async fn computed_values_stay_encoded() {
    use Path::{ByRow, ByValue, NarrowAccumulator, NarrowArithmetic, NarrowCase};
    let mut oracle = Oracle::checked(table(ROWS));
    for (select, path) in [
        ("coalesce(nullif(kind, 'beta'), CAST(small AS VARCHAR)), count(*) FROM t GROUP BY 1", NarrowCase),
        ("CASE WHEN flag THEN word WHEN small > 0 THEN 'x' END, count(*) FROM t GROUP BY 1", NarrowCase),
        ("CAST(sparse + 1 AS VARCHAR), count(*) FROM t GROUP BY 1", ByValue),
        ("kind, min(CAST(price AS DOUBLE)), max(CAST(id AS DOUBLE)) FROM t GROUP BY 1", NarrowArithmetic),
        (
            "kind, min(fare), max(fare) FILTER (WHERE flag), max(fare) FILTER (WHERE small < -99) FROM t GROUP BY 1",
            NarrowAccumulator,
        ),
    ] {
        let outcome = oracle.check(&format!("SELECT {select}"), &oracle.all_rows(ENCODED)).await;
        assert!(!outcome.has_failed && outcome.paths.contains(path), "{select}: {:?}", outcome.paths);
        assert!(!outcome.paths.contains(ByRow), "{select}: {:?}", outcome.paths);
    }
}

#[tokio::test]
async fn only_rows_that_count_raise_errors() {
    let table = table(ROWS);
    let numbers = arrow::compute::kernels::cmp::eq(&table["kind"], &arrow::array::StringArray::new_scalar("17")).unwrap();
    let mut oracle = Oracle::new(table);
    let all = oracle.all_rows(ENCODED);
    let of_numbers = Reading { masks: vec![numbers.values().clone()], ..all.clone() };
    for (select, reading, fails) in [
        ("sum(CAST(kind AS INT))", &all, true),
        ("sum(CAST(kind AS INT))", &of_numbers, false),
        ("sum(CAST(kind AS INT)) FILTER (WHERE kind = '17')", &all, false),
        ("sum(id / small)", &all, true),
        ("avg(id / small) FILTER (WHERE small <> 0)", &all, false),
        ("sum(CASE WHEN small <> 0 THEN id / small END)", &all, false),
        ("sum(wide * wide)", &all, true),
        ("sum(CAST(price AS DECIMAL(5, 2)))", &all, true),
    ] {
        assert_eq!(oracle.check(&format!("SELECT {select} FROM t"), reading).await.has_failed, fails, "{select}");
    }
}

#[tokio::test]
async fn no_rows_have_states_only_without_keys() {
    let mut oracle = Oracle::new(table(100));
    let none = Reading { masks: vec![BooleanBuffer::new_unset(100)], ..oracle.all_rows(Form::Arrow) };
    let aggregates = "count(*), sum(price), avg(small), avg(fare), min(day), max(word), count(DISTINCT word), stddev(fare)";
    assert_eq!(oracle.check(&format!("SELECT {aggregates} FROM t"), &none).await.states[0].num_rows(), 1);
    assert!(oracle.check(&format!("SELECT word, {aggregates} FROM t GROUP BY word"), &none).await.states.is_empty());
}

#[tokio::test]
async fn states_pin_no_chunk() {
    let mut oracle = Oracle::new(table(ROWS));
    let few = Reading { masks: vec![(0..ROWS).map(|row| row % 2000 == 0).collect()], ..oracle.all_rows(Form::Arrow) };
    let states = oracle.check("SELECT text, max(word) FROM t GROUP BY text", &few).await.states;
    assert!(held_bytes(states[0].columns()) < 2_000, "{}", held_bytes(states[0].columns()));
}

#[tokio::test]
async fn keys_that_hardly_repeat_are_not_grouped() {
    // The last rows repeat the first keys.
    let keys: ArrayRef =
        Arc::new((0..130_000_i64).map(|row| (row % 125_000).wrapping_mul(0x5851_F42D_4C95_7F2D)).collect::<Int64Array>());
    let mut oracle = Oracle::new(RecordBatch::try_from_iter([("k", keys)]).unwrap());
    let outcome = oracle.check("SELECT k, count(*) FROM t GROUP BY k", &oracle.all_rows(Form::Arrow)).await;
    assert!(outcome.paths.contains(Path::Ungrouped));
    assert_eq!(outcome.states[0].num_rows(), 130_000);
}

#[tokio::test]
async fn runs_of_equal_keys_are_aggregated_as_a_whole() {
    let mut oracle = Oracle::new(table(ROWS));
    // Three key patterns: ascending, a sawtooth that restarts, and runs that are interrupted by single rows.
    for keys in ["id / 200", "saw / 10, id / 900", "CASE WHEN id % 997 = 0 THEN NULL ELSE saw / 20 END"] {
        let aggregates = "count(small), sum(price), min(small), max(price) FILTER (WHERE flag), count(DISTINCT word)";
        let sql = format!("SELECT {keys}, {aggregates} FROM t GROUP BY {keys}");
        assert!(oracle.check(&sql, &oracle.all_rows(ENCODED)).await.paths.contains(Path::Runs), "{sql}");
    }
}

#[tokio::test]
async fn counts_of_many_groups_outgrow_a_byte() {
    let mut oracle = Oracle::new(table(ROWS));
    let key = "CASE WHEN tiny < 100 THEN -1 ELSE id END";
    let sql = format!("SELECT {key}, count(*), count(small), avg(price), avg(fare), sum(small) FROM t GROUP BY 1");
    assert!(!oracle.check(&sql, &oracle.all_rows(ENCODED)).await.has_failed);
}

#[tokio::test]
async fn keys_that_repeat_only_within_dictionaries_are_grouped_by_their_codes() {
    // Each encoded row range has 10,000 keys, and each key occurs four times. The last range repeats the keys of the first.
    let key = |row: i64| (row / 4 % 120_000).wrapping_mul(0x5851_F42D_4C95_7F2D);
    let keys: ArrayRef = Arc::new((0..520_000).map(key).collect::<Int64Array>());
    let keys = arrow::compute::cast(&keys, &arrow::datatypes::DataType::Utf8).unwrap();
    let mut oracle = Oracle::new(RecordBatch::try_from_iter([("k", keys)]).unwrap());
    let outcome = oracle.check("SELECT k, count(*) FROM t GROUP BY k", &oracle.all_rows(Form::Encoded(40_000))).await;
    assert_eq!(outcome.states[0].num_rows(), 130_000);
}
