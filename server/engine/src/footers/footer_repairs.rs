//! Decodes a footer, and repairs what the Parquet library would refuse or misread although other readers take it.
//!
//! Tests: `ci/tests/test_other_writers.py`.

use std::sync::Arc;

use flightcache_piece::LegacyCalendar;
use flightcache_proto::thrift;
use parquet::basic::{ConvertedType, Repetition};
use parquet::errors::Result;
use parquet::file::metadata::{
    ColumnChunkMetaData, ParquetMetaData, ParquetMetaDataOptions, ParquetMetaDataReader, ParquetStatisticsPolicy,
    RowGroupMetaData,
};
use parquet::schema::types::{SchemaDescPtr, SchemaDescriptor, Type, TypePtr};

/// The ids of `schema` and `converted_type` in `parquet.thrift`.
const CONVERTED_TYPE: [u64; 2] = [2, 6];
/// The last converted type of the specification. Old releases of pyarrow wrote 24 for a column of NULLs.
const LAST_CONVERTED_TYPE: i64 = 21;

/// Decodes the schema of a serialized footer.
pub(super) fn decode_schema(bytes: &[u8]) -> Result<SchemaDescPtr> {
    let schema = ParquetMetaDataReader::decode_schema(bytes).or_else(|_| {
        ParquetMetaDataReader::decode_schema(&thrift::without(bytes, &CONVERTED_TYPE, |kind| kind > LAST_CONVERTED_TYPE))
    })?;
    let root = with_standard_lists(&schema.root_schema_ptr(), ConvertedType::NONE)?;
    Ok(if Arc::ptr_eq(&root, &schema.root_schema_ptr()) { schema } else { Arc::new(SchemaDescriptor::new(root)) })
}

/// Decodes a serialized footer whose schema is known. If a statistic is invalid, the file is read without statistics.
pub(super) fn decode(bytes: &[u8], schema: SchemaDescPtr) -> Result<ParquetMetaData> {
    let options = ParquetMetaDataOptions::new().with_schema(schema);
    let metadata = ParquetMetaDataReader::decode_metadata_with_options(bytes, Some(&options)).or_else(|_| {
        let options = options.with_column_stats_policy(ParquetStatisticsPolicy::SkipAll);
        ParquetMetaDataReader::decode_metadata_with_options(bytes, Some(&options))
    })?;
    let calendar = LegacyCalendar::of(metadata.file_metadata());
    // Some writers use the offset 0 for "no dictionary". The library would read the chunk from there.
    let has_no_dictionary = |chunk: &ColumnChunkMetaData| chunk.dictionary_page_offset() == Some(0);
    let is_wrong = |chunk: &ColumnChunkMetaData| has_no_dictionary(chunk) || calendar.may_shift(chunk);
    if !metadata.row_groups().iter().any(|group| group.columns().iter().any(is_wrong)) {
        return Ok(metadata);
    }
    let mut builder = metadata.into_builder();
    let mut groups = builder.take_row_groups();
    for chunk in groups.iter_mut().flat_map(RowGroupMetaData::columns_mut) {
        let mut repaired = chunk.clone().into_builder();
        if has_no_dictionary(chunk) {
            repaired = repaired.set_dictionary_page_offset(None);
        }
        if calendar.may_shift(chunk) {
            repaired = repaired.clear_statistics().set_bloom_filter_offset(None).set_column_index_offset(None);
        }
        *chunk = repaired.build()?;
    }
    Ok(builder.set_row_groups(groups).build())
}

/// Rewrites repeated lists, repeated maps and repeated values of maps as lists of three levels. The levels of all values stay the
/// same. `around` is the annotation of the node's parent, and `MAP_KEY_VALUE` below the entries of any map.
fn with_standard_lists(node: &TypePtr, around: ConvertedType) -> Result<TypePtr> {
    use ConvertedType::{LIST, MAP, MAP_KEY_VALUE, NONE};
    let info = node.get_basic_info();
    let is_repeated =
        |node: &TypePtr| node.get_basic_info().has_repetition() && node.get_basic_info().repetition() == Repetition::REPEATED;
    let own = match info.converted_type() {
        _ if around == MAP => MAP_KEY_VALUE,
        MAP_KEY_VALUE => MAP,
        own => own,
    };
    let given = if node.is_group() { node.get_fields() } else { &[] };
    let fields = given.iter().map(|field| with_standard_lists(field, own)).collect::<Result<Vec<_>>>()?;
    let is_collection = matches!(own, LIST | MAP) && matches!(given, [only] if is_repeated(only));
    let is_wrapped = is_repeated(node) && (is_collection || around == MAP_KEY_VALUE);
    if !is_wrapped && fields.iter().zip(given).all(|(new, old)| Arc::ptr_eq(new, old)) {
        return Ok(Arc::clone(node));
    }
    let id = info.has_id().then(|| info.id());
    let repetition = if is_wrapped || !info.has_repetition() { Repetition::REQUIRED } else { info.repetition() };
    let rebuilt = Arc::new(match **node {
        Type::PrimitiveType { physical_type, type_length, scale, precision, .. } => {
            let leaf = Type::primitive_type_builder(node.name(), physical_type).with_repetition(repetition).with_id(id);
            let leaf = leaf.with_converted_type(info.converted_type()).with_logical_type(info.logical_type_ref().cloned());
            leaf.with_length(type_length).with_precision(precision).with_scale(scale).build()?
        }
        Type::GroupType { .. } => {
            let group = Type::group_type_builder(node.name()).with_id(id).with_fields(fields);
            let group = group.with_converted_type(info.converted_type()).with_logical_type(info.logical_type_ref().cloned());
            if info.has_repetition() { group.with_repetition(repetition) } else { group }.build()?
        }
    });
    if !is_wrapped {
        return Ok(rebuilt);
    }
    let group = |name, repetition, kind, field| {
        Type::group_type_builder(name)
            .with_repetition(repetition)
            .with_converted_type(kind)
            .with_fields(vec![field])
            .build()
            .map(Arc::new)
    };
    let items = group("list", Repetition::REPEATED, NONE, rebuilt)?;
    if around == LIST { Ok(items) } else { group(node.name(), Repetition::REQUIRED, LIST, items) }
}
