//! Decodes whole columns of a row group to Arrow. Table formats read their delete files this way.

use std::sync::Arc;

use arrow::array::ArrayRef;
use flightcache_piece::{ColumnReader, Selection};
use flightcache_proto::Result;
use futures::Stream;

use super::load::ChunkLoader;
use super::row_group::RowGroupRef;
use super::tiers::PinnedChunk;

/// Maximum number of rows that are decoded between two yields to the runtime.
const BATCH_ROWS: usize = 8_192;

/// Decodes root columns, given in ascending order. Each item has a number of rows, and an array for each column.
pub(crate) fn decode_columns(
    loader: Arc<ChunkLoader>,
    group: RowGroupRef,
    columns: Vec<usize>,
) -> impl Stream<Item = Result<(usize, Vec<ArrayRef>)>> {
    async_stream::try_stream! {
        let chunks = if columns.is_empty() { Vec::new() } else { loader.chunks(&group, &columns).await? };
        let mut rest = Selection::all(group.rows());
        let open = |(&column, chunk): (&usize, &PinnedChunk)| {
            let data_type = group.footer.schema.field(column).data_type();
            ColumnReader::open(chunk, &rest, BATCH_ROWS, data_type).map_err(|error| group.column_error(column, &error))
        };
        let mut readers = columns.iter().zip(&chunks).map(open).collect::<Result<Vec<_>>>()?;
        let batch_rows = readers.iter().map(ColumnReader::max_rows).fold(BATCH_ROWS, usize::min).max(1);
        while !rest.is_empty() {
            let next = rest.split_front(batch_rows);
            let read = |(&column, reader): (&usize, &mut ColumnReader)| {
                reader.read(&next).map_err(|error| group.column_error(column, &error))
            };
            let arrays = columns.iter().zip(&mut readers).map(read).collect::<Result<Vec<_>>>()?;
            yield (next.len(), arrays);
            tokio::task::yield_now().await;
        }
    }
}
