//! Pruning by `key=value` directories, before any file is opened.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, RecordBatch, StringArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema};

use super::super::PartitionFilter;
use super::super::mapping::position;
use super::schema::OpenedFile;
use crate::object::{Listing, hive_directories};

/// The files of a listing that may match a filter, judged by these partition columns.
pub(super) fn may_match(listing: &Listing, columns: &[Field], filter: &dyn PartitionFilter) -> BooleanBuffer {
    let files = listing.object_count();
    let of_column = |column: &Field| {
        let name = column.name().to_lowercase();
        let value =
            |at: usize| hive_directories(listing.path_in_source(at)).filter(|(other, _)| other.to_lowercase() == name).last();
        // The outer `None` is a file without that directory, which may have the column itself.
        (0..files).map(|at| value(at).map(|(_, text)| text)).collect::<Vec<Option<Option<String>>>>()
    };
    let texts: Vec<_> = columns.iter().map(of_column).collect();
    let typed = columns.iter().zip(&texts).filter_map(|(field, texts)| {
        let array: ArrayRef = Arc::new(texts.iter().map(|text| text.as_ref()?.as_deref()).collect::<StringArray>());
        let values = cast(&array, field.data_type()).ok()?;
        // A value that is not of the column's type fails the scan when its file is planned.
        let unknown =
            BooleanBuffer::collect_bool(files, |at| texts[at].as_ref().is_none_or(|text| text.is_some() && values.is_null(at)));
        Some((field.clone(), (values, unknown)))
    });
    let (fields, (values, unknown)): (Vec<_>, (Vec<_>, Vec<_>)) = typed.unzip();
    match RecordBatch::try_new(Arc::new(Schema::new(fields)), values) {
        Ok(values) => filter.may_match(&values, &unknown),
        Err(_) => BooleanBuffer::new_set(files),
    }
}

/// The partition columns that can still be pruned by, once it is known what some files have.
///
/// A file's own column wins over its directory. The two are taken to agree where the column is an integer, a date or text. A timestamp in a
/// directory `date=2031-04-05`, for example, does not.
pub(super) fn as_in_files(columns: &[Field], files: &[OpenedFile], are_declared: bool) -> Vec<Field> {
    let as_in_files = |column: &Field| {
        let in_file = |(_, head): &OpenedFile| {
            position(head.schema.fields(), column.name()).map(|at| head.schema.field(at).data_type().clone())
        };
        match files.iter().filter_map(in_file).find(|data_type| !data_type.is_null()) {
            None => Some(column.clone()),
            Some(text) if text.is_string() => {
                Some(if are_declared { column.clone() } else { column.clone().with_data_type(DataType::Utf8) })
            }
            Some(number) if number.is_integer() => column.data_type().is_integer().then(|| column.clone()),
            Some(other) => (other == DataType::Date32 && other == *column.data_type()).then(|| column.clone()),
        }
    };
    columns.iter().filter_map(as_in_files).collect()
}
