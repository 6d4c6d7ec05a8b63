//! Chooses where to split a key range, so that each part has about four pages. A bad guess costs a request but loses no key.
//!
//! No extra request is sent for a range until it has read three pages within one directory, so short listings cost nothing
//! more. After that, the range is split in one of two ways:
//!
//! - If its keys are in subdirectories, a *survey* request lists the subdirectories with a delimiter. With 100 keys in each
//!   `day=…/`, every 37th day starts a part.
//! - Otherwise the names are interpreted as numbers. After a page from `part-02000` to `part-02999`, a part starts at
//!   `part-06745`.

use object_store::ObjectMeta;
use object_store::list::PaginatedListResult;

/// Target size of each key range in a parallel listing, in quarters of a page: 15 means 3.75 pages. A range of slightly more
/// than four pages would need a fifth request, whose result would be mostly wasted.
const PART_QUARTERS: usize = 15;
/// A listing considers splitting a key range into parallel requests after it has read this many pages within one directory.
const LONG_PAGES: usize = 3;
/// A parallel listing can choose its split points from a list of subdirectories. It does so only if one page of keys spans at
/// most this many directories. With smaller directories, a whole page of directory names would cover too few keys to reach the
/// next split point.
const MAX_DIRECTORIES_PER_PAGE: usize = 200;
/// The digit sets for interpreting names as numbers, each in ascending order. The first set that covers the names is used.
const ALPHABETS: [&[u8]; 5] = [
    b"0123456789",
    b"0123456789abcdef",
    b"0123456789ABCDEF",
    b"0123456789abcdefghijklmnopqrstuvwxyz",
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz",
];
/// A listing predicts later file names by reading part of each name as a number. It finds the first position at which the names
/// of a page differ. The number has up to this many digits before that position, and `CHANGING_DIGITS` digits from that
/// position on. Such a number fits in 128 bits.
const LEADING_DIGITS: usize = 12;
const CHANGING_DIGITS: usize = 4;

/// Estimates about the unlisted remainder of a key range, which are used to choose where to split the range.
#[derive(Clone, Default)]
pub(super) struct Outlook {
    /// Length in bytes of the prefix that all keys of the listing share.
    beginning_bytes: usize,
    /// The last key that the range has read, or its start key if it has read none.
    last: String,
    /// The depth of `directories`: 0 is the listed prefix itself, and 1 is its subdirectories.
    level: usize,
    /// The known directories after `last`, in ascending order, each with its trailing slash.
    directories: Vec<String>,
    /// Whether the last listing of subdirectories was truncated, so that more directories may follow at this level.
    has_more: bool,
    /// Moving average of the number of directories at `level` that begin in one page, multiplied by four.
    quarters_per_page: usize,
    /// Number of consecutive listing pages that stayed within one directory at depth `level`.
    long_pages: usize,
    /// Whether the last page has subdirectories that are worth listing with a delimiter, to find split points.
    has_subdirectories: bool,
    /// The keys of the last page, interpreted as numbers.
    numbers: Option<Numbers>,
}

impl Outlook {
    pub(super) fn new(beginning: &str) -> Self {
        Self { beginning_bytes: beginning.len(), ..Self::default() }
    }

    pub(super) fn last_key(&self) -> &str {
        &self.last
    }

    /// Returns the prefix and the start key of the next request that lists subdirectories to find split points, or `None` if
    /// none is needed.
    pub(super) fn survey(&self) -> Option<(&str, &str)> {
        Some((self.directory(&self.last, self.surveyed_level()? - 1)?, &self.last))
    }

    fn surveyed_level(&self) -> Option<usize> {
        if self.has_more {
            return Some(self.level);
        }
        (self.long_pages >= LONG_PAGES && self.has_subdirectories).then_some(self.level + 1)
    }

    /// Updates the estimates with a page of the range, and with the response to [`Outlook::survey`].
    pub(super) fn note(&mut self, page: &[ObjectMeta], survey: Option<PaginatedListResult>) {
        let Some(last) = page.last() else { return };
        if let Some((survey, level)) = survey.zip(self.surveyed_level()) {
            self.directories.extend(survey.result.common_prefixes.iter().map(|directory| format!("{directory}/")));
            self.directories.sort_unstable();
            self.directories.dedup();
            self.has_more = survey.page_token.is_some_and(|token| !token.is_empty()) && !survey.result.common_prefixes.is_empty();
            self.level = level;
            self.quarters_per_page = 4 * self.directories_in(page, level);
        }
        self.last = last.location.to_string();
        self.directories.retain(|directory| *directory > self.last);
        let begun = self.directories_in(page, self.level);
        self.quarters_per_page = self.quarters_per_page.midpoint(4 * begun);
        self.long_pages = if begun == 0 { self.long_pages + 1 } else { 0 };
        self.has_subdirectories = self.directory(&self.last, self.level + 1).is_some()
            && self.directories_in(page, self.level + 1) <= MAX_DIRECTORIES_PER_PAGE;
        self.numbers = Numbers::of(page);
    }

