//! Reads Arrow IPC files and streams.
//!
//! This module splits the input into messages, and uses Arrow only to decode them. Arrow's own readers allocate as much as a
//! corrupt length field claims, and accept a stream that was cut off between two batches as complete.

use std::fs::File;
use std::io::{BufReader, Read, Seek as _, SeekFrom};
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use arrow::datatypes::SchemaRef;
use arrow::ipc::convert::fb_to_schema;
use arrow::ipc::reader::{FileDecoder, read_footer_length};
use arrow::ipc::{self, Block, root_as_footer, root_as_message};
use flightcache::{Error, Result};

use super::{Progress, Table, unreadable};

/// Size of the prefix of an IPC message: the continuation marker and the length of the metadata.
const PREFIX_BYTES: usize = 8;
/// Size of the trailer of an IPC file: the length of the footer and the magic bytes.
const TRAILER_BYTES: usize = 10;

pub(super) fn file(mut file: File, progress: &Progress) -> Result<Table> {
    let mut trailer = [0; TRAILER_BYTES];
    file.seek(SeekFrom::End(-(TRAILER_BYTES as i64))).and_then(|_| file.read_exact(&mut trailer)).map_err(unreadable)?;
    let footer_bytes = read_footer_length(trailer).map_err(unreadable)?;
    file.seek(SeekFrom::End(-((footer_bytes + TRAILER_BYTES) as i64))).map_err(|_| unreadable("its footer is damaged"))?;
    let mut footer = Vec::new();
    append(&mut file, footer_bytes as u64, &mut footer)?;
    let footer = root_as_footer(&footer).map_err(unreadable)?;
    let schema = schema(footer.schema())?;
    let batches = footer.recordBatches().ok_or_else(|| unreadable("its footer lists no batches"))?;
    let offsets: Vec<i64> = footer.dictionaries().into_iter().flatten().chain(batches).map(Block::offset).collect();
    let bar = progress.step("sending", Some(offsets.len() as u64));
    let mut decoder = FileDecoder::new(Arc::clone(&schema), footer.version());
    let mut read = move |offset: i64| {
        bar.inc(1);
        file.seek(SeekFrom::Start(offset as u64)).map_err(unreadable)?;
        Message::read(&mut file)?.ok_or_else(|| unreadable("a batch is missing"))?.decode(&mut decoder)
    };
    Ok((schema, Box::new(offsets.into_iter().filter_map(move |offset| read(offset).transpose()))))
}

pub(super) fn stream(stream: Box<dyn Read + Send>) -> Result<Table> {
    let mut stream = BufReader::new(stream);
    let first = Message::read(&mut stream)?.ok_or_else(|| unreadable("it has no schema"))?;
    let schema = schema(first.metadata()?.header_as_schema())?;
    let mut decoder = FileDecoder::new(Arc::clone(&schema), first.metadata()?.version());
    let mut next = move || {
        while let Some(message) = Message::read(&mut stream)? {
            if let Some(batch) = message.decode(&mut decoder)? {
                return Ok(Some(batch));
            }
        }
        match stream.read(&mut [0]).map_err(unreadable)? {
            0 => Ok(None),
            _ => Err(Error::invalid("more bytes follow the end of the Arrow stream")),
        }
    };
    Ok((schema, Box::new(std::iter::from_fn(move || next().transpose()))))
}

fn schema(schema: Option<ipc::Schema<'_>>) -> Result<SchemaRef> {
    let schema = schema.filter(|schema| schema.endianness().equals_to_target_endianness());
    Ok(Arc::new(fb_to_schema(schema.ok_or_else(|| unreadable("it has no schema, or another byte order"))?)))
}

struct Message {
    /// The whole message: its prefix, metadata and body.
    bytes: Buffer,
    body_start: usize,
}

impl Message {
    /// Reads the next IPC message. Returns `None` at the end-of-stream marker.
    fn read(input: &mut impl Read) -> Result<Option<Self>> {
        let mut bytes = Vec::new();
        append(input, PREFIX_BYTES as u64, &mut bytes)?;
        let length = bytes.strip_prefix(&[0xFF; 4]).and_then(|length| length.first_chunk().copied()).map(u32::from_le_bytes);
        match length.ok_or_else(|| unreadable("an Arrow message lacks its marker"))? {
            0 => return Ok(None),
            length => append(input, length.into(), &mut bytes)?,
        }
        let body_start = bytes.len();
        let body_bytes = root_as_message(&bytes[PREFIX_BYTES..]).map_err(unreadable)?.bodyLength();
        append(input, body_bytes as u64, &mut bytes)?;
        Ok(Some(Self { bytes: Buffer::from_vec(bytes), body_start }))
    }

    fn metadata(&self) -> Result<ipc::Message<'_>> {
        root_as_message(&self.bytes[PREFIX_BYTES..self.body_start]).map_err(unreadable)
    }

    /// Decodes the message into a record batch. Returns `None` for a dictionary batch, which is stored in `decoder`.
    fn decode(&self, decoder: &mut FileDecoder) -> Result<Option<RecordBatch>> {
        let metadata = self.metadata()?;
        let dictionary = metadata.header_as_dictionary_batch().and_then(|dictionary| dictionary.data());
        let batch = dictionary.or(metadata.header_as_record_batch()).ok_or_else(|| unreadable("a message holds no batch"))?;
        // A compressed buffer starts with its uncompressed size. Try that allocation first, because a failure in the decoder
        // would abort the process.
        for buffer in batch.compression().and(batch.buffers()).into_iter().flatten().filter(|buffer| buffer.length() > 0) {
            let start = self.bytes[self.body_start..].get(buffer.offset() as usize..).and_then(<[u8]>::first_chunk);
            let size = start.map_or(0, |start| i64::from_le_bytes(*start)).max(0) as usize;
            let mut probe = Vec::<u8>::new();
            probe.try_reserve_exact(size).map_err(|_| unreadable(format!("a buffer claims to have {size} bytes")))?;
            std::hint::black_box(probe);
        }
        let block = Block::new(0, self.body_start as i32, metadata.bodyLength());
        if dictionary.is_some() {
            return decoder.read_dictionary(&block, &self.bytes).map(|()| None).map_err(unreadable);
        }
        decoder.read_record_batch(&block, &self.bytes).map_err(unreadable)
    }
}

/// Reads exactly `length` bytes, and appends them to `bytes`. The buffer grows as data arrives, so a corrupt length cannot cause
/// a huge allocation.
fn append(input: &mut impl Read, length: u64, bytes: &mut Vec<u8>) -> Result<()> {
    let read = input.take(length).read_to_end(bytes).map_err(unreadable)?;
    if read as u64 == length { Ok(()) } else { Err(unreadable("the Arrow data is cut off before its end marker")) }
}
