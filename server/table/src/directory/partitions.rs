//! Pruning by `key=value` directories, before any file is opened.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::{Array as _, ArrayRef, RecordBatch, StringArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema};
use flightcache_object::{ListedObject, Listing, hive_directories};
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
    let directories = directories(listing);
    let typed = columns.iter().filter_map(|field| Some((field.clone(), values_of(listing, &directories, field)?)));
    let (fields, (values, unknown)): (Vec<_>, (Vec<_>, Vec<_>)) = typed.unzip();
    let Ok(values) = RecordBatch::try_new(Arc::new(Schema::new(fields)), values) else {
        return FileMatches { files: BooleanBuffer::new_set(listing.object_count()), depends_on_time: false };
    };
    let matches = filter.may_match(&values, &unknown);
    let files = directories.iter().zip(&matches.files).flat_map(|(files, may_match)| std::iter::repeat_n(may_match, files.len()));
    FileMatches { files: files.collect(), ..matches }
}

/// The runs of a listing's files that lie in one directory, and so have the same partition values.
pub(super) fn directories(listing: &Listing) -> Vec<Range<usize>> {
    let directory = |object: &ListedObject| object.key().rfind('/').unwrap_or(0);
    let runs = listing.listed().chunk_by(|a, b| a.key()[..directory(a)] == b.key()[..directory(b)]);
    runs.scan(0, |start, run| Some(std::mem::replace(start, *start + run.len())..*start)).collect()
}

/// A partition column's value in each of the directories, and the directories in which it is not known without opening their
/// files.
pub(super) fn values_of(listing: &Listing, directories: &[Range<usize>], column: &Field) -> Option<(ArrayRef, BooleanBuffer)> {
    let name = column.name().to_lowercase();
    let value = |at: usize| hive_directories(listing.path_in_source(at)).filter(|(other, _)| other.to_lowercase() == name).last();
    // The outer `None` is a file without that directory, which may have the column itself.
    let texts: Vec<Option<Option<String>>> = directories.iter().map(|files| value(files.start).map(|(_, text)| text)).collect();
    let array: ArrayRef = Arc::new(texts.iter().map(|text| text.as_ref()?.as_deref()).collect::<StringArray>());
    let values = cast(&array, column.data_type()).ok()?;
    // A value that is not of the column's type fails the scan when its file is planned.
    let is_unknown = |at: usize| texts[at].as_ref().is_none_or(|text| text.is_some() && values.is_null(at));
    let unknown = BooleanBuffer::collect_bool(texts.len(), is_unknown);
    Some((values, unknown))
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
