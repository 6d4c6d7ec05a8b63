//! Guesses how much of an object's end to read for its footer, from the other objects of its directory.

/// Objects that are not larger are read whole, footer and data in one request, once their directory is known to hold such: at
/// 100 MB/s that costs less than another request.
pub(super) const MAX_WHOLE_BYTES: u64 = 2 << 20;
/// After so many large objects in a row, a directory is no longer expected to hold small ones.
const MAX_SMALL_LEAD: u8 = 6;

#[derive(Clone, Copy)]
pub(super) struct SizeHint {
    /// The longest metadata, in bytes from the end.
    pub(super) tail_bytes: u64,
    /// Size of the last small object, in bytes.
    small_size: u64,
    /// By how many the recent small objects outnumber the large ones, up to [`MAX_SMALL_LEAD`].
    small_lead: u8,
}

impl SizeHint {
    /// The hint after an object of `size` bytes.
    pub(super) fn after(before: Option<Self>, tail_bytes: u64, size: u64) -> Self {
        let Self { small_size, small_lead, .. } = before.unwrap_or(Self { tail_bytes, small_size: 0, small_lead: 0 });
        if size <= MAX_WHOLE_BYTES {
            Self { tail_bytes, small_size: size, small_lead: (small_lead + 1).min(MAX_SMALL_LEAD) }
        } else {
            Self { tail_bytes, small_size, small_lead: small_lead.saturating_sub(1) }
        }
    }

    pub(super) fn suffix_bytes(self, may_be_whole: bool) -> u64 {
        let whole = if may_be_whole && self.small_lead > 0 { self.small_size + self.small_size / 4 } else { 0 };
        self.tail_bytes.max(whole)
    }
}
