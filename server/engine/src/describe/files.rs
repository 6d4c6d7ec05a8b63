//! Finds the files that a request needs, and describes them.

use std::hash::Hash as _;
use std::sync::{Arc, OnceLock};

use arrow::datatypes::SchemaRef;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::schema::{self, SnapshotHeader};
use flightcache_proto::table::TableSummary;
use flightcache_proto::{ErrorKind, Result, ScanRequest, Share};
use flightcache_table::{
    ColumnSource, DataFile, DeletedRows, DeletedRowsSource, FEW_FILES, FOOTERS_AT_A_TIME, LeftOut, Snapshot, TableDefinition,
    Wanted,
};
use futures::{StreamExt as _, TryStreamExt as _};
use xxhash_rust::xxh3::Xxh3Default;

use super::footer_reads::FooterReads;
use super::messages::Described;
use super::open::{OpenTable, Opener};
use super::parsed_files::DescribedId;
use crate::filter::{Predicate, RequestFilter};
use crate::footers::{Footer, FooterRef};

/// A snapshot with the footers of its files. That is enough to tell whether a cached description or plan still holds.
pub(crate) struct Files {
    pub(crate) snapshot: Snapshot,
    definition: Option<TableDefinition>,
    found: Vec<(DataFile, FooterRef)>,
}

/// All that planning needs to know about some files of a snapshot.
pub(crate) struct Description {
    pub(crate) snapshot: Arc<DescribedSnapshot>,
    pub(crate) files: Vec<DescribedFile>,
    /// See [`versions`].
    pub(crate) versions: u64,
}

/// A snapshot without its files.
pub(crate) struct DescribedSnapshot {
    pub(crate) header: SnapshotHeader,
    /// The columns of the table.
    pub(crate) schema: SchemaRef,
    /// The table, with its canonical URL; `None` if a ticket named the objects.
    pub(crate) definition: Option<TableDefinition>,
    /// Whether the table is a single object. Its schema can then be read from that object, and need not be sent in Flight
    /// tickets.
    pub(crate) is_one_object: bool,
    pub(crate) left_out: LeftOut,
    /// The summary of an Iceberg or Delta table. `None` for other tables.
    pub(crate) summary: Option<TableSummary>,
    /// See [`Self::ticket_schema`].
    ticket_schema: OnceLock<Vec<u8>>,
}

#[derive(Clone)]
pub(crate) struct DescribedFile {
    pub(crate) footer: FooterRef,
    /// Where the values of each table column come from.
    pub(crate) columns: Arc<Vec<ColumnSource>>,
    pub(crate) deleted: Option<Arc<DeletedRows>>,
    /// The source of `deleted`, until that is loaded. A scan needs the deleted rows only of the files that it reads.
    pub(crate) unread_deletes: Option<Arc<dyn DeletedRowsSource>>,
    /// Only the files of a `TableDescription` have an id.
    pub(super) id: Option<DescribedId>,
}

/// How a scan's files are looked up.
#[derive(Clone, Copy)]
pub(crate) struct FileSearch {
    /// The value of `now()` in the filter, in microseconds since 1970.
    pub(crate) asked_at_us: i64,
    /// Whether the schema must come from all files, because those that the scan reads lack a column.
    pub(crate) needs_all_columns: bool,
    /// Whether unreadable files are counted as left out instead of failing.
    pub(crate) is_lenient: bool,
}

impl FileSearch {
    pub(crate) fn now(is_lenient: bool) -> Self {
        Self { asked_at_us: chrono::Utc::now().timestamp_micros(), needs_all_columns: false, is_lenient }
    }

    pub(super) fn wanted<'a>(self, filter: &'a RequestFilter<'_>) -> Wanted<'a> {
        let request = filter.request;
        // Do not prune files if the request selects rows by number, because rows are numbered across all objects.
        let is_filtered = (request.filter.is_some() || request.predicate.is_some()) && request.rows.is_none();
        Wanted {
            names_columns: request.columns.is_some() && !self.needs_all_columns,
            rows: bare_limit(request).filter(|_| !self.needs_all_columns),
            filter: is_filtered.then_some(filter as _),
        }
    }
}

