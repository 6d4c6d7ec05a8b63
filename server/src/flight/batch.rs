//! Encodes record batches as Arrow IPC messages. It supports the array layouts that cached columns use.
//!
//! `arrow-ipc` has two costs that this module avoids:
//! - It sends the buffers of view arrays whole. Arrays with shorter buffers would first have to be validated as UTF-8, which reads all bytes.
//!   Here, the arrays' own buffers are sent, cut to the rows of the batch.
//! - It builds the metadata for each batch. Here, it is built again only if it differs from the last one.

use arrow::array::{
    Array, AsArray as _, GenericByteArray, GenericListViewArray, MutableArrayData, OffsetSizeTrait, RecordBatch,
    downcast_primitive_array, make_array,
};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::datatypes::{ByteArrayType, DataType};
use arrow::error::ArrowError;
use arrow::ipc::{self, FieldNode, MessageBuilder, MessageHeader, MetadataVersion, RecordBatchBuilder};
use flatbuffers::FlatBufferBuilder;
use flightcache_piece::copied_bytes_with;

use super::message::{Body, Frame};
use super::views::{Slack, rebase, rebased_bytes, rebased_bytes_at_most};

/// Alignment of each buffer in a message body, which matches the output of `arrow-ipc`.
const ALIGNMENT_BYTES: usize = 64;

/// Returns whether this module can write the type without `arrow-ipc`. Such types are called plain.
pub(super) fn is_plain(data_type: &DataType) -> bool {
    match data_type {
        DataType::List(field) | DataType::LargeList(field) | DataType::ListView(field) | DataType::LargeListView(field) => {
            is_plain(field.data_type())
        }
        DataType::FixedSizeList(field, _) | DataType::Map(field, _) => is_plain(field.data_type()),
        DataType::Struct(fields) => fields.iter().all(|field| is_plain(field.data_type())),
        DataType::Dictionary(..) | DataType::RunEndEncoded(..) | DataType::Union(..) => false,
        _ => true,
    }
}

#[derive(Default)]
pub(super) struct BatchWriter {
    layout: BatchMetadata,
    /// The layout and encoded metadata of the previous batch. The metadata is reused if the next layout is equal.
    last: Option<(BatchMetadata, Buffer)>,
}

/// The contents of a record batch's IPC metadata.
#[derive(Clone, Default, PartialEq)]
struct BatchMetadata {
    rows: usize,
    nodes: Vec<FieldNode>,
    buffers: Vec<ipc::Buffer>,
    /// Number of data buffers of each view array.
    views: Vec<i64>,
}

struct ArrayWriter<'a> {
    layout: &'a mut BatchMetadata,
    body: Body,
    slack: Slack,
}

impl BatchWriter {
    /// Encodes a batch as one IPC message. All its column types must satisfy `is_plain`.
    pub(super) fn write(&mut self, batch: &RecordBatch, slack: Slack) -> Result<Frame, ArrowError> {
        let rows = batch.num_rows();
        self.layout.begin(rows);
        let mut writing = ArrayWriter { layout: &mut self.layout, body: Body::default(), slack };
        for column in batch.columns() {
            writing.array(column)?;
        }
        let body = writing.body;
        let metadata = match &self.last {
            Some((layout, metadata)) if *layout == self.layout => metadata.clone(),
            _ => {
                let metadata = self.layout.metadata(body.len());
                self.last = Some((self.layout.clone(), metadata.clone()));
                metadata
            }
        };
        Ok(Frame::new(metadata, body).with_rows(rows))
    }
}

impl BatchMetadata {
    fn begin(&mut self, rows: usize) {
        self.rows = rows;
        self.nodes.clear();
        self.buffers.clear();
        self.views.clear();
    }

