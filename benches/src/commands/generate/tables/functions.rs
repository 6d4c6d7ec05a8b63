//! The tables of the suite `functions`: log records with numbers, texts, times, JSON, lists, a map and a struct.
//!
//! Each value is a function of its row's key. Both tables have the same columns, and differ in the number of their keys.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, Decimal128Array, Float64Array, ListArray, ListBuilder, MapBuilder, StringArray, StringBuilder, StructArray,
    TimestampMicrosecondArray,
};
use arrow::datatypes::{DataType, Field, Float64Type, Int64Type};
use arrow::temporal_conversions::timestamp_us_to_datetime;

use super::{Columns, DAY_US, FIRST_DAY, Rows, SECTIONS, Table, mix};

/// Number of distinct rows in `few_values`.
const FEW_KEYS: u64 = 500;
const NAMES: [&str; 8] = ["Anna", "Bertrand", "Chen", "Dolores", "Emeka", "Noor", "Sam", "Sören"];

/// Returns the tables, which have `count` rows each.
pub(in crate::commands::generate) fn tables(count: u64) -> Vec<Table> {
    vec![
        Table::new("few_values", count, |rows| columns(rows, |row| rows.below(FEW_KEYS, row, 0))),
        Table::new("many_values", count, |rows| columns(rows, |row| row)),
    ]
}

fn columns(rows: &Rows, key: impl Fn(u64) -> u64) -> Columns {
    let below = |count: u64, row: u64, draw: u64| rows.below(count, key(row), draw);
    let section = |row, draw| SECTIONS[below(12, row, draw) as usize];
    let number = |row| below(1_000_000, row, 1);
    let cents = |row| below(10_000_000, row, 2);
    let word = |row| format!("{} {}", NAMES[below(8, row, 3) as usize], number(row));
    let seen_us = |row| (FIRST_DAY - 1_000) * DAY_US + below(1_000 * DAY_US, row, 4);
    let time_text = |row| timestamp_us_to_datetime((seen_us(row) / 1_000_000 * 1_000_000) as i64).unwrap_or_default().to_string();
    let url = |row| format!("https://example.com/{}/{}.html", section(row, 5), mix(key(row)) as u32);
    let line = |row| format!("INFO Request of {} for {} took {} ms", word(row), url(row), below(5_000, row, 6));
    let document = |row| {
        let user = format!(r#"{{"id":{},"name":"{}"}}"#, number(row), word(row));
        let tags = format!(r#"["{}","{}"]"#, section(row, 7), section(row, 8));
        let score = cents(row) as f64 / 8.0;
        let is_cached = below(2, row, 9) == 0;
        format!(r#"{{"status":{},"user":{user},"tags":{tags},"score":{score},"cached":{is_cached}}}"#, 200 + below(300, row, 10))
    };
    let floats = |value: &dyn Fn(u64) -> f64| Arc::new(Float64Array::from_iter_values(rows.numbers.clone().map(value)));
    let times = |time_us: &dyn Fn(u64) -> u64| {
        Arc::new(TimestampMicrosecondArray::from_iter_values(rows.numbers.clone().map(|row| time_us(row) as i64)))
    };
    let prices = Decimal128Array::from_iter_values(rows.numbers.clone().map(|row| i128::from(cents(row))));
    let optional: StringArray = rows.numbers.clone().map(|row| (below(3, row, 11) > 0).then(|| word(row))).collect();
    let mut columns: Columns = vec![
        ("n", rows.integers(number)),
        ("word", rows.texts(word)),
        ("seen", times(&seen_us)),
        ("ended", times(&|row| seen_us(row) + below(90 * DAY_US, row, 12))),
        ("day", rows.days(|row| FIRST_DAY - below(20_000, row, 13))),
        ("seconds", rows.ids(|row| seen_us(row) / 1_000_000)),
        ("small", rows.integers(|row| 1 + below(12, row, 14))),
        ("ratio", floats(&|row| 0.001 + 0.998 * rows.fraction(key(row), 15))),
        ("amount", floats(&|row| 20_000.0 * rows.fraction(key(row), 16) - 10_000.0)),
        ("price", Arc::new(prices.with_data_type(DataType::Decimal128(12, 2)))),
        ("optional", Arc::new(optional)),
        ("padded", rows.texts(|row| format!("  {} ", word(row)))),
        ("url", rows.texts(url)),
        ("line", rows.texts(line)),
        ("joined", rows.texts(|row| format!("{},{},{}", section(row, 7), number(row), section(row, 8)))),
        ("integer_text", rows.texts(|row| number(row).to_string())),
        ("decimal_text", rows.texts(|row| format!("{}.{:02}", cents(row) / 100, cents(row) % 100))),
        ("mixed_text", rows.texts(|row| if below(10, row, 17) == 0 { word(row) } else { number(row).to_string() })),
        ("hex_text", rows.texts(|row| format!("{:016x}", mix(key(row))))),
        ("time_text", rows.texts(time_text)),
        ("day_text", rows.texts(|row| time_text(row)[..10].to_owned())),
        ("doc", rows.texts(document)),
    ];
    // The struct repeats the first three columns.
    let fields = columns[..3]
        .iter()
        .map(|(name, array)| (Arc::new(Field::new(*name, array.data_type().clone(), true)), Arc::clone(array)));
    let detail = StructArray::from(fields.collect::<Vec<_>>());
    columns.push(("detail", Arc::new(detail)));
    columns.extend(lists(rows, &below));
    columns
}

/// Generates the lists and the map. `below` draws a number below its first argument, for a row and a random stream.
fn lists(rows: &Rows, below: &impl Fn(u64, u64, u64) -> u64) -> [(&'static str, ArrayRef); 4] {
    // A list has up to five items, and one list in twenty is NULL.
    let items = |row| (below(20, row, 20) > 0).then(|| 0..below(6, row, 21));
    let mut tags = ListBuilder::new(StringBuilder::new());
    let mut labels = MapBuilder::new(None, StringBuilder::new(), StringBuilder::new());
    for row in rows.numbers.clone() {
        tags.append_option(items(row).map(|items| items.map(|item| Some(SECTIONS[below(12, row, 22 + item) as usize]))));
        for (key, item) in ["env", "zone", "app", "team"].into_iter().zip(0..=below(4, row, 30)) {
            labels.keys().append_value(key);
            labels.values().append_value(format!("{key}-{}", below(10 << (5 * item), row, 31 + item)));
        }
        // This fails only if the numbers of keys and values differ.
        let _ = labels.append(true);
    }
    let counts = |row| items(row).map(|items| items.map(move |item| Some(below(1_000, row, 40 + item) as i64)));
    let vector = |row| Some((50..53).map(move |draw| Some((1 + below(1_000_000, row, draw)) as f64 / 1_000.0)));
    [
        ("tags", Arc::new(tags.finish())),
        ("labels", Arc::new(labels.finish())),
        ("counts", Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(rows.numbers.clone().map(counts)))),
        ("vector", Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>(rows.numbers.clone().map(vector)))),
    ]
}
