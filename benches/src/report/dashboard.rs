//! The results of the dashboard benchmark, and their section of the HTML page.

use itertools::Itertools as _;
use maud::{Html, html};
use serde::{Deserialize, Serialize};

use super::units::number;
use crate::report::median;

/// The panels of a dashboard, and their times in each phase of the benchmark.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Dashboard {
    pub panels: Vec<DashboardPanel>,
    pub phases: Vec<DashboardPhase>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DashboardPanel {
    pub name: String,
    /// The category of the panel, such as "filters and aggregates".
    pub kind: String,
    /// An example of the panel's statement.
    pub sql: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DashboardPhase {
    /// The name of the phase, such as "20 viewers".
    pub name: String,
    pub sides: Vec<DashboardSide>,
}

/// The times of one compared engine in one phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DashboardSide {
    pub name: String,
    /// The median response time of each panel in milliseconds, or `None` if the panel was not requested or failed.
    pub panels_ms: Vec<Option<f64>>,
    /// The duration of each refresh in milliseconds, until the last viewer has received its last panel.
    pub refreshes_ms: Vec<f64>,
    /// The mean CPU time of a refresh in milliseconds.
    pub cpu_ms: f64,
    /// The 99th percentile of the response times of all statements, in milliseconds.
    pub p99_ms: Option<f64>,
    /// The peak resident memory of the engine's processes since they started. It is unknown for an engine in the benchmark's
    /// process.
    pub peak_memory_bytes: Option<u64>,
}

impl DashboardSide {
    /// Returns the median duration of a refresh in milliseconds.
    pub fn median_ms(&self) -> f64 {
        median(self.refreshes_ms.iter().copied())
    }

    /// Returns the mean duration of a refresh in milliseconds.
    pub fn mean_ms(&self) -> f64 {
        self.refreshes_ms.iter().sum::<f64>() / self.refreshes_ms.len() as f64
    }
}

impl Dashboard {
    /// Returns the distinct categories of the panels, in order of first occurrence.
    pub fn kinds(&self) -> Vec<&str> {
        self.panels.iter().map(|panel| panel.kind.as_str()).unique().collect()
    }

    /// Sums an engine's times over the panels of `kind`, or over all panels. Returns `None` if any of those panels has no time.
    pub fn sum_ms(&self, side: &DashboardSide, kind: Option<&str>) -> Option<f64> {
        let of_kind = self.panels.iter().zip(&side.panels_ms).filter(|(panel, _)| kind.is_none_or(|kind| panel.kind == kind));
        of_kind.map(|(_, ms)| *ms).sum()
    }

    /// Returns the rows of a phase's table, each with a figure for every engine: the panels, the sums by category, and whole
    /// refreshes.
    pub fn rows(&self, phase: &DashboardPhase) -> Vec<(String, Vec<Option<f64>>)> {
        let row = |name: String, ms: &dyn Fn(&DashboardSide) -> Option<f64>| (name, phase.sides.iter().map(ms).collect());
        let panels =
            self.panels.iter().enumerate().map(|(at, panel)| row(panel.name.clone(), &|side| *side.panels_ms.get(at)?));
        let kinds = self.kinds().into_iter().map(|kind| row(format!("sum: {kind}"), &|side| self.sum_ms(side, Some(kind))));
        let totals = [
            row("a refresh".to_owned(), &|side| Some(side.mean_ms())),
            row("its CPU time".to_owned(), &|side| Some(side.cpu_ms)),
            row("99th percentile of statements".to_owned(), &|side| side.p99_ms),
            row("peak memory, MiB".to_owned(), &|side| Some(side.peak_memory_bytes? as f64 / f64::from(1 << 20))),
        ];
        panels.chain(kinds).chain(totals).collect()
    }
}

pub(super) fn section(title: &str, dashboard: &Dashboard) -> Html {
    html! {
        section {
            h2 { (title) }
            p { "Times in ms. A panel's time is the median of its statements; that of a refresh is the mean." }
            @for phase in &dashboard.phases {
                h3 { (phase.name) }
                div.scroll { table {
                    thead { tr {
                        th.name scope="col" { "panel" }
                        @for side in &phase.sides { th scope="col" { (side.name) } }
                    } }
                    tbody {
                        @for (name, times) in dashboard.rows(phase) { tr {
                            th.name scope="row" { (name) }
                            @for ms in times { td { (number(ms.unwrap_or(f64::NAN))) } }
                        } }
                    }
                } }
            }
        }
    }
}
