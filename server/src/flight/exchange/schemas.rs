//! Tracks the schemas of an exchange's responses. Each is announced once, with a number that later responses refer to.
//!
//! Files of one table often differ only in their schema metadata, such as the writer's name. Such schemas share a number, and
//! the client receives the metadata of the first schema. When all numbers are in use, a new schema replaces the oldest schema,
//! on both the server and the client.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Fields, SchemaRef};
use flightcache_proto::exchange::{ExchangeAnswers, ExchangeFormat};
use flightcache_proto::{Error, Result};

use super::super::encode::Encoder;
use super::super::message::{Frame, Message};

/// Maximum number of schemas that a client must remember for one exchange.
const MAX_SCHEMAS: usize = 1_024;

/// The schemas that the client knows, by their numbers.
#[derive(Default)]
pub(super) struct AnnouncedSchemas {
    known: Vec<(SchemaRef, Encoder)>,
    /// Index of the oldest schema, which is replaced next once `MAX_SCHEMAS` schemas are stored.
    oldest: usize,
}

impl AnnouncedSchemas {
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Returns the ID by which responses refer to the schema of `rows`. If the client does not know the schema yet, this also
    /// appends a message with the schema and its ID to `ready`.
    pub(super) fn number(&mut self, rows: &RecordBatch, form: ExchangeFormat, ready: &mut VecDeque<Message>) -> Result<u32> {
        let schema = rows.schema_ref();
        let same = || self.known.iter().position(|(known, _)| Arc::ptr_eq(known, schema));
        let alike = || self.known.iter().position(|(known, _)| are_alike(known.fields(), schema.fields()));
        if let Some(at) = same().or_else(alike) {
            return Ok(at as u32);
        }
        if form == ExchangeFormat::Json && !self.is_empty() {
            let message = "the answer has another schema than this stream's, and a stream of JSON requests can have only one schema: open another stream";
            return Err(Error::invalid(message));
        }
        let encoder = Encoder::new(schema, None)?;
        let number = if self.known.len() < MAX_SCHEMAS { self.known.len() } else { self.oldest };
        let answers = ExchangeAnswers { schema: number as u32, ..ExchangeAnswers::default() };
        ready.push_back(encoder.schema().into_message(&answers.encode(form), None));
        let announced = (Arc::clone(schema), encoder);
        match self.known.get_mut(number) {
            Some(oldest) => {
                *oldest = announced;
                self.oldest = (number + 1) % MAX_SCHEMAS;
            }
            None => self.known.push(announced),
        }
        Ok(number as u32)
    }

    /// Encodes `rows` with the announced schema that has this number.
    pub(super) fn encode(&mut self, number: u32, rows: &RecordBatch) -> Result<Vec<Frame>> {
        let Some((schema, encoder)) = self.known.get_mut(number as usize) else {
            return Err(Error::internal(format!("no schema has the number {number}")));
        };
        if schema.fields() == rows.schema_ref().fields() {
            return encoder.batch(rows);
        }
        // A cast is needed, because the fields within nested types may also differ in their metadata.
        let columns = rows.columns().iter().zip(schema.fields()).map(|(column, field)| cast(column, field.data_type()));
        let options = RecordBatchOptions::new().with_row_count(Some(rows.num_rows()));
        let rows = columns
            .collect::<Result<_, _>>()
            .and_then(|columns| RecordBatch::try_new_with_options(Arc::clone(schema), columns, &options));
        encoder.batch(&rows.map_err(|e| Error::internal(format!("an answer does not fit its schema: {e}")))?)
    }
}

/// Returns whether two lists of fields are equal apart from their metadata.
fn are_alike(a: &Fields, b: &Fields) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_alike(a, b))
}

fn is_alike(a: &Field, b: &Field) -> bool {
    a.name() == b.name() && a.is_nullable() == b.is_nullable() && is_type_alike(a.data_type(), b.data_type())
}

fn is_type_alike(a: &DataType, b: &DataType) -> bool {
    match (a, b) {
        (DataType::List(a), DataType::List(b))
        | (DataType::LargeList(a), DataType::LargeList(b))
        | (DataType::ListView(a), DataType::ListView(b))
        | (DataType::LargeListView(a), DataType::LargeListView(b)) => is_alike(a, b),
        (DataType::FixedSizeList(a, a_len), DataType::FixedSizeList(b, b_len)) => a_len == b_len && is_alike(a, b),
        (DataType::Struct(a), DataType::Struct(b)) => are_alike(a, b),
        (DataType::Map(a, a_sorted), DataType::Map(b, b_sorted)) => a_sorted == b_sorted && is_alike(a, b),
        (a, b) => a == b,
    }
}