impl Opener {
    /// Returns the files that a ticket names, in its order. A peer has validated their versions itself.
    pub(crate) async fn files_of_share(
        self: &Arc<Self>,
        (share, asked_at_us): (&Share, i64),
        is_for_peer: bool,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Files> {
        let footers = &FooterReads::of_share(self, share, is_for_peer, meter);
        let filter = RequestFilter { planner: &self.filters, request: &share.scan, asked_at_us };
        let filter = share.scan.rows.is_none().then_some(&filter as _);
        let snapshot = self.tables.of_share(share, filter, caller, footers).await.inspect_err(|error| {
            // The node that planned the scan has an outdated state of the table, and would plan the same scan again.
            if let Some(object) = share.objects.first().filter(|it| error.kind == ErrorKind::Changed && caller.may_read(&it.url))
            {
                self.footers.invalidate_everywhere(&object.url);
            }
        })?;
        Files::read(snapshot, None, None, false, footers).await
    }
}

impl OpenTable {
    /// Returns the files that a scan may read.
    pub(crate) async fn files(&self, request: &ScanRequest, search: FileSearch) -> Result<Files> {
        let filter = self.filter(request, search.asked_at_us);
        let wanted = search.wanted(&filter);
        let files = self.with_footers(self.table.snapshot(wanted, &self.footers), bare_limit(request), search.is_lenient).await?;
        if wanted.filter.is_none() && request.limit.is_none() && !search.is_lenient {
            self.footers.note_all_footers(self.table.definition());
        }
        Ok(files)
    }

    /// In a large directory, the types of partition columns are inferred from a sample of the folders. A client may have used
    /// all folders, and so may treat a column as text where the sample suggests a number.
    pub(crate) async fn fit_keys_to(&self, request: &ScanRequest) -> Result<()> {
        if let Some(directory) = self.table.partial_directory()
            && directory.is_large()
            && Predicate::takes_for_text(request, directory.partitions())
        {
            self.list_all_keys(true).await?;
        }
        Ok(())
    }

    /// Returns the files that a query planner has asked for. A request for only the schema selects all files.
    pub(super) async fn selected_files(&self, what: &Described) -> Result<Files> {
        let (all, search) = (ScanRequest::new(""), FileSearch::now(false));
        let predicate = match what {
            Described::Schema => return self.files(&all, search).await,
            Described::Objects(limit) => return self.files(&ScanRequest { limit: *limit, ..all }, search).await,
            Described::Matching(predicate) => Some(predicate.clone()),
        };
        let request = &ScanRequest { predicate, ..all.clone() };
        if let Some(directory) = self.table.partial_directory()
            && self.has_sampled_schema().await?
        {
            let filter = self.filter(request, search.asked_at_us);
            return self.with_footers(directory.sampled_snapshot(&filter, &self.footers), None, false).await;
        }
        // Prefer all files, because their description serves any filter. Select only the matching files if the others would be
        // opened needlessly, or fail.
        if !self.table.definition().is_declared()
            && !self.table.is_versioned()
            && let Ok(files) = self.files(&all, search).await
        {
            return Ok(files);
        }
        self.fit_keys_to(request).await?;
        self.files(request, search).await
    }

    pub(super) fn filter<'a>(&'a self, request: &'a ScanRequest, asked_at_us: i64) -> RequestFilter<'a> {
        RequestFilter { planner: &self.footers.opener.filters, request, asked_at_us }
    }

