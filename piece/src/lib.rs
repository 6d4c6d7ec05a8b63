//! Column chunks as they rest in memory, and travel between servers and to clients.
//!
//! ```text
//!  Parquet pages --ParquetChunk--+
//!        |                       +--> Chunk --ColumnReader, Selection--> arrays, some rows at a time
//!        +--Encoding--> Pieces --+
//! ```
//!
//! A chunk is first what was read: Parquet pages. If it is of use again, it is encoded in pieces, which are smaller, are read several times
//! as fast, and can be compared with a value and asked for single rows as they are.
//!
//! Reading order: [`Selection`] (which rows), [`Chunk`], [`ParquetChunk`], [`EncodedArray`].

mod byte_segments;
mod chunk;
mod encoded;
mod leaves;
mod parquet;
mod row_limit;
mod selection;
mod size;
mod wire;

pub use byte_segments::ByteSegments;
pub use chunk::{Chunk, ColumnReader, Encoding, PIECE_ROWS, Piece, PieceList};
pub use encoded::{Comparison, EncodedArray};
pub use leaves::{children, leaf_types, map_children, map_leaves};
pub use parquet::ParquetChunk;
pub use row_limit::check_row_limit;
pub use selection::Selection;
pub use size::{compact, copied_bytes, copied_bytes_with, copy, held_bytes};
pub use wire::{read_chunks, write_chunks};
