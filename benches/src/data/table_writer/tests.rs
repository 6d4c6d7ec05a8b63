//! Checks the commits against known values.

use arrow::array::{ArrayRef, Date32Array, Decimal128Array, Int16Array, Int64Array, RecordBatch, StringArray};
use object_store::memory::InMemory;
use serde_json::{Value, json};

use super::*;
use crate::data::write_parquet;

/// The date 2025-01-01, in days since the Unix epoch.
const DAY: i32 = 20_089;

/// Writes a Parquet file with two rows in each row group.
fn parquet(columns: Vec<(&str, ArrayRef)>) -> Bytes {
    write_parquet(Vec::new(), 2, std::iter::once(RecordBatch::try_from_iter(columns))).unwrap().into()
}

fn sales() -> Bytes {
    parquet(vec![
        ("id", Arc::new(Int64Array::from(vec![5, 9, -3]))),
        ("day", Arc::new(Date32Array::from(vec![DAY; 3]))),
        ("net", Arc::new(Decimal128Array::from(vec![-5, 0, 12_850]).with_precision_and_scale(15, 2).unwrap())),
        ("note", Arc::new(StringArray::from(vec![Some("a\"b"), None, Some("z")]))),
    ])
}

#[tokio::test]
async fn a_delta_commit_has_statistics_and_a_deletion_vector() {
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let mut writer = TableWriter::new(Arc::clone(&store), "sales");
    let file = writer.put_file("data/0.parquet", sales()).await.unwrap();
    writer.append(std::slice::from_ref(&file)).await.unwrap();
    writer.delete(&[(file, RoaringTreemap::from_iter([0_u64, 2]))]).await.unwrap();
    let commit = store.get(&Path::from("sales/_delta_log/00000000000000000001.json")).await.unwrap().bytes().await.unwrap();
    let actions: Vec<Value> =
        serde_json::Deserializer::from_slice(&commit).into_iter().collect::<serde_json::Result<_>>().unwrap();
    assert_eq!(actions[1]["remove"]["path"], "data/0.parquet");
    let add = &actions[2]["add"];
    assert_eq!(add["deletionVector"]["cardinality"], 2);
    let expected = json!({
        "numRecords": 3,
        "minValues": {"id": -3, "day": "2025-01-01", "net": -0.05, "note": "a\"b"},
        "maxValues": {"id": 9, "day": "2025-01-01", "net": 128.5, "note": "z"},
        "nullCount": {"id": 0, "day": 0, "net": 0, "note": 1},
        "tightBounds": false,
    });
    assert_eq!(serde_json::from_str::<Value>(add["stats"].as_str().unwrap()).unwrap(), expected);
}

#[tokio::test]
async fn files_that_do_not_fit_the_table_are_refused() {
    let mut writer = TableWriter::new(Arc::new(InMemory::new()), "sales");
    writer.put_file("0.parquet", sales()).await.unwrap();
    for (file, fault) in [
        (parquet(vec![("day", Arc::new(Date32Array::from(vec![DAY])))]), "columns differ"),
        (parquet(vec![("age", Arc::new(Int16Array::from(vec![1])))]), "Int16 (age)"),
    ] {
        let error = writer.put_file("1.parquet", file).await.unwrap_err().to_string();
        assert!(error.starts_with("sales/1.parquet: ") && error.contains(fault), "{error}");
    }
}
