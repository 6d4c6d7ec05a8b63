//! Prunes data files by the catalog's statistics, which are loaded only for the columns that a filter uses.
//!
//! A file's statistics never change. So after a commit, only those of the new files are read.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::compute::interleave;
use arrow::datatypes::{DataType, Field};
use datafusion::common::ScalarValue;
use flightcache_proto::{Error, Result};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::files::{File, Files, FolderValue};
use super::lake::Cells;
use super::state::{LakeState, StateKey};
use super::{FoundTable, values};
use crate::formats::versioned::{Cached, Containers, MetadataReader, Nulls, Pruner, RangeColumn, ValueRange, above_prefix};
use crate::schema::field_id;

/// The length in bytes from which a text's upper bound may have been cut. Writers cut at 256 bytes, or at a character before.
const MAYBE_CUT_BYTES: usize = 250;

/// The ranges of one column in the files of one state.
struct ColumnRanges {
    /// The id of the state.
    state: u64,
    /// The ids of its files in ascending order, each with a hash of the file's URL. A restored catalog gives ids to other files.
    files: Vec<(i64, u64)>,
    ranges: RangeColumn,
}

/// The ranges of a filter's columns, by field id.
struct FileRanges {
    count: usize,
    columns: HashMap<i64, Cached<ColumnRanges>>,
}

/// Records which fields a pruner requests.
#[derive(Default)]
struct Probe(RefCell<Vec<(i64, DataType)>>);

fn id_of(path: &[&Field]) -> Option<i64> {
    field_id(path.last()?)?.parse().ok()
}

impl Containers for Probe {
    fn count(&self) -> usize {
        1
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        self.0.borrow_mut().extend(id_of(path).zip(path.last().map(|field| field.data_type().clone())));
        vec![ValueRange::default()]
    }
}

impl Containers for FileRanges {
    fn count(&self) -> usize {
        self.count
    }

    fn ranges(&self, _: &[&Field]) -> Vec<ValueRange> {
        vec![ValueRange::default(); self.count]
    }

    fn column(&self, path: &[&Field]) -> Option<RangeColumn> {
        Some(self.columns.get(&id_of(path)?)?.ranges.clone())
    }
}

fn requested_fields(pruner: Option<&Pruner>) -> Vec<(i64, DataType)> {
    let probe = Probe::default();
    Pruner::kept(pruner, &probe);
    probe.0.into_inner()
}

/// Returns the indexes of the data files that may have matching rows. If statistics cannot be loaded, they prune nothing, so that
/// a cached state still serves new filters while the database is down.
pub(super) async fn kept(pruner: Option<&Pruner>, state: &LakeState, reader: &MetadataReader) -> Vec<usize> {
    let mut ranges = FileRanges { count: state.files.all.len(), columns: HashMap::new() };
    let mut may_load = ranges.count > 0 && !reader.context().meter.snapshot().stale;
    for (id, data_type) in requested_fields(pruner) {
        // Blobs have their bounds in hex. The other types have none, or are stored in a way that changes their values.
        if state.history.lasting_type(id).is_none_or(|kind| matches!(kind, "blob" | "interval" | "timetz" | "int128" | "uint128"))
        {
            continue;
        }
        let what = format!("{} ranges {id} {data_type}", StateKey::of(state.as_of).label(&state.found));
        let is_usable = |known: &ColumnRanges| known.state == state.id();
        let mut column = reader.resident::<ColumnRanges>(reader.location(), &what).filter(|known| is_usable(known));
        if column.is_none() && may_load {
            let load = |reader: MetadataReader, before: Option<Cached<ColumnRanges>>| {
                let wanted = WantedRanges {
                    found: state.found.clone(),
                    state: state.id(),
                    files: Arc::clone(&state.files),
                    id,
                    data_type,
                };
                wanted.load(reader, before.map(|before| before.shared()))
            };
            match reader.cached_if(reader.location(), &what, is_usable, load).await {
                Ok(loaded) => column = Some(loaded),
                Err(error) => {
                    flightcache_base::log!(warn, table = %state.found.table.name, %error, "cannot load the table's statistics");
                    may_load = false;
                }
            }
        }
        ranges.columns.extend(column.map(|column| (id, column)));
    }
    Pruner::kept(pruner, &ranges)
}

struct WantedRanges {
    found: FoundTable,
    state: u64,
    files: Arc<Files>,
    /// The column's id.
    id: i64,
    data_type: DataType,
}

