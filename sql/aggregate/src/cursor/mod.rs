//! Reads the selected rows of a row group in steps, each column in its cheapest form.
//!
//! A *step* processes one batch of rows. It never crosses a boundary between *pieces*, the separately encoded row ranges of a
//! column chunk. So within a step, each column has a single dictionary or a single base value.

mod dictionaries;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::buffer::BooleanBuffer;
use arrow::compute::cast;
use arrow::datatypes::DataType;
use datafusion::common::{Result, internal_datafusion_err};
use flightcache_piece::{Chunk, ColumnReader, Form, PIECE_ROWS, Piece, PieceList, PieceReader, Selection, is_integer_like};
use flightcache_proto::Error;

use self::dictionaries::{DictionaryCache, read_type};
use crate::plan::Plan;
use crate::vector::{Vector, external};

/// Maximum number of selected rows in a batch, chosen so that the batch's vectors stay in the CPU's L2 cache.
const STEP_ROWS: usize = 16 << 10;
/// Maximum estimated size of the columns and expression results of a batch, in bytes. A batch reads fewer rows to stay within
/// this size.
const STEP_BYTES: u64 = 8 << 20;
/// Estimated size of one row in the result of one expression, in bytes.
const NODE_BYTES: u64 = 16;
/// Number of bit-packed values that are unpacked as one block.
const BLOCK_ROWS: usize = 1024;

/// Converts values from the file's type to the table's type. Each value must be converted independently of the others.
pub type Conversion = Box<dyn Fn(&ArrayRef) -> Result<ArrayRef, Error> + Send + Sync>;

/// Where the values of one column of a [`Plan`] come from.
pub enum Column<'a> {
    /// A single-row array that holds the value of every row.
    Constant(ArrayRef),
    /// A column of the file.
    Chunk(ChunkColumn<'a>),
}

/// A column of the file in one row group.
pub struct ChunkColumn<'a> {
    /// The column chunk that holds the rows.
    pub chunk: &'a Chunk,
    /// The column's type in the file.
    pub data_type: DataType,
    /// The conversion to the table's type, or `None` if the file and the table have the same type.
    pub conversion: Option<Conversion>,
    /// Adds the column's name to an error.
    pub name_error: Box<dyn Fn(Error) -> Error + Send + Sync>,
}

/// A cursor over the selected rows of a row group that have not been aggregated yet.
pub struct Cursor {
    /// The source of each column, or `None` for a column that the plan does not use.
    columns: Vec<Option<Source>>,
    selection: Selection,
    /// Index of the next row to read in the row group.
    position: usize,
    rows_left: usize,
    step_rows: usize,
    /// Whether any column is read from Parquet pages. If so, the cursor advances by the decoder's batches of `step_rows` rows,
    /// and ignores the boundaries at which encoded chunks are split.
    has_parquet: bool,
    decoding: Duration,
}

enum Source {
    Constant(ArrayRef),
    Chunk(Box<ChunkReader>),
}

struct ChunkReader {
    rows: Rows,
    data_type: DataType,
    conversion: Option<Conversion>,
    name_error: Box<dyn Fn(Error) -> Error + Send + Sync>,
    dictionary: DictionaryCache,
    /// One cache per field if the column is a struct that is read with dictionaries. Otherwise empty.
    fields: Vec<DictionaryCache>,
}

enum Rows {
    Parquet(ColumnReader),
    /// The separately encoded row ranges (pieces) of the chunk, and the index and reader of the piece that was read last.
    Pieces(PieceList, Option<(usize, PieceReader)>),
}

/// The rows of one batch.
struct Window {
    range: Range<usize>,
    mask: Option<BooleanBuffer>,
    rows: usize,
    /// The same rows as a `Selection`. Set only if a column is read from Parquet pages.
    selection: Option<Selection>,
}

