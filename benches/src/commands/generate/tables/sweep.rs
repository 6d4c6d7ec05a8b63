//! The tables of the suite `sweep`: a fact table with keys of many types, its dimensions, and sensor readings in three
//! different row orders.

use std::convert::identity;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, Decimal128Array, Float64Array, Int32Array, StringArray, TimestampMicrosecondArray};
use arrow::datatypes::DataType;

use super::{Columns, DAY_US, FIRST_DAY, Rows, SECTIONS, Table, mix};

const STORES: u64 = 200;
const PROMOTIONS: u64 = 1_000;

/// Expands to the column names of the grouping keys for one cardinality (`$size`), in the order in which `Rows::keys` returns
/// the columns.
macro_rules! key_names {
    ($size:literal) => {
        key_names!($size: "int" "id" "text" "time" "skewed_id" "skewed_url" "nullable_decimal" "nullable_text")
    };
    ($size:literal: $($name:literal)*) => {
        [$(concat!($size, "_", $name)),*]
    };
}

/// Returns the tables, with `facts` rows of sales and about as many in each table of readings.
pub(in crate::commands::generate) fn tables(facts: u64) -> Vec<Table> {
    let customers = facts.div_ceil(20);
    let products = customers.min(40_000);
    let invoices = facts.div_ceil(4);
    let sales = move |rows: &Rows| {
        // A tenth of the sales have no promotion, and one in eleven of the other sales has an unknown promotion.
        let promotion = |row| (rows.fraction(row, 0) < 0.9).then(|| rows.below(PROMOTIONS * 11 / 10, row, 1) as i32);
        let score = |row| (rows.fraction(row, 2) < 0.7).then(|| rows.fraction(row, 3));
        let returned = |row| Some(rows.fraction(row, 4) < 0.1);
        let mut columns: Columns = vec![
            ("id", rows.ids(identity)),
            ("sold_at", rows.times(|row| row * (30 * DAY_US / facts))),
            ("day", rows.days(|row| FIRST_DAY - rows.below(730, row, 5))),
            ("store", rows.integers(|row| rows.below(STORES, row, 6))),
            ("promotion", Arc::new(rows.numbers.clone().map(promotion).collect::<Int32Array>())),
            ("product", rows.integers(|row| rows.below(products, row, 7))),
            ("customer", rows.integers(|row| rows.skewed(customers, row, 8))),
            ("invoice", rows.ids(|row| mix(rows.below(invoices, row, 9)))),
            ("quantity", rows.integers(|row| 1 + rows.below(50, row, 10))),
            ("delta", rows.ids(|row| rows.below(2_000_000, row, 11).wrapping_sub(1_000_000))),
            ("price", rows.decimals(|row| Some(rows.below(100_000, row, 12)))),
            ("discount", rows.decimals(|row| (rows.fraction(row, 13) < 0.5).then(|| rows.below(2_000, row, 14)))),
            ("weight", rows.weights(15)),
            ("score", Arc::new(rows.numbers.clone().map(score).collect::<Float64Array>())),
            ("returned", Arc::new(rows.numbers.clone().map(returned).collect::<BooleanArray>())),
        ];
        columns.extend(key_names!("few").into_iter().zip(rows.keys(10, 20)));
        columns.extend(key_names!("some").into_iter().zip(rows.keys(facts.div_ceil(60).min(10_000), 30)));
        columns.extend(key_names!("many").into_iter().zip(rows.keys(facts.div_ceil(6), 40)));
        columns
    };
    let devices = facts.div_ceil(200).min(5_000);
    let steps = facts / devices;
    // One row in 1,000 is swapped with the row at the same distance from the other end of the table.
    let late = move |row: u64| {
        let opposite = devices * steps - 1 - row;
        if row.min(opposite) % 1_000 == 500 { opposite } else { row }
    };
    vec![
        Table::new("sales", facts, sales),
        dimension("stores", STORES, |rows| rows.integers(identity)),
        dimension("promotions", PROMOTIONS, |rows| rows.integers(identity)),
        dimension("products", products, |rows| rows.integers(identity)),
        dimension("customers", customers, |rows| rows.integers(identity)),
        dimension("invoices", invoices, |rows| rows.ids(mix)),
        dimension("tags", products, |rows| rows.integers(|row| row / 3)),
        readings("readings_by_device", devices, steps, identity),
        readings("readings_late", devices, steps, late),
        readings("readings_by_time", devices, steps, move |row| row % devices * steps + row / devices),
    ]
}

