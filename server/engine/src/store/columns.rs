//! Decodes whole columns of a row group to Arrow for the planner. Table formats read their delete files this way.

use std::sync::{Arc, Weak};

use arrow::array::ArrayRef;
use flightcache_piece::{ColumnReader, Selection};
use flightcache_proto::{Error, Result};
use futures::{Stream, StreamExt as _};

use super::{PinnedChunk, RowGroupRef, Store};
use crate::plan::ColumnDecoder;

/// Maximum number of rows that are decoded between two yields to the runtime.
const BATCH_ROWS: usize = 8_192;

/// Creates the planner's column decoder. The store holds the planner, which holds the decoder, so the decoder must not keep the
/// store alive.
pub(super) fn decoder(store: Weak<Store>) -> ColumnDecoder {
    Box::new(move |footer, row_group, columns, meter| {
        let request = meter.number();
        let group = RowGroupRef::new(footer, row_group, request, meter);
        decode(store.upgrade(), group, columns).boxed()
    })
}

fn decode(
    store: Option<Arc<Store>>,
    group: RowGroupRef,
    columns: Vec<usize>,
) -> impl Stream<Item = Result<(usize, Vec<ArrayRef>)>> {
    async_stream::try_stream! {
        let store = store.ok_or_else(|| Error::internal("the server has stopped"))?;
        let chunks = if columns.is_empty() { Vec::new() } else { store.chunks(&group, &columns).await? };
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
