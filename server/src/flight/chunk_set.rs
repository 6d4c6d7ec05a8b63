//! Encodes sets of cached column chunks as Flight frames of bounded size, which share the memory of the chunks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::buffer::Buffer;
use flightcache_engine::chunks::ChunkSet;
use flightcache_piece::{Chunk, Piece, write_chunks};
use flightcache_proto::Result;
use flightcache_proto::chunks::ChunkSetPart;
use flightcache_tiers::memory::{Lease, Memory};

use super::message::{Body, Frame, MemoryGuard};

/// Maximum size of a frame's body. It leaves ample room for the header and app metadata within the frame size limit.
const PART_BYTES: usize = 1 << 20;
/// Maximum size of a set of column chunks that stays pinned in memory while a client is not reading. The memory of a larger set
/// can be reclaimed.
const MAX_WINDOW_BYTES: u64 = 4 << 20;

/// The remaining Flight messages of a chunk set, which holds a row group's column chunks in their cached encoding.
pub(super) enum ChunkSetFrames {
    /// The frames of a set of column chunks that is small enough to stay in memory until it is sent. The guard keeps the memory
    /// accounted for, even if the cache evicts the chunks.
    Window(std::vec::IntoIter<Frame>, MemoryGuard),
    /// The frames of a large set of column chunks. They may be discarded under memory pressure.
    Leased(LeasedFrames),
}

/// The unsent frames of a set of column chunks. If the client stops reading and memory is needed elsewhere, the frames are
/// discarded and the transfer of the set is aborted.
pub(super) struct LeasedFrames {
    memory: Arc<Memory>,
    /// The remaining frames, and the guard that accounts for their memory.
    lease: Lease<(std::vec::IntoIter<Frame>, MemoryGuard)>,
    /// The header of the next frame.
    next: ChunkSetPart,
    is_abandoned: Arc<AtomicBool>,
}

impl ChunkSetFrames {
    /// Returns whether the transfer of these column chunks was aborted to free memory. Their rows are then sent as record
    /// batches instead.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self, Self::Leased(frames) if frames.is_abandoned.load(Ordering::Relaxed))
    }

    pub(super) fn new(set: ChunkSet, memory: &Arc<Memory>) -> Result<Self> {
        let buffers = write_chunks(&set.chunks)?;
        let next = ChunkSetPart {
            total_bytes: buffers.iter().map(|buffer| buffer.len() as u64).sum(),
            offset: 0,
            rows: set.rows as u64,
            url: set.url.to_string(),
            row_group: set.row_group,
            skipped_rows: set.skipped_rows as u64,
            is_abandoned: false,
        };
        let frames = cut(buffers, next.clone()).into_iter();
        if next.total_bytes <= MAX_WINDOW_BYTES {
            return Ok(Self::Window(frames, Arc::new(memory.charge(next.total_bytes))));
        }
        let lease = memory.lease();
        lease.put((frames, Arc::new((set.held, memory.charge(copied_piece_bytes(&set.chunks)))) as MemoryGuard));
        Ok(Self::Leased(LeasedFrames { memory: Arc::clone(memory), lease, next, is_abandoned: set.is_abandoned }))
    }

    /// Returns the next frame, and the guard that accounts for its memory.
    pub(super) fn next(&mut self) -> Option<(Frame, Option<MemoryGuard>)> {
        match self {
            Self::Window(frames, held) => frames.next().map(|frame| (frame, Some(Arc::clone(held)))),
            Self::Leased(frames) => frames.next(),
        }
    }
}

impl LeasedFrames {
    /// Returns a copy of the next frame, so that a stalled client pins only the copy. If the remaining frames were discarded to
    /// free memory after sending began, returns a final frame that tells the client to drop the incomplete data.
    fn next(&mut self) -> Option<(Frame, Option<MemoryGuard>)> {
        if self.next.offset >= self.next.total_bytes {
            return None;
        }
        let Some((mut frames, held)) = self.lease.take() else {
            self.is_abandoned.store(true, Ordering::Relaxed);
            let last = ChunkSetPart { is_abandoned: true, ..self.next.clone() };
            self.next.offset = self.next.total_bytes;
            // Notify the client of the aborted transfer only if it has already received some of the data.
            return (last.offset > 0).then(|| (Frame::new(last.to_header().into(), Body::default()), None));
        };
        let frame = frames.next()?.copied();
        self.next.offset += PART_BYTES as u64;
        if self.next.offset < self.next.total_bytes {
            self.lease.put((frames, held));
        }
        let charge = self.memory.charge(frame.len() as u64);
        Some((frame, Some(Arc::new(charge))))
    }
}

/// Returns the size of the Arrow arrays and lists in `chunks`. Only these are copied for sending; all other data is shared.
fn copied_piece_bytes(chunks: &[Chunk]) -> u64 {
    let pieces = chunks.iter().flat_map(|chunk| match chunk {
        Chunk::Pieces(pieces) => pieces.as_slice(),
        Chunk::Parquet(_) => &[],
    });
    pieces
        .filter(|piece| matches!(piece, Piece::Arrow(_)) || piece.is_encoded_list())
        .map(|piece| piece.weight_bytes() as u64)
        .sum()
}

