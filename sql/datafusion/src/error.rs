//! Errors of the cache in `DataFusion`.

use datafusion::common::DataFusionError;
use flightcache_proto::Error;

/// An error of the cache as one of `DataFusion`, which keeps its kind: it is the source.
pub fn to_datafusion(error: Error) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}
