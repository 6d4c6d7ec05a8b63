//! Planning one object: where the table's columns are in it, and which of its row groups may have matching rows.

use std::sync::Arc;

use flightcache_proto::{Error, ErrorKind, ObjectShare, Result};

use super::super::Catalog;
use super::super::footer::Footer;
use super::super::prune::prune_row_groups;
use super::objects::{Purpose, ScannedObject};
use super::{ObjectPlan, RowGroupPlan, ScanPlan};
use crate::table::ColumnMapper;
use crate::telemetry::meter::ScanMeter;

impl Catalog {
    pub(super) async fn plan_object(
        self: &Arc<Self>,
        plan: &ScanPlan,
        object: ScannedObject,
        mapper: &ColumnMapper,
        purpose: Purpose,
        meter: &Arc<ScanMeter>,
    ) -> Result<ObjectPlan> {
        let ScannedObject { file, mut footer, share } = object;
        // Where all footers are resident, nothing else here waits: others get this thread after some hundred objects.
        tokio::task::coop::consume_budget().await;
        let opened = self.open(&footer, meter).await.map_err(|error| self.invalidate_after(error, &footer))?;
        footer.keep_opened(&opened);
        let requested = requested_row_groups(&opened, share.as_ref())?;
        let whole = requested.is_none();
        let row_groups = requested.unwrap_or_else(|| (0..opened.metadata.num_row_groups() as u32).collect());
        let columns = mapper.map(&file, &footer.head);
        let mut object = ObjectPlan { footer, columns, deleted: None, row_groups: Vec::new(), pruned: 0, whole };
        let kept = self.prune(plan, &mut object, &opened, row_groups, meter).await?;
        // A description counts the rows of all row groups, pruned or not.
        if let Some(deleted) = file.deleted.as_ref().filter(|_| !kept.is_empty() || purpose != Purpose::Read) {
            let rows = object.footer.rows;
            object.deleted = Some(deleted.load(rows).await?).filter(|deleted| deleted.live_rows() < rows);
        }
        object.set_row_groups(plan, &opened, kept);
        Ok(object)
    }

    /// The row groups that may have matching rows, each with the conjuncts that its statistics prove. The object counts the others.
    pub(super) async fn prune(
        &self,
        plan: &ScanPlan,
        object: &mut ObjectPlan,
        opened: &Arc<Footer>,
        mut row_groups: Vec<u32>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<(u32, u64)>> {
        row_groups.retain(|&group| opened.row_group_rows(group) > 0);
        let (Some(predicate), None) = (&plan.predicate, &plan.request.rows) else {
            return Ok(row_groups.into_iter().map(|group| (group, 0)).collect());
        };
        let before = row_groups.len();
        let kept = prune_row_groups(opened, row_groups, predicate, &object.columns, &self.blooms, meter).await;
        let kept = kept.map_err(|error| self.invalidate_after(error, &object.footer))?;
        object.pruned = (before - kept.len()) as u64;
        Ok(kept)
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
            proven,
            decoded_bytes: plan.decoded_bytes(&self.columns, opened, number),
            compressed_bytes: read.iter().map(|&column| opened.compressed_bytes(number, column)).fold(0, u64::saturating_add),
        };
        self.row_groups = kept.into_iter().map(planned).filter(|group| group.rows > 0).collect();
    }
}

/// The row groups that a share names of an object; `None` if all are to be read. Numbers mean something in one version only, so the share
/// has to be of the version that the footer is of.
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
