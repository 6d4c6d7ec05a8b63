//! The results of the `wire` benchmark, which measures the cost of serving data, and their section of the HTML page.

use itertools::Itertools as _;
use maud::{Html, html};
use serde::{Deserialize, Serialize};

use super::axis::{Axis, Scale};
use super::figure::{self, Rendered};
use super::plot::{Bar, BarPlot, Line, LinePlot};
use super::units::{count, number, ratio};

/// The results of the `wire` benchmark: bulk throughput, and rates of small requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Wire {
    pub points: Vec<WirePoint>,
    pub rates: Vec<WireRate>,
}

/// The throughput of one client that repeatedly reads a whole table from one server. Values are medians over the rounds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WirePoint {
    /// The name of the table.
    pub data: String,
    /// The server and the client, such as "flightcache → pyarrow".
    pub side: String,
    /// Number of rows in each batch that the server sends, or `None` if the server chooses the size itself.
    pub batch_rows: Option<u64>,
    /// Throughput in GiB per second. It is based on the table's size as Arrow IPC, which is the same for every server/client
    /// pair.
    pub gib_per_s: f64,
    pub server_cpu_s_per_gib: f64,
    pub client_cpu_s_per_gib: f64,
    /// Throughput as a multiple of that of a pyarrow server and client, at the batch size that suits them best.
    pub to_pyarrow: Option<f64>,
}

/// The rate at which one client gets small responses. Values are medians over the rounds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WireRate {
    pub side: String,
    /// Number of concurrent requests.
    pub in_flight: u64,
    pub requests_per_s: f64,
    pub server_cpu_us: f64,
    pub client_cpu_us: f64,
}

impl Wire {
    pub(super) fn is_empty(&self) -> bool {
        self.points.is_empty() && self.rates.is_empty()
    }
}

pub(super) fn section(wire: &Wire) -> Rendered {
    Ok(html! {
        section {
            h2 { "The wire" }
            p { "Server and client are processes of their own, and the sides take turns. CPU is each process's own. Our server cuts its batches itself." }
            @for data in wire.points.iter().map(|point| point.data.as_str()).unique() {
                @let points: Vec<&WirePoint> = wire.points.iter().filter(|point| point.data == data).collect();
                h3 { (data) }
                div.figures {
                    (throughput(&points)?)
                    (cpu(&points)?)
                }
                (point_table(&points))
            }
            @if !wire.rates.is_empty() {
                h3 { "Small answers, one client" }
                div.beside {
                    (figure::lines(&LinePlot {
                        title: "Requests a second".into(),
                        x: Axis { label: "requests under way", scale: Scale::Log },
                        y: Axis { label: "answered, requests/s", scale: Scale::Linear },
                        lines: lines(&wire.rates),
                    })?)
                    (rate_table(&wire.rates))
                }
            }
        }
    })
}

fn throughput(points: &[&WirePoint]) -> Rendered {
    figure::bars(&BarPlot {
        title: "Throughput".into(),
        x: Axis { label: "GiB/s", scale: Scale::Linear },
        unit: "GiB/s",
        parts: &["median of the rounds"],
        bars: points.iter().map(|point| Bar { name: name(point), parts: vec![point.gib_per_s] }).collect(),
    })
}

fn cpu(points: &[&WirePoint]) -> Rendered {
    let bar = |point: &&WirePoint| Bar { name: name(point), parts: vec![point.server_cpu_s_per_gib, point.client_cpu_s_per_gib] };
    figure::bars(&BarPlot {
        title: "Processor time".into(),
        x: Axis { label: "CPU seconds of a GiB", scale: Scale::Linear },
        unit: "s",
        parts: &["server", "client"],
        bars: points.iter().map(bar).collect(),
    })
}

/// Returns one line for each server/client pair: requests per second against the number of requests in flight.
fn lines(rates: &[WireRate]) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for rate in rates {
        let at = lines.iter().position(|line| line.name == rate.side).unwrap_or_else(|| {
            lines.push(Line { name: rate.side.clone(), style: lines.len(), points: Vec::new() });
            lines.len() - 1
        });
        lines[at].points.push((rate.in_flight as f64, rate.requests_per_s));
    }
    lines
}

fn name(point: &WirePoint) -> String {
    match point.batch_rows {
        Some(rows) => format!("{}, {}K", point.side, rows >> 10),
        None => point.side.clone(),
    }
}

fn point_table(points: &[&WirePoint]) -> Html {
    html! {
        div.scroll { table {
            thead { tr {
                th.name scope="col" { "server → client" }
                @for name in ["rows of a batch", "GiB/s", "server CPU-s/GiB", "client CPU-s/GiB", "to pyarrow → pyarrow"] {
                    th scope="col" { (name) }
                }
            } }
            tbody { @for point in points { tr {
                th.name scope="row" { (point.side) }
                td { @if let Some(rows) = point.batch_rows { (count(rows)) } @else { "–" } }
                td { (number(point.gib_per_s)) }
                td { (number(point.server_cpu_s_per_gib)) }
                td { (number(point.client_cpu_s_per_gib)) }
                td { (ratio(point.to_pyarrow)) }
            } } }
        } }
    }
}

fn rate_table(rates: &[WireRate]) -> Html {
    html! {
        div.scroll { table {
            thead { tr {
                th.name scope="col" { "server → client" }
                @for name in ["under way", "requests/s", "server CPU, µs", "client CPU, µs"] { th scope="col" { (name) } }
            } }
            tbody { @for rate in rates { tr {
                th.name scope="row" { (rate.side) }
                td { (count(rate.in_flight)) }
                td { (number(rate.requests_per_s)) }
                td { (number(rate.server_cpu_us)) }
                td { (number(rate.client_cpu_us)) }
            } } }
        } }
    }
}
