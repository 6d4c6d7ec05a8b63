//! Naive sorts, groups and aggregates. Rows are given by their indices in a table.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use arrow::compute::SortOptions;
use rand::RngExt as _;

use super::{Cell, Rows, StdRng, Table, rounded};

/// The keys of an `ORDER BY`, which display as SQL.
pub(crate) struct Order(pub(crate) Vec<(&'static str, SortOptions)>);

impl Order {
    /// Gives each key a random direction, and a random place for its NULLs.
    pub(crate) fn by(rng: &mut StdRng, keys: &[&'static str]) -> Self {
        Self(keys.iter().map(|&key| (key, SortOptions::new(rng.random(), rng.random()))).collect())
    }

    pub(crate) fn without_ties(mut self) -> Self {
        self.0.push(("id", SortOptions::default()));
        self
    }

    /// Returns a value whose ascending order is the order of cells under `options`.
    pub(crate) fn place(cell: Cell, options: SortOptions) -> (bool, Cell) {
        (cell.is_some() == options.nulls_first, cell.map(|cell| if options.descending { -cell } else { cell }))
    }

    fn places(&self, table: &Table, row: usize) -> impl Iterator<Item = (bool, Cell)> {
        self.0.iter().map(move |&(key, options)| Self::place(table[key][row], options))
    }

    pub(crate) fn compare(&self, table: &Table, a: usize, b: usize) -> Ordering {
        self.places(table, a).cmp(self.places(table, b))
    }

    pub(crate) fn sorted(&self, table: &Table, mut rows: Vec<usize>) -> Vec<usize> {
        rows.sort_by_cached_key(|&row| self.places(table, row).collect::<Vec<_>>());
        rows
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = |(key, options): &(&str, SortOptions)| {
            let direction = if options.descending { "DESC" } else { "ASC" };
            format!("{key} {direction} NULLS {}", if options.nulls_first { "FIRST" } else { "LAST" })
        };
        write!(f, "ORDER BY {}", self.0.iter().map(key).collect::<Vec<_>>().join(", "))
    }
}

/// Returns the rows of each distinct key.
pub(crate) fn groups(table: &Table, keys: &[&str]) -> BTreeMap<Vec<Cell>, Vec<usize>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for row in table.rows() {
        groups.entry(table.row(row, keys)).or_default().push(row);
    }
    groups
}

/// Returns the result of `SELECT keys, call FROM table GROUP BY keys`.
pub(crate) fn grouped(table: &Table, keys: &[&str], call: Call) -> Rows {
    groups(table, keys).into_iter().map(|(key, rows)| [key, vec![call.of(table, &rows)]].concat()).collect()
}

/// Returns `row_number`, `rank` and `dense_rank` for each row of a sorted partition.
pub(crate) fn ranks(table: &Table, order: &Order, rows: &[usize]) -> Vec<[i64; 3]> {
    let mut ranks = [0; 3];
    let next = |at: usize| {
        ranks[0] += 1;
        if at == 0 || order.compare(table, rows[at - 1], rows[at]).is_ne() {
            ranks = [ranks[0], ranks[0], ranks[2] + 1];
        }
        ranks
    };
    (0..rows.len()).map(next).collect()
}

/// A call of an aggregate of one column.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) sql: &'static str,
    /// The kind of the result.
    pub(crate) kind: &'static str,
    /// Computes the result from the cells that are not NULL.
    result: fn(&[i64]) -> Cell,
}

impl Call {
    pub(crate) fn named(sql: &str) -> Self {
        AGGREGATES.into_iter().find(|call| call.sql == sql).unwrap()
    }

    pub(crate) fn of(self, table: &Table, rows: &[usize]) -> Cell {
        let argument = self.sql.rsplit(['(', ' ', ')']).nth(1).unwrap();
        let cells = &table[if argument == "*" { "id" } else { argument }];
        (self.result)(&rows.iter().filter_map(|&row| cells[row]).collect::<Vec<_>>())
    }
}

pub(crate) const SUM: Call =
    Call { sql: "sum(narrow)", kind: "integer", result: |cells| cells.iter().copied().reduce(|a, b| a + b) };
pub(crate) const COUNT_DISTINCT: Call = Call {
    sql: "count(DISTINCT long)",
    kind: "integer",
    result: |cells| Some(cells.iter().collect::<BTreeSet<_>>().len() as i64),
};
pub(crate) const SUM_DISTINCT: Call = Call {
    sql: "sum(DISTINCT narrow)",
    result: |cells| cells.iter().copied().collect::<BTreeSet<_>>().into_iter().reduce(|a, b| a + b),
    ..SUM
};
const COUNT: Call = Call { sql: "count(*)", kind: "integer", result: |cells| Some(cells.len() as i64) };
const MIN: Call = Call { sql: "min(long)", kind: "long", result: |cells| cells.iter().copied().min() };
/// The aggregates that groups, whole partitions and frames all support.
pub(crate) const AGGREGATES: [Call; 11] = [
    COUNT,
    Call { sql: "count(day)", ..COUNT },
    SUM,
    Call { sql: "sum(money)", kind: "money", ..SUM },
    Call { sql: "sum(half)", kind: "half", ..SUM },
    MIN,
    Call { sql: "min(narrow)", kind: "narrow", ..MIN },
    Call { sql: "max(seen)", kind: "seen", result: |cells| cells.iter().copied().max() },
    Call { sql: "avg(half)", kind: "rounded", result: |cells| (!cells.is_empty()).then(|| rounded(mean(cells) / 2.0)) },
    Call { sql: "var_pop(half)", kind: "rounded", result: |cells| Some(rounded(variance(cells, 0)? / 4.0)) },
    Call { sql: "stddev(half)", kind: "rounded", result: |cells| Some(rounded(variance(cells, 1)?.sqrt() / 2.0)) },
];

fn mean(cells: &[i64]) -> f64 {
    cells.iter().sum::<i64>() as f64 / cells.len() as f64
}

fn variance(cells: &[i64], lost_degrees: usize) -> Option<f64> {
    let mean = mean(cells);
    let squares: f64 = cells.iter().map(|&cell| (cell as f64 - mean).powi(2)).sum();
    (cells.len() > lost_degrees).then(|| squares / (cells.len() - lost_degrees) as f64)
}
