//! Planning one object: where the table's columns are in it, and which of its row groups may have matching rows.

use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, ObjectShare, Result};
use flightcache_table::{ColumnMapper, ColumnSource, DataFile, DeletedRows};
use parquet::file::metadata::{ColumnChunkMetaData, RowGroupMetaData};

use super::super::ScanPlanner;
use super::super::bloom::prune_by_bloom_filters;
use super::super::candidates::FileCandidates;
use super::super::footer::Footer;
use super::super::plan_cache::PlanKind;
use super::super::predicate::Predicate;
use super::super::prune::prune_by_statistics;
use super::objects::{Purpose, ScannedObject};
use super::{ObjectPlan, RowGroupPlan, ScanPlan};

impl ScanPlanner {
    pub(super) async fn plan_object(
        self: &Arc<Self>,
        plan: &ScanPlan,
        object: ScannedObject,
        mapper: &ColumnMapper,
        kind: PlanKind,
        meter: &Arc<ScanMeter>,
    ) -> Result<ObjectPlan> {
        let ScannedObject { file, mut footer, share } = object;
        // If all footers are resident, nothing else here yields. Let other tasks run every hundred or so objects.
        tokio::task::coop::consume_budget().await;
        if kind == PlanKind::Objects {
            let columns = mapper.map(&file, &footer.head);
            let deleted = deleted_rows(&file, footer.rows).await?;
            return Ok(ObjectPlan {
                footer: footer.released(),
                columns,
                deleted,
                row_groups: Vec::new(),
                pruned: 0,
                whole: true,
            });
        }
        let opened = self.open(&footer, meter).await.map_err(|error| self.invalidate_after(error, &footer))?;
        footer.keep_opened(&opened);
        let requested = requested_row_groups(&opened, share.as_ref())?;
        let whole = requested.is_none();
        let mut row_groups = requested.unwrap_or_else(|| (0..opened.metadata.num_row_groups() as u32).collect());
        row_groups.retain(|&group| opened.row_group_rows(group) > 0);
        let columns = plan.with_fields(mapper.map(&file, &footer.head), &opened);
        let mut object = ObjectPlan { footer, columns, deleted: None, row_groups: Vec::new(), pruned: 0, whole };
        let kept = plan
            .prune(&[FileCandidates { footer: &opened, row_groups: &row_groups, sources: &object.columns, cached: None }])
            .concat();
        let kept = self.finish_pruning(plan, &mut object, &opened, row_groups.len(), kept, meter).await?;
        if !kept.is_empty() || kind.purpose() != Purpose::Read {
            object.deleted = deleted_rows(&file, object.footer.rows).await?;
        }
        object.set_row_groups(plan, &opened, kept);
        Ok(object)
    }

    /// Applies Bloom filters to `kept`, the row groups that remain after pruning by statistics. Records in `object` how many of
    /// the original `candidates` were pruned in total.
    pub(super) async fn finish_pruning(
        &self,
        plan: &ScanPlan,
        object: &mut ObjectPlan,
        opened: &Arc<Footer>,
        candidates: usize,
        mut kept: Vec<(u32, u64)>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<(u32, u64)>> {
        if let Some(predicate) = plan.pruning_predicate() {
            let left = prune_by_bloom_filters(opened, kept, predicate, &object.columns, &self.indexes, meter).await;
            kept = left.map_err(|error| self.invalidate_after(error, &object.footer))?;
        }
        object.pruned = (candidates - kept.len()) as u64;
        Ok(kept)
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
            decoded_bytes: plan.decoded_bytes(&self.columns, opened, number),
            compressed_bytes: read.iter().map(|&column| opened.compressed_bytes(number, column)).fold(0, u64::saturating_add),
        };
        self.row_groups = kept.into_iter().map(planned).filter(|group| group.rows > 0).collect();
    }
}

/// Loads a file's deleted rows. Returns `None` if none of its `rows` is deleted.
async fn deleted_rows(file: &DataFile, rows: u64) -> Result<Option<Arc<DeletedRows>>> {
    let Some(deleted) = &file.deleted else { return Ok(None) };
    Ok(Some(deleted.load(rows).await?).filter(|deleted| deleted.live_rows() < rows))
}

/// Returns the start and the exclusive end of a row group's bytes, assuming that its chunks are in column order.
fn span(group: &RowGroupMetaData) -> (u64, u64) {
    let start = group.columns().first().map_or(0, |chunk| chunk.byte_range().0);
    let (last, length) = group.columns().last().map_or((0, 0), ColumnChunkMetaData::byte_range);
    (start, start.max(last + length))
}

/// Returns the row groups of an object that a ticket requests in `share`, or `None` if all row groups are to be read.
///
/// Row group numbers are valid for only one version of an object, so this fails if the ticket and the footer have different
/// versions.
fn requested_row_groups(footer: &Footer, share: Option<&ObjectShare>) -> Result<Option<Vec<u32>>> {
    let Some((share, row_groups)) = share.and_then(|share| Some((share, share.row_groups.clone()?))) else { return Ok(None) };
    if share.version != footer.version().map(ToString::to_string) {
        let message = format!("{}: overwritten since the ticket was made; ask for the flight again", share.url);
        return Err(Error::new(ErrorKind::Changed, message));
    }
    let there = footer.metadata.num_row_groups() as u32;
    match row_groups.iter().find(|&&group| group >= there) {
        Some(bad) => Err(Error::invalid(format!("{}: no row group {bad}, there are {there}", footer.object.url()))),
        None => Ok(Some(row_groups)),
    }
}
