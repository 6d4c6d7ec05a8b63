use arrow::array::{Array as _, ArrayRef, AsArray as _, Int32Array, Int64Array, RecordBatch, TimestampNanosecondArray};
use arrow::datatypes::{DataType, Fields, Schema, TimeUnit};
use flightcache_base::caller::Caller;
use flightcache_object::{Freshness, SourceRegistry};
use object_store::memory::InMemory;
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::*;
use crate::schema::by_name;
use crate::snapshot::PartitionValues;

fn field(name: &str, data_type: &str) -> Field {
    Field::new(name, data_type.parse().unwrap(), true)
}

fn with_id(field: Field, id: u32) -> Field {
    field.with_metadata([(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string())].into())
}

fn file(key: &str) -> DataFile {
    let sources = SourceRegistry::default().with_store("s3://lake/", Arc::new(InMemory::new()), Freshness::Immutable).unwrap();
    DataFile::new(sources.object(&format!("s3://lake/{key}"), &Caller::everybody()).unwrap())
}

fn head(fields: Vec<Field>) -> Arc<FileHead> {
    let schema = Arc::new(Schema::new(fields));
    Arc::new(FileHead { id: None, schema, rows: 1, null_columns: [].into(), timestamp_needs: [].into(), pandas_hash: 0.into() })
}

/// Maps a file's rows, given as JSON, to the table's schema, and returns them as JSON.
fn read(mapper: &ColumnMapper, file: &DataFile, head: &Arc<FileHead>, json: &str) -> Result<String> {
    let rows = arrow::json::ReaderBuilder::new(Arc::clone(&head.schema)).build(json.as_bytes()).unwrap().next().unwrap().unwrap();
    let sources = mapper.map(file, head);
    let columns = sources.iter().map(|source| source.values(rows.num_rows(), |column| Ok(Arc::clone(rows.column(column)))));
    let table = RecordBatch::try_new(Arc::clone(&mapper.table), columns.collect::<Result<_>>()?).unwrap();
    let mut writer = arrow::json::LineDelimitedWriter::new(Vec::new());
    writer.write(&table).unwrap();
    Ok(String::from_utf8(writer.into_inner()).unwrap().trim().to_owned())
}

#[test]
fn names_match_in_any_case_unless_a_side_has_several() {
    let found = |table: &[&str], file: &[&str]| {
        let fields = |names: &[&str]| names.iter().map(|name| field(name, "Int32")).collect::<Fields>();
        by_name(&fields(table), &fields(file))
    };
    assert_eq!(found(&["fee", "id"], &["ID", "Fee"]), [Some(1), Some(0)]);
    assert_eq!(found(&["a", "A"], &["A"]), [None, Some(0)]);
    assert_eq!(found(&["x", "a"], &["A", "a"]), [None, Some(1)]);
    assert_eq!(found(&["x", "a", "a"], &["a", "a"]), [None, Some(0), Some(1)]);
}

#[test]
fn each_file_has_the_partition_values_of_its_own_directory() {
    let mapper =
        ColumnMapper::new(Arc::new(Schema::new(vec![field("id", "Int64"), field("k", "Int64")])), MappingRules::default());
    let head = head(vec![field("id", "Int32")]);
    let rows = ["a", "k=1/a", "K=02/a", "k=NULL/a", "z"].map(|key| read(&mapper, &file(key), &head, r#"{"id": 7}"#).unwrap());
    assert_eq!(rows, [r#"{"id":7}"#, r#"{"id":7,"k":1}"#, r#"{"id":7,"k":2}"#, r#"{"id":7}"#, r#"{"id":7}"#]);
    assert!(read(&mapper, &file("k=x/a"), &head, "{}").unwrap_err().message.contains(r#""x" is no Int64"#));
    let stated = DataFile { partition_values: PartitionValues::Stated([("k".to_owned(), 5_i64.into())].into()), ..file("k=1/a") };
    assert_eq!(read(&mapper, &stated, &head, "{}").unwrap(), r#"{"k":5}"#);
}

#[test]
fn field_ids_find_renamed_fields_at_every_level_and_defaults_fill_added_ones() {
    let place = |fields: Vec<Field>| DataType::new_list(DataType::Struct(fields.into()), true);
    let table = vec![
        with_id(field("key", "Int64"), 1),
        with_id(Field::new("stops", place(vec![with_id(field("town", "Utf8"), 3), with_id(field("zone", "Int32"), 4)]), true), 2),
        // This column was dropped, and added again under the same name.
        with_id(field("note", "Utf8"), 6),
    ];
    let in_file = vec![
        with_id(field("note", "Utf8"), 5),
        with_id(Field::new("places", place(vec![with_id(field("city", "LargeUtf8"), 3)]), true), 2),
        with_id(field("id", "Int32"), 1),
    ];
    let defaults = Arc::new([("4".to_owned(), 9_i32.into()), ("6".to_owned(), "none".into())].into());
    let mapper =
        ColumnMapper::new(Arc::new(Schema::new(table)), MappingRules { by_field_id: true, defaults, ..MappingRules::default() });
    let rows = read(&mapper, &file("a"), &head(in_file), r#"{"note": "old", "places": [{"city": "Ulm"}, null], "id": 1}"#);
    assert_eq!(rows.unwrap(), r#"{"key":1,"stops":[{"town":"Ulm","zone":9},null],"note":"none"}"#);
}

#[test]
fn declared_types_may_be_narrower_and_overflow_is_an_error() {
    let rules = MappingRules { is_declared: true, ..MappingRules::default() };
    let mapper = ColumnMapper::new(Arc::new(Schema::new(vec![field("v", "Int16")])), rules);
    let wide = head(vec![field("v", "Int64")]);
    assert_eq!(read(&mapper, &file("a"), &wide, r#"{"v": 300}"#).unwrap(), r#"{"v":300}"#);
    assert!(read(&mapper, &file("a"), &wide, r#"{"v": 70000}"#).unwrap_err().message.contains("70000"));
    let error = read(&mapper, &file("a"), &head(vec![field("v", "Float64")]), r#"{"v": 1.5}"#).unwrap_err();
    assert!(error.message.contains("Float64") && error.message.contains("Int16"), "{error}");
}

#[test]
fn a_constant_is_rewritten_to_the_files_type_only_where_that_is_exact() {
    let conversion = |from: &DataType, to: &DataType| Conversion::between(from, to, &MappingRules::default()).unwrap();
    let wider = conversion(&DataType::Int32, &DataType::Int64);
    let in_file = |value: i64| wider.constant_in_file(&(Arc::new(Int64Array::from(vec![value])) as ArrayRef));
    assert_eq!(in_file(7).unwrap().as_primitive(), &Int32Array::from(vec![7]));
    assert!(in_file(1 << 40).is_none());
    let [millis, nanos] = [TimeUnit::Millisecond, TimeUnit::Nanosecond].map(|unit| DataType::Timestamp(unit, None));
    let at = |nanos: i64| Arc::new(TimestampNanosecondArray::from(vec![nanos])) as ArrayRef;
    assert_eq!(conversion(&millis, &nanos).constant_in_file(&at(2_000_000)).unwrap().data_type(), &millis);
    assert!(conversion(&millis, &nanos).constant_in_file(&at(2_000_400)).is_none());
    // Converting to the coarser unit must not drop digits silently either.
    assert!(
        conversion(&nanos, &millis).apply(&at(2_000_000)).is_ok() && conversion(&nanos, &millis).apply(&at(2_000_400)).is_err()
    );
}
