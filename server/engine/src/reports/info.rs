//! Builds the response of `info`, which describes a table and its objects.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::Field;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_piece::map_children;
use flightcache_proto::action::{ColumnInfo, ObjectInfo, RowGroupInfo};
use flightcache_proto::table::TableSummary;
use flightcache_proto::{ObjectId, Part, Result, ScanRequest, Slot, Ticket};
use futures::Stream;

use super::Reports;
use crate::footers::Footer;
use crate::plan::{ObjectPlan, Purpose, ScanPlan};

/// The size in bytes of each resident chunk of one object, keyed by row group and column.
type ResidentChunks = HashMap<(u32, u32), u64>;

impl Reports {
    /// Returns a lazy stream with the metadata and the resident chunks of each object of a table.
    pub async fn info(
        self: &Arc<Self>,
        url: &str,
        caller: &Caller,
    ) -> Result<impl Stream<Item = Result<ObjectInfo>> + Send + use<>> {
        let meter = Arc::new(ScanMeter::default());
        let plan = self.parts.planner.plan(Purpose::Show, &Ticket::Scan(ScanRequest::new(url)), caller, &meter).await?;
        let reports = Arc::clone(self);
        let resident = self.resident(&plan);
        let mut table = self.summary(&plan, &resident, &meter).await?.map(Box::new);
        Ok(async_stream::try_stream! {
            let mut left_out = plan.snapshot.left_out.clone();
            for object in &plan.objects {
                let info = reports.object_info(object, &resident, &meter).await?;
                yield ObjectInfo { left_out: std::mem::take(&mut left_out), table: table.take(), ..info };
            }
            if let Some(table) = table {
                yield ObjectInfo { url: table.location.clone(), left_out, table: Some(table), ..ObjectInfo::default() };
            }
        })
    }

    /// Returns the totals of an Iceberg or Delta table, for each column of the table's schema. Returns `None` for other tables.
    async fn summary(
        &self,
        plan: &ScanPlan,
        resident: &HashMap<Arc<ObjectId>, ResidentChunks>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<TableSummary>> {
        let Some(mut table) = plan.snapshot.summary.clone() else { return Ok(None) };
        table.columns = plan.table.fields().iter().map(|field| column_info(&without_ids(field))).collect();
        for object in &plan.objects {
            let info = self.object_info(object, resident, meter).await?;
            table.files += 1;
            table.rows += info.rows;
            table.deleted_rows += info.deleted_rows;
            table.size_bytes += info.size_bytes;
            for (column, source) in table.columns.iter_mut().zip(object.columns.iter()) {
                let Some(in_file) = source.file_column().and_then(|at| info.columns.get(at)) else { continue };
                column.compressed_bytes += in_file.compressed_bytes;
                column.resident_chunks += in_file.resident_chunks;
                column.resident_bytes += in_file.resident_bytes;
                table.chunks += info.row_groups.len() as u64;
                table.resident_chunks += in_file.resident_chunks;
                table.resident_bytes += in_file.resident_bytes;
            }
        }
        Ok(Some(table))
    }

    async fn object_info(
        &self,
        object: &ObjectPlan,
        resident: &HashMap<Arc<ObjectId>, ResidentChunks>,
        meter: &Arc<ScanMeter>,
    ) -> Result<ObjectInfo> {
        let footer = self.parts.footers.open(&object.footer, meter).await?;
        let chunks = footer.id.as_ref().and_then(|id| resident.get(id));
        Ok(object_info(object, &footer, chunks.unwrap_or(&HashMap::new())))
    }

    /// Returns the resident chunks of a plan's objects.
    fn resident(&self, plan: &ScanPlan) -> HashMap<Arc<ObjectId>, ResidentChunks> {
        let ids = plan.objects.iter().filter_map(|object| object.footer.id.clone());
        let mut objects: HashMap<_, _> = ids.map(|id| (id, ResidentChunks::new())).collect();
        self.parts.store.tiers.for_each_resident(|key, _, weight_bytes| {
            if let Some(chunks) = objects.get_mut(&key.object) {
                chunks.insert((key.row_group, key.file_column() as u32), weight_bytes);
            }
        });
        objects
    }
}

/// Returns `field` without metadata at any level. Otherwise Arrow would print the id of each nested field.
fn without_ids(field: &Field) -> Field {
    let data_type = map_children(field.data_type(), |child| Arc::new(without_ids(child)));
    Field::new(field.name(), data_type, field.is_nullable())
}

fn column_info(field: &Field) -> ColumnInfo {
    ColumnInfo {
        name: field.name().clone(),
        data_type: field.data_type().to_string(),
        nullable: field.is_nullable(),
        ..ColumnInfo::default()
    }
}

fn object_info(object: &ObjectPlan, footer: &Footer, chunks: &ResidentChunks) -> ObjectInfo {
    let groups = 0..footer.metadata.num_row_groups() as u32;
    // Chunks of nested fields count towards their top-level column.
    let mut of_roots = ResidentChunks::new();
    for (&(group, column), bytes) in chunks {
        *of_roots.entry((group, footer.file_schema.root_of(column as usize) as u32)).or_default() += bytes;
    }
    let chunks = &of_roots;
    let column = |(index, field): (usize, &Arc<Field>)| {
        let of_column = || chunks.iter().filter(move |((_, column), _)| *column as usize == index);
        ColumnInfo {
            compressed_bytes: groups.clone().map(|group| footer.compressed_bytes(group, index)).sum(),
            resident_chunks: of_column().count() as u64,
            resident_bytes: of_column().map(|(_, bytes)| bytes).sum(),
            ..column_info(field)
        }
    };
    let row_groups = groups.clone().map(|group| {
        let metadata = footer.metadata.row_group(group as usize);
        RowGroupInfo {
            rows: object.row_group_rows(footer, group),
            compressed_bytes: metadata.compressed_size().unsigned_abs(),
            uncompressed_bytes: metadata.total_byte_size().unsigned_abs(),
            slot: Slot::of(footer.object.url(), Part::RowGroup(group)).get(),
            resident_chunks: chunks.keys().filter(|(g, _)| *g == group).count() as u64,
        }
    });
    ObjectInfo {
        url: footer.object.url().to_owned(),
        version: footer.version().map(ToString::to_string),
        size_bytes: footer.size,
        rows: object.rows(),
        deleted_rows: object.footer.rows - object.rows(),
        columns: footer.schema.fields().iter().enumerate().map(column).collect(),
        row_groups: row_groups.collect(),
        resident_bytes: chunks.values().sum(),
        ..ObjectInfo::default()
    }
}
