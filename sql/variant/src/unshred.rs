//! Encodes values as unshredded variants with `parquet_variant`. The metadata of each variant holds only the keys that it uses.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, StructArray};
use arrow::buffer::NullBuffer;
use arrow::datatypes::DataType;
use arrow::error::ArrowError;
use arrow::temporal_conversions::time64us_to_time;
use chrono::{DateTime, NaiveDate};
use flightcache_proto::{Error, ErrorKind, Result};
use parquet_variant::{
    BuilderSpecificState, ListBuilder, ObjectBuilder, ParentState, Uuid, ValueBuilder, Variant, VariantDecimal4, VariantDecimal8,
    VariantDecimal16, WritableMetadataBuilder,
};

use crate::read::{Array, Object, Value, corrupt, with_values};
use crate::schema::{METADATA, TYPED_VALUE, UNSHREDDED, VALUE};
use crate::text::ByteStrings;

/// Converts variants to the [unshredded type](crate::unshredded_type). A variant null stays distinct from SQL NULL.
pub fn unshred(variants: &ArrayRef) -> Result<ArrayRef> {
    let nulls = variants.nulls().cloned();
    if let Some(group) = variants.as_struct_opt().filter(|group| group.column_by_name(TYPED_VALUE).is_none()) {
        let part = |name| group.column_by_name(name).filter(|part| *part.data_type() == DataType::Binary).cloned();
        let parts = [METADATA, VALUE].into_iter().map(part).collect::<Option<_>>();
        // This fails if a non-null variant has a NULL `value`. The variants are then encoded again below.
        if let Some(Ok(same)) = parts.map(|parts| StructArray::try_new(UNSHREDDED.clone(), parts, nulls.clone())) {
            return Ok(Arc::new(same));
        }
    }
    with_values(variants, |values| variants_of(values, nulls))
}

/// Encodes values as an array of unshredded variants. A variant null becomes SQL NULL, as in `DuckDB`.
pub(crate) fn variants_or_nulls(values: &[Value<'_>]) -> Result<ArrayRef> {
    variants_of(values, Some(values.iter().map(|value| !matches!(value, Value::Null)).collect()))
}

fn variants_of(values: &[Value<'_>], nulls: Option<NullBuffer>) -> Result<ArrayRef> {
    let mut all_metadata = ByteStrings::default();
    let mut all_values = ByteStrings::default();
    for value in values {
        let mut metadata = WritableMetadataBuilder::default();
        let mut bytes = ValueBuilder::new();
        append(ParentState::variant(&mut bytes, &mut metadata), value)?;
        metadata.finish();
        all_metadata.push(&metadata.into_inner())?;
        all_values.push(&bytes.into_inner())?;
    }
    let parts = [all_metadata, all_values].map(|part| Arc::new(part.finish(None)) as ArrayRef);
    Ok(Arc::new(StructArray::new(UNSHREDDED.clone(), parts.into(), nulls)))
}

fn append<S: BuilderSpecificState>(parent: ParentState<'_, S>, value: &Value<'_>) -> Result<()> {
    match value {
        Value::Array(array) => fill_array(ListBuilder::new(parent, false), array),
        Value::Object(object) => fill_object(ObjectBuilder::new(parent, false), object),
        _ => ValueBuilder::try_append_variant(parent, primitive(value)?).map_err(corrupt),
    }
}

fn fill_array<S: BuilderSpecificState>(mut builder: ListBuilder<'_, S>, array: &Array<'_>) -> Result<()> {
    for item in array.items() {
        match &item? {
            Value::Array(array) => fill_array(builder.new_list(), array)?,
            Value::Object(object) => fill_object(builder.new_object(), object)?,
            item => builder.try_append_value(primitive(item)?).map_err(corrupt)?,
        }
    }
    builder.finish();
    Ok(())
}

fn fill_object<S: BuilderSpecificState>(mut builder: ObjectBuilder<'_, S>, object: &Object<'_>) -> Result<()> {
    for (key, member) in object.members()? {
        match &member {
            Value::Array(array) => fill_array(builder.try_new_list(key).map_err(corrupt)?, array)?,
            Value::Object(object) => fill_object(builder.try_new_object(key).map_err(corrupt)?, object)?,
            member => builder.try_insert(key, primitive(member)?).map_err(corrupt)?,
        }
    }
    builder.finish();
    Ok(())
}

fn primitive<'a>(value: &Value<'a>) -> Result<Variant<'static, 'a>> {
    let too_far = || Error::new(ErrorKind::Unsupported, "a VARIANT has an infinite or invalid date or time, which needs a cast");
    Ok(match *value {
        Value::Null | Value::Array(_) | Value::Object(_) => Variant::Null,
        Value::Bool(value) => value.into(),
        Value::Int(value, 8) => Variant::Int8(value as i8),
        Value::Int(value, 16) => Variant::Int16(value as i16),
        Value::Int(value, 32) => Variant::Int32(value as i32),
        Value::Int(value, _) => Variant::Int64(value),
        Value::Decimal { digits, precision, scale } => decimal(digits, precision, scale).map_err(corrupt)?,
        Value::Float(value) => value.into(),
        Value::Double(value) => value.into(),
        Value::Text(text) => text.into(),
        Value::Bytes(bytes) => Variant::Binary(bytes),
        Value::Uuid(bytes) => Variant::Uuid(Uuid::from_bytes(bytes)),
        Value::Date(days) => Variant::Date(NaiveDate::from_epoch_days(days).ok_or_else(too_far)?),
        Value::Time(micros) => Variant::Time(time64us_to_time(micros).ok_or_else(too_far)?),
        Value::Timestamp { ticks, is_nanos: true, is_instant } => {
            let time = DateTime::from_timestamp_nanos(ticks);
            if is_instant { Variant::TimestampNanos(time) } else { Variant::TimestampNtzNanos(time.naive_utc()) }
        }
        Value::Timestamp { ticks, is_nanos: false, is_instant } => {
            let time = DateTime::from_timestamp_micros(ticks).ok_or_else(too_far)?;
            if is_instant { Variant::TimestampMicros(time) } else { Variant::TimestampNtzMicros(time.naive_utc()) }
        }
    })
}

fn decimal(digits: i128, precision: u8, scale: u8) -> Result<Variant<'static, 'static>, ArrowError> {
    Ok(match (precision, i32::try_from(digits), i64::try_from(digits)) {
        (..=9, Ok(digits), _) => VariantDecimal4::try_new(digits, scale)?.into(),
        (..=18, _, Ok(digits)) => VariantDecimal8::try_new(digits, scale)?.into(),
        _ => VariantDecimal16::try_new(digits, scale)?.into(),
    })
}
