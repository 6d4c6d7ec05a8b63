//! How the columns of a put are stored. A type is written so that other engines read the same values, or it is refused.
//!
//! | put | read back as |
//! |---|---|
//! | dictionary, run-end encoded | the values' type |
//! | list view | list |
//! | timestamp or time in seconds, which Parquet lacks | milliseconds |
//! | 32-bit decimal of one digit | 64 bits |
//! | union, interval, negative scale, empty struct, width 0 | refused |
//! | any other | itself |

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU8;

use arrow::datatypes::{DataType, Field, FieldRef, Schema, TimeUnit};
use flightcache_datafusion::categories;
use flightcache_datafusion::schema::{EXTENSION_NAME, ICEBERG_SCHEMA, JSON, UUID, check_widths};
use flightcache_piece::{children, leaf_types, map_children, map_leaves};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_variant::annotate_variants;
use parquet::arrow::{ARROW_SCHEMA_META_KEY, ArrowSchemaConverter};
use parquet::basic::LogicalType;
use parquet::schema::types::{Type, TypePtr};

/// Maximum nesting depth of a column. Readers limit the depth of a schema, and a list takes two levels in Parquet.
const MAX_DEPTH: usize = 24;
const MAX_LEAVES: usize = 20_000;
/// Maximum number of leaves in one column. Their writers live at the same time, and each takes more than 100 KiB.
const MAX_COLUMN_LEAVES: usize = 1_024;

#[derive(Clone)]
pub(super) struct WriteLayout {
    /// How many columns the put's batches have.
    pub(super) inputs: usize,
    pub(super) columns: Vec<Column>,
    /// The partition columns of the input, which are not stored in the file. Each comes with the value from its `key=value`
    /// directory.
    pub(super) partitions: Vec<(Column, Option<String>)>,
    pub(super) metadata: HashMap<String, String>,
}

#[derive(Clone)]
pub(super) struct Column {
    /// The column's index in the put's batches, or `None` if the column is filled with NULLs.
    pub(super) input: Option<usize>,
    /// The field as readers see it.
    pub(super) field: FieldRef,
    /// The field as it is passed to the Parquet writer.
    pub(super) physical: FieldRef,
    pub(super) parquet: TypePtr,
    /// Number of upcoming row groups that are encoded without a dictionary.
    pub(super) plain_groups: Arc<AtomicU8>,
}

impl WriteLayout {
    pub(super) fn new(schema: &Schema) -> Result<Self> {
        if schema.fields().is_empty() {
            return Err(Error::invalid("a table with no columns cannot be written"));
        }
        if let Some(name) = duplicate_name(schema.fields()) {
            return Err(Error::invalid(format!("duplicate column {name:?}; give each column a name of its own")));
        }
        let columns = schema.fields().iter().enumerate().map(|(input, field)| Column::new(Some(input), field));
        let mut metadata = schema.metadata().clone();
        metadata.retain(|key, _| key != ARROW_SCHEMA_META_KEY && key != ICEBERG_SCHEMA && !key.starts_with("flightcache."));
        let columns = columns.take(MAX_LEAVES + 1).collect::<Result<_>>()?;
        let layout = Self { inputs: schema.fields().len(), columns, partitions: Vec::new(), metadata };
        if layout.leaves() > MAX_LEAVES {
            return Err(Error::new(
                ErrorKind::ResourceExhausted,
                format!("more than {MAX_LEAVES} columns, nested ones included"),
            ));
        }
        check_widths(&layout.schema())?;
        Ok(layout)
    }

    pub(super) fn schema(&self) -> Schema {
        let fields: Vec<_> = self.columns.iter().map(|column| Arc::clone(&column.field)).collect();
        Schema::new_with_metadata(fields, self.metadata.clone())
    }

    /// Returns the number of Parquet leaf columns.
    pub(super) fn leaves(&self) -> usize {
        self.columns.iter().map(|column| leaf_types(column.field.data_type()).len()).sum()
    }
}

impl Column {
    pub(super) fn new(input: Option<usize>, field: &Field) -> Result<Self> {
        let refused =
            |cause: String| Error::new(ErrorKind::Unsupported, format!("column {:?} cannot be written: {cause}", field.name()));
        let field = categories::marked(field, stored(field, 0).map_err(refused)?);
        if leaf_types(field.data_type()).len() > MAX_COLUMN_LEAVES {
            return Err(refused(format!("it has more than {MAX_COLUMN_LEAVES} nested fields; make them columns of their own")));
        }
        let mut annotations = Vec::new();
        let physical = Arc::new(map_leaves(&field, &mut |leaf| {
            annotations.push(annotation(leaf));
            leaf.clone().with_data_type(physical_type(leaf.data_type()))
        }));
        let parquet = ArrowSchemaConverter::new().convert(&Schema::new([Arc::clone(&physical)]));
        let parquet = parquet.and_then(|schema| annotated(&schema.root_schema().get_fields()[0], &mut annotations.into_iter()));
        let parquet = parquet.and_then(|parquet| annotate_variants(&parquet, &physical));
        Ok(Self {
            input,
            field: Arc::new(field),
            physical,
            plain_groups: Arc::default(),
            parquet: parquet.map_err(|e| refused(e.to_string()))?,
        })
    }
}

fn duplicate_name(fields: &[FieldRef]) -> Option<&String> {
    let mut seen = HashSet::new();
    fields.iter().map(|field| field.name()).find(|name| !seen.insert(*name))
}