    /// Splits the unlisted rest of this key range, so that it can be listed in parallel. Returns at most `room` new ranges,
    /// which all start before `end`. If the start keys have to be guessed from numbered file names, at most `guesses` ranges
    /// are returned.
    pub(super) fn split(&mut self, end: Option<&str>, room: usize, guesses: usize) -> Vec<Self> {
        let is_before_end = |key: &String| end.is_none_or(|end| key.as_str() < end);
        let known = self.directories.len();
        self.directories.retain(is_before_end);
        self.has_more &= self.directories.len() == known;
        let step = (self.quarters_per_page * PART_QUARTERS / 16).max(self.directories.len().div_ceil(room)).max(1);
        // Start a new key range at every `step`-th directory after the current directory. Ignore the last `step / 2`
        // directories, because a range that started there would be too small to be worth a request.
        let usable = &self.directories[..self.directories.len().saturating_sub(step / 2)];
        let mut starts: Vec<String> = usable.iter().skip(step - 1).step_by(step).cloned().collect();
        let is_by_number = starts.is_empty() && self.long_pages >= LONG_PAGES && !self.has_subdirectories;
        if let Some(numbers) = self.numbers.as_ref().filter(|_| is_by_number) {
            starts = numbers.starts().take(room.min(guesses)).take_while(is_before_end).collect();
            starts.retain(|start| *start > self.last);
        }
        let mut parts = Vec::new();
        for start in starts.into_iter().rev() {
            let directories = self.directories.split_off(self.directories.partition_point(|directory| *directory < start));
            let long_pages = if is_by_number && parts.is_empty() { LONG_PAGES } else { 0 };
            let has_more = std::mem::take(&mut self.has_more);
            self.long_pages = 0;
            parts.push(Self { last: start, directories, has_more, long_pages, has_subdirectories: false, ..self.clone() });
        }
        parts.reverse();
        parts
    }

    /// Returns the directory at depth `level` that contains `key`.
    fn directory<'a>(&self, key: &'a str, level: usize) -> Option<&'a str> {
        let (beginning, rest) = key.split_at_checked(self.beginning_bytes)?;
        let Some(skipped) = level.checked_sub(1) else { return Some(beginning) };
        rest.match_indices('/').nth(skipped).map(|(slash, _)| &key[..=beginning.len() + slash])
    }

    /// Returns the number of directories at depth `level` that begin within `page`.
    fn directories_in(&self, page: &[ObjectMeta], level: usize) -> usize {
        let directories: Vec<_> = page.iter().filter_map(|meta| self.directory(meta.location.as_ref(), level)).collect();
        directories.windows(2).filter(|pair| pair[0] != pair[1]).count()
    }
}

/// The keys of a listing page, each read as a shared prefix followed by a number, such as `part-` and 2000. This is used to
/// predict later keys.
#[derive(Clone)]
struct Numbers {
    prefix: String,
    alphabet: &'static [u8],
    digits: u32,
    first: u128,
    last: u128,
}

impl Numbers {
    fn of(page: &[ObjectMeta]) -> Option<Self> {
        let first = page.first()?.location.as_ref().as_bytes();
        let last = page.last()?.location.as_ref().as_bytes();
        let changed = first.iter().zip(last).position(|(a, b)| a != b)?;
        let changing = || {
            let rests = page.iter().filter_map(|meta| meta.location.as_ref().as_bytes().get(changed..));
            rests.flat_map(|rest| rest.iter().take(CHANGING_DIGITS).take_while(|byte| byte.is_ascii_alphanumeric()))
        };
        let alphabet = ALPHABETS.into_iter().find(|alphabet| changing().all(|byte| alphabet.contains(byte)))?;
        let leading = last[..changed].iter().rev().take(LEADING_DIGITS).take_while(|byte| alphabet.contains(byte)).count();
        let start = changed - leading;
        let digits = leading + CHANGING_DIGITS;
        // A shorter number is padded on the right with zeros, which preserves the order of the keys.
        let number = |key: &[u8]| {
            let values = key[start..].iter().map_while(|byte| alphabet.iter().position(|digit| digit == byte));
            values.chain(std::iter::repeat(0)).take(digits).fold(0, |sum, value| sum * alphabet.len() as u128 + value as u128)
        };
        let prefix = str::from_utf8(&last[..start]).ok()?.to_owned();
        Some(Self { prefix, alphabet, digits: digits as u32, first: number(first), last: number(last) })
    }

    /// Returns start keys for new key ranges, by assuming that the following keys are spaced like the keys in the last page.
    fn starts(&self) -> impl Iterator<Item = String> {
        let radix = self.alphabet.len() as u128;
        let step = self.last.saturating_sub(self.first) * PART_QUARTERS as u128 / 4;
        let numbers = (1..).map(move |part| self.last + part * step);
        numbers.take_while(move |number| step > 0 && *number < radix.pow(self.digits)).map(move |number| {
            let digit = |place: u32| char::from(self.alphabet[(number / radix.pow(place) % radix) as usize]);
            self.prefix.chars().chain((0..self.digits).rev().map(digit)).collect()
        })
    }
}
