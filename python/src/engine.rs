//! The engine behind `Cache.sql`.

mod saved;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::compute::cast;
use arrow::datatypes::Schema;
use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{CatalogProvider as _, MemoryCatalogProvider, MemorySchemaProvider, SchemaProvider, TableProvider};
use datafusion::common::{Result, TableReference, plan_err};
use datafusion::datasource::MemTable;
use datafusion::execution::context::{SQLOptions, SessionState, TaskContext};
use datafusion::logical_expr::{DdlStatement, LogicalPlan, TableType};
use datafusion::physical_plan::stream::{RecordBatchReceiverStreamBuilder, RecordBatchStreamAdapter};
use datafusion::physical_plan::{ExecutionPlan, SendableRecordBatchStream, execute_stream};
use datafusion::prelude::{DataFrame, SessionConfig, SessionContext};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::Statement as Sql;
use datafusion::sql::sqlparser::dialect::{GenericDialect, dialect_from_str};
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};
use flightcache::Client;
use flightcache_datafusion::to_datafusion;
use flightcache_frontend::error::{from_datafusion, hint, labelled};
use flightcache_frontend::{Text, identifiers, time_travel};
use flightcache_functions::{set_time_zone, table_as_of};
use flightcache_macros::async_impl;
use flightcache_piece::with_wide_keys;
use flightcache_pipeline::Profile;
use futures::future::ok;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio_util::sync::CancellationToken;

pub(crate) use self::saved::SavedSession;
use self::saved::ViewText;
use crate::catalogs::CatalogTables;
use crate::connection::{Connection, Settings};
use crate::parameters::Parameters;
use crate::runtime::lock;
use crate::view;
use crate::writes::{Place, Refresh, WriteRouter};

/// How long a statement that lists tables waits for the server's catalogs.
const CATALOG_WAIT: Duration = Duration::from_secs(30);
/// How long the server may wait for table listings when a statement names an unknown table. Any nonzero wait makes the server
/// search for new tables, if table discovery is enabled. The wait must be exactly 1 ms, because only then does the server also
/// return the discovered tables that its listings normally omit.
const DISCOVERY_WAIT: Duration = Duration::from_millis(1);

tokio::task_local! {
    /// A task-local flag that is set while a statement opens the tables that it names. An unreadable table is an error only
    /// while the flag is set. Without the flag, tables are merely being listed.
    static IS_NAMED: ();
}

/// The DataFusion session behind `Cache.sql`. It resolves registered tables, the server's named tables, and any quoted URL, as in
/// `FROM 's3://lake/trips/*.parquet'`.
#[derive(Clone)]
pub(crate) struct Engine {
    pub(crate) session: SessionContext,
    tables: Arc<SessionTables>,
    settings: Arc<Settings>,
}

impl Engine {
    pub(crate) fn new(connection: &Arc<Connection>) -> Result<Self> {
        let config = SessionConfig::new().with_information_schema(true);
        let names = config.options().catalog.clone();
        let session: SessionContext = flightcache_pipeline::session(Profile::Python, config, Arc::default())?.into();
        let tables = Arc::new(SessionTables {
            connection: Arc::clone(connection),
            view_texts: Mutex::default(),
            registered: MemorySchemaProvider::new(),
            registered_texts: Mutex::default(),
            of_server: Mutex::default(),
            zone: Mutex::default(),
            has_written: AtomicBool::new(false),
        });
        let catalog = MemoryCatalogProvider::new();
        catalog.register_schema(&names.default_schema, Arc::clone(&tables) as _)?;
        session.register_catalog(names.default_catalog, Arc::new(catalog));
        Ok(Self { session, tables, settings: Arc::default() })
    }

    fn client(&self) -> Result<&Client> {
        self.tables.connection.client().map_err(to_datafusion)
    }

    /// Opens the table `text` and registers it as `name`, replacing any table of that name.
    pub(crate) async fn register(&self, name: &str, text: &str) -> Result<()> {
        let table = view::open(&self.tables.connection, text).await?;
        self.session.deregister_table(name)?;
        self.session.register_table(name, Arc::clone(&table))?;
        let name = TableReference::from(name).table().to_owned();
        // Record the table's URL only if the table was registered in the default schema. A qualified `name` may have put it in
        // another schema.
        if self
            .tables
            .registered
            .table(&name)
            .await?
            .is_some_and(|found| std::ptr::addr_eq(Arc::as_ptr(&found), Arc::as_ptr(&table)))
        {
            lock(&self.tables.registered_texts).insert(name, text.to_owned());
        }
        Ok(())
    }