    pub(super) async fn with_footers(
        &self,
        snapshot: impl Future<Output = Result<Snapshot>>,
        rows: Option<u64>,
        is_lenient: bool,
    ) -> Result<Files> {
        let files = async { Files::read(snapshot.await?, Some(self.table.definition()), rows, is_lenient, &self.footers).await };
        files.await.inspect_err(|error| self.footers.note_failure(error))
    }
}

impl Files {
    /// Reads the footer of each file. An unreadable file is no error if the earlier files already have `wanted_rows` rows.
    pub(crate) async fn read(
        mut snapshot: Snapshot,
        definition: Option<&TableDefinition>,
        wanted_rows: Option<u64>,
        is_lenient: bool,
        footers: &FooterReads,
    ) -> Result<Self> {
        let files = std::mem::take(&mut snapshot.files);
        let is_of_many = files.len() > FEW_FILES;
        let mut found = Vec::with_capacity(files.len());
        let read = |file: DataFile| async move { (footers.footer(&file, is_of_many).await, file) };
        let mut reads = futures::stream::iter(files).map(read).buffered(FOOTERS_AT_A_TIME).boxed();
        let mut rows = 0_u64;
        while let Some((footer, file)) = reads.next().await {
            match footer {
                Ok(footer) => {
                    rows = rows.saturating_add(if file.deleted.is_none() { footer.rows } else { 0 });
                    found.push((file, footer));
                }
                Err(error) if !matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Denied | ErrorKind::Unsupported) => {
                    return Err(error);
                }
                Err(error) if is_lenient => {
                    *snapshot.left_out.entry(format!("cannot be read: {}", error.kind.as_str())).or_default() += 1;
                }
                Err(_) if wanted_rows.is_some_and(|wanted| rows >= wanted) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self { snapshot, definition: definition.cloned(), found })
    }

    pub(crate) fn footers(&self) -> impl ExactSizeIterator<Item = &FooterRef> {
        self.found.iter().map(|(_, footer)| footer)
    }

    /// Maps the table's columns to those of each file. No deleted rows are loaded yet.
    pub(crate) async fn describe(self) -> Description {
        let versions = versions(self.footers());
        let Self { snapshot, definition, found } = self;
        let mapper = snapshot.mapper();
        let mut files = Vec::with_capacity(found.len());
        for (file, footer) in found {
            // If all footers are resident, nothing else here yields. Let other tasks run every hundred or so files.
            tokio::task::coop::consume_budget().await;
            let columns = mapper.map(&file, &footer.head);
            files.push(DescribedFile { footer, columns, deleted: None, unread_deletes: file.deleted, id: None });
        }
        let snapshot = DescribedSnapshot {
            header: snapshot.header(),
            schema: Arc::clone(snapshot.schema()),
            definition,
            is_one_object: snapshot.is_one_object,
            left_out: snapshot.left_out,
            summary: snapshot.summary,
            ticket_schema: OnceLock::new(),
        };
        Description { snapshot: Arc::new(snapshot), files, versions }
    }

    /// Describes the files for a query planner, which needs their numbers of live rows. The description holds no footer.
    pub(super) async fn describe_with_deletes(self) -> Result<Description> {
        let description = self.describe().await;
        let complete = |file: DescribedFile| DescribedFile { footer: file.footer.released(), ..file }.with_deletes();
        let files =
            futures::stream::iter(description.files).map(complete).buffered(FOOTERS_AT_A_TIME).boxed().try_collect().await?;
        Ok(Description { files, ..description })
    }
}

impl Description {
    /// Returns the table's definition as text.
    pub(super) fn table(&self) -> String {
        self.snapshot.definition.as_ref().map_or_default(ToString::to_string)
    }

    /// Returns a hash of the snapshot, its schema and the versions of its files, or `None` if a file has no version.
    pub(super) fn fingerprint(&self) -> Option<u128> {
        let mut hasher = Xxh3Default::new();
        self.snapshot.ticket_schema().hash(&mut hasher);
        for file in &self.files {
            file.footer.id.as_ref()?.hash(&mut hasher);
        }
        Some(hasher.digest128())
    }

    /// Returns whether describing `files` would give this description.
    pub(super) fn is_of(&self, files: &Files) -> bool {
        self.snapshot.header == files.snapshot.header()
            && self.snapshot.schema == *files.snapshot.schema()
            && self.files.len() == files.found.len()
            && self.files.iter().zip(files.footers()).all(|(own, footer)| own.footer.is_cached() && own.footer.holds_for(footer))
    }
}

impl DescribedSnapshot {
    /// Returns the serialized schema of the table with its snapshot header, as it is sent in tickets and to planners.
    pub(crate) fn ticket_schema(&self) -> &[u8] {
        self.ticket_schema.get_or_init(|| schema::write_with_header(&self.header, &self.schema))
    }

