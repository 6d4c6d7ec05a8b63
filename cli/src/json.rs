//! Customizes Arrow's JSON writer for the values that JSON has no direct form for.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use arrow::array::{Array, AsArray as _, Float64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, FieldRef, Float64Type};
use arrow::error::ArrowError;
use arrow::json::writer::{Encoder, EncoderFactory, EncoderOptions, NullableEncoder, make_encoder};

use crate::variants;

/// Writes variants as their JSON values, and counts the NaNs and infinities, which Arrow writes as `null`.
#[derive(Debug, Default)]
pub(crate) struct JsonEncoders {
    non_finite: Arc<AtomicU64>,
}

impl JsonEncoders {
    /// Returns the number of NaNs and infinities that were written so far, at any depth.
    pub(crate) fn non_finite_count(&self) -> u64 {
        self.non_finite.load(Ordering::Relaxed)
    }
}

impl EncoderFactory for JsonEncoders {
    fn make_default_encoder<'a>(
        &self,
        field: &'a FieldRef,
        array: &'a dyn Array,
        options: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        static PLAIN: LazyLock<EncoderOptions> = LazyLock::new(EncoderOptions::default);
        if !array.data_type().is_floating() {
            return variants::VariantEncoders.make_default_encoder(field, array, options);
        }
        let floats = CountedFloats {
            encoder: make_encoder(field, array, &PLAIN)?,
            values: cast(array, &DataType::Float64)?.as_primitive::<Float64Type>().clone(),
            non_finite: Arc::clone(&self.non_finite),
        };
        Ok(Some(NullableEncoder::new(Box::new(floats), array.nulls().cloned())))
    }
}

struct CountedFloats<'a> {
    encoder: NullableEncoder<'a>,
    values: Float64Array,
    non_finite: Arc<AtomicU64>,
}

impl Encoder for CountedFloats<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        if !self.values.value(row).is_finite() {
            self.non_finite.fetch_add(1, Ordering::Relaxed);
        }
        self.encoder.encode(row, out);
    }
}