    /// Registers in-memory batches as the table `name`, replacing any table of that name.
    pub(crate) fn register_rows(&self, name: &str, schema: &Schema, batches: Vec<RecordBatch>) -> Result<()> {
        // The metadata is dropped, because pandas' metadata would reach every result and give it this frame's index and types.
        let schema = Arc::new(Schema::new(schema.fields().iter().map(|field| with_wide_keys(field)).collect::<Vec<_>>()));
        let plain = |batch: RecordBatch| {
            let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
            let columns = batch.columns().iter().zip(schema.fields()).map(|(column, field)| cast(column, field.data_type()));
            RecordBatch::try_new_with_options(Arc::clone(&schema), columns.collect::<Result<_, _>>()?, &options)
        };
        let batches = batches.into_iter().map(plain).collect::<Result<_, _>>()?;
        let table = MemTable::try_new(schema, vec![batches])?;
        self.session.deregister_table(name)?;
        self.session.register_table(name, Arc::new(table)).map(drop)
    }

    /// Fails if a statement for the server refers to a table that is registered only in this local session. On the server, that
    /// name would mean a different table or none.
    pub(crate) fn check_for_server(&self, sql: &str) -> Result<()> {
        let own = self.tables.registered.table_names();
        if own.is_empty() {
            return Ok(());
        }
        let state = self.session.state();
        let text = Text::new(sql);
        let has_tables = |statement: &Statement| match statement {
            Statement::Statement(sql) => {
                matches!(**sql, Sql::Query(_) | Sql::Insert(_) | Sql::CreateTable(_) | Sql::CreateView(_))
            }
            _ => matches!(statement, Statement::CopyTo(_) | Statement::Explain(_)),
        };
        // DataFusion does not find the table names in `DROP`, and cannot parse all of the server's statements. In those cases,
        // every word is treated as a possible table name.
        let named = if let Some(statement) = parse(&text, &state).ok().filter(has_tables) {
            state.resolve_table_references(&statement)?
        } else {
            let tokens = Tokenizer::new(&GenericDialect, sql).tokenize().unwrap_or_default().into_iter();
            tokens
                .filter_map(|token| if let Token::Word(word) = token { Some(TableReference::bare(word.value)) } else { None })
                .collect()
        };
        let is_own = |name: &&TableReference| {
            let table = time_travel::split_name(name.table()).0.to_lowercase();
            name.schema().is_none_or(|schema| schema == "public") && own.iter().any(|own| own.to_lowercase() == table)
        };
        match named.iter().find(is_own) {
            Some(name) => {
                plan_err!("{:?} is a name of this connection, which the server does not know: use cache.sql", name.table())
            }
            None => Ok(()),
        }
    }

    /// Records that this session has written data. A write may change a table's schema, so every later statement reopens the
    /// registered tables to get their current schemas.
    pub(crate) fn note_write(&self) {
        self.tables.has_written.store(true, Ordering::Relaxed);
    }

    /// Plans one statement, or runs it on the server if it writes. Also returns a warning for the user, if there is one.
    pub(crate) async fn statement(&self, sql: &str, parameters: Option<Parameters>) -> Result<(DataFrame, Option<&'static str>)> {
        let mut state = self.session.state();
        let zone = state.config_options().execution.time_zone.clone();
        set_time_zone(&mut state, zone.as_deref())?;
        lock(&self.tables.zone).clone_from(&zone);
        let text = Text::new(sql);
        if let Some(Refresh { bare_name }) = Refresh::parse(&text) {
            return Ok((self.refresh(sql, bare_name).await?, None));
        }
        let mut statement = parse(&text, &state).map_err(|error| labelled(hint::for_syntax(from_datafusion(&error), sql)))?;
        crate::time_zone::check_setting(&mut statement)?;
        let own_names = self.tables.registered.table_names();
        let router = WriteRouter { client: self.client()?, session: &self.session, own_names };
        let Place::Session { warning } = router.place(&mut statement).await? else {
            self.note_write();
            return Ok((router.run_at_server(&statement, sql, parameters.is_some()).await?, None));
        };
        let planned = Box::pin(self.plan(state, statement, &text, sql)).await;
        let planned = crate::catalogs::explain_missing(planned, self.client()?).await?;
        Ok((if let Some(parameters) = parameters { parameters.bind(planned, &text)? } else { planned }, warning))
    }

