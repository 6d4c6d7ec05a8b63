//! Prunes files by their `key=value` and dated directories, before any file is opened.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, RecordBatch, StringArray, TimestampMicrosecondArray, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{cast, take};
use arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::ScalarValue;
use flightcache_object::{HiveColumns, ListedObject, Listing, hive_directories};
use flightcache_proto::{Error, Result};

use super::listed::ListedFiles;
use super::merge::{OpenedFile, named};
use crate::schema::{TimeLevels, position};
use crate::snapshot::{DataFile, FileHead, FileMatches, PartitionFilter, misfit, partition_value};

/// Returns which files and folders of a listing may match `filter`, judged by the partition `columns`. The bits for the files
/// come first, followed by the bits for the folders.
pub(super) fn may_match(listed: &ListedFiles, columns: &[Field], filter: &dyn PartitionFilter) -> FileMatches {
    let listing = &listed.listing;
    let files = directories(listing, 0..listing.object_count()).map(|files| (listing.path_in_source(files.start), files.len()));
    let (paths, counts): (Vec<_>, Vec<_>) = files.chain(listed.facts.folders.iter().map(|path| (path.as_str(), 1))).unzip();
    // The filter is evaluated on one row for each `folder_time` that a folder's files may have.
    let time = columns.last().and_then(TimeLevels::of);
    let mut rows = Vec::new();
    let mut times = Vec::new();
    let mut is_time_unknown = Vec::new();
    for (at, path) in paths.iter().enumerate() {
        let possible = time.map_or(Some(vec![None]), |time| time.possible_values(&[listed.target.table.root(), path].concat()));
        let is_unknown = possible.is_none();
        times.extend(possible.unwrap_or(vec![None]));
        is_time_unknown.resize(times.len(), is_unknown);
        rows.resize(times.len(), at as u32);
    }
    let rows = UInt32Array::from(rows);
    let typed = |field: &Field| {
        if TimeLevels::of(field).is_some() {
            let values: ArrayRef = Arc::new(TimestampMicrosecondArray::from(times.clone()));
            return Some((field.clone(), (values, BooleanBuffer::from(&is_time_unknown[..]))));
        }
        let (values, unknown) = values_of(&paths, field)?;
        let unknown = rows.values().iter().map(|&at| unknown.value(at as usize)).collect();
        Some((field.clone(), (take(&values, &rows, None).ok()?, unknown)))
    };
    let (fields, (values, unknown)): (Vec<_>, (Vec<_>, Vec<_>)) = columns.iter().filter_map(typed).unzip();
    let Ok(values) = RecordBatch::try_new(Arc::new(Schema::new(fields)), values) else {
        return FileMatches { files: BooleanBuffer::new_set(counts.iter().sum()), depends_on_time: false };
    };
    let matches = filter.may_match(&values, &unknown);
    let mut may_match = vec![false; paths.len()];
    matches.files.set_indices().for_each(|row| may_match[rows.value(row) as usize] = true);
    let files = counts.iter().zip(may_match).flat_map(|(&count, may_match)| std::iter::repeat_n(may_match, count));
    FileMatches { files: files.collect(), ..matches }
}

/// Splits a range of a listing's files into consecutive ranges whose files share a directory, and therefore their partition
/// values.
pub(crate) fn directories(listing: &Listing, files: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let directory = |object: &ListedObject| object.key().rfind('/').unwrap_or(0);
    let runs = listing.listed()[files.clone()].chunk_by(move |a, b| a.key()[..directory(a)] == b.key()[..directory(b)]);
    runs.scan(files.start, |start, run| Some(std::mem::replace(start, *start + run.len())..*start))
}

/// Returns the text of the partition key `name` in the path of a file or folder. The outer `None` means that the path lacks the
/// key, in which case the files themselves may have the column.
#[expect(clippy::option_option, reason = "the inner `None` is NULL")]
pub(crate) fn text_of(path: &str, name: &str) -> Option<Option<String>> {
    hive_directories(path).filter(|(other, _)| other.to_lowercase() == name.to_lowercase()).last().map(|(_, text)| text)
}

/// Returns a partition column's value for each path, and a mask of the paths whose value is unknown until their files are opened.
pub(crate) fn values_of(paths: &[&str], column: &Field) -> Option<(ArrayRef, BooleanBuffer)> {
    let texts: Vec<_> = paths.iter().map(|path| text_of(path, column.name())).collect();
    let array: ArrayRef = Arc::new(texts.iter().map(|text| text.as_ref()?.as_deref()).collect::<StringArray>());
    let values = cast(&array, column.data_type()).ok()?;
    // A value that cannot be cast to the column's type counts as unknown, so that the scan fails when it plans that file.
    let is_unknown = |at: usize| texts[at].as_ref().is_none_or(|text| text.is_some() && values.is_null(at));
    let unknown = BooleanBuffer::collect_bool(texts.len(), is_unknown);
    Some((values, unknown))
}

/// Checks a file's partition values against the column types that were inferred from a sample of paths. Fails if the cast could
/// make distinct values equal, such as `007` and `7` in an integer column. A value that cannot be cast at all is accepted here,
/// and fails only the scans that use its column.
pub(super) fn check_fit(sampled: &HiveColumns, inferred: &[Field], file: &DataFile, head: Option<&FileHead>) -> Result<()> {
    let path = file.object.path_in_source();
    let mut with_it = sampled.clone();
    with_it.add(path);
    let with_it = with_it.fields();
    let is_of_path = |column: &Field| head.is_some_and(|head| position(head.schema.fields(), column.name()).is_none());
    for column in inferred.iter().filter(|column| !column.data_type().is_string() && is_of_path(column)) {
        let text = ScalarValue::Utf8(text_of(path, column.name()).flatten());
        let is_retyped = named(&with_it, column.name())
            .any(|other| other.data_type() != column.data_type() || other.metadata() != column.metadata());
        if is_retyped && partition_value(column, &text).is_ok() {
            return Err(Error::invalid(format!("{}: {}", file.object.url(), misfit(column, &text).message)));
        }
    }
    Ok(())
}

/// Returns the partition columns that are usable for pruning, given the schemas of the opened `files`. A key has the type of the
/// files' column of the same name, if they have one.
pub(super) fn as_in_files(columns: &[Field], files: &[OpenedFile], are_declared: bool) -> Vec<Field> {
    let as_in_files = |column: &Field| {
        let in_file =
            |(_, head): &OpenedFile| Some(head.schema.field(position(head.schema.fields(), column.name())?).data_type().clone());
        match &files.iter().filter_map(in_file).find(|data_type| !data_type.is_null()) {
            None => Some(column.clone()),
            Some(_) if TimeLevels::of(column).is_some() => None,
            Some(text) if text.is_string() => {
                Some(if are_declared { column.clone() } else { column.clone().with_data_type(DataType::Utf8) })
            }
            Some(number) if number.is_integer() => {
                column.data_type().is_integer().then(|| Field::new(column.name(), column.data_type().clone(), true))
            }
            Some(other) => (*other == DataType::Date32 && other == column.data_type()).then(|| column.clone()),
        }
    };
    columns.iter().filter_map(as_in_files).collect()
}
