//! Builds the Arrow schema of a file in which some columns have no Arrow type, such as an integer of an unknown logical type.
//!
//! The Parquet library would refuse the whole file. With this schema, only the requests that read such a column fail.

use std::sync::Arc;

use arrow::datatypes::{Field, FieldRef, Fields, Schema};
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::schema::{MIXED_NUMBERS, PADDED_KEY, unsupported_field};
use flightcache_piece::map_children;
use parquet::arrow::{ProjectionMask, parquet_to_arrow_schema, parquet_to_arrow_schema_by_columns};
use parquet::file::metadata::{FileMetaData, KeyValue};
use parquet::schema::printer::print_schema;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};

use super::embedded_schema::{Rewritten, rewrite};

/// Returns a file's schema, with one field for each root column.
pub(super) fn arrow_schema(file: &FileMetaData) -> Schema {
    /// A file that was written from a table's rows may have the table's marks, which say nothing about the file's columns.
    fn unmarked(field: &FieldRef) -> FieldRef {
        if !field.data_type().is_nested() && field.metadata().is_empty() {
            return Arc::clone(field);
        }
        let mut field = Field::clone(field).with_data_type(map_children(field.data_type(), unmarked));
        field.metadata_mut().retain(|key, _| key != MIXED_NUMBERS && key != PADDED_KEY);
        Arc::new(field)
    }
    let Schema { fields, metadata } = stated_schema(file);
    Schema::new_with_metadata(fields.iter().map(unmarked).collect::<Fields>(), metadata)
}

fn stated_schema(file: &FileMetaData) -> Schema {
    let parquet = file.schema_descr();
    let substitute = |at: usize| field_alone(parquet.root_schema().get_fields().get(at)?);
    let rewritten = file.key_value_metadata().and_then(|entries| rewrite(entries, substitute));
    let Some(Rewritten { entries, unknown_types }) = rewritten else { return convert(parquet, file.key_value_metadata()) };
    let Schema { fields, metadata } = convert(parquet, Some(&entries));
    let marked = |field: &FieldRef| match unknown_types.get(field.name()) {
        Some(type_name) => Arc::new(unsupported_field(field.name(), type_name)),
        None => Arc::clone(field),
    };
    Schema::new_with_metadata(fields.iter().map(marked).collect::<Fields>(), metadata)
}

/// Converts a Parquet schema. An Arrow schema among the footer's `entries` must have only types that the library knows.
fn convert(parquet: &SchemaDescriptor, entries: Option<&Vec<KeyValue>>) -> Schema {
    let roots = parquet.root_schema().get_fields();
    let of_columns = |mask: ProjectionMask, count: usize| {
        // An embedded Arrow schema is only a hint, so it is ignored if it does not match the file.
        let schema = parquet_to_arrow_schema_by_columns(parquet, mask.clone(), entries)
            .or_else(|_| parquet_to_arrow_schema_by_columns(parquet, mask, None));
        schema.ok().filter(|schema| schema.fields().len() == count)
    };
    if let Some(schema) = of_columns(ProjectionMask::all(), roots.len()) {
        return schema;
    }
    let alone: Vec<Option<FieldRef>> = roots.iter().map(field_alone).collect();
    let supported: Vec<usize> = (0..roots.len()).filter(|&at| alone[at].is_some()).collect();
    // Try to convert only the supported columns, using the Arrow schema that is embedded in the file. This can fail, because
    // the Parquet library also validates the lists and maps that are left out. In that case, each column is converted by
    // itself, without the embedded schema.
    let hinted =
        of_columns(ProjectionMask::roots(parquet, supported.iter().copied()), supported.len()).unwrap_or_else(Schema::empty);
    let mut hinted_fields = hinted.fields().iter().cloned();
    let field = |(root, alone): (&TypePtr, Option<FieldRef>)| match alone {
        Some(alone) => hinted_fields.next().unwrap_or(alone),
        None => Arc::new(unsupported_field(root.name(), excerpt(&type_name(root)))),
    };
    let fields: Fields = roots.iter().zip(alone).map(field).collect();
    Schema::new_with_metadata(fields, hinted.metadata().clone())
}

/// Converts a root column as if the file had no other column.
fn field_alone(root: &TypePtr) -> Option<FieldRef> {
    let file = Type::group_type_builder("").with_fields(vec![Arc::clone(root)]).build().ok()?;
    parquet_to_arrow_schema(&SchemaDescriptor::new(Arc::new(file)), None).ok()?.fields().first().cloned()
}

/// Formats a column in the notation of Parquet's schemas, on one line.
fn type_name(root: &Type) -> String {
    let mut text = Vec::new();
    print_schema(&mut text, root);
    String::from_utf8_lossy(&text).split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches(';').to_owned()
}