    /// Runs `REFRESH TABLE` on the server. If `name` is registered in this session, the table behind that name is refreshed.
    async fn refresh(&self, sql: &str, name: Option<String>) -> Result<DataFrame> {
        self.note_write();
        let client = self.client()?;
        match name.and_then(|name| lock(&self.tables.registered_texts).get(&name).cloned()) {
            Some(table) => client.refresh(&table).await.map_err(to_datafusion)?,
            None => client.sql(sql).await.map_err(to_datafusion)?.try_for_each(|_| ok(())).await.map_err(to_datafusion)?,
        }
        self.session.read_batches([])
    }

    /// Plans a statement that writes nothing outside the session.
    async fn plan(&self, mut state: SessionState, statement: Statement, text: &Text, sql: &str) -> Result<DataFrame> {
        // The server's table names may change at any time, so they are fetched again for each statement that may need them.
        let named = state.resolve_table_references(&statement)?;
        let mut in_catalogs = CatalogTables::default();
        let defaults = state.config_options().catalog.clone();
        let zone = lock(&self.tables.zone).clone();
        let in_schema =
            |name: &TableReference| name.schema().filter(|schema| *schema != defaults.default_schema).map(str::to_owned);
        let is_own = |name: &TableReference| self.session.table_exist(name.clone()).unwrap_or(false);
        if named.iter().any(|name| self.tables.may_be_of_server(name.table()) || in_schema(name).is_some() && !is_own(name)) {
            let wait = if lists_tables(&statement, &named) { CATALOG_WAIT } else { Duration::ZERO };
            let mut tables = self.client()?.tables(wait).await.map_err(to_datafusion)?;
            let is_unknown = |name: &TableReference| {
                let table = time_travel::split_name(name.table()).0;
                let listed = in_schema(name).map_or_else(|| table.to_owned(), |schema| format!("{schema}/{table}"));
                name.catalog().is_none()
                    && name.schema() != Some(INFORMATION_SCHEMA)
                    && !(is_url(table) || is_own(name) || state.table_functions().contains_key(table))
                    && matches!(text_among(&tables, &listed), Ok(None))
            };
            if wait.is_zero() && named.iter().any(is_unknown) {
                tables = self.client()?.tables(DISCOVERY_WAIT).await.map_err(to_datafusion)?;
            }
            // A table of an external catalog is listed with its own name in place of a URL.
            let (listed, mut own): (BTreeMap<_, _>, BTreeMap<_, _>) = tables.into_iter().partition(|(name, text)| name == text);
            for text in listed.into_values() {
                in_catalogs.add_listed(text);
            }
            if matches!(&statement, Statement::Statement(sql) if matches!(**sql, Sql::ShowColumns { .. })) {
                // `SHOW COLUMNS` looks up the table's name case-sensitively in `information_schema`. To accept a name in
                // another letter case, also register the table under the name that the user wrote.
                for name in named.iter().filter(|name| name.schema() != Some(INFORMATION_SCHEMA)) {
                    if let Some(text) = text_among(&own, name.table())? {
                        own.insert(name.table().to_owned(), text);
                    }
                }
            }
            in_catalogs.add_in_schemas(&defaults.default_catalog, &own, &named, zone.as_deref());
            *lock(&self.tables.of_server) = own;
        }
        in_catalogs.add_named(&defaults.default_catalog, &named, zone.as_deref());
        in_catalogs.register(&mut state, &self.tables.connection)?;
        let plan = IS_NAMED.scope((), identifiers::plan_text(&state, statement, text)).await.map_err(|error| {
            let mut known = self.tables.registered.table_names();
            known.extend(lock(&self.tables.of_server).keys().cloned());
            hint::for_table(error, |schema, table| hint::near_tables(schema, table, known.iter().map(|name| ("public", &**name))))
        })?;
        identifiers::hidden_alias_warnings(&state, text, &plan)?.iter().for_each(crate::runtime::queue_warning);
        let mut plan = flightcache_pipeline::with_distinct_calls(flightcache_frontend::drop_unused_columns(plan)?, |_| false)?;
        SQLOptions::new().with_allow_dml(false).verify_plan(&plan)?;
        // For `CREATE TABLE AS`, run the query here and give `DataFusion` only the resulting rows. `DataFusion` would otherwise
        // optimise the query twice, and confuse the helper columns that the two passes add.
        if let LogicalPlan::Ddl(DdlStatement::CreateMemoryTable(table)) = &mut plan
            && (table.or_replace || !self.session.table_exist(table.name.clone())?)
        {
            let rows = execute(DataFrame::new(state, LogicalPlan::clone(&table.input))).await?;
            let rows = MemTable::try_new(rows.schema(), vec![rows.try_collect().await?])?;
            table.input = Arc::new(self.session.read_table(Arc::new(rows))?.into_unoptimized_plan());
        }
        let is_setting = matches!(plan, LogicalPlan::Statement(_));
        let view = if let LogicalPlan::Ddl(DdlStatement::CreateView(view)) = &plan { Some(view.name.clone()) } else { None };
        let planned = self.session.execute_logical_plan(plan).await?;
        if is_setting {
            self.settings.note(sql);
        }
        if let Some(view) = view.filter(|view| view.schema().is_none_or(|schema| schema == defaults.default_schema)) {
            let inputs = named.iter().map(|name| name.table().to_lowercase()).collect();
            lock(&self.tables.view_texts).insert(view.table().to_owned(), ViewText { statement: sql.to_owned(), inputs });
        }
        Ok(planned)
    }
}

