//! Decodes a client's Arrow IPC messages, which are untrusted.
//!
//! Arrow's reader validates arrays, but it allocates whatever size a message declares, and panics on some inconsistencies.
//! Decoding therefore has two steps:
//!
//! 1. The header is checked against the body, and the memory for decompression is reserved.
//! 2. The reader runs on a blocking thread, where a panic becomes an error.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::Read as _;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayData, ArrayRef, RecordBatch};
use arrow::buffer::Buffer;
use arrow::datatypes::{DataType, SchemaRef};
use arrow::ipc::reader::{read_dictionary, read_record_batch};
use arrow::ipc::{self, CompressionType};
use arrow_flight::FlightData;
use flatbuffers::VerifierOptions;
use flightcache_datafusion::schema;
use flightcache_proto::{Error, ErrorKind, Result};

use super::super::request_memory::RequestBytes;
use super::messages::{PutBudget, too_large};

/// Maximum size of an Arrow IPC header, in bytes. A header can refer to the same data several times, and the data then counts
/// once per reference.
const MAX_HEADER_BYTES: usize = 64 << 20;
/// Maximum length of an array whose values occupy less than one bit each, as in a null or run-end encoded array.
const MAX_FREE_VALUES: usize = 1 << 24;
/// The value of the length prefix that marks a buffer as uncompressed in a compressed IPC message.
const NOT_COMPRESSED: i64 = -1;

type Dictionaries = HashMap<i64, ArrayRef>;

pub(super) fn read_schema(header: &[u8]) -> Result<SchemaRef> {
    let stated = message(header)?.header_as_schema().ok_or_else(|| unreadable("it does not begin with a schema"))?;
    if !stated.endianness().equals_to_target_endianness() {
        return Err(Error::new(ErrorKind::Unsupported, "the put's rows have another byte order than the server"));
    }
    let schema = Arc::new(schema::read(header).map_err(|e| unreadable(format!("its schema: {e}")))?);
    schema::check_widths(&schema)?;
    // Building an empty batch detects invalid types, such as a map without keys.
    std::panic::catch_unwind(|| drop(RecordBatch::new_empty(Arc::clone(&schema))))
        .map_err(|_| unreadable("its schema has invalid types"))?;
    Ok(schema)
}

/// Decodes the messages that follow a schema. It cannot be used after an error.
pub(super) struct BatchDecoder {
    schema: SchemaRef,
    dictionaries: Dictionaries,
    /// The memory of each dictionary, with its deltas.
    reservations: HashMap<i64, RequestBytes>,
    budget: PutBudget,
}

impl BatchDecoder {
    pub(super) fn new(schema: SchemaRef, budget: PutBudget) -> Self {
        Self { schema, dictionaries: HashMap::new(), reservations: HashMap::new(), budget }
    }

    /// Decodes one message, and adds the memory for decompression to `reserved`. Returns `None` if the message holds a dictionary
    /// or only app metadata.
    pub(super) async fn decode(&mut self, mut data: FlightData, reserved: &RequestBytes) -> Result<Option<RecordBatch>> {
        if data.data_header.is_empty() {
            return if data.data_body.is_empty() { Ok(None) } else { Err(unreadable("a message has a body and no header")) };
        }
        if data.data_header.len() > MAX_HEADER_BYTES {
            return Err(unreadable(format!("a message's header has more than {MAX_HEADER_BYTES} bytes")));
        }
        let received_bytes = prost::Message::encoded_len(&data);
        let header = data.data_header.to_vec();
        let body = std::mem::take(&mut data.data_body);
        drop(data);
        let inflated_bytes = check(batch_of(message(&header)?)?, &body)?;
        self.budget.reserve(reserved, inflated_bytes).await?;
        let dictionary = message(&header)?.header_as_dictionary_batch().map(|batch| (batch.id(), batch.isDelta()));
        if let Some((id, is_delta)) = dictionary {
            if !is_delta {
                self.dictionaries.remove(&id);
                self.reservations.remove(&id);
            }
            let kept = self.reservations.entry(id).or_insert_with(|| self.budget.reservation());
            self.budget.reserve(kept, received_bytes + inflated_bytes).await?;
        }
        let schema = Arc::clone(&self.schema);
        let mut dictionaries = std::mem::take(&mut self.dictionaries);
        let decoding = tokio::task::spawn_blocking(move || {
            // Nothing else refers to the message, so this moves the body to the start of its allocation. That aligns its arrays in place.
            let mut body = Vec::from(body);
            body.shrink_to_fit();
            let batch = read(&header, &Buffer::from_vec(body), schema, &mut dictionaries);
            (batch, dictionaries)
        });
        let (batch, dictionaries) =
            decoding.await.map_err(|_| unreadable("a batch's lengths and types contradict each other"))?;
        self.dictionaries = dictionaries;
        batch
    }
}

