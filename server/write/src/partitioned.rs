//! Writes a partitioned table, with one object in each `key=value` directory.
//!
//! The input is sorted by the partition columns, so the rows of each partition are contiguous. Only a few partitions are
//! written at a time. Each object is committed separately. After a failure or a cancellation, no new object is started, and the
//! committed objects remain.

use std::fmt::Write as _;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::partition;
use arrow::datatypes::{DataType, Field, Schema};
use arrow::error::ArrowError;
use arrow::util::display::array_value_to_string;
use flightcache_datafusion::schema::PADDED_KEY;
use flightcache_object::{hive_directories, hive_directory};
use flightcache_proto::write::{PutMode, Written};
use flightcache_proto::{Error, Result};
use flightcache_table::column_position;
use futures::channel::mpsc;
use futures::future::{BoxFuture, join};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use crate::exact::cast_exactly;
use crate::fill::Change;
use crate::layout::WriteLayout;
use crate::to_store::{Target, appended_name, check_options, if_appended_exists};
use crate::{Batches, Destination, PutCall, TableWriter, UNWRITTEN, about, as_directory, unwritten};

const PARTITIONS_AT_A_TIME: usize = 8;

/// During a partitioned write, the cluster is notified of the committed objects whenever this many have accumulated.
const MAX_UNPUBLISHED: usize = 256;
/// During a partitioned write, the cluster is notified of the committed objects whenever their temporary local copies reach
/// this many bytes.
const MAX_UNPUBLISHED_BYTES: u64 = 16 << 20;

/// A callback that notifies the cluster of objects that may have changed.
type Publish<'a> = dyn Fn(Vec<Change>) -> BoxFuture<'a, ()> + Sync + 'a;

struct Partition {
    /// The partition's `key=value` directories, ending in `/`.
    path: String,
    batches: Batches,
}

/// The objects that a write has committed, but has not yet announced to the cluster's caches.
struct Unpublished<'a, 'b> {
    /// The changes that have yet to be announced. The lock is never held across an await.
    changes: Mutex<Vec<Change>>,
    publish: &'a Publish<'b>,
}

impl Unpublished<'_, '_> {
    async fn add(&self, change: Option<Change>) {
        self.changes.lock().extend(change);
        let spooled_bytes = |changes: &[Change]| changes.iter().map(Change::spooled_bytes).sum::<u64>();
        self.publish_if(|changes| changes.len() >= MAX_UNPUBLISHED || spooled_bytes(changes) >= MAX_UNPUBLISHED_BYTES).await;
    }

    async fn publish_if(&self, is_due: impl FnOnce(&[Change]) -> bool) {
        let due = {
            let mut changes = self.changes.lock();
            is_due(&changes).then(|| std::mem::take(&mut *changes))
        };
        if let Some(changes) = due {
            (self.publish)(changes).await;
        }
    }
}

#[derive(Default)]
struct Progress {
    objects: u64,
    rows: u64,
    bytes: u64,
    failure: Option<Error>,
}

impl Progress {
    fn add(&mut self, result: Result<Written>) {
        match result {
            Ok(written) => {
                self.objects += 1;
                self.rows += written.rows;
                self.bytes += written.bytes;
            }
            Err(error) => _ = self.failure.get_or_insert(error),
        }
    }
}

