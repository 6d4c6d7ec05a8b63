//! Tests of the query suites, of the comparison of results, and of a whole run over generated tables.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, Decimal128Array, Float64Array, Int64Array, RecordBatch, StringArray};
use bytesize::ByteSize;
use object_store::ObjectStoreExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use parquet::arrow::ArrowWriter;

use super::answer::QueryAnswer;
use super::suite::Query;
use super::*;
use crate::report::SqlQuery;

fn answer(names: &[&str], numbers: &[f64]) -> QueryAnswer {
    let names: ArrayRef = Arc::new(StringArray::from(names.to_vec()));
    let numbers: ArrayRef = Arc::new(Float64Array::from(numbers.to_vec()));
    let batch = RecordBatch::try_from_iter([("name", names), ("number", numbers)]).unwrap();
    QueryAnswer::new(&batch.schema(), &[batch]).unwrap()
}

#[test]
fn suites_are_whole() {
    for (suite, count, name) in [(Suite::Tpch, 22, "TPC-H"), (Suite::Clickbench, 43, "Flightcache's own queries")] {
        let all = suite.queries(None, &[]).unwrap();
        assert_eq!(all.queries.len(), count);
        assert!(all.name.contains(name), "{}", all.name);
        let some = suite.queries(None, &[count, 2]).unwrap().queries;
        assert_eq!(some.iter().map(|query| query.number).collect::<Vec<_>>(), [2, count]);
        assert!(suite.queries(None, &[count + 1]).unwrap_err().contains("1 to"));
    }
}

fn statements_of_file(bytes: impl AsRef<[u8]>) -> Result<Vec<String>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let set = Suite::Clickbench.queries(Some(file.path()), &[])?;
    assert_eq!(set.name, format!("Query file {}", file.path().display()));
    Ok(set.queries.into_iter().map(|query| query.sql).collect())
}

#[test]
fn a_query_file_is_read_as_editors_save_it() {
    for text in [
        "SELECT 1;\nSELECT 2;\n",
        "SELECT 1; SELECT 2",
        "-- one\rSELECT 1;\rSELECT 2;\r",
        "\u{feff}SELECT 1;\r\n\r\nSELECT 2;\r\n",
        "-- it's; first\nSELECT 1; -- one\n\n;\n/* two;\n */ SELECT/**/2 -- the end",
    ] {
        assert_eq!(statements_of_file(text).unwrap(), ["SELECT 1", "SELECT 2"], "{text:?}");
    }
    assert_eq!(statements_of_file("SELECT a\r\nFROM t\r\nLIMIT 1;").unwrap(), ["SELECT a\nFROM t\nLIMIT 1"]);
    let quoted = r#"SELECT 'a;--b''/*\1', "c;""é" - 1 / 2 FROM t"#;
    assert_eq!(statements_of_file(format!("{quoted};\n")).unwrap(), [quoted]);
}

#[test]
fn a_bad_query_file_is_named_with_its_fault() {
    for (bytes, fault) in [
        (&b""[..], "holds no statement"),
        (b"\xef\xbb\xbf-- nothing\r\n;\r\n", "holds no statement"),
        (b"SELECT 1;\nSELECT 'a;\n", "line 2: a quote is not closed"),
        (b"SELECT 1;\n\n/*/ SELECT 2;", "line 3: a comment is not closed"),
        (b"SELECT 1;\n-- two\nSELECT a FROM t\nSELECT b FROM t\n", "starts on line 3 is not valid"),
        (b"SELECT \xe9", "UTF-8"),
    ] {
        let error = statements_of_file(bytes).unwrap_err();
        assert!(error.starts_with("--query-file /") && error.contains(fault), "{error}");
    }
    let directory = tempfile::tempdir().unwrap();
    let error = Suite::Clickbench.queries(Some(&directory.path().join("none.sql")), &[]).unwrap_err();
    assert!(error.contains("none.sql: No such file"), "{error}");
}

#[test]
fn the_last_limit_is_the_querys_own() {
    let unlimited = |sql: &str| Query { number: 1, sql: sql.to_owned(), duckdb_sql: None, kind: None }.unlimited();
    assert_eq!(unlimited("select a from t order by a\nlimit 10"), Some("select a from t order by a".to_owned()));
    assert_eq!(unlimited("SELECT a FROM t LIMIT 10 OFFSET 5"), Some("SELECT a FROM t".to_owned()));
    assert_eq!(unlimited("select * from (select a from t limit 10)"), None);
    assert_eq!(unlimited("select a from t Limit\n10"), Some("select a from t".to_owned()));
    assert_eq!(unlimited("select rate_limit from t"), None);
    assert_eq!(unlimited("select a from t where b = 'no limit here'"), None);
    assert_eq!(unlimited("select 1"), None);
}

