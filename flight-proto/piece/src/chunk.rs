//! A column chunk, held either as Parquet pages or as a list of separately encoded row ranges, called pieces.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, UInt32Array, new_empty_array};
use arrow::compute::interleave;
use arrow::datatypes::DataType;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_size::{compact, copied_bytes};

use crate::assembly::Assembly;
use crate::decoder::{DecodedValues, MAX_ROWS};
use crate::nested::{has_items, most_values};
use crate::parquet::{ParquetChunk, ParquetReader};
use crate::piece::Piece;
use crate::rows::Rows;
use crate::selection::Selection;

/// Maximum number of rows in a piece (a separately encoded row range of a column chunk). A piece has fewer rows if they would
/// take more than `MAX_PIECE_BYTES`.
pub const PIECE_ROWS: usize = 64 << 10;
/// Maximum decoded (Arrow) size of one separately encoded row range of a column chunk, in bytes, unless a single row is larger.
const MAX_PIECE_BYTES: usize = 16 << 20;
/// An array with at most this many rows is not split further, even if it exceeds `MAX_PIECE_BYTES`.
const MIN_PIECE_ROWS: usize = 64;
/// A column chunk counts as wide if its rows average at least this many bytes in Parquet.
///
/// Chunks are encoded in row ranges (pieces), and reading one row from the disk cache reads its whole piece. To keep that
/// cheap, each piece of a wide chunk covers at most `WIDE_PIECE_BYTES` of Parquet.
const WIDE_ROW_BYTES: usize = 128;
const WIDE_PIECE_BYTES: usize = 256 << 10;
/// Maximum size of a decoded dictionary that a reader keeps between batches. A larger dictionary is decoded again for each batch.
const MAX_KEPT_DICTIONARY_BYTES: usize = 64 << 10;
/// One column, or one field of a column, of one row group.
#[derive(Clone, Debug)]
pub enum Chunk {
    /// The Parquet pages, as they were read from the object.
    Parquet(ParquetChunk),
    /// The rows, split into consecutive ranges that are encoded separately.
    Pieces(PieceList),
}

/// Rows of one column chunk, stored as consecutive, separately encoded row ranges (pieces).
#[derive(Clone, Debug)]
pub struct PieceList {
    pieces: Arc<[Piece]>,
    /// The first row of each piece, followed by the total number of rows.
    starts: Arc<[usize]>,
}

impl FromIterator<Piece> for PieceList {
    fn from_iter<I: IntoIterator<Item = Piece>>(pieces: I) -> Self {
        let pieces: Arc<[Piece]> = pieces.into_iter().collect();
        let mut starts = vec![0];
        for piece in pieces.iter() {
            starts.push(starts[starts.len() - 1] + piece.rows());
        }
        Self { pieces, starts: starts.into() }
    }
}

impl PieceList {
    /// Returns the pieces in row order.
    pub fn as_slice(&self) -> &[Piece] {
        &self.pieces
    }

    /// Returns the total number of rows.
    pub fn rows(&self) -> usize {
        self.starts.last().copied().unwrap_or(0)
    }

    /// Returns the first row of each piece, followed by the total number of rows.
    pub fn starts(&self) -> &[usize] {
        &self.starts
    }

    /// Returns the pieces (separately encoded row ranges of this column) that start within `rows`.
    #[must_use]
    pub fn between(&self, rows: Range<usize>) -> Self {
        let at = |row: usize| self.starts[..self.pieces.len()].partition_point(|&start| start < row);
        self.pieces[at(rows.start)..at(rows.end)].iter().cloned().collect()
    }

    /// Returns the size in bytes that the pieces have as Arrow arrays.
    fn plain_bytes(&self) -> usize {
        self.pieces.iter().map(Piece::plain_bytes).sum()
    }

    /// Returns the bytes of memory that the pieces occupy.
    pub fn weight_bytes(&self) -> usize {
        self.pieces.iter().map(Piece::weight_bytes).sum()
    }

    /// Returns the selected rows as an array of `data_type`.
    pub fn read(&self, selection: &Selection, data_type: &DataType) -> Result<ArrayRef> {
        self.read_on(selection, &mut None, data_type)
    }

    fn read_on(&self, selection: &Selection, last: &mut LastDictionary, data_type: &DataType) -> Result<ArrayRef> {
        let mut assembly = Assembly::new(data_type, selection.len());
        self.append(selection.range(), &|rows, first| selection.rows_of_piece(rows, first), last, &mut assembly)?;
        assembly.finish()
    }