    /// Returns whether the URL of the table, or of one of its `files`, matches.
    pub(crate) fn has_url<'a>(&self, mut files: impl Iterator<Item = &'a DescribedFile>, matches: impl Fn(&str) -> bool) -> bool {
        self.definition.as_ref().is_some_and(|table| matches(table.url())) || files.any(|file| matches(file.footer.object.url()))
    }

    /// Attributes a request's usage to the table. `url` is the URL in the request.
    pub(crate) fn note_use(&self, url: &str, meter: &ScanMeter) {
        self.summary.as_ref().inspect(|it| meter.reads_snapshot(&it.location, it.snapshot.as_deref()));
        let location = self.summary.as_ref().map(|summary| summary.location.as_str());
        match location.or_else(|| self.definition.as_ref().map(TableDefinition::url)) {
            Some(url) => meter.reads(url),
            None => TableDefinition::parse(url).iter().for_each(|definition| meter.reads(definition.url())),
        }
    }
}

impl DescribedFile {
    pub(crate) async fn with_deletes(mut self) -> Result<Self> {
        if let Some(source) = self.unread_deletes.take() {
            self.deleted = Some(source.load(self.footer.rows).await?).filter(|deleted| deleted.live_rows() < self.footer.rows);
        }
        Ok(self)
    }

    /// Returns the number of rows in the object, excluding deleted rows.
    pub(crate) fn rows(&self) -> u64 {
        self.deleted.as_ref().map_or(self.footer.rows, |deleted| deleted.live_rows())
    }

    /// Returns the number of rows in a row group, excluding deleted rows.
    pub(crate) fn row_group_rows(&self, footer: &Footer, row_group: u32) -> u64 {
        let live = self.deleted.as_ref().map(|deleted| deleted.live(footer.row_range(row_group)).count_set_bits());
        live.unwrap_or_else(|| footer.row_group_rows(row_group)) as u64
    }

    /// Estimates the bytes of some of the table's columns as Arrow in one row group.
    pub(crate) fn decoded_bytes(&self, columns: impl Iterator<Item = usize>, footer: &Footer, group: u32) -> u64 {
        let stored = columns.filter_map(|column| self.columns[column].file_column());
        stored.map(|column| footer.decoded_bytes_estimate(group, column)).sum()
    }

    /// Estimates the bytes that the file's entry holds.
    pub(crate) fn held_bytes(&self) -> usize {
        // The files of one partition share their column mapping.
        let columns = size_of_val(&self.columns[..]) / Arc::strong_count(&self.columns);
        self.footer.held_bytes() + columns + self.deleted.as_ref().map_or(0, |deleted| deleted.weight_bytes())
    }
}

/// Returns a hash of the objects' URLs and versions, or zero if an object has no version.
pub(crate) fn versions<'a>(footers: impl IntoIterator<Item = &'a FooterRef>) -> u64 {
    let mut hasher = Xxh3Default::new();
    for footer in footers {
        let Some(version) = footer.version() else { return 0 };
        hasher.update(format!("{} {version};", footer.object.url()).as_bytes());
    }
    // Zero is reserved for objects without a version.
    hasher.digest().max(1)
}

/// Returns the request's row limit if it does not matter which rows are returned, that is, if the request has no filter, row
/// numbers or aggregate.
pub(crate) fn bare_limit(request: &ScanRequest) -> Option<u64> {
    request.limit.filter(|_| is_bare(request))
}

/// Returns whether the request has no filter, row numbers, aggregate or limit.
pub(crate) fn wants_all_rows(request: &ScanRequest) -> bool {
    request.limit.is_none() && is_bare(request)
}

fn is_bare(request: &ScanRequest) -> bool {
    request.filter.is_none() && request.predicate.is_none() && request.rows.is_none() && request.aggregation.is_none()
}
