//! Chooses an array's encodings. Vortex chooses them from a sample of 1 % of the rows, except in the cases where its choice is
//! poor.

use std::sync::LazyLock;

use arrow::array::{Array as _, ArrayRef, AsArray as _, UInt32Array};
use arrow::compute::{cast, take};
use arrow::datatypes::DataType;
use vortex_array::arrays::DictArray;
use vortex_array::serde::SerializeOptions;
use vortex_array::{IntoArray as _, VortexSessionExecute as _};
use vortex_arrow::ArrowSessionExt as _;
use vortex_btrblocks::schemes::{float, integer, string, temporal};
use vortex_btrblocks::{BtrBlocksCompressor, BtrBlocksCompressorBuilder, SchemeExt as _};
use vortex_buffer::ByteBuffer;

use crate::session::{SESSION, WRITE_CONTEXT};

/// Minimum average number of rows per distinct value at which values are dictionary-encoded.
const MIN_ROWS_PER_VALUE: usize = 4;
/// Number of rows that are sampled to detect repeated values. The sample is large enough for arrays with up to 16K distinct
/// values: even then, about one in nine sampled rows is a duplicate.
const SAMPLE_ROWS: usize = 4 << 10;
/// Minimum number of distinct strings at which this module builds a dictionary. Vortex finds smaller dictionaries by itself.
const MIN_VALUES: usize = 64;

pub(super) static COMPRESSOR: LazyLock<BtrBlocksCompressor> = LazyLock::new(|| schemes().build());
/// A fallback compressor for timestamps that have NULLs and all fall on the same day.
///
/// By default, the Vortex library splits timestamps into days, seconds and subseconds. Here it would store the days as a
/// constant with a NULL mask, which this crate does not support. So this compressor does not split timestamps.
static WITHOUT_PARTS: LazyLock<BtrBlocksCompressor> =
    LazyLock::new(|| schemes().exclude_schemes([temporal::TemporalScheme.id()]).build());

/// Returns a compressor builder with the slow compression schemes turned off. Together, those schemes would double the encoding
/// time and save only 4 % of the bytes.
fn schemes() -> BtrBlocksCompressorBuilder {
    BtrBlocksCompressorBuilder::from_session(&SESSION).exclude_schemes([
        integer::IntDictScheme.id(),
        integer::SparseScheme.id(),
        integer::IntRLEScheme.id(),
        integer::DeltaScheme::default().id(),
        integer::SequenceScheme.id(),
        string::OnPairScheme.id(),
        string::NullDominatedSparseScheme.id(),
        float::ALPRDScheme.id(),
        float::FloatRLEScheme.id(),
        float::NullDominatedSparseScheme.id(),
    ])
}

/// Encodes an array, and returns the serialized buffers. Returns `None` unless their total size is below `max_bytes`.
pub(super) fn compress(array: &ArrayRef, max_bytes: usize) -> Option<Vec<ByteBuffer>> {
    let is_timestamp = matches!(array.data_type(), DataType::Timestamp(..));
    let if_small = |parts: Vec<ByteBuffer>| {
        let len: usize = parts.iter().map(vortex_buffer::Buffer::len).sum();
        (len < max_bytes).then_some(parts)
    };
    let parts = (array.data_type().is_string().then(|| as_dictionary(array, MIN_VALUES)).flatten())
        .and_then(|encoded| serialize(&encoded))
        .or_else(|| serialize(&with(&COMPRESSOR, array.clone())?))
        .or_else(|| serialize(&is_timestamp.then(|| with(&WITHOUT_PARTS, array.clone()))??))?;
    // 64-bit integers may be random ids, which bit-packing cannot shrink. If the encoding is still too large, try a dictionary,
    // which helps when the ids repeat.
    let may_be_ids = matches!(array.data_type(), DataType::Int64 | DataType::UInt64);
    if_small(parts).or_else(|| if_small(serialize(&may_be_ids.then(|| as_dictionary(array, 1))??)?))
}

pub(super) fn serialize(encoded: &vortex_array::ArrayRef) -> Option<Vec<ByteBuffer>> {
    encoded.serialize(&WRITE_CONTEXT, &SESSION, &SerializeOptions { offset: 0, include_padding: true }).ok()
}

fn with(compressor: &BtrBlocksCompressor, array: ArrayRef) -> Option<vortex_array::ArrayRef> {
    let plain = SESSION.arrow().from_arrow_array(array, true).ok()?;
    compressor.compress(&plain, &mut SESSION.create_execution_ctx()).ok()
}

/// Dictionary-encodes an array whose values repeat, such as paths, cities or ids. Returns `None` for other arrays, and if a sample
/// has fewer than `min_values` distinct values.
///
/// Vortex's own sample is too small to show repetition among thousands of distinct strings, so Vortex would compress each row
/// separately. A dictionary is smaller, and can be filtered and grouped by its codes.
fn as_dictionary(array: &ArrayRef, min_values: usize) -> Option<vortex_array::ArrayRef> {
    let value_type = if *array.data_type() == DataType::Utf8View { DataType::Utf8 } else { array.data_type().clone() };
    let folded = DataType::Dictionary(Box::new(DataType::UInt16), Box::new(value_type));
    // Half of the sample is the first rows, which reveals values that repeat in short runs. The other half is spread over the
    // array, which reveals values that repeat in long cycles, such as the ids of devices that report in turn.
    let first = array.len().min(SAMPLE_ROWS / 2);
    let later = (first..array.len()).step_by((array.len() - first).div_ceil(SAMPLE_ROWS / 2).max(1));
    let rows = UInt32Array::from_iter_values((0..first).chain(later).map(|row| row as u32));
    let sample = cast(&take(array, &rows, None).ok()?, &folded).ok()?;
    let valid = sample.len() - sample.null_count();
    if !(min_values..=valid - valid / 16).contains(&sample.as_any_dictionary().values().len()) {
        return None;
    }
    let whole = if sample.len() == array.len() { sample } else { cast(array, &folded).ok()? };
    let dictionary = whole.as_any_dictionary();
    if dictionary.values().len() * MIN_ROWS_PER_VALUE > array.len() {
        return None;
    }
    let codes = with(&COMPRESSOR, dictionary.keys().slice(0, array.len()))?;
    Some(DictArray::try_new(codes, with(&COMPRESSOR, dictionary.values().clone())?).ok()?.into_array())
}
