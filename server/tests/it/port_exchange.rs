//! Tests of `DoExchange` with scan parameters other than a column list, and with objects that differ in schema or metadata.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StructArray};
use arrow::datatypes::{DataType, Field, Fields, Schema};
use bytes::Bytes;
use flightcache::{ErrorKind, ScanRequest};
use flightcache_proto::aggregation::{self, Aggregation};
use flightcache_proto::predicate::{self, Binary, Expression, Kind, Operator, Predicate};

use crate::support::{Cache, file, to_parquet, values};

const URL: &str = "s3://lake/t.parquet";

fn column(name: &str) -> Expression {
    Expression::new(Kind::Column(name.into()))
}

#[tokio::test(flavor = "multi_thread")]
async fn row_reads_obey_their_templates_expressions() {
    let cache = Cache::serving(file(0, 1_000, 100, 2)).await;
    let exchange = cache.client.exchange().await.unwrap();
    let less = Binary { operator: Operator::Lt.into(), left: Some(Box::new(column("c0"))), right: Some(Box::new(column("c1"))) };
    let predicate = Predicate {
        version: predicate::VERSION,
        expression: Some(Expression::new(Kind::Binary(Box::new(less)))),
        ..Predicate::default()
    };
    let scan = ScanRequest { predicate: Some(predicate.to_bytes()), ..ScanRequest::new(URL) };
    let rows: Vec<u64> = (0..200).map(|row| row * 7 % 1_000).collect();
    let expected = exchange.scan(ScanRequest { rows: Some(rows.clone()), ..scan.clone() }).await.unwrap();
    let expected = values(&expected.batches);
    assert!((1..200).contains(&expected.len()), "{} rows", expected.len());
    let template = exchange.template(scan).unwrap();
    assert_eq!(values(&[exchange.rows(&template, rows).await.unwrap()]), expected);

    // A request with both row numbers and an aggregation is refused, as it is for scans.
    let aggregation = Aggregation { version: aggregation::VERSION, ..Aggregation::default() }.to_bytes();
    let states = exchange.template(ScanRequest { aggregation: Some(aggregation), ..ScanRequest::new(URL) }).unwrap();
    let refused = exchange.rows(&states, vec![1]).await;
    assert!(refused.as_ref().is_err_and(|error| error.kind != ErrorKind::Internal), "{refused:?}");
    drop((exchange, template, states));
    cache.stop().await;
}

/// Returns a file of one row whose schema has metadata, unique to `number`, at every level.
fn tagged(number: i64) -> Bytes {
    let tag = || [("written".to_owned(), format!("at {number}"))].into();
    let inner: Fields = vec![Field::new("x", DataType::Int64, false).with_metadata(tag())].into();
    let fields = vec![
        Field::new("id", DataType::Int64, false).with_metadata(tag()),
        Field::new("s", DataType::Struct(inner.clone()), false).with_metadata(tag()),
    ];
    let ids: ArrayRef = Arc::new(Int64Array::from(vec![number]));
    let columns = vec![Arc::clone(&ids), Arc::new(StructArray::new(inner, vec![ids], None)) as ArrayRef];
    let batch = RecordBatch::try_new(Arc::new(Schema::new_with_metadata(fields, tag())), columns).unwrap();
    to_parquet(&batch, 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_goes_over_any_number_of_files_that_differ_in_metadata() {
    let cache = Cache::start().await;
    let exchange = cache.client.exchange().await.unwrap();
    let reads = async {
        // Use more schemas than the 1,024 that a stream can remember.
        for number in 0..1_050 {
            let key = format!("{number}.parquet");
            cache.store.put(&key, tagged(number)).await;
            let scan = ScanRequest::new(format!("s3://lake/{key}"));
            let rows = if number % 2 == 0 {
                exchange.rows(&exchange.template(scan).unwrap(), vec![0]).await.unwrap()
            } else {
                exchange.scan(scan).await.unwrap().batches.remove(0)
            };
            assert_eq!(values(std::slice::from_ref(&rows)), [number]);
            let inner = rows.column(1).as_any().downcast_ref::<StructArray>().unwrap().column(0);
            assert_eq!(inner, rows.column(0));
        }
    };
    tokio::time::timeout(Duration::from_mins(2), reads).await.expect("the stream stands still");
    drop(exchange);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_goes_on_when_it_has_had_all_numbers_of_schemas() {
    let cache = Cache::start().await;
    let exchange = cache.client.exchange().await.unwrap();
    let requests = async {
        for number in 0..1_050 {
            let batch =
                RecordBatch::try_from_iter([(format!("c{number}"), Arc::new(Int64Array::from(vec![number; 2])) as ArrayRef)]);
            let key = format!("{number}.parquet");
            cache.store.put(&key, to_parquet(&batch.unwrap(), 2)).await;
            let scan = ScanRequest::new(format!("s3://lake/{key}"));
            let template = exchange.template(scan.clone()).unwrap();
            let empty = ScanRequest { limit: Some(0), ..scan.clone() };
            let (read, scanned, nothing) =
                tokio::join!(exchange.rows(&template, vec![1]), exchange.scan(scan), exchange.scan(empty));
            assert_eq!(values(&[read.unwrap()]), [number]);
            assert_eq!(values(&scanned.unwrap().batches), [number; 2]);
            assert_eq!(nothing.unwrap().schema.field(0).name(), &format!("c{number}"));
        }
    };
    tokio::time::timeout(Duration::from_mins(2), requests).await.expect("the stream stands still");
    // The schema number of file 3 has been reused for another schema by now. File 1,000 still has its schema number.
    for number in [3, 1_000] {
        let answer = exchange.scan(ScanRequest::new(format!("s3://lake/{number}.parquet"))).await.unwrap();
        assert_eq!(answer.batches[0].schema().field(0).name(), &format!("c{number}"));
        assert_eq!(values(&answer.batches), [number; 2]);
    }
    drop(exchange);
    cache.stop().await;
}
