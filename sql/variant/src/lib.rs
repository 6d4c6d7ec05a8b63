//! Parquet's VARIANT as Arrow arrays: paths, casts and JSON, with `DuckDB`'s results.

mod extraction;

use arrow::datatypes::{DataType, Field};

pub use self::extraction::Extraction;

/// The function through which SQL takes a part of a variant. Its arguments are the variant, and an [`Extraction`] as a text literal.
pub const EXTRACT_FUNCTION: &str = "_variant";

/// Whether a field is a variant, shredded or not.
pub fn is_variant(field: &Field) -> bool {
    matches!(field.data_type(), DataType::Struct(_))
        && field.metadata().get("ARROW:extension:name").is_some_and(|name| name == "arrow.parquet.variant")
}
