//! Statements that write rows.
//!
//! ```text
//!  text --parse/write.rs--> Destination --target.rs--> a URL, with rights --------------------+
//!                           +-> a query, run as a statement of its own --insert.rs--> batches --> Engine::put
//! ```
//!
//! The put runs outside the query's job. So the query has the usual admission, guard and restarts, and a restart cannot repeat
//! the write, because a query restarts only before its first row. A query that fails, is cancelled or times out ends its batches
//! with an error, which aborts the put. Dropping the request also aborts the put.

mod append;
mod insert;
mod instants;
mod target;

use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_dialect::HEADING;
use flightcache_engine::engine::Engine;
use flightcache_proto::cause::Cause;
use flightcache_proto::write::{PutMode, PutRequest};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::TableRegistry;
use flightcache_write::TableWriter;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use uuid::Uuid;

use self::insert::Insert;
pub(crate) use self::target::Target;
use crate::parse::{Input, WriteStatement, fold_long_values};
use crate::request::{Handle, Parameters, StatementRequest};
use crate::run::{PreparedStatement, Preparing, Runner, RunningStatement};

const MAX_TICKETS: NonZeroUsize = NonZeroUsize::new(4_096).expect("it is not zero");

type Batches = BoxStream<'static, Result<RecordBatch>>;
/// A cell that is set once a write has succeeded.
/// A second request waits for the first, and runs only if the first failed or was dropped.
type Completion = Arc<OnceCell<()>>;

/// A write whose destination and rights were checked. Nothing is written before [`Sql::write`](crate::Sql::write).
pub struct PlannedWrite {
    /// The handle of the whole write statement.
    handle: Handle,
    target: Target,
    rows: Rows,
}

enum Rows {
    None(SchemaRef),
    OfQuery(InnerQuery),
    Inserted(Insert),
}

/// The query within a write.
struct InnerQuery {
    runner: Arc<Runner>,
    request: StatementRequest,
}

impl InnerQuery {
    fn with(&self, parameters: Option<Parameters>) -> StatementRequest {
        let mut request = self.request.clone();
        request.handle.parameters = parameters;
        request
    }

    async fn run(&self, parameters: Option<Parameters>) -> Result<RunningStatement> {
        // Infer the query's schema from all files of its tables, not from a subset, because the write stores that schema
        // permanently.
        self.runner.run_query(self.with(parameters), true).await
    }
}

impl PlannedWrite {
    pub fn request(&self) -> &PutRequest {
        &self.target.request
    }
}

/// Runs the writes of a server.
pub(crate) struct Writer {
    engine: Arc<Engine>,
    files: Arc<TableWriter>,
    tables: Arc<TableRegistry>,
    runner: Arc<Runner>,
    /// The completion state of recent writes, by caller and ticket id. It keeps a write from running twice when a client or
    /// proxy retries `DoGet`, which they assume to be a read. The lock guards map operations only.
    completed: Mutex<LruCache<(String, Vec<u8>), Completion>>,
}

impl Writer {
    pub(crate) fn new(engine: Arc<Engine>, files: Arc<TableWriter>, runner: Arc<Runner>) -> Self {
        let tables = Arc::clone(engine.tables().names());
        Self { engine, files, tables, runner, completed: Mutex::new(LruCache::new(MAX_TICKETS)) }
    }