impl Cursor {
    /// Opens a cursor over `columns`, which must be in the order of the plan's columns. CPU-bound if a chunk holds Parquet pages.
    pub fn open(plan: &Plan, columns: Vec<Column<'_>>, selection: Selection) -> Result<Self> {
        let row_bytes = columns.iter().map(|column| match column {
            Column::Constant(value) => value.get_buffer_memory_size() as u64,
            Column::Chunk(column) => column.chunk.row_bytes(),
        });
        let row_bytes = row_bytes.fold(1 + NODE_BYTES * plan.graph.len() as u64, u64::saturating_add);
        let mut step_rows = (STEP_BYTES / row_bytes).clamp(1, STEP_ROWS as u64) as usize;
        let mut has_parquet = false;
        let mut sources = Vec::with_capacity(columns.len());
        for (at, column) in columns.into_iter().enumerate() {
            sources.push(match column {
                _ if !plan.graph.reads(at) => None,
                Column::Constant(value) => Some(Source::Constant(value)),
                Column::Chunk(column) => {
                    let reader = ChunkReader::open(column, &selection, step_rows, plan.graph.reads_fields(at))?;
                    if let Rows::Parquet(parquet) = &reader.rows {
                        has_parquet = true;
                        step_rows = step_rows.min(parquet.max_rows()).max(1);
                    }
                    Some(Source::Chunk(Box::new(reader)))
                }
            });
        }
        let position = selection.range().start;
        let rows_left = selection.len();
        Ok(Self { columns: sources, selection, position, rows_left, step_rows, has_parquet, decoding: Duration::ZERO })
    }

    /// Returns the number of selected rows that have not been aggregated yet.
    pub fn rows_left(&self) -> usize {
        self.rows_left
    }

    /// Returns the time spent decoding since the last call.
    pub fn take_decoding_time(&mut self) -> Duration {
        std::mem::take(&mut self.decoding)
    }

    /// Reads the next batch, and returns its row count and columns. The cursor must have rows left.
    pub(crate) fn next(&mut self) -> Result<(usize, Vec<Option<Vector>>)> {
        let started = Instant::now();
        let window = if self.has_parquet { self.next_batch() } else { self.next_in_piece()? };
        self.rows_left -= window.rows;
        let read = |column: &mut Option<Source>| match column {
            None => Ok(None),
            Some(Source::Constant(value)) => Ok(Some(Vector::Constant(Arc::clone(value)))),
            Some(Source::Chunk(reader)) => reader.read(&window).map(Some).map_err(|error| external((reader.name_error)(error))),
        };
        let columns = self.columns.iter_mut().map(read).collect::<Result<_>>()?;
        self.decoding += started.elapsed();
        Ok((window.rows, columns))
    }

    fn next_batch(&mut self) -> Window {
        let next = self.selection.split_front(self.step_rows);
        Window { range: next.range(), mask: next.mask(), rows: next.len(), selection: Some(next) }
    }

    fn next_in_piece(&mut self) -> Result<Window> {
        let all = self.selection.range();
        let mask = self.selection.mask();
        while self.position < all.end {
            let start = self.position;
            let borders = self.columns.iter().filter_map(|column| match column {
                Some(Source::Chunk(reader)) => reader.piece_end(start),
                _ => None,
            });
            let mut len = borders.fold(all.end.min(start + PIECE_ROWS), usize::min) - start;
            let within = |len| mask.as_ref().map(|mask| mask.slice(start - all.start, len));
            let selected = |len| within(len).map_or(len, |mask| mask.count_set_bits());
            let mut rows = selected(len);
            while rows > self.step_rows {
                len = if len > BLOCK_ROWS { (len / 2).next_multiple_of(BLOCK_ROWS) } else { len / 2 };
                rows = selected(len);
            }
            self.position += len;
            if rows > 0 {
                return Ok(Window { range: start..start + len, mask: within(len).filter(|_| rows < len), rows, selection: None });
            }
        }
        Err(internal_datafusion_err!("no selected row is left"))
    }
}

impl ChunkReader {
    fn open(column: ChunkColumn<'_>, selection: &Selection, step_rows: usize, reads_fields: bool) -> Result<Self> {
        let ChunkColumn { chunk, data_type, conversion, name_error } = column;
        let mut fields = Vec::new();
        let rows = match chunk {
            Chunk::Pieces(pieces) => Rows::Pieces(pieces.clone(), None),
            Chunk::Parquet(pages) => {
                let read_as = read_type(pages, &data_type, reads_fields && conversion.is_none());
                if let DataType::Struct(read_fields) = &read_as
                    && read_as != data_type
                {
                    fields.resize_with(read_fields.len(), DictionaryCache::default);
                }
                let reader = ColumnReader::open(chunk, selection, step_rows, &read_as);
                Rows::Parquet(reader.map_err(|error| external(name_error(error)))?)
            }
        };
        Ok(Self { rows, data_type, conversion, name_error, dictionary: DictionaryCache::default(), fields })
    }

