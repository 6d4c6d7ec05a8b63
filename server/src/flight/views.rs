//! Trims the buffers of string and binary view arrays, so that a message holds little more than the bytes that its rows refer to.
//!
//! A view array holds whole buffers, such as a page or a dictionary, even if its rows refer to a few values only. A message needs less. For
//! each buffer, the range from the first to the last byte that rows refer to is found. Then:
//!
//! 1. If rows refer to most of the range, the message shares it, and only the views are rewritten (16 bytes a row).
//! 2. Otherwise, for example after a filter, the values are copied.
//!
//! A shared range is sent only once, even if several rows refer to the same bytes.

use arrow::buffer::{Buffer, NullBuffer, ScalarBuffer};

use super::message::GATHER_BYTES;

/// Values up to this length are stored in their view, longer ones in a buffer.
const MAX_INLINE_BYTES: u32 = 12;
/// Threshold for detecting a string view array that is a small slice of a larger array. If the data buffers are more than this
/// many times as large as the views, the buffers may mostly hold values outside the slice.
const MAX_HELD_SHARE: usize = 4;
/// Maximum size of a buffer for copied values, which equals the limit for messages with several rows. A longer value gets its own
/// buffer.
const MAX_COPIED_BYTES: usize = 2 << 20;

/// How much unused data a message may contain. Sending a whole buffer avoids a copy, but also sends bytes that no row refers
/// to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slack {
    /// Up to half of the bytes sent may be unused, meaning that no row refers to them.
    Half,
    None,
}

impl Slack {
    /// Returns whether a range of `range` bytes may be sent whole, given that rows refer to `shown` bytes in it.
    pub(super) fn allows(self, range: usize, shown: usize) -> bool {
        match self {
            Self::Half => range / 2 <= shown,
            Self::None => range <= shown,
        }
    }
}

/// The range of one buffer that views refer to.
#[derive(Clone, Copy)]
struct Extent {
    start: usize,
    end: usize,
    /// Total length of the referenced values. It can exceed the length of the range, because values may overlap.
    shown: usize,
}

impl Extent {
    const NOTHING: Self = Self { start: usize::MAX, end: 0, shown: 0 };

    fn range(&self) -> usize {
        self.end.saturating_sub(self.start)
    }
}

/// The value to add to each string view of one data buffer, so that the view points to the data's new position in the message.
/// `None` if the buffer's values are copied one by one.
type Shift = Option<u128>;

/// Returns the delta that redirects a view from offset `from` in buffer `old` to offset `to` in buffer `new`.
fn shift(old: usize, from: usize, new: u32, to: u32) -> u128 {
    let place = |index: u32, offset: u32| u128::from(index) << 64 | u128::from(offset) << 96;
    place(new, to).wrapping_sub(place(old as u32, from as u32))
}

/// The buffers that values are copied into. In the message, they follow the shared buffers.
struct Copies {
    index: u32,
    full: Vec<Buffer>,
    open: Vec<u8>,
}

impl Copies {
    /// Copies bytes. Returns the index of their buffer, and their offset in it.
    fn add(&mut self, bytes: &[u8]) -> (u32, u32) {
        if !self.open.is_empty() && self.open.len() + bytes.len() > MAX_COPIED_BYTES {
            self.full.push(std::mem::take(&mut self.open).into());
        }
        let offset = self.open.len() as u32;
        self.open.extend_from_slice(bytes);
        (self.index + self.full.len() as u32, offset)
    }

    fn finish(self, buffers: &mut Vec<Buffer>) {
        buffers.extend(self.full);
        if !self.open.is_empty() {
            buffers.push(self.open.into());
        }
    }
}

