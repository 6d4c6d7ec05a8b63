//! The flags of `flightcache put` that override the detected format, encoding and column types of the input.

use arrow::array::timezone::Tz;
use arrow::datatypes::{DataType, Decimal128Type, Field, SchemaRef, TimeUnit, validate_decimal_precision_and_scale};
use clap::{Args, ValueEnum};
use encoding_rs::Encoding;
use flightcache::download::has_data_extension;
use flightcache::{Error, Result};
use flightcache_table::column_position;

use super::convert::Spelling;
use super::date::DateOrder;
use flightcache_text::number::DecimalMark;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum InputFormat {
    Parquet,
    Csv,
    Tsv,
    /// An array of objects, or one object on each line.
    #[value(aliases = ["jsonl", "ndjson"])]
    Json,
    /// Arrow IPC, as a file or a stream.
    Arrow,
}

#[derive(Args)]
#[command(next_help_heading = "Input")]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct InputArgs {
    /// The input's format. By default, it is detected from the first bytes and the extension.
    #[arg(long, value_enum)]
    pub(super) format: Option<InputFormat>,
    /// A column's type: text, int, float, decimal(P,S), bool, date, time, timestamp, timestamptz, or an Arrow type such as Int16.
    /// May be repeated.
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = column_type)]
    types: Vec<(String, DataType)>,
    /// Read every column without a --type as text.
    #[arg(long)]
    all_text: bool,
    #[arg(
        long,
        value_parser = super::lines::encoding,
        help = "The encoding of text without a byte order mark [possible values: utf-8, utf-16le, utf-16be, windows-1252, windows-1250, \
                iso-8859-15, gbk, euc-kr, or another label of the WHATWG Encoding Standard]"
    )]
    pub(super) encoding: Option<&'static Encoding>,
    /// Skip this many lines at the start, such as a title.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(super) skip_lines: u64,
    /// Whether the day or the month comes first in a date such as 01/02/2026.
    #[arg(long, value_enum)]
    pub(super) date_order: Option<DateOrder>,
    /// The time zone to assume for a timestamptz value that has no offset, such as UTC or Europe/Zurich.
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<Tz>,
    /// CSV: the character between cells, or `tab`.
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    pub(super) delimiter: Option<char>,
    /// CSV: whether the decimal mark is a point or a comma. The other character then separates thousands.
    #[arg(long, value_name = "point|comma", value_parser = decimal_mark)]
    pub(super) decimal: Option<DecimalMark>,
    /// CSV: a text that means NULL in every column. May be repeated.
    #[arg(long = "null", value_name = "TEXT", allow_hyphen_values = true)]
    pub(super) nulls: Vec<String>,
    /// CSV: the first row has the column names, even if they are numbers or some are empty.
    #[arg(long)]
    pub(super) header: bool,
    /// CSV: the first row is data. Columns are named by their positions.
    #[arg(long, conflicts_with = "header")]
    pub(super) no_header: bool,
    /// CSV: treat quotes as ordinary characters.
    #[arg(long)]
    pub(super) no_quotes: bool,
    /// CSV: keep the rows whose cells are all empty.
    #[arg(long)]
    pub(super) keep_empty_rows: bool,
    /// CSV: accept rows with too few cells, and fill the remaining columns with NULL.
    #[arg(long)]
    pub(super) short_rows: bool,
    /// The schema of the table that the input is appended to.
    #[arg(skip)]
    pub(super) table: Option<SchemaRef>,
}

impl InputArgs {
    /// Returns whether the input at `url` is read with a scan, as Parquet files and tables are. Other formats are downloaded.
    pub(crate) fn is_scan(&self, url: &str) -> Result<bool> {
        let is_scan = self.format.map_or_else(|| !has_data_extension(url), |format| format == InputFormat::Parquet);
        if is_scan { self.check(InputFormat::Parquet).map(|()| true).map_err(|e| super::within(url, e)) } else { Ok(false) }
    }

