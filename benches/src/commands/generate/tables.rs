//! The tables of the generated suites. Each value is a function of its row number, so any range of a table can be
//! generated independently.

pub(super) mod functions;
pub(super) mod sweep;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, Date32Array, Decimal128Array, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray,
    TimestampMicrosecondArray,
};
use arrow::error::ArrowError;

/// The first day of the page views, 2026-03-01, in days since the Unix epoch. The views span 30 days.
const FIRST_DAY: u64 = 20_513;
const DAY_US: u64 = 86_400_000_000;
const PAGES: u64 = 10_000;
const SECTIONS: [&str; 12] =
    ["news", "sport", "culture", "travel", "science", "money", "food", "health", "cars", "games", "style", "weather"];
/// The weekdays, starting with Thursday because 1970-01-01 was a Thursday.
const WEEKDAYS: [&str; 7] = ["Thursday", "Friday", "Saturday", "Sunday", "Monday", "Tuesday", "Wednesday"];

type Columns = Vec<(&'static str, ArrayRef)>;

pub(super) struct Table {
    pub(super) name: &'static str,
    pub(super) rows: u64,
    columns: Box<dyn Fn(&Rows) -> Columns + Send + Sync>,
}

impl Table {
    fn new(name: &'static str, rows: u64, columns: impl Fn(&Rows) -> Columns + Send + Sync + 'static) -> Self {
        Self { name, rows, columns: Box::new(columns) }
    }

    pub(super) fn batch(&self, numbers: Range<u64>, seed: u64) -> Result<RecordBatch, ArrowError> {
        let columns = (self.columns)(&Rows { numbers, seed: mix(seed) });
        RecordBatch::try_from_iter_with_nullable(columns.into_iter().map(|(name, column)| (name, column, true)))
    }
}

/// A range of row numbers, with a source of deterministic random numbers. The same row and `draw` (the index of a random
/// stream) give the same number in every table.
struct Rows {
    numbers: Range<u64>,
    seed: u64,
}

/// A bijection that scatters its input: the last step of `SplitMix64` (Steele, Lea and Flood, 2014).
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ bits >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    bits = (bits ^ bits >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    bits ^ bits >> 31
}

impl Rows {
    /// Returns a deterministic random number in `[0, 1)` for the row or key `of` in the random stream `draw`.
    fn fraction(&self, of: u64, draw: u64) -> f64 {
        (mix(self.seed ^ (of << 6 | draw)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn below(&self, count: u64, of: u64, draw: u64) -> u64 {
        (self.fraction(of, draw) * count as f64) as u64
    }

    /// Returns a deterministic random number below `count`. Half of the results fall in the first eighth of the range.
    fn skewed(&self, count: u64, of: u64, draw: u64) -> u64 {
        (self.fraction(of, draw).powi(3) * count as f64) as u64
    }

    fn texts(&self, text: impl Fn(u64) -> String) -> ArrayRef {
        Arc::new(StringArray::from_iter_values(self.numbers.clone().map(text)))
    }

    fn integers(&self, number: impl Fn(u64) -> u64) -> ArrayRef {
        Arc::new(Int32Array::from_iter_values(self.numbers.clone().map(|row| number(row) as i32)))
    }

    fn ids(&self, id: impl Fn(u64) -> u64) -> ArrayRef {
        Arc::new(Int64Array::from_iter_values(self.numbers.clone().map(|row| id(row) as i64)))
    }

    fn days(&self, day: impl Fn(u64) -> u64) -> ArrayRef {
        Arc::new(Date32Array::from_iter_values(self.numbers.clone().map(|row| day(row) as i32)))
    }

    fn weights(&self, draw: u64) -> ArrayRef {
        Arc::new(Float64Array::from_iter_values(self.numbers.clone().map(|row| 100.0 * self.fraction(row, draw))))
    }
}

/// Returns the tables of the suite `events`. The page views are ordered by time. There is about one visit for every 3 views,
/// one visitor for every 7, and one URL for every 4.
pub(super) fn events(views: u64) -> Vec<Table> {
    let visitors = views * 15 / 100 + 1;
    let page_views = move |rows: &Rows| -> Columns {
        let visit = |row: u64| row / 3 + rows.below(2_000, row, 1);
        let visitor = |row: u64| (rows.fraction(visit(row), 2).powf(1.2) * visitors as f64) as u64;
        let step_us = 30 * DAY_US / views;
        let time = |row: u64| (FIRST_DAY * DAY_US + row * step_us + rows.below(step_us, row, 0)) as i64;
        let url = |row: u64| {
            let story = rows.skewed(views / 4 + 1, row, 3);
            let section = SECTIONS[rows.below(12, story, 4) as usize];
            format!("https://www.example.com/{section}/{}/story-{}.html", 2_000 + rows.below(26, story, 5), mix(story) as u32)
        };
        let referrer = |row: u64| {
            let link = rows.skewed(20_000, row, 7);
            (rows.fraction(row, 6) < 0.4).then(|| format!("https://www.site{}.org/link/{link}", rows.skewed(200, link, 8)))
        };
        let country = |row: u64| {
            let number = rows.skewed(40, visit(row), 9) as u8;
            [b'A' + number / 8, b'A' + number % 8].map(char::from).iter().collect()
        };
        let cents = |row: u64| (rows.fraction(row, 13) < 0.03).then(|| i128::from(rows.below(20_000, row, 14)));
        let amounts: Decimal128Array = rows.numbers.clone().map(cents).collect();
        let properties = |row: u64| {
            let [campaign, scroll, width] =
                [rows.skewed(50, row, 16), rows.below(101, row, 17), 320 + rows.below(1_600, row, 18)];
            format!(r#"{{"campaign":"campaign {campaign}","scroll":{scroll},"width":{width}}}"#)
        };
        vec![
            ("id", rows.ids(|row| row)),
            ("seen_at", Arc::new(TimestampMicrosecondArray::from_iter_values(rows.numbers.clone().map(time)))),
            ("visitor", rows.ids(|row| mix(visitor(row)))),
            ("visit", rows.ids(|row| mix(!visit(row)))),
            ("url", rows.texts(url)),
            ("referrer", Arc::new(rows.numbers.clone().map(referrer).collect::<StringArray>())),
            ("country", rows.texts(country)),
            ("device", rows.texts(|row| ["phone", "desktop", "tablet"][rows.skewed(3, visit(row), 10) as usize].to_owned())),
            ("page", rows.integers(|row| rows.skewed(PAGES, row, 11))),
            ("duration_ms", rows.integers(|row| 50 + rows.skewed(600_000, row, 12))),
            ("amount", Arc::new(amounts.with_data_type(arrow::datatypes::DataType::Decimal128(10, 2)))),
            ("score", rows.weights(15)),
            ("properties", rows.texts(properties)),
        ]
    };
    let plan = |rows: &Rows, row: u64| ["free", "plus", "team", "business"][rows.skewed(4, row, 21) as usize].to_owned();
    vec![
        Table::new("views", views, page_views),
        Table::new("visitors", visitors, move |rows| {
            let signed_up = rows.days(|row| FIRST_DAY - rows.below(3_650, row, 20));
            vec![("visitor", rows.ids(mix)), ("signed_up", signed_up), ("plan", rows.texts(|row| plan(rows, row)))]
        }),
        Table::new("pages", PAGES, |rows| {
            let section = rows.texts(|row| SECTIONS[rows.below(12, row, 22) as usize].to_owned());
            let author = rows.texts(|row| format!("author {}", rows.below(300, row, 23)));
            vec![("page", rows.integers(|row| row)), ("section", section), ("author", author)]
        }),
        Table::new("days", 365, |rows| {
            let weekday = rows.texts(|row| WEEKDAYS[(FIRST_DAY + row) as usize % 7].to_owned());
            vec![("day", rows.days(|row| FIRST_DAY + row)), ("weekday", weekday)]
        }),
    ]
}

/// Returns the tables of the suite `h2o`: a table to group, and a fact table to join with three dimension tables. One in
/// eleven of the fact table's keys has no match.
pub(super) fn h2o(facts: u64) -> Vec<Table> {
    let label = |key: u64| format!("key{key:09}");
    let many = facts / 100 + 1;
    let [small, medium] = [10, facts / 1_000 + 10];
    let dimension = |name, keys: u64| {
        // Shuffle the keys `0..keys`. The factor is a prime larger than `keys`, so multiplying by it modulo `keys` maps each
        // row to a different key.
        let key = move |row: u64| row * 2_654_435_761 % keys;
        Table::new(name, keys, move |rows| {
            vec![("key", rows.integers(key)), ("label", rows.texts(|row| label(key(row)))), ("weight", rows.weights(30))]
        })
    };
    vec![
        Table::new("measures", facts, move |rows| {
            vec![
                ("few_text", rows.texts(|row| format!("k{}", rows.below(100, row, 1)))),
                ("other_text", rows.texts(|row| format!("k{}", rows.below(100, row, 2)))),
                ("many_text", rows.texts(|row| label(rows.below(many, row, 3)))),
                ("few_number", rows.integers(|row| rows.below(100, row, 4))),
                ("other_number", rows.integers(|row| rows.below(100, row, 5))),
                ("many_number", rows.integers(|row| rows.below(many, row, 6))),
                ("stars", rows.integers(|row| 1 + rows.below(5, row, 7))),
                ("points", rows.integers(|row| 1 + rows.below(15, row, 8))),
                ("weight", rows.weights(9)),
            ]
        }),
        Table::new("facts", facts, move |rows| {
            let key = |keys: u64, draw| move |row| rows.below(keys + keys / 10, row, draw);
            vec![
                ("small_key", rows.integers(key(small, 11))),
                ("medium_key", rows.integers(key(medium, 12))),
                ("medium_label", rows.texts(|row| label(key(medium, 12)(row)))),
                ("large_key", rows.integers(key(facts, 13))),
                ("weight", rows.weights(14)),
            ]
        }),
        dimension("small", small),
        dimension("medium", medium),
        dimension("large", facts),
    ]
}
