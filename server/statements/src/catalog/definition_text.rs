//! Formats definitions as the SQL that creates them, for `SHOW CREATE`, `information_schema` and dumps.

use std::fmt::Write as _;

use datafusion::sql::sqlparser::keywords::ALL_KEYWORDS;
use flightcache_postgres::quote_literal;
use flightcache_proto::Result;
use flightcache_proto::text::quote_identifier;
use flightcache_table::{TableDefinition, ViewDefinition};

use crate::resolve::Names;

pub(crate) fn create_table(name: &str, table: &TableDefinition, format: &str) -> Result<String> {
    let location = quote_literal(table.url());
    // `CREATE EXTERNAL TABLE` cannot pin a table to an earlier version; only the configuration file can. Such a table is shown
    // as an equivalent view.
    if let Some((keyword, value)) = table.as_of() {
        return Ok(format!("CREATE VIEW {name} AS SELECT * FROM {location} {keyword} AS OF {}", quote_literal(value)));
    }
    let (columns, partitions) = table.declared_in_sql()?;
    let mut statement = format!("CREATE EXTERNAL TABLE {name}{} STORED AS {format}", in_parentheses(&columns));
    if !partitions.is_empty() {
        let _ = write!(statement, " PARTITIONED BY{}", in_parentheses(&partitions));
    }
    let options = [("allow_moved_paths", table.allow_moved_paths), ("full_schema", table.full_schema)];
    let mut options: Vec<String> = options.iter().filter(|(_, is_on)| *is_on).map(|(name, _)| format!("{name} true")).collect();
    options.extend(table.folder_time().map(|is_on| format!("folder_time {is_on}")));
    options
        .extend(table.exclude().map(|patterns| format!("exclude {}", quote_literal(&serde_json::json!(patterns).to_string()))));
    let options = if options.is_empty() { String::new() } else { format!(" OPTIONS{}", in_parentheses(&options)) };
    Ok(format!("{statement} LOCATION {location}{options}"))
}

pub(super) fn create_view(name: &str, view: &ViewDefinition, names: &Names) -> String {
    let columns: Vec<String> = view.columns.iter().map(String::as_str).map(identifier).collect();
    format!("CREATE VIEW {}{} AS {}", qualified(name, names.split(name)), in_parentheses(&columns), view.query)
}

/// Returns the SQL spelling of a name in the registry. `split` holds the schema and the table if the name is outside `public`.
pub(crate) fn qualified(name: &str, split: Option<(&str, &str)>) -> String {
    split.map_or_else(|| identifier(name), |(schema, table)| format!("{}.{}", identifier(schema), identifier(table)))
}

pub(crate) fn in_parentheses(items: &[String]) -> String {
    if items.is_empty() { String::new() } else { format!(" ({})", items.join(", ")) }
}

/// Returns `name` as an SQL identifier, in double quotes unless the name means the same without quotes.
pub(crate) fn identifier(name: &str) -> String {
    let is_plain = name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.chars().all(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '_'))
        && ALL_KEYWORDS.binary_search(&name.to_ascii_uppercase().as_str()).is_err();
    if is_plain { name.to_owned() } else { quote_identifier(name) }
}