    fn metadata(&self, body_bytes: usize) -> Buffer {
        let mut builder = FlatBufferBuilder::new();
        let buffers = builder.create_vector(&self.buffers);
        let nodes = builder.create_vector(&self.nodes);
        let views = (!self.views.is_empty()).then(|| builder.create_vector(&self.views));
        let mut batch = RecordBatchBuilder::new(&mut builder);
        batch.add_length(self.rows as i64);
        batch.add_nodes(nodes);
        batch.add_buffers(buffers);
        if let Some(views) = views {
            batch.add_variadicBufferCounts(views);
        }
        let batch = batch.finish();
        let mut message = MessageBuilder::new(&mut builder);
        message.add_version(MetadataVersion::V5);
        message.add_header_type(MessageHeader::RecordBatch);
        message.add_bodyLength(body_bytes as i64);
        message.add_header(batch.as_union_value());
        let message = message.finish();
        builder.finish(message, None);
        Buffer::from(builder.finished_data())
    }
}

impl ArrayWriter<'_> {
    fn buffer(&mut self, buffer: Buffer) {
        self.layout.buffers.push(ipc::Buffer::new(self.body.len() as i64, buffer.len() as i64));
        self.body.push(buffer);
        self.body.pad(ALIGNMENT_BYTES);
    }

    fn array(&mut self, array: &dyn Array) -> Result<(), ArrowError> {
        let rows = array.len() as i64;
        if array.data_type() == &DataType::Null {
            self.layout.nodes.push(FieldNode::new(rows, rows));
            return Ok(());
        }
        let nulls = array.nulls().filter(|nulls| nulls.null_count() > 0);
        self.layout.nodes.push(FieldNode::new(rows, nulls.map_or(0, NullBuffer::null_count) as i64));
        self.buffer(nulls.map_or_else(Buffer::default, |nulls| nulls.inner().sliced()));
        downcast_primitive_array! {
            array => self.buffer(array.values().inner().clone()),
            DataType::Boolean => self.buffer(array.as_boolean().values().sliced()),
            DataType::FixedSizeBinary(_) => self.buffer(array.as_fixed_size_binary().values().clone()),
            DataType::Utf8 => self.bytes(array.as_string::<i32>()),
            DataType::LargeUtf8 => self.bytes(array.as_string::<i64>()),
            DataType::Binary => self.bytes(array.as_binary::<i32>()),
            DataType::LargeBinary => self.bytes(array.as_binary::<i64>()),
            DataType::Utf8View => {
                let array = array.as_string_view();
                self.views(array.views(), array.data_buffers(), nulls);
            }
            DataType::BinaryView => {
                let array = array.as_binary_view();
                self.views(array.views(), array.data_buffers(), nulls);
            }
            DataType::List(_) => self.list(array.as_list::<i32>().offsets(), array.as_list::<i32>().values())?,
            DataType::LargeList(_) => self.list(array.as_list::<i64>().offsets(), array.as_list::<i64>().values())?,
            DataType::Map(..) => self.list(array.as_map().offsets(), array.as_map().entries())?,
            DataType::ListView(_) => self.list_view(array.as_list_view::<i32>())?,
            DataType::LargeListView(_) => self.list_view(array.as_list_view::<i64>())?,
            DataType::FixedSizeList(_, width) => {
                let values = array.as_fixed_size_list().values();
                self.array(&values.slice(0, array.len() * *width as usize))?;
            }
            DataType::Struct(_) => {
                for column in array.as_struct().columns() {
                    self.array(column)?;
                }
            }
            other => return Err(ArrowError::NotYetImplemented(format!("writing {other}"))),
        }
        Ok(())
    }

    fn bytes<T: ByteArrayType>(&mut self, array: &GenericByteArray<T>) {
        let (first, len) = self.offsets(array.offsets());
        self.buffer(array.values().slice_with_length(first, len));
    }

    fn list<O: OffsetSizeTrait>(&mut self, offsets: &OffsetBuffer<O>, values: &dyn Array) -> Result<(), ArrowError> {
        let (first, len) = self.offsets(offsets);
        self.array(&values.slice(first, len))
    }

    /// Writes offsets rebased to zero. Returns the start and the length of the range of values that they cover.
    fn offsets<O: OffsetSizeTrait>(&mut self, offsets: &OffsetBuffer<O>) -> (usize, usize) {
        let (first, last) = ends(offsets);
        self.buffer(match first {
            0 => offsets.inner().inner().clone(),
            _ => offsets.iter().map(|offset| *offset - O::usize_as(first)).collect(),
        });
        (first, last - first)
    }

    fn views(&mut self, views: &ScalarBuffer<u128>, buffers: &[Buffer], nulls: Option<&NullBuffer>) {
        let (views, buffers) = rebase(views, buffers, nulls, self.slack);
        self.layout.views.push(buffers.len() as i64);
        self.buffer(views);
        for buffer in buffers {
            self.buffer(buffer);
        }
    }

    /// Writes a list view array. It shares the range of child values that its rows span if little of that is unused, and
    /// otherwise copies the referenced values in row order.
    fn list_view<O: OffsetSizeTrait>(&mut self, array: &GenericListViewArray<O>) -> Result<(), ArrowError> {
        let shown = ListViewExtent::of(array);
        let shares = self.slack.allows(shown.range(), shown.count);
        let (mut offsets, mut sizes) = (Vec::with_capacity(array.len()), Vec::with_capacity(array.len()));
        let mut at = 0;
        for (offset, size) in ListViewExtent::rows(array) {
            offsets.push(O::usize_as(match size {
                0 => 0,
                _ if shares => offset - shown.start,
                _ => at,
            }));
            sizes.push(O::usize_as(size));
            at += size;
        }
        self.buffer(Buffer::from_vec(offsets));
        self.buffer(Buffer::from_vec(sizes));
        if shares {
            return self.array(&array.values().slice(shown.first(), shown.range()));
        }
        let values = array.values().to_data();
        let mut copied = MutableArrayData::new(vec![&values], false, shown.count);
        for (offset, size) in ListViewExtent::rows(array) {
            copied.try_extend(0, offset, offset + size)?;
        }
        self.array(&make_array(copied.freeze()))
    }
}

