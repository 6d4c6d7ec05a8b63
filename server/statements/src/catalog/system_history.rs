//! The columns of `system.history`, `system.tables` and `table_snapshots`.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, Int64Array, TimestampMicrosecondArray};
use flightcache_proto::ScanStats;
use flightcache_proto::action::FinishedRequest;
use flightcache_table::{KnownTable, TableVersion};

use super::system::{Columns, reals, texts};

fn times<T>(rows: &[T], ms: fn(&T) -> Option<i64>) -> ArrayRef {
    Arc::new(rows.iter().map(|row| ms(row)?.checked_mul(1_000)).collect::<TimestampMicrosecondArray>().with_timezone("UTC"))
}

fn made_texts<T>(rows: &[T], value: impl Fn(&T) -> Option<String>) -> ArrayRef {
    Arc::new(rows.iter().map(value).collect::<arrow::array::StringArray>())
}

pub(super) fn history(rows: &[FinishedRequest]) -> Columns {
    let seconds = |us: u64| us as f64 / 1e6;
    let hidden_seconds = |us: fn(&FinishedRequest) -> u64| reals(rows, |row| (!row.is_concealed).then(|| seconds(us(row))));
    let cost = |count: fn(&ScanStats) -> u64| -> ArrayRef {
        Arc::new(rows.iter().map(|row| (!row.is_concealed).then(|| count(&row.stats).cast_signed())).collect::<Int64Array>())
    };
    let joined = |parts: Vec<String>| (!parts.is_empty()).then(|| parts.join(", "));
    let snapshot = |(url, snapshot): &(String, Option<String>)| Some(format!("{url}@{}", snapshot.as_ref()?));
    vec![
        ("id", texts(rows, |row| Some(&row.id))),
        ("node", texts(rows, |row| Some(&row.node))),
        ("user_name", texts(rows, |row| Some(&row.user))),
        ("application", texts(rows, |row| Some(&*row.application).filter(|name| !name.is_empty()))),
        ("kind", texts(rows, |row| Some(if row.is_scan { "scan" } else { "statement" }))),
        ("statement", texts(rows, |row| Some(&row.text))),
        ("outcome", texts(rows, |row| Some(&row.outcome))),
        ("started_at", times(rows, |row| Some(row.began_ms.cast_signed()))),
        ("elapsed_seconds", reals(rows, |row| Some(seconds(row.elapsed_us)))),
        ("waiting_seconds", reals(rows, |row| Some(seconds(row.waiting_us)))),
        ("planning_seconds", hidden_seconds(|row| row.planning_us)),
        ("running_seconds", hidden_seconds(FinishedRequest::running_us)),
        ("cpu_seconds", hidden_seconds(|row| row.stats.cpu_us)),
        ("sent_rows", Arc::new(Int64Array::from_iter_values(rows.iter().map(|row| row.stats.rows.cast_signed())))),
        ("sent_bytes", cost(|stats| stats.bytes)),
        ("store_requests", cost(|stats| stats.store_requests)),
        ("store_bytes", cost(|stats| stats.store_bytes)),
        ("chunks_hit", cost(|stats| stats.chunks_hit)),
        ("chunks_missed", cost(|stats| stats.chunks_missed)),
        ("chunks_evicted", cost(|stats| stats.chunks_evicted)),
        ("chunks_rewritten", cost(|stats| stats.chunks_rewritten)),
        ("masks_reused", cost(|stats| stats.masks_reused)),
        ("states_reused", cost(|stats| stats.states_reused)),
        ("answers_reused", cost(|stats| stats.answers_reused)),
        ("why_not_reused", made_texts(rows, FinishedRequest::why_not_reused)),
        ("is_stale", Arc::new(rows.iter().map(|row| Some(row.stats.stale)).collect::<BooleanArray>())),
        ("tables", made_texts(rows, |row| joined(row.tables.iter().map(|(url, _)| url.clone()).collect()))),
        ("snapshots", made_texts(rows, |row| joined(row.tables.iter().filter_map(snapshot).collect()))),
    ]
}

pub(super) fn tables(rows: &[KnownTable]) -> Columns {
    vec![
        ("table_name", texts(rows, |row| row.name.as_deref())),
        ("url", texts(rows, |row| Some(row.url.trim_end_matches('/')))),
        ("format", texts(rows, |row| row.format.as_deref())),
        ("snapshot", texts(rows, |row| row.snapshot.as_deref())),
        ("committed_at", times(rows, |row| row.committed_at_ms)),
        ("checked_at", times(rows, KnownTable::checked_at_ms)),
    ]
}

pub(super) fn snapshots(rows: &[TableVersion]) -> Columns {
    vec![
        ("version", made_texts(rows, |row| Some(row.version.to_string()))),
        ("committed_at", times(rows, |row| row.committed_at_ms)),
        ("is_current", Arc::new(rows.iter().map(|row| Some(row.is_current)).collect::<BooleanArray>())),
    ]
}