    /// Appends selected rows of `range` to the array builder `assembly`. `select` is called for each piece (encoded row range)
    /// that overlaps `range`. It receives the overlap and the piece's first row number, and returns the rows to read.
    pub(crate) fn append(
        &self,
        range: Range<usize>,
        select: &dyn Fn(Range<usize>, usize) -> Rows,
        last: &mut LastDictionary,
        assembly: &mut Assembly<'_>,
    ) -> Result<()> {
        let first = self.starts.partition_point(|&start| start <= range.start).saturating_sub(1);
        for (at, ends) in self.starts.windows(2).enumerate().skip(first).take_while(|(_, ends)| ends[0] < range.end) {
            let rows = select(range.start.max(ends[0])..range.end.min(ends[1]), ends[0]);
            if rows.len() > 0 {
                last.take_if(|(piece, _)| *piece != at);
                let (_, decoded) = last.get_or_insert_with(|| (at, DecodedValues::default()));
                self.pieces[at].append(&rows, decoded, assembly)?;
            }
        }
        // Drop a large decoded dictionary. Its memory is not tracked, and a paused reader could otherwise hold it indefinitely.
        last.take_if(|(_, decoded)| decoded.weight_bytes() > MAX_KEPT_DICTIONARY_BYTES);
        Ok(())
    }

    /// Returns the rows at the given positions, which may be in any order and may repeat.
    pub fn take(&self, rows: &UInt32Array, data_type: &DataType) -> Result<ArrayRef> {
        if let [piece] = &*self.pieces {
            return piece.take(rows.values().to_vec(), data_type);
        }
        let mut within: Vec<Vec<u32>> = vec![Vec::new(); self.pieces.len()];
        let place = |&row: &u32| {
            let piece = self.starts.partition_point(|&start| start <= row as usize) - 1;
            within[piece].push(row - self.starts[piece] as u32);
            (piece, within[piece].len() - 1)
        };
        let mut places: Vec<(usize, usize)> = rows.values().iter().map(place).collect();
        let mut parts = Vec::new();
        let mut numbers = vec![0; within.len()];
        for (at, rows) in within.into_iter().enumerate() {
            if !rows.is_empty() {
                numbers[at] = parts.len();
                parts.push(self.pieces[at].take(rows, data_type)?);
            }
        }
        if parts.len() == 1 {
            return Ok(parts.swap_remove(0));
        }
        for (piece, _) in &mut places {
            *piece = numbers[*piece];
        }
        let parts: Vec<_> = parts.iter().map(AsRef::as_ref).collect();
        if parts.is_empty() { Ok(new_empty_array(data_type)) } else { interleave(&parts, &places).map_err(|e| failed(&e)) }
    }

    /// Returns whether all pieces are dictionary-encoded, so that reading them as a dictionary is cheapest.
    pub fn is_dictionary(&self) -> bool {
        self.pieces.iter().all(|piece| matches!(piece, Piece::Encoded(encoded) if encoded.is_dictionary()))
    }
}

impl Chunk {
    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        match self {
            Self::Parquet(chunk) => chunk.rows(),
            Self::Pieces(pieces) => pieces.rows(),
        }
    }

    /// Returns the bytes of memory that the chunk occupies.
    pub fn weight_bytes(&self) -> usize {
        match self {
            Self::Parquet(chunk) => chunk.weight_bytes(),
            Self::Pieces(pieces) => pieces.weight_bytes(),
        }
    }

    /// Returns the rows at the given positions, which must be ascending and distinct. This method is CPU-bound.
    pub fn pick(&self, rows: &UInt32Array, data_type: &DataType) -> Result<ArrayRef> {
        match self {
            Self::Pieces(pieces) => pieces.take(rows, data_type),
            Self::Parquet(chunk) => {
                let selection = Selection::of_rows(rows.values().iter().map(|&row| row as usize), chunk.rows());
                // Without compaction, view arrays would keep whole pages in memory.
                chunk.read(&selection, rows.len(), data_type)?.next(rows.len()).map(compact)
            }
        }
    }

    /// Returns the approximate size of one row as Arrow, in bytes.
    pub fn row_bytes(&self) -> u64 {
        match self {
            Self::Parquet(chunk) => chunk.row_bytes(),
            Self::Pieces(pieces) => pieces.plain_bytes() as u64 / pieces.rows().max(1) as u64,
        }
    }

    /// Copies the chunk into buffers of its own. Otherwise, a chunk that arrived in a message would keep the whole message in
    /// memory.
    pub fn into_own_memory(self) -> Result<Self> {
        match self {
            Self::Parquet(chunk) => Ok(Self::Parquet(chunk.into_own_memory())),
            Self::Pieces(pieces) => pieces.pieces.iter().map(Piece::to_own_memory).collect::<Result<_>>().map(Self::Pieces),
        }
    }

    /// Returns whether [`Piece::is_encoded_list`] is true for any piece.
    pub fn has_encoded_lists(&self) -> bool {
        matches!(self, Self::Pieces(pieces) if pieces.pieces.iter().any(Piece::is_encoded_list))
    }

    /// Returns whether the chunk is dictionary-encoded. A caller that only inspects its strings should then read them as a
    /// dictionary.
    pub fn is_dictionary(&self) -> bool {
        match self {
            Self::Parquet(chunk) => chunk.is_dictionary(),
            Self::Pieces(pieces) => pieces.is_dictionary(),
        }
    }
}

