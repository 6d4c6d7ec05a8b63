//! The tables that are served: Parquet files for Flightcache, and the same rows as Arrow IPC for the other servers.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Date32Array, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray,
    TimestampMicrosecondArray,
};
use arrow::compute::BatchCoalescer;
use arrow::ipc::writer::FileWriter;
use bytesize::ByteSize;
use flightcache::Client;
use flightcache_server::settings::SourceSettings;
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use url::Url;

use crate::data::write_parquet;
use crate::harness::place::Reuse;

/// Number of rows in a row group. One row group is generated at a time.
const GROUP_ROWS: usize = 131_072;
/// The default size of a generated table as Arrow, in bytes.
const BYTES: usize = 256 << 20;
/// The server's cache capacity, which is large enough for all tables.
pub(super) const CAPACITY: ByteSize = ByteSize::gib(8);

/// A kind of generated table, defined by its column types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Kind {
    /// 16 columns that alternate between integers and floats.
    Numeric,
    /// 16 columns that no encoding shrinks: one of 32-bit integers, the others of floats.
    Incompressible,
    /// 4 columns of strings.
    String,
    /// Columns of numbers, strings, times and booleans, with some null values.
    Mixed,
}

/// A Parquet file in a directory of its own.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) name: &'static str,
    pub(super) directory: PathBuf,
}

/// Arrow IPC copies of a table as Flightcache returns it, for the other servers to serve. Dropping this value deletes the
/// files.
#[derive(Debug)]
pub(super) struct ServedTable {
    pub(super) rows: u64,
    /// Size in bytes of the last file in `files`.
    pub(super) bytes: u64,
    /// The path of each Arrow IPC file, paired with its number of rows per batch.
    pub(super) files: Vec<(usize, PathBuf)>,
    directory: tempfile::TempDir,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Numeric => "numeric",
            Self::Incompressible => "incompressible",
            Self::String => "string",
            Self::Mixed => "mixed",
        }
    }

    /// Returns the approximate size of one row as Arrow, in bytes.
    fn row_bytes(self) -> usize {
        match self {
            Self::Numeric => 128,
            Self::Incompressible => 124,
            Self::String => 144,
            Self::Mixed => 104,
        }
    }
}

/// Returns the settings of a server that has `directory` as its source, and listens on free ports.
pub(super) fn settings(directory: &Path) -> Result<Settings, String> {
    let url = Url::from_directory_path(directory).map_err(|()| format!("{}: not a directory", directory.display()))?;
    let sources = vec![SourceSettings { url: url.into(), ..SourceSettings::default() }];
    let any = ([127, 0, 0, 1], 0).into();
    Ok(Settings { listen: any, admin: any, capacity: CAPACITY, sources, ..Reuse::Off.settings() })
}

impl Table {
    fn at(place: &Path, name: &'static str) -> std::io::Result<Self> {
        let directory = place.join(name);
        std::fs::create_dir(&directory)?;
        Ok(Self { name, directory })
    }

    /// Writes a table of `kind` into a directory under `place`. Without `rows`, the table has about [`BYTES`] as Arrow.
    pub(super) fn generated(place: &Path, kind: Kind, rows: Option<usize>) -> Result<Self, Box<dyn std::error::Error>> {
        let table = Self::at(place, kind.name())?;
        let rows = rows.unwrap_or(BYTES / kind.row_bytes()).max(1);
        write(&table.file(), rows, |random, start, rows| columns(kind, random, start, rows))?;
        Ok(table)
    }

    /// Writes a table of 1 KiB, which has 16 rows of 8 integers.
    pub(super) fn small(place: &Path) -> Result<Self, Box<dyn std::error::Error>> {
        let table = Self::at(place, "small")?;
        write(&table.file(), 16, |random, _, rows| (0..8).map(|at| (format!("c{at}"), integers(random, rows))).collect())?;
        Ok(table)
    }

    fn file(&self) -> PathBuf {
        self.directory.join("table.parquet")
    }

    /// Returns the URL by which a Flightcache server reads the table.
    pub(super) fn url(&self) -> Result<String, String> {
        let file = self.file();
        Url::from_file_path(&file).map(String::from).map_err(|()| format!("{}: not a file", file.display()))
    }

    /// Reads the table through a Flightcache server, and writes one Arrow IPC file for each batch size in `batch_rows`. This
    /// ensures that every server sends the same types.
    pub(super) async fn as_served(&self, batch_rows: &[usize]) -> Result<ServedTable, Box<dyn std::error::Error>> {
        let server = Server::start(&settings(&self.directory)?).await?;
        let client = Client::connect(&format!("grpc://{}", server.flight_addr())).await?;
        let directory = tempfile::tempdir_in(&self.directory)?;
        let mut served = ServedTable { rows: 0, bytes: 0, files: Vec::new(), directory };
        for &batch_rows in batch_rows {
            let path = served.directory.path().join(format!("{batch_rows}.arrow"));
            let mut batches = client.scan(self.url()?).in_one_request().send().await?;
            let mut writer = FileWriter::try_new_buffered(File::create(&path)?, &batches.schema())?;
            let mut coalescer = BatchCoalescer::new(batches.schema(), batch_rows.max(1));
            served.rows = 0;
            while let Some(batch) = batches.try_next().await? {
                served.rows += batch.num_rows() as u64;
                coalescer.push_batch(batch)?;
                while let Some(batch) = coalescer.next_completed_batch() {
                    writer.write(&batch)?;
                }
            }
            coalescer.finish_buffered_batch()?;
            while let Some(batch) = coalescer.next_completed_batch() {
                writer.write(&batch)?;
            }
            writer.finish()?;
            served.bytes = std::fs::metadata(&path)?.len();
            served.files.push((batch_rows, path));
        }
        drop(client);
        server.shutdown().await;
        Ok(served)
    }
}