/// Splits buffers into frames of bounded size. Each frame's header has its offset in the chunk set.
fn cut(buffers: Vec<Buffer>, mut announced: ChunkSetPart) -> Vec<Frame> {
    let mut frames = Vec::new();
    let (mut body, mut room) = (Body::default(), PART_BYTES);
    for mut buffer in buffers {
        while !buffer.is_empty() {
            let taken = room.min(buffer.len());
            body.push(buffer.slice_with_length(0, taken));
            buffer = buffer.slice(taken);
            room -= taken;
            if room == 0 {
                frames.push(Frame::new(announced.to_header().into(), std::mem::take(&mut body)));
                announced.offset += PART_BYTES as u64;
                room = PART_BYTES;
            }
        }
    }
    if room < PART_BYTES {
        frames.push(Frame::new(announced.to_header().into(), body));
    }
    frames
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use arrow::array::{ArrayRef, Int64Array};
    use arrow_flight::FlightData;
    use bytes::{Buf as _, Bytes};
    use proptest::prelude::*;
    use prost::Message as _;

    use super::super::encode::MAX_FRAME_BYTES;
    use super::*;

    fn announced(buffers: &[Buffer]) -> ChunkSetPart {
        let (total_bytes, url) = (buffers.iter().map(|buffer| buffer.len() as u64).sum(), "s3://lake/t.parquet".into());
        ChunkSetPart { total_bytes, offset: 0, rows: 12, url, row_group: 7, skipped_rows: 5, is_abandoned: false }
    }

    fn buffers(sizes: &[usize]) -> Vec<Buffer> {
        sizes.iter().enumerate().map(|(at, &size)| Buffer::from(vec![at as u8; size])).collect()
    }

    /// Decodes frames as a client does, and returns the header and body of each part.
    fn read(frames: Vec<Frame>) -> Vec<(ChunkSetPart, Bytes)> {
        let part = |frame: Frame| {
            let mut message = frame.into_message(&[b'{'; 500], None);
            assert!(message.remaining() <= MAX_FRAME_BYTES);
            message.advance(5);
            let data = FlightData::decode(message).unwrap();
            (ChunkSetPart::parse(&data.data_header).unwrap().unwrap(), data.data_body)
        };
        frames.into_iter().map(part).collect()
    }

    proptest! {
        #[test]
        fn parts_follow_each_other_and_make_the_set(sizes in proptest::collection::vec(0_usize..3_000_000, 1..6)) {
            let buffers = buffers(&sizes);
            let mut whole = Vec::new();
            for (part, body) in read(cut(buffers.clone(), announced(&buffers))) {
                let offset = whole.len() as u64;
                prop_assert_eq!(&part, &ChunkSetPart { offset, ..announced(&buffers) });
                whole.extend_from_slice(&body);
            }
            prop_assert!(whole == buffers.iter().map(Buffer::as_slice).collect::<Vec<_>>().concat());
        }
    }

    #[test]
    fn chunks_are_shared_not_copied() {
        let buffers = buffers(&[4, 2_500_000, 300]);
        let frames = cut(buffers.clone(), announced(&buffers));
        assert_eq!(frames.iter().map(Frame::shared_bytes).sum::<usize>(), 2_500_000);
        assert_eq!(frames.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_set_is_abandoned_if_its_reader_pauses_and_others_need_memory() {
        let memory = Memory::new(12_000_000, 0, Duration::from_secs(10), 0.8);
        // The array takes 8 MB, and sending it requires a copy.
        let array: ArrayRef = Arc::new(Int64Array::from_iter_values(0..1_000_000));
        for sent in 0..2 {
            let held: MemoryGuard = Arc::new(());
            let set = ChunkSet {
                url: "s3://lake/t.parquet".into(),
                row_group: 7,
                rows: 1_000_000,
                skipped_rows: 5,
                chunks: vec![Chunk::Pieces([Piece::Arrow(Arc::clone(&array))].into_iter().collect())],
                held: Arc::clone(&held),
                is_abandoned: Arc::default(),
            };
            let is_abandoned = Arc::clone(&set.is_abandoned);
            let mut frames = ChunkSetFrames::new(set, &memory).unwrap();
            let first: Vec<Frame> = (0..sent).map(|_| frames.next().unwrap().0).collect();
            assert!(memory.usage().streaming >= 8_000_000 && Arc::strong_count(&held) == 2);
            drop(memory.reserve(10_000_000).await.unwrap());
            assert!(memory.usage().streaming == 0 && Arc::strong_count(&held) == 1);
            let rest: Vec<Frame> = std::iter::from_fn(|| frames.next()).map(|(frame, _)| frame).collect();
            assert!(is_abandoned.load(Ordering::Relaxed));
            // The client is notified of the aborted transfer only if it has already received some of the data.
            let abandoned = read(first).into_iter().map(|(part, body)| {
                let offset = part.offset + body.len() as u64;
                (ChunkSetPart { offset, is_abandoned: true, ..part }, Bytes::new())
            });
            assert_eq!(read(rest), abandoned.collect::<Vec<_>>());
        }
    }
}
