//! The engine behind `Cache.sql`.

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::catalog::{DynamicFileCatalog, TableProvider, UrlTableFactory};
use datafusion::common::Result;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache::Client;
use flightcache::datafusion::{Cache, to_datafusion};

/// A session whose tables are those that are registered, those that the server has names for, and any URL: `FROM 's3://lake/trips/*.parquet'`.
pub(crate) fn session(client: &Client) -> SessionContext {
    let session = SessionContext::new_with_config(SessionConfig::new().with_information_schema(true));
    let registered = Arc::clone(session.state_ref().read().catalog_list());
    let catalogs = DynamicFileCatalog::new(registered, Arc::new(UrlTables(client.clone())));
    let session = session.into_state_builder().with_catalog_list(Arc::new(catalogs));
    flightcache::datafusion::with_rules(session, None).build().into()
}

/// Tables by their URL, or by the server's name for it.
#[derive(Debug)]
struct UrlTables(Client);

#[async_trait]
impl UrlTableFactory for UrlTables {
    async fn try_new(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        if name.contains("://") {
            return Ok(Some(self.0.table(name).await?));
        }
        // They may change at any time.
        let named = Cache::sources(&self.0).await.map_err(to_datafusion)?.tables;
        Ok(match named.get(name) {
            Some(url) => Some(self.0.table(url).await?),
            None => None,
        })
    }
}
