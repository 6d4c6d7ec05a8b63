//! Random tables. A column's name decides its type.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryArray, BooleanArray, Decimal128Array, Float64Array, Int64Array, ListArray, RecordBatch, StringArray,
};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type, TimeUnit};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{StdRng, pick};

/// The integer that stands for a value, or `None` for NULL.
pub(crate) type Cell = Option<i64>;
pub(crate) type Rows = Vec<Vec<Cell>>;

/// One column for each kind of key that the operators pack or order in a way of its own.
pub(crate) const KEYS: [&str; 12] =
    ["few", "narrow", "sparse", "flag", "day", "seen", "short", "long", "viewed", "money", "huge", "bytes"];
/// This cell and its negative stand for the extremes of `sparse` and `x`.
const EXTREME: i64 = 1 << 20;
/// The values of `short`, in order. Their lengths lie around the sizes of a word and of an inlined string.
const TEXTS: [&str; 9] = ["", "\0", "a", "abcdefg", "abcdefg\0", "abcdefgh", "twelve bytes", "twelve bytes+", "é"];

/// A column is generated when it is first read, because most tests read few.
type Column = LazyCell<Vec<Cell>, Box<dyn FnOnce() -> Vec<Cell>>>;

pub(crate) struct Table(BTreeMap<&'static str, Column>);

impl Table {
    /// Returns a table on which a quadratic algorithm is quick. It may be empty, and some columns have runs or no NULL.
    pub(crate) fn small(rng: &mut StdRng) -> Self {
        let rows = pick(rng, &[0, 1, 30, 65, 65, 130, 130, 200]);
        Self::varied(rng, rows)
    }

    /// Returns a table with few or many distinct values, in which some columns have runs or no NULL.
    pub(crate) fn varied(rng: &mut StdRng, rows: usize) -> Self {
        let spread = pick(rng, &[2, 20, rows as i64]);
        Self::random(rng, rows, spread, 0.3)
    }

    /// Returns a table whose cells lie within `spread` of zero. One in twenty is NULL, except in the unique column `id`.
    pub(crate) fn uniform(rng: &mut StdRng, rows: usize, spread: i64) -> Self {
        Self::random(rng, rows, spread, 0.0)
    }

    /// `chance` is the probability that a column has no NULL, and also that it is sorted but for its last rows.
    fn random(rng: &mut StdRng, rows: usize, spread: i64, chance: f64) -> Self {
        let cell = move |rng: &mut StdRng, column| match column {
            "sparse" | "x" if rng.random_ratio(1, 50) => Some(pick(rng, &[-EXTREME, EXTREME])),
            "few" => Some(rng.random_range(-2..=2)),
            "flag" => Some(rng.random_range(0..=1)),
            "short" => Some(rng.random_range(0..TEXTS.len() as i64)),
            "half" => Some(rng.random_range(-50..=50)),
            _ => Some(rng.random_range(-spread..=spread)),
        };
        let cells = move |rng: &mut StdRng, column| {
            let mut cells: Vec<Cell> = (0..rows as i64).map(Some).collect();
            if column == "id" {
                cells.shuffle(rng);
            } else {
                let has_nulls = !rng.random_bool(chance);
                cells.fill_with(|| if has_nulls && rng.random_ratio(1, 20) { None } else { cell(rng, column) });
            }
            if rng.random_bool(chance) {
                cells[..rows - rows / 50].sort_unstable();
            }
            cells
        };
        let column = |name| {
            let mut rng = StdRng::from_rng(rng);
            (name, Column::new(Box::new(move || cells(&mut rng, name))))
        };
        Self(["id", "x", "half", "list"].into_iter().chain(KEYS).map(column).collect())
    }

    /// Replaces a column by a function of the row's index.
    pub(crate) fn with(mut self, column: &'static str, cell: impl FnMut(i64) -> Cell) -> Self {
        let cells = (0..self["id"].len() as i64).map(cell).collect();
        self.0.insert(column, Column::new(Box::new(|| cells)));
        self
    }

    /// Returns the indices of all rows.
    pub(crate) fn rows(&self) -> Vec<usize> {
        (0..self["id"].len()).collect()
    }

    pub(crate) fn row(&self, row: usize, columns: &[&str]) -> Vec<Cell> {
        columns.iter().map(|&column| self[column][row]).collect()
    }

    /// Returns the columns that `sql` mentions, in batches of several sizes. The first is empty, and the others are slices.
    pub(super) fn batches(&self, sql: &str, max_rows: usize) -> Vec<RecordBatch> {
        let rows = self["id"].len();
        let mut batches = Vec::new();
        let mut start = 0;
        while start < rows || batches.is_empty() {
            let length = [0, max_rows, 1, max_rows, max_rows / 3][batches.len() % 5].min(rows - start);
            let offset = start.min(3);
            let columns = self.0.iter().filter(|(name, _)| **name == "id" || sql.contains(**name));
            let columns = columns.map(|(name, cells)| (name, typed(name, &cells[start - offset..start + length]), true));
            batches.push(RecordBatch::try_from_iter_with_nullable(columns).unwrap().slice(offset, length));
            start += length;
        }
        batches
    }
}

impl Index<&str> for Table {
    type Output = [Cell];

    fn index(&self, column: &str) -> &[Cell] {
        &self.0[column]
    }
}

/// Returns the cell of a result of the kind `rounded`. The irrational offset keeps simple fractions away from the boundaries.
pub(crate) fn rounded(value: f64) -> i64 {
    assert!(value.is_finite());
    (value * 1_000.0 + std::f64::consts::FRAC_1_PI).floor() as i64
}

/// Returns the values that `cells` stand for. `kind` is the name of a column, or `integer` or `rounded` for a result.
pub(super) fn typed(kind: &str, cells: &[Cell]) -> ArrayRef {
    fn mapped<T, A: FromIterator<Option<T>>>(cells: &[Cell], value: impl Fn(i64) -> T) -> A {
        cells.iter().map(|cell| cell.map(&value)).collect()
    }
    let scaled = |by: i64, to: DataType| cast(&mapped::<_, Int64Array>(cells, |cell| cell.saturating_mul(by)), &to).unwrap();
    let decimals = |by: i128| mapped::<_, Decimal128Array>(cells, |cell| i128::from(cell) * by);
    let text = |cell: i64| format!("{}{:07}", if cell < 0 { "" } else { "a text that is too long for a view: " }, cell + EXTREME);
    let float = |cell: i64| match cell {
        EXTREME => f64::NAN,
        _ if cell == -EXTREME => f64::NEG_INFINITY,
        _ => cell as f64 / 2.0,
    };
    match kind {
        "id" | "integer" | "rounded" => scaled(1, DataType::Int64),
        "few" => scaled(63, DataType::Int8),
        "narrow" => scaled(1, DataType::Int32),
        "sparse" => scaled(1 << 43, DataType::Int64),
        "day" => cast(&scaled(1, DataType::Int32), &DataType::Date32).unwrap(),
        "seen" => scaled(3_600_000_000, DataType::Timestamp(TimeUnit::Microsecond, None)),
        "flag" => Arc::new(mapped::<_, BooleanArray>(cells, |cell| cell == 1)),
        "short" => Arc::new(mapped::<_, StringArray>(cells, |cell| TEXTS[cell as usize])),
        "long" => Arc::new(mapped::<_, StringArray>(cells, text)),
        "viewed" => cast(&typed("long", cells), &DataType::Utf8View).unwrap(),
        "bytes" => Arc::new(mapped::<_, BinaryArray>(cells, |cell| (cell + EXTREME).to_be_bytes())),
        "money" => Arc::new(decimals(1).with_precision_and_scale(15, 2).unwrap()),
        "huge" => Arc::new(decimals(10_i128.pow(24) + 1).with_precision_and_scale(32, 0).unwrap()),
        "x" | "half" => Arc::new(mapped::<_, Float64Array>(cells, float)),
        "list" => {
            let lists: Vec<_> = mapped(cells, |cell| vec![Some(cell.div_euclid(3)); 1 + cell.rem_euclid(3) as usize]);
            Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(lists))
        }
        _ => panic!("there is no kind {kind}"),
    }
}
