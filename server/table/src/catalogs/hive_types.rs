//! Translates the Hive types that Glue states into the SQL of declared columns. For example, `map<string,array<int>>` becomes
//! `MAP(VARCHAR, ARRAY<INT >)`.

use flightcache_proto::text::quote_identifier;

/// Maximum nesting depth of a type, which is limited because types are parsed recursively.
const MAX_DEPTH: usize = 32;

/// Returns the SQL for a Hive type, or `None` if the type is malformed, nests too deeply, or has no counterpart, such as
/// `uniontype`.
pub(super) fn sql_type(hive: &str) -> Option<String> {
    let mut rest = Rest(hive);
    let sql = rest.data_type(0)?;
    rest.0.trim().is_empty().then_some(sql)
}

/// The input that is not parsed yet.
struct Rest<'a>(&'a str);

impl<'a> Rest<'a> {
    /// Consumes and returns the input up to the first of the characters `ends`, or all input if none occurs.
    fn until(&mut self, ends: &[char]) -> &'a str {
        let (taken, rest) = self.0.split_at(self.0.find(ends).unwrap_or(self.0.len()));
        self.0 = rest;
        taken
    }

    /// Consumes the character `expected` if it comes next, ignoring white space.
    fn take(&mut self, expected: char) -> Option<()> {
        self.0 = self.0.trim_start().strip_prefix(expected)?;
        Some(())
    }

    /// Parses a type, and returns its SQL. A space precedes each `>` in the result, because SQL reads `>>` as one token.
    fn data_type(&mut self, depth: usize) -> Option<String> {
        let name = self.until(&['<', '>', '(', ',']).trim().to_ascii_lowercase();
        if self.take('<').is_none() {
            return self.primitive(&name);
        }
        let depth = Some(depth + 1).filter(|depth| *depth <= MAX_DEPTH)?;
        let sql = match name.as_str() {
            "array" => format!("ARRAY<{} >", self.data_type(depth)?),
            "map" => {
                let key = self.data_type(depth)?;
                self.take(',')?;
                format!("MAP({key}, {})", self.data_type(depth)?)
            }
            "struct" => {
                let mut fields = Vec::new();
                while fields.is_empty() || self.take(',').is_some() {
                    fields.push(format!("{} {}", quote_identifier(&self.field_name()?), self.data_type(depth)?));
                }
                format!("STRUCT<{} >", fields.join(", "))
            }
            _ => return None,
        };
        self.take('>').map(|()| sql)
    }

    /// Consumes a field name and its colon, and returns the name. Within backticks, a backtick is escaped by doubling it.
    fn field_name(&mut self) -> Option<String> {
        let mut pieces = Vec::new();
        while self.take('`').is_some() {
            pieces.push(self.until(&['`']));
            self.take('`')?;
        }
        let name = if pieces.is_empty() { self.until(&[':', '<', '>', ',']).trim().to_owned() } else { pieces.join("`") };
        self.take(':')?;
        (!name.is_empty()).then_some(name)
    }

    fn primitive(&mut self, name: &str) -> Option<String> {
        let mut numbers: Vec<u32> = Vec::new();
        if self.take('(').is_some() {
            numbers = self.until(&[')']).split(',').map(|number| number.trim().parse().ok()).collect::<Option<_>>()?;
            self.take(')')?;
        }
        Some(match (name, numbers.as_slice()) {
            ("boolean" | "tinyint" | "smallint" | "int" | "bigint" | "float" | "double" | "binary" | "date", []) => {
                name.to_ascii_uppercase()
            }
            ("byte", []) => "TINYINT".to_owned(),
            ("short", []) => "SMALLINT".to_owned(),
            ("integer", []) => "INT".to_owned(),
            ("long", []) => "BIGINT".to_owned(),
            ("double precision", []) => "DOUBLE".to_owned(),
            ("string" | "varchar" | "char", [] | [_]) => "VARCHAR".to_owned(),
            ("timestamp" | "timestamp_ntz", []) => "TIMESTAMP".to_owned(),
            ("timestamp with local time zone", []) => "TIMESTAMP WITH TIME ZONE".to_owned(),
            ("decimal" | "numeric", []) => "DECIMAL(10, 0)".to_owned(),
            ("decimal" | "numeric", [precision]) => format!("DECIMAL({precision}, 0)"),
            ("decimal" | "numeric", [precision, scale]) => format!("DECIMAL({precision}, {scale})"),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{DataType, TimeUnit};

    use super::*;
    use crate::definition::TableDefinition;

    fn arrow_type(hive: &str) -> DataType {
        let definition = TableDefinition::new("s3://lake/t/", vec![format!("c {}", sql_type(hive).unwrap())], Vec::new());
        definition.unwrap().declaration().unwrap().fields[0].data_type().clone()
    }

    #[test]
    fn primitives_become_the_types_that_hive_means() {
        for (hive, expected) in [
            ("tinyint", DataType::Int8),
            ("INT", DataType::Int32),
            ("bigint", DataType::Int64),
            ("float", DataType::Float32),
            ("double", DataType::Float64),
            ("decimal", DataType::Decimal128(10, 0)),
            ("decimal( 12, 2 )", DataType::Decimal128(12, 2)),
            ("varchar(65535)", DataType::Utf8),
            ("binary", DataType::Binary),
            ("date", DataType::Date32),
            ("timestamp", DataType::Timestamp(TimeUnit::Microsecond, None)),
            ("timestamp with local time zone", DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()))),
        ] {
            assert_eq!(arrow_type(hive), expected, "{hive}");
        }
    }

    #[test]
    fn nested_types_keep_their_names() {
        let hive = "struct<Order id:array<array<int>>, `a:``\"b`:map<string,struct<select:decimal(5,1)>>>";
        let DataType::Struct(fields) = arrow_type(hive) else { panic!("a struct") };
        assert_eq!(fields.iter().map(|field| field.name().as_str()).collect::<Vec<_>>(), ["Order id", "a:`\"b"]);
        assert!(matches!(fields[0].data_type(), DataType::List(item) if matches!(item.data_type(), DataType::List(_))));
        assert!(matches!(fields[1].data_type(), DataType::Map(..)));
    }

    #[test]
    fn other_texts_are_no_types() {
        let deep = format!("{}int{}", "array<".repeat(100_000), ">".repeat(100_000));
        for hive in
            ["", "uniontype<int,string>", "array<int", "array<int>>", "struct<>", "map<int>", "int, b int", "int(3)", &deep]
        {
            assert_eq!(sql_type(hive), None);
        }
    }
}
