//! Record batches as Flight frames of bounded size, which share the arrays' memory wherever the format allows.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, RecordBatch, RecordBatchOptions, make_array};
use arrow::buffer::Buffer;
use arrow::datatypes::{DataType, Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::CompressionType;
use arrow::ipc::writer::{IpcWriteOptions, StreamEncoder};
use arrow_flight::{IpcMessage, SchemaAsIpc};
use bytes::Bytes;
use flightcache::row_limit::check_row_limit;
use flightcache_datafusion::schema;
use flightcache_piece::{copied_bytes, copy};
use flightcache_proto::{Compression, Error, ErrorKind, Result};

use super::batch::{BatchWriter, Measure, is_plain, message_bytes};
use super::message::{Body, Frame};
use super::views::Slack;

/// Maximum size of an encoded message, unless it holds a single row. gRPC clients accept 4 MiB by default.
pub const MAX_FRAME_BYTES: usize = 2 << 20;
/// Preferred size of a frame, which performed best in network benchmarks.
const TARGET_FRAME_BYTES: usize = 1 << 20;
/// Room for protobuf field headers and app metadata.
const ENVELOPE_BYTES: usize = 4 << 10;

/// Size of the prefix of each message in an IPC stream: a continuation marker and a length.
const PREFIX_BYTES: usize = 8;

/// Encoding state that is built once and shared by all responses with the same schema and compression.
pub struct StreamFormat {
    schema: SchemaRef,
    schema_frame: Frame,
    options: IpcWriteOptions,
    /// Whether batches are written without `arrow-ipc`.
    is_plain: bool,
}

impl StreamFormat {
    /// Creates the format for a response's schema, which must have no dictionaries. Compressed frames do not share the arrays'
    /// memory.
    pub fn new(schema: &SchemaRef, compression: Option<Compression>) -> Result<Self> {
        let codec = compression.map(|compression| match compression {
            Compression::Lz4 => CompressionType::LZ4_FRAME,
            Compression::Zstd => CompressionType::ZSTD,
        });
        let options = IpcWriteOptions::default().try_with_compression(codec);
        let options = options.map_err(|e| Error::internal(format!("encoding a schema: {e}")))?;
        let schema_frame = Frame::new(schema::write(schema).into(), Body::default());
        if schema_frame.len() + ENVELOPE_BYTES > MAX_FRAME_BYTES {
            let message = format!(
                "a schema of {} fields does not fit a message of {MAX_FRAME_BYTES} bytes; name fewer columns",
                schema.fields().len()
            );
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        let is_plain = codec.is_none() && schema.fields().iter().all(|field| is_plain(field.data_type()));
        Ok(Self { schema: Arc::clone(schema), schema_frame, options, is_plain })
    }
}

pub struct Encoder {
    format: Arc<StreamFormat>,
    plain: BatchWriter,
    /// The `arrow-ipc` encoder, created on first use. It handles compression and the types that `BatchWriter` does not support.
    stream: Option<StreamEncoder>,
}

impl Encoder {
    pub fn new(schema: &SchemaRef, compression: Option<Compression>) -> Result<Self> {
        Ok(Self::with_format(&Arc::new(StreamFormat::new(schema, compression)?)))
    }

    pub fn with_format(format: &Arc<StreamFormat>) -> Self {
        Self { format: Arc::clone(format), plain: BatchWriter::default(), stream: None }
    }

    /// Returns the schema frame with which a stream begins.
    pub fn schema(&self) -> Frame {
        self.format.schema_frame.clone()
    }

    /// Encodes a batch as frames of about the target size, in row order.
    ///
    /// A row that exceeds [`MAX_FRAME_BYTES`] gets a frame of its own. A row above
    /// [`MAX_ROW_BYTES`](flightcache_proto::scan::MAX_ROW_BYTES) is an error.
    pub fn batch(&mut self, batch: &RecordBatch) -> Result<Vec<Frame>> {
        let mut frames = Vec::new();
        let rows = batch.num_rows();
        let step = self.rows_per_frame(batch);
        let mut at = 0;
        while at < rows {
            let len = step.min(rows - at);
            self.push(&batch.slice(at, len), &mut frames)?;
            at += len;
        }
        Ok(frames)
    }

    /// Encodes `batch` into `frames`, halving it recursively until each part fits in a frame or is a single row.
    fn push(&mut self, batch: &RecordBatch, frames: &mut Vec<Frame>) -> Result<()> {
        let rows = batch.num_rows();
        if let Some(frame) = self.encode_within_bound(batch)? {
            frames.push(frame);
        } else if rows == 1 {
            check_row_limit(batch)?;
            frames.push(self.encode_tightly(batch)?);
        } else {
            self.push(&batch.slice(0, rows / 2), frames)?;
            self.push(&batch.slice(rows / 2, rows - rows / 2), frames)?;
        }
        Ok(())
    }

    /// Encodes all rows as one frame, or returns `None` if that would exceed [`MAX_FRAME_BYTES`].
    fn encode_within_bound(&mut self, batch: &RecordBatch) -> Result<Option<Frame>> {
        let fits = |frame: &Frame| frame.len() + ENVELOPE_BYTES <= MAX_FRAME_BYTES;
        if self.format.is_plain {
            return Ok(Some(self.encode(batch, Slack::Half)?).filter(fits));
        }
        // Check the size before encoding. An oversized batch is halved and retried, so a large row would otherwise be copied
        // and compressed on every attempt.
        if batch.columns().iter().map(|column| copied_bytes(column)).sum::<usize>() > MAX_FRAME_BYTES {
            return Ok(None);
        }
        let frame = self.encode(batch, Slack::Half)?;
        Ok(if fits(&frame) { Some(frame) } else { Some(self.encode_tightly(batch)?).filter(fits) })
    }

    /// Encodes a frame that contains only the bytes that its rows refer to.
    fn encode_tightly(&mut self, batch: &RecordBatch) -> Result<Frame> {
        if self.format.is_plain {
            return self.encode(batch, Slack::None);
        }
        // Copy only the columns without view arrays here, because `encode` copies the others itself.
        self.encode(&copied(batch, |data_type| !has_views(data_type))?, Slack::None)
    }

    fn encode(&mut self, batch: &RecordBatch, slack: Slack) -> Result<Frame> {
        let failed = |e: ArrowError| Error::internal(format!("encoding a batch: {e}"));
        if self.format.is_plain {
            return self.plain.write(batch, slack).map_err(failed);
        }
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => {
                let schema = &self.format.schema;
                let mut stream = StreamEncoder::try_new_with_options(schema, self.format.options.clone()).map_err(failed)?;
                // `arrow-ipc` emits the schema together with the first batch, but the client already has the schema. Encode an
                // empty batch first, and discard that output.
                stream.encode(&RecordBatch::new_empty(Arc::clone(schema))).map_err(failed)?;
                none.insert(stream)
            }
        };
        let mut encoded = stream.encode(&copied(batch, has_views)?).map_err(failed)?.into_iter();
        let header = header(&mut encoded)?;
        Ok(Frame::new(header, encoded.collect()).with_rows(batch.num_rows()))
    }

    /// Returns how many rows fill a frame of the target size, based on the batch's average row size.
    fn rows_per_frame(&self, batch: &RecordBatch) -> usize {
        let rows = batch.num_rows().max(1);
        let sum = |bytes: &dyn Fn(&ArrayRef) -> usize| batch.columns().iter().map(bytes).sum::<usize>();
        let bytes = if !self.format.is_plain {
            sum(&|array| copied_bytes(array))
        } else if sum(&|array| message_bytes(array, Measure::AtMost)) <= TARGET_FRAME_BYTES {
            return rows;
        } else {
            sum(&|array| message_bytes(array, Measure::Exactly))
        };
        let fitting = (rows * TARGET_FRAME_BYTES / bytes.max(1)).clamp(1, rows);
        // Round down, because a bitmap can be sliced without copying only at a byte boundary.
        if fitting < rows && fitting > 64 { fitting / 64 * 64 } else { fitting }
    }
}

/// Encodes a schema for `FlightInfo` and `SchemaResult`, as an IPC message with its length prefix.
pub(super) fn encapsulated_schema(schema: &Schema) -> Result<Bytes> {
    let message = IpcMessage::try_from(SchemaAsIpc::new(schema, &IpcWriteOptions::default()));
    message.map(|message| message.0).map_err(|e| Error::internal(format!("encoding a schema: {e}")))
}

/// Consumes the prefix, metadata and padding of the next IPC message, and returns the metadata.
fn header(encoded: &mut impl Iterator<Item = Buffer>) -> Result<Buffer> {
    let mut next = || encoded.next().ok_or_else(|| Error::internal("encoding: a message is cut off"));
    let prefix = next()?;
    let length: Option<[u8; 4]> = prefix.get(PREFIX_BYTES - 4..).and_then(|length| length.try_into().ok());
    let padded = length.map_or(0, |length| u32::from_le_bytes(length) as usize);
    let metadata = next()?;
    if metadata.len() < padded {
        next()?;
    }
    Ok(metadata)
}

/// Copies the columns that `is_copied` selects into buffers that hold only this batch's rows. `arrow-ipc` would otherwise send
/// whole buffers for some sliced types, and every data buffer of a view array.
fn copied(batch: &RecordBatch, is_copied: fn(&DataType) -> bool) -> Result<RecordBatch> {
    let columns = batch.columns().iter().map(|column| {
        if is_copied(column.data_type()) { copy(&column.to_data()).map(make_array) } else { Ok(Arc::clone(column)) }
    });
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    let columns = columns.collect::<Result<_, _>>();
    columns
        .and_then(|columns| RecordBatch::try_new_with_options(batch.schema(), columns, &options))
        .map_err(|e| Error::internal(format!("copying rows: {e}")))
}

fn has_views(data_type: &DataType) -> bool {
    match data_type {
        DataType::Utf8View | DataType::BinaryView => true,
        DataType::List(field) | DataType::LargeList(field) | DataType::ListView(field) | DataType::LargeListView(field) => {
            has_views(field.data_type())
        }
        DataType::FixedSizeList(field, _) | DataType::Map(field, _) => has_views(field.data_type()),
        DataType::Struct(fields) => fields.iter().any(|field| has_views(field.data_type())),
        DataType::Union(fields, _) => fields.iter().any(|(_, field)| has_views(field.data_type())),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
