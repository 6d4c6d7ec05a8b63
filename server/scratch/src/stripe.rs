//! How a part's bytes are cut into shards. This is a stored format.
//!
//! 1. The bytes are cut into *stripes*, each with one *block* of 64 KiB for every data shard. The last stripe has shorter blocks, of one even
//!    length, and is padded with zeros.
//! 2. Each stripe gets its parity blocks: Reed-Solomon's, or copies of its one data block.
//! 3. Shard `i` is block `i` of every stripe, each followed by its checksum.
//!
//! With 2+1, 200 KiB are a stripe of 64 KiB blocks and one of 36 KiB blocks. Each of the three shards has 100 KiB and 16 bytes.

use std::ops::Range;

use bytes::Bytes;
use flightcache_proto::write::Redundancy;
use flightcache_proto::{Error, Result};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::id::Id;

pub(crate) const BLOCK_BYTES: usize = 64 << 10;
const CHECKSUM_BYTES: usize = 8;
/// Size in bytes of a full *frame*, which is a block followed by its checksum.
pub(crate) const FRAME_BYTES: usize = BLOCK_BYTES + CHECKSUM_BYTES;
/// Maximum number of stripes that are read or written in one batch, and thus of blocks of one shard in a single request between
/// nodes.
pub(crate) const MAX_WINDOW_STRIPES: usize = 16;
/// Maximum number of data blocks that are read or written in one batch, summed over all shards.
const MAX_WINDOW_BLOCKS: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Geometry {
    pub(crate) redundancy: Redundancy,
    pub(crate) size_bytes: u64,
}

pub(crate) fn stripe_bytes(redundancy: Redundancy) -> usize {
    redundancy.data() * BLOCK_BYTES
}

/// Returns the number of stripes in a *window*, the batch of stripes that is read or written at a time.
pub(crate) fn window_stripes(redundancy: Redundancy) -> usize {
    MAX_WINDOW_STRIPES.min(MAX_WINDOW_BLOCKS / redundancy.data())
}

/// Returns the block size for a stripe of `stripe_bytes`. The size is even, because the Reed-Solomon code uses two-byte
/// symbols.
fn block_bytes(redundancy: Redundancy, stripe_bytes: usize) -> usize {
    stripe_bytes.div_ceil(redundancy.data()).next_multiple_of(2)
}

impl Geometry {
    pub(crate) fn stripes(self) -> u64 {
        self.size_bytes.div_ceil(stripe_bytes(self.redundancy) as u64)
    }

    /// Returns the byte range of the part that data block `index` of `stripe` covers. The range includes any padding.
    pub(crate) fn block_range(self, stripe: u64, index: usize) -> Range<u64> {
        let full_bytes = stripe_bytes(self.redundancy) as u64;
        let start = stripe * full_bytes;
        let block_bytes = block_bytes(self.redundancy, full_bytes.min(self.size_bytes - start) as usize) as u64;
        start + index as u64 * block_bytes..start + (index as u64 + 1) * block_bytes
    }

    /// Returns the number of bytes that `stripes` occupy in one shard, including checksums.
    pub(crate) fn framed_bytes(self, stripes: &Range<u64>) -> u64 {
        if stripes.is_empty() {
            return 0;
        }
        let last = self.block_range(stripes.end - 1, 0);
        (stripes.end - 1 - stripes.start) * FRAME_BYTES as u64 + (last.end - last.start) + CHECKSUM_BYTES as u64
    }

    pub(crate) fn shard_bytes(self) -> u64 {
        self.framed_bytes(&(0..self.stripes()))
    }

    pub(crate) fn stored_bytes(self) -> u64 {
        self.shard_bytes() * self.redundancy.shards() as u64
    }

    /// Returns the range of stripes that overlap the given byte range of the part.
    pub(crate) fn stripes_of(self, bytes: &Range<u64>) -> Range<u64> {
        let full_bytes = stripe_bytes(self.redundancy) as u64;
        bytes.start / full_bytes..bytes.end.div_ceil(full_bytes)
    }

    /// Splits a byte range of the part into consecutive ranges that each span at most as many stripes as are read in one batch.
    pub(crate) fn windows(self, bytes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let window_bytes = window_stripes(self.redundancy) * stripe_bytes(self.redundancy);
        let first = bytes.start - bytes.start % stripe_bytes(self.redundancy) as u64;
        (first..bytes.end).step_by(window_bytes).map(move |at| at.max(bytes.start)..bytes.end.min(at + window_bytes as u64))
    }
}

/// Encodes one stripe, and returns its data blocks followed by its parity blocks. `stripe` must not be empty.
pub(crate) fn encode(redundancy: Redundancy, mut stripe: Bytes) -> Result<Vec<Bytes>> {
    let block_bytes = block_bytes(redundancy, stripe.len());
    let padded_bytes = block_bytes * redundancy.data();
    if stripe.len() < padded_bytes {
        let mut padded = stripe.to_vec();
        padded.resize(padded_bytes, 0);
        stripe = padded.into();
    }
    with_parity(redundancy, (0..redundancy.data()).map(|_| stripe.split_to(block_bytes)).collect())
}

