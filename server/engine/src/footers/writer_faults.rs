//! What known writers get wrong, although their footers look valid.
//!
//! - **polars before 2.1** leaves a page with a NaN out of the bounds, and merges the pages' bounds of unsigned integers, wide
//!   decimals and nested text in a wrong order. It takes a NULL for `false`, and counts each NULL once for every page. Source:
//!   files of 1.10, 1.43, 1.44 and 2.0.
//! - **parquet-mr before 1.10 and parquet-cpp before 1.3** compare all values as signed (PARQUET-686). Before 1.8, parquet-mr
//!   also reused the buffers of its bounds (PARQUET-251). Sources: parquet-java's `CorruptStatistics`, Arrow's
//!   `HasCorrectStatistics`.
//! - **parquet-cpp before Arrow 4** compares decimals as unsigned bytes (PARQUET-1655).
//! - **xitongsys/parquet-go**, whose version is `latest`, and **arrow-go before 18.5** count NULLs wrongly. Sources: issues 515
//!   and 523 of the first, and pull request 489 of the second.
//! - **Arrow C++, and so pyarrow,** writes too narrow bounds for text from a dictionary array before 11 (Arrow's issue 15042).
//!   Before 6, it also counts no NULLs in such text (ARROW-12513).
//! - **`DuckDB` 1.5** can give an `ENUM` the bounds of its type, and flag them as exact (its issue 22548).
//! - **parquet-mr before 1.8** lets a page in `DELTA_BYTE_ARRAY` depend on the page before it (PARQUET-246).
//!
//! `DuckDB` distrusts no writer by name.

use parquet::basic::{ConvertedType, Encoding, SortOrder, Type as PhysicalType};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::schema::types::ColumnDescriptor;

/// Which statistics of a column may be wrong, in the footer and in the page index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriterFaults {
    pub(super) bounds: bool,
    pub(super) null_counts: bool,
    /// Whether bounds that are flagged as exact may be no values of the column.
    pub(super) exactness: bool,
}

impl WriterFaults {
    /// Returns the known faults of a writer for `column`. `created_by` is the footer's text, such as
    /// `parquet-mr version 1.8.1 (build 4aba4da)`.
    pub(super) fn of(created_by: Option<&str>, column: &ColumnDescriptor) -> Self {
        let created_by = created_by.unwrap_or_default();
        let physical = column.physical_type();
        let is_bytes = matches!(physical, PhysicalType::BYTE_ARRAY | PhysicalType::FIXED_LEN_BYTE_ARRAY);
        let is_signed = column.sort_order() == SortOrder::SIGNED;
        let of_bounds = |bounds| Self { bounds, ..Self::default() };
        let is_text = physical == PhysicalType::BYTE_ARRAY && !is_signed;
        match created_by.split(' ').next().unwrap_or_default() {
            // Early releases of polars identify themselves as `Arrow2`, whose writer they used.
            "Polars" | "Arrow2" if version(created_by) < (2, 1) => {
                let is_signed_integer = is_signed && matches!(physical, PhysicalType::INT32 | PhysicalType::INT64);
                let is_flat_text = is_text && column.path().parts().len() == 1;
                Self { bounds: !is_signed_integer && !is_flat_text, null_counts: true, exactness: false }
            }
            "parquet-mr" if version(created_by) < (1, 10) => {
                of_bounds(is_bytes || !is_signed && physical != PhysicalType::BOOLEAN)
            }
            "parquet-cpp" if version(created_by) < (1, 3) => {
                of_bounds(is_bytes || !is_signed && physical != PhysicalType::BOOLEAN)
            }
            // Since Arrow 4, this writer is named `parquet-cpp-arrow`.
            "parquet-cpp" | "parquet-cpp-arrow" if is_text && version(created_by) < (11, 0) => {
                Self { bounds: true, null_counts: version(created_by) < (6, 0), exactness: false }
            }
            "parquet-cpp" => of_bounds(is_bytes && column.converted_type() == ConvertedType::DECIMAL),
            "parquet-go" if version(created_by) < (18, 5) => Self { null_counts: true, ..Self::default() },
            "DuckDB" => Self { exactness: version(created_by) == (1, 5), ..Self::default() },
            _ => Self::default(),
        }
    }
}