#[test]
fn answers_differ_by_rows_and_by_the_order_they_are_sorted_in() {
    let expected = answer(&["a", "b", "b"], &[1.0, 2.0, 2.0]);
    assert_eq!(answer(&["b", "a", "b"], &[2.0, 1.0 + 1e-13, 2.0]).check(&expected, None, &[]), Ok(()));
    for (names, numbers) in [(["a", "a", "b"], [1.0, 1.0, 2.0]), (["a", "b", "b"], [1.0, 2.0, 2.001])] {
        assert!(answer(&names, &numbers).check(&expected, None, &[]).unwrap_err().contains("not the reference's"));
    }
    assert_eq!(answer(&["a"], &[1.0]).check(&expected, None, &[]), Err("1 rows instead of 3".to_owned()));
    // A limit may pick any rows of the full result, but no other rows.
    let [one, other] = [answer(&["a", "b"], &[1.0, 2.0]), answer(&["b", "b"], &[2.0, 2.0])];
    assert_eq!(one.check(&other, Some(&expected), &[]), Ok(()));
    assert!(answer(&["a", "a"], &[1.0, 1.0]).check(&other, Some(&expected), &[]).is_err());
    // Tied rows may come in any order.
    let [tied, swapped, misplaced] =
        [([1.0, 2.0, 2.0], ["a", "b", "c"]), ([1.0, 2.0, 2.0], ["a", "c", "b"]), ([2.0, 2.0, 1.0], ["b", "c", "a"])]
            .map(|(numbers, names)| answer(&names, &numbers));
    assert_eq!(swapped.check(&tied, None, &[1]), Ok(()));
    assert!(swapped.check(&tied, None, &[1, 0]).unwrap_err().contains("row 1 is sorted by"));
    assert!(misplaced.check(&tied, None, &[1]).unwrap_err().contains("row 0 is sorted by"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_side_answers_and_leaves_its_figures() {
    let directory = tempfile::tempdir().unwrap();
    let store = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
    let users: ArrayRef = Arc::new(Int64Array::from_iter_values((0..1_000).map(|at| at % 90)));
    let urls: ArrayRef = Arc::new(StringArray::from_iter_values(
        (0..1_000).map(|at| format!("http://{}/{at}", ["shop.example", "news.example"][at % 2])),
    ));
    let batch = RecordBatch::try_from_iter([("UserID", users), ("URL", urls)]).unwrap();
    let mut file = Vec::new();
    let mut writer = ArrowWriter::try_new(&mut file, batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
    store.put(&Path::from("hits.parquet"), file.into()).await.unwrap();

    let query_file = directory.path().join("queries.sql");
    let statements = [
        r#"select "UserID" % 7 as bucket, max("URL") as page from hits group by bucket order by bucket"#,
        "select column_of_no_table from hits",
        r#"select "URL" from hits where "UserID" between 3 and 5 limit 4"#,
        r#"select sum("UserID") as total from hits where "URL" like 'http://shop.%'"#,
    ];
    std::fs::write(&query_file, statements.join(";\n")).unwrap();

    let json = directory.path().join("report.json");
    let data = directory.path().to_str().unwrap().to_owned();
    let options = Options {
        connections: None,
        local: Some(data.clone()),
        data,
        suite: Suite::Clickbench,
        query_file: Some(query_file.clone()),
        queries: vec![1, 3, 4],
        kinds: Vec::new(),
        seed: None,
        // The Python query path is omitted: it needs the Python package, and is tested there.
        doors: vec![QueryPath::Plain, QueryPath::Provider, QueryPath::Rule, QueryPath::FlightSql, QueryPath::Duckdb],
        reference: QueryPath::Plain,
        programs: ProgramOptions::default(),
        reuse: Reuse::Off,
        nodes: Vec::new(),
        estimate_cores: None,
        peers: PeerOptions {
            python: Some(directory.path().join("no-python")),
            httpfs_python: None,
            timeout: Duration::from_mins(1),
        },
        servers: 2,
        capacity: ByteSize::mib(64),
        disk: Some(directory.path().to_owned()),
        disk_capacity: Some(ByteSize::mib(256)),
        sql_memory: Some(ByteSize::mib(128)),
        sql_one_node: Some(ByteSize::b(1)),
        kill: true,
        freshness: Freshness::Immutable,
        rounds: 1,
        distance: Distance { latency: Duration::ZERO, bandwidth: ByteSize(0) },
        output: Output { json: Some(json.clone()), html: Some(directory.path().join("report.html")) },
    };
    run(options).await.unwrap();
    let report: crate::report::Report = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    assert!(report.notes.iter().any(|note| note.starts_with("DuckDB over S3 is left out")), "{:?}", report.notes);
    let [sql] = &report.sql[..] else { panic!("{report:?}") };
    assert_eq!(sql.queries, [1, 3, 4]);
    assert_eq!(sql.suite, format!("Query file {}", query_file.display()));
    let provider = sql.sides.iter().find(|side| side.name == "provider").unwrap();
    assert!(provider.queries.iter().all(|query| query.warm_ms > 0.0 && query.cold_ms > 0.0));
    assert!(provider.total().cold_store_requests > 0 && provider.total().last_store_requests == 0);
}

#[test]
fn another_engines_quotients_match_to_the_last_expected_digit() {
    let of = |name: &str, numbers: ArrayRef| {
        let batch = RecordBatch::try_from_iter([(name, numbers)]).unwrap();
        QueryAnswer::new(&batch.schema(), &[batch]).unwrap()
    };
    let decimal = |unscaled: i128| Arc::new(Decimal128Array::from(vec![unscaled]).with_precision_and_scale(15, 4).unwrap());
    let expected = of("avg(t.a)", decimal(6_666));
    let check = |numbers: ArrayRef| of("avg(a)", numbers).aligned_with(&expected).check(&expected, None, &[]);
    assert_eq!(check(Arc::new(Float64Array::from(vec![2.0 / 3.0]))), Ok(()));
    assert!(check(Arc::new(Float64Array::from(vec![0.6668]))).is_err());
    assert!(check(decimal(6_667)).is_err());
    // The comparison must also work in reverse, with a float as the expected value and a decimal as the result.
    let expected = of("avg(a)", Arc::new(Float64Array::from(vec![2.0 / 3.0])));
    let check = |numbers: ArrayRef| of("avg(t.a)", numbers).aligned_with(&expected).check(&expected, None, &[]);
    assert_eq!(check(decimal(6_666)), Ok(()));
    assert!(check(decimal(6_665)).is_err());
    assert!(check(Arc::new(Int64Array::from(vec![1]))).is_err());
}

#[test]
fn ratios_are_of_the_queries_that_both_sides_ran() {
    let ran = |warm_ms| SqlQuery { warm_ms, ..SqlQuery::default() };
    let failed = |failure: &str| SqlQuery { failure: Some(failure.to_owned()), ..SqlQuery::default() };
    let ours = SqlSide { name: "ours".to_owned(), queries: vec![ran(500.0), ran(7e3), ran(9e3)] };
    let queries =
        vec![ran(2e3), failed(&crate::harness::peer::timed_out(Duration::from_secs(9))), failed("no such function\nat line 1")];
    let peer = SqlSide { name: "peer".to_owned(), queries };
    let sql = Sql { suite: String::new(), queries: vec![4, 5, 6], sides: vec![ours.clone(), peer.clone()] };
    let table = show::ratios(&sql, &ours, &[&peer]);
    let ratios: Vec<String> = table.column_cells_iter(2).flatten().map(comfy_table::Cell::content).collect();
    assert_eq!(ratios, ["0.25", "timed out", "failed", "0.25"]);
    assert!(show::headline(&ours, &peer).contains("0.25 of the time of peer: 0.50 s against 2.00 s, over the 1 queries"));
    assert_eq!(show::failures(&sql), ["Query 5, peer: timed out after 9s", "Query 6, peer: no such function"]);
}

#[test]
fn server_programs_compute_and_are_held_against_the_peers() {
    assert_eq!(parse(&["--data", "none"]).unwrap().doors, [QueryPath::Plain, QueryPath::Provider]);
    let options = parse(&["--data", "none", "--server-program", "old=flightcache"]).unwrap();
    assert_eq!((options.reuse, options.sql_memory), (Reuse::Off, None));
    assert!(options.doors.len() == 4 && options.doors.iter().all(|door| door.peer().is_some()));
    for (arguments, fault) in [(["--reference", "provider"], "--reference is plain"), (["--servers", "2"], "runs alone")] {
        let options = parse(&[&["--data", "none", "--server-program", "flightcache"][..], &arguments].concat()).unwrap();
        assert!(check(&options).unwrap_err().contains(fault));
    }
}

pub(super) fn parse(arguments: &[&str]) -> Result<Options, clap::Error> {
    crate::commands::parse_options(&[&["--latency", "0s"], arguments].concat())
}
