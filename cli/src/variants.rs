//! Writes VARIANT columns: as JSON in text formats, and as groups with the VARIANT annotation in Parquet.

use std::sync::Arc;

use arrow::array::{Array, AsArray as _, RecordBatch, StringArray, make_array};
use arrow::datatypes::{Field, FieldRef, Schema};
use arrow::error::ArrowError;
use arrow::json::writer::{Encoder, EncoderFactory, EncoderOptions, NullableEncoder};
use flightcache::Result;
use flightcache_piece::children;
use flightcache_variant::{annotate_variants, holds_variant, is_variant, json_texts, variants_as_json};
use parquet::arrow::ArrowSchemaConverter;
use parquet::errors::ParquetError;
use parquet::schema::types::{SchemaDescriptor, Type};

use crate::formats::failed;

/// Returns the batch with each variant converted to JSON text.
pub(crate) fn as_json(batch: &RecordBatch) -> Result<RecordBatch> {
    let fields = batch.schema_ref().fields();
    if !fields.iter().any(|field| holds_variant(field)) {
        return Ok(batch.clone());
    }
    let columns = fields.iter().zip(batch.columns()).map(|(field, array)| variants_as_json(field, array));
    let (fields, arrays): (Vec<_>, Vec<_>) = columns.collect::<Result<_>>()?;
    RecordBatch::try_new(Arc::new(Schema::new(fields)), arrays).map_err(failed)
}

/// Makes Arrow's JSON writer output a variant as its JSON value, rather than as its storage struct.
#[derive(Debug)]
pub(crate) struct VariantEncoders;

struct Embedded(StringArray);

impl EncoderFactory for VariantEncoders {
    fn make_default_encoder<'a>(
        &self,
        field: &'a FieldRef,
        array: &'a dyn Array,
        _: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        if !is_of_variant(field, array) {
            return Ok(None);
        }
        let texts = json_texts(&make_array(array.to_data())).map_err(|error| ArrowError::ExternalError(error.into()))?;
        Ok(Some(NullableEncoder::new(Box::new(Embedded(texts.as_string().clone())), texts.nulls().cloned())))
    }
}

/// Returns whether `array` holds variants. It also searches the children of `field`, because Arrow's JSON writer passes the
/// parent's field along with the items of a list or a map.
fn is_of_variant(field: &Field, array: &dyn Array) -> bool {
    if field.data_type() == array.data_type() {
        return is_variant(field);
    }
    children(field.data_type()).iter().any(|child| is_of_variant(child, array))
}

impl Encoder for Embedded {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0.value(row).as_bytes());
    }
}

/// Converts an Arrow schema to a Parquet schema, and annotates the VARIANT columns.
pub(crate) fn parquet_schema(schema: &Schema) -> Result<SchemaDescriptor, ParquetError> {
    let plain = ArrowSchemaConverter::new().convert(schema)?;
    let columns = plain.root_schema().get_fields().iter().zip(schema.fields());
    let fields = columns.map(|(parquet, field)| annotate_variants(parquet, field)).collect::<Result<_, _>>()?;
    Ok(SchemaDescriptor::new(Arc::new(Type::group_type_builder(plain.name()).with_fields(fields).build()?)))
}