fn read(header: &[u8], body: &Buffer, schema: SchemaRef, dictionaries: &mut Dictionaries) -> Result<Option<RecordBatch>> {
    let message = message(header)?;
    let batch = batch_of(message)?;
    if batch.compression().is_some_and(|compression| compression.codec() == CompressionType::LZ4_FRAME) {
        check_lz4(batch, body)?;
    }
    if let Some(dictionary) = message.header_as_dictionary_batch() {
        return read_dictionary(body, dictionary, &schema, dictionaries, &message.version()).map(|()| None).map_err(unreadable);
    }
    let rows = read_record_batch(body, batch, schema, dictionaries, None, &message.version()).map_err(unreadable)?;
    // Count the decoded arrays, because Arrow's reader silently ignores any extra arrays that the schema does not describe.
    let arrays: usize = rows.columns().iter().map(|column| array_count(&column.to_data())).sum();
    if batch.nodes().map_or(0, |nodes| nodes.len()) != arrays {
        return Err(unreadable("a batch has other columns than the schema"));
    }
    Ok(Some(rows))
}

/// Counts a column's arrays in a batch message, including nested arrays. Dictionary values are excluded, since they are sent
/// separately.
fn array_count(data: &ArrayData) -> usize {
    match data.data_type() {
        DataType::Dictionary(..) => 1,
        _ => 1 + data.child_data().iter().map(array_count).sum::<usize>(),
    }
}

fn message(header: &[u8]) -> Result<ipc::Message<'_>> {
    let options = VerifierOptions { max_apparent_size: MAX_HEADER_BYTES, ..VerifierOptions::default() };
    ipc::root_as_message_with_opts(&options, header).map_err(unreadable)
}

/// Returns the batch metadata of a record batch message or a dictionary message.
fn batch_of(message: ipc::Message<'_>) -> Result<ipc::RecordBatch<'_>> {
    if message.header_as_schema().is_some() {
        return Err(unreadable("it has a second schema"));
    }
    let batch = message.header_as_record_batch().or_else(|| message.header_as_dictionary_batch()?.data());
    batch.ok_or_else(|| unreadable("a message is neither a batch nor a dictionary"))
}

/// Checks that the sizes declared in a batch's metadata fit its body. Returns how many bytes decompression will allocate.
fn check(batch: ipc::RecordBatch<'_>, body: &[u8]) -> Result<usize> {
    let mut sent_bytes = 0_usize;
    let mut inflated_bytes = 0_usize;
    for buffer in batch.buffers().into_iter().flatten() {
        let bytes = bytes_of(buffer, body)?;
        sent_bytes = sent_bytes.saturating_add(bytes.len());
        if batch.compression().is_some() {
            inflated_bytes = inflated_bytes.saturating_add(split_compressed(bytes)?.0);
        }
    }
    if sent_bytes > body.len() {
        return Err(unreadable("a batch's buffers overlap"));
    }
    let most = sent_bytes.saturating_add(inflated_bytes).saturating_mul(8).max(MAX_FREE_VALUES);
    for length in batch.nodes().into_iter().flatten().map(ipc::FieldNode::length).chain([batch.length()]) {
        if usize::try_from(length).map_err(|_| unreadable("an array has a negative length"))? > most {
            return Err(too_large(&format!("{length} values in {sent_bytes} bytes; at most {most} are taken")));
        }
    }
    Ok(inflated_bytes)
}

/// Checks that each LZ4 buffer decompresses to its declared size. Arrow's reader would decompress all of it regardless of that
/// size.
fn check_lz4(batch: ipc::RecordBatch<'_>, body: &[u8]) -> Result<()> {
    for buffer in batch.buffers().into_iter().flatten() {
        let (stated, frame) = split_compressed(bytes_of(buffer, body)?)?;
        let mut inflated = lz4_flex::frame::FrameDecoder::new(frame).take(stated as u64 + 1);
        if stated > 0 && std::io::copy(&mut inflated, &mut std::io::sink()).map_err(unreadable)? != stated as u64 {
            return Err(unreadable("a compressed buffer has another size than it states"));
        }
    }
    Ok(())
}

fn bytes_of<'a>(buffer: &ipc::Buffer, body: &'a [u8]) -> Result<&'a [u8]> {
    let within = || body.get(usize::try_from(buffer.offset()).ok()?..)?.get(..usize::try_from(buffer.length()).ok()?);
    within().ok_or_else(|| unreadable("a buffer lies outside its batch's body"))
}

/// Splits a compressed buffer into its declared uncompressed size and its data. The size is 0 if no decompression is needed.
fn split_compressed(buffer: &[u8]) -> Result<(usize, &[u8])> {
    match buffer.split_first_chunk::<8>().map(|(size, rest)| (i64::from_le_bytes(*size), rest)) {
        None if buffer.is_empty() => Ok((0, buffer)),
        Some((NOT_COMPRESSED, rest)) => Ok((0, rest)),
        Some((size @ 0.., rest)) => Ok((usize::try_from(size).unwrap_or(usize::MAX), rest)),
        _ => Err(unreadable("a compressed buffer states no size")),
    }
}

fn unreadable(cause: impl Display) -> Error {
    Error::invalid(format!("the put's Arrow stream cannot be read: {cause}"))
}
