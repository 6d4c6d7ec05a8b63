//! The fields of Arrow's extension types that table formats have.

use arrow::datatypes::{DataType, Field, Fields};
use flightcache_datafusion::schema::{EXTENSION_NAME, UUID, VARIANT};
use flightcache_piece::children;
use flightcache_proto::{Error, ErrorKind, Result};

pub(super) fn uuid(name: &str, is_nullable: bool) -> Field {
    extension(Field::new(name, DataType::FixedSizeBinary(16), is_nullable), UUID)
}

pub(super) fn variant(name: &str, is_nullable: bool) -> Field {
    let parts: Fields = ["metadata", "value"].into_iter().map(|part| Field::new(part, DataType::Binary, false)).collect();
    extension(Field::new(name, DataType::Struct(parts), is_nullable), VARIANT)
}

fn extension(field: Field, name: &str) -> Field {
    field.with_metadata(
        [(EXTENSION_NAME.to_owned(), name.to_owned()), ("ARROW:extension:metadata".to_owned(), String::new())].into(),
    )
}

/// Refuses a variant column that a file has shredded. Its `value` alone would lack what was moved to `typed_value`.
pub(super) fn check_not_shredded(in_table: &Field, in_file: &Field) -> Result<()> {
    let is_variant = |field: &Field| {
        field.metadata().get(EXTENSION_NAME).is_some_and(|name| name == VARIANT) && !has_child(field, "typed_value")
    };
    let is_shredded = |field: &Field| has_child(field, "metadata") && has_child(field, "typed_value");
    if contains(in_table, &is_variant) && contains(in_file, &is_shredded) {
        let message = format!("column {:?} is a shredded variant, which is not supported", in_table.name());
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    Ok(())
}

fn has_child(field: &Field, name: &str) -> bool {
    children(field.data_type()).iter().any(|child| child.name() == name)
}

fn contains(field: &Field, is_it: &dyn Fn(&Field) -> bool) -> bool {
    is_it(field) || children(field.data_type()).iter().any(|child| contains(child, is_it))
}
