//! The planner. It decides which row groups of the described files may have matching rows.

use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest};
use flightcache_table::{ColumnSource, FEW_FILES};
use flightcache_tiers::memory::Memory;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use parquet::file::metadata::{ColumnChunkMetaData, RowGroupMetaData};

use super::aggregate::AggregateCache;
use super::cache::PlanCache;
use super::scan_plan::{ObjectPlan, Purpose, RowGroupPlan, ScanPlan};
use crate::describe::{Describer, Description, Opener};
use crate::filter::{FileCandidates, Predicate, count_pruned, prune_by_bloom_filters, prune_by_statistics};
use crate::footers::{Footer, FooterCache};

const MAX_ROW_NUMBERS: usize = 1_000_000;
/// Among many files, this number is pruned at a time, so that only [`FEW_FILES`] parsed footers are in memory.
const FILES_IN_GROUP: usize = 16;

/// The position of a file in its description, and the row groups to consider. `None` stands for the whole file.
pub(super) type WantedFile = (usize, Option<Vec<u32>>);

/// Plans scans, and caches the plans in the server's memory.
pub struct ScanPlanner {
    pub(super) opener: Arc<Opener>,
    pub(super) describer: Arc<Describer>,
    pub(super) footers: Arc<FooterCache>,
    pub(crate) plans: PlanCache,
    pub(crate) aggregates: AggregateCache,
    pub(super) reuses_results: bool,
    metrics: Arc<Metrics>,
}

impl ScanPlanner {
    pub(crate) fn new(
        opener: &Arc<Opener>,
        describer: &Arc<Describer>,
        memory: &Arc<Memory>,
        reuses_results: bool,
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            opener: Arc::clone(opener),
            describer: Arc::clone(describer),
            footers: Arc::clone(&opener.footers),
            plans: PlanCache::new(memory),
            aggregates: AggregateCache::new(),
            reuses_results,
            metrics: Arc::clone(metrics),
        })
    }

    /// Invalidates all cached plans and descriptions.
    pub fn clear(&self) {
        self.plans.clear();
        self.describer.descriptions.clear();
    }

    /// Frees the plans and descriptions of the tables that have a matching URL or object.
    pub(crate) fn evict_if(&self, matches: impl Fn(&str) -> bool) {
        self.plans.evict_if(&matches);
        self.describer.descriptions.evict_if(&matches);
    }

    /// Adds the `wanted` files of a description to a plan that is [bound](Self::bind) to its snapshot.
    pub(super) async fn complete(
        &self,
        mut plan: ScanPlan,
        description: &Description,
        wanted: &[WantedFile],
        purpose: Purpose,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let is_few = wanted.len() <= FEW_FILES;
        let groups = wanted.chunks(if is_few { FEW_FILES } else { FILES_IN_GROUP });
        let groups: Vec<_> = groups.collect();
        let planned =
            futures::stream::iter(groups).map(|group| self.prune_files(&plan, description, group, (purpose, is_few), meter));
        plan.objects = planned.buffered(FEW_FILES / FILES_IN_GROUP).boxed().try_concat().await?;
        plan.versions = description.versions;
        plan.check_row_numbers()?;
        plan.stop_at_limit();
        if purpose == Purpose::Read {
            plan.check_columns()?;
        }
        Ok(Arc::new(plan))
    }

    /// Tests the statistics of several files together, and then the Bloom filters of each.
    async fn prune_files(
        &self,
        plan: &ScanPlan,
        description: &Description,
        wanted: &[WantedFile],
        (purpose, is_few): (Purpose, bool),
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<ObjectPlan>> {
        let open = async |(at, requested): &WantedFile| {
            let file = &description.files[*at];
            let parsed = self.describer.parsed(file, true, meter).await?;
            let there = parsed.footer.metadata.num_row_groups() as u32;
            let mut row_groups = requested.clone().unwrap_or_else(|| (0..there).collect());
            if let Some(bad) = row_groups.iter().find(|&&group| group >= there) {
                return Err(Error::invalid(format!("{}: no row group {bad}, there are {there}", file.footer.object.url())));
            }
            row_groups.retain(|&group| parsed.footer.row_group_rows(group) > 0);
            let mut file = file.clone();
            file.columns = plan.with_fields(file.columns, &parsed.footer);
            file.footer =
                if is_few && purpose != Purpose::Confirm { file.footer.holding(&parsed.footer) } else { file.footer.released() };
            Ok((file, parsed, row_groups, requested.is_none()))
        };
        let files = try_join_all(wanted.iter().map(open).collect::<Vec<_>>()).await?;
        let candidates = files.iter().map(|(file, parsed, row_groups, _)| FileCandidates {
            footer: &parsed.footer,
            row_groups,
            sources: &file.columns,
            cached: Some(&parsed.facts),
        });
        let kept = plan.prune(&candidates.collect::<Vec<_>>());
        let objects = files.into_iter().zip(kept).map(|((mut file, parsed, row_groups, whole), mut kept)| async move {
            if let Some(predicate) = plan.pruning_predicate() {
                let left =
                    prune_by_bloom_filters(&parsed.footer, kept, predicate, &file.columns, &self.footers.indexes, meter).await;
                kept = left.map_err(|error| self.footers.invalidate_after(error, &file.footer))?;
            }
            file.unread_deletes.take_if(|_| kept.is_empty() && purpose == Purpose::Read);
            let pruned = (row_groups.len() - kept.len()) as u64;
            let mut object = ObjectPlan { file: file.with_deletes().await?, row_groups: Vec::new(), pruned, whole };
            object.set_row_groups(plan, &parsed.footer, kept);
            Ok(object)
        });
        try_join_all(objects.collect::<Vec<_>>()).await
    }

    pub(super) fn count(&self, plan: &ScanPlan, started: std::time::Instant, meter: &ScanMeter) {
        count_pruned(&self.metrics, plan.objects.iter().map(|object| object.pruned).sum(), meter);
        plan.snapshot.note_use(&plan.request.url, meter);
        self.describer.count_time(plan.versions, started, meter);
    }
}

