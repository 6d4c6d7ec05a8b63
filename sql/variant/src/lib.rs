//! Parquet's VARIANT as Arrow arrays: paths, casts and JSON, with `DuckDB`'s results.
//!
//! ```text
//!  struct array --read/--> a Value for each row --extraction/: a path--> Value --+-- cast/ --> an array of a type
//!                                                                                +-- text.rs --> JSON, text, a type's name
//!                                                                                +-- order.rs --> a key to compare by
//!                                                                                +-- unshred.rs --> an unshredded variant
//! ```
//!
//! The formats are those of `VariantEncoding.md` and `VariantShredding.md` in Apache's parquet-format. `schema.rs` finds variants
//! among Arrow's and Parquet's types.
//!
//! Tests: `sql/variant/src/tests.rs`, `ci/tests/test_variant.py`.

mod cast;
mod extraction;
mod order;
mod read;
mod schema;
#[cfg(test)]
mod tests;
mod text;
mod unshred;

pub use self::cast::CastType;
pub use self::extraction::{Extraction, Step, Target};
pub use self::order::ranked_constant;
pub use self::schema::{
    annotate_variants, as_variant, has_variant_layout, holds_variant, is_variant, mark_variants, unshredded_type,
};
pub use self::text::{json_texts, variants_as_json};
pub use self::unshred::unshred;

/// The name of the internal SQL function that extracts a value from a variant. Its arguments are the variant, and an
/// [`Extraction`] as a string literal.
pub const EXTRACT_FUNCTION: &str = "_variant";