/// Plans a query, and runs it with [`execute_plan`].
pub(crate) async fn execute(query: DataFrame) -> Result<SendableRecordBatchStream> {
    let (mut state, plan) = query.into_parts();
    // Round-robin repartitioning would lose the order of a server view's batches.
    state.config_mut().options_mut().optimizer.enable_round_robin_repartition &= !view::is_read_by(&plan)?;
    let query = DataFrame::new(state, plan);
    let context = Arc::new(query.task_ctx());
    execute_plan(query.create_physical_plan().await?, context)
}

/// Runs a plan in a separate task, so that the waiting thread can handle signals. The task starts when the stream is first
/// polled. Dropping the stream cancels the task and its joins.
pub(crate) fn execute_plan(plan: Arc<dyn ExecutionPlan>, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
    let ended = CancellationToken::new();
    let plan = flightcache_pipeline::end_joins_with(&ended, flightcache_pipeline::replay_held_rows(plan)?)?;
    let schema = plan.schema();
    let start = futures::future::lazy(move |_| {
        let mut task = RecordBatchReceiverStreamBuilder::new(plan.schema(), 1);
        let sender = task.tx();
        task.spawn(async move {
            let mut batches = execute_stream(plan, context)?;
            while let Some(batch) = batches.try_next().await?
                && sender.send(Ok(batch)).await.is_ok()
            {}
            Ok(())
        });
        let running = ended.drop_guard();
        task.build().inspect(move |_| _ = &running)
    });
    Ok(Box::pin(RecordBatchStreamAdapter::new(schema, start.flatten_stream())))
}

/// Returns whether a statement needs the names of all tables. This is true for `SHOW TABLES` and for queries of
/// `information_schema`, but not for other `SHOW` statements.
fn lists_tables(statement: &Statement, named: &[TableReference]) -> bool {
    matches!(statement, Statement::Statement(sql) if matches!(**sql, Sql::Query(_) | Sql::ShowTables { .. }))
        && named.iter().any(|name| name.schema() == Some(INFORMATION_SCHEMA))
}

fn parse(text: &Text, state: &SessionState) -> Result<Statement> {
    let dialect = dialect_from_str(state.config_options().sql_parser.dialect).unwrap_or_else(|| Box::new(GenericDialect));
    let mut statements = time_travel::parse_statements(identifiers::tokens_of(state, text)?, &*dialect)?;
    let (Some(statement), 0) = (statements.pop_front(), statements.len()) else {
        return plan_err!("one statement at a time is taken");
    };
    Ok(statement)
}