/// Reads the selected rows of one chunk, batch by batch.
pub struct ColumnReader {
    source: ChunkSource,
    data_type: DataType,
}

enum ChunkSource {
    Parquet(Box<ParquetReader>),
    Pieces(PieceList, LastDictionary),
}

/// The index of the piece that was read last, and the decoded values of its dictionary.
type LastDictionary = Option<(usize, DecodedValues)>;

impl ColumnReader {
    /// Opens a reader that returns the rows of `selection` as `data_type`, in batches of about `batch_rows` rows.
    pub fn open(chunk: &Chunk, selection: &Selection, batch_rows: usize, data_type: &DataType) -> Result<Self> {
        let source = match chunk {
            Chunk::Parquet(chunk) => ChunkSource::Parquet(Box::new(chunk.read(selection, batch_rows, data_type)?)),
            Chunk::Pieces(pieces) => ChunkSource::Pieces(pieces.clone(), None),
        };
        Ok(Self { source, data_type: data_type.clone() })
    }

    /// Returns the maximum number of rows that the caller should read at a time, because some values may be much longer than the
    /// footer suggests.
    pub fn max_rows(&self) -> usize {
        match &self.source {
            ChunkSource::Parquet(reader) => reader.max_rows(),
            ChunkSource::Pieces(..) => usize::MAX,
        }
    }

    /// Returns the rows of `next`, which must be the part of the selection that follows the previous read. This method is
    /// CPU-bound.
    pub fn read(&mut self, next: &Selection) -> Result<ArrayRef> {
        match &mut self.source {
            ChunkSource::Parquet(reader) => reader.next(next.len()),
            ChunkSource::Pieces(pieces, last) => pieces.read_on(next, last, &self.data_type),
        }
    }
}

/// An incremental conversion of a Parquet column chunk into the cache's own encoding. Each step takes a few milliseconds of CPU
/// time.
pub struct Encoding {
    reader: ParquetReader,
    rows: usize,
    /// Maximum number of rows in a piece, which is a power of two.
    piece_rows: usize,
    encoded_rows: usize,
    pieces: Vec<Piece>,
    /// Size in bytes that the rows encoded so far have as Arrow.
    plain_bytes: usize,
}

impl Encoding {
    /// Begins to encode a chunk whose type is `data_type`.
    pub fn begin(chunk: &ParquetChunk, data_type: &DataType) -> Result<Self> {
        let reader = chunk.read(&Selection::all(chunk.rows()), PIECE_ROWS, data_type)?;
        let row_bytes = chunk.weight_bytes() / chunk.rows().max(1);
        // A column with large values is normally encoded in small row ranges. Make an exception if a dictionary compresses the
        // column well, because each range would store its own copy of the dictionary.
        let is_wide = row_bytes >= WIDE_ROW_BYTES && !(chunk.is_dictionary() && chunk.row_bytes() > 2 * row_bytes as u64);
        let piece_rows = if is_wide { 1 << (WIDE_PIECE_BYTES / row_bytes).max(1).ilog2() } else { PIECE_ROWS };
        Ok(Self { reader, rows: chunk.rows(), piece_rows, encoded_rows: 0, pieces: Vec::new(), plain_bytes: 0 })
    }

    /// Encodes the next rows, and returns whether the chunk is complete. A piece ends at each multiple of `PIECE_ROWS`, and
    /// earlier if its rows are long.
    pub fn step(&mut self) -> Result<bool> {
        let rows = (self.piece_rows - self.encoded_rows % self.piece_rows).min(self.rows - self.encoded_rows);
        let array = self.reader.next_within(rows, MAX_PIECE_BYTES)?;
        self.encoded_rows += array.len();
        self.push(array);
        Ok(self.encoded_rows == self.rows)
    }

    fn push(&mut self, array: ArrayRef) {
        let bytes = copied_bytes(&array);
        let has_too_many_items = has_items(array.data_type()) && most_values(&array) > MAX_ROWS;
        if (bytes > MAX_PIECE_BYTES || has_too_many_items) && array.len() > MIN_PIECE_ROWS {
            let half = array.len() / 2;
            self.push(array.slice(0, half));
            return self.push(array.slice(half, array.len() - half));
        }
        self.plain_bytes += bytes;
        self.pieces.push(Piece::new(array));
    }

    /// Returns the bytes of memory that the pieces encoded so far occupy.
    pub fn weight_bytes(&self) -> usize {
        self.pieces.iter().map(Piece::weight_bytes).sum()
    }

    /// Returns the size in bytes that the rows encoded so far have as Arrow.
    pub fn plain_bytes(&self) -> usize {
        self.plain_bytes
    }

    /// Returns the pieces that have been encoded.
    pub fn finish(self) -> PieceList {
        self.pieces.into_iter().collect()
    }
}

fn failed(error: &dyn std::fmt::Display) -> Error {
    Error::new(ErrorKind::Internal, format!("rows of a chunk: {error}"))
}

#[cfg(test)]
mod tests;
