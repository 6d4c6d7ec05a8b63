//! Malicious files, filters and tickets: each gives a typed error, and the server keeps serving.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use bytes::Bytes;
use flightcache::ErrorKind;
use parquet::file::metadata::{ParquetMetaDataReader, ParquetMetaDataWriter, RowGroupMetaDataBuilder};

use crate::support::{Cache, file, to_parquet};

const URL: &str = "s3://lake/t.parquet";

/// Returns a Parquet file of one row group, whose entry in the footer is rewritten by `forge`.
fn forged(forge: impl FnOnce(RowGroupMetaDataBuilder) -> RowGroupMetaDataBuilder) -> Bytes {
    let bytes = file(0, 100, 100, 1);
    let mut metadata = ParquetMetaDataReader::new().parse_and_finish(&bytes).unwrap().into_builder();
    let group = forge(metadata.take_row_groups().remove(0).into_builder()).build().unwrap();
    let metadata = metadata.add_row_group(group).build();
    let footer_bytes = u32::from_le_bytes(bytes[bytes.len() - 8..bytes.len() - 4].try_into().unwrap()) as usize;
    let mut forged = bytes[..bytes.len() - 8 - footer_bytes].to_vec();
    ParquetMetaDataWriter::new(&mut forged, &metadata).finish().unwrap();
    forged.into()
}

async fn is_refused(bytes: Bytes) {
    let cache = Cache::serving(bytes).await;
    for columns in [vec![], vec!["c0"]] {
        let error = async { cache.client.scan(URL).columns(columns).send().await?.collect().await }.await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Corrupt, "{error}");
        assert!(error.message.contains(URL), "{error}");
    }
    cache.store.put("u.parquet", file(0, 100, 100, 1)).await;
    assert_eq!(cache.values("s3://lake/u.parquet", "c0").await.unwrap().len(), 100);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_footer_of_two_thousand_million_row_groups() {
    // Thrift field 4, the row groups, is a list of structs that claims to have 2^31 - 1 elements.
    let footer =
        [0x15, 0x02, 0x19, 0x1c, 0x48, 0x01, b'r', 0x15, 0x00, 0x00, 0x16, 0x00, 0x19, 0xfc, 0xff, 0xff, 0xff, 0xff, 0x07, 0x00];
    let len = u32::try_from(footer.len()).unwrap().to_le_bytes();
    is_refused([b"PAR1".as_slice(), &footer, &len, b"PAR1"].concat().into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_rows_than_values() {
    is_refused(forged(|group| group.set_num_rows(i64::from(u32::MAX)))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dictionary_before_the_file() {
    let bytes = forged(|mut group| {
        let column = group.take_columns().remove(0).into_builder().set_dictionary_page_offset(Some(-5));
        group.add_column_metadata(column.build().unwrap())
    });
    is_refused(bytes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_object() {
    is_refused(Bytes::new()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_messages_still_arrive_with_their_kind() {
    let cache = Cache::serving(file(0, 10, 10, 2_000)).await;
    let refused = |filter: String| {
        let scan = cache.client.scan(URL).filter(filter);
        async move { scan.send().await.map(|_| ()).unwrap_err().kind }
    };
    assert_eq!(refused("nosuch = 1".into()).await, ErrorKind::NotFound);
    assert_eq!(refused(format!("c0 = '{}' AND", "é".repeat(100_000))).await, ErrorKind::InvalidRequest);
    assert_eq!(refused(vec!["c0 = 1"; 20_000].join(" OR ")).await, ErrorKind::InvalidRequest);
    let glob = format!("s3://lake/{}", "?".repeat(500_000));
    assert_eq!(cache.client.info(&glob).await.unwrap_err().kind, ErrorKind::InvalidRequest);
    let glob = format!("s3://lake/{}", "{a,b}".repeat(700));
    assert!(matches!(cache.client.info(&glob).await.unwrap_err().kind, ErrorKind::InvalidRequest | ErrorKind::NotFound));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_row_a_hundred_thousand_times() {
    let text: StringArray = (0..100).map(|i| Some(format!("{i:03000}"))).collect();
    let batch = RecordBatch::try_from_iter([("s", Arc::new(text) as _)]).unwrap();
    let cache = Cache::serving(to_parquet(&batch, 100)).await;
    let mut stream = cache.client.scan(URL).rows(std::iter::repeat_n(5, 100_000)).send().await.unwrap();
    let (mut rows, mut largest) = (0, 0);
    while let Some(batch) = futures::TryStreamExt::try_next(&mut stream).await.unwrap() {
        rows += batch.num_rows();
        largest = largest.max(batch.num_rows());
    }
    assert_eq!(rows, 100_000);
    assert!(largest <= (8 << 20) / 3_000, "300 MB in one batch of {largest} rows");
    let few = cache.client.scan(URL).rows([7, 7, 3]).limit(2).filter("s LIKE '%7'").send().await.unwrap();
    assert_eq!(few.collect().await.unwrap().iter().map(RecordBatch::num_rows).sum::<usize>(), 2);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_that_no_message_holds_is_one_failure() {
    let values: ArrayRef = Arc::new(Int64Array::from_iter_values(0..10));
    let batch = RecordBatch::try_from_iter([("c".repeat(3 << 20), values)]).unwrap();
    let cache = Cache::serving(to_parquet(&batch, 10)).await;
    let error = cache.do_get(format!(r#"{{"url": "{URL}"}}"#)).await.unwrap_err().to_string();
    assert!(error.contains("does not fit a message"), "{error}");
    let metrics = cache.server.engine().metrics();
    let count = |status: &str| metrics.requests.with_label_values(&["do_get", status]).get();
    assert_eq!((count("resource_exhausted"), count("cancelled"), metrics.active_scans.get()), (1, 0, 0));
    cache.stop().await;
}
