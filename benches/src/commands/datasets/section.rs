//! Collects the results of one measurement, for the terminal and for JSON output.

use std::fmt;

use serde::Serialize;

use crate::report::median;
use crate::report::output;

/// A table of results, with one row for each configuration (*side*) that was measured.
#[derive(Serialize)]
pub(super) struct Section {
    title: String,
    columns: Vec<&'static str>,
    /// Number of decimal places to show in each column.
    #[serde(skip)]
    decimals: Vec<usize>,
    sides: Vec<Side>,
}

#[derive(Serialize)]
struct Side {
    name: String,
    /// For each round, the value of each column. A missing value is NaN, which becomes `null` in JSON.
    rounds: Vec<Vec<f64>>,
}

impl Section {
    /// Creates an empty table. Each entry of `columns` is a heading and the number of decimal places to show.
    pub(super) fn new(title: impl Into<String>, columns: &[(&'static str, usize)]) -> Self {
        let (columns, decimals) = columns.iter().copied().unzip();
        Self { title: title.into(), columns, decimals, sides: Vec::new() }
    }

    /// Adds the values of one round to the row called `name`.
    pub(super) fn record(&mut self, name: &str, figures: &[f64]) {
        match self.sides.iter_mut().find(|side| side.name == name) {
            Some(side) => side.rounds.push(figures.to_vec()),
            None => self.sides.push(Side { name: name.to_owned(), rounds: vec![figures.to_vec()] }),
        }
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = output::table(std::iter::once("").chain(self.columns.iter().copied()).map(str::to_owned));
        for side in &self.sides {
            let cells = self.decimals.iter().copied().enumerate().map(|(column, decimals)| {
                let value = median(side.rounds.iter().map(|round| round[column]));
                if value.is_finite() { format!("{value:.decimals$}") } else { "–".to_owned() }
            });
            table.add_row(std::iter::once(side.name.clone()).chain(cells));
        }
        write!(f, "{}\n{table}", self.title)
    }
}
