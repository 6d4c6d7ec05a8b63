//! The form of the names of tables and views, whether they are created or discovered.

/// Maximum length of a table or view name, in bytes.
pub const MAX_NAME_BYTES: usize = 256;

/// Returns the name under which a table or view in a writable schema is registered, such as `etl/orders`. The scratch dataset
/// that stores such a table has the same name.
pub fn name_in_schema(schema: &str, table: &str) -> String {
    format!("{schema}/{table}")
}
