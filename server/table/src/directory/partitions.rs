//! Pruning by `key=value` directories, before any file is opened.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::{Array as _, ArrayRef, RecordBatch, StringArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema};
use flightcache_object::{Listing, hive_directories};
use lru::LruCache;

use super::super::field_names::position;
use super::super::{FileMatches, PartitionFilter};
use super::schema::OpenedFile;

/// Selections that are remembered of one listing.
pub(super) const REMEMBERED: NonZeroUsize = NonZeroUsize::new(32).unwrap();

/// The files of a listing that recent filters may match. The lock guards map operations only.
#[derive(Debug)]
pub(super) struct Selections(Mutex<LruCache<(u64, Vec<Field>), BooleanBuffer>>);

impl Selections {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(REMEMBERED)))
    }

    /// The files of the listing that may match a filter, judged by these partition columns.
    pub(super) fn may_match(&self, listing: &Listing, columns: &[Field], filter: &dyn PartitionFilter) -> BooleanBuffer {
        let remembered = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (filter.hash(), columns.to_vec());
        if let Some(files) = remembered().get(&key) {
            return files.clone();
        }
        let FileMatches { files, depends_on_time } = may_match(listing, columns, filter);
        if !depends_on_time {
            remembered().put(key, files.clone());
        }
        files
    }
}

fn may_match(listing: &Listing, columns: &[Field], filter: &dyn PartitionFilter) -> FileMatches {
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
        Err(_) => FileMatches { files: BooleanBuffer::new_set(files), depends_on_time: false },
    }
}

/// The partition columns that can still be pruned by, once it is known what some files have.
///
/// A file's own column wins over its directory. The two are taken to agree where the column is an integer, a date or text, unless the
/// statistics of one of these files show otherwise.
pub(super) fn as_in_files(columns: &[Field], files: &[OpenedFile], are_declared: bool) -> Vec<Field> {
    let as_in_files = |column: &Field| {
        let mut in_files = files.iter().filter_map(|(_, head)| Some((head, position(head.schema.fields(), column.name())?)));
        let mut first_type = None;
        let agree = in_files.all(|(head, at)| {
            first_type = first_type.or(Some(head.schema.field(at).data_type()).filter(|data_type| !data_type.is_null()));
            !head.unlike_directory.contains(&at)
        });
        match first_type {
            _ if !agree => None,
            None => Some(column.clone()),
            Some(text) if text.is_string() => {
                Some(if are_declared { column.clone() } else { column.clone().with_data_type(DataType::Utf8) })
            }
            Some(number) if number.is_integer() => column.data_type().is_integer().then(|| column.clone()),
            Some(other) => (*other == DataType::Date32 && other == column.data_type()).then(|| column.clone()),
        }
    };
    columns.iter().filter_map(as_in_files).collect()
}