    pub(crate) async fn plan(&self, mut request: StatementRequest) -> Result<PlannedWrite> {
        let is_ticket = !request.handle.id.is_empty();
        let id = Uuid::from_slice(&request.handle.id).unwrap_or_else(|_| Uuid::new_v4());
        request.handle.id = id.into_bytes().to_vec();
        let StatementRequest { handle, caller, meter, .. } = &request;
        let zone = caller.time_zone()?;
        let text = handle.sql.clone();
        let parsing = async move { WriteStatement::parse(&fold_long_values(text)) };
        let WriteStatement { destination, input } = self.runner.plan_once(&request, parsing.boxed()).await?;
        let mut target = self.target(destination, caller, meter).await?;
        // Give the append an idempotency token, because the client may retry the same ticket on another node, which does not
        // know that it already ran here.
        if is_ticket && target.request.mode == PutMode::Append {
            target.request.token = Some(id.to_string());
        }
        let inner = |text: String| {
            let inner = Handle { id: handle.id.clone(), parameters: handle.parameters.clone(), ..Handle::of(text) };
            InnerQuery { runner: Arc::clone(&self.runner), request: StatementRequest::new(inner, caller, meter) }
        };
        let rows = match input {
            Input::Columns(fields) => Rows::None(Arc::new(Schema::new(fields))),
            Input::Query(query) => Rows::OfQuery(inner(query)),
            Input::Insert { columns, values, query } => {
                let schema = target.schema.clone().ok_or_else(|| Error::internal("the table of an INSERT was not opened"))?;
                Rows::Inserted(Insert::new(schema, &columns, values, query.map(inner), zone)?)
            }
        };
        Ok(PlannedWrite { handle: request.handle, target, rows })
    }

    /// Checks a write and plans its query, to report its parameters.
    pub(crate) async fn prepare(
        &self,
        prepared: PreparedStatement,
        preparing: Preparing,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        let rows = self.plan(StatementRequest::new(prepared.handle.clone(), caller, meter)).await?.rows;
        let mut parameters = match &rows {
            Rows::OfQuery(query) | Rows::Inserted(Insert { query: Some(query), .. }) => {
                self.runner.prepare(query.request.clone(), preparing).await?.parameters
            }
            _ => Arc::new(Schema::empty()),
        };
        if let Rows::Inserted(insert) = rows {
            parameters = insert.parameters(&parameters, caller.postgres().is_some())?;
        }
        Ok(PreparedStatement { parameters, ..prepared })
    }

    /// Runs a write to completion. A ticket that has already succeeded on this node writes nothing.
    pub(crate) async fn run(&self, request: StatementRequest) -> Result<RunningStatement> {
        let StatementRequest { handle, caller, meter, .. } = &request;
        let completion = if handle.id.is_empty() {
            Arc::default()
        } else {
            Arc::clone(self.completed.lock().get_or_insert((caller.name().to_owned(), handle.id.clone()), Arc::default))
        };
        let mut urls = Vec::new();
        let write = async {
            let planned = self.plan(request.clone()).await?;
            self.write(planned, None, caller, meter).await.map(|(_, read)| urls = read)
        };
        let write = write.boxed();
        completion.get_or_try_init(|| write).await?;
        Ok(RunningStatement { schema: Arc::new(Schema::empty()), batches: stream::empty().boxed(), urls })
    }

