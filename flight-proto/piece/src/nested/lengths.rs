//! The lengths of lists, and the positions of their items.
//!
//! A length takes a few bits, where an offset would take about twenty. To find a row's items without summing all earlier lengths,
//! the offset of every 256th row is computed when the piece is opened.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::AsArray as _;
use arrow::buffer::ScalarBuffer;
use arrow::datatypes::{DataType, UInt32Type};
use flightcache_proto::Result;

use crate::error::failed;
use crate::piece::Piece;
use crate::reader::PieceReader;
use crate::rows::Rows;

/// Number of rows between two offsets that are kept in memory.
const BLOCK_ROWS: usize = 256;
/// Number of positions that are written for each list, whatever its length. That saves a mispredicted branch for short lists.
const SHORT_ITEMS: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Lengths {
    /// The number of items in each row, as `UInt32` without NULLs.
    pub(super) piece: Piece,
    /// The position of the first item of each block of rows, followed by the number of all items.
    block_starts: Arc<[u32]>,
}

impl Lengths {
    pub(super) fn new(piece: Piece, rows: usize) -> Result<Self> {
        let mut block_starts = vec![0];
        let mut total = 0;
        for block in decode(&piece, 0..rows)?.chunks(BLOCK_ROWS) {
            total += block.iter().fold(0_u64, |sum, &len| sum.wrapping_add(len.into()));
            block_starts.push(checked_items(total)?);
        }
        Ok(Self { piece, block_starts: block_starts.into() })
    }

    /// Returns the number of items in all rows.
    pub(super) fn total(&self) -> usize {
        self.block_starts[self.block_starts.len() - 1] as usize
    }

    pub(super) fn index_bytes(&self) -> usize {
        size_of_val(&*self.block_starts)
    }

    /// Returns the position of the first item of each of `rows`, followed by the end of the last row's items.
    pub(super) fn starts(&self, rows: Range<usize>) -> Result<Vec<u32>> {
        let block = rows.start / BLOCK_ROWS;
        let lengths = decode(&self.piece, block * BLOCK_ROWS..rows.end)?;
        let (before, lengths) = lengths.split_at(rows.start % BLOCK_ROWS);
        let mut end = self.block_starts[block] + before.iter().sum::<u32>();
        let mut starts = vec![end; lengths.len() + 1];
        for (start, &len) in starts[1..].iter_mut().zip(lengths) {
            end = end.wrapping_add(len);
            *start = end;
        }
        Ok(starts)
    }

    /// Returns the Arrow offsets of the selected lists, and the selection of their items.
    pub(crate) fn select(&self, rows: &Rows) -> Result<(Vec<i32>, Rows)> {
        let positions = match rows {
            Rows::Masked { positions, .. } | Rows::Listed(positions) => positions,
            Rows::Range(range) => {
                let starts = self.starts(range.clone())?;
                let first = starts[0];
                let items = Rows::Range(first as usize..starts[range.len()] as usize);
                return Ok((starts.into_iter().map(|start| start.wrapping_sub(first) as i32).collect(), items));
            }
        };
        let first = positions.iter().copied().min().unwrap_or(0) as usize;
        let starts = self.starts(first..positions.iter().copied().max().map_or(0, |last| last as usize + 1))?;
        let lists = positions.iter().map(|&row| starts[row as usize - first]..starts[row as usize - first + 1]);
        let total = checked_items(lists.clone().map(|list| list.len() as u64).sum())? as usize;
        let mut offsets = vec![0; positions.len() + 1];
        let mut items = vec![0; total + SHORT_ITEMS];
        let mut end = 0;
        for (list, offset) in lists.zip(&mut offsets[1..]) {
            let short: [u32; SHORT_ITEMS] = std::array::from_fn(|at| list.start.wrapping_add(at as u32));
            items[end..][..SHORT_ITEMS].copy_from_slice(&short);
            if list.len() > SHORT_ITEMS {
                items[end..].iter_mut().zip(list.clone()).for_each(|(item, position)| *item = position);
            }
            end += list.len();
            *offset = end as i32;
        }
        items.truncate(total);
        Ok((offsets, Rows::Listed(items)))
    }
}

pub(super) fn decode(lengths: &Piece, rows: Range<usize>) -> Result<ScalarBuffer<u32>> {
    Ok(PieceReader::new(lengths, &DataType::UInt32).read(rows, None)?.as_primitive::<UInt32Type>().values().clone())
}

fn checked_items(items: u64) -> Result<u32> {
    i32::try_from(items).map(i32::cast_unsigned).map_err(|_| failed(&"lists have more than 2^31 items"))
}