impl WantedRanges {
    async fn load(self, reader: MetadataReader, before: Option<Arc<ColumnRanges>>) -> Result<(ColumnRanges, u64)> {
        let key = |file: &Arc<File>| (file.id, xxh3_64_with_seed(file.url.as_bytes(), file.size));
        let files: Vec<(i64, u64)> = self.files.all.iter().map(key).collect();
        let mut missing = Vec::new();
        // For each file, whether its range is new (0) or known (1), and its index there.
        let mut sources = Vec::with_capacity(files.len());
        for file in &files {
            if let Some(at) = before.as_ref().and_then(|before| before.files.binary_search(file).ok()) {
                sources.push((1, at));
            } else {
                sources.push((0, missing.len()));
                missing.push(file.0);
            }
        }
        let mut rows = Vec::new();
        if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
            let table = self.found.table.id;
            let rest =
                format!("WHERE table_id = {table} AND column_id = {} AND data_file_id BETWEEN {first} AND {last}", self.id);
            let mut reading = self.found.lake.begin(reader.max_bytes()).await?;
            rows = reading
                .select("data_file_id, min_value, max_value, null_count, contains_nan", "file_column_stats", &rest)
                .await?;
            reading.transaction.finish().await;
        }
        let state = self.state;
        let ranges = reader.parse(reader.location(), move || self.combine(&missing, rows, before.as_deref(), &sources)).await?;
        let bytes = 16 * files.len() + ranges.0.iter().map(Array::get_array_memory_size).sum::<usize>();
        Ok((ColumnRanges { state, files, ranges }, bytes as u64))
    }

    fn combine(
        &self,
        missing: &[i64],
        rows: Vec<Cells>,
        before: Option<&ColumnRanges>,
        sources: &[(usize, usize)],
    ) -> Result<RangeColumn> {
        // One more range keeps the arrays from being empty.
        let mut ranges = vec![ValueRange::default(); missing.len() + 1];
        for mut row in rows {
            let id = row.integer()?;
            if let (Ok(at), Some(position)) = (missing.binary_search(&id), self.files.position(id)) {
                ranges[at] = self.range(&self.files.all[position], &mut row)?;
            }
        }
        let failed = || Error::internal("the ranges of a column cannot be combined");
        let new = RangeColumn::new(ranges, &self.data_type).ok_or_else(failed)?;
        let known = before.map_or(&new, |before| &before.ranges);
        let part = |at: usize| -> Result<ArrayRef> { interleave(&[&*new.0[at], &*known.0[at]], sources).map_err(|_| failed()) };
        Ok(RangeColumn([part(0)?, part(1)?, part(2)?]))
    }

    fn range(&self, file: &File, row: &mut Cells) -> Result<ValueRange> {
        let mut stated = Stated {
            least: row.optional_text(),
            greatest: row.optional_text(),
            nulls: row.optional_integer()?,
            has_nan: row.optional_integer()? != Some(0),
        };
        if let Some(FolderValue(text)) =
            self.files.folder_value(file, self.id, matches!(self.data_type, DataType::Utf8 | DataType::Binary))?
        {
            stated = Stated {
                nulls: Some(if text.is_none() { file.rows as i64 } else { 0 }),
                least: text.clone(),
                greatest: text,
                has_nan: true,
            };
        }
        // An added file may have single precision where the table has double, and then its bounds are other numbers.
        stated.has_nan |= file.mapping.is_some() && self.data_type == DataType::Float64;
        let mut range = stated.range(file.rows, &self.data_type);
        // The times of an added file may be rounded up or down to the column's unit, and its bounds are not.
        if file.mapping.is_some() && matches!(self.data_type, DataType::Timestamp(_, None)) {
            let second = ScalarValue::new_interval_dt(0, 1_000);
            range.least = range.least.and_then(|least| least.sub_checked(&second).ok());
            range.greatest = range.greatest.and_then(|greatest| greatest.add_checked(&second).ok());
        }
        Ok(range)
    }
}

/// A row of the catalog's statistics.
struct Stated {
    least: Option<String>,
    greatest: Option<String>,
    nulls: Option<i64>,
    /// Whether floats may lie outside the bounds, as NaN does.
    has_nan: bool,
}

impl Stated {
    fn range(self, rows: u64, data_type: &DataType) -> ValueRange {
        let nulls = match self.nulls {
            Some(0) => Nulls::None,
            Some(nulls) if u64::try_from(nulls) == Ok(rows) && self.least.is_none() => Nulls::All,
            _ => Nulls::Unknown,
        };
        // `DuckDB` 1.5 merges the bounds of a file's row groups wrongly for decimals above 18 digits (its issue 23504).
        if data_type.is_floating() && self.has_nan || matches!(data_type, DataType::Decimal128(19.., _)) {
            return ValueRange { nulls, ..ValueRange::default() };
        }
        let greatest = self.greatest.and_then(|text| if text.len() < MAYBE_CUT_BYTES { Some(text) } else { above_prefix(&text) });
        // Arrow orders the negative zero before the positive one, and a writer's bounds treat them as equal.
        let parse = |text: Option<String>, zero: &str| -> Option<ScalarValue> {
            let text = text?;
            let is_zero = data_type.is_floating() && matches!(text.as_str(), "0" | "-0" | "0.0" | "-0.0");
            values::parse(if is_zero { zero } else { &text }, data_type)
        };
        ValueRange { least: parse(self.least, "-0.0"), greatest: parse(greatest, "0.0"), nulls }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(bounds: Option<&str>, nulls: Option<i64>, has_nan: bool, data_type: &DataType) -> ValueRange {
        Stated { least: bounds.map(str::to_owned), greatest: bounds.map(str::to_owned), nulls, has_nan }.range(5, data_type)
    }

    #[test]
    fn a_range_claims_only_what_the_catalog_proves() {
        assert_eq!(range(None, None, false, &DataType::Utf8), ValueRange::default());
        assert_eq!(range(None, Some(4), false, &DataType::Utf8), ValueRange::default());
        assert_eq!(range(None, Some(5), false, &DataType::Utf8).nulls, Nulls::All);
        assert_eq!(range(Some("1.5"), Some(1), true, &DataType::Float64), ValueRange::default());
        assert_eq!(range(Some("256"), None, false, &DataType::Decimal128(19, 0)), ValueRange::default());
        let zeros = range(Some("0.0"), None, false, &DataType::Float64);
        assert_eq!([zeros.least, zeros.greatest], [Some((-0.0_f64).into()), Some(0.0_f64.into())]);
        let cut = "a".repeat(256);
        assert!(range(Some(&cut), None, false, &DataType::Utf8).greatest > Some(format!("{cut}z").into()));
    }
}
