//! A client of the AWS Glue Data Catalog: `GetDatabases`, `GetTables`, `GetTable` and `GetPartitions`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flightcache_object::api::{self, ApiClient};
use flightcache_proto::{Error, ErrorKind, Result};
use http::{HeaderMap, HeaderValue};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use url::Url;

use super::glue_table::{GlueTable, Partition};
use super::protocol::{CatalogTable, Entry, ListedLocation, ListedTable, Pages, Protocol};
use super::settings::CatalogSettings;
use super::sigv4::{Signer, region};
use crate::definition::{CatalogPartitions, PartitionValues};

/// Number of partitions requested per page, which is the maximum that `GetPartitions` allows.
const PARTITIONS_PER_PAGE: u32 = 1_000;

pub(super) struct GlueCatalog {
    url: Url,
    catalog_id: Option<String>,
    headers: HeaderMap,
    client: ApiClient,
    signer: Signer,
}

/// A page of databases, tables or partitions.
#[derive(Deserialize)]
struct Page<T> {
    #[serde(rename = "DatabaseList", alias = "TableList", alias = "Partitions")]
    entries: Option<Vec<T>>,
    #[serde(rename = "NextToken")]
    next_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Database {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TableResponse {
    table: GlueTable,
}

impl GlueCatalog {
    /// Creates a client without making any request.
    pub(super) fn new(settings: &CatalogSettings, timeout: Duration) -> Result<Self> {
        let uri = match (&settings.uri, region(settings)) {
            (Some(uri), _) => uri.clone(),
            (None, Some(region)) if region.starts_with("cn-") => format!("https://glue.{region}.amazonaws.com.cn/"),
            (None, Some(region)) => format!("https://glue.{region}.amazonaws.com/"),
            (None, None) => return Err(Error::invalid("Glue needs a region: set region, or the variable AWS_REGION")),
        };
        Ok(Self {
            url: settings.endpoint("uri", &uri)?,
            catalog_id: settings.catalog_id.clone(),
            headers: settings.header_map()?,
            client: ApiClient::new(timeout)?,
            signer: Signer::new(settings, "glue")?,
        })
    }

    async fn call<T: DeserializeOwned + Send + 'static>(&self, target: &'static str, mut input: Value) -> Result<T> {
        if let Some(id) = &self.catalog_id {
            input["CatalogId"] = json!(id);
        }
        let mut request = api::post(&self.url, self.headers.clone(), "application/x-amz-json-1.1", input.to_string())?;
        request.headers_mut().insert("x-amz-target", HeaderValue::from_static(target));
        Ok(self.client.send(&request, Some(&self.signer)).await?)
    }

    /// Fetches all pages of a listing, and returns the result of `keep` for each entry. Entries are dropped page by page, because
    /// they contain whole schemas.
    async fn list<T: DeserializeOwned + Send + 'static, U>(
        &self,
        target: &'static str,
        mut input: Value,
        keep: impl Fn(T) -> Result<U>,
    ) -> Result<Vec<U>> {
        let mut kept = Vec::new();
        let mut pages = Pages::default();
        loop {
            let page: Page<T> = self.call(target, input.clone()).await?;
            let entries = page.entries.unwrap_or_default();
            let has_more = pages.advance(entries.len(), page.next_token)?;
            for entry in entries {
                kept.push(keep(entry)?);
            }
            if !has_more {
                return Ok(kept);
            }
            input["NextToken"] = json!(pages.token);
        }
    }

    /// Returns the description of a table, with its partitions. Fails if reading the files below the table's location would
    /// miss or mislabel a registered partition.
    async fn checked(&self, database: &str, table: &GlueTable) -> Result<CatalogTable> {
        let mut described = table.describe()?;
        let keys = table.key_names();
        if let CatalogTable::Parquet(definition) = &mut described
            && !keys.is_empty()
        {
            let values = if table.is_projected() {
                PartitionValues::Projected(table.projections(chrono::Utc::now().naive_utc())?)
            } else {
                let input = json!({
                    "DatabaseName": database,
                    "TableName": table.name,
                    "ExcludeColumnSchema": true,
                    "MaxResults": PARTITIONS_PER_PAGE,
                });
                let values = |partition: Partition| table.folder_values(definition.url(), &partition);
                PartitionValues::Registered(self.list("AWSGlue.GetPartitions", input, values).await?.into_iter().collect())
            };
            definition.of_catalog =
                Some((Arc::new(CatalogPartitions::new(&definition.to_string(), keys, values)), String::new()));
        }
        Ok(described)
    }
}

#[async_trait]
impl Protocol for GlueCatalog {
    async fn namespaces(&self, parent: &[String]) -> Result<Vec<Vec<String>>> {
        if !parent.is_empty() {
            return Ok(Vec::new());
        }
        self.list("AWSGlue.GetDatabases", json!({}), |database: Database| Ok(vec![database.name])).await
    }

    async fn tables(&self, namespace: &[String]) -> Result<Vec<ListedTable>> {
        let [database] = namespace else { return Ok(Vec::new()) };
        let listed = |table: GlueTable| {
            let location = table.location().filter(|_| table.describe().is_ok());
            Ok(ListedTable { name: table.name, location: location.map_or(ListedLocation::Unsupported, ListedLocation::At) })
        };
        self.list("AWSGlue.GetTables", json!({"DatabaseName": database}), listed).await
    }

    async fn load(self: Arc<Self>, namespace: &[String], table: &str, _is_read: bool) -> Result<Option<Entry>> {
        let [database] = namespace else { return Ok(None) };
        let table = match self.call("AWSGlue.GetTable", json!({"DatabaseName": database, "Name": table})).await {
            Ok(TableResponse { table }) => table,
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(Some(Entry { location: table.location(), table: self.checked(database, &table).await, vended: Vec::new() }))
    }
}
