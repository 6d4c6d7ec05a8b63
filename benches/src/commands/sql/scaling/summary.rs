//! Formats the measurements of `--nodes` and `--estimate-cores` as a table and as sentences.

use comfy_table::Table;

use crate::report::output::table;
use crate::report::{Sql, SqlScaling, SqlSide};

/// CPU time on one node above which a statement counts as heavy, in milliseconds.
const HEAVY_MS: f64 = 150.0;

/// One side's measurements of the statements that all compared sides ran.
struct Series<'a> {
    name: &'a str,
    runs: Vec<&'a SqlScaling>,
}

fn series<'a>(sides: &[&'a SqlSide]) -> Vec<Series<'a>> {
    let all_ran = |at: &usize| sides.iter().all(|side| side.queries[*at].scaling.is_some());
    let runs =
        |side: &'a SqlSide| (0..side.queries.len()).filter(all_ran).filter_map(|at| side.queries[at].scaling.as_ref()).collect();
    sides.iter().map(|&side| Series { name: &side.name, runs: runs(side) }).collect()
}

fn measured_sides(sql: &Sql) -> Vec<&SqlSide> {
    sql.sides.iter().filter(|side| side.queries.iter().any(|query| query.scaling.is_some())).collect()
}

fn geometric_mean(ratios: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = ratios.len() as f64;
    (ratios.map(f64::ln).sum::<f64>() / count).exp()
}

/// Returns a table with the CPU time of each node for each statement, or with its estimated time and gain.
pub(in crate::commands::sql) fn statements(sql: &Sql) -> Table {
    let sides = measured_sides(sql);
    let mut table = table(std::iter::once("query".to_owned()).chain(sides.iter().map(|side| format!("{}\nCPU, ms", side.name))));
    let cell = |run: &SqlScaling| match run.estimated_ms {
        Some(estimated_ms) => format!("{:.1} / {estimated_ms:.1} = {:.1}", run.sum_ms(), run.sum_ms() / estimated_ms),
        None => run.node_cpu_ms.iter().map(|ms| format!("{ms:.0}")).collect::<Vec<_>>().join(" + "),
    };
    for (at, number) in sql.queries.iter().enumerate() {
        let cells = sides.iter().map(|side| side.queries[at].scaling.as_ref().map_or_else(|| "failed".to_owned(), cell));
        table.add_row(std::iter::once(number.to_string()).chain(cells));
    }
    table
}

/// Returns sentences that compare each cluster with one node of the same program, and with the next smaller cluster.
///
/// `sides` has `sizes` consecutive sides for each program, of which the first is a single node. The first program decides which
/// statements are heavy, so that all programs are judged by the same statements.
pub(in crate::commands::sql) fn of_nodes(sides: &[SqlSide], sizes: usize) -> Vec<String> {
    let all = series(&sides.iter().collect::<Vec<_>>());
    let (heavy, small): (Vec<usize>, Vec<usize>) = (0..all[0].runs.len()).partition(|&at| all[0].runs[at].sum_ms() > HEAVY_MS);
    let mut lines = Vec::new();
    for (at, own) in all.iter().enumerate().filter(|(at, _)| at % sizes > 0 && !heavy.is_empty()) {
        let one = &all[at - at % sizes];
        let ratio = |other: &Series, time: fn(&SqlScaling) -> f64| {
            geometric_mean(heavy.iter().map(|&query| time(own.runs[query]) / time(other.runs[query])))
        };
        lines.push(format!(
            "{}: over the {} statements above {HEAVY_MS} ms, the busiest node takes {:.2} of the CPU time of one node alone, and all \
             nodes take {:.2} (geometric means). The busiest takes more than one node alone for {} of them.",
            own.name,
            heavy.len(),
            ratio(one, SqlScaling::busiest_ms),
            ratio(one, SqlScaling::sum_ms),
            heavy.iter().filter(|&&query| own.runs[query].busiest_ms() > one.runs[query].busiest_ms()).count(),
        ));
        if at % sizes > 1 {
            let smaller = &all[at - 1];
            let busiest = ratio(smaller, SqlScaling::busiest_ms);
            lines.push(format!("{}: the busiest node takes {busiest:.2} of the busiest of {}.", own.name, smaller.name));
        }
    }
    for Series { name, runs } in all.iter().filter(|_| !small.is_empty()) {
        let mean_ms = geometric_mean(small.iter().map(|&query| runs[query].sum_ms()));
        lines.push(format!(
            "{name}: the {} small statements take {mean_ms:.1} ms of CPU time on all nodes (geometric mean).",
            small.len()
        ));
    }
    lines
}

/// Returns a sentence with each side's estimated gain from `cores` cores, and its ratio to the first side's gain.
pub(in crate::commands::sql) fn of_cores(sql: &Sql, cores: u16) -> Vec<String> {
    let all = series(&measured_sides(sql));
    let cpu_ms = |side: &Series| side.runs.iter().map(|run| run.sum_ms()).sum::<f64>();
    let estimated_ms = |side: &Series| side.runs.iter().filter_map(|run| run.estimated_ms).sum::<f64>();
    let gain = |side: &Series| cpu_ms(side) / estimated_ms(side);
    let sentence = |side: &Series| {
        format!(
            "{}: {:.0} ms of CPU time take an estimated {:.0} ms on {cores} cores. The gain is {:.2}, or {:.2} of that of {}.",
            side.name,
            cpu_ms(side),
            estimated_ms(side),
            gain(side),
            gain(side) / gain(&all[0]),
            all[0].name,
        )
    };
    all.iter().filter(|side| !side.runs.is_empty()).map(sentence).collect()
}