    /// Returns the end (exclusive) of the separately encoded row range (piece) that contains `row`, or `None` if the chunk holds
    /// Parquet pages.
    fn piece_end(&self, row: usize) -> Option<usize> {
        let Rows::Pieces(pieces, _) = &self.rows else { return None };
        pieces.starts().get(pieces.starts().partition_point(|&start| start <= row)).copied()
    }

    fn read(&mut self, window: &Window) -> Result<Vector, Error> {
        let form = self.form(window)?;
        let convert = |array: ArrayRef| {
            let array = as_type(array, &self.data_type)?;
            match &self.conversion {
                Some(convert) => convert(&array),
                None => Ok(array),
            }
        };
        match form {
            Form::Constant { value, .. } => convert(value).map(Vector::Constant),
            Form::Dictionary { codes, values } => self.dictionary.vector(codes, &values, &convert),
            Form::Integers(integers) if self.conversion.is_none() => Ok(Vector::Integers(Arc::new(integers))),
            Form::Integers(integers) => convert(integers.to_array(&self.data_type)?).map(Vector::Array),
            Form::Runs { .. } => Err(Error::internal("runs were not asked for")),
            Form::Arrow(array) if self.fields.is_empty() => convert(array).map(Vector::Array),
            Form::Arrow(array) => self.split(array),
        }
    }

    /// Splits a struct that was read with dictionaries into one vector per field, each with the field's declared type.
    fn split(&mut self, array: ArrayRef) -> Result<Vector, Error> {
        let (DataType::Struct(types), Some(read)) = (&self.data_type, array.as_struct_opt()) else {
            return Err(Error::internal("it is no struct"));
        };
        let mut fields = Vec::with_capacity(types.len());
        for ((field, values), cache) in types.iter().zip(read.columns()).zip(&mut self.fields) {
            let convert = |values| as_type(values, field.data_type());
            let form = (values.data_type() != field.data_type()).then(|| Form::of_array(Arc::clone(values)));
            fields.push(match form {
                Some(Form::Dictionary { codes, values }) => cache.vector(codes, &values, &convert)?,
                _ => Vector::Array(convert(Arc::clone(values))?),
            });
        }
        Ok(Vector::Struct(array, fields.into()))
    }

    fn form(&mut self, window: &Window) -> Result<Form, Error> {
        // Arrays other than dictionaries are converted to narrow integers later, and only if an expression or accumulator
        // benefits.
        let of_array = |array: ArrayRef| {
            if matches!(array.data_type(), DataType::Dictionary(..)) { Form::of_array(array) } else { Form::Arrow(array) }
        };
        let batch = || window.selection.as_ref().ok_or_else(|| Error::internal("a step crosses pieces"));
        let (pieces, current) = match &mut self.rows {
            Rows::Parquet(reader) => return reader.read(batch()?).map(of_array),
            Rows::Pieces(pieces, current) => (pieces, current),
        };
        let starts = pieces.starts();
        let at = starts.partition_point(|&start| start <= window.range.start) - 1;
        if starts.get(at + 1).is_none_or(|&end| end < window.range.end) {
            return pieces.read(batch()?, &self.data_type).map(of_array);
        }
        current.take_if(|(index, _)| *index != at);
        let (_, reader) = current.get_or_insert_with(|| (at, PieceReader::new(&pieces.as_slice()[at], &self.data_type)));
        let rows = window.range.start - starts[at]..window.range.end - starts[at];
        let mask = window.mask.as_ref();
        if !is_integer_like(&self.data_type) || matches!(&pieces.as_slice()[at], Piece::Encoded(piece) if piece.is_dictionary()) {
            return reader.form(rows, mask);
        }
        match reader.integers(rows.clone(), mask)? {
            Some(integers) => Ok(Form::Integers(integers)),
            None => reader.read(rows, mask).map(Form::Arrow),
        }
    }
}

fn as_type(array: ArrayRef, data_type: &DataType) -> Result<ArrayRef, Error> {
    if array.data_type() == data_type { Ok(array) } else { cast(&array, data_type).map_err(failed) }
}

// `map_err` passes the error by value.
#[allow(clippy::needless_pass_by_value)]
fn failed(error: impl std::fmt::Display) -> Error {
    Error::internal(format!("rows of a dictionary: {error}"))
}