    /// Returns an error if a flag was given that does not apply to `format`.
    pub(super) fn check(&self, format: InputFormat) -> Result<()> {
        let of_csv = [
            ("delimiter", self.delimiter.is_some()),
            ("decimal", self.decimal.is_some()),
            ("null", !self.nulls.is_empty()),
            ("header", self.header),
            ("no-header", self.no_header),
            ("no-quotes", self.no_quotes),
            ("keep-empty-rows", self.keep_empty_rows),
            ("short-rows", self.short_rows),
        ];
        let of_text = [
            ("type", !self.types.is_empty()),
            ("all-text", self.all_text),
            ("encoding", self.encoding.is_some()),
            ("skip-lines", self.skip_lines > 0),
            ("date-order", self.date_order.is_some()),
            ("time-zone", self.time_zone.is_some()),
        ];
        let ignored = match format {
            InputFormat::Csv | InputFormat::Tsv => Vec::new(),
            InputFormat::Json => of_csv.to_vec(),
            InputFormat::Parquet | InputFormat::Arrow => [&of_csv[..], &of_text[..]].concat(),
        };
        let given = ignored.iter().find(|(_, is_given)| *is_given);
        given.map_or(Ok(()), |(flag, _)| Err(Error::invalid(format!("--{flag} does not apply to the format {format:?}"))))
    }

    /// Returns the name of the target table's column that matches `name`, ignoring case. Returns `name` itself if there is no
    /// match.
    pub(super) fn column_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.table_field(name).map_or(name, |field| field.name())
    }

    fn table_field(&self, name: &str) -> Option<&Field> {
        self.table.as_ref()?.fields().get(self.position(name)).map(AsRef::as_ref)
    }

    fn flagged_type(&self, name: &str) -> Option<DataType> {
        let given = self.types.iter().rfind(|(column, _)| self.column_name(column) == self.column_name(name));
        given.map(|(_, data_type)| data_type.clone()).or(self.all_text.then_some(DataType::Utf8))
    }

    /// Returns the field for the column `name`, if a flag or the target table declares its type.
    pub(super) fn declared(&self, name: &str) -> Option<Field> {
        self.flagged_type(name).map(|data_type| Field::new(name, data_type, true)).or_else(|| self.table_field(name).cloned())
    }

    /// Returns the parsing options for the column `name` that follow from the flags and the target table.
    pub(super) fn spelling(&self, name: &str) -> Spelling {
        Spelling {
            mark: DecimalMark::Point,
            order: self.date_order,
            zone: self.time_zone,
            is_strict: self.table_field(name).is_some() && self.flagged_type(name).is_none(),
        }
    }

    /// Returns the index of the column `name` in the target table. Returns `usize::MAX` for an unknown column, so that it sorts
    /// last.
    pub(super) fn position(&self, name: &str) -> usize {
        self.table.as_ref().and_then(|table| column_position(table.fields(), name)).unwrap_or(usize::MAX)
    }

    /// Returns an error if `--type` names a column that the input does not have.
    pub(super) fn check_types(&self, has_column: impl Fn(&str) -> bool) -> Result<()> {
        let unknown = self.types.iter().find(|(name, _)| !has_column(self.column_name(name)));
        unknown.map_or(Ok(()), |(name, _)| Err(Error::invalid(format!("--type names the column {name:?}, which is not there"))))
    }
}

fn delimiter(text: &str) -> Result<char, &'static str> {
    let character = if matches!(text, "tab" | "\\t") { Some('\t') } else { text.parse().ok() };
    character.filter(|c| !matches!(c, '"' | '\n' | '\r')).ok_or("it has to be `tab`, or one character other than a quote")
}

fn column_type(text: &str) -> Result<(String, DataType), String> {
    let (column, name) = text.rsplit_once('=').ok_or("the form is COLUMN=TYPE")?;
    let data_type = match name.trim().to_ascii_lowercase().as_str() {
        "text" | "string" | "varchar" => DataType::Utf8,
        "int" | "integer" | "bigint" => DataType::Int64,
        "float" | "double" => DataType::Float64,
        "bool" | "boolean" => DataType::Boolean,
        "date" => DataType::Date32,
        "time" => DataType::Time64(TimeUnit::Microsecond),
        "timestamp" => DataType::Timestamp(TimeUnit::Microsecond, None),
        "timestamptz" => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        lower => {
            let arrow = lower.strip_prefix("decimal(").map_or_else(|| name.to_owned(), |rest| format!("Decimal128({rest}"));
            arrow.parse().map_err(|_| format!("{name:?} is not a type such as text, int, float, decimal(12,2) or date"))?
        }
    };
    if let DataType::Decimal128(precision, scale) = data_type {
        validate_decimal_precision_and_scale::<Decimal128Type>(precision, scale).map_err(|e| e.to_string())?;
    }
    Ok((column.to_owned(), data_type))
}

fn decimal_mark(name: &str) -> Result<DecimalMark, &'static str> {
    match name {
        "point" | "." => Ok(DecimalMark::Point),
        "comma" | "," => Ok(DecimalMark::Comma),
        _ => Err("it is neither point nor comma"),
    }
}