type Columns = Vec<(String, ArrayRef)>;

/// Writes a Parquet file of `rows` rows that `columns` generates. The output is deterministic.
fn write(
    path: &Path,
    rows: usize,
    columns: impl Fn(&mut StdRng, usize, usize) -> Columns,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut random = StdRng::seed_from_u64(7);
    let batch = |start: usize| RecordBatch::try_from_iter(columns(&mut random, start, GROUP_ROWS.min(rows - start)));
    write_parquet(File::create(path)?, GROUP_ROWS, (0..rows).step_by(GROUP_ROWS).map(batch))?;
    Ok(())
}

/// Generates `rows` rows of a table, starting at row `start`. The first column can always be summed as integers, for the
/// checksum.
fn columns(kind: Kind, random: &mut StdRng, start: usize, rows: usize) -> Columns {
    match kind {
        Kind::Numeric => {
            let column =
                |at: usize| (format!("c{at}"), if at.is_multiple_of(2) { integers(random, rows) } else { floats(random, rows) });
            (0..16).map(column).collect()
        }
        Kind::Incompressible => {
            let first: ArrayRef = Arc::new((0..rows).map(|_| random.random::<i32>()).collect::<Int32Array>());
            let others = (1..16).map(|at| (format!("c{at}"), floats(random, rows)));
            std::iter::once(("c0".to_owned(), first)).chain(others).collect()
        }
        Kind::String => {
            let digits: StringArray = (0..rows).map(|_| Some(format!("{:012}", random.random_range(0..1_u64 << 32)))).collect();
            vec![
                ("digits".into(), Arc::new(digits)),
                ("name".into(), strings(random, rows, 8..=24)),
                ("text".into(), strings(random, rows, 16..=64)),
                ("note".into(), strings(random, rows, 0..=120)),
            ]
        }
        Kind::Mixed => {
            let ids: Int64Array = (start as i64..(start + rows) as i64).collect();
            let counts: Int64Array =
                (0..rows).map(|_| random.random_bool(0.9).then(|| random.random_range(0..1_000_000))).collect();
            let codes: StringArray = (0..rows).map(|_| Some(format!("code-{:03}", random.random_range(0..100)))).collect();
            vec![
                ("id".into(), Arc::new(ids)),
                ("price".into(), floats(random, rows)),
                ("share".into(), floats(random, rows)),
                ("count".into(), Arc::new(counts)),
                ("size".into(), Arc::new((0..rows).map(|_| Some(random.random_range(0..1_000))).collect::<Int32Array>())),
                ("is_open".into(), Arc::new((0..rows).map(|_| Some(random.random_bool(0.5))).collect::<BooleanArray>())),
                ("day".into(), Arc::new((0..rows).map(|_| Some(random.random_range(0..20_000))).collect::<Date32Array>())),
                (
                    "at".into(),
                    Arc::new((0..rows).map(|row| Some(((start + row) * 1_000) as i64)).collect::<TimestampMicrosecondArray>()),
                ),
                ("code".into(), Arc::new(codes)),
                ("text".into(), strings(random, rows, 16..=64)),
            ]
        }
    }
}

/// Generates random integers that are small enough for their sum not to overflow.
fn integers(random: &mut StdRng, rows: usize) -> ArrayRef {
    Arc::new((0..rows).map(|_| random.random_range(0..1_i64 << 32)).collect::<Int64Array>())
}

fn floats(random: &mut StdRng, rows: usize) -> ArrayRef {
    Arc::new((0..rows).map(|_| Some(random.random::<f64>())).collect::<Float64Array>())
}

fn strings(random: &mut StdRng, rows: usize, lengths: std::ops::RangeInclusive<usize>) -> ArrayRef {
    let letters: String = (0..1 << 16).map(|_| char::from(random.random_range(b' '..=b'~'))).collect();
    let string = |_| {
        let length = random.random_range(lengths.clone());
        let at = random.random_range(0..letters.len() - length);
        Some(&letters[at..at + length])
    };
    Arc::new((0..rows).map(string).collect::<StringArray>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_tables_are_as_large_as_they_say() {
        for kind in [Kind::Numeric, Kind::Incompressible, Kind::String, Kind::Mixed] {
            let rows = 10_000;
            let batch = RecordBatch::try_from_iter(columns(kind, &mut StdRng::seed_from_u64(7), 0, rows)).unwrap();
            let again = RecordBatch::try_from_iter(columns(kind, &mut StdRng::seed_from_u64(7), 0, rows)).unwrap();
            assert_eq!(batch, again);
            let bytes: usize = batch.columns().iter().map(|column| column.to_data().get_slice_memory_size().unwrap()).sum();
            let expected = kind.row_bytes() * rows;
            assert!(bytes.abs_diff(expected) < expected / 20, "{kind:?}: {bytes}, not {expected}");
        }
    }

    #[tokio::test]
    async fn a_table_is_written_as_it_is_served() {
        let directory = tempfile::tempdir().unwrap();
        let served = Table::small(directory.path()).unwrap().as_served(&[5, 16]).await.unwrap();
        assert_eq!(served.rows, 16);
        let batches = |path: &Path| -> Vec<RecordBatch> {
            arrow::ipc::reader::FileReader::try_new(File::open(path).unwrap(), None).unwrap().map(Result::unwrap).collect()
        };
        let (small, whole) = (batches(&served.files[0].1), batches(&served.files[1].1));
        assert_eq!(small.iter().map(RecordBatch::num_rows).collect::<Vec<_>>(), [5, 5, 5, 1]);
        assert_eq!(arrow::compute::concat_batches(&small[0].schema(), &small).unwrap(), whole[0]);
    }
}
