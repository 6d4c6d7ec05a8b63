//! Derives the column `folder_time` from folders whose names encode a date or an hour, such as `2026/05/02/13/` or `2026-05-02/`.
//!
//! A file's time depends only on its own URL, so files in `2026/05/02/` keep the time midnight when `2026/05/03/13/` appears. The
//! other files only decide whether the table has the column.

use std::collections::HashMap;

use arrow::datatypes::{DataType, Field, TimeUnit};
use chrono::{Months, NaiveDate, NaiveDateTime, TimeDelta};

pub const FOLDER_TIME: &str = "folder_time";
/// The metadata keys under which the column stores its [`TimeLevels`]. Tickets carry the schema, so every node computes the same
/// values. Schemas that release 0.1.4 wrote, as in pickled shards, have only the first key.
const LEVELS: &str = "flightcache.folder_levels";
const DEPTHS: &str = "flightcache.folder_depths";
/// The range of numbers that are recognised as years.
const YEARS: std::ops::Range<u32> = 1900..2100;
/// Number of parts in a time with the precision of a day: year, month and day.
const DAY: usize = 3;
/// Number of parts in a time with the precision of an hour.
const HOUR: usize = 4;
/// Number of parts in a time with the precision of a second.
const SECOND: usize = 6;
const HOUR_MICROS: usize = 3_600_000_000;

/// A period of time, given as a year and optionally a month, day, hour, minute and second.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    parts: Vec<u32>,
    start: NaiveDateTime,
}

/// Consecutive folders of a URL that together encode a time. The series has `count` folders, and begins after `start` slashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Series {
    count: usize,
    start: usize,
}

/// Describes which folder levels in the URLs of a table's files encode their times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeLevels {
    /// The position, within a path, of the folders that encode the time (such as `2026/05/02/`) in most of the table's paths.
    usual: Series,
    /// The number of slashes in the source's URL.
    source: usize,
    /// The number of slashes in the table's URL.
    table: usize,
    /// The URL depth, in slashes, at which a year or month folder is trusted to contain only files of that period. This lets a
    /// scan of a large table skip such a folder without listing it. Zero means that no folder is trusted.
    anchor: usize,
}

impl Period {
    /// Parses a folder name that begins with a year, such as `2026`, `20260502` or `2026-05-02T13:15:00Z`.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let name = name.strip_suffix('Z').unwrap_or(name);
        // A name such as `20260501-20260601`, which cost reports use, is a date range and not a time.
        if !is_numeric(name) || name.get(9..).is_some_and(|end| end.len() == 8 && Self::of(end).is_some()) {
            return None;
        }
        let mut parts = vec![name.get(..4)?.parse().ok().filter(|year| YEARS.contains(year))?];
        for digits in name[4..].split(|letter: char| !letter.is_ascii_digit()) {
            // Only a month or a day may have a single digit. Digits after the seconds are a fraction of a second.
            if digits.len() % 2 == 1 && parts.len() < SECOND && (digits.len() > 1 || parts.len() >= DAY) {
                return None;
            }
            parts.extend(digits.as_bytes().chunks(2).filter_map(|part| str::from_utf8(part).ok()?.parse::<u32>().ok()));
        }
        parts.truncate(SECOND);
        Self::new(parts)
    }

    fn new(parts: Vec<u32>) -> Option<Self> {
        let part = |at: usize| parts.get(at).copied().unwrap_or((at < DAY).into());
        let start =
            NaiveDate::from_ymd_opt(part(0).try_into().ok()?, part(1), part(2))?.and_hms_opt(part(3), part(4), part(5))?;
        Some(Self { parts, start })
    }

    /// Returns the month, day or hour within this period that the subfolder `name` denotes.
    fn narrowed(&self, name: &str) -> Option<Self> {
        let is_part = self.parts.len() < HOUR && name.len() <= 2 && name.bytes().all(|byte| byte.is_ascii_digit());
        Self::new([&self.parts[..], &[name.parse().ok().filter(|_| is_part)?]].concat())
    }

    pub(crate) fn is_year(&self) -> bool {
        self.parts.len() == 1
    }

    pub(crate) fn is_finer_than_hours(&self) -> bool {
        self.parts.len() > HOUR
    }

    fn micros(&self) -> i64 {
        self.start.and_utc().timestamp_micros()
    }

    /// Returns the start of each hour of the period, in microseconds. A period of an hour or less has only its own start.
    fn hours(&self) -> impl Iterator<Item = i64> + use<> {
        let end = match self.parts.len() {
            1 => self.start + Months::new(12),
            2 => self.start + Months::new(1),
            DAY => self.start + TimeDelta::days(1),
            _ => self.start + TimeDelta::hours(1),
        };
        (self.micros()..end.and_utc().timestamp_micros()).step_by(HOUR_MICROS)
    }
}

