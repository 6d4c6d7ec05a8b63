//! The tables that describe the server itself: `information_schema`, `pg_catalog` and `system`, and the queries behind `SHOW`.

mod definition_text;
mod function_names;
mod information_schema;
mod pg_catalog;
mod pg_columns;
mod show;
mod system;
mod system_activity;
mod system_history;

use std::sync::{Arc, OnceLock};

use datafusion::catalog::TableProvider;
use datafusion::common::ResolvedTableReference;
use flightcache_postgres::catalog::Listing;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;

pub(crate) use self::definition_text::{create_table, identifier, in_parentheses, qualified};
pub(crate) use self::function_names::FunctionNames;
pub(crate) use self::information_schema::{InformationSchema, ListingScope};
pub(crate) use self::pg_catalog::default_scope;
pub(crate) use self::show::show_query;
pub(crate) use self::system::SYSTEM_SCHEMA;
use crate::activity::Activity;
use crate::resolve::Tables;

/// The server's catalog and activity, as one statement sees them.
#[derive(Clone)]
pub(crate) struct StatementCatalog {
    tables: Arc<Tables>,
    /// The cluster's running statements, connections and usage. They are always filtered by the rights of the statement's
    /// caller, never by those of a view's owner.
    pub(crate) activity: Activity,
    /// The list of names from which the `pg_catalog` tables are built. It is created on first use.
    listing: Arc<OnceCell<Arc<Listing>>>,
    /// The result of [`Self::has_default_scope`].
    has_default_scope: Arc<OnceLock<bool>>,
    /// Why `listing` lacks the tables of a source or a catalog.
    listing_failure: Arc<OnceLock<flightcache_proto::Error>>,
    /// Set if the statement mentions `pg_type`.
    reads_types: Arc<OnceLock<()>>,
}

impl StatementCatalog {
    pub(crate) fn new(tables: Arc<Tables>, activity: Activity) -> Self {
        Self {
            tables,
            activity,
            listing: Arc::default(),
            has_default_scope: Arc::default(),
            listing_failure: Arc::default(),
            reads_types: Arc::default(),
        }
    }
}

/// Opens the relations whose columns a listing shows.
/// A view has to be planned for that, so the module `plan` implements this trait.
pub(crate) trait Relations: std::fmt::Debug + Send + Sync {
    /// Opens a table or view. If the relation cannot be read, logs the error and returns `None`.
    fn open_listed(self: Arc<Self>, name: ResolvedTableReference) -> BoxFuture<'static, Option<Arc<dyn TableProvider>>>;
}

pub(crate) fn reference([catalog, schema, table]: [&str; 3]) -> ResolvedTableReference {
    ResolvedTableReference { catalog: catalog.into(), schema: schema.into(), table: table.into() }
}