/// Returns whether a chunk's pages may decode to wrong values.
pub(super) fn has_broken_deltas(created_by: Option<&str>, chunk: &ColumnChunkMetaData) -> bool {
    chunk.encodings().any(|encoding| encoding == Encoding::DELTA_BYTE_ARRAY)
        && created_by.is_some_and(|writer| writer.starts_with("parquet-mr") && version(writer) < (1, 8))
}

/// Returns the writer's major and minor version. A writer without a version counts as the oldest.
fn version(created_by: &str) -> (u32, u32) {
    let text = created_by.split_once(" version ").map_or("", |(_, text)| text.trim_start_matches('v'));
    let mut numbers = text.split(|character: char| !character.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parquet::schema::parser::parse_message_type;
    use parquet::schema::types::SchemaDescriptor;

    use super::*;

    const COLUMNS: &str = "message file {
        optional boolean flag;
        optional int32 day (DATE);
        optional int64 long;
        optional int64 unsigned (UINT_64);
        optional double double;
        optional int64 price (DECIMAL(18, 2));
        optional fixed_len_byte_array(16) wide (DECIMAL(38, 2));
        optional binary text (UTF8);
        optional group struct { optional int64 long; optional binary text (UTF8); }
    }";

    /// Returns the names of the columns whose bounds are distrusted, and whether any count of NULLs is distrusted.
    fn distrusted(created_by: Option<&str>) -> (String, bool) {
        let schema = SchemaDescriptor::new(Arc::new(parse_message_type(COLUMNS).unwrap()));
        let faults = |column: &ColumnDescriptor| WriterFaults::of(created_by, column);
        let names: Vec<String> =
            schema.columns().iter().filter(|column| faults(column).bounds).map(|column| column.path().string()).collect();
        (names.join(" "), schema.columns().iter().any(|column| faults(column).null_counts))
    }

    #[test]
    fn old_polars_is_trusted_only_for_the_bounds_of_signed_integers_and_flat_text() {
        for writer in
            ["Polars", "Polars 1", "Polars (python) version 2.0.0 (build 22a1)", "Arrow2 - Native Rust implementation of Arrow"]
        {
            assert_eq!(distrusted(Some(writer)), ("flag unsigned double wide struct.text".to_owned(), true), "{writer}");
        }
    }

    #[test]
    fn the_first_writers_are_trusted_only_for_signed_numbers() {
        for writer in [
            "parquet-mr",
            "parquet-mr (build 6aa2)",
            "parquet-mr version 1.5.0-cdh5.4.0 (build 0)",
            "parquet-mr version 1.9.0",
            "parquet-cpp version 1.2.1-SNAPSHOT",
        ] {
            assert_eq!(distrusted(Some(writer)), ("unsigned wide text struct.text".to_owned(), false), "{writer}");
        }
        assert_eq!(distrusted(Some("parquet-cpp version 1.5.1-SNAPSHOT")), ("wide text struct.text".to_owned(), true));
        assert_eq!(distrusted(Some("parquet-cpp-arrow version 10.0.1")), ("text struct.text".to_owned(), false));
    }

    #[test]
    fn other_writers_are_trusted() {
        for writer in [
            "Polars (python) version 2.1.0 (build 7f90)",
            "Polars version 10.0.0",
            "parquet-mr version 1.10.0 (build 031a)",
            "parquet-cpp-arrow version 11.0.0",
            "DuckDB version v1.1.3 (build 1986)",
            "",
        ] {
            assert_eq!(distrusted(Some(writer)), (String::new(), false), "{writer}");
        }
        assert_eq!(distrusted(None), (String::new(), false));
    }
}