impl Series {
    fn end(self) -> usize {
        self.start + self.count
    }
}

/// Returns whether a column's values come from dated folders.
pub fn is_folder_time(field: &Field) -> bool {
    TimeLevels::of(field).is_some()
}

/// Returns whether a name consists only of digits and date separators, and begins with a digit.
pub(crate) fn is_numeric(name: &str) -> bool {
    name.starts_with(|letter: char| letter.is_ascii_digit())
        && name.chars().all(|letter| letter.is_ascii_digit() || "-_:. T".contains(letter))
}

/// Returns the segments of a URL that are followed by a slash.
pub(crate) fn folders(url: &str) -> impl Iterator<Item = &str> {
    url.split_inclusive('/').filter_map(|name| name.strip_suffix('/'))
}

/// Returns each series of folders in a URL that encodes a time, with its period.
fn periods(url: &str) -> Vec<(Series, Period)> {
    let mut found: Vec<(Series, Period)> = Vec::new();
    for (start, name) in folders(url).enumerate() {
        if let Some((levels, period)) = found.last_mut().filter(|(levels, _)| levels.end() == start)
            && let Some(narrowed) = period.narrowed(name)
        {
            (levels.count, *period) = (levels.count + 1, narrowed);
        } else {
            found.extend(Period::of(name).map(|period| (Series { start, count: 1 }, period)));
        }
    }
    found
}

/// Returns whether the last folder of a URL encodes a time, alone or together with the folders before it.
pub(crate) fn is_dated(url: &str) -> bool {
    periods(url).last().is_some_and(|(levels, _)| levels.end() == folders(url).count())
}

/// Returns whether the folders of a URL encode a complete date.
pub(crate) fn has_date(url: &str) -> bool {
    periods(url).iter().any(|(_, period)| period.parts.len() >= DAY)
}

/// Returns the time period that the folder names in `url` encode, such as the day in `2026/05/02/`. `source` and `table` are the
/// numbers of slashes in the URLs of its source and its table.
///
/// Within the table, the first date is chosen, or else the first month, or else the first year. If there is none of these, the
/// nearest period above the table is chosen.
fn own_period(url: &str, source: usize, table: usize) -> Option<(Series, Period)> {
    let periods = periods(url);
    let within = periods.iter().filter(|(series, _)| series.end() > table);
    let chosen = within.min_by_key(|(_, period)| DAY.saturating_sub(period.parts.len())).or(periods.last());
    chosen.filter(|(series, _)| series.end() > source).cloned()
}