/// Appends the parity blocks to a stripe's data blocks.
pub(crate) fn with_parity(redundancy: Redundancy, mut blocks: Vec<Bytes>) -> Result<Vec<Bytes>> {
    if redundancy.is_copies() {
        return Ok(blocks.into_iter().cycle().take(redundancy.shards()).collect());
    }
    let parity = reed_solomon_simd::encode(redundancy.data(), redundancy.parity(), &blocks).map_err(coding_failed)?;
    blocks.extend(parity.into_iter().map(Bytes::from));
    Ok(blocks)
}

/// Reconstructs the missing data blocks of `stripes` in place. Each stripe must have at least `redundancy.data()` blocks
/// present.
///
/// The decoder takes half a millisecond to start, regardless of the input size. Consecutive full stripes that lack the same
/// blocks are therefore concatenated and decoded in one call. This is valid because the code treats every 64 bytes of a
/// block independently.
pub(crate) fn decode(redundancy: Redundancy, stripes: &mut [&mut Vec<Option<Bytes>>]) -> Result<()> {
    let length = |block: &Option<Bytes>| block.as_ref().map(Bytes::len);
    for alike in stripes.chunk_by_mut(|a, b| a.iter().map(length).eq(b.iter().map(length))) {
        if redundancy.is_copies() {
            for blocks in alike {
                blocks[0] = blocks.iter().flatten().next().cloned();
            }
        } else if alike[0][..redundancy.data()].contains(&None) {
            let joined =
                |index: usize| Some(alike.iter().map(|blocks| blocks[index].as_deref()).collect::<Option<Vec<_>>>()?.concat());
            let data = (0..redundancy.data()).filter_map(|index| Some((index, joined(index)?)));
            let parity = (0..redundancy.parity()).filter_map(|index| Some((index, joined(redundancy.data() + index)?)));
            let restored =
                reed_solomon_simd::decode(redundancy.data(), redundancy.parity(), data, parity).map_err(coding_failed)?;
            for (index, joined) in restored {
                let block_bytes = joined.len() / alike.len();
                let mut joined = Bytes::from(joined);
                for blocks in alike.iter_mut() {
                    blocks[index] = Some(joined.split_to(block_bytes));
                }
            }
        }
    }
    Ok(())
}

fn coding_failed(cause: impl std::fmt::Display) -> Error {
    Error::internal(format!("Reed-Solomon: {cause}"))
}

/// Computes and verifies the checksums of one shard's blocks. The checksum is seeded with the block's position, so a block
/// from another layout, shard or stripe fails verification.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Framing {
    pub(crate) layout: Id,
    pub(crate) index: usize,
}

impl Framing {
    fn checksum(self, stripe: u64, block: &[u8]) -> [u8; CHECKSUM_BYTES] {
        xxh3_64_with_seed(block, self.layout.low_bits() ^ (stripe << 8) ^ self.index as u64).to_le_bytes()
    }

    pub(crate) fn frame(self, stripe: u64, block: &[u8], frames: &mut Vec<u8>) {
        frames.extend_from_slice(block);
        frames.extend_from_slice(&self.checksum(stripe, block));
    }

    /// Splits `frames`, in which each block is followed by its checksum, into verified blocks. Yields `None` for each damaged
    /// block.
    pub(crate) fn blocks(self, first_stripe: u64, frames: &Bytes) -> impl Iterator<Item = Option<Bytes>> {
        frames.chunks(FRAME_BYTES).zip(first_stripe..).map(move |(frame, stripe)| {
            let (block, checksum) = frame.split_last_chunk()?;
            (*checksum == self.checksum(stripe, block)).then(|| frames.slice_ref(block))
        })
    }
}

/// Updates the running checksum of a whole shard with the shard's next `frames`. Pass 0 as `so_far` for the first frames.
pub(crate) fn shard_checksum(so_far: u64, frames: &[u8]) -> u64 {
    let checksums = frames.chunks(FRAME_BYTES).filter_map(<[u8]>::last_chunk::<CHECKSUM_BYTES>);
    checksums.fold(so_far, |so_far, checksum| xxh3_64_with_seed(checksum, so_far))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_blocks_restore_a_stripe(
            data in 1..12_usize,
            parity in 1..3_usize,
            bytes in prop::collection::vec(any::<u8>(), 1..2_000),
            lost: [usize; 2],
        ) {
            let redundancy = Redundancy::new(data, parity).unwrap();
            let mut blocks: Vec<_> = encode(redundancy, bytes.clone().into()).unwrap().into_iter().map(Some).collect();
            let geometry = Geometry { redundancy, size_bytes: bytes.len() as u64 };
            prop_assert_eq!(blocks.iter().flatten().map(|block| block.len() as u64 + 8).sum::<u64>(), geometry.stored_bytes());
            for lost in &lost[..parity] {
                blocks[lost % redundancy.shards()] = None;
            }
            decode(redundancy, &mut [&mut blocks]).unwrap();
            prop_assert!(blocks.into_iter().map_while(|block| block).collect::<Vec<_>>().concat().starts_with(&bytes));
        }
    }

    #[test]
    fn a_block_is_valid_only_in_its_place() {
        let framing = Framing { layout: Id::default(), index: 1 };
        let mut frames = Vec::new();
        framing.frame(3, b"ab", &mut frames);
        let frames = Bytes::from(frames);
        assert_eq!(framing.blocks(3, &frames).next().unwrap().unwrap(), "ab");
        assert_eq!(framing.blocks(2, &frames).next(), Some(None));
        assert_eq!(Framing { index: 0, ..framing }.blocks(3, &frames).next(), Some(None));
    }
}