impl TableWriter {
    /// Writes batches that are sorted by the columns `keys`.
    pub(crate) async fn write_partitioned(
        &self,
        call: &PutCall,
        keys: &[String],
        batches: Batches,
        publish: &Publish<'_>,
    ) -> Result<Written> {
        let url = &call.request.url;
        let Destination::Store(directory) = self.targets.destination(url, &call.caller)? else {
            return Err(Error::invalid(format!("{url}: a dataset has no partitions; write them to a prefix in a store")));
        };
        let directory = as_directory(&directory);
        let mut keys =
            keys.iter().map(|key| key_column(&call.schema, key)).collect::<Result<Vec<_>>>().map_err(|e| about(url, &e))?;
        let _admitted = call.unless_cancelled(self.budget.admit(url)).await?;
        let layout = Arc::new(
            call.unless_cancelled(Box::pin(self.partitioned_layout(&directory, call, &mut keys))).await.map_err(unwritten)?,
        );

        let name = appended_name(call.request.token.as_deref());
        let (sender, mut partitions) = mpsc::channel(0);
        let unpublished = Unpublished { changes: Mutex::default(), publish };
        let write = async {
            let mut progress = Progress::default();
            let mut in_flight = FuturesUnordered::new();
            while progress.failure.is_none() {
                tokio::select! {
                    Some(written) = in_flight.next() => progress.add(written),
                    next = partitions.next(), if in_flight.len() < PARTITIONS_AT_A_TIME => {
                        let Some(Partition { path, batches }) = next else { break };
                        let url = format!("{directory}{path}{name}");
                        in_flight.push(self.write_partition(url, call, Arc::clone(&layout), batches, &unpublished).boxed());
                    }
                }
            }
            drop(partitions);
            while let Some(written) = in_flight.next().await {
                progress.add(written);
            }
            unpublished.publish_if(|changes| !changes.is_empty()).await;
            progress
        };
        let (input, Progress { objects, rows, bytes, failure }) =
            join(call.unless_cancelled(split(batches, &keys, sender)), write).await;
        match input.err().or(failure) {
            None => Ok(Written { url: directory, rows, bytes, ..Written::default() }),
            Some(error) if objects == 0 => Err(error),
            Some(error) => {
                let cause = error.message.trim_end_matches(UNWRITTEN);
                Err(Error::new(
                    error.kind,
                    format!("{cause}; other partitions were written and stay visible: {objects} objects named {name}"),
                ))
            }
        }
    }

    async fn write_partition(
        &self,
        url: String,
        call: &PutCall,
        layout: Arc<WriteLayout>,
        batches: Batches,
        unpublished: &Unpublished<'_, '_>,
    ) -> Result<Written> {
        let object = self.targets.object(&url)?;
        let target = Target { if_exists: if_appended_exists(&object, &call.request), object, layout, new_table: None };
        let mut change = None;
        let written = self.write_object(&url, call, &target, batches, &mut change).await;
        unpublished.add(change).await;
        written
    }

    /// Runs all checks that need no rows, and returns the layout of the files. Updates `keys` to the spelling and the types of
    /// the table's partition columns.
    async fn partitioned_layout(&self, directory: &str, call: &PutCall, keys: &mut [Key]) -> Result<WriteLayout> {
        let refused = |cause: &str| Error::invalid(format!("{directory}: {cause}"));
        check_options(directory, &call.request)?;
        self.targets.check_outside_tables(directory).await?;
        self.targets.check_not_hidden(directory).await?;
        let mut layout = WriteLayout::new(&call.schema).map_err(|error| about(directory, &error))?;
        layout.columns.retain(|column| keys.iter().all(|key| column.input != Some(key.input)));
        let object = self.targets.object(&format!("{directory}part-0.parquet"))?;
        let stated: Vec<_> = hive_directories(object.path_in_source()).collect();
        let names: Vec<String> =
            stated.iter().map(|(name, _)| name).chain(keys.iter().map(|key| &key.name)).map(|name| name.to_lowercase()).collect();
        if layout.columns.is_empty()
            || keys.iter().any(|key| names.iter().filter(|name| **name == key.name.to_lowercase()).count() > 1)
        {
            return Err(refused("name each partition column once, and leave a column for the files"));
        }
        let layout = layout.in_partition(&stated).map_err(|error| about(directory, &error))?;
        let mut table = match call.request.mode {
            PutMode::Append => self.targets.current_table(directory).await?,
            _ if self.targets.has_data(directory).await? => {
                return Err(refused("it already exists, and a prefix cannot be replaced; use mode append, or delete it first"));
            }
            _ => None,
        };
        if table.is_none() {
            table = self.targets.other_partitions(directory, object.source().root(), &call.caller).await?;
        }
        let Some(table) = table else { return Ok(layout) };
        if !table.partitions.iter().map(|name| name.to_lowercase()).eq(names) {
            return Err(refused(&format!("the table is partitioned by ({})", table.partitions.join(", "))));
        }
        for (key, name) in keys.iter_mut().zip(&table.partitions[stated.len()..]) {
            key.name.clone_from(name);
            let field = table.schema.field_with_name(name).ok();
            let data_type = field.map(|field| values_of(field.data_type()));
            key.is_padded = field.is_some_and(|field| is_padded(field) || key.is_padded && field.data_type().is_string());
            key.table_type = data_type.filter(|data_type| !data_type.is_string() && !data_type.is_null()).cloned();
        }
        layout.appended_to(&table).map_err(|error| about(directory, &error))
    }
}

