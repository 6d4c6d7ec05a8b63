use std::sync::Arc;

use arrow::array::{ArrayRef, DictionaryArray, Int32Array, Int64Array, ListArray, StringArray, StringViewArray};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::Field;
use arrow_flight::FlightData;
use arrow_flight::decode::FlightRecordBatchStream;
use flightcache_proto::write::COMMIT_METADATA;
use futures::{TryStreamExt as _, stream};

use super::messages::{MAX_SLICE_BYTES, encode};
use super::*;

const ROWS: usize = 12_000;
const TEXT_BYTES: usize = 1000;

fn batch(column: ArrayRef) -> RecordBatch {
    RecordBatch::try_from_iter([("a", column)]).unwrap()
}

async fn messages(schema: SchemaRef, batch: RecordBatch) -> Result<Vec<FlightData>> {
    encode(&PutRequest::new("scratch://t"), schema, stream::iter([Ok(batch)]).boxed())?.try_collect().await
}

fn lists(values: &ArrayRef) -> ArrayRef {
    let item = Arc::new(Field::new_list_field(values.data_type().clone(), true));
    Arc::new(ListArray::new(item, OffsetBuffer::from_lengths(vec![1; values.len()]), Arc::clone(values), None))
}

#[tokio::test]
async fn messages_are_bounded_and_hold_only_their_rows() {
    let texts = || (0..ROWS).map(|row| format!("{row:0TEXT_BYTES$}"));
    let plain: ArrayRef = Arc::new(StringArray::from_iter_values(texts()));
    let views: ArrayRef = Arc::new(StringViewArray::from_iter_values(texts()));
    let keys: Int32Array = (0..ROWS as i32).rev().map(|key| (key % 100 != 0).then_some(key)).collect();
    let dictionary = |values: &ArrayRef| Arc::new(DictionaryArray::new(keys.clone(), Arc::clone(values))) as ArrayRef;
    let skewed = (0..ROWS).map(|row| "x".repeat(if row < 10 { 600_000 } else { 0 }));
    let skewed: ArrayRef = Arc::new(StringArray::from_iter_values(skewed));
    for column in [dictionary(&plain), dictionary(&views), lists(&dictionary(&plain)), lists(&views), plain, views, skewed] {
        let sent = batch(column).slice(3, ROWS / 2);
        let mut messages = messages(sent.schema(), sent.clone()).await.unwrap();
        assert_eq!(messages.pop().unwrap().app_metadata, COMMIT_METADATA);
        let sizes: Vec<usize> = messages.iter().map(|message| message.data_body.len()).collect();
        assert!(sizes.iter().all(|size| *size < MAX_SLICE_BYTES + 4096), "{}: {sizes:?}", sent.schema());
        assert!(sizes.iter().sum::<usize>() < sent.num_rows() * TEXT_BYTES * 11 / 10, "{}: {sizes:?}", sent.schema());
        let mut received = FlightRecordBatchStream::new_from_flight_data(stream::iter(messages).map(Ok));
        let mut rows = 0;
        while let Some(batch) = received.try_next().await.unwrap() {
            assert!(batch == sent.slice(rows, batch.num_rows()), "{}: from row {rows}", sent.schema());
            rows += batch.num_rows();
        }
        assert_eq!(rows, sent.num_rows());
    }
}

#[tokio::test]
async fn a_batch_of_other_types_is_refused() {
    let schema = batch(Arc::new(Int32Array::from(vec![1]))).schema();
    let error = messages(schema, batch(Arc::new(Int64Array::from(vec![1])))).await.unwrap_err();
    assert!(error.message.contains("\"a\" of type Int64"), "{error}");
}
