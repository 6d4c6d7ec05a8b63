//! Lists several key ranges concurrently, in a store that can start a listing after any key.
//!
//! 1. The first range starts at the beginning. An earlier listing may supply more initial ranges.
//! 2. In each round, every open range requests its next page. A range that turns out to be long is split (`splits.rs`).
//! 3. A range ends when it reaches the first key of another range, or the end of the listing.
//!
//! Step 3 compares keys only for equality, so no key is lost if a store has its own sort order or ignores the start key. A key
//! is returned twice if a range starts among keys that were already read, or if a range's first key is deleted during the
//! listing.

use std::collections::HashSet;

use futures::Stream;
use object_store::ObjectMeta;
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::path::Path;

use super::splits::Outlook;

/// Maximum number of ranges that are listed concurrently.
pub(super) const MAX_RANGES: usize = 32;
/// Number of open ranges at which the listing stops spending requests on finding more split points.
const ENOUGH_RANGES: usize = 8;
/// Limits wasted requests in a parallel listing, which splits the keys into ranges. A range is wasted if it is empty, or starts
/// at the same key as another range. Splitting pauses while there is more than one wasted range per this many pages.
const PAGES_PER_WASTED_RANGE: usize = 4;

/// The keys returned by one round of concurrent list requests.
pub(super) struct Round {
    pub(super) objects: Vec<ObjectMeta>,
    /// How far the listing has progressed: all keys up to this key have been returned. `None` once the listing is complete.
    pub(super) passed: Option<String>,
}

struct KeyRange {
    /// The key after which this range starts. `None` for the first range.
    after: Option<String>,
    /// Whether this range has a start key and has not yet received a response.
    is_new: bool,
    page_token: Option<String>,
    is_open: bool,
    outlook: Outlook,
}

/// One page of keys from a key range, and the page of subdirectories if they were listed at the same time.
type Response = (object_store::Result<PaginatedListResult>, Option<PaginatedListResult>);

impl KeyRange {
    fn new(after: Option<String>, outlook: Outlook) -> Self {
        Self { is_new: after.is_some(), after, page_token: None, is_open: true, outlook }
    }

    async fn request(&self, store: &dyn PaginatedListStore, beginning: &str, may_survey: bool) -> Option<Response> {
        if !self.is_open {
            return None;
        }
        let list = async |prefix: &str, options| store.list_paginated((!prefix.is_empty()).then_some(prefix), options).await;
        let offset = self.after.clone().filter(|_| self.page_token.is_none());
        let page = list(beginning, PaginatedListOptions { offset, page_token: self.page_token.clone(), ..Default::default() });
        let survey = async {
            let (prefix, after) = self.outlook.survey().filter(|_| may_survey)?;
            let options =
                PaginatedListOptions { offset: Some(after.to_owned()), delimiter: Some("/".into()), ..Default::default() };
            // Ignore errors, because the list of subdirectories is used only to choose split points.
            list(prefix, options).await.ok()
        };
        Some(futures::join!(page, survey))
    }
}

/// Returns the path and size that identify a listed object. `object_store` drops the trailing slash of a directory marker, so
/// only the size distinguishes the marker from an object of the same name.
fn identity(meta: &ObjectMeta) -> (Path, u64) {
    (meta.location.clone(), meta.size)
}

/// Lists the objects whose keys start with `beginning`, in rounds of concurrent requests.
///
/// An additional range starts after each key in `starts`, which must be ascending. No range is split until `unsplit_pages`
/// pages have arrived. Dropping the stream cancels all requests.
pub(super) fn rounds<'a>(
    store: &'a dyn PaginatedListStore,
    beginning: &'a str,
    starts: Vec<String>,
    unsplit_pages: usize,
) -> impl Stream<Item = object_store::Result<Round>> + Send + 'a {
    let starts = std::iter::once(None).chain(starts.into_iter().map(Some));
    let ranges = starts.map(|after| KeyRange::new(after, Outlook::new(beginning))).collect();
    let listing = RangeListing { ranges, firsts: HashSet::new(), pages: 0, unsplit_pages, wasted_ranges: 0 };
    futures::stream::try_unfold(listing, move |mut listing| async move {
        if listing.open_ranges() == 0 {
            return Ok(None);
        }
        let may_survey = listing.may_split() && listing.open_ranges() < ENOUGH_RANGES;
        let requests: Vec<_> = listing.ranges.iter().map(|range| range.request(store, beginning, may_survey)).collect();
        let responses = futures::future::join_all(requests).await;
        let objects = listing.take(responses)?;
        listing.split();
        let passed = listing.ranges.iter().find(|range| range.is_open).map(|range| range.outlook.last_key().to_owned());
        Ok(Some((Round { objects, passed }, listing)))
    })
}

