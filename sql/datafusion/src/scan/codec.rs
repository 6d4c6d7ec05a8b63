//! Serializes scans, so that other nodes can read parts of a table through their own cache.
//!
//! `DataFusion` serializes the configuration that all file scans have. This module adds the objects, and the filters that the
//! cache applies.

use std::sync::Arc;

use datafusion::common::{DataFusionError, Result, Statistics, internal_datafusion_err, not_impl_err};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::FileGroup;
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_proto::physical_plan::from_proto::parse_protobuf_file_scan_config;
use datafusion_proto::physical_plan::to_proto::serialize_file_scan_config;
use datafusion_proto::physical_plan::{PhysicalExtensionCodec, PhysicalPlanDecodeContext, PhysicalProtoConverterExtension};
use datafusion_proto::protobuf::{FileScanExecConf, PhysicalExprNode};
use flightcache_frontend::schema;
use flightcache_proto::action::{SourcesInfo, TableObject};
use prost::Message;

use super::cache::Cache;
use super::opener::{RowGroups, row_groups_of};
use super::order::ReadOrder;
use super::runs::unpacked;
use super::source::{CachedSource, cached_scan};
use crate::metadata::file_statistics::FileStatistics;
use crate::metadata::snapshot::TableSnapshot;
use crate::wire::aggregate::PushedAggregate;

#[derive(Clone, PartialEq, Message)]
struct ScanMessage {
    #[prost(message, optional, tag = "1")]
    config: Option<FileScanExecConf>,
    /// One entry for each file of `config`, in the same order.
    #[prost(message, repeated, tag = "2")]
    files: Vec<FileMessage>,
    /// The table's URL as it was requested, used for display.
    #[prost(string, tag = "3")]
    url: String,
    /// The schema of all table columns, as an IPC message.
    #[prost(bytes = "vec", tag = "4")]
    schema: Vec<u8>,
    /// The schema to send with each request of the scan, if it cannot be inferred from the scanned files.
    #[prost(bytes = "vec", optional, tag = "5")]
    ipc_schema: Option<Vec<u8>>,
    #[prost(message, repeated, tag = "6")]
    exact: Vec<PhysicalExprNode>,
    #[prost(message, repeated, tag = "7")]
    dynamic: Vec<PhysicalExprNode>,
    #[prost(message, optional, tag = "8")]
    order: Option<OrderMessage>,
    /// Indices of the columns for which the files carry statistics. Dynamic filters and join filters compare them.
    #[prost(uint32, repeated, tag = "9")]
    compared: Vec<u32>,
    #[prost(message, optional, tag = "10")]
    aggregate: Option<AggregateMessage>,
    /// The predicate version that all nodes support, including nodes that run no task.
    #[prost(uint32, tag = "11")]
    predicate_version: u32,
    #[prost(bool, tag = "12")]
    is_at_owner: bool,
    #[prost(double, optional, tag = "13")]
    most_states: Option<f64>,
}

/// The partial aggregate of a scan that returns states.
#[derive(Clone, PartialEq, Message)]
struct AggregateMessage {
    /// A `flightcache.v1.Aggregation`.
    #[prost(bytes = "vec", tag = "1")]
    aggregation: Vec<u8>,
    /// Names of the table columns that the aggregation reads.
    #[prost(string, repeated, tag = "2")]
    columns: Vec<String>,
    /// The output schema of the partial aggregate, as an Arrow IPC message. It uses the column names from the query plan.
    #[prost(bytes = "vec", tag = "3")]
    states: Vec<u8>,
    /// What `EXPLAIN` shows.
    #[prost(string, tag = "4")]
    display: String,
}

#[derive(Clone, PartialEq, Message)]
struct FileMessage {
    /// A [`TableObject`] as JSON.
    #[prost(bytes = "vec", tag = "1")]
    object: Vec<u8>,
    #[prost(uint32, repeated, tag = "2")]
    row_groups: Vec<u32>,
}

/// The order in which row groups are read: by the values of `column`, or last row group first if there is no column.
#[derive(Clone, PartialEq, Message)]
struct OrderMessage {
    #[prost(string, optional, tag = "1")]
    column: Option<String>,
    #[prost(bool, tag = "2")]
    descending: bool,
}

