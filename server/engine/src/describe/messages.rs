//! Describes tables to the query planners of clients, in messages of bounded size.

use std::sync::Arc;

use datafusion::common::Statistics;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::{aggregate, schema};
use flightcache_object::SourceRegistry;
use flightcache_proto::action::{SourcesInfo, TableInfo, TableInfoPart, TablePart};
use flightcache_proto::{Error, Result, predicate, relay};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};

use super::cache::Describer;
use super::files::Description;
use super::open::OpenTable;
use super::statistics::ObjectDescription;

/// Maximum estimated size in bytes of the object list in one message of a table description. The same limit applies separately
/// to the message's statistics. A message thus stays well below 4 MiB, the most that clients accept by default.
const PART_BYTES: usize = 1 << 20;
/// The newest version of predicates, and of aggregations, that the last release supports.
const RELEASED_VERSION: u32 = 4;

/// How much of a table is described.
#[derive(Clone, Debug)]
pub enum Described {
    /// Only the schema, without objects.
    Schema,
    /// All objects or, with a limit, only enough objects to hold that number of rows.
    Objects(Option<u64>),
    /// The objects that may match this serialized `flightcache.v1.Predicate` on the partition columns. Some objects that do not
    /// match may be included too.
    Matching(Vec<u8>),
}

impl Described {
    /// Decides how much of a table to describe to a query planner. `limit` is set if the query needs only that many rows, and
    /// it does not matter which rows.
    pub fn of(part: Option<TablePart>, limit: Option<u64>, open: &OpenTable) -> Self {
        match part {
            Some(TablePart::Open) if open.table().is_versioned() => Self::Schema,
            Some(TablePart::Schema) => Self::Schema,
            Some(TablePart::Scan { predicate: Some(predicate), .. }) => Self::Matching(predicate),
            _ => Self::Objects(limit),
        }
    }

    /// Decides how much of a table to describe, like `of` without a row limit. If a client opens a directory that has too many
    /// objects, only the schema is described.
    pub async fn of_part(part: Option<TablePart>, open: &OpenTable) -> Result<Self> {
        let is_by_schema = part == Some(TablePart::Open) && open.has_sampled_schema().await?;
        Ok(if is_by_schema { Self::Schema } else { Self::of(part, None, open) })
    }
}

pub(crate) type TableParts = BoxStream<'static, Result<TableInfoPart>>;

impl Describer {
    /// Returns the sources that the caller may read, and the versions of predicates and aggregations that the server accepts.
    pub fn sources_info(&self, sources: &SourceRegistry, caller: &Caller) -> SourcesInfo {
        SourcesInfo {
            sources: sources.iter().flat_map(|source| caller.readable_within(source.root())).collect(),
            predicate_version: self.predicate_version(),
            aggregation_version: self.aggregation_version(),
            ..SourcesInfo::default()
        }
    }

    /// Describes a table that is open.
    pub async fn describe(
        self: &Arc<Self>,
        open: &OpenTable,
        what: Described,
        meter: &Arc<ScanMeter>,
    ) -> Result<(TableInfo, TableParts)> {
        if matches!(what, Described::Schema) {
            let (header, schema) = open.schema().await?;
            let statistics = write_statistics(&open.table().definition().to_string(), &schema, &[])?;
            let table = TableInfo { schema: schema::write_with_header(&header, &schema), statistics, ..self.empty_table() };
            return Ok((table, futures::stream::empty().boxed()));
        }
        let started = std::time::Instant::now();
        let described = open.selected_files(&what).await?.describe_with_deletes().await?;
        self.count(&described, started, meter);
        let header = self.header_of(&described);
        let mut parts = Arc::clone(self).messages(described, Arc::clone(meter)).boxed();
        let first = parts.try_next().await?.unwrap_or_default();
        Ok((TableInfo { objects: first.objects, statistics: first.statistics, ..header }, parts))
    }

    /// Returns the description of the table, without objects and statistics.
    pub(super) fn header_of(&self, described: &Description) -> TableInfo {
        TableInfo {
            schema: described.snapshot.ticket_schema().to_vec(),
            spans_objects: !described.snapshot.is_one_object,
            objects_total: described.files.len() as u64,
            ..self.empty_table()
        }
    }

    fn empty_table(&self) -> TableInfo {
        TableInfo {
            predicate_version: self.predicate_version(),
            aggregation_version: self.aggregation_version(),
            options_version: self.options_version(),
            spans_objects: true,
            ..TableInfo::default()
        }
    }

    /// Describes the files as a stream of parts. There is at least one part, even if there are no objects.
    fn messages(
        self: Arc<Self>,
        described: Description,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<TableInfoPart>> + Send {
        async_stream::try_stream! {
            let fingerprint = described.fingerprint();
            let mut start = 0;
            while start < described.files.len() || start == 0 {
                let describe = self.message_from(&described, start, &meter);
                let part = self.descriptions.message(&described, fingerprint, start, meter.number(), describe).await?;
                start += part.objects.len().max(1);
                yield part;
            }
        }
    }

    async fn message_from(
        self: &Arc<Self>,
        described: &Description,
        start: usize,
        meter: &Arc<ScanMeter>,
    ) -> Result<TableInfoPart> {
        let (mut objects, mut statistics, mut bytes) = (Vec::new(), Vec::new(), 0);
        for object in &described.files[start..] {
            let footer = self.footers.open_or_invalidate(&object.footer, meter).await?;
            let file = ObjectDescription { table: &described.snapshot.schema, object, footer: &footer };
            objects.push(file.object());
            statistics.push(file.statistics());
            // Estimate the bytes of the URL, of each row group's rows, size and offset, and of each column's bounds and counts.
            bytes += 256
                + object.footer.object.url().len()
                + 32 * footer.metadata.num_row_groups()
                + 120 * described.snapshot.schema.fields().len();
            if bytes >= PART_BYTES {
                break;
            }
        }
        let write = |statistics: &[Statistics]| write_statistics(&described.table(), &described.snapshot.schema, statistics);
        let mut written = write(&statistics)?;
        // Halve the number of objects until the message fits, because the minimum and maximum of string columns may be longer
        // than estimated.
        while written.len() > PART_BYTES && objects.len() > 1 {
            objects.truncate(objects.len() / 2);
            written = write(&statistics[..objects.len()])?;
        }
        Ok(TableInfoPart { objects, statistics: written })
    }

    /// Returns the newest version of predicates that every node supports. Each part of a scan may be sent to any node.
    pub(super) fn predicate_version(&self) -> u32 {
        self.common_version(predicate::VERSION)
    }

    /// Returns the newest version of aggregations that every node supports.
    pub(super) fn aggregation_version(&self) -> u32 {
        self.common_version(aggregate::version())
    }

    fn common_version(&self, own: u32) -> u32 {
        if self.cluster.has_other_versions() { own.min(RELEASED_VERSION) } else { own }
    }

    /// Returns the newest version of a ticket's options that every node supports.
    pub(super) fn options_version(&self) -> u32 {
        if self.cluster.has_other_versions() { 0 } else { relay::VERSION }
    }
}

fn write_statistics(url: &str, schema: &arrow::datatypes::Schema, statistics: &[Statistics]) -> Result<Vec<u8>> {
    flightcache_datafusion::statistics::write(schema, statistics)
        .map_err(|e| Error::internal(format!("{url}: {}", e.strip_backtrace())))
}
