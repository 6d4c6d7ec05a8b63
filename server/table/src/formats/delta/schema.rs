//! Converts Delta schemas to Arrow schemas, and builds the rules by which their fields are found in files.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Fields, Schema, TimeUnit};
use delta_kernel::schema::{DataType as Delta, PrimitiveType, StructField, StructType};
use delta_kernel::table_features::ColumnMappingMode;
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::schema::{check_widths, unsupported_field};
use flightcache_proto::Result;

use super::{FORMAT, type_changes, unsupported};
use crate::schema::{FieldNames, MappingRules, extension_types, with_field_id};

struct Conversion<'a> {
    location: &'a str,
    mode: ColumnMappingMode,
    /// The physical names of fields, by id.
    names: HashMap<String, Vec<String>>,
}

pub(super) fn to_arrow(location: &str, schema: &StructType, mode: ColumnMappingMode) -> Result<(Schema, MappingRules)> {
    let mut conversion = Conversion { location, mode, names: HashMap::new() };
    let schema = Schema::new(conversion.fields(schema)?);
    check_widths(&schema)?;
    let rules = MappingRules {
        by_field_id: mode == ColumnMappingMode::Id,
        by_name: if mode == ColumnMappingMode::None { FieldNames::Own } else { FieldNames::Mapped(Arc::new(conversion.names)) },
        partitions_win: true,
        is_declared: true,
        ..MappingRules::default()
    };
    Ok((schema, rules))
}

impl Conversion<'_> {
    fn fields(&mut self, fields: &StructType) -> Result<Fields> {
        fields.fields().map(|field| self.mapped(field)).collect()
    }

    fn mapped(&mut self, field: &StructField) -> Result<Field> {
        type_changes::check(self.location, field)?;
        let converted = match unsupported::replaced_type(field) {
            Some(type_name) => unsupported_field(field.name(), excerpt(type_name)),
            None => self.field(field.name(), field.data_type(), field.is_nullable())?,
        };
        if self.mode == ColumnMappingMode::None {
            return Ok(converted);
        }
        let id = field.column_mapping_id();
        let id = id.ok_or_else(|| FORMAT.damaged(self.location, format_args!("column {:?} has no id", field.name())))?;
        self.names.insert(id.to_string(), vec![field.physical_name(self.mode).to_owned()]);
        Ok(with_field_id(converted, id))
    }

    fn field(&mut self, name: &str, kind: &Delta, is_nullable: bool) -> Result<Field> {
        let data_type = match kind {
            Delta::Primitive(primitive) => of_primitive(primitive),
            Delta::Struct(fields) => Some(DataType::Struct(self.fields(fields)?)),
            Delta::Array(array) => {
                Some(DataType::List(Arc::new(self.field("element", array.element_type(), array.contains_null())?)))
            }
            Delta::Map(map) => {
                let key = self.field("key", map.key_type(), false)?;
                let entry = Fields::from(vec![key, self.field("value", map.value_type(), map.value_contains_null())?]);
                Some(DataType::Map(Arc::new(Field::new("key_value", DataType::Struct(entry), false)), false))
            }
            Delta::Variant(_) => return Ok(extension_types::variant(name, is_nullable)),
            Delta::File(_) => None,
        };
        let data_type =
            data_type.ok_or_else(|| FORMAT.unsupported(self.location, format_args!("column {name:?} has the type {kind}")))?;
        Ok(Field::new(name, data_type, is_nullable))
    }
}

pub(super) fn of_primitive(kind: &PrimitiveType) -> Option<DataType> {
    Some(match kind {
        PrimitiveType::Void => DataType::Null,
        PrimitiveType::Boolean => DataType::Boolean,
        PrimitiveType::Byte => DataType::Int8,
        PrimitiveType::Short => DataType::Int16,
        PrimitiveType::Integer => DataType::Int32,
        PrimitiveType::Long => DataType::Int64,
        PrimitiveType::Float => DataType::Float32,
        PrimitiveType::Double => DataType::Float64,
        PrimitiveType::Decimal(decimal) => DataType::Decimal128(decimal.precision(), decimal.scale().cast_signed()),
        PrimitiveType::String => DataType::Utf8,
        PrimitiveType::Binary => DataType::Binary,
        PrimitiveType::Date => DataType::Date32,
        PrimitiveType::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        PrimitiveType::TimestampNtz => DataType::Timestamp(TimeUnit::Microsecond, None),
        _ => return None,
    })
}
