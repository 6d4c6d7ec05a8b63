//! Parses `%` patterns such as `%Y-%m-%d`, in the syntax of `DuckDB`'s `strftime` or of Athena's `date_format`.

use datafusion::common::{Result, exec_err};

use super::Number::{
    Day, DayOfYear, Hour, Hour12, IsoWeek, IsoWeekday, IsoYear, Minute, MondayWeek, Month, Second, SundayWeek, Weekday, Year,
    YearEnd,
};
use super::{Item, Length, Letters, Name, Style};

pub(super) fn items(style: Style, pattern: &str) -> Result<Vec<Item>> {
    let mut found = Vec::new();
    let mut letters = pattern.chars().peekable();
    while let Some(letter) = letters.next() {
        if letter != '%' {
            found.push(Item::Literal(letter));
            continue;
        }
        let is_unpadded = letters.next_if_eq(&'-').is_some();
        let Some(code) = letters.next() else { return exec_err!("a pattern ends with %: write %% for the sign itself") };
        if let Some(several) = shorthand(style, code) {
            found.extend(items(style, several)?);
            continue;
        }
        let item = if style == Style::Athena { of_athena(code) } else { of_duckdb(code) };
        found.push(match item.or_else(|| of_both(code)) {
            Some(Item::Number(number, _)) if is_unpadded => Item::Number(number, 0),
            Some(item) if !is_unpadded => item,
            _ => return exec_err!("%{}{code} is not supported in a pattern", if is_unpadded { "-" } else { "" }),
        });
    }
    Ok(found)
}

fn shorthand(style: Style, code: char) -> Option<&'static str> {
    match (style, code) {
        (Style::Athena, 'T') => Some("%H:%i:%s"),
        (Style::Athena, 'r') => Some("%h:%i:%s %p"),
        (Style::DuckDb, 'c') => Some("%Y-%m-%d %H:%M:%S"),
        (Style::DuckDb, 'x' | 'F') => Some("%Y-%m-%d"),
        (Style::DuckDb, 'X' | 'T') => Some("%H:%M:%S"),
        _ => None,
    }
}

fn name(of: Name, length: Length) -> Item {
    Item::Name { of, letters: Letters::Capitalised, length }
}

fn of_both(code: char) -> Option<Item> {
    Some(match code {
        '%' => Item::Literal('%'),
        'Y' => Item::Number(Year, 4),
        'y' => Item::Number(YearEnd(2), 2),
        'm' => Item::Number(Month, 2),
        'd' => Item::Number(Day, 2),
        'j' => Item::Number(DayOfYear, 3),
        'w' => Item::Number(Weekday(0), 1),
        'H' => Item::Number(Hour, 2),
        'I' => Item::Number(Hour12, 2),
        'S' => Item::Number(Second, 2),
        'f' => Item::Fraction(6),
        'a' => name(Name::Day, Length::Short),
        'b' => name(Name::Month, Length::Short),
        'p' => name(Name::Meridiem, Length::Full),
        _ => return None,
    })
}

fn of_duckdb(code: char) -> Option<Item> {
    Some(match code {
        'G' => Item::Number(IsoYear, 4),
        'V' => Item::Number(IsoWeek, 2),
        'U' => Item::Number(SundayWeek, 2),
        'W' => Item::Number(MondayWeek, 2),
        'u' => Item::Number(IsoWeekday, 1),
        'M' => Item::Number(Minute, 2),
        'g' => Item::Fraction(3),
        'n' => Item::Fraction(9),
        'A' => name(Name::Day, Length::Full),
        'B' => name(Name::Month, Length::Full),
        'h' => name(Name::Month, Length::Short),
        'z' => Item::Offset,
        'Z' => Item::Zone(Letters::Capitalised),
        _ => return None,
    })
}

fn of_athena(code: char) -> Option<Item> {
    Some(match code {
        'x' => Item::Number(IsoYear, 4),
        'v' => Item::Number(IsoWeek, 2),
        'c' => Item::Number(Month, 0),
        'e' => Item::Number(Day, 0),
        'k' => Item::Number(Hour, 0),
        'h' => Item::Number(Hour12, 2),
        'l' => Item::Number(Hour12, 0),
        'i' => Item::Number(Minute, 2),
        's' => Item::Number(Second, 2),
        'W' => name(Name::Day, Length::Full),
        'M' => name(Name::Month, Length::Full),
        _ => return None,
    })
}
