//! Guesses how much of an object's end to read for its footer, from its size and from the other objects of its table.

/// Size of the first read of an object of unknown size, which covers the footer and page index of most files. A listed object of
/// at most this size is read whole.
const DEFAULT_TAIL_BYTES: u64 = 64 << 10;
/// When an object's size is known from a listing, the first read for its footer covers the last `1 / LISTED_TAIL_SHARE` of the
/// object, and at least `MIN_TAIL_BYTES`. The read is kept small, because the object's rows may never be needed.
const LISTED_TAIL_SHARE: u64 = 1_024;
const MIN_TAIL_BYTES: u64 = 16 << 10;
/// Maximum size in bytes of the first read for a footer, when that size is estimated from the footers of other objects.
const MAX_TAIL_BYTES: u64 = 4 << 20;
/// Maximum size in bytes of an object that is downloaded whole when its footer is read. This applies only in directories that
/// are expected to hold small objects. At 100 MB/s, the extra bytes take less time than a second request would.
const MAX_WHOLE_BYTES: u64 = 2 << 20;
/// Number of consecutive large objects after which a directory is no longer expected to hold small objects.
const MAX_SMALL_LEAD: u8 = 6;

/// The size of an object, as far as it is known before its footer is read.
#[derive(Clone, Copy)]
pub(super) enum ObjectSize {
    /// The size in bytes, from a listing or a table's metadata.
    Listed(u64),
    Unknown,
    /// The size is unknown. The request names this single object and will read its rows next, so a small object is worth
    /// fetching whole.
    MayBeSmall,
    /// The footer is read for another node. The value is that node's estimate of how many bytes to read from the end of the
    /// object.
    OfPeer(u64),
}

#[derive(Clone, Copy, Default)]
pub(super) struct SizeHint {
    /// Number of bytes to read from the end of an object to get its metadata. This is slightly more than the largest metadata
    /// seen recently.
    tail_bytes: u64,
    /// Size of the last small object, in bytes.
    small_size: u64,
    /// Number of recent small objects minus the number of large objects, between 0 and [`MAX_SMALL_LEAD`].
    small_lead: u8,
}

impl SizeHint {
    /// The estimate for a directory whose objects are presumed small. One large object ends the presumption.
    pub(super) const SMALL: Self = Self { tail_bytes: 0, small_size: MAX_WHOLE_BYTES / 5 * 4, small_lead: 1 };

    /// Returns the directory under which the footer size estimate for `url` is stored. All `key=value` partitions of a table
    /// share the estimate of their common parent directory.
    pub(super) fn directory_of(url: &str) -> &str {
        let directory = url.rsplit_once('/').map_or("", |(directory, _)| directory);
        let table = directory.split_once('=').and_then(|(before, _)| before.rsplit_once('/'));
        table.map_or(directory, |(table, _)| table)
    }

    /// Returns the footer size estimate after observing one more object. `size` is the object's size, and `tail_bytes` is the
    /// size of the metadata at its end.
    pub(super) fn after(self, tail_bytes: u64, size: u64) -> Self {
        // The effect of one long footer decays over a few dozen short footers.
        let tail_bytes = (tail_bytes + tail_bytes / 8).max(self.tail_bytes - self.tail_bytes / 16).min(MAX_TAIL_BYTES);
        if size <= MAX_WHOLE_BYTES {
            Self { tail_bytes, small_size: size, small_lead: (self.small_lead + 1).min(MAX_SMALL_LEAD) }
        } else {
            Self { tail_bytes, small_lead: self.small_lead.saturating_sub(1), ..self }
        }
    }

    pub(super) fn suffix_bytes(self, size: ObjectSize) -> u64 {
        let by_size = match size {
            ObjectSize::Listed(size) if size > DEFAULT_TAIL_BYTES => {
                (size / LISTED_TAIL_SHARE).clamp(MIN_TAIL_BYTES, DEFAULT_TAIL_BYTES)
            }
            ObjectSize::MayBeSmall if self.small_lead > 0 => DEFAULT_TAIL_BYTES.max(self.small_size + self.small_size / 4),
            ObjectSize::OfPeer(bytes) => bytes.clamp(MIN_TAIL_BYTES, MAX_TAIL_BYTES),
            _ => DEFAULT_TAIL_BYTES,
        };
        by_size.max(self.tail_bytes)
    }
}
