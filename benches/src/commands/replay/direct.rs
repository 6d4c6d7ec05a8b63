//! The baseline without a cache, in which `DataFusion` reads the store directly from this process.

use std::sync::Arc;
use std::time::Instant;

use datafusion::prelude::{ParquetReadOptions, SessionContext};
use flightcache_macros::async_impl;
use futures::TryStreamExt as _;
use object_store::ObjectStore;
use url::Url;

use super::side::{AskError, Read, Side, SideAnswer, StoreCounts};
use crate::harness::place::SOURCE;
use crate::harness::slow_store::SlowStore;

/// The baseline that reads the store directly. Each request has its own `SessionContext`, so nothing is cached, but requests
/// share the store's connection pool.
#[derive(Debug)]
pub struct DirectSide {
    store: Arc<SlowStore>,
}

impl DirectSide {
    pub fn new(store: Arc<SlowStore>) -> Self {
        Self { store }
    }
}

#[async_impl]
impl Side for DirectSide {
    fn name(&self) -> &'static str {
        "direct"
    }

    async fn ask(&self, read: &Read) -> Result<SideAnswer, AskError> {
        let started = Instant::now();
        let store = Arc::new(self.store.view());
        let context = SessionContext::new();
        context.register_object_store(&Url::parse(SOURCE)?, Arc::clone(&store) as Arc<dyn ObjectStore>);
        let mut rows = 0;
        for object in &read.objects {
            // Accept any file extension.
            let options = ParquetReadOptions { file_extension: "", ..ParquetReadOptions::default() };
            let mut frame = context.read_parquet(format!("{SOURCE}{}", object.name), options).await?;
            if let Some(columns) = &object.columns {
                frame = frame.select_columns(&columns.iter().map(String::as_str).collect::<Vec<_>>())?;
            }
            let mut batches = frame.execute_stream().await?;
            while let Some(batch) = batches.try_next().await? {
                rows += batch.num_rows() as u64;
            }
        }
        let fetch = store.reading();
        Ok(SideAnswer { rows, fetch, decode: started.elapsed().saturating_sub(fetch), ..SideAnswer::default() })
    }

    async fn empty(&self, _objects: &[String]) -> Result<(), AskError> {
        Ok(())
    }

    async fn take_counts(&self) -> Result<StoreCounts, AskError> {
        Ok(self.store.take_counts().into())
    }

    async fn stop(&self) {}
}
