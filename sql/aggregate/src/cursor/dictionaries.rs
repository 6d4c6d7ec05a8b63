//! Decides which Parquet string columns are read as dictionaries, and converts dictionary values to the table's type.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef};
use arrow::compute::take;
use arrow::datatypes::{DataType, Field, FieldRef};
use flightcache_piece::{Integers, ParquetChunk};
use flightcache_proto::Error;
use parquet::basic::ConvertedType;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaDataReader};

use super::failed;
use crate::vector::{Dictionary, Vector, nulls_of, with_null_appended};

/// Maximum number of dictionary values per row of a batch. A larger dictionary is unpacked, because evaluating expressions on all
/// of its values would cost too much.
const MAX_VALUES_A_ROW: usize = 4;
/// Number of values up to which a dictionary is kept, however few rows the batch has.
const FEW_VALUES: usize = 256;
/// Size of the length prefix of a plain-encoded Parquet string, in bytes. Pages that average fewer bytes per value must be mostly
/// dictionary-encoded.
const LENGTH_BYTES: i64 = 4;

/// Returns the Arrow type to read a Parquet chunk as. A string column, or a string field of a struct, is read as a dictionary if
/// its pages are dictionary-encoded.
pub(super) fn read_type(chunk: &ParquetChunk, data_type: &DataType, reads_fields: bool) -> DataType {
    let is_text = |data_type: &DataType| matches!(data_type, DataType::Utf8 | DataType::Utf8View);
    let dictionary = || DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
    if is_text(data_type) && chunk.is_dictionary() {
        return dictionary();
    }
    let metadata = (is_text(data_type) || reads_fields).then(|| ParquetMetaDataReader::decode_metadata(chunk.metadata()).ok());
    let metadata = metadata.flatten();
    let leaves = metadata.as_ref().and_then(|metadata| metadata.row_groups().first()).map_or(&[][..], |group| group.columns());
    // The Parquet reader builds string dictionaries only for leaf columns annotated as UTF8, which excludes JSON.
    let has_codes = |leaf: &ColumnChunkMetaData| {
        leaf.column_descr().converted_type() == ConvertedType::UTF8
            && leaf.dictionary_page_offset().is_some()
            && (chunk.is_dictionary() || leaf.uncompressed_size() / LENGTH_BYTES < leaf.num_values())
    };
    let of_field = |field: &FieldRef| {
        let is_own = |leaf: &&ColumnChunkMetaData| matches!(leaf.column_path().parts(), [_, name] if name == field.name());
        let mut own = leaves.iter().filter(is_own).peekable();
        let is_coded = is_text(field.data_type()) && own.peek().is_some() && own.all(has_codes);
        if is_coded { Arc::new(Field::clone(field).with_data_type(dictionary())) } else { Arc::clone(field) }
    };
    match (data_type, leaves) {
        (DataType::Struct(fields), _) => DataType::Struct(fields.iter().map(of_field).collect()),
        (_, [leaf]) if is_text(data_type) && has_codes(leaf) => dictionary(),
        _ => data_type.clone(),
    }
}

/// Caches the most recent dictionary of a column or struct field, converted to the table's type.
#[derive(Default)]
pub(super) struct DictionaryCache(Option<Converted>);

struct Converted {
    stored: ArrayRef,
    /// The converted values, or `None` if a value cannot be converted. That is not yet an error, because the selected rows might
    /// not use the value.
    values: Option<ArrayRef>,
    ends_with_null: bool,
}

impl DictionaryCache {
    /// Returns a vector of the rows with the given dictionary `codes`. The converted values are reused for as long as `stored` is
    /// the same array.
    pub(super) fn vector(
        &mut self,
        codes: Integers,
        stored: &ArrayRef,
        convert: &dyn Fn(ArrayRef) -> Result<ArrayRef, Error>,
    ) -> Result<Vector, Error> {
        let has_nulls = nulls_of(&codes).is_some();
        let is_same = |last: &Converted| {
            (last.ends_with_null || !has_nulls)
                && (Arc::ptr_eq(&last.stored, stored) || last.stored.to_data().ptr_eq(&stored.to_data()))
        };
        if stored.len() <= FEW_VALUES.max(MAX_VALUES_A_ROW * codes.len()) {
            if !self.0.as_ref().is_some_and(is_same) {
                let values = if has_nulls { with_null_appended(stored).map_err(failed)? } else { Arc::clone(stored) };
                self.0 = Some(Converted { stored: Arc::clone(stored), values: convert(values).ok(), ends_with_null: has_nulls });
            }
            if let Some(values) = self.0.as_ref().and_then(|converted| converted.values.clone()) {
                return Ok(Vector::Dictionary(Dictionary::new(Arc::new(codes), values)));
            }
        }
        convert(take(stored, &codes.to_array(&DataType::UInt32)?, None).map_err(failed)?).map(Vector::Array)
    }
}
