//! Chooses an array's encodings. Vortex chooses them from a sample of 1 % of the rows, except in the cases where its choice is
//! poor.

use std::sync::LazyLock;

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use vortex_array::arrays::DictArray;
use vortex_array::serde::SerializeOptions;
use vortex_array::{IntoArray as _, VortexSessionExecute as _};
use vortex_arrow::ArrowSessionExt as _;
use vortex_btrblocks::schemes::{float, integer, string, temporal};
use vortex_btrblocks::{BtrBlocksCompressor, BtrBlocksCompressorBuilder, SchemeExt as _};
use vortex_buffer::ByteBuffer;

use crate::session::{SESSION, WRITE_CONTEXT};

/// Minimum average number of rows per distinct value at which strings are dictionary-encoded.
const MIN_ROWS_PER_VALUE: usize = 4;
/// Number of rows that are sampled to detect repeated strings. If a piece has at most 16K distinct values, at least a ninth of
/// the sampled rows repeat an earlier value.
const SAMPLE_ROWS: usize = 4 << 10;
/// Minimum number of distinct values at which this module builds a dictionary. Vortex finds smaller dictionaries by itself.
const MIN_VALUES: usize = 64;

pub(super) static COMPRESSOR: LazyLock<BtrBlocksCompressor> = LazyLock::new(|| schemes().build());
/// A compressor that does not split timestamps into days, seconds and subseconds. It serves timestamps that have NULLs and all
/// fall on the same day. Their days would become a masked constant, which is not among our encodings.
static WITHOUT_PARTS: LazyLock<BtrBlocksCompressor> =
    LazyLock::new(|| schemes().exclude_schemes([temporal::TemporalScheme.id()]).build());

/// Returns a compressor builder without the schemes that double the encoding time to save 4 % of the bytes.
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

/// Encodes an array, and returns the serialized buffers with their total size. Returns `None` unless that size is below
/// `max_bytes`.
pub(super) fn compress(array: &ArrayRef, max_bytes: usize) -> Option<(Vec<ByteBuffer>, usize)> {
    let serialize = |encoded: vortex_array::ArrayRef| {
        encoded.serialize(&WRITE_CONTEXT, &SESSION, &SerializeOptions { offset: 0, include_padding: true }).ok()
    };
    let is_timestamp = matches!(array.data_type(), DataType::Timestamp(..));
    let parts = as_dictionary(array)
        .and_then(serialize)
        .or_else(|| serialize(with(&COMPRESSOR, array.clone())?))
        .or_else(|| serialize(is_timestamp.then(|| with(&WITHOUT_PARTS, array.clone()))??))?;
    let len = parts.iter().map(vortex_buffer::Buffer::len).sum();
    (len < max_bytes).then_some((parts, len))
}

fn with(compressor: &BtrBlocksCompressor, array: ArrayRef) -> Option<vortex_array::ArrayRef> {
    let plain = SESSION.arrow().from_arrow_array(array, true).ok()?;
    compressor.compress(&plain, &mut SESSION.create_execution_ctx()).ok()
}

/// Dictionary-encodes strings that have hundreds or thousands of distinct values, such as paths and cities. Returns `None` for
/// other arrays.
///
/// Such strings hardly repeat in Vortex's sample, so Vortex would compress each row. A dictionary is smaller, and can be filtered
/// and grouped by its codes.
fn as_dictionary(array: &ArrayRef) -> Option<vortex_array::ArrayRef> {
    if !array.data_type().is_string() {
        return None;
    }
    let value_type = if *array.data_type() == DataType::LargeUtf8 { DataType::LargeUtf8 } else { DataType::Utf8 };
    let folded = DataType::Dictionary(Box::new(DataType::UInt16), Box::new(value_type));
    let sample = cast(&array.slice(0, array.len().min(SAMPLE_ROWS)), &folded).ok()?;
    let valid = sample.len() - sample.null_count();
    if !(MIN_VALUES..=valid - valid / 16).contains(&sample.as_any_dictionary().values().len()) {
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
