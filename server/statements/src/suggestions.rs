//! Suggestions for a table that a statement does not find.

use flightcache_frontend::error::hint::near_tables;

use super::catalog::StatementSchema;

impl StatementSchema {
    /// The names and URLs that may have been meant, of those that the caller may see.
    pub(super) fn suggestions(&self, schema: &str, table: &str) -> Vec<String> {
        let names = self.own_names();
        let known = names.iter().flat_map(|(schema, tables)| tables.iter().map(|table| (schema.as_str(), table.as_str())));
        [near_tables(schema, table, known), self.cache().tables().urls_of_path(table, self.cache().caller())].concat()
    }
}