    pub(crate) async fn write(
        &self,
        planned: PlannedWrite,
        parameters: Option<Batches>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<(u64, Vec<String>)> {
        let PlannedWrite { handle, target, rows } = planned;
        if target.is_skipped {
            return Ok((0, Vec::new()));
        }
        let request = StatementRequest::new(handle, caller, meter);
        // Register the write as a running statement. The queries that it runs share its id. They therefore show the write's SQL
        // text in statement lists, and cancelling the write cancels them too.
        let known = self.runner.running.register(&request, Instant::now());
        let bound = || request.handle.parameters.as_ref().map(|bound| stream::iter([bound.row()]).boxed());
        let parameters = parameters.or_else(bound);
        let urls = Arc::new(OnceLock::new());
        let (schema, mut batches) = match rows {
            Rows::None(schema) => (schema, stream::empty().boxed()),
            Rows::Inserted(insert) => (Arc::clone(&insert.schema), insert.batches(parameters, Arc::clone(&urls))),
            Rows::OfQuery(query) => {
                let parameters = only_row(parameters).await?;
                let answer = query.run(parameters.clone()).await?;
                let types = query.stored_types(&answer.schema, parameters).await?;
                urls.get_or_init(|| answer.urls);
                let (schema, batches) = as_table(&answer.schema, types, answer.batches);
                self.as_appended(&target, schema, batches, caller).await?
            }
        };
        let stopped = self.runner.supervisor.stopped(caller, known.token.clone());
        let batches = async_stream::try_stream! {
            let mut stopped = stopped;
            loop {
                let batch = tokio::select! {
                    biased;
                    error = &mut stopped => Err(error),
                    batch = batches.try_next() => batch,
                };
                let Some(batch) = batch? else { break };
                yield batch;
            }
        };
        let rows = self.put(target, schema, batches.boxed(), caller).await?;
        meter.rows.fetch_add(rows, Ordering::Relaxed);
        Ok((rows, urls.get().cloned().unwrap_or_default()))
    }

    pub(crate) async fn put(&self, target: Target, schema: SchemaRef, batches: Batches, caller: &Caller) -> Result<u64> {
        caller.transaction().check_change(&target.summary)?;
        let created = (target.request.mode == PutMode::Create).then(|| target.request.url.clone());
        let put = self.files.put_partitioned(target.request, target.partition_by, schema, batches, caller);
        let error = match put.await {
            Ok(written) => {
                caller.transaction().record_change(target.summary);
                return Ok(written.rows);
            }
            Err(error) => error,
        };
        let meter = ScanMeter::charged_to(self.engine.ledger(), caller);
        match created.filter(|_| error.kind == ErrorKind::InvalidRequest && error.cause.is_none()) {
            Some(url) if meter.paying(self.files.targets.is_taken(&url, caller)).await == Ok(true) => {
                // Another writer may have created the table first.
                if target.if_not_exists { Ok(0) } else { Err(error.because(Cause::AlreadyExists)) }
            }
            _ => Err(error),
        }
    }
}

async fn only_row(parameters: Option<Batches>) -> Result<Option<Parameters>> {
    let Some(mut batches) = parameters else { return Ok(None) };
    let mut row = None;
    while let Some(batch) = batches.try_next().await? {
        match batch.num_rows() {
            0 => {}
            1 if row.is_none() => row = Some(Parameters::of_row(&batch)?),
            _ => {
                return Err(Error::new(ErrorKind::Unsupported, "several rows of parameters; only INSERT takes more than one"));
            }
        }
    }
    Ok(row)
}

/// Converts a query's rows to the schema of a new table. All columns are nullable, even if the query returns no NULL.
fn as_table(answer: &Schema, types: Vec<DataType>, batches: Batches) -> (SchemaRef, Batches) {
    let fields = answer.fields().iter().zip(types).map(|(field, data_type)| {
        let mut field = Field::clone(field).with_nullable(true).with_data_type(data_type);
        field.metadata_mut().remove(HEADING);
        field
    });
    let schema = Schema::new_with_metadata(fields.collect::<Vec<_>>(), answer.metadata().clone());
    converted(batches, schema, |column, field| instants::store(column, field.data_type()))
}

/// Converts batches to `schema`, by calling `convert` with each column and its new field.
fn converted(
    batches: Batches,
    schema: Schema,
    convert: impl Fn(&ArrayRef, &Field) -> Result<ArrayRef> + Send + 'static,
) -> (SchemaRef, Batches) {
    let schema = Arc::new(schema);
    let of_batches = Arc::clone(&schema);
    (schema, batches.map(move |batch| convert_columns(batch?.columns(), &of_batches, &convert)).boxed())
}

fn convert_columns(
    columns: &[ArrayRef],
    schema: &SchemaRef,
    convert: impl Fn(&ArrayRef, &Field) -> Result<ArrayRef>,
) -> Result<RecordBatch> {
    let columns = columns.iter().zip(schema.fields()).map(|(column, field)| convert(column, field)).collect::<Result<_>>()?;
    RecordBatch::try_new(Arc::clone(schema), columns).map_err(|e| Error::invalid(e.to_string()))
}
