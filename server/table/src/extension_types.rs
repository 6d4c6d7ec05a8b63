//! The fields of Arrow's extension types that table formats have.

use arrow::datatypes::{DataType, Field};
use flightcache_datafusion::schema::{EXTENSION_NAME, UUID};
use flightcache_variant::{as_variant, unshredded_type};

pub(super) fn uuid(name: &str, is_nullable: bool) -> Field {
    extension(Field::new(name, DataType::FixedSizeBinary(16), is_nullable), UUID)
}

/// Each file may shred it in its own way, and is converted.
pub(super) fn variant(name: &str, is_nullable: bool) -> Field {
    as_variant(Field::new(name, unshredded_type(), is_nullable))
}

fn extension(field: Field, name: &str) -> Field {
    field.with_metadata(
        [(EXTENSION_NAME.to_owned(), name.to_owned()), ("ARROW:extension:metadata".to_owned(), String::new())].into(),
    )
}
