//! Tests scans of table snapshots that have deleted rows.

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use flightcache_object::Freshness;
use flightcache_proto::ScanRequest;
use flightcache_table::{DataFile, DeletedRows, DeletedRowsSource, Snapshot};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use parquet::file::properties::WriterProperties;

use super::outage_tests::{Lake, parquet_file};
use super::*;
use crate::describe::{Files, FooterReads};
use crate::scan::{AnswerPart, ReadAt, ResponsePart};

const URL: &str = "s3://lake/t.parquet";
const GROUP_ROWS: i64 = 40_000;
const ROWS: i64 = 3 * GROUP_ROWS;

/// Returns whether a row is deleted. The first two rows, every seventh row, and the whole second row group are.
fn is_deleted(row: i64) -> bool {
    row < 2 || row % 7 == 0 || (GROUP_ROWS..2 * GROUP_ROWS).contains(&row)
}

struct Deletes;

impl DeletedRowsSource for Deletes {
    fn load(&self, rows: u64) -> BoxFuture<'_, Result<Arc<DeletedRows>>> {
        async move { Ok(Arc::new(DeletedRows::at((0..rows).filter(|&row| is_deleted(row as i64)), rows))) }.boxed()
    }
}

/// An engine over one object, whose column `id` has each row's position.
async fn engine() -> (Arc<Engine>, RecordBatch) {
    let rows = RecordBatch::try_from_iter([("id", Arc::new((0..ROWS).collect::<Int64Array>()) as ArrayRef)]).unwrap();
    let properties = WriterProperties::builder().set_max_row_group_row_count(Some(GROUP_ROWS as usize)).build();
    let lake = Lake::empty(Freshness::Immutable).await;
    lake.put("t.parquet", parquet_file(&rows, Some(properties))).await;
    (lake.engine, rows)
}

fn file(engine: &Engine, url: &str) -> DataFile {
    DataFile::new(engine.sources().object(url, &Caller::everybody()).unwrap())
}

async fn plan(engine: &Engine, snapshot: Snapshot, request: ScanRequest) -> Arc<ScanPlan> {
    let meter = &Arc::default();
    let files = Files::read(snapshot, None, None, false, &FooterReads::new(&engine.opener, meter)).await.unwrap();
    engine.planner().cached(files, &Ticket::Scan(request), Purpose::Read, 0, meter).await.unwrap()
}

/// Returns the ids of a plan's rows, read as a client that accepts chunks.
async fn ids(engine: &Engine, plan: Arc<ScanPlan>) -> Vec<i64> {
    let ticket = Ticket::Scan(plan.request.clone());
    let parts = engine.scanner().respond(plan, (&ticket, None), &Caller::everybody(), Arc::default(), u64::MAX, ReadAt::Here);
    let parts: Vec<_> = parts.unwrap().try_collect().await.unwrap();
    let of_part = |part| match part {
        ResponsePart::Answer(AnswerPart::Batch(batch)) => batch.rows.column(0).as_primitive::<Int64Type>().values().to_vec(),
        _ => panic!("chunks would bring the deleted rows along"),
    };
    parts.into_iter().flat_map(of_part).collect()
}

#[tokio::test]
async fn deleted_rows_are_in_no_answer_count_limit_or_row_number() {
    let (engine, rows) = engine().await;
    let snapshot = |id: u64, has_deletes: bool| {
        let schema = rows.schema();
        Snapshot::new(
            id,
            vec![DataFile { deleted: has_deletes.then(|| Arc::new(Deletes) as _), ..file(&engine, URL) }],
            move || schema,
        )
    };
    let all = ScanRequest::new(URL);
    assert_eq!(plan(&engine, snapshot(1, false), all.clone()).await.exact_rows(), Some(ROWS as u64));
    let live: Vec<i64> = (0..ROWS).filter(|&row| !is_deleted(row)).collect();
    let last = live.len() as u64 - 1;
    for (request, expected) in [
        // The same request was already planned for this file without deleted rows. Now rows are deleted, so that cached plan
        // must not be reused.
        (all.clone(), live.clone()),
        (ScanRequest { limit: Some(3), ..all.clone() }, vec![2, 3, 4]),
        (ScanRequest { limit: Some(GROUP_ROWS as u64), ..all.clone() }, live[..GROUP_ROWS as usize].to_vec()),
        (ScanRequest { filter: Some("id < 9".into()), ..all.clone() }, vec![2, 3, 4, 5, 6, 8]),
        (ScanRequest { rows: Some(vec![last, 0, 5, 0]), ..all.clone() }, vec![ROWS - 1, 2, 8, 2]),
    ] {
        let plan = plan(&engine, snapshot(2, true), request.clone()).await;
        assert_eq!(plan.exact_rows(), request.filter.is_none().then_some(expected.len() as u64), "{request:?}");
        assert!(ids(&engine, plan).await == expected, "{request:?}");
    }
}