fn code(key: u64) -> String {
    format!("key {key}")
}

fn dimension(name: &'static str, count: u64, keys: fn(&Rows) -> ArrayRef) -> Table {
    Table::new(name, count, move |rows| {
        vec![
            ("key", keys(rows)),
            ("code", rows.texts(code)),
            ("name", rows.texts(|row| format!("{:08x} of the {name}", mix(row) as u32))),
            ("city", rows.texts(|row| format!("City number {}", rows.skewed(count.isqrt() * 2, row, 50)))),
            ("category", rows.texts(|row| SECTIONS[rows.below(12, row, 51) as usize].to_owned())),
            ("rating", rows.integers(|row| rows.below(10, row, 52))),
        ]
    })
}

/// Returns a table with `steps` sensor readings for each device. `rank` sets the row order: it maps a row number to the
/// position that the row would have if the table were sorted by device and time.
fn readings(name: &'static str, devices: u64, steps: u64, rank: impl Fn(u64) -> u64 + Send + Sync + 'static) -> Table {
    Table::new(name, devices * steps, move |rows| {
        let device = |row| rank(row) / steps;
        let temperatures: Float64Array = rows.numbers.clone().map(|row| Some(40.0 * rows.fraction(rank(row), 53))).collect();
        vec![
            ("device", rows.integers(device)),
            ("device_name", rows.texts(|row| format!("sensor-{:07}", device(row)))),
            ("taken_at", rows.times(|row| rank(row) % steps * (30 * DAY_US / steps) + device(row))),
            ("temperature", Arc::new(temperatures) as ArrayRef),
            ("battery", rows.integers(|row| rows.below(101, rank(row), 54))),
        ]
    })
}

impl Rows {
    /// Generates eight independent columns of grouping keys, each with at most `count` distinct values. They use ten random
    /// number streams, starting with stream `first_draw`.
    fn keys(&self, count: u64, first_draw: u64) -> [ArrayRef; 8] {
        let uniform = |row: u64, draw: u64| self.below(count, row, first_draw + draw);
        // A key's frequency is about inversely proportional to its rank, as in Zipf's law.
        let skewed = |row: u64, draw: u64| ((count + 1) as f64).powf(self.fraction(row, first_draw + draw)) as u64;
        let nullable = |row: u64, draw: u64| (self.fraction(row, first_draw + draw) < 0.8).then(|| uniform(row, draw + 1));
        let url = |key: u64| format!("https://example.com/{}/{}.html", SECTIONS[key as usize % 12], mix(key) as u32);
        [
            self.integers(|row| uniform(row, 0)),
            self.ids(|row| mix(uniform(row, 1))),
            self.texts(|row| code(uniform(row, 2))),
            self.times(|row| uniform(row, 3) * 1_000_000),
            self.ids(|row| mix(skewed(row, 4))),
            self.texts(|row| url(skewed(row, 5))),
            self.decimals(|row| nullable(row, 6)),
            Arc::new(self.numbers.clone().map(|row| nullable(row, 8).map(code)).collect::<StringArray>()),
        ]
    }

    fn times(&self, since_first_day_us: impl Fn(u64) -> u64) -> ArrayRef {
        let time = |row| (FIRST_DAY * DAY_US + since_first_day_us(row)) as i64;
        Arc::new(TimestampMicrosecondArray::from_iter_values(self.numbers.clone().map(time)))
    }

    fn decimals(&self, cents: impl Fn(u64) -> Option<u64>) -> ArrayRef {
        let values: Decimal128Array = self.numbers.clone().map(|row| cents(row).map(i128::from)).collect();
        Arc::new(values.with_data_type(DataType::Decimal128(12, 2)))
    }
}
