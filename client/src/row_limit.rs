//! The limit on the size of a row. It is the same whether rows travel as record batches or as column chunks.

use arrow::array::RecordBatch;
use flightcache_proto::scan::MAX_ROW_BYTES;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_size::copied_bytes;

/// Refuses a batch that has a row of more than [`MAX_ROW_BYTES`]. The error names the row's widest column.
pub fn check_row_limit(batch: &RecordBatch) -> Result<()> {
    let rows = batch.num_rows();
    let bytes: usize = batch.columns().iter().map(|column| copied_bytes(column)).sum();
    if bytes <= MAX_ROW_BYTES || rows == 0 {
        return Ok(());
    }
    if rows > 1 {
        check_row_limit(&batch.slice(0, rows / 2))?;
        return check_row_limit(&batch.slice(rows / 2, rows - rows / 2));
    }
    let widest = batch.columns().iter().zip(batch.schema_ref().fields()).max_by_key(|(column, _)| copied_bytes(*column));
    let name = widest.map_or("", |(_, field)| field.name());
    let limit_mib = MAX_ROW_BYTES >> 20;
    let message = format!(
        "one row holds {bytes} bytes, and the limit is {limit_mib} MiB ({MAX_ROW_BYTES} bytes); its widest column is {name:?}"
    );
    Err(Error::new(ErrorKind::ResourceExhausted, message))
}