/// Returns an array's views and data buffers for a message, without the unreferenced bytes that exceed `slack`.
pub(super) fn rebase(
    views: &ScalarBuffer<u128>,
    buffers: &[Buffer],
    nulls: Option<&NullBuffer>,
    slack: Slack,
) -> (Buffer, Vec<Buffer>) {
    if buffers.is_empty() {
        return (views.inner().clone(), Vec::new());
    }
    if are_short(views, buffers, slack) {
        return (views.inner().clone(), buffers.to_vec());
    }
    let (extents, null_points) = extents(views, buffers.len(), nulls);
    let ranges: usize = extents.iter().map(Extent::range).sum();
    if ranges == 0 && !null_points {
        return (views.inner().clone(), Vec::new());
    }
    if fits_already(buffers, &extents, ranges, slack) {
        return (views.inner().clone(), buffers.to_vec());
    }
    let is_shared = |extent: &Extent| extent.range() >= GATHER_BYTES && slack.allows(extent.range(), extent.shown);
    let shared: Vec<_> = extents.iter().zip(buffers).filter(|(extent, _)| is_shared(extent)).collect();
    let copied: usize = extents.iter().filter(|extent| !is_shared(extent)).map(|extent| extent.shown.max(extent.range())).sum();
    let open = Vec::with_capacity(copied.min(MAX_COPIED_BYTES));
    let mut copies = Copies { index: shared.len() as u32, full: Vec::new(), open };
    let mut rebased: Vec<_> =
        shared.into_iter().map(|(extent, buffer)| buffer.slice_with_length(extent.start, extent.range())).collect();
    let mut index = 0;
    let shifts: Vec<Shift> = extents
        .iter()
        .zip(buffers)
        .enumerate()
        .map(|(old, (extent, buffer))| {
            if is_shared(extent) {
                index += 1;
                return Some(shift(old, extent.start, index - 1, 0));
            }
            if extent.range() == 0 {
                return Some(0);
            }
            if slack.allows(extent.range(), extent.shown) {
                // Copy the whole byte range at once. Sharing it would save nothing, because small buffers are copied anyway
                // when a message is built.
                let (index, to) = copies.add(&buffer[extent.start..extent.end]);
                return Some(shift(old, extent.start, index, to));
            }
            None
        })
        .collect();
    if let ([Some(shift)], None) = (&*shifts, nulls) {
        // This loop avoids branches, because it is often unpredictable whether a value is inlined.
        let moved = |view: &u128| view.wrapping_add(if length(*view) > MAX_INLINE_BYTES { *shift } else { 0 });
        copies.finish(&mut rebased);
        return (views.iter().map(moved).collect::<Vec<u128>>().into(), rebased);
    }
    let mut moved = |view: u128| {
        let (length, old) = (length(view), buffer_index(view));
        if length <= MAX_INLINE_BYTES {
            return view;
        }
        if let Some(shift) = shifts[old] {
            return view.wrapping_add(shift);
        }
        let (index, offset) = copies.add(&buffers[old][offset(view) as usize..][..length as usize]);
        view & u128::from(u64::MAX) | u128::from(index) << 64 | u128::from(offset) << 96
    };
    let views: Vec<u128> = match nulls {
        None => views.iter().map(|view| moved(*view)).collect(),
        Some(nulls) => views.iter().zip(nulls).map(|(view, is_valid)| if is_valid { moved(*view) } else { 0 }).collect(),
    };
    copies.finish(&mut rebased);
    (views.into(), rebased)
}

/// Returns whether the data buffers are no larger than the views, so that they can be sent whole without inspecting the rows.
/// This holds for most freshly decoded strings.
fn are_short(views: &ScalarBuffer<u128>, buffers: &[Buffer], slack: Slack) -> bool {
    let bytes = bytes_of(buffers);
    slack == Slack::Half && bytes <= size_of_val::<[u128]>(views) && are_few(buffers, bytes)
}

fn bytes_of(buffers: &[Buffer]) -> usize {
    buffers.iter().map(Buffer::len).sum()
}

/// Returns whether there are few buffers for their total size of `bytes`, rather than many small ones.
fn are_few(buffers: &[Buffer], bytes: usize) -> bool {
    buffers.len() <= 1 + bytes / GATHER_BYTES
}

