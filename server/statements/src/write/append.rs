//! The rows that `COPY` appends to a table are converted to its types, like those of an `INSERT`.
//!
//! A statement can thus append to the table that it once created, even if its result now has other types.

use std::sync::Arc;

use arrow::datatypes::{FieldRef, Schema, SchemaRef};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Result;
use flightcache_proto::write::PutMode;
use flightcache_table::column_position;
use flightcache_write::{cast_exactly, may_fit};

use super::target::Target;
use super::{Batches, Writer, converted};
use crate::plan::assign::{assign, decimals, is_convertible, spelled};

impl Writer {
    /// Casts the columns of appended rows to the table's types, wherever an `INSERT` would cast them. The other columns are left
    /// for the file writer to accept or reject.
    pub(super) async fn as_appended(
        &self,
        target: &Target,
        schema: SchemaRef,
        batches: Batches,
        caller: &Caller,
    ) -> Result<(SchemaRef, Batches)> {
        if target.request.mode != PutMode::Append {
            return Ok((schema, batches));
        }
        let columns = self.files.targets.columns_to_append_to(&target.request.url, caller);
        let table = match ScanMeter::charged_to(self.engine.ledger(), caller).paying(Box::pin(columns)).await {
            Ok(table) => table,
            Err(error) if error.kind.is_retryable() => return Err(error),
            // Ignore this failure to read the table's schema. The write itself will hit the same error, and report it with more
            // context.
            Err(_) => return Ok((schema, batches)),
        };
        let as_stored = |own: &FieldRef| {
            let wanted =
                column_position(&table, own.name()).map(|at| &table[at]).filter(|wanted| is_convertible(own.data_type(), wanted));
            wanted.map_or_else(|| Arc::clone(own), |wanted| Arc::new(wanted.as_ref().clone().with_name(own.name())))
        };
        let fields: Vec<FieldRef> = schema.fields().iter().map(as_stored).collect();
        let zone = caller.time_zone()?;
        Ok(converted(batches, Schema::new_with_metadata(fields, schema.metadata().clone()), move |values, field| {
            let values = &spelled(values, schema.field_with_name(field.name()).unwrap_or(field), field);
            // Fall back to a lossless cast. The conversion rules of `INSERT` reject some floats that fit the column exactly,
            // but other kinds of append accept these floats.
            let exactly =
                || may_fit(values.data_type(), field.data_type()).then(|| cast_exactly(values, field.data_type()).ok())?;
            // Round floats that are appended to a decimal column. A query may have returned decimals when it created the table,
            // and return floats now. It should still be able to append to that table.
            let is_rounded = values.data_type().is_floating() && field.data_type().is_decimal();
            let rounded = || is_rounded.then(|| decimals(values, field.data_type()).ok())?;
            assign(values, field, zone.as_ref()).or_else(|error| exactly().or_else(rounded).ok_or(error))
        }))
    }
}