/// Serializes a scan of a cache. Returns `None` for any other plan.
pub fn write(
    plan: &dyn ExecutionPlan,
    codec: &dyn PhysicalExtensionCodec,
    converter: &dyn PhysicalProtoConverterExtension,
) -> Result<Option<Vec<u8>>> {
    let Some((config, source)) = cached_scan(plan) else { return Ok(None) };
    if source.routed.is_some() {
        return not_impl_err!("a scan of rerouted files on other nodes");
    }
    let table = &source.table;
    let exprs = |exprs: &[Arc<dyn PhysicalExpr>]| {
        exprs.iter().map(|expr| converter.physical_expr_to_proto(expr, codec)).collect::<Result<Vec<_>>>()
    };
    let file = |file: &PartitionedFile| {
        let object = file.extension::<Arc<TableObject>>();
        let object = object.ok_or_else(|| internal_datafusion_err!("{}: a file of another table", file.path()))?;
        let row_groups = row_groups_of(file, object);
        let object = serde_json::to_vec(&**object).map_err(|e| internal_datafusion_err!("{}: {e}", object.url))?;
        Ok(FileMessage { object, row_groups })
    };
    let files = config.file_groups.iter().flat_map(unpacked).map(file).collect::<Result<_>>()?;
    // From here on, only dynamic filters and join filters are compared with statistics. Send statistics only for their columns,
    // because the statistics of all columns would make up most of the message.
    let mut compared: Vec<usize> =
        source.dynamic.iter().flat_map(collect_columns).filter_map(|column| table.schema.index_of(column.name()).ok()).collect();
    compared.extend(&source.joined_columns);
    compared.sort_unstable();
    compared.dedup();
    let told = |file: &PartitionedFile| {
        let statistics = FileStatistics::of(file).filter(|_| !compared.is_empty()).map(|all| {
            let all = all.get();
            let column_statistics =
                compared.iter().map(|&column| all.column_statistics.get(column).cloned().unwrap_or_default()).collect();
            Arc::new(Statistics { num_rows: all.num_rows, total_byte_size: all.total_byte_size, column_statistics })
        });
        PartitionedFile { statistics, ..file.clone() }
    };
    let groups = config.file_groups.iter().map(|files| FileGroup::new(unpacked(files).map(told).collect())).collect();
    let mut config = config.clone();
    config.file_groups = groups;
    let order = source.order.as_ref().map(|order| match order {
        ReadOrder::By { column, descending } => OrderMessage { column: Some(column.clone()), descending: *descending },
        ReadOrder::Backwards => OrderMessage { column: None, descending: false },
    });
    let scan = ScanMessage {
        config: Some(serialize_file_scan_config(&config, codec, converter)?),
        files,
        url: table.url.clone(),
        schema: schema::write(&table.schema),
        ipc_schema: table.ipc_schema.clone(),
        exact: exprs(&source.exact)?,
        dynamic: exprs(&source.dynamic)?,
        order,
        compared: compared.iter().map(|&column| column as u32).collect(),
        predicate_version: table.predicate_version,
        is_at_owner: source.is_at_owner,
        most_states: source.most_states,
        aggregate: source.aggregate.as_ref().map(|pushed| AggregateMessage {
            aggregation: pushed.aggregation.clone(),
            columns: pushed.columns.clone(),
            states: schema::write(pushed.schema.table_schema()),
            display: pushed.to_string(),
        }),
    };
    Ok(Some(scan.encode_to_vec()))
}

/// Deserializes a scan, which will read through the local `cache`.
pub fn read(
    bytes: &[u8],
    cache: Arc<dyn Cache>,
    context: &PhysicalPlanDecodeContext<'_>,
    converter: &dyn PhysicalProtoConverterExtension,
) -> Result<Arc<dyn ExecutionPlan>> {
    let unreadable = |e: &dyn std::fmt::Display| internal_datafusion_err!("a scan that cannot be read: {e}");
    let scan = ScanMessage::decode(bytes).map_err(|e| unreadable(&e))?;
    let schema = Arc::new(schema::read(&scan.schema).map_err(|e| unreadable(&e))?);
    let exprs = |exprs: &[PhysicalExprNode]| {
        exprs.iter().map(|expr| converter.proto_to_physical_expr(expr, &schema, context)).collect::<Result<Vec<_>>>()
    };
    let ours = SourcesInfo { predicate_version: scan.predicate_version, ..SourcesInfo::default() };
    let mut table = TableSnapshot::of_columns(&scan.url, Arc::clone(&schema), &ours);
    table.ipc_schema = scan.ipc_schema;
    let mut source = CachedSource::new(cache, Arc::new(table));
    (source.exact, source.dynamic) = (exprs(&scan.exact)?, exprs(&scan.dynamic)?);
    source.order = scan.order.map(|order| match order.column {
        Some(column) => ReadOrder::By { column, descending: order.descending },
        None => ReadOrder::Backwards,
    });
    let is_of_rows = scan.aggregate.is_none();
    if let Some(AggregateMessage { aggregation, columns, states, display }) = scan.aggregate {
        let states = schema::read(&states).map_err(|e| unreadable(&e))?;
        source = source.aggregated(PushedAggregate::decode(aggregation, columns, &schema, states, display)?);
    }
    (source.is_at_owner, source.most_states) = (scan.is_at_owner, scan.most_states);
    let config = scan.config.ok_or_else(|| unreadable(&"it has no files"))?;
    let mut config = parse_protobuf_file_scan_config(&config, context, converter, Arc::new(source))?;
    let mut told = scan.files.into_iter();
    let mut file = |file: &PartitionedFile| {
        let told = told.next().ok_or_else(|| unreadable(&"it has more files than objects"))?;
        let object: TableObject = serde_json::from_slice(&told.object).map_err(|e| unreadable(&e))?;
        if told.row_groups.iter().any(|&group| group as usize >= object.row_groups.len()) {
            return Err(unreadable(&"it names row groups that are not there"));
        }
        let statistics = file.statistics.as_ref().map(|some| {
            let mut column_statistics = Statistics::unknown_column(&schema);
            for (&column, known) in scan.compared.iter().zip(&some.column_statistics) {
                if let Some(of_column) = column_statistics.get_mut(column as usize) {
                    of_column.clone_from(known);
                }
            }
            Arc::new(Statistics { num_rows: some.num_rows, total_byte_size: some.total_byte_size, column_statistics })
        });
        let file = PartitionedFile { statistics: statistics.clone().filter(|_| is_of_rows), ..file.clone() };
        let file = file.with_extension(Arc::new(object)).with_extension(RowGroups(told.row_groups));
        Ok::<_, DataFusionError>(match statistics {
            Some(statistics) => file.with_extension(FileStatistics::Given(statistics)),
            None => file,
        })
    };
    for group in &mut config.file_groups {
        *group = FileGroup::new(group.iter().map(&mut file).collect::<Result<_>>()?);
    }
    Ok(DataSourceExec::from_data_source(config))
}
