//! Backslash commands, in the shell and in scripts.

use clap::ValueEnum as _;
use flightcache::{Client, Error, Result};

use crate::output::{self, Format, Presentation, Target};
use crate::terminal::{print_line, print_note};

const HELP: &str = "\
Statements end with a semicolon and may take several lines.
  SELECT count(*) FROM 's3://lake/trips/';       any URL that the server may read
  EXPLAIN ANALYZE SELECT …;                      the plan, and the time of each step
  SET dialect = 'postgres';                      later statements run as on the PostgreSQL port
Commands end with their line.
  \\d NAME                                        the columns of a table, a view or a URL
  \\d, \\dt [PATTERN]                              the tables and views, such as \\dt trip*
  \\format [table|vertical|csv|json]              how results are printed
  \\x [on|off]                                    switches between table and vertical
  \\?                                             this help
  \\q                                             ends the shell, as Ctrl-D does
Tab completes or lists names. The arrow keys recall what was typed, and Ctrl-R searches it.
Ctrl-C cancels the statement that runs, or clears what is typed.";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ShellCommand {
    /// Runs this SQL statement, which describes or lists tables.
    Ask(String),
    /// Sets the output format, or prints the current format if `None`.
    Format(Option<Format>),
    /// Switches between the table and the vertical format.
    Toggle,
    Help,
    Quit,
}

impl ShellCommand {
    /// Parses a shell command, including its leading backslash.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let (name, argument) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        Ok(match (name, argument.trim()) {
            ("\\d", "") => Self::Ask(tables("")),
            ("\\dt", pattern) => Self::Ask(tables(pattern)),
            ("\\d", url) if url.contains("://") && !url.starts_with(['\'', '"']) => {
                Self::Ask(format!("DESCRIBE {}", literal(url)))
            }
            ("\\d", table) => Self::Ask(format!("DESCRIBE {table}")),
            ("\\format", "") => Self::Format(None),
            ("\\format", format) => Self::Format(Some(Format::from_str(format, true).map_err(|_| {
                Error::invalid(format!("unknown format {format:?}; there are table, vertical, csv, json, arrow and parquet"))
            })?)),
            ("\\x", "") => Self::Toggle,
            ("\\x", "on") => Self::Format(Some(Format::Vertical)),
            ("\\x", "off") => Self::Format(Some(Format::Table)),
            ("\\x", _) => return Err(Error::invalid("\\x takes on, off or no argument")),
            ("\\?", "") => Self::Help,
            ("\\q", "") => Self::Quit,
            ("\\?" | "\\q", _) => return Err(Error::invalid(format!("{name} takes no argument"))),
            _ => return Err(Error::invalid(format!("unknown command {name}; there are \\d, \\dt, \\format, \\x, \\? and \\q"))),
        })
    }

    /// Executes the command. [`ShellCommand::Quit`] does nothing, because the caller handles it.
    pub(crate) async fn run(&self, client: &Client, target: &mut Target) -> Result<()> {
        match self {
            Self::Ask(statement) => output::sql(client, statement, target, Presentation::AllRows).await,
            Self::Format(Some(format)) => {
                target.format = *format;
                Ok(())
            }
            Self::Toggle => {
                target.format = if target.format == Format::Vertical { Format::Table } else { Format::Vertical };
                print_note(&format!("the format is {:?}", target.format).to_lowercase());
                Ok(())
            }
            Self::Format(None) => print_line(&format!("{:?}", target.format).to_lowercase()),
            Self::Help => print_line(HELP),
            Self::Quit => Ok(()),
        }
    }
}

/// Builds the SQL statement for `\dt`, which lists tables. `pattern` may use the wildcards `*` and `?`, and may include a schema
/// and a catalog.
fn tables(pattern: &str) -> String {
    let mut like = String::new();
    for character in pattern.chars() {
        match character {
            '*' => like.push('%'),
            '?' => like.push('_'),
            '%' | '_' | '\\' => like.extend(['\\', character]),
            _ => like.push(character),
        }
    }
    let names = ["table_name", "table_schema || '.' || table_name", "table_catalog || '.' || table_schema || '.' || table_name"];
    let name = names[pattern.matches('.').count().min(2)];
    let matching = if pattern.is_empty() { String::new() } else { format!(" AND ({name}) ILIKE {}", literal(&like)) };
    format!(
        "SELECT table_catalog, table_schema, table_name, table_type FROM information_schema.tables \
         WHERE table_schema <> 'information_schema'{matching} ORDER BY 1, 2, 3"
    )
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_their_arguments() {
        let ask = |statement: &str| Ok(ShellCommand::Ask(statement.to_owned()));
        assert_eq!(ShellCommand::parse("\\d  prod.sales.\"Orders\""), ask("DESCRIBE prod.sales.\"Orders\""));
        assert_eq!(ShellCommand::parse("\\d s3://lake/it's/"), ask("DESCRIBE 's3://lake/it''s/'"));
        assert_eq!(ShellCommand::parse("\\d 's3://lake/t/'"), ask("DESCRIBE 's3://lake/t/'"));
        assert_eq!(ShellCommand::parse("\\d"), ShellCommand::parse("\\dt"));
        assert_eq!(ShellCommand::parse("\\format CSV"), Ok(ShellCommand::Format(Some(Format::Csv))));
        assert!(tables("a_'*").contains(r"(table_name) ILIKE 'a\_''%'"));
        for (text, hint) in [("\\y", "\\dt"), ("\\", "\\dt"), ("\\format xml", "csv"), ("\\q now", "no argument")] {
            assert!(ShellCommand::parse(text).unwrap_err().message.contains(hint), "{text}");
        }
    }
}
