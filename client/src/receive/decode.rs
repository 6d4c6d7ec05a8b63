//! Decodes messages into Arrow data. The columns are slices of the messages' bodies.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use arrow::ipc::convert::fb_to_schema;
use arrow::ipc::reader::{RecordBatchDecoder, read_dictionary};
use arrow::ipc::{self, MessageHeader, root_as_message};
use flightcache_proto::{Error, Result};

use super::assemble::Message;
use super::flat::{self, is_flat};

/// The decoded content of a message.
#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// The schema of the batches that follow.
    Schema(SchemaRef),
    /// Rows.
    Batch(RecordBatch),
    /// A message without a schema or rows: a dictionary, or statistics only.
    Nothing,
}

/// Decodes the messages of one stream, and keeps the stream's schema and dictionaries.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    schema: Option<SchemaRef>,
    /// Whether all columns have types that the `flat` module can read.
    is_flat: bool,
    dictionaries: HashMap<i64, ArrayRef>,
}

impl Decoder {
    /// Returns the most recently received schema.
    pub(super) fn schema(&self) -> Option<&SchemaRef> {
        self.schema.as_ref()
    }

    pub(crate) fn decode(&mut self, message: &Message) -> Result<Payload> {
        // Arrow's readers panic if lengths and types contradict each other.
        let decoded = std::panic::catch_unwind(AssertUnwindSafe(|| self.try_decode(message)));
        let decoded = decoded.unwrap_or_else(|_| Err("its lengths and types contradict each other".to_owned()));
        decoded.map_err(|e| Error::internal(format!("the server's answer cannot be decoded: {e}")))
    }

    fn try_decode(&mut self, Message { header, body, .. }: &Message) -> Result<Payload, String> {
        let message = root_as_message(header).map_err(|e| e.to_string())?;
        match message.header_type() {
            MessageHeader::NONE => Ok(Payload::Nothing),
            MessageHeader::Schema => {
                let schema = Arc::new(fb_to_schema(message.header_as_schema().ok_or("a schema is missing")?));
                *self = Self { is_flat: is_flat(&schema), schema: Some(Arc::clone(&schema)), ..Self::default() };
                Ok(Payload::Schema(schema))
            }
            MessageHeader::DictionaryBatch => {
                let schema = self.schema.as_ref().ok_or("a dictionary came before the schema")?;
                let batch = message.header_as_dictionary_batch().ok_or("a dictionary is missing")?;
                check(batch.data().ok_or("a dictionary has no values")?, body.len())?;
                read_dictionary(body, batch, schema, &mut self.dictionaries, &message.version()).map_err(|e| e.to_string())?;
                Ok(Payload::Nothing)
            }
            MessageHeader::RecordBatch => {
                let schema = self.schema.as_ref().ok_or("a batch came before the schema")?;
                let batch = message.header_as_record_batch().ok_or("a batch is missing")?;
                check(batch, body.len())?;
                let flat = if self.is_flat { flat::read(batch, body, schema).ok() } else { None };
                let batch = match flat {
                    Some(batch) => batch,
                    // Arrow's decoder either reads a batch that `flat` refused, or reports why the batch is invalid.
                    None => RecordBatchDecoder::try_new(body, batch, Arc::clone(schema), &self.dictionaries, &message.version())
                        .and_then(RecordBatchDecoder::read_record_batch)
                        .map_err(|e| e.to_string())?,
                };
                Ok(Payload::Batch(batch))
            }
            other => Err(format!("a message is of the unexpected type {}", other.variant_name().unwrap_or("unknown"))),
        }
    }
}

/// Checks the most common assumptions of Arrow's readers: that all buffers of a batch lie within its body, and that the batch is
/// not compressed, as the readers would trust a buffer's decompressed length.
fn check(batch: ipc::RecordBatch<'_>, body_bytes: usize) -> Result<(), String> {
    if batch.compression().is_some() {
        return Err("a batch is compressed, which was not asked for".to_owned());
    }
    let is_within = |buffer: &ipc::Buffer| {
        let (offset, length) = (u64::try_from(buffer.offset()).ok()?, u64::try_from(buffer.length()).ok()?);
        (offset.checked_add(length)? <= body_bytes as u64).then_some(())
    };
    if batch.length() >= 0 && batch.buffers().into_iter().flatten().all(|buffer| is_within(buffer).is_some()) {
        return Ok(());
    }
    Err(format!("a batch refers to more than its body of {body_bytes} bytes"))
}