/// A partition column.
struct Key {
    /// The column's index in the batches.
    input: usize,
    name: String,
    /// The type of this partition column in the existing table, if any. New values must convert to it losslessly, so that the
    /// column's type does not change.
    table_type: Option<DataType>,
    /// Whether the values are integers whose folders have two digits, as in `month=05`.
    is_padded: bool,
}

fn is_padded(field: &Field) -> bool {
    field.metadata().contains_key(PADDED_KEY) && *field.data_type() == DataType::Int64
}

fn values_of(data_type: &DataType) -> &DataType {
    if let DataType::Dictionary(_, values) = data_type { values } else { data_type }
}

fn key_column(schema: &Schema, name: &str) -> Result<Key> {
    let input =
        column_position(schema.fields(), name).ok_or_else(|| Error::invalid(format!("no column {name:?} to partition by")))?;
    let field = schema.field(input);
    let values = values_of(field.data_type());
    let is_time = matches!(values, DataType::Date32 | DataType::Timestamp(..));
    if values.is_string()
        || values.is_integer()
        || values.is_decimal()
        || is_time
        || matches!(values, DataType::Boolean | DataType::Null)
    {
        return Ok(Key { input, name: field.name().clone(), table_type: None, is_padded: is_padded(field) });
    }
    Err(Error::invalid(format!(
        "column {name:?} is {values}, which no directory can name; cast it to text, an integer or a date"
    )))
}

/// Sends each run of rows with equal keys as a partition, with the path of its directory. Ends early if the writes have stopped.
async fn split(mut batches: Batches, keys: &[Key], mut partitions: mpsc::Sender<Partition>) -> Result<()> {
    let failed = |error: ArrowError| Error::invalid(format!("a partition value cannot be written: {error}"));
    let mut current: Option<(String, mpsc::Sender<Option<RecordBatch>>)> = None;
    while let Some(batch) = batches.try_next().await? {
        let column = |key: &Key| match (batch.column(key.input), &key.table_type) {
            (column, Some(data_type)) if column.logical_null_count() < column.len() => cast_exactly(column, data_type),
            (column, _) => Ok(Arc::clone(column)),
        };
        let columns = keys.iter().map(column).collect::<Result<Vec<ArrayRef>, _>>().map_err(failed)?;
        for run in partition(&columns).map_err(failed)?.ranges() {
            let mut path = String::new();
            for (column, Key { name, is_padded, .. }) in columns.iter().zip(keys) {
                let first = column.slice(run.start, 1);
                let value =
                    (first.logical_null_count() == 0).then(|| array_value_to_string(&first, 0)).transpose().map_err(failed)?;
                let value = value.map(|text| if *is_padded { format!("{text:0>2}") } else { text });
                _ = write!(path, "{}/", hive_directory(name, value.as_deref()));
            }
            if let Some((_, mut rows)) = current.take_if(|(open, _)| *open != path) {
                _ = rows.send(None).await;
            }
            if current.is_none() {
                let (rows, received) = mpsc::channel(1);
                if partitions.send(Partition { path: path.clone(), batches: until_end(received) }).await.is_err() {
                    return Ok(());
                }
                current = Some((path, rows));
            }
            if let Some((_, rows)) = &mut current
                && rows.send(Some(batch.slice(run.start, run.len()))).await.is_err()
            {
                return Ok(());
            }
        }
    }
    if let Some((_, mut rows)) = current {
        _ = rows.send(None).await;
    }
    Ok(())
}

/// Returns the batches that are received before a `None`. If the channel closes without a `None`, the stream fails, so that an
/// incomplete partition is not committed.
fn until_end(received: mpsc::Receiver<Option<RecordBatch>>) -> Batches {
    let next = |mut received: mpsc::Receiver<_>| async move {
        let item: Option<RecordBatch> =
            received.next().await.ok_or_else(|| Error::internal("the stream of a partition's rows ended unexpectedly"))?;
        Ok(item.map(|batch| (batch, received)))
    };
    futures::stream::try_unfold(received, next).boxed()
}
