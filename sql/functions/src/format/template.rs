//! `PostgreSQL`'s templates for times, such as `YYYY-MM-DD HH24:MI`.

use datafusion::common::{Result, not_impl_err};

use super::Number::{
    Century, Day, DayOfYear, Hour, Hour12, IsoDayOfYear, IsoWeek, IsoWeekday, IsoYear, IsoYearEnd, JulianDay, Minute, Month,
    OffsetMinutes, Quarter, Second, SecondOfDay, WeekOfMonth, WeekOfYear, Weekday, Year, YearEnd,
};
use super::{Item, Length, Letters, Name};

const fn name(of: Name, length: Length) -> Item {
    Item::Name { of, letters: Letters::Upper, length }
}

/// The keywords of a template, and the item that each produces. A keyword is written in upper or lower case, and those for the
/// names of months and days may also be capitalised. The longest matching keyword wins.
const KEYWORDS: &[(&str, Item)] = &[
    ("CC", Item::Number(Century, 2)),
    ("YYYY", Item::Number(Year, 4)),
    ("YYY", Item::Number(YearEnd(3), 3)),
    ("YY", Item::Number(YearEnd(2), 2)),
    ("Y", Item::Number(YearEnd(1), 1)),
    ("IYYY", Item::Number(IsoYear, 4)),
    ("IYY", Item::Number(IsoYearEnd(3), 3)),
    ("IY", Item::Number(IsoYearEnd(2), 2)),
    ("I", Item::Number(IsoYearEnd(1), 1)),
    ("Q", Item::Number(Quarter, 1)),
    ("MM", Item::Number(Month, 2)),
    ("IW", Item::Number(IsoWeek, 2)),
    ("WW", Item::Number(WeekOfYear, 2)),
    ("W", Item::Number(WeekOfMonth, 1)),
    ("DDD", Item::Number(DayOfYear, 3)),
    ("IDDD", Item::Number(IsoDayOfYear, 3)),
    ("DD", Item::Number(Day, 2)),
    ("D", Item::Number(Weekday(1), 1)),
    ("ID", Item::Number(IsoWeekday, 1)),
    ("J", Item::Number(JulianDay, 0)),
    ("HH24", Item::Number(Hour, 2)),
    ("HH12", Item::Number(Hour12, 2)),
    ("HH", Item::Number(Hour12, 2)),
    ("MI", Item::Number(Minute, 2)),
    ("SS", Item::Number(Second, 2)),
    ("SSSS", Item::Number(SecondOfDay, 0)),
    ("SSSSS", Item::Number(SecondOfDay, 0)),
    ("MS", Item::Fraction(3)),
    ("US", Item::Fraction(6)),
    ("FF1", Item::Fraction(1)),
    ("FF2", Item::Fraction(2)),
    ("FF3", Item::Fraction(3)),
    ("FF4", Item::Fraction(4)),
    ("FF5", Item::Fraction(5)),
    ("FF6", Item::Fraction(6)),
    ("MONTH", name(Name::Month, Length::Padded)),
    ("MON", name(Name::Month, Length::Short)),
    ("DAY", name(Name::Day, Length::Padded)),
    ("DY", name(Name::Day, Length::Short)),
    ("AM", name(Name::Meridiem, Length::Full)),
    ("PM", name(Name::Meridiem, Length::Full)),
    ("A.M.", name(Name::DottedMeridiem, Length::Full)),
    ("P.M.", name(Name::DottedMeridiem, Length::Full)),
    ("OF", Item::Offset),
    ("TZH", Item::OffsetHours),
    ("TZM", Item::Number(OffsetMinutes, 2)),
    ("TZ", Item::Zone(Letters::Upper)),
];

/// `PostgreSQL`'s template keywords that are not implemented. They cause an error, so that they are not printed as literal text.
const UNSUPPORTED: [&str; 8] = ["Y,YYY", "AD", "A.D.", "BC", "B.C.", "RM", "TM", "FX"];

pub(super) fn items(template: &str) -> Result<Vec<Item>> {
    let mut items = Vec::new();
    let mut rest = template;
    while !rest.is_empty() {
        if let Some(keyword) = UNSUPPORTED.iter().find(|keyword| spelling(rest, keyword, false).is_some()) {
            return not_impl_err!("{keyword} in a template. Text goes into double quotes");
        }
        let is_unpadded = spelling(rest, "FM", false).is_some();
        if is_unpadded {
            rest = &rest[2..];
        }
        let Some((length, item)) = keyword(rest, is_unpadded) else {
            rest = literal(rest, |letter| items.push(Item::Literal(letter)));
            continue;
        };
        rest = &rest[length..];
        let is_number = matches!(item, Item::Number(..));
        items.push(item);
        if let Some(letters) = spelling(rest, "TH", false) {
            items.extend(is_number.then_some(Item::Ordinal(letters)));
            rest = &rest[2..];
        }
    }
    Ok(items)
}

/// Returns the letter case of `keyword` at the start of `text`, or `None` if `text` does not start with the keyword.
fn spelling(text: &str, keyword: &str, may_be_capitalised: bool) -> Option<Letters> {
    let start = text.get(..keyword.len()).filter(|start| start.eq_ignore_ascii_case(keyword))?;
    let is_lower = |text: &str| !text.contains(|letter: char| letter.is_ascii_uppercase());
    if start == keyword {
        Some(Letters::Upper)
    } else if is_lower(start) {
        Some(Letters::Lower)
    } else {
        (may_be_capitalised && is_lower(&start[1..])).then_some(Letters::Capitalised)
    }
}

/// Returns the length in bytes and the item of the longest template keyword at the start of `text`.
fn keyword(text: &str, is_unpadded: bool) -> Option<(usize, Item)> {
    let matches = KEYWORDS.iter().filter_map(|(keyword, item)| {
        let letters = spelling(text, keyword, matches!(item, Item::Name { of: Name::Month | Name::Day, .. }))?;
        let item = match *item {
            Item::Number(number, _) if is_unpadded => Item::Number(number, 0),
            Item::Name { of, length: Length::Padded, .. } if is_unpadded => Item::Name { of, letters, length: Length::Full },
            Item::Name { of, length, .. } => Item::Name { of, letters, length },
            Item::Zone(_) => Item::Zone(letters),
            ref other => other.clone(),
        };
        Some((keyword.len(), item))
    });
    matches.max_by_key(|(length, _)| *length)
}

/// Consumes one literal character or one double-quoted string, and passes each character to `push`. Returns the remaining text.
pub(super) fn literal(text: &str, mut push: impl FnMut(char)) -> &str {
    let mut letters = text.chars();
    match letters.next() {
        Some('"') => {
            while let Some(letter) = letters.next().filter(|letter| *letter != '"') {
                push(if letter == '\\' { letters.next().unwrap_or(letter) } else { letter });
            }
        }
        Some('\\') if letters.as_str().starts_with('"') => letters.next().into_iter().for_each(push),
        letter => letter.into_iter().for_each(push),
    }
    letters.as_str()
}
