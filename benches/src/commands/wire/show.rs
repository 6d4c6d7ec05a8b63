//! Formats the results as terminal tables.

use comfy_table::Table;

use crate::report::output::labelled_table;
use crate::report::{WirePoint, WireRate};

pub(super) fn points(points: &[WirePoint]) -> Table {
    let header =
        ["data", "server → client", "batch\nrows", "GiB/s", "server\nCPU-s/GiB", "client\nCPU-s/GiB", "/ pyarrow\n→ pyarrow"];
    let ratio = |ratio: Option<f64>| ratio.map_or_else(String::new, |ratio| format!("{ratio:.2}"));
    let mut table = labelled_table(header, 2);
    for point in points {
        table.add_row([
            point.data.clone(),
            point.side.clone(),
            point.batch_rows.map_or_else(String::new, |rows| rows.to_string()),
            format!("{:.2}", point.gib_per_s),
            format!("{:.3}", point.server_cpu_s_per_gib),
            format!("{:.3}", point.client_cpu_s_per_gib),
            ratio(point.to_pyarrow),
        ]);
    }
    table
}

pub(super) fn rates(rates: &[WireRate]) -> Table {
    let mut table = labelled_table(["1 KiB, server → client", "in flight", "requests/s", "server CPU, µs", "client CPU, µs"], 1);
    for rate in rates {
        table.add_row([
            rate.side.clone(),
            rate.in_flight.to_string(),
            format!("{:.0}", rate.requests_per_s),
            format!("{:.1}", rate.server_cpu_us),
            format!("{:.1}", rate.client_cpu_us),
        ]);
    }
    table
}