impl ScanPlan {
    /// Extends `sources`, which maps the table's columns to a file's columns, with an entry for each nested field that the plan
    /// reads.
    pub(super) fn with_fields(&self, sources: Arc<Vec<ColumnSource>>, footer: &Footer) -> Arc<Vec<ColumnSource>> {
        let table = self.snapshot.schema.fields();
        if self.fields.is_empty() && sources.len() == table.len() {
            return sources;
        }
        let find = |root: usize, steps: &[usize], keys: &[&str]| {
            let column = footer.file_schema.columns().find(root, steps, keys)?;
            Some((column, footer.field(column).data_type().clone()))
        };
        let fields = self.fields.iter().zip(&self.table.fields()[table.len()..]);
        let fields = fields.map(|((path, calls), field)| {
            let whole = &sources[path.column];
            match calls {
                None => whole.of_field(table, path, field, &find),
                Some(calls) if path.steps.is_empty() && path.extraction.is_none() => calls.source(path, whole, field),
                Some(calls) => calls.source(path, &whole.of_field(table, path, &calls.text, &find), field),
            }
        });
        Arc::new(sources[..table.len()].iter().cloned().chain(fields).collect())
    }

    /// Returns the predicate to prune by. A lookup by row numbers is never pruned.
    fn pruning_predicate(&self) -> Option<&Predicate> {
        self.predicate.as_deref().filter(|_| self.request.rows.is_none())
    }

    /// Returns, for each file, the row groups that statistics do not rule out. Each row group comes with a bit set of the
    /// filter conditions that are true for all its rows.
    pub(super) fn prune(&self, files: &[FileCandidates<'_>]) -> Vec<Vec<(u32, u64)>> {
        match self.pruning_predicate() {
            Some(predicate) => prune_by_statistics(files, predicate),
            None => files.iter().map(|file| file.row_groups.iter().map(|&number| (number, 0)).collect()).collect(),
        }
    }

    /// Fails if any scanned object stores a required column in a type that cannot be converted to the table's type.
    pub(super) fn check_columns(&self) -> Result<()> {
        let read = self.read_columns();
        for object in self.objects.iter().filter(|object| !object.row_groups.is_empty()) {
            for &column in &read {
                if let ColumnSource::Unreadable(_, error) = &object.columns[column] {
                    return Err(Error::new(error.kind, format!("{}: {}", object.footer.object.url(), error.message)));
                }
            }
        }
        Ok(())
    }

    fn check_row_numbers(&self) -> Result<()> {
        let ScanRequest { url, rows: Some(rows), .. } = &self.request else { return Ok(()) };
        if rows.len() > MAX_ROW_NUMBERS {
            return Err(Error::new(
                ErrorKind::ResourceExhausted,
                format!("{} row numbers; at most {MAX_ROW_NUMBERS} a scan", rows.len()),
            ));
        }
        let there: u64 = self.objects.iter().map(|object| object.rows()).sum();
        match rows.iter().find(|&&row| row >= there) {
            Some(row) => Err(Error::invalid(format!("{url}: no row {row}, there are {there}"))),
            None => Ok(()),
        }
    }

    /// Drops the row groups beyond the limit, if the scan has no filter and no row numbers.
    pub(super) fn stop_at_limit(&mut self) {
        let (Some(mut left), None, None) = (self.request.limit, &self.predicate, &self.request.rows) else { return };
        for object in &mut self.objects {
            object.row_groups.retain(|group| {
                let is_wanted = left > 0;
                left = left.saturating_sub(group.rows);
                is_wanted
            });
        }
    }
}

impl ObjectPlan {
    /// Plans the row groups that pruning kept, unless all of their rows are deleted.
    pub(super) fn set_row_groups(&mut self, plan: &ScanPlan, opened: &Footer, kept: Vec<(u32, u64)>) {
        let read = self.file_columns(&plan.read_columns());
        let planned = |(number, proven): (u32, u64)| RowGroupPlan {
            number,
            rows: self.row_group_rows(opened, number),
            first_row: opened.row_range(number).start,
            file_rows: opened.row_group_rows(number) as u64,
            span: span(opened.metadata.row_group(number as usize)),
            proven,
            decoded_bytes: self.decoded_bytes(plan.output.iter().copied(), opened, number),
            compressed_bytes: read.iter().map(|&column| opened.compressed_bytes(number, column)).fold(0, u64::saturating_add),
        };
        self.row_groups = kept.into_iter().map(planned).filter(|group| group.rows > 0).collect();
    }
}

/// Returns the start and the exclusive end of a row group's bytes, assuming that its chunks are in column order.
fn span(group: &RowGroupMetaData) -> (u64, u64) {
    let start = group.columns().first().map_or(0, |chunk| chunk.byte_range().0);
    let (last, length) = group.columns().last().map_or((0, 0), ColumnChunkMetaData::byte_range);
    (start, start.max(last + length))
}