struct RangeListing {
    /// The ranges, in key order.
    ranges: Vec<KeyRange>,
    /// The path and size of the first object in each key range, except the first range. A range ends when its listing reaches
    /// the first object of another range.
    firsts: HashSet<(Path, u64)>,
    pages: usize,
    unsplit_pages: usize,
    wasted_ranges: usize,
}

impl RangeListing {
    fn open_ranges(&self) -> usize {
        self.ranges.iter().filter(|range| range.is_open).count()
    }

    fn may_split(&self) -> bool {
        self.pages >= self.unsplit_pages && self.wasted_ranges * PAGES_PER_WASTED_RANGE <= self.pages
    }

    /// Processes one response for each range. Returns the listed objects, without those that belong to a later range.
    fn take(&mut self, responses: Vec<Option<Response>>) -> object_store::Result<Vec<ObjectMeta>> {
        let mut ranges: Vec<_> = std::mem::take(&mut self.ranges).into_iter().zip(responses).collect();
        // If two key ranges begin with the same key, only the range that is visited first stays open. That must be the later
        // range, so visit the ranges in reverse.
        ranges.reverse();
        ranges.retain_mut(|(range, response)| {
            let Some((page, _)) = response.as_ref().filter(|_| range.is_new) else { return true };
            let first = page.as_ref().ok().and_then(|page| page.result.objects.first());
            let first = first.filter(|first| Some(first.location.as_ref()) > range.after.as_deref());
            if !first.is_some_and(|first| self.firsts.insert(identity(first))) {
                self.wasted_ranges += 1;
                range.is_open = false;
            }
            // Discard a key range that returned no first key. The preceding range stops only at such a key, so it now continues
            // and lists any keys of the discarded range.
            first.is_some()
        });
        let mut found = Vec::new();
        for (mut range, response) in ranges {
            if let Some((page, survey)) = response.filter(|_| range.is_open) {
                let PaginatedListResult { result, page_token } = page?;
                let mut objects = result.objects;
                let own = usize::from(std::mem::take(&mut range.is_new));
                let end = (own..objects.len()).find(|&at| self.firsts.contains(&identity(&objects[at])));
                objects.truncate(end.unwrap_or(objects.len()));
                let last = objects.last().map(|meta| meta.location.as_ref());
                let has_met_next = end.is_some() || self.ranges.last().is_some_and(|next| next.after.as_deref() == last);
                range.page_token = page_token.filter(|token| !token.is_empty());
                range.is_open = range.page_token.is_some() && !has_met_next;
                range.outlook.note(&objects, survey);
                self.pages += usize::from(!objects.is_empty());
                found.append(&mut objects);
            }
            self.ranges.push(range);
        }
        while self.ranges.pop_if(|range| !range.is_open).is_some() {}
        self.ranges.reverse();
        Ok(found)
    }

    fn split(&mut self) {
        let mut room = if self.may_split() { MAX_RANGES.saturating_sub(self.open_ranges()) } else { 0 };
        let has_enough = self.open_ranges() >= ENOUGH_RANGES;
        for at in (0..self.ranges.len()).rev() {
            let end = self.ranges.get(at + 1).and_then(|next| next.after.clone());
            let range = &mut self.ranges[at];
            if range.is_open && room > 0 {
                // The total number of keys is unknown, so a guessed split point may lie past the last key. Allow only one guess
                // for every two pages listed so far.
                let guesses = if has_enough && end.is_some() { 0 } else { self.pages / 2 };
                let parts = range.outlook.split(end.as_deref(), room, guesses);
                room -= parts.len();
                let parts = parts.into_iter().map(|outlook| KeyRange::new(Some(outlook.last_key().to_owned()), outlook));
                self.ranges.splice(at + 1..=at, parts);
            }
        }
    }
}
