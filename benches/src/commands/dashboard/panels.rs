//! The panels of the dashboard, and the time windows that they query.

use std::time::Duration;

use arrow::temporal_conversions::timestamp_us_to_datetime;

/// The length of the time window that each panel queries.
const WINDOW: Duration = Duration::from_hours(24);

/// Classifies a dashboard query by the kind of intermediate results that a server can cache for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PanelKind {
    /// Filters and exact aggregates of few groups.
    Aggregates,
    /// Approximate aggregates.
    Sketches,
    /// An aggregate over a join with the dimension table.
    Join,
    /// A query whose intermediate results cannot be cached: a top-k, or an aggregation with too many groups.
    NotReusable,
}

impl PanelKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Aggregates => "filters and aggregates",
            Self::Sketches => "approximate aggregates",
            Self::Join => "join",
            Self::NotReusable => "not reusable",
        }
    }
}

/// The maximum relative difference that is allowed between numbers in two results.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    /// The tolerance when both results come from `DataFusion`.
    pub(super) same_engine: f64,
    pub(super) other_engine: f64,
}

/// The tolerance for exact aggregates. It is not zero, because a sum of floats depends on the order of its terms.
pub(super) const EXACT: Tolerance = Tolerance { same_engine: 1e-9, other_engine: 1e-9 };
/// The tolerance for approximate distinct counts. A `HyperLogLog` does not depend on the order of its rows, but `DuckDB`'s
/// has only 64 registers, which gives a standard error of 13 %.
const DISTINCT: Tolerance = Tolerance { same_engine: 0.0, other_engine: 0.5 };
/// The tolerance for approximate percentiles. A t-digest depends on the order of its rows, even within one engine.
const PERCENTILE: Tolerance = Tolerance { same_engine: 0.05, other_engine: 0.05 };

/// A dashboard panel. Its statement returns rows in a deterministic order, so that results can be compared.
#[derive(Debug)]
pub(super) struct Panel {
    pub(super) name: &'static str,
    pub(super) kind: PanelKind,
    pub(super) tolerance: Tolerance,
    /// The statement, in which `$window` stands for the conditions of a [`Window`].
    sql: &'static str,
}

pub(super) const PANELS: [Panel; 12] = [
    Panel {
        name: "traffic by 5 minutes",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT date_bin(INTERVAL '5 minutes', ts, TIMESTAMP '2026-01-01 00:00:00') AS bucket, count(*) AS requests, \
              sum(bytes) AS sent FROM events WHERE $window GROUP BY 1 ORDER BY 1",
    },
    Panel {
        name: "services by hour",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT date_trunc('hour', ts) AS bucket, service, count(*) AS requests, avg(latency_ms) AS mean_ms, \
              max(latency_ms) AS max_ms FROM events WHERE $window GROUP BY 1, 2 ORDER BY 1, 2",
    },
    Panel {
        name: "status classes",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT CASE WHEN status >= 500 THEN 'failed' WHEN status >= 400 THEN 'refused' ELSE 'ok' END AS outcome, \
              count(*) AS requests, count(user_id) AS signed_in FROM events WHERE $window GROUP BY 1 ORDER BY 1",
    },
    Panel {
        name: "errors of three services",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT date_bin(INTERVAL '15 minutes', ts, TIMESTAMP '2026-01-01 00:00:00') AS bucket, count(*) AS requests, \
              count(*) FILTER (WHERE status >= 500) AS errors, sum(bytes) FILTER (WHERE latency_ms > 500) AS slow_bytes \
              FROM events WHERE $window AND service IN ('service-00', 'service-03', 'service-07') GROUP BY 1 ORDER BY 1",
    },
    Panel {
        name: "devices",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT device['os'] AS os, device['browser'] AS browser, count(*) AS requests, avg(latency_ms) AS mean_ms \
              FROM events WHERE $window GROUP BY 1, 2 ORDER BY 1 NULLS LAST, 2 NULLS LAST",
    },
    Panel {
        name: "slow endpoints",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT endpoint, count(*) AS requests, max(latency_ms) AS max_ms FROM events \
              WHERE $window AND latency_ms > 250 AND endpoint LIKE '/api/%' GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
    },
    Panel {
        name: "countries of each service",
        kind: PanelKind::Aggregates,
        tolerance: EXACT,
        sql: "SELECT service, count(DISTINCT country) AS countries, sum(revenue) AS revenue FROM events \
              WHERE $window AND status = 200 GROUP BY 1 ORDER BY 1",
    },
    Panel {
        name: "users by hour",
        kind: PanelKind::Sketches,
        tolerance: DISTINCT,
        sql: "SELECT date_trunc('hour', ts) AS bucket, approx_distinct(user_id) AS users FROM events WHERE $window \
              GROUP BY 1 ORDER BY 1",
    },
    Panel {
        name: "latency percentiles",
        kind: PanelKind::Sketches,
        tolerance: PERCENTILE,
        sql: "SELECT service, approx_percentile_cont(latency_ms, 0.5) AS p50, approx_percentile_cont(latency_ms, 0.9) AS p90 \
              FROM events WHERE $window AND service IN ('service-00', 'service-01', 'service-02') GROUP BY 1 ORDER BY 1",
    },
    Panel {
        name: "revenue by plan",
        kind: PanelKind::Join,
        tolerance: EXACT,
        sql: "SELECT tenants.plan, tenants.region, count(*) AS requests, sum(revenue) AS revenue \
              FROM events JOIN tenants ON events.tenant_id = tenants.tenant_id WHERE $window GROUP BY 1, 2 ORDER BY 1, 2",
    },
    Panel {
        name: "heaviest users",
        kind: PanelKind::NotReusable,
        tolerance: EXACT,
        sql: "SELECT user_id, sum(bytes) AS sent FROM events WHERE $window AND user_id IS NOT NULL \
              GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
    },
    Panel {
        name: "slowest requests",
        kind: PanelKind::NotReusable,
        tolerance: EXACT,
        sql: "SELECT event_id, ts, endpoint, latency_ms FROM events WHERE $window ORDER BY latency_ms DESC, event_id LIMIT 20",
    },
];

/// The time window that a viewer queries, with an optional extra filter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// The end of the window, in microseconds since the Unix epoch. It is not aligned with any time bucket or file.
    pub(super) end_us: i64,
    /// If set, adds the filter `bytes <> value` to the query. Using a new value each time defeats the server's result cache,
    /// because min/max statistics cannot optimise this filter away.
    pub(super) without_bytes: Option<i64>,
}

impl Window {
    pub(super) fn conditions(self) -> String {
        let time = |us: i64| timestamp_us_to_datetime(us).unwrap_or_default();
        let start = time(self.end_us - WINDOW.as_micros() as i64);
        let more = self.without_bytes.map_or_else(String::new, |bytes| format!(" AND bytes <> {bytes}"));
        format!("ts >= TIMESTAMP '{start}' AND ts < TIMESTAMP '{}'{more}", time(self.end_us))
    }
}

impl Panel {
    pub(super) fn statement(&self, window: Window) -> String {
        self.sql.replace("$window", &window.conditions())
    }
}
