//! Parses Vortex's arrays into the layouts that our kernels read. Nothing is decoded here, and all buffers are shared.
//!
//! The functions return `None` for an encoding that they do not recognise, and Vortex then decodes the array.

use arrow::buffer::{Buffer, ScalarBuffer};
use arrow::datatypes::DataType;
use vortex_alp::{ALP, ALPArrayExt, ALPArraySlotsExt as _, ALPFloat};
use vortex_array::ArrayRef;
use vortex_array::arrays::dict::DictArraySlotsExt as _;
use vortex_array::arrays::extension::ExtensionArrayExt as _;
use vortex_array::arrays::{Constant, Dict, Extension, Primitive};
use vortex_array::buffer::BufferHandle;
use vortex_array::dtype::{DType, PType};
use vortex_array::extension::datetime::{TimeUnit, Timestamp};
use vortex_array::scalar::Scalar;
use vortex_datetime_parts::{DateTimeParts, DateTimePartsArraySlotsExt as _};
use vortex_decimal_byte_parts::{DecimalByteParts, DecimalBytePartsArraySlotsExt as _};
use vortex_fastlanes::{
    BitPacked, BitPackedArrayExt, BitWidthsView, FoR, FoRArrayExt as _, FoRArraySlotsExt as _, FoRReferences,
};
use vortex_fsst::{FSST, FSSTArraySlotsExt as _};
use vortex_runend::{RunEnd, RunEndArrayExt, RunEndArraySlotsExt as _};
use vortex_zigzag::{ZigZag, ZigZagArraySlotsExt as _};

use super::dictionary::Dictionary;
use super::fsst::Fsst;
use super::nulls::Nulls;
use super::numbers::Numbers;
use super::packed::{Packed, Plain, Words};
use super::patches::Patches;
use super::runs::Runs;
use super::tree::{Node, Tree};
use super::{Decoder, ParsedEncoding};
use crate::keys::is_integer_like;

const SECONDS_PER_DAY: u64 = 86_400;

pub(super) fn layout(array: &ArrayRef, data_type: &DataType) -> Option<ParsedEncoding> {
    if let Some(dict) = array.as_opt::<Dict>() {
        // Reject a dictionary with more values than the array has rows. The whole dictionary may be decoded at once, so a
        // corrupt length could cause a huge allocation.
        if dict.values().len() > array.len() {
            return None;
        }
        let codes = Numbers::new(tree(dict.codes())?, Nulls::of(dict.codes())?, &DataType::UInt64);
        return Some(ParsedEncoding::Dictionary(Box::new(Dictionary {
            codes,
            values: Decoder::new(dict.values().clone(), data_type),
        })));
    }
    if let Some(fsst) = array.as_opt::<FSST>() {
        return Some(ParsedEncoding::Fsst(Box::new(Fsst {
            array: fsst.into_owned(),
            offsets: tree(fsst.codes_offsets())?,
            lengths: Numbers::new(tree(fsst.uncompressed_lengths())?, Nulls::of(array)?, &DataType::UInt64),
        })));
    }
    let is_number = is_integer_like(data_type) || matches!(data_type, DataType::Float32 | DataType::Float64);
    match is_number.then(|| tree(array)).flatten() {
        Some(tree) => Some(ParsedEncoding::Numbers(Box::new(Numbers::new(tree, Nulls::of(array)?, data_type)))),
        None => array.is::<Constant>().then_some(ParsedEncoding::Constant),
    }
}

fn tree(array: &ArrayRef) -> Option<Tree> {
    let child = |array| tree(array).map(Box::new);
    let node = if let Some(constant) = array.as_opt::<Constant>() {
        Node::Constant(bits_of(constant.scalar())?)
    } else if let Some(extension) = array.as_opt::<Extension>() {
        return tree(extension.storage_array());
    } else if let Some(parts) = array.as_opt::<DecimalByteParts>() {
        return tree(parts.msp()).filter(|_| parts.lower_parts().is_empty());
    } else if let Some(frame) = array.as_opt::<FoR>() {
        let FoRReferences::Global(base) = frame.references() else { return None };
        // Each value is stored as its offset from the minimum, `base`. Read the offsets as unsigned even if their type is
        // signed. For example, `i8` values from -100 to 100 have offsets up to 200.
        Node::Shifted { base: bits_of(base)?, offsets: Box::new(leaf(frame.encoded(), false)?) }
    } else if let Some(zigzag) = array.as_opt::<ZigZag>() {
        Node::ZigZag(child(zigzag.encoded())?)
    } else if let Some(runs) = array.as_opt::<RunEnd>() {
        let len = runs.ends().len();
        if RunEndArrayExt::offset(&runs) != 0 || len == 0 || len > array.len() {
            return None;
        }
        Node::Runs(Box::new(Runs { ends: tree(runs.ends())?, values: tree(runs.values())?, len }))
    } else if let Some(parts) = array.as_opt::<DateTimeParts>() {
        let ticks = ticks_per_second(array.dtype())?;
        let time = Node::Scaled { high: child(parts.seconds())?, factor: ticks, low: child(parts.subseconds())? };
        Node::Scaled { high: child(parts.days())?, factor: SECONDS_PER_DAY * ticks, low: Box::new(Tree(time)) }
    } else if let Some(alp) = array.as_opt::<ALP>() {
        let exponents = ALPArrayExt::exponents(&alp);
        let integers = child(alp.encoded())?;
        let floats = match ptype_of(array.dtype())? {
            PType::F64 => Node::Doubles { integers, factors: factors(exponents)? },
            PType::F32 => Node::Singles { integers, factors: factors(exponents)? },
            _ => return None,
        };
        return patched(floats, ALPArrayExt::patches(&alp), false);
    } else {
        return leaf(array, ptype_of(array.dtype())?.is_signed_int());
    };
    Some(Tree(node))
}

