//! The engine behind `Cache.sql`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use datafusion::catalog::{CatalogProvider as _, MemoryCatalogProvider, MemorySchemaProvider, SchemaProvider, TableProvider};
use datafusion::common::{Result, plan_err};
use datafusion::execution::context::{SQLOptions, SessionState};
use datafusion::logical_expr::TableType;
use datafusion::prelude::{DataFrame, SessionConfig, SessionContext};
use datafusion::sql::parser::{DFParserBuilder, Statement};
use datafusion::sql::sqlparser::dialect::{GenericDialect, dialect_from_str};
use datafusion::sql::sqlparser::parser::ParserError;
use datafusion::sql::sqlparser::tokenizer::Tokenizer;
use flightcache::Client;
use flightcache::datafusion::{Cache, to_datafusion};
use flightcache_datafusion::{identifiers, number_placeholders, with_exact_literals};

/// A session whose tables are those that are registered, those that the server has names for, and any URL: `FROM 's3://lake/trips/*.parquet'`.
#[derive(Clone)]
pub(crate) struct Engine {
    pub(crate) session: SessionContext,
    tables: Arc<SessionTables>,
}

impl Engine {
    pub(crate) fn new(client: &Client) -> Result<Self> {
        let config = SessionConfig::new().with_information_schema(true);
        let names = config.options().catalog.clone();
        let state = SessionContext::new_with_config(config).into_state_builder();
        let session: SessionContext = with_exact_literals(flightcache::datafusion::with_rules(state, None)).build().into();
        let tables = Arc::new(SessionTables {
            client: client.clone(),
            registered: MemorySchemaProvider::new(),
            of_server: Mutex::default(),
        });
        let catalog = MemoryCatalogProvider::new();
        catalog.register_schema(&names.default_schema, Arc::clone(&tables) as _)?;
        session.register_catalog(names.default_catalog, Arc::new(catalog));
        Ok(Self { session, tables })
    }

    /// Plans one statement, which may write nothing.
    pub(crate) async fn plan(&self, sql: &str) -> Result<DataFrame> {
        let state = self.session.state();
        let statement = parse(sql, &state)?;
        // The server's names may change at any time.
        let named = state.resolve_table_references(&statement)?;
        if named.iter().any(|name| !is_url(name.table()) && !self.tables.table_exist(name.table())) {
            let sources = Cache::sources(&self.tables.client).await.map_err(to_datafusion)?;
            *self.tables.of_server() = sources.tables;
        }
        let plan = identifiers::plan_statement(&state, statement, sql).await?;
        SQLOptions::new().with_allow_dml(false).verify_plan(&plan)?;
        self.session.execute_logical_plan(plan).await
    }
}

fn parse(sql: &str, state: &SessionState) -> Result<Statement> {
    let dialect = dialect_from_str(state.config_options().sql_parser.dialect).unwrap_or_else(|| Box::new(GenericDialect));
    let mut tokens = Tokenizer::new(&*dialect, sql).tokenize_with_location().map_err(ParserError::from)?;
    number_placeholders(&mut tokens);
    let mut statements = DFParserBuilder::new(tokens).with_dialect(&*dialect).build()?.parse_statements()?;
    let (Some(statement), 0) = (statements.pop_front(), statements.len()) else {
        return plan_err!("one statement at a time is taken");
    };
    Ok(statement)
}

/// Registered names hide those of the server.
#[derive(Debug)]
struct SessionTables {
    client: Client,
    registered: MemorySchemaProvider,
    /// URLs by name, as the server last told them.
    of_server: Mutex<BTreeMap<String, String>>,
}

impl SessionTables {
    fn of_server(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.of_server.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_url(name: &str) -> bool {
    name.contains("://")
}

#[async_trait]
impl SchemaProvider for SessionTables {
    fn table_names(&self) -> Vec<String> {
        let mut names = self.registered.table_names();
        names.extend(self.of_server().keys().filter(|name| !self.table_exist(name)).cloned());
        names
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        let url = if is_url(name) { Some(name.to_owned()) } else { self.of_server().get(name).cloned() };
        match (self.registered.table(name).await?, url) {
            (None, Some(url)) => Ok(Some(self.client.table(&url).await?)),
            (registered, _) => Ok(registered),
        }
    }

    /// Without opening the table.
    async fn table_type(&self, name: &str) -> Result<Option<TableType>> {
        let registered = self.registered.table_type(name).await?;
        Ok(registered.or_else(|| self.of_server().contains_key(name).then_some(TableType::Base)))
    }

    fn register_table(&self, name: String, table: Arc<dyn TableProvider>) -> Result<Option<Arc<dyn TableProvider>>> {
        self.registered.register_table(name, table)
    }

    fn deregister_table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        self.registered.deregister_table(name)
    }

    fn table_exist(&self, name: &str) -> bool {
        self.registered.table_exist(name)
    }
}
