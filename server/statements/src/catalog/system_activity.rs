//! The columns of `system.statements` and `pg_stat_activity`.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int32Array, Int64Array, StringArray, TimestampMicrosecondArray, new_null_array};
use arrow::datatypes::DataType;
use chrono::Utc;
use flightcache_postgres::catalog::oid_of;
use flightcache_proto::action::StatementUsage;

use super::system::{Columns, reals, texts};
use crate::activity::{ACTIVE, ConnectionActivity};

/// Returns the columns of `system.statements`, with one row for each statement and for each connection without a statement.
///
/// The row of such a connection has no statement text and no running times, so that a query for long statements skips it.
pub(super) fn statements(statements: &[StatementUsage], connections: &[ConnectionActivity]) -> Columns {
    let by_statement: HashMap<_, _> =
        connections.iter().flat_map(|open| open.statements.iter().map(move |id| (id, open))).collect();
    let mut rows: Vec<_> =
        statements.iter().map(|running| (Some(running), by_statement.get(&running.statement.id).copied())).collect();
    let listed: HashSet<_> = rows.iter().filter_map(|(_, open)| Some(&(*open)?.id)).collect();
    rows.extend(connections.iter().filter(|open| !listed.contains(&open.id)).map(|open| (None, Some(open))));
    let either = |of_statement: fn(&StatementUsage) -> &str, of_connection: fn(&ConnectionActivity) -> &str| {
        texts(&rows, |(running, open)| running.map(of_statement).or(open.map(of_connection)))
    };
    let now = Utc::now().timestamp_micros();
    let idle_seconds =
        |open: &ConnectionActivity| (open.state != ACTIVE).then(|| now.saturating_sub(open.changed_us).max(0) as f64 / 1e6);
    vec![
        ("id", either(|running| &running.statement.id, |open| &open.id)),
        ("node", either(|running| &running.statement.node, |open| &open.node)),
        ("user_name", either(|running| &running.user, |open| &open.user)),
        ("running_seconds", reals(&rows, |row| Some(row.0?.statement.running_ms as f64 / 1e3))),
        ("cpu_seconds", reals(&rows, |row| Some(row.0?.cpu_us as f64 / 1e6))),
        ("statement", texts(&rows, |row| Some(&row.0?.statement.sql))),
        ("state", texts(&rows, |row| Some(row.1.map_or(ACTIVE, |open| &open.state)))),
        ("idle_seconds", reals(&rows, |row| idle_seconds(row.1?))),
        ("connection_id", texts(&rows, |row| Some(&row.1?.id))),
        ("pid", Arc::new(rows.iter().map(|row| Some(row.1?.process_id)).collect::<Int32Array>())),
    ]
}

/// Returns the columns of `pg_stat_activity`, as `PostgreSQL` 15 defines them.
pub(super) fn pg_stat_activity(rows: &[ConnectionActivity]) -> Columns {
    let times = |value: fn(&ConnectionActivity) -> Option<i64>| -> ArrayRef {
        Arc::new(rows.iter().map(value).collect::<TimestampMicrosecondArray>().with_timezone("UTC"))
    };
    let nulls = |data_type| new_null_array(&data_type, rows.len());
    let addresses = || rows.iter().map(|open| open.address.parse::<SocketAddr>().ok());
    let when_idle = |value| texts(rows, move |open| (open.state != ACTIVE).then_some(value));
    vec![
        ("datid", Arc::new(Int64Array::from_iter_values(rows.iter().map(|open| oid_of(&open.database).into())))),
        ("datname", texts(rows, |open| Some(&open.database))),
        ("pid", Arc::new(Int32Array::from_iter_values(rows.iter().map(|open| open.process_id)))),
        ("leader_pid", nulls(DataType::Int32)),
        ("usesysid", nulls(DataType::Int64)),
        ("usename", texts(rows, |open| Some(&open.session_user))),
        ("application_name", texts(rows, |open| Some(&open.application))),
        ("client_addr", Arc::new(addresses().map(|from| Some(from?.ip().to_canonical().to_string())).collect::<StringArray>())),
        ("client_hostname", nulls(DataType::Utf8)),
        ("client_port", Arc::new(addresses().map(|from| Some(i32::from(from?.port()))).collect::<Int32Array>())),
        ("backend_start", times(|open| Some(open.connected_us))),
        ("xact_start", times(|open| open.transaction_us)),
        ("query_start", times(|open| open.statement_us)),
        ("state_change", times(|open| Some(open.changed_us))),
        ("wait_event_type", when_idle("Client")),
        ("wait_event", when_idle("ClientRead")),
        ("state", texts(rows, |open| Some(&open.state))),
        ("backend_xid", nulls(DataType::Int64)),
        ("backend_xmin", nulls(DataType::Int64)),
        ("query_id", nulls(DataType::Int64)),
        ("query", texts(rows, |open| Some(&open.sql))),
        ("backend_type", texts(rows, |_| Some("client backend"))),
    ]
}
