//! Builds fields of the Arrow extension types that table formats use.

use arrow::datatypes::{DataType, Field};
use flightcache_datafusion::schema::{EXTENSION_NAME, UUID};
use flightcache_variant::{as_variant, unshredded_type};

pub(crate) fn uuid(name: &str, is_nullable: bool) -> Field {
    extension(Field::new(name, DataType::FixedSizeBinary(16), is_nullable), UUID)
}

/// Returns a field of the unshredded variant type. Each file may shred the variant differently, and is converted to this type.
pub(crate) fn variant(name: &str, is_nullable: bool) -> Field {
    as_variant(Field::new(name, unshredded_type(), is_nullable))
}

fn extension(field: Field, name: &str) -> Field {
    field.with_metadata(
        [(EXTENSION_NAME.to_owned(), name.to_owned()), ("ARROW:extension:metadata".to_owned(), String::new())].into(),
    )
}