/// Returns the total size of the views and buffers that [`rebase`] would return.
pub(super) fn rebased_bytes(views: &ScalarBuffer<u128>, buffers: &[Buffer], nulls: Option<&NullBuffer>, slack: Slack) -> usize {
    if are_short(views, buffers, slack) {
        return size_of_val::<[u128]>(views) + bytes_of(buffers);
    }
    let (extents, _) = extents(views, buffers.len(), nulls);
    let sent = |extent: &Extent| if slack.allows(extent.range(), extent.shown) { extent.range() } else { extent.shown };
    size_of_val::<[u128]>(views) + extents.iter().map(sent).sum::<usize>()
}

/// Returns a cheap upper bound on [`rebased_bytes`], the size of a view array in a message.
///
/// Normally, the bound is the size of the views plus the size of the data buffers. That is far too high for a small slice of a
/// large array. For a slice, twice the length of its values is used in place of the buffers' size, because a message never has
/// more unused bytes than used bytes.
pub(super) fn rebased_bytes_at_most(views: &ScalarBuffer<u128>, buffers: &[Buffer]) -> usize {
    let (held, shown) = (bytes_of(buffers), size_of_val::<[u128]>(views));
    if held <= MAX_HELD_SHARE * shown {
        return shown + held;
    }
    shown + 2 * views.iter().map(|view| length(*view) as usize).sum::<usize>()
}

/// Returns the range of each buffer that valid rows refer to, and whether any NULL row refers to a buffer.
fn extents(views: &[u128], buffers: usize, nulls: Option<&NullBuffer>) -> (Vec<Extent>, bool) {
    if buffers == 1 && nulls.is_none() {
        return (vec![extent_of_one(views)], false);
    }
    let mut extents = vec![Extent::NOTHING; buffers];
    let mut null_points = false;
    // Neighbouring rows mostly refer to the same buffer.
    let (mut current, mut extent) = (0, Extent::NOTHING);
    let mut see = |view: u128| {
        let length = length(view);
        if length > MAX_INLINE_BYTES {
            if buffer_index(view) != current {
                extents[current] = extent;
                current = buffer_index(view);
                extent = extents[current];
            }
            let start = offset(view) as usize;
            extent.start = extent.start.min(start);
            extent.end = extent.end.max(start + length as usize);
            extent.shown += length as usize;
        }
    };
    match nulls {
        None => views.iter().for_each(|view| see(*view)),
        Some(nulls) => {
            for (view, is_valid) in views.iter().zip(nulls) {
                if is_valid {
                    see(*view);
                } else {
                    null_points |= length(*view) > MAX_INLINE_BYTES;
                }
            }
        }
    }
    if let Some(last) = extents.get_mut(current) {
        *last = extent;
    }
    (extents, null_points)
}

/// Returns the range that views refer to in an array with a single buffer. It avoids branches, because it is often unpredictable
/// whether a value is inlined.
fn extent_of_one(views: &[u128]) -> Extent {
    let (mut start, mut last, mut shown) = (u32::MAX, 0, 0);
    for &view in views {
        let (length, offset) = (length(view), offset(view));
        // Build a mask that is all ones if the value is stored in a buffer, and zero if it is inlined.
        let long = u32::from(length > MAX_INLINE_BYTES).wrapping_neg();
        start = start.min(offset | !long);
        last = last.max(offset.wrapping_add(length).wrapping_sub(1) & long);
        shown += u64::from(length & long);
    }
    if shown == 0 {
        return Extent::NOTHING;
    }
    Extent { start: start as usize, end: last as usize + 1, shown: shown as usize }
}

/// Returns whether the buffers can be sent unchanged, because rows refer to most of their bytes and they are not fragmented.
fn fits_already(buffers: &[Buffer], extents: &[Extent], ranges: usize, slack: Slack) -> bool {
    let bytes = bytes_of(buffers);
    let allowed = if slack == Slack::None { ranges } else { ranges + ranges / 8 };
    bytes <= allowed && are_few(buffers, bytes) && extents.iter().all(|extent| slack.allows(extent.range(), extent.shown))
}

fn length(view: u128) -> u32 {
    view as u32
}

fn buffer_index(view: u128) -> usize {
    (view >> 64) as u32 as usize
}

fn offset(view: u128) -> u32 {
    (view >> 96) as u32
}
