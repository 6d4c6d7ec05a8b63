//! Pipelines the three stages of a write: buffering rows, encoding them, and sending the bytes. The stages work on
//! consecutive row groups at once.
//!
//! The stages run in the put's task, and the first error drops them all. The queues between the stages are short, so a slow
//! destination slows the input.
//!
//! The encoding of a row group starts as soon as its rows are buffered, and overlaps with that of the previous group. Otherwise
//! the other cores would be idle while one core encodes the largest column.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use arrow::array::ArrayRef;
use bytes::Bytes;
use flightcache_proto::{Error, Result};
use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all, try_join3};
use parquet::arrow::arrow_writer::ArrowColumnChunk;
use tokio::sync::mpsc;

use crate::budget::Budget;
use crate::encoder::FileEncoder;
use crate::layout::WriteLayout;
use crate::row_groups::{RowGroup, RowGroups};
use crate::{Batches, PutCall, about, unwritten};

/// Approximate number of bytes of a row group per encoding task.
const TASK_BYTES: usize = 1 << 20;

/// Number of cores that justify one more row group in the queue of the encoder.
const CORES_PER_GROUP: usize = 4;

/// A destination for the bytes of one Parquet file.
pub(super) trait Sink: Send {
    fn send(&mut self, bytes: Bytes) -> impl Future<Output = Result<()>> + Send;
}

impl Budget {
    /// Writes all batches to a sink. Returns the numbers of rows and bytes.
    pub(super) async fn encode(
        &self,
        call: &PutCall,
        layout: &Arc<WriteLayout>,
        batches: Batches,
        sink: &mut impl Sink,
    ) -> Result<(u64, u64)> {
        let url = call.request.url.as_str();
        let (to_encoder, mut gathered) = mpsc::channel(flightcache_base::cores::count().div_ceil(CORES_PER_GROUP));
        let (to_sink, mut encoded) = mpsc::channel(1);
        let gather = async move {
            let mut groups = RowGroups::new(url, self, Arc::clone(layout), batches);
            let mut rows = 0;
            while let Ok(place) = to_encoder.reserve().await
                && let Some(RowGroup { columns, rows: count, bytes, reservation }) = groups.next().await?
            {
                rows += count as u64;
                place.send((self.encode_columns(url, layout, columns, bytes), reservation));
            }
            Ok::<_, Error>(rows)
        };
        let encode = async move {
            let mut file = FileEncoder::new(layout).map_err(|error| about(url, &error))?;
            while let Ok(place) = to_sink.reserve().await {
                let Some((encoding, reservation)) = gathered.recv().await else {
                    place.send((self.compute(url, move || file.finish()).await?, None));
                    break;
                };
                let chunks = encoding.await?;
                let append = move || Ok((file.append(chunks.into_iter().flatten())?, file));
                let (blocks, appended) = self.compute(url, append).await?;
                file = appended;
                place.send((blocks, reservation));
            }
            Ok::<_, Error>(())
        };
        let send = async move {
            let mut bytes = 0;
            while let Some((blocks, _reservation)) = encoded.recv().await {
                for block in blocks {
                    bytes += Bytes::len(&block) as u64;
                    sink.send(block).await?;
                }
            }
            Ok::<_, Error>(bytes)
        };
        let stages = async {
            let result = AssertUnwindSafe(try_join3(gather, encode, send)).catch_unwind().await;
            result.unwrap_or_else(|_| Err(Error::internal(format!("{url}: writing panicked; the log says why"))))
        };
        let (rows, (), bytes) = call.unless_cancelled(stages.boxed()).await.map_err(unwritten)?;
        Ok((rows, bytes))
    }

    /// Starts to encode the columns of a row group.
    fn encode_columns(
        &self,
        url: &str,
        layout: &Arc<WriteLayout>,
        mut columns: Vec<Vec<ArrayRef>>,
        bytes: usize,
    ) -> BoxFuture<'static, Result<Vec<Vec<ArrowColumnChunk>>>> {
        let each = columns.len().div_ceil(bytes / TASK_BYTES + 1);
        let mut tasks = Vec::new();
        for (number, share) in columns.chunks_mut(each).enumerate() {
            let share: Vec<_> = share.iter_mut().map(std::mem::take).collect();
            let layout = Arc::clone(layout);
            tasks.push(self.compute(url, move || {
                let mut chunks = Vec::new();
                for (column, slices) in layout.columns[number * each..].iter().zip(share) {
                    chunks.extend(column.encode(slices)?);
                }
                Ok(chunks)
            }));
        }
        try_join_all(tasks).boxed()
    }
}
