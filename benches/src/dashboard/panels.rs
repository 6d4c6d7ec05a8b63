//! The panels of the dashboard, and the windows that they look at.

use std::time::Duration;

use arrow::temporal_conversions::timestamp_us_to_datetime;

/// How far back a panel looks.
const WINDOW: Duration = Duration::from_hours(24);

/// What a server can reuse of a panel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PanelKind {
    /// Filters and exact aggregates of few groups.
    Aggregates,
    /// Approximate aggregates.
    Sketches,
    /// An aggregate over a join with the dimension table.
    Join,
    /// A top-k, or an aggregate of too many groups.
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

/// By which fraction numbers of two results may differ.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    /// Between two sides that run `DataFusion`.
    pub(super) same_engine: f64,
    pub(super) other_engine: f64,
}

/// Sums of floats depend on the order of their terms.
pub(super) const EXACT: Tolerance = Tolerance { same_engine: 1e-9, other_engine: 1e-9 };
/// A `HyperLogLog` does not depend on the order of its rows. `DuckDB`'s has 64 registers, which make a standard error of 13 %.
const DISTINCT: Tolerance = Tolerance { same_engine: 0.0, other_engine: 0.5 };
/// A t-digest does depend on it.
const PERCENTILE: Tolerance = Tolerance { same_engine: 0.05, other_engine: 0.05 };

/// A statement whose rows have one order.
#[derive(Debug)]
pub(super) struct Panel {
    pub(super) name: &'static str,
    pub(super) kind: PanelKind,
    pub(super) tolerance: Tolerance,
    /// `$window` stands for the conditions of a [`Window`].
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

/// The rows that a viewer looks at.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// In microseconds since 1970. It is aligned with no bucket and no file.
    pub(super) end_us: i64,
    /// Leaves out the rows with this value of `bytes`. Statistics cannot prove that, so each value makes a new filter for every row group.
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