/// Returns the field as readers will see it, or the reason why it cannot be stored.
fn stored(field: &Field, depth: usize) -> Result<Field, String> {
    use DataType as T;
    use TimeUnit::{Microsecond, Millisecond, Nanosecond, Second};
    let of_type =
        |data_type: DataType| Field::new(field.name(), data_type, field.is_nullable()).with_metadata(field.metadata().clone());
    let data_type = field.data_type();
    match data_type {
        _ if depth > MAX_DEPTH => Err(format!("it is nested more than {MAX_DEPTH} levels deep")),
        T::Dictionary(_, values) => stored(&of_type(values.as_ref().clone()), depth + 1),
        T::RunEndEncoded(_, values) => stored(&of_type(values.data_type().clone()), depth + 1),
        T::ListView(item) => stored(&of_type(T::List(Arc::clone(item))), depth),
        T::LargeListView(item) => stored(&of_type(T::LargeList(Arc::clone(item))), depth),
        T::Timestamp(Second, _) | T::Time32(Second) => Ok(of_type(physical_type(data_type))),
        // The Parquet library writes a decimal of precision 1 as INT64, and cannot read that back as a 32-bit decimal.
        T::Decimal32(1, scale) => Ok(of_type(T::Decimal64(1, *scale))),
        T::Null => Ok(field.clone().with_nullable(true)),
        T::Union(..) => Err("Parquet has no unions; use a struct".to_owned()),
        T::Interval(_) => {
            Err("Parquet's intervals have neither a sign nor nanoseconds; cast it to a duration or to text".to_owned())
        }
        T::FixedSizeBinary(..=0)
        | T::FixedSizeList(_, ..=0)
        | T::Time32(Microsecond | Nanosecond)
        | T::Time64(Second | Millisecond) => Err(format!("Parquet has no type for {data_type}")),
        T::Map(entries, _)
            if entries.is_nullable() || !matches!(children(entries.data_type()), [key, _] if !key.is_nullable()) =>
        {
            Err("a map needs entries of a key and a value, and only the value may be nullable".to_owned())
        }
        _ => {
            if let Some(name) = duplicate_name(children(data_type)) {
                return Err(format!("it has the duplicate field {name:?}"));
            }
            let fields = children(data_type).iter().map(|child| stored(child, depth + 1)).collect::<Result<_, _>>()?;
            Ok(of_type(with_children(data_type, fields)))
        }
    }
}

pub(super) fn with_children(data_type: &DataType, fields: Vec<Field>) -> DataType {
    let mut fields = fields.into_iter();
    map_children(data_type, |child| fields.next().map_or_else(|| Arc::clone(child), Arc::new))
}

fn physical_type(leaf: &DataType) -> DataType {
    match leaf {
        // Convert views to plain arrays, because copying a view array would keep all of its data buffers alive.
        DataType::Utf8View => DataType::Utf8,
        DataType::BinaryView => DataType::Binary,
        // The Parquet library would write `Date64` as plain integers, without a date annotation.
        DataType::Date64 => DataType::Date32,
        DataType::Timestamp(TimeUnit::Second, zone) => DataType::Timestamp(TimeUnit::Millisecond, zone.clone()),
        DataType::Time32(TimeUnit::Second) => DataType::Time32(TimeUnit::Millisecond),
        DataType::Decimal32(precision, scale) | DataType::Decimal64(precision, scale) => DataType::Decimal128(*precision, *scale),
        other => other.clone(),
    }
}

/// Maps all leaf types that Parquet stores alike to one representative type.
pub(super) fn representative(leaf: &DataType) -> DataType {
    match physical_type(leaf) {
        DataType::LargeUtf8 => DataType::Utf8,
        DataType::LargeBinary => DataType::Binary,
        DataType::Timestamp(unit, Some(_)) => DataType::Timestamp(unit, Some("UTC".into())),
        DataType::Decimal128(precision, scale) => DataType::Decimal256(precision, scale),
        other => other,
    }
}

fn annotation(leaf: &Field) -> Option<LogicalType> {
    match (leaf.metadata().get(EXTENSION_NAME)?.as_str(), leaf.data_type()) {
        (UUID, DataType::FixedSizeBinary(16)) => Some(LogicalType::Uuid),
        (JSON, text) if text.is_string() => Some(LogicalType::Json),
        _ => None,
    }
}

/// Returns a copy of a Parquet type whose leaves have the logical types from `annotations`, in order.
fn annotated(node: &TypePtr, annotations: &mut dyn Iterator<Item = Option<LogicalType>>) -> parquet::errors::Result<TypePtr> {
    Ok(Arc::new(match node.as_ref() {
        Type::GroupType { basic_info, fields } => Type::GroupType {
            basic_info: basic_info.clone(),
            fields: fields.iter().map(|field| annotated(field, annotations)).collect::<Result<_, _>>()?,
        },
        Type::PrimitiveType { basic_info, physical_type, type_length, .. } => {
            let Some(annotation) = annotations.next().flatten() else { return Ok(Arc::clone(node)) };
            Type::primitive_type_builder(basic_info.name(), *physical_type)
                .with_repetition(basic_info.repetition())
                .with_id(basic_info.has_id().then(|| basic_info.id()))
                .with_length(*type_length)
                .with_logical_type(Some(annotation))
                .build()?
        }
    }))
}
