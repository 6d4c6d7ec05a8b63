//! The Arrow schema that clients see for a file. The files of a table share one copy.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use arrow::datatypes::{DataType, Field, FieldRef, Fields, Schema, SchemaRef};
use flightcache_datafusion::categories;
use flightcache_piece::map_children;
use parking_lot::Mutex;
use parquet::schema::types::SchemaDescPtr;

use super::field_chunks::{FieldChunk, FileColumns};
use super::file_types::Reading;

/// Maximum number of recent schemas that a new footer's schema is compared with.
const KNOWN_SCHEMAS: usize = 64;

#[derive(Debug)]
pub struct FileSchema {
    /// The schema that clients see, with one field for each root column.
    pub arrow: SchemaRef,
    pub(super) parquet: SchemaDescPtr,
    /// The leaf columns of each root column.
    pub(super) leaves: Vec<Range<usize>>,
    /// How each root column is decoded.
    pub(super) readings: Vec<Reading>,
    /// Whether the file has a plaintext footer and encrypted columns.
    pub(super) is_encrypted: bool,
    /// The numbered columns and nested fields, built on first use.
    pub(super) columns: Arc<OnceLock<FileColumns>>,
}

impl FileSchema {
    /// Returns the schema of a file whose only column is a leaf.
    pub(super) fn of_one_leaf(arrow: &SchemaRef, parquet: SchemaDescPtr) -> Self {
        let (leaves, readings) = (std::iter::once(0..1).collect(), vec![Reading::Plain]);
        Self { arrow: Arc::clone(arrow), parquet, leaves, readings, is_encrypted: false, columns: Arc::default() }
    }

    /// Returns the root columns and their nested fields.
    pub(crate) fn columns(&self) -> &FileColumns {
        self.columns.get_or_init(|| FileColumns::new(&self.arrow, &self.leaves))
    }

    /// Returns the root column or nested field with the number `column`, or `None` if there is none.
    pub(crate) fn field(&self, column: usize) -> Option<&Field> {
        self.arrow.fields().get(column).or_else(|| self.columns().schema.fields().get(column)).map(AsRef::as_ref)
    }

    /// Returns the nested field with the number `column`, or `None` for a root column.
    pub(crate) fn field_chunk(&self, column: usize) -> Option<&FieldChunk> {
        (column >= self.leaves.len()).then(|| self.columns().get(column))?
    }

    /// Returns the root column that contains `column`. A root column contains itself.
    pub(crate) fn root_of(&self, column: usize) -> usize {
        self.field_chunk(column).map_or(column, |field| field.root)
    }

    /// Returns `column`, followed by the columns that enclose it, innermost first.
    pub(crate) fn with_enclosing(&self, column: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(column), |&column| Some(self.field_chunk(column)?.enclosing))
    }

    fn weight_bytes(&self) -> usize {
        // A field takes a few hundred bytes in each of the Arrow and Parquet schemas: name, type, metadata and reference counts.
        self.arrow.flattened_fields().len() * 3 * 256 + self.metadata_bytes()
    }

    fn metadata_bytes(&self) -> usize {
        self.arrow.metadata().iter().map(|(key, value)| key.len() + value.len() + 64).sum()
    }
}

/// Returns the schema that clients see, in which dictionaries and run-end encodings are replaced by their value types at every
/// level.
///
/// Those encodings only describe how values are stored. Replacing them also keeps frames bounded, however large a dictionary is.
pub fn announced_schema(schema: &Schema) -> Schema {
    let values = |data_type: &DataType| match data_type {
        DataType::Dictionary(_, values) => Some((**values).clone()),
        DataType::RunEndEncoded(_, values) => Some(values.data_type().clone()),
        _ => None,
    };
    let announced = |field: &FieldRef| match replace_in_field(field, &values) {
        plain if Arc::ptr_eq(&plain, field) => plain,
        plain => Arc::new(categories::marked(field, Arc::unwrap_or_clone(plain))),
    };
    Schema::new_with_metadata(schema.fields().iter().map(announced).collect::<Fields>(), schema.metadata().clone())
}

/// Returns the schema that SQL clients see. It has no view types, which some writers prefer but not all drivers support.
pub fn sql_schema(schema: &Schema) -> Schema {
    replace_types(&announced_schema(schema), &|data_type| match data_type {
        DataType::Utf8View => Some(DataType::Utf8),
        DataType::BinaryView => Some(DataType::Binary),
        _ => None,
    })
}

/// Replaces each type for which `other` returns a replacement, at every level.
fn replace_types(schema: &Schema, other: &dyn Fn(&DataType) -> Option<DataType>) -> Schema {
    Schema::new_with_metadata(replace_in_fields(schema.fields(), other), schema.metadata().clone())
}

