//! The figures of one part, for the terminal and as JSON.

use std::fmt;

use serde::Serialize;

use crate::output;
use crate::wire::median;

/// A table with a row for each side.
#[derive(Serialize)]
pub(super) struct Section {
    title: String,
    columns: Vec<&'static str>,
    /// Of each column.
    #[serde(skip)]
    decimals: Vec<usize>,
    sides: Vec<Side>,
}

#[derive(Serialize)]
struct Side {
    name: String,
    /// The figures of each round, by column. NaN, which is `null` in JSON, stands for none.
    rounds: Vec<Vec<f64>>,
}

impl Section {
    /// Each column has a heading, and the decimals that are shown.
    pub(super) fn new(title: impl Into<String>, columns: &[(&'static str, usize)]) -> Self {
        let (columns, decimals) = columns.iter().copied().unzip();
        Self { title: title.into(), columns, decimals, sides: Vec::new() }
    }

    /// Adds one round of a side.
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
