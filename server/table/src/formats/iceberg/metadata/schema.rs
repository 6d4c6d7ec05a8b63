//! Converts Iceberg schemas to Arrow schemas, and builds the rules by which their fields are found in files.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Field, Fields, Schema, TimeUnit};
use datafusion::common::ScalarValue;
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::schema::{check_widths, unsupported_field};
use flightcache_proto::Result;
use serde::Deserialize;
use serde_json::Value;

use super::TableMetadata;
use crate::formats::iceberg::{FORMAT, values};
use crate::schema::{FieldNames, MappingRules, extension_types, with_field_id};

#[derive(Clone, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct TableSchema {
    #[serde(default)]
    pub(crate) schema_id: i32,
    pub(crate) fields: Vec<NestedField>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct NestedField {
    pub(crate) id: i32,
    pub(crate) name: String,
    required: bool,
    #[serde(rename = "type")]
    kind: Type,
    initial_default: Option<Value>,
}

/// An Iceberg type. It is deserialized through a `Value`, because an untagged enum would parse each nesting level again for each
/// level above it.
#[derive(Clone, Deserialize)]
#[serde(try_from = "Value")]
enum Type {
    Primitive(String),
    Struct(Vec<NestedField>),
    List(Box<NestedField>),
    Map(Box<[NestedField; 2]>),
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct MappedName {
    field_id: Option<i32>,
    names: Vec<String>,
    fields: Option<Vec<MappedName>>,
}

impl TryFrom<Value> for Type {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> Result<Self, Self::Error> {
        let mut json = match json {
            Value::String(name) => return Ok(Self::Primitive(name)),
            other => serde_json::from_value::<serde_json::Map<String, Value>>(other)?,
        };
        let mut take = |key: &str| json.remove(key).unwrap_or_default();
        let kind: String = serde_json::from_value(take("type"))?;
        if kind == "struct" {
            return serde_json::from_value(take("fields")).map(Self::Struct);
        }
        let mut child = |name: &str| -> Result<NestedField, Self::Error> {
            Ok(NestedField {
                id: serde_json::from_value(take(&format!("{name}-id")))?,
                name: name.to_owned(),
                required: name == "key" || take(&format!("{name}-required")) == true,
                kind: take(name).try_into()?,
                initial_default: None,
            })
        };
        Ok(match kind.as_str() {
            "list" => Self::List(Box::new(child("element")?)),
            "map" => Self::Map(Box::new([child("key")?, child("value")?])),
            _ => Self::Primitive(kind),
        })
    }
}

impl NestedField {
    fn children(&self) -> &[Self] {
        match &self.kind {
            Type::Primitive(_) => &[],
            Type::Struct(fields) => fields,
            Type::List(element) => std::slice::from_ref(&**element),
            Type::Map(entry) => &entry[..],
        }
    }

    /// Returns the first unsupported type within this field, such as `geometry`.
    fn unsupported_type(&self) -> Option<&str> {
        match &self.kind {
            Type::Primitive(kind) => (!matches!(kind.as_str(), "uuid" | "variant") && primitive(kind).is_none()).then_some(kind),
            _ => self.children().iter().find_map(Self::unsupported_type),
        }
    }

    /// Converts this field to an Arrow field, and adds its default and the defaults of its children to `defaults`.
    fn to_arrow(&self, url: &str, defaults: &mut HashMap<String, ScalarValue>) -> Result<Field> {
        let Self { id, name, required, .. } = self;
        if let Some(kind) = self.unsupported_type() {
            return Ok(with_field_id(unsupported_field(name, excerpt(kind)), (*id).into()));
        }
        let children: Fields = self.children().iter().map(|child| child.to_arrow(url, defaults)).collect::<Result<_>>()?;
        let of_type = |data_type: DataType| Field::new(name, data_type, !required);
        let field = match &self.kind {
            Type::Primitive(kind) if kind == "uuid" => extension_types::uuid(name, !required),
            Type::Primitive(kind) if kind == "variant" => extension_types::variant(name, !required),
            Type::Primitive(kind) => of_type(primitive(kind).unwrap_or(DataType::Null)),
            Type::Struct(_) => of_type(DataType::Struct(children)),
            Type::List(_) => of_type(DataType::List(Arc::clone(&children[0]))),
            Type::Map(_) => of_type(DataType::Map(Arc::new(Field::new("key_value", DataType::Struct(children), false)), false)),
        };
        if let Some(json) = &self.initial_default {
            let default = values::from_json(json, field.data_type(), defaults);
            let invalid = || FORMAT.damaged(url, format_args!("the default of column {name:?} is not of its type"));
            defaults.insert(id.to_string(), default.ok_or_else(invalid)?);
        }
        Ok(with_field_id(field, (*id).into()))
    }

