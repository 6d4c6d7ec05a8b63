//! Recognizes variants in schemas. Arrow marks a struct with an extension type, and Parquet marks a group with an annotation.
//!
//! The Parquet library does not translate between these marks. Both schemas list their leaves in the same order, so a variant is
//! matched by the position of its `metadata` leaf.

use std::sync::{Arc, LazyLock};

use arrow::datatypes::{DataType, Field, Fields};
use flightcache_piece::{children, map_children};
use parquet::basic::LogicalType;
use parquet::errors::ParquetError;
use parquet::schema::types::{Type, TypePtr};

pub(crate) const METADATA: &str = "metadata";
pub(crate) const VALUE: &str = "value";
pub(crate) const TYPED_VALUE: &str = "typed_value";

const EXTENSION: &str = "arrow.parquet.variant";

pub(crate) static UNSHREDDED: LazyLock<Fields> =
    LazyLock::new(|| [METADATA, VALUE].into_iter().map(|part| Field::new(part, DataType::Binary, false)).collect());

/// Returns whether a field is a variant, shredded or not.
pub fn is_variant(field: &Field) -> bool {
    matches!(field.data_type(), DataType::Struct(_)) && field.extension_type_name() == Some(EXTENSION)
}

/// Returns whether a field is a variant, or has one at any depth.
pub fn holds_variant(field: &Field) -> bool {
    is_variant(field) || children(field.data_type()).iter().any(|child| holds_variant(child))
}

/// Returns whether a type has the fields in which a variant is stored, and no others.
pub fn has_variant_layout(data_type: &DataType) -> bool {
    let DataType::Struct(fields) = data_type else { return false };
    let is_bytes = |name| fields.find(name).is_some_and(|(_, field)| field.data_type().is_binary());
    let parts = usize::from(is_bytes(VALUE)) + usize::from(fields.find(TYPED_VALUE).is_some());
    is_bytes(METADATA) && parts > 0 && fields.len() == parts + 1
}

/// Returns the type of a variant that is not shredded: a struct of the binary fields `metadata` and `value`.
pub fn unshredded_type() -> DataType {
    DataType::Struct(UNSHREDDED.clone())
}

/// Marks a struct as a variant.
pub fn as_variant(field: Field) -> Field {
    with_extension(field, EXTENSION)
}

pub(crate) fn with_extension(mut field: Field, name: &str) -> Field {
    let entries = [("ARROW:extension:name", name), ("ARROW:extension:metadata", "")];
    field.metadata_mut().extend(entries.map(|(key, value)| (key.to_owned(), value.to_owned())));
    field
}

/// Returns `field` with the variant extension type on each struct whose group in `parquet` is annotated as a variant.
pub fn mark_variants(field: &Field, parquet: &Type) -> Field {
    fn find(node: &Type, is_in_variant: bool, leaves: &mut Vec<bool>) {
        let Type::GroupType { basic_info, fields } = node else { return leaves.push(is_in_variant && node.name() == METADATA) };
        let is_variant = matches!(basic_info.logical_type_ref(), Some(LogicalType::Variant(_)));
        for field in fields {
            find(field, is_variant, leaves);
        }
    }
    fn mark(field: &Field, leaves: &mut dyn Iterator<Item = bool>) -> Field {
        let mut is_annotated = false;
        let data_type = map_children(field.data_type(), |child| {
            if child.data_type().is_nested() {
                return Arc::new(mark(child, leaves));
            }
            is_annotated |= leaves.next() == Some(true);
            Arc::clone(child)
        });
        let field = field.clone().with_data_type(data_type);
        if is_annotated && has_variant_layout(field.data_type()) { as_variant(field) } else { field }
    }
    let mut leaves = Vec::new();
    find(parquet, false, &mut leaves);
    if leaves.contains(&true) { mark(field, &mut leaves.into_iter()) } else { field.clone() }
}

/// Returns `parquet` with the variant annotation on each group whose struct in `field` has the variant extension type.
pub fn annotate_variants(parquet: &TypePtr, field: &Field) -> Result<TypePtr, ParquetError> {
    fn find(field: &Field, is_in_variant: bool, leaves: &mut Vec<bool>) {
        if !field.data_type().is_nested() {
            return leaves.push(is_in_variant && field.name() == METADATA);
        }
        let is_variant = is_variant(field) && has_variant_layout(field.data_type());
        for child in children(field.data_type()) {
            find(child, is_variant, leaves);
        }
    }
    fn annotate(node: &TypePtr, leaves: &mut dyn Iterator<Item = bool>) -> Result<TypePtr, ParquetError> {
        let Type::GroupType { basic_info, fields } = node.as_ref() else { return Ok(Arc::clone(node)) };
        let mut is_marked = false;
        let fields = fields.iter().map(|field| {
            is_marked |= field.is_primitive() && leaves.next() == Some(true);
            annotate(field, leaves)
        });
        let fields = fields.collect::<Result<_, _>>()?;
        if !is_marked {
            return Ok(Arc::new(Type::GroupType { basic_info: basic_info.clone(), fields }));
        }
        let group = Type::group_type_builder(basic_info.name())
            .with_repetition(basic_info.repetition())
            .with_id(basic_info.has_id().then(|| basic_info.id()))
            .with_logical_type(Some(LogicalType::variant(Some(1))));
        group.with_fields(fields).build().map(Arc::new)
    }
    let mut leaves = Vec::new();
    find(field, false, &mut leaves);
    annotate(parquet, &mut leaves.into_iter())
}
