//! Direct access to Vortex's encodings.
//!
//! Vortex executes a tree of encodings one node at a time, and materializes an intermediate array after each node. Here the
//! tree is parsed once, when a piece is opened, and kernels go from the stored bytes to the result in steps that stay in the
//! processor's cache. Vortex still decodes any encoding that has no [`ParsedEncoding`] here.
//!
//! Reading order: `tree.rs`, `packed.rs`, `numbers.rs`, `parse.rs`.

mod dictionary;
mod fsst;
mod nulls;
mod numbers;
mod packed;
mod parse;
mod patches;
mod runs;
mod tree;

use arrow::array::ArrayRef;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field};
use flightcache_proto::Result;
use vortex_array::{IntoArray as _, VortexSessionExecute as _};
use vortex_arrow::ArrowSessionExt as _;
use vortex_buffer::BitBuffer;
use vortex_mask::Mask;

pub(crate) use self::dictionary::{DecodedValues, Dictionary};
use self::fsst::Fsst;
pub(crate) use self::numbers::Numbers;
pub(crate) use self::tree::Tree;
use crate::assembly::{Assembly, bytes_type, is_text};
use crate::error::failed;
use crate::rows::Rows;
use crate::session::SESSION;

/// Maximum number of rows that our kernels read, so that positions fit in 32 bits. Vortex decodes longer arrays, which the
/// cache creates only for the items of very long lists.
pub(crate) const MAX_ROWS: usize = 2 << 20;
/// A read counts as sparse if it selects fewer than `1 / SPARSE_SHARE` of the rows. For sparse reads of FSST-compressed
/// strings, this crate's decoder is used instead of the Vortex library's, even if its output needs a cast.
const SPARSE_SHARE: usize = 4;

/// An encoded array, ready to be read.
pub(crate) struct Decoder {
    pub(crate) array: vortex_array::ArrayRef,
    pub(crate) data_type: DataType,
    pub(crate) layout: ParsedEncoding,
}

/// The encoding of an array, parsed into the structures that our kernels read.
pub(crate) enum ParsedEncoding {
    /// Integer-like values or floats, in any nesting of the encodings for numbers.
    Numbers(Box<Numbers>),
    Dictionary(Box<Dictionary>),
    Fsst(Box<Fsst>),
    /// All rows are NULL, or all rows have the same non-numeric value.
    Constant,
    Other,
}

/// Shows the nested encodings that our kernels read, such as `dictionary(runs(packed), fsst)`. An encoding that Vortex reads is
/// shown by its Vortex name.
impl std::fmt::Display for Decoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.layout {
            ParsedEncoding::Numbers(numbers) => write!(f, "{}", numbers.tree),
            ParsedEncoding::Dictionary(dictionary) => write!(f, "dictionary({}, {})", dictionary.codes.tree, dictionary.values),
            ParsedEncoding::Fsst(_) => write!(f, "fsst"),
            ParsedEncoding::Constant | ParsedEncoding::Other => write!(f, "{}", self.array.encoding_id()),
        }
    }
}

impl Decoder {
    pub(crate) fn new(array: vortex_array::ArrayRef, data_type: &DataType) -> Self {
        let layout =
            (array.len() <= MAX_ROWS).then(|| parse::layout(&array, data_type)).flatten().unwrap_or(ParsedEncoding::Other);
        Self { array, data_type: data_type.clone(), layout }
    }

    pub(crate) fn rows(&self) -> usize {
        self.array.len()
    }

    /// Returns the bytes that the decoder may allocate as it is used, not counting the encoded bytes and a few small structs.
    pub(crate) fn weight_bytes(&self) -> usize {
        match &self.layout {
            ParsedEncoding::Numbers(numbers) => numbers.weight_bytes(),
            ParsedEncoding::Dictionary(dictionary) => dictionary.codes.weight_bytes() + dictionary.values.weight_bytes(),
            ParsedEncoding::Fsst(fsst) => fsst.lengths.weight_bytes(),
            ParsedEncoding::Constant | ParsedEncoding::Other => 0,
        }
    }

    /// Returns the array's encoded numbers. Returns `None` if the array does not use a numeric encoding, or if its type is not
    /// `data_type`.
    pub(crate) fn numbers(&self, data_type: &DataType) -> Option<&Numbers> {
        match &self.layout {
            ParsedEncoding::Numbers(numbers) if self.data_type == *data_type => Some(numbers),
            _ => None,
        }
    }

    /// Returns whether our kernels can read the rows as `data_type` without Vortex.
    pub(crate) fn is_direct(&self, data_type: &DataType) -> bool {
        match (&self.layout, data_type) {
            (ParsedEncoding::Numbers(_), _) => self.data_type == *data_type,
            (ParsedEncoding::Dictionary(_), DataType::Dictionary(key, _)) => **key == DataType::Int32,
            (ParsedEncoding::Dictionary(_), _) => true,
            (ParsedEncoding::Fsst(_), _) => is_text(data_type),
            (ParsedEncoding::Constant | ParsedEncoding::Other, _) => false,
        }
    }

    pub(crate) fn read(&self, rows: &Rows, data_type: &DataType) -> Result<ArrayRef> {
        let mut assembly = Assembly::new(data_type, rows.len());
        self.append(rows, &mut DecodedValues::default(), &mut assembly)?;
        assembly.finish()
    }

    pub(crate) fn append(&self, rows: &Rows, decoded: &mut DecodedValues, assembly: &mut Assembly<'_>) -> Result<()> {
        if !rows.are_within(self.rows()) {
            return Err(failed(&"a row is out of range"));
        }
        let is_direct = self.is_direct(assembly.data_type());
        match &self.layout {
            _ if rows.len() == 0 => Ok(()),
            ParsedEncoding::Numbers(numbers) if is_direct => numbers.append(rows, assembly),
            ParsedEncoding::Dictionary(dictionary) if is_direct => dictionary.append(rows, decoded, assembly),
            ParsedEncoding::Fsst(fsst) if is_direct => fsst.append(rows, assembly),
            // For a sparse selection, use this crate's FSST kernel and cast the result. Vortex builds string views faster, but
            // it decodes the offsets of unselected rows too.
            ParsedEncoding::Fsst(_)
                if let Some(direct) = bytes_type(assembly.data_type())
                    && matches!(rows, Rows::Masked { range, .. } if rows.len() * SPARSE_SHARE < range.len()) =>
            {
                assembly.push(cast(&self.read(rows, &direct)?, assembly.data_type()).map_err(|e| failed(&e))?)
            }
            _ => assembly.push(self.read_with_vortex(rows, assembly.data_type())?),
        }
    }

    fn read_with_vortex(&self, rows: &Rows, data_type: &DataType) -> Result<ArrayRef> {
        let array = match rows {
            Rows::Range(range) => self.array.slice(range.clone()),
            Rows::Masked { range, mask, .. } => {
                self.array.slice(range.clone()).and_then(|array| array.filter(Mask::from_buffer(BitBuffer::from(mask.clone()))))
            }
            Rows::Listed(positions) => self.array.take(vortex_buffer::Buffer::copy_from(positions).into_array()),
        };
        let field = Field::new("", data_type.clone(), true);
        let execute = |array| SESSION.arrow().execute_arrow(array, Some(&field), &mut SESSION.create_execution_ctx());
        array.and_then(execute).map_err(|e| failed(&e))
    }
}