    /// Returns a copy of this field that keeps only the nested field `id` and its enclosing structs, all made optional. Returns
    /// `None` unless this field is or contains the field `id`.
    fn leading_to(&self, id: i32) -> Option<Self> {
        let kind = match &self.kind {
            Type::Primitive(_) if self.id == id => self.kind.clone(),
            Type::Struct(fields) => Type::Struct(vec![fields.iter().find_map(|field| field.leading_to(id))?]),
            _ => return None,
        };
        let initial_default = self.initial_default.clone();
        Some(Self { id: self.id, name: self.name.clone(), required: false, kind, initial_default })
    }
}

fn primitive(name: &str) -> Option<DataType> {
    let utc = || Some("UTC".into());
    Some(match name {
        "unknown" => DataType::Null,
        "boolean" => DataType::Boolean,
        "int" => DataType::Int32,
        "long" => DataType::Int64,
        "float" => DataType::Float32,
        "double" => DataType::Float64,
        "date" => DataType::Date32,
        "time" => DataType::Time64(TimeUnit::Microsecond),
        "timestamp" => DataType::Timestamp(TimeUnit::Microsecond, None),
        "timestamptz" => DataType::Timestamp(TimeUnit::Microsecond, utc()),
        "timestamp_ns" => DataType::Timestamp(TimeUnit::Nanosecond, None),
        "timestamptz_ns" => DataType::Timestamp(TimeUnit::Nanosecond, utc()),
        "string" => DataType::Utf8,
        "binary" => DataType::Binary,
        _ if name.starts_with("fixed[") => {
            DataType::FixedSizeBinary(name["fixed[".len()..].strip_suffix(']')?.trim().parse::<u16>().ok()?.into())
        }
        _ => {
            let (precision, scale) = name.strip_prefix("decimal(")?.strip_suffix(')')?.split_once(',')?;
            let precision =
                precision.trim().parse().ok().filter(|precision| (1..=DECIMAL128_MAX_PRECISION).contains(precision))?;
            let scale = scale.trim().parse::<u8>().ok().filter(|&scale| scale <= precision)?;
            DataType::Decimal128(precision, scale.cast_signed())
        }
    })
}

impl TableMetadata {
    /// Converts fields of the table to an Arrow schema, and returns it with the rules for finding these fields in files.
    pub(crate) fn to_arrow(&self, fields: &[NestedField]) -> Result<(Schema, MappingRules)> {
        let mut defaults = HashMap::new();
        let schema =
            Schema::new(fields.iter().map(|field| field.to_arrow(&self.url, &mut defaults)).collect::<Result<Fields>>()?);
        check_widths(&schema)?;
        let by_name = self.field_names()?;
        let defaults = Arc::new(defaults);
        Ok((schema, MappingRules { by_field_id: true, by_name, defaults, is_declared: true, ..MappingRules::default() }))
    }

    /// Returns the root field that leads to the equality delete key `id`. The field comes from the newest schema that has it,
    /// because the column may have been dropped since.
    pub(crate) fn key_field(&self, id: i32) -> Result<NestedField> {
        let found = self.schemas.iter().rev().flat_map(|schema| &schema.fields).find_map(|field| field.leading_to(id));
        found.ok_or_else(|| FORMAT.damaged(&self.url, format_args!("equality deletes name the field {id}, which no schema has")))
    }

    /// Returns the names by which fields are found in files without field ids. Without a name mapping, the fields' own names are
    /// used, provided that no field was ever renamed and no name was reused.
    fn field_names(&self) -> Result<FieldNames> {
        if let Some(json) = &self.name_mapping {
            let mut left: Vec<MappedName> =
                serde_json::from_str(json).map_err(|e| FORMAT.damaged(&self.url, format_args!("its name mapping: {e}")))?;
            let mut names = HashMap::new();
            while let Some(mapped) = left.pop() {
                left.extend(mapped.fields.into_iter().flatten());
                names.extend(mapped.field_id.map(|id| (id.to_string(), mapped.names)));
            }
            return Ok(FieldNames::Mapped(Arc::new(names)));
        }
        let mut names = HashMap::new();
        let mut ids = HashMap::new();
        let mut left: Vec<(Option<i32>, &NestedField)> =
            self.schemas.iter().flat_map(|schema| &schema.fields).map(|field| (None, field)).collect();
        while let Some((parent, field)) = left.pop() {
            if *names.entry(field.id).or_insert(&field.name) != &field.name
                || *ids.entry((parent, &field.name)).or_insert(field.id) != field.id
            {
                return Ok(FieldNames::Unknown);
            }
            left.extend(field.children().iter().map(|child| (Some(field.id), child)));
        }
        Ok(FieldNames::Own)
    }
}