/// The range and the number of child values that a list view array refers to.
struct ListViewExtent {
    start: usize,
    end: usize,
    count: usize,
}

impl ListViewExtent {
    fn of<O: OffsetSizeTrait>(array: &GenericListViewArray<O>) -> Self {
        let mut shown = Self { start: usize::MAX, end: 0, count: 0 };
        for (offset, size) in Self::rows(array).filter(|(_, size)| *size > 0) {
            shown.start = shown.start.min(offset);
            shown.end = shown.end.max(offset + size);
            shown.count += size;
        }
        shown
    }

    /// Returns the offset and size of each row. A null row has size zero.
    fn rows<O: OffsetSizeTrait>(array: &GenericListViewArray<O>) -> impl Iterator<Item = (usize, usize)> {
        let size = |row: usize| if array.is_valid(row) { array.sizes()[row].as_usize() } else { 0 };
        (0..array.len()).map(move |row| (array.offsets()[row].as_usize(), size(row)))
    }

    fn first(&self) -> usize {
        self.start.min(self.end)
    }

    fn range(&self) -> usize {
        self.end - self.first()
    }
}

/// How precisely the encoded size of view arrays is computed.
#[derive(Clone, Copy)]
pub(super) enum Measure {
    /// Computes an upper bound on the size, which is faster than computing the exact size.
    AtMost,
    /// Computes the exact size.
    Exactly,
}

/// Returns the size of an array in a message, excluding padding. Its type must satisfy `is_plain`.
pub(super) fn message_bytes(array: &dyn Array, measure: Measure) -> usize {
    copied_bytes_with(array, &|views, buffers, nulls| match measure {
        _ if buffers.is_empty() => size_of_val::<[u128]>(views),
        Measure::AtMost => rebased_bytes_at_most(views, buffers),
        Measure::Exactly => rebased_bytes(views, buffers, nulls, Slack::Half),
    })
}

fn ends<O: OffsetSizeTrait>(offsets: &OffsetBuffer<O>) -> (usize, usize) {
    (offsets.first().map_or(0, |first| first.as_usize()), offsets.last().map_or(0, |last| last.as_usize()))
}
