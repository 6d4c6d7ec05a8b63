//! The NULLs of an encoded array, as one bitmap.

use std::sync::OnceLock;

use arrow::buffer::NullBuffer;
use flightcache_proto::Result;
use vortex_array::VortexSessionExecute as _;
use vortex_array::arrays::Bool;
use vortex_array::validity::Validity;

use crate::error::failed;
use crate::session::SESSION;

pub(super) struct Nulls {
    validity: Validity,
    rows: usize,
    /// The decoded bitmap, which is computed on first use. Threads that race compute the same bitmap.
    bitmap: OnceLock<Option<NullBuffer>>,
}

impl Nulls {
    pub(super) fn of(array: &vortex_array::ArrayRef) -> Option<Self> {
        Some(Self { validity: array.validity().ok()?, rows: array.len(), bitmap: OnceLock::new() })
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the extra bytes of memory that decoding the NULL bitmap takes. This is 0 if the array has no NULLs or already
    /// stores a plain bitmap. A compressed bitmap, such as a run-end encoded one, is expanded to one bit per row.
    pub(super) fn weight_bytes(&self) -> usize {
        let is_stored =
            self.validity.definitely_no_nulls() || self.validity.as_array().is_some_and(vortex_array::ArrayRef::is::<Bool>);
        if is_stored { 0 } else { self.rows.div_ceil(8) }
    }

    /// Returns the validity bitmap, or `None` if no row is NULL.
    pub(super) fn get(&self) -> Result<Option<&NullBuffer>> {
        if self.validity.definitely_no_nulls() {
            return Ok(None);
        }
        if let Some(bitmap) = self.bitmap.get() {
            return Ok(bitmap.as_ref());
        }
        let valid = self.validity.execute_mask(self.rows, &mut SESSION.create_execution_ctx()).map_err(|e| failed(&e))?;
        let bitmap = (!valid.all_true()).then(|| NullBuffer::new(valid.into_bit_buffer().into()));
        Ok(self.bitmap.get_or_init(|| bitmap).as_ref())
    }
}
