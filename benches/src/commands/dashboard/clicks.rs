//! Defines six panels and the clicks that a viewer makes on them. Each click produces statements that have not been sent
//! before.

use super::panels::Window;

/// A panel that shows aggregates grouped by some keys. `$bucket` in a key stands for [`Click::bucket`].
pub(super) struct ClickPanel {
    pub(super) name: &'static str,
    keys: &'static [&'static str],
    aggregates: [&'static str; 3],
    /// Whether the panel shows only the top ten groups, ordered by the first aggregate.
    is_top_list: bool,
}

const REQUESTS: &str = "count(*) AS requests";
const SENT: &str = "sum(bytes) AS sent";
const REVENUE: &str = "sum(revenue) AS revenue";
const MEAN_MS: &str = "avg(latency_ms) AS mean_ms";
const MAX_MS: &str = "max(latency_ms) AS max_ms";

const fn panel(name: &'static str, keys: &'static [&'static str], aggregates: [&'static str; 3]) -> ClickPanel {
    ClickPanel { name, keys, aggregates, is_top_list: false }
}

pub(super) const CLICK_PANELS: [ClickPanel; 6] = [
    panel("traffic over time", &["date_trunc('$bucket', ts)"], [REQUESTS, SENT, MEAN_MS]),
    panel("services", &["service", "status"], [REQUESTS, MEAN_MS, MAX_MS]),
    panel("countries", &["country"], [REQUESTS, SENT, REVENUE]),
    panel("devices", &["device['os']", "device['browser']"], [REQUESTS, SENT, MEAN_MS]),
    panel("totals", &[], [REQUESTS, REVENUE, MAX_MS]),
    ClickPanel { is_top_list: true, ..panel("top endpoints", &["endpoint"], [REQUESTS, SENT, MAX_MS]) },
];

/// The state of the dashboard after a simulated user click: the filter, the grouping keys and the aggregates that all panels
/// use.
#[derive(Clone, Copy)]
pub(super) struct Click {
    filter: Option<&'static str>,
    bucket: &'static str,
    max_keys: usize,
    /// The aggregates that each panel shows, as indexes into [`ClickPanel::aggregates`].
    aggregates: &'static [usize],
    /// The sort direction of a top-ten panel, `ASC` or `DESC`.
    direction: &'static str,
}

/// The initial state of the panels, before any click.
pub(super) const OPENING: Click = Click { filter: None, bucket: "hour", max_keys: 2, aggregates: &[0, 1, 2], direction: "DESC" };

const fn pick(filter: &'static str) -> Click {
    Click { filter: Some(filter), ..OPENING }
}

const fn drill(bucket: &'static str, max_keys: usize, aggregates: &'static [usize], direction: &'static str) -> Click {
    Click { filter: None, bucket, max_keys, aggregates, direction }
}

/// Named sequences of simulated dashboard clicks. All clicks in one sequence query the same columns.
pub(super) const SERIES: [(&str, [Click; 7]); 3] = [
    (
        "a country",
        [
            pick("country = 'AK'"),
            pick("country = 'BL'"),
            pick("country IN ('AL', 'CM', 'FK')"),
            pick("country = 'AM'"),
            pick("country NOT IN ('AK', 'AL')"),
            pick("country = 'HN'"),
            pick("country IN ('AK', 'BK')"),
        ],
    ),
    (
        "a country, a service and statuses",
        [
            pick("country = 'AK' AND service = 'service-00' AND status >= 400"),
            pick("country = 'AL' AND service = 'service-01' AND status < 400"),
            pick("country IN ('AK', 'BK') AND service = 'service-02' AND status BETWEEN 400 AND 499"),
            pick("country = 'AK' AND service IN ('service-00', 'service-05') AND status < 300"),
            pick("country NOT IN ('AK', 'CL') AND service = 'service-00' AND status >= 500"),
            pick("country = 'BM' AND service <> 'service-01' AND status BETWEEN 200 AND 399"),
            pick("country IN ('AM', 'AN', 'DK') AND service = 'service-03' AND status <= 404"),
        ],
    ),
    (
        "a drill",
        [
            drill("day", 2, &[0, 1], "DESC"),
            drill("hour", 1, &[2], "DESC"),
            drill("day", 1, &[1, 0, 2], "DESC"),
            drill("hour", 2, &[2, 0], "ASC"),
            drill("day", 1, &[0], "ASC"),
            drill("hour", 1, &[1, 2], "ASC"),
            drill("day", 2, &[2, 1, 0], "DESC"),
        ],
    ),
];

/// The labels under which the timings of a sequence of dashboard clicks are reported. The last label covers the third and all
/// later clicks.
pub(super) const STAGES: [&str; 3] = ["first click", "second click", "later clicks"];

impl ClickPanel {
    pub(super) fn statement(&self, window: Window, click: Click) -> String {
        let keys = &self.keys[..self.keys.len().min(click.max_keys)];
        let columns = keys.iter().chain(click.aggregates.iter().map(|&at| &self.aggregates[at]));
        let columns = columns.copied().collect::<Vec<_>>().join(", ").replace("$bucket", click.bucket);
        let filter = click.filter.map_or_else(String::new, |filter| format!(" AND {filter}"));
        let positions = |suffix: &str| (1..=keys.len()).map(|at| format!("{at}{suffix}")).collect::<Vec<_>>().join(", ");
        let groups = positions("");
        let order = positions(" NULLS LAST");
        let rest = match keys.len() {
            0 => String::new(),
            count if self.is_top_list => {
                format!(" GROUP BY {groups} ORDER BY {} {}, {order} LIMIT 10", count + 1, click.direction)
            }
            _ => format!(" GROUP BY {groups} ORDER BY {order}"),
        };
        format!("SELECT {columns} FROM events WHERE {}{filter}{rest}", window.conditions())
    }
}