/// Parses an array that stores its values directly: constant, plain or bit-packed. `is_signed` overrides the signedness of the
/// array's type.
fn leaf(array: &ArrayRef, is_signed: bool) -> Option<Tree> {
    let ptype = ptype_of(array.dtype())?;
    if let Some(constant) = array.as_opt::<Constant>() {
        let unused = if is_signed { 0 } else { 64 - ptype.bit_width() };
        return Some(Tree(Node::Constant(bits_of(constant.scalar())? << unused >> unused)));
    }
    if let Some(plain) = array.as_opt::<Primitive>() {
        return Some(Tree(Node::Plain(Plain { words: words(plain.data().buffer_handle(), ptype)?, is_signed })));
    }
    let packed = array.as_opt::<BitPacked>()?;
    let BitWidthsView::Global(width) = packed.bit_widths() else { return None };
    let width = usize::from(width);
    if packed.data().offset() != 0 || width >= ptype.bit_width() {
        return None;
    }
    let most =
        if width == 0 { Node::Constant(0) } else { Node::Packed(Packed { words: words(packed.data().packed(), ptype)?, width }) };
    patched(most, BitPackedArrayExt::patches(&packed), is_signed)
}

fn patched(most: Node, patches: Option<vortex_array::patches::Patches>, is_signed: bool) -> Option<Tree> {
    let Some(patches) = patches else { return Some(Tree(most)) };
    if patches.offset() != 0 || patches.num_patches() > patches.array_len() {
        return None;
    }
    let patches =
        Patches { rows: tree(patches.indices())?, values: leaf(patches.values(), is_signed)?, len: patches.num_patches() };
    Some(Tree(Node::Patched { most: Box::new(Tree(most)), patches: Box::new(patches) }))
}

fn words(handle: &BufferHandle, ptype: PType) -> Option<Words> {
    let buffer: Buffer = handle.as_host_opt()?.clone().into_arrow_buffer();
    if buffer.as_ptr().align_offset(ptype.byte_width()) != 0 {
        return None;
    }
    Some(match ptype.byte_width() {
        1 => Words::U8(ScalarBuffer::from(buffer)),
        2 => Words::U16(ScalarBuffer::from(buffer)),
        4 => Words::U32(ScalarBuffer::from(buffer)),
        _ => Words::U64(ScalarBuffer::from(buffer)),
    })
}

fn ptype_of(dtype: &DType) -> Option<PType> {
    if let DType::Primitive(ptype, _) = dtype { Some(*ptype) } else { None }
}

/// Returns a scalar as 64 bits: an integer in two's complement, or the bit pattern of a float. Returns `None` for NULL, and for
/// a decimal that does not fit in `i64`.
fn bits_of(scalar: &Scalar) -> Option<u64> {
    if let Some(extension) = scalar.as_extension_opt() {
        return bits_of(&extension.to_storage_scalar());
    }
    if let Some(decimal) = scalar.as_decimal_opt() {
        return decimal.decimal_value()?.cast::<i64>().map(|value| value as u64);
    }
    let number = scalar.as_primitive_opt()?;
    match number.ptype() {
        PType::F16 => None,
        PType::F32 => number.typed_value::<f32>().map(|value| value.to_bits().into()),
        PType::F64 => number.typed_value::<f64>().map(f64::to_bits),
        PType::U64 => number.as_opt::<u64>()?,
        _ => number.as_opt::<i64>()?.map(|value| value as u64),
    }
}

fn factors<F: ALPFloat>(exponents: vortex_alp::Exponents) -> Option<[F; 2]> {
    Some([*F::F10.get(usize::from(exponents.f))?, *F::IF10.get(usize::from(exponents.e))?])
}

fn ticks_per_second(dtype: &DType) -> Option<u64> {
    let DType::Extension(extension) = dtype else { return None };
    match extension.metadata_opt::<Timestamp>()?.unit {
        TimeUnit::Nanoseconds => Some(1_000_000_000),
        TimeUnit::Microseconds => Some(1_000_000),
        TimeUnit::Milliseconds => Some(1_000),
        TimeUnit::Seconds => Some(1),
        TimeUnit::Days => None,
    }
}
