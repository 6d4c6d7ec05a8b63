//! Formats the output of `flightcache info` for an Iceberg, Delta or `DuckLake` table.

use arrow::temporal_conversions::timestamp_ms_to_datetime;
use bytesize::ByteSize;
use flightcache::TableSummary;
use flightcache::text::printable;

use crate::table::table;

/// Formats a summary of the table's snapshot, followed by one row for each column.
pub(crate) fn render(summary: &TableSummary) -> String {
    let format = match summary.format.as_str() {
        "iceberg" => "Iceberg",
        "delta" => "Delta",
        "ducklake" => "DuckLake",
        other => other,
    };
    let committed = summary.committed_at_ms.and_then(timestamp_ms_to_datetime).map(|at| format!(", committed {at} UTC"));
    let snapshot = format!("{}{}", summary.snapshot.as_deref().unwrap_or("none"), committed.unwrap_or_default());
    let partitioning = if summary.partitioning.is_empty() { "none".to_owned() } else { summary.partitioning.join(", ") };
    let facts = [
        ("format", format.to_owned()),
        ("snapshot", snapshot),
        ("partitioning", partitioning),
        ("files", format!("{} ({})", summary.files, ByteSize(summary.size_bytes))),
        ("rows", summary.rows.to_string()),
        ("deleted rows", summary.deleted_rows.to_string()),
        ("cached", format!("{} of {} chunks ({})", summary.resident_chunks, summary.chunks, ByteSize(summary.resident_bytes))),
    ];
    let facts = facts.map(|(name, value)| format!("{name:<14}{}", printable(&value))).join("\n");

    let mut columns = table(&["column", "type", "compressed", "cached", "chunks"], 2);
    for column in &summary.columns {
        let null = if column.nullable { "" } else { " not null" };
        columns.add_row(vec![
            printable(&column.name),
            format!("{}{null}", printable(&column.data_type)),
            ByteSize(column.compressed_bytes).to_string(),
            ByteSize(column.resident_bytes).to_string(),
            column.resident_chunks.to_string(),
        ]);
    }
    format!("{}\n{facts}\n{columns}", printable(&summary.location))
}

#[cfg(test)]
mod tests {
    use flightcache::action::ColumnInfo;

    use super::*;

    #[test]
    fn the_snapshot_is_shown_without_terminal_escapes() {
        let summary = TableSummary {
            format: "iceberg".into(),
            location: "s3://lake/\x1b[2J/".into(),
            snapshot: Some("-9007199254740993".into()),
            committed_at_ms: Some(86_400_250),
            partitioning: vec!["day(ts)".into(), "\u{9b}region".into()],
            columns: vec![ColumnInfo { name: "net\x07".into(), data_type: "Struct(\x1b)".into(), ..ColumnInfo::default() }],
            files: 3,
            rows: 90,
            deleted_rows: 10,
            chunks: 6,
            resident_chunks: 2,
            ..TableSummary::default()
        };
        let text = render(&summary);
        for line in [
            "format        Iceberg",
            "snapshot      -9007199254740993, committed 1970-01-02 00:00:00.250 UTC",
            "partitioning  day(ts), \\u009bregion",
            "files         3 (0 B)",
            "rows          90",
            "deleted rows  10",
            "cached        2 of 6 chunks (0 B)",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line}\n{text}");
        }
        assert!(
            text.contains("net") && !text.contains(|character: char| character.is_control() && character != '\n'),
            "{text:?}"
        );
        assert!(render(&TableSummary::default()).contains("snapshot      none\n"));
    }
}