impl TimeLevels {
    /// Infers which folder levels of a table encode a time. Returns `None` unless most of `urls` have such folders. `source` and
    /// `table` are the numbers of slashes in the URLs of the source and the table.
    pub(crate) fn infer<'a>(urls: impl Iterator<Item = &'a str>, source: usize, table: usize) -> Option<Self> {
        let mut counts = HashMap::<Option<Series>, usize>::new();
        let mut has_months = false;
        for url in urls {
            let own = own_period(url, source, table);
            has_months |= own.as_ref().is_some_and(|(_, period)| !period.is_year());
            *counts.entry(own.map(|(series, _)| series)).or_default() += 1;
        }
        // A folder name such as `2001/` may be just a number. Treat it as a year only if some path also has a month, or if all
        // paths have a year.
        if !has_months && counts.contains_key(&None) {
            return None;
        }
        let usual = counts.into_iter().max_by_key(|(series, count)| (*count, *series))?.0?;
        Some(Self { usual, source, table, anchor: 0 })
    }

    /// Sets `anchor`, the path depth at which scans may skip year and month folders without listing them. `urls` is a sample of
    /// a large table's files. If their dates begin at different depths, the greatest depth is used, so that no sampled file
    /// loses its `folder_time`.
    pub(crate) fn anchored<'a>(self, urls: impl Iterator<Item = &'a str>) -> Self {
        let starts = urls.filter_map(|url| Some(own_period(url, self.source, self.table)?.0.start));
        Self { anchor: starts.max().unwrap_or_default(), ..self }
    }

    /// Reads the positions of the date folders from the metadata of a column that [`TimeLevels::field`] created. Returns `None`
    /// for any other column.
    pub(crate) fn of(field: &Field) -> Option<Self> {
        let numbers = |key: &str| -> Option<Vec<usize>> {
            let text = field.metadata().get(key).filter(|_| field.name() == FOLDER_TIME)?;
            text.split('+').map(|number| number.parse::<u16>().ok().map(usize::from)).collect()
        };
        let [start, count] = numbers(LEVELS)?[..] else { return None };
        let [source, table, anchor] = numbers(DEPTHS).unwrap_or_else(|| vec![start; 3])[..] else { return None };
        Some(Self { usual: Series { count, start }, source, table, anchor })
    }

    pub(crate) fn field(self) -> Field {
        let Self { usual: Series { count, start }, source, table, anchor } = self;
        let metadata =
            [(LEVELS.to_owned(), format!("{start}+{count}")), (DEPTHS.to_owned(), format!("{source}+{table}+{anchor}"))];
        Field::new(FOLDER_TIME, DataType::Timestamp(TimeUnit::Microsecond, None), true).with_metadata(metadata.into())
    }

    /// Returns whether a folder's URL encodes a time at the same levels as most folders.
    pub(crate) fn is_usual(self, url: &str) -> bool {
        periods(url).iter().any(|(series, _)| series.start == self.usual.start && series.count >= self.usual.count)
    }

    fn bound(self, url: &str) -> Option<Period> {
        periods(url).into_iter().find(|(series, _)| series.start == self.anchor).map(|(_, period)| period)
    }

    /// Returns the `folder_time`, in microseconds, of the file at `url`, or of the files directly in the folder at `url`.
    pub(crate) fn value(self, url: &str) -> Option<i64> {
        let (series, own) = own_period(url, self.source, self.table)?;
        let bound = if series.start > self.anchor { self.bound(url) } else { None };
        Some(bound.filter(|bound| bound.hours().all(|hour| hour != own.micros())).unwrap_or(own).micros())
    }

    /// Returns the possible `folder_time` values of the file at `url`, or of the files at any depth below the folder at `url`.
    /// `None` means that any value is possible.
    pub(crate) fn possible_values(self, url: &str) -> Option<Vec<Option<i64>>> {
        let value = self.value(url);
        if !url.ends_with('/') {
            return Some(vec![value]);
        }
        let date = own_period(url, self.source, self.table)
            .filter(|(series, period)| series.end() > self.table && period.parts.len() >= DAY);
        let period = match date {
            // An hour folder must come directly after the date. This URL is already deeper than the date, so its subfolders
            // cannot change the time.
            Some((series, _)) if series.end() < folders(url).count() => return Some(vec![value]),
            Some((_, date)) if value == Some(date.micros()) => date,
            _ => self.bound(url)?,
        };
        Some(period.hours().map(Some).filter(|hour| *hour != value).chain([value]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "s3://lake/t/";

    fn levels(paths: &[&str]) -> Option<TimeLevels> {
        let urls: Vec<String> = paths.iter().map(|path| format!("{TABLE}{path}")).collect();
        TimeLevels::infer(urls.iter().map(String::as_str), 3, 4)
    }

    fn text(time: i64) -> String {
        chrono::DateTime::from_timestamp_micros(time).unwrap().naive_utc().to_string()
    }

    #[test]
    fn folders_give_the_start_of_their_period() {
        for (expected, paths) in [
            ("2026-01-01 00:00:00", &["2026/", "2026/13/", "2026/eu/05/"][..]),
            ("2026-05-01 00:00:00", &["2026/05/", "2026-05/", "202605/", "2026/5/"]),
            ("2026-05-02 00:00:00", &["2026/05/02/", "20260502/", "2026_05_02/2019/", "eu/2026.05.02/x/", "2026/2026-05-02/"]),
            ("2026-05-02 13:00:00", &["2026/05/02/13/", "2026/5/2/13/45/", "2026-05-02/13/", "2026050213/", "2026-05-02T13/"]),
            ("2026-05-02 13:15:07", &["2026-05-02T13:15:07.250Z/", "20260502T131507Z/", "2026-05-02 13-15-07/"]),
        ] {
            for path in paths {
                let value = levels(&[path]).and_then(|levels| levels.value(&format!("{TABLE}{path}1.parquet")));
                assert_eq!(value.map(text).as_deref(), Some(expected), "{path}");
            }
        }
        for path in ["1001/", "2026-02-30/", "dt=2026-05-02/", "1714652100/", "v2026/", "05/02/", "20260501-20260601/"] {
            assert_eq!(levels(&[path]), None, "{path}");
        }
        assert_eq!(levels(&["1001/", "1002/", "2001/"]), None);
    }

    const MIXED: [(&str, Option<&str>); 9] = [
        ("2024/02/28/", Some("2024-02-28 00:00:00")),
        ("2024/02/29/07/", Some("2024-02-29 07:00:00")),
        ("2024/02/29/24/", Some("2024-02-29 00:00:00")),
        ("2024/02/29/retry/07/", Some("2024-02-29 00:00:00")),
        ("2024/02/", Some("2024-02-01 00:00:00")),
        ("2024/03/2024-03-05/", Some("2024-03-05 00:00:00")),
        ("2024-03-06T13:15/", Some("2024-03-06 13:15:00")),
        ("late/2024/02/27/", Some("2024-02-27 00:00:00")),
        ("late/", None),
    ];

    /// Infers which folder levels of `paths` encode a time, once as for a small table and once as for a large, sampled table.
    fn small_and_large(paths: &[&str]) -> Vec<TimeLevels> {
        let urls: Vec<String> = paths.iter().map(|path| format!("{TABLE}{path}")).collect();
        levels(paths).into_iter().flat_map(|small| [small, small.anchored(urls.iter().map(String::as_str))]).collect()
    }

    #[test]
    fn other_files_never_change_a_time() {
        for (first, _) in MIXED {
            for (last, _) in MIXED {
                for levels in small_and_large(&[first, last]) {
                    assert_eq!(TimeLevels::of(&levels.field()), Some(levels));
                    for (path, expected) in MIXED {
                        let value = levels.value(&format!("{TABLE}{path}1.parquet"));
                        assert_eq!(value.map(text).as_deref(), expected, "{path} beside {first} and {last}");
                    }
                }
            }
        }
        let tenants = small_and_large(&["1001/2026/05/", "3000/2026/05/"])[1];
        assert_eq!(tenants.value(&format!("{TABLE}2001/2026/05/1.parquet")).map(text).as_deref(), Some("2026-05-01 00:00:00"));
    }

    #[test]
    fn each_folder_above_a_file_allows_its_time() {
        let strays = ["2024/02/old/2019-01-01/05/", "2024/2024-02-03T10:15/", "2001/2024/02/28/", "2001/2024/"];
        let paths: Vec<&str> = MIXED.iter().map(|(path, _)| *path).chain(strays).collect();
        for levels in paths.iter().flat_map(|sampled| small_and_large(&[sampled])) {
            for url in paths.iter().map(|path| format!("{TABLE}{path}1.parquet")) {
                for (end, _) in url.match_indices('/').filter(|(at, _)| *at >= TABLE.len()) {
                    let possible = levels.possible_values(&url[..=end]);
                    assert!(possible.is_none_or(|values| values.contains(&levels.value(&url))), "{url} at {end}, {levels:?}");
                }
            }
        }
        let days = small_and_large(&["2024/02/28/"])[1];
        for (path, count) in [
            ("2024/", Some(366 * 24)),
            ("2024/02/", Some(29 * 24)),
            ("2024/02/29/", Some(24)),
            ("2024/02/29/05/", Some(1)),
            ("late/", None),
        ] {
            assert_eq!(days.possible_values(&format!("{TABLE}{path}")).map(|values| values.len()), count, "{path}");
        }
    }
}
