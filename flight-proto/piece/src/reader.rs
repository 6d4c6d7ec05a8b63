//! A reader for repeated reads of one piece (a separately encoded row range of a column chunk).

use std::ops::Range;

use arrow::array::{Array as _, ArrayRef, BooleanArray, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{cast, filter, take};
use arrow::datatypes::DataType;
use flightcache_proto::Result;
use flightcache_size::compact;

use crate::assembly::{Assembly, is_number};
use crate::decoder::{DecodedValues, ParsedEncoding};
use crate::error::failed;
use crate::form::{Form, Integers};
use crate::keys::is_integer_like;
use crate::piece::Piece;
use crate::rows::Rows;

/// Rows are returned dictionary-encoded (`Form::Dictionary`) only if the dictionary has at most this many values per requested
/// row. A dictionary with at most `FEW_VALUES` values qualifies for any number of rows.
const MAX_VALUES_PER_ROW: usize = 16;
const FEW_VALUES: usize = 256;

/// Reads rows from one encoded row range (piece) of a column. If the piece has a dictionary, the reader decodes it once and
/// reuses it.
///
/// Each method returns the rows in `rows` for which `mask` is true. The first bit of `mask` stands for `rows.start`. All methods
/// are CPU-bound.
pub struct PieceReader {
    piece: Piece,
    data_type: DataType,
    decoded: DecodedValues,
}

impl PieceReader {
    /// Creates a reader of a piece whose type is `data_type`.
    pub fn new(piece: &Piece, data_type: &DataType) -> Self {
        Self { piece: piece.clone(), data_type: data_type.clone(), decoded: DecodedValues::default() }
    }

    /// Returns the selected rows as an array.
    pub fn read(&mut self, rows: Range<usize>, mask: Option<&BooleanBuffer>) -> Result<ArrayRef> {
        self.array(&self.checked(rows, mask)?)
    }

    /// Returns the selected rows as integers, or `None` if the type is not integer-like or a value does not fit in `i64`.
    pub fn integers(&mut self, rows: Range<usize>, mask: Option<&BooleanBuffer>) -> Result<Option<Integers>> {
        if !is_integer_like(&self.data_type) {
            return Ok(None);
        }
        let rows = self.checked(rows, mask)?;
        if let Some(numbers) = self.piece.decoder().and_then(|decoder| decoder.numbers(&self.data_type))
            && let Some(bounds) = numbers.bounds()
        {
            return numbers.integers(&rows, bounds).map(Some);
        }
        Ok(Integers::of_array(&self.view(&rows)?))
    }

    /// Returns the selected rows in the representation that is cheapest to compute on, such as a constant, runs or a
    /// dictionary. Arrays in the result may share the piece's memory.
    pub fn form(&mut self, rows: Range<usize>, mask: Option<&BooleanBuffer>) -> Result<Form> {
        self.form_of(&self.checked(rows, mask)?)
    }

    fn form_of(&mut self, rows: &Rows) -> Result<Form> {
        match self.encoded_form(rows)? {
            Some(form) => Ok(form),
            None => self.view(rows).map(Form::of_array),
        }
    }

    fn encoded_form(&mut self, rows: &Rows) -> Result<Option<Form>> {
        let Some(decoder) = self.piece.decoder() else { return Ok(None) };
        let constant =
            || Ok(Some(Form::Constant { value: decoder.read(&Rows::Range(0..1), &self.data_type)?, rows: rows.len() }));
        if let ParsedEncoding::Constant = decoder.layout {
            return constant();
        }
        if let ParsedEncoding::Dictionary(dictionary) = &decoder.layout
            && dictionary.has_all_values()
            && dictionary.len() <= (rows.len() * MAX_VALUES_PER_ROW).max(FEW_VALUES)
        {
            let codes = dictionary.codes.integers(rows, (0, dictionary.len() as i64 - 1))?;
            return Ok(Some(Form::Dictionary { codes, values: dictionary.values(&mut self.decoded, &self.data_type)? }));
        }
        let Some(numbers) = decoder.numbers(&self.data_type) else { return Ok(None) };
        let Some((base, max)) = numbers.bounds() else { return Ok(None) };
        let has_nulls = numbers.nulls()?.is_some();
        if base == max && !has_nulls {
            return constant();
        }
        let Some(runs) = numbers.tree.as_runs().filter(|_| !has_nulls && !matches!(rows, Rows::Listed(_))) else {
            return Ok(Some(Form::Integers(numbers.integers(rows, (base, max))?)));
        };
        let (kept, ends) = match rows {
            Rows::Range(range) if !range.is_empty() => runs.cut(range.clone(), None),
            Rows::Masked { range, positions, .. } => runs.cut(range.clone(), Some(positions)),
            _ => (Rows::Range(0..0), Vec::new()),
        };
        Ok(Some(Form::Runs { ends, values: runs.values.integers(&kept, base, max) }))
    }

    fn checked(&self, range: Range<usize>, mask: Option<&BooleanBuffer>) -> Result<Rows> {
        if range.start > range.end || range.end > self.piece.rows() || mask.is_some_and(|mask| mask.len() != range.len()) {
            return Err(failed(&"a row is out of range"));
        }
        Ok(Rows::new(range, mask))
    }

    /// Returns the rows as an array that may share the source's buffers, and so keep all of them in memory.
    pub(crate) fn view(&mut self, rows: &Rows) -> Result<ArrayRef> {
        match &self.piece {
            Piece::Arrow(array) => as_type(select(array, rows)?, &self.data_type),
            Piece::Encoded(_) => self.array(rows),
        }
    }

    pub(crate) fn array(&mut self, rows: &Rows) -> Result<ArrayRef> {
        let mut assembly = Assembly::new(&self.data_type, rows.len());
        self.piece.append(rows, &mut self.decoded, &mut assembly)?;
        assembly.finish()
    }
}

impl Piece {
    pub(crate) fn read_all(&self, data_type: &DataType) -> Result<ArrayRef> {
        PieceReader::new(self, data_type).array(&Rows::Range(0..self.rows()))
    }

    pub(crate) fn take(&self, rows: Vec<u32>, data_type: &DataType) -> Result<ArrayRef> {
        PieceReader::new(self, data_type).array(&Rows::Listed(rows))
    }

    pub(crate) fn append(&self, rows: &Rows, decoded: &mut DecodedValues, assembly: &mut Assembly<'_>) -> Result<()> {
        let array = match self {
            Self::Encoded(encoded) => return encoded.append(rows, decoded, assembly),
            Self::Arrow(array) => array,
        };
        if !rows.are_within(array.len()) {
            return Err(failed(&"a row is out of range"));
        }
        let data_type = assembly.data_type();
        // If this range of rows makes up the entire output, it need not be copied here. `compact` decides later: it shares the
        // source buffer if the range covers most of that buffer, and copies otherwise.
        let is_alone = matches!(rows, Rows::Range(_)) && assembly.is_empty() && assembly.rows_left() == rows.len();
        if array.data_type() == data_type && is_number(data_type) && !is_alone {
            assembly.copy_numbers(array, rows, None);
            return Ok(());
        }
        // Without compaction, slices and list views would keep the whole source array in memory.
        assembly.push(as_type(compact(select(array, rows)?), data_type)?)
    }
}

fn select(array: &ArrayRef, rows: &Rows) -> Result<ArrayRef> {
    let selected = match rows {
        Rows::Range(range) => Ok(array.slice(range.start, range.len())),
        Rows::Masked { range, mask, .. } => {
            filter(&array.slice(range.start, range.len()), &BooleanArray::new(mask.clone(), None))
        }
        Rows::Listed(positions) => take(array, &UInt32Array::from(positions.clone()), None),
    };
    selected.map_err(|e| failed(&e))
}

fn as_type(array: ArrayRef, data_type: &DataType) -> Result<ArrayRef> {
    if array.data_type() == data_type { Ok(array) } else { cast(&array, data_type).map_err(|e| failed(&e)) }
}
