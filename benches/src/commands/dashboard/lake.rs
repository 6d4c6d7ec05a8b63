//! The data files of the dashboard benchmark. They are generated once, and kept for later runs. Each run links them into its
//! own directory, which serves as its object store.
//!
//! ```text
//!  DATA/events-1-ROWS/  000000000000-000000500000.parquet …   each file is named after its range of row ids
//!                       .tmpXXXXXX/                           the store of a run: events/ and tenants.parquet
//! ```

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use arrow::array::RecordBatch;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use tempfile::{NamedTempFile, TempDir};

use super::rows::{self, EventGenerator, START_US};
use crate::data::write_parquet;

pub(super) type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Error>;

/// Version of the data generator, which is part of the directory's name. Increment it when the generated rows change, so
/// that no run uses outdated files.
const GENERATION: u32 = 1;
/// Microseconds that the initial rows span. With 26 hours, both ends of a one-day window fall within the table.
const HISTORY_US: u64 = 26 * 3_600_000_000;
/// Approximate number of rows in each initial file. There are always at least two initial files.
const FILE_ROWS: u64 = 500_000;
/// The table's initial row count is divided by this number to get the rows of each appended file. That is about four minutes of
/// events.
const APPENDED_PART: u64 = 400;
const ROW_GROUP_ROWS: u64 = 128 << 10;
pub(super) const TENANTS_FILE: &str = "tenants.parquet";

pub(super) struct Lake {
    generated: PathBuf,
    store: TempDir,
    history_rows: u64,
    /// The current files of the table `events` in order, each given by the range of its row ids.
    files: Vec<Range<u64>>,
}

impl Lake {
    /// Creates a store whose table has `rows` rows. Generates the files that are missing from `data`, including `appends`
    /// extra files that are not in the store until they are appended.
    pub(super) fn create(data: &Path, rows: u64, appends: u64) -> Result<Self> {
        let generated = std::path::absolute(data)?.join(format!("events-{GENERATION}-{rows}"));
        std::fs::create_dir_all(&generated).map_err(|error| format!("--data {}: {error}", data.display()))?;
        let count = (rows / FILE_ROWS).max(2);
        let files = (0..count).map(|at| rows * at / count..rows * (at + 1) / count).collect();
        let lake = Self { store: TempDir::new_in(&generated)?, generated, history_rows: rows, files };
        let step = lake.appended_rows();
        let appended = (0..appends).map(|at| rows + at * step..rows + (at + 1) * step);
        let mut missing: Vec<Range<u64>> = lake.files.iter().cloned().chain(appended).collect();
        missing.retain(|ids| !lake.generated.join(file_name(ids)).exists());
        if !missing.is_empty() {
            lake.generate(&missing)?;
        }
        write(&lake.directory().join(TENANTS_FILE), std::iter::once(rows::tenants()))?;
        std::fs::create_dir(lake.directory().join("events"))?;
        lake.files.iter().try_for_each(|ids| lake.link(ids).map(drop))?;
        Ok(lake)
    }

    /// Returns the directory that serves as this run's object store.
    pub(super) fn directory(&self) -> &Path {
        self.store.path()
    }

    /// Returns the paths of the current files of `events`, relative to the store.
    pub(super) fn keys(&self) -> impl Iterator<Item = String> {
        self.files.iter().map(key)
    }

    /// Returns the arrival time of the newest row, in microseconds since the Unix epoch.
    pub(super) fn now_us(&self) -> i64 {
        START_US + self.end() as i64 * self.step_us()
    }

    pub(super) fn appended_rows(&self) -> u64 {
        self.history_rows / APPENDED_PART
    }

    /// Adds the next file, and returns its path.
    pub(super) fn append(&mut self) -> Result<PathBuf> {
        let ids = self.end()..self.end() + self.appended_rows();
        let path = self.link(&ids)?;
        self.files.push(ids);
        Ok(path)
    }

    /// Replaces the appended files and the last initial file with a single file that has the same rows.
    pub(super) fn compact(&mut self) -> Result<()> {
        let merged = self.files.split_off(self.files.partition_point(|ids| ids.end < self.history_rows));
        let ids = merged[0].start..merged[merged.len() - 1].end;
        let path = self.generated.join(file_name(&ids));
        if !path.exists() {
            let mut readers = Vec::new();
            for ids in &merged {
                let file = File::open(self.generated.join(file_name(ids)))?;
                readers.push(ParquetRecordBatchReaderBuilder::try_new(file)?.with_batch_size(ROW_GROUP_ROWS as usize).build()?);
            }
            write(&path, readers.into_iter().flatten())?;
        }
        for ids in &merged {
            std::fs::remove_file(self.directory().join(key(ids)))?;
        }
        self.link(&ids)?;
        self.files.push(ids);
        Ok(())
    }

    /// Appends a file, and gives all files new names, as a job does that rewrites the table. [`Self::keys`] no longer applies.
    pub(super) fn rewrite(&mut self) -> Result<()> {
        self.append()?;
        std::fs::remove_dir_all(self.directory().join("events"))?;
        self.copy_to("events")
    }

    pub(super) fn copy_to(&self, table: &str) -> Result<()> {
        let directory = self.directory().join(table);
        std::fs::create_dir(&directory)?;
        for name in self.files.iter().map(file_name) {
            std::fs::hard_link(self.generated.join(&name), directory.join(format!("{}-{name}", self.files.len())))?;
        }
        Ok(())
    }

    fn end(&self) -> u64 {
        self.files.last().map_or(0, |ids| ids.end)
    }

    fn step_us(&self) -> i64 {
        (HISTORY_US / self.history_rows).max(1) as i64
    }

    fn link(&self, ids: &Range<u64>) -> Result<PathBuf> {
        let path = self.directory().join(key(ids));
        std::fs::hard_link(self.generated.join(file_name(ids)), &path)?;
        Ok(path)
    }

    /// Generates the files with the given ranges of row ids, using all cores.
    fn generate(&self, files: &[Range<u64>]) -> Result<()> {
        eprintln!("generating {} files in {}", files.len(), self.generated.display());
        let generator = EventGenerator::new(self.history_rows, self.step_us())?;
        let next = AtomicUsize::new(0);
        let work = || -> Result<()> {
            while let Some(ids) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                let is_appended = ids.start >= self.history_rows;
                let batch = |start: u64| generator.batch(start..ids.end.min(start + ROW_GROUP_ROWS), is_appended);
                write(&self.generated.join(file_name(ids)), ids.clone().step_by(ROW_GROUP_ROWS as usize).map(batch))?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| Error::from("the generator panicked"))?)
        })
    }
}

fn file_name(ids: &Range<u64>) -> String {
    format!("{:012}-{:012}.parquet", ids.start, ids.end)
}

fn key(ids: &Range<u64>) -> String {
    format!("events/{}", file_name(ids))
}

/// Writes a Parquet file under a temporary name and then renames it, so that an interrupted run leaves no partial file.
fn write(path: &Path, batches: impl Iterator<Item = arrow::error::Result<RecordBatch>>) -> Result<()> {
    let file = NamedTempFile::new_in(path.parent().ok_or("a file without a directory")?)?;
    write_parquet(file, ROW_GROUP_ROWS as usize, batches)?.persist(path)?;
    Ok(())
}
