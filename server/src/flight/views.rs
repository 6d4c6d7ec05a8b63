//! String and binary views for messages, over little more than the bytes that their rows refer to.
//!
//! A view array holds whole buffers, such as a page or a dictionary, even if its rows refer to a few values only. A message needs less. For
//! each buffer, the range from the first to the last byte that rows refer to is found. Then:
//!
//! 1. If rows refer to most of the range, the message shares it, and only the views are rewritten (16 bytes a row).
//! 2. Otherwise, for example after a filter, the values are copied.
//!
//! Several rows may refer to the same bytes. A range that is shared is sent once all the same.

use arrow::buffer::{Buffer, NullBuffer, ScalarBuffer};

use super::message::GATHER_BYTES;

/// Values up to this length are stored in their view, longer ones in a buffer.
const MAX_INLINE_BYTES: u32 = 12;
/// Buffers of so many times the views' bytes are taken for those of the rows alone.
const MAX_HELD_SHARE: usize = 4;
/// Bytes of a buffer for copied values. Messages of several rows are not longer. A longer value gets a buffer of its own.
const MAX_COPIED_BYTES: usize = 2 << 20;

/// How many bytes may be sent that no row refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slack {
    /// Up to half of what is sent.
    Half,
    None,
}

impl Slack {
    /// Whether a range may be shared if the values that rows refer to in it have `shown` bytes.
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
    /// The sum of the values' lengths. It may be more than the range has, as values may overlap.
    shown: usize,
}

impl Extent {
    const NOTHING: Self = Self { start: usize::MAX, end: 0, shown: 0 };

    fn range(&self) -> usize {
        self.end.saturating_sub(self.start)
    }
}

/// What is added to the views of one buffer, as its values are elsewhere in the message; `None` if each value is copied by itself.
type Shift = Option<u128>;

/// The shift of views whose byte `from` of buffer `old` is byte `to` of buffer `new`.
fn shift(old: usize, from: usize, new: u32, to: u32) -> u128 {
    let place = |index: u32, offset: u32| u128::from(index) << 64 | u128::from(offset) << 96;
    place(new, to).wrapping_sub(place(old as u32, from as u32))
}

/// The buffers that values are copied to. The message has them after those that are shared.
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

/// The views and the buffers of an array, as a message should have them.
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
                // Messages copy small buffers anyway, so the range is copied as a whole.
                let (index, to) = copies.add(&buffer[extent.start..extent.end]);
                return Some(shift(old, extent.start, index, to));
            }
            None
        })
        .collect();
    if let ([Some(shift)], None) = (&*shifts, nulls) {
        // Without a branch: whether a value is long is often as good as random.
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

/// Whether all buffers together take no more than the views: then they are sent as they are, whatever rows refer to. Most strings that were just
/// decoded are such, and need not be looked at.
fn are_short(views: &ScalarBuffer<u128>, buffers: &[Buffer], slack: Slack) -> bool {
    let bytes = bytes_of(buffers);
    slack == Slack::Half && bytes <= size_of_val::<[u128]>(views) && are_few(buffers, bytes)
}

fn bytes_of(buffers: &[Buffer]) -> usize {
    buffers.iter().map(Buffer::len).sum()
}

/// Whether they are not many small ones.
fn are_few(buffers: &[Buffer], bytes: usize) -> bool {
    buffers.len() <= 1 + bytes / GATHER_BYTES
}

/// Bytes of views and buffers that [`rebase`] returns.
pub(super) fn rebased_bytes(views: &ScalarBuffer<u128>, buffers: &[Buffer], nulls: Option<&NullBuffer>, slack: Slack) -> usize {
    if are_short(views, buffers, slack) {
        return size_of_val::<[u128]>(views) + bytes_of(buffers);
    }
    let (extents, _) = extents(views, buffers.len(), nulls);
    let sent = |extent: &Extent| if slack.allows(extent.range(), extent.shown) { extent.range() } else { extent.shown };
    size_of_val::<[u128]>(views) + extents.iter().map(sent).sum::<usize>()
}

/// An upper bound on [`rebased_bytes`], which is faster to compute. No more is sent than the buffers have. Ranges that are sent are at most twice
/// as long as their values, which counts where buffers hold those of many other rows.
pub(super) fn rebased_bytes_at_most(views: &ScalarBuffer<u128>, buffers: &[Buffer]) -> usize {
    let (held, shown) = (bytes_of(buffers), size_of_val::<[u128]>(views));
    if held <= MAX_HELD_SHARE * shown {
        return shown + held;
    }
    shown + 2 * views.iter().map(|view| length(*view) as usize).sum::<usize>()
}

/// The ranges that the views of valid rows refer to, by buffer; and whether views of NULL rows refer to a buffer.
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

/// The range that views refer to of the only buffer. Without a branch: whether a value is long is often as good as random.
fn extent_of_one(views: &[u128]) -> Extent {
    let (mut start, mut last, mut shown) = (u32::MAX, 0, 0);
    for &view in views {
        let (length, offset) = (length(view), offset(view));
        // All bits are set for long values, none for others.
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

/// Whether the buffers can be sent as they are: rows refer to most of their bytes, and they are not many small ones.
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
