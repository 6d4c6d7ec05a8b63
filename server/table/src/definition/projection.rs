//! The values that Athena's partition projection gives a key. Source: "Supported types for partition projection" in its manual.

use std::collections::BTreeSet;

use chrono::format::{Parsed, StrftimeItems};
use chrono::{DateTime, Datelike as _, Months, NaiveDateTime, TimeDelta};

/// Java's patterns of dates, each with its counterpart in chrono.
const PATTERNS: [(&str, &str); 10] = [
    ("yyyy", "%Y"),
    ("yy", "%y"),
    ("MM", "%m"),
    ("M", "%-m"),
    ("dd", "%d"),
    ("d", "%-d"),
    ("HH", "%H"),
    ("H", "%-H"),
    ("mm", "%M"),
    ("ss", "%S"),
];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Projection {
    /// Each statement names the key's values.
    Injected,
    Listed(BTreeSet<String>),
    Integers {
        range: [i64; 2],
        step: i64,
        digits: usize,
    },
    Times {
        range: [NaiveDateTime; 2],
        step: Option<Span>,
        format: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Span {
    Seconds(i64),
    Months(i64),
}

impl Projection {
    /// Reads a key's properties, such as `type` and `range`. Returns `None` if they are missing or in an unknown form.
    pub(crate) fn read(property: impl Fn(&str) -> Option<String>, now: NaiveDateTime) -> Option<Self> {
        let number = |name: &str, default: i64| property(name).map_or(Some(default), |text| text.trim().parse().ok());
        let step = number("interval", 1).filter(|step| *step > 0)?;
        let range = property("range").unwrap_or_default();
        let ends = range.split_once(',').map(|(first, last)| [first.trim(), last.trim()]);
        Some(match property("type")?.trim().to_lowercase().as_str() {
            "injected" => Self::Injected,
            "enum" => {
                Self::Listed(property("values")?.split(',').flat_map(|value| [value, value.trim()]).map(str::to_owned).collect())
            }
            "integer" => {
                let [first, last] = ends?.map(|end| end.parse().ok());
                Self::Integers { range: [first?, last?], step, digits: number("digits", 0)?.clamp(0, 64) as usize }
            }
            "date" => {
                let format = chrono_format(&property("format")?)?;
                let [first, last] = ends?.map(|end| match end.to_uppercase().replace(' ', "").strip_prefix("NOW") {
                    Some(offset) => parse_time(&shifted(now, offset)?.format(&format).to_string(), &format),
                    None => parse_time(end, &format),
                });
                let unit =
                    property("interval.unit").unwrap_or_else(|| if format.contains('d') { "DAYS" } else { "MONTHS" }.to_owned());
                let step = if step > 1 { Some(Span::of(step, &unit)?) } else { None };
                Self::Times { range: [first?, last?], step, format }
            }
            _ => return None,
        })
    }

    /// Returns whether a folder has a projected value. `None` is NULL.
    pub(crate) fn has(&self, value: Option<&str>) -> bool {
        let value = value.unwrap_or("__HIVE_DEFAULT_PARTITION__");
        match self {
            Self::Injected => true,
            Self::Listed(values) => values.contains(value),
            Self::Integers { range: [first, last], step, digits } => value.parse::<i64>().is_ok_and(|number| {
                (*first..=*last).contains(&number)
                    && number.abs_diff(*first) % step.unsigned_abs() == 0
                    && format!("{number:0digits$}") == value
            }),
            Self::Times { range: [first, last], step, format } => parse_time(value, format).is_some_and(|time| {
                let months = |time: &NaiveDateTime| i64::from(time.year()) * 12 + i64::from(time.month());
                (*first..=*last).contains(&time)
                    && step.is_none_or(|step| match step {
                        Span::Seconds(step) => (time - *first).num_seconds() % step == 0,
                        Span::Months(step) => (months(&time) - months(first)) % step == 0,
                    })
            }),
        }
    }
}

impl Span {
    fn of(count: i64, unit: &str) -> Option<Self> {
        let seconds = |each: i64| count.checked_mul(each).map(Self::Seconds);
        match unit.trim().to_uppercase().trim_end_matches('S') {
            "YEAR" => count.checked_mul(12).map(Self::Months),
            "MONTH" => Some(Self::Months(count)),
            "WEEK" => seconds(604_800),
            "DAY" => seconds(86_400),
            "HOUR" => seconds(3_600),
            "MINUTE" => seconds(60),
            "SECOND" => seconds(1),
            _ => None,
        }
    }
}

/// Adds an offset such as `-3YEARS`, which may be empty.
fn shifted(now: NaiveDateTime, offset: &str) -> Option<NaiveDateTime> {
    let Some(unit) = offset.find(char::is_alphabetic) else { return offset.is_empty().then_some(now) };
    match Span::of(offset[..unit].parse().ok()?, &offset[unit..])? {
        Span::Seconds(seconds) => now.checked_add_signed(TimeDelta::try_seconds(seconds)?),
        Span::Months(months @ 0..) => now.checked_add_months(Months::new(months.try_into().ok()?)),
        Span::Months(months) => now.checked_sub_months(Months::new(months.unsigned_abs().try_into().ok()?)),
    }
}

fn chrono_format(mut java: &str) -> Option<String> {
    let mut format = String::new();
    while let Some(first) = java.chars().next() {
        let (text, rest) = match first {
            '\'' => java[1..].split_once('\'')?,
            _ if first.is_ascii_alphabetic() => java.split_at(java.find(|other| other != first).unwrap_or(java.len())),
            _ => java.split_at(first.len_utf8()),
        };
        if first.is_ascii_alphabetic() {
            format += PATTERNS.iter().find(|(pattern, _)| *pattern == text)?.1;
        } else {
            format += &text.replace('%', "%%");
        }
        java = rest;
    }
    Some(format)
}

/// Parses a time. The fields that the format lacks are those of 1970-01-01 00:00:00.
fn parse_time(text: &str, format: &str) -> Option<NaiveDateTime> {
    let mut parsed = Parsed::new();
    chrono::format::parse(&mut parsed, text, StrftimeItems::new(format)).ok()?;
    let year = parsed.year().or_else(|| Some(2000 + parsed.year_mod_100()?)).unwrap_or(DateTime::UNIX_EPOCH.year());
    let date = chrono::NaiveDate::from_ymd_opt(year, parsed.month().unwrap_or(1), parsed.day().unwrap_or(1))?;
    let hour = 12 * parsed.hour_div_12().unwrap_or(0) + parsed.hour_mod_12().unwrap_or(0);
    date.and_hms_opt(hour, parsed.minute().unwrap_or(0), parsed.second().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_a_range_are_projected() {
        let now = parse_time("2026-03-10 12", "%Y-%m-%d %H").unwrap();
        for (properties, inside, outside) in [
            ("type=enum;values=a,b", "a b", "c A"),
            ("type=integer;range=1,12;digits=2", "01 12", "1 00 13"),
            ("type=integer;range=-5,20;interval=5", "-5 0 20", "1 05 25"),
            ("type=date;range=NOW-1MONTH, NOW;format=yyyy-MM-dd", "2026-02-10 2026-03-10", "2026-02-09 2026-03-11 x"),
            ("type=date;range=202501,NOW+1YEARS;format=yyyyMM;interval=3", "202501 202701", "202502 202704"),
            (
                "type=date;range=2026-03-10T00,NOW;format=yyyy-MM-dd'T'HH;interval=6;interval.unit=HOURS",
                "2026-03-10T12",
                "2026-03-10T07 2026-03-10T18",
            ),
        ] {
            let property =
                |name: &str| properties.split(';').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned);
            let projection = Projection::read(property, now).unwrap();
            assert!(inside.split(' ').all(|value| projection.has(Some(value))), "{properties}");
            assert!(!outside.split(' ').any(|value| projection.has(Some(value))), "{properties}");
        }
    }
}
