//! Builds a dictionary for strings that are stored without one, such as the fields of a struct. The dictionary is abandoned once
//! it has too many values.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, StringArray, make_view, new_null_array};
use arrow::compute::{cast, concat};
use arrow::datatypes::DataType;
use datafusion::common::{HashMap, Result};
use flightcache_piece::{Integers, Offsets};

use crate::vector::Dictionary;

const MAX_VALUES: usize = 1 << 10;
/// Maximum total size of the dictionary's values, in bytes.
const MAX_BYTES: usize = 256 << 10;
/// Maximum length of a string that is inlined in its Arrow view, in bytes. Shorter strings are padded with zeros.
const INLINE_BYTES: u32 = 12;
/// Base-2 logarithm of the number of entries in the cache of short strings.
const CACHE_BITS: u32 = 10;
/// Marks an empty cache entry. No view of a short string has this value.
const NO_VIEW: u128 = u128::MAX;

pub(super) struct StringDictionary {
    /// The dictionary's values. Index 0 is NULL, and the distinct strings follow in the order in which they first appeared.
    values: ArrayRef,
    codes: HashMap<Box<str>, u16>,
    bytes: usize,
    /// Direct-mapped cache from the view of a short string to its code. On a collision, the new string replaces the old one.
    cache: Vec<(u128, u16)>,
    /// Strings that have a code but are not yet appended to `values`.
    new_values: Vec<String>,
}

impl StringDictionary {
    pub(super) fn takes(data_type: &DataType) -> bool {
        matches!(data_type, DataType::Utf8 | DataType::Utf8View)
    }

    pub(super) fn new(data_type: &DataType) -> Self {
        let cache = vec![(NO_VIEW, 0); 1 << CACHE_BITS];
        Self { values: new_null_array(data_type, 1), codes: HashMap::default(), bytes: 0, cache, new_values: Vec::new() }
    }

    fn is_full(&self) -> bool {
        self.codes.len() >= MAX_VALUES || self.bytes > MAX_BYTES
    }

    /// Dictionary-encodes `array`, or returns `None` if there are too many distinct values. The dictionary's values remain the
    /// same array until a new string appears.
    pub(super) fn encode(&mut self, array: &ArrayRef) -> Result<Option<Dictionary>> {
        if self.is_full() {
            return Ok(None);
        }
        let codes = if let Some(strings) = array.as_string_view_opt() {
            self.codes_of(strings.views().iter().copied(), |row| strings.value(row))
        } else {
            let strings = array.as_string::<i32>();
            let string = |row| strings.value(row);
            self.codes_of((0..strings.len()).map(|row| make_view(string(row).as_bytes(), 0, 0)), string)
        };
        let Some(mut codes) = codes else { return Ok(None) };
        if !self.new_values.is_empty() {
            let new_values = cast(&StringArray::from(std::mem::take(&mut self.new_values)), array.data_type())?;
            self.values = concat(&[self.values.as_ref(), new_values.as_ref()])?;
        }
        if let Some(nulls) = array.nulls() {
            (!nulls.inner()).set_indices().for_each(|row| codes[row] = 0);
        }
        let codes = Integers { base: 0, max: self.codes.len() as i64, offsets: Offsets::U16(codes), nulls: None };
        Ok(Some(Dictionary { codes: Arc::new(codes), values: Arc::clone(&self.values) }))
    }

    #[inline(always)]
    fn codes_of<'a>(
        &mut self,
        views: impl ExactSizeIterator<Item = u128>,
        string: impl Fn(usize) -> &'a str,
    ) -> Option<Vec<u16>> {
        let mut codes = vec![0; views.len()];
        for (row, (code, view)) in codes.iter_mut().zip(views).enumerate() {
            let hash = (view as u64 ^ ((view >> 64) as u64).rotate_left(5)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let entry = (hash >> (64 - CACHE_BITS)) as usize;
            let (cached, cached_code) = self.cache[entry];
            if cached == view {
                *code = cached_code;
                continue;
            }
            *code = self.look_up(string(row))?;
            if view as u32 <= INLINE_BYTES {
                self.cache[entry] = (view, *code);
            }
        }
        Some(codes)
    }

    fn look_up(&mut self, string: &str) -> Option<u16> {
        if let Some(&code) = self.codes.get(string) {
            return Some(code);
        }
        self.bytes += string.len();
        if self.is_full() {
            return None;
        }
        let code = self.codes.len() as u16 + 1;
        self.codes.insert(string.into(), code);
        self.new_values.push(string.to_owned());
        Some(code)
    }
}
