//! The rule that makes native Parquet scans read through the cache.

use std::fmt;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::{ConfigOptions, ParquetEncryptionOptions};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileScanConfig, FileScanConfigBuilder, FileSource as _, ParquetSource};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use flightcache_frontend::to_datafusion;
use flightcache_proto::action::SourcesInfo;

use crate::expressions::file_functions::calls_file_function;
use crate::scan::cache::Cache;
use crate::scan::source::{CachedSource, file_url};

/// Makes Parquet scans read through the cache, if their files belong to one of its sources.
///
/// This covers tables of `register_parquet`, listing tables, Delta tables, and anything else that is planned as a
/// `ParquetSource`.
///
/// File groups, ranges, partition values, projections, limits and expression adapters stay as planned. A scan stays native if it
/// uses an unsupported feature: access plans and other file extensions, encryption, virtual columns (as in Delta tables with
/// deletion vectors), or coerced INT96. An individual file is also read natively if the scan needs an INT96 or INTERVAL column
/// that the cache decodes differently.
///
/// This rule must run before filters move into scans. [`with_rules`](super::with_rules) puts it there.
#[derive(Clone)]
pub struct Reroute {
    cache: Arc<dyn Cache>,
    server: Arc<SourcesInfo>,
}

impl Reroute {
    /// Creates the rule, after requesting the list of sources from the cache.
    pub async fn connect(cache: Arc<dyn Cache>) -> Result<Self> {
        let server = Arc::new(cache.sources().await.map_err(to_datafusion)?);
        Ok(Self { cache, server })
    }

    /// Returns a scan that reads the same files through the cache, or `None` if the scan must stay native.
    fn rerouted(&self, scan: &DataSourceExec) -> Option<Arc<dyn ExecutionPlan>> {
        let (config, parquet) = scan.downcast_to_file_source::<ParquetSource>()?;
        if !is_understood(parquet) || !config.file_groups.iter().all(|group| group.iter().all(|file| self.has(config, file))) {
            return None;
        }
        let source = CachedSource::routed(&self.cache, config.object_store_url.as_str(), &self.server, parquet)?;
        let config = FileScanConfigBuilder::from(config.clone()).with_source(Arc::new(source)).build();
        Some(DataSourceExec::from_data_source(config))
    }

    /// Returns whether a file can be requested from the cache.
    fn has(&self, config: &FileScanConfig, file: &PartitionedFile) -> bool {
        let url = file_url(config.object_store_url.as_str(), file);
        let is_plain = file.extensions.is_empty() && file.arrow_schema.is_none();
        is_plain && can_be_asked_for(&url) && self.server.sources.iter().any(|source| url.starts_with(source))
    }
}

/// Returns whether a URL can be sent to a server as it is.
///
/// It must have no glob characters, and none of the percent-encodings that servers reject because another layer could decode them
/// into a path outside a source.
fn can_be_asked_for(url: &str) -> bool {
    let lower = url.to_ascii_lowercase();
    !url.contains(['*', '?', '[', '{']) && !["%2e", "%2f", "%5c", "%00"].iter().any(|encoded| lower.contains(encoded))
}

fn is_understood(parquet: &ParquetSource) -> bool {
    let options = parquet.table_parquet_options();
    parquet.table_schema().virtual_columns().is_empty()
        && options.global.coerce_int96.is_none()
        && options.crypto == ParquetEncryptionOptions::default()
}

/// Returns whether a plan calls a file function, such as `input_file_name()`.
fn asks_for_files(plan: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    let mut asks = false;
    let mut look = |expr: &Arc<dyn PhysicalExpr>| {
        asks |= calls_file_function(expr);
        Ok(TreeNodeRecursion::Continue)
    };
    plan.apply(|node| node.apply_expressions(&mut look))?;
    Ok(asks)
}

impl PhysicalOptimizerRule for Reroute {
    fn name(&self) -> &'static str {
        "flightcache_reroute"
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        if asks_for_files(&plan)? {
            return Ok(plan);
        }
        let reroute = |node: Arc<dyn ExecutionPlan>| {
            Ok(match node.downcast_ref::<DataSourceExec>().and_then(|scan| self.rerouted(scan)) {
                Some(rerouted) => Transformed::yes(rerouted),
                None => Transformed::no(node),
            })
        };
        plan.transform_up(reroute).data()
    }
}

impl fmt::Debug for Reroute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reroute({})", self.server.sources.join(", "))
    }
}