/// The tables of the session's default schema. Registered names hide the server's names.
///
/// The locks guard map operations only.
#[derive(Debug)]
struct SessionTables {
    connection: Arc<Connection>,
    registered: MemorySchemaProvider,
    /// The URL or server-side name from which each registered table was opened, by registered name. SQL views have no entry.
    registered_texts: Mutex<BTreeMap<String, String>>,
    view_texts: Mutex<BTreeMap<String, ViewText>>,
    /// The URLs of the server's tables by name, as the server last reported them.
    of_server: Mutex<BTreeMap<String, String>>,
    /// The time zone of the statement that is being planned, in which its `TIMESTAMP AS OF` is read.
    zone: Mutex<Option<String>>,
    has_written: AtomicBool,
}

impl SessionTables {
    fn may_be_of_server(&self, name: &str) -> bool {
        let (name, _) = time_travel::split_name(name);
        !is_url(name) && !self.table_exist(name)
    }

    /// Returns the URL or server-side name of the table `name`, or `None` for a SQL view or an unknown name.
    fn text(&self, name: &str) -> Result<Option<String>> {
        if self.table_exist(name) {
            Ok(lock(&self.registered_texts).get(name).cloned())
        } else if is_url(name) {
            Ok(Some(name.to_owned()))
        } else {
            text_among(&lock(&self.of_server), name)
        }
    }
}

/// Looks up the URL of the server's table `name`. If there is no exact match, a name that differs only in letter case is
/// accepted.
fn text_among(tables: &BTreeMap<String, String>, name: &str) -> Result<Option<String>> {
    if let Some(text) = tables.get(name) {
        return Ok(Some(text.clone()));
    }
    let spelling = identifiers::table_spelling(tables.keys(), name).map_err(to_datafusion)?;
    Ok(spelling.and_then(|spelling| tables.get(spelling)).cloned())
}

fn is_url(name: &str) -> bool {
    name.contains("://")
}

#[async_impl]
impl SchemaProvider for SessionTables {
    fn table_names(&self) -> Vec<String> {
        let mut names = self.registered.table_names();
        names.extend(lock(&self.of_server).keys().filter(|name| !self.table_exist(name) && !name.contains('/')).cloned());
        names
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        let (name, as_of) = time_travel::split_name(name);
        match (self.registered.table(name).await?, self.text(name)?, as_of) {
            (_, Some(text), Some(as_of)) => {
                let text = table_as_of(&text, &as_of, lock(&self.zone).as_deref());
                Ok(Some(self.connection.open_table(&text).await?))
            }
            (Some(_), None, Some(_)) => plan_err!("{name:?} is a view or a table of this session, which has no versions"),
            (Some(registered), None, None) if saved::is_placeholder(&registered) && IS_NAMED.try_get().is_ok() => {
                plan_err!(
                    "the view {name:?} could not be created in this copy of its connection: deregister it, and create it again"
                )
            }
            (registered, Some(text), None) if registered.as_ref().is_none_or(saved::is_placeholder) => {
                match view::open(&self.connection, &text).await {
                    Err(_) if IS_NAMED.try_get().is_err() => Ok(registered),
                    opened => opened.map(Some),
                }
            }
            (Some(registered), Some(text), None) if self.has_written.load(Ordering::Relaxed) => {
                // If reopening fails, the old table is used, and its scan reports the error. Statements that only list or drop
                // the table still succeed.
                Ok(Some(view::open(&self.connection, &text).await.unwrap_or(registered)))
            }
            (registered, ..) => Ok(registered),
        }
    }

    /// Returns the table's type without opening the table.
    async fn table_type(&self, name: &str) -> Result<Option<TableType>> {
        let registered = self.registered.table_type(name).await?;
        Ok(registered.or_else(|| lock(&self.of_server).contains_key(name).then_some(TableType::Base)))
    }

    fn register_table(&self, name: String, table: Arc<dyn TableProvider>) -> Result<Option<Arc<dyn TableProvider>>> {
        lock(&self.view_texts).values_mut().for_each(|view| view.note_change_of(&name));
        self.registered.register_table(name, table)
    }

    fn deregister_table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        lock(&self.registered_texts).remove(name);
        lock(&self.view_texts).remove(name);
        lock(&self.view_texts).values_mut().for_each(|view| view.note_change_of(name));
        self.registered.deregister_table(name)
    }

    fn table_exist(&self, name: &str) -> bool {
        self.registered.table_exist(name)
    }
}