fn replace_in_fields(fields: &Fields, other: &dyn Fn(&DataType) -> Option<DataType>) -> Fields {
    fields.iter().map(|field| replace_in_field(field, other)).collect()
}

fn replace_in_field(field: &FieldRef, other: &dyn Fn(&DataType) -> Option<DataType>) -> FieldRef {
    let data_type = replace_type(field.data_type(), other);
    if &data_type == field.data_type() {
        return Arc::clone(field);
    }
    Arc::new(Field::new(field.name(), data_type, field.is_nullable()).with_metadata(field.metadata().clone()))
}

fn replace_type(data_type: &DataType, other: &dyn Fn(&DataType) -> Option<DataType>) -> DataType {
    if let Some(other_type) = other(data_type) {
        return replace_type(&other_type, other);
    }
    map_children(data_type, |field| replace_in_field(field, other))
}

/// The schemas of the most recently read footers, kept so that the files of one table share a single copy.
#[derive(Debug, Default)]
pub(super) struct SchemaInterner(Mutex<VecDeque<Weak<FileSchema>>>);

impl SchemaInterner {
    /// Interns `schema`: returns an equal schema that is already in memory, or else `schema` itself. Also returns how many
    /// additional bytes of memory the returned schema takes.
    pub(super) fn share(&self, schema: &Arc<FileSchema>) -> (Arc<FileSchema>, usize) {
        let mut known = self.0.lock();
        let is_alike = |other: &Arc<FileSchema>| {
            other.arrow.fields() == schema.arrow.fields()
                && other.parquet == schema.parquet
                && other.readings == schema.readings
                && other.is_encrypted == schema.is_encrypted
        };
        let alike = known.iter().enumerate().find_map(|(at, other)| Some((at, other.upgrade().filter(is_alike)?)));
        let (shared, bytes) = match alike {
            Some((at, other)) => {
                known.remove(at);
                if other.arrow.metadata() == schema.arrow.metadata() {
                    (other, 0)
                } else {
                    let arrow = Schema::new_with_metadata(other.arrow.fields().clone(), schema.arrow.metadata().clone());
                    let own = FileSchema {
                        arrow: Arc::new(arrow),
                        parquet: Arc::clone(&other.parquet),
                        leaves: schema.leaves.clone(),
                        readings: schema.readings.clone(),
                        is_encrypted: schema.is_encrypted,
                        columns: Arc::clone(&other.columns),
                    };
                    let bytes = own.metadata_bytes() + size_of_val(&own.leaves[..]) + size_of::<FileSchema>();
                    (Arc::new(own), bytes)
                }
            }
            None => (Arc::clone(schema), schema.weight_bytes()),
        };
        known.push_front(Arc::downgrade(&shared));
        known.truncate(KNOWN_SCHEMAS);
        (shared, bytes)
    }
}

#[cfg(test)]
mod tests {
    use flightcache_datafusion::schema::check_widths;
    use flightcache_proto::ErrorKind;

    use super::*;

    #[test]
    fn wide_values_are_refused_by_name() {
        let list = DataType::FixedSizeList(Arc::new(Field::new("item", DataType::Int64, true)), i32::MAX);
        for wide in
            [DataType::FixedSizeBinary(i32::MAX), list.clone(), DataType::Struct(vec![Field::new("x", list, true)].into())]
        {
            let error = check_widths(&Schema::new(vec![Field::new("w", wide, true)])).unwrap_err();
            assert!(error.kind == ErrorKind::Unsupported && error.message.contains("\"w\""), "{error}");
        }
        assert!(check_widths(&Schema::new(vec![Field::new("b", DataType::FixedSizeBinary(16), true)])).is_ok());
    }

    #[test]
    fn dictionaries_give_way_at_every_level() {
        let dictionary = DataType::Dictionary(Box::new(DataType::Int8), Box::new(DataType::Utf8));
        let list = DataType::List(Arc::new(Field::new("item", dictionary.clone(), true)));
        let schema = Schema::new(vec![
            Field::new("d", dictionary, false),
            Field::new("l", list, true),
            Field::new("i", DataType::Int64, true),
        ]);
        let announced = announced_schema(&schema);
        assert_eq!(announced.field(0), &Field::new("d", DataType::Utf8, false));
        assert_eq!(announced.field(1).data_type(), &DataType::List(Arc::new(Field::new("item", DataType::Utf8, true))));
        assert_eq!(announced.field(2), schema.field(2));
        let views = DataType::List(Arc::new(Field::new("item", DataType::Utf8View, true)));
        let plain = sql_schema(&Schema::new(vec![Field::new("v", views, true)]));
        assert_eq!(plain.field(0).data_type(), announced.field(1).data_type());
    }
}
