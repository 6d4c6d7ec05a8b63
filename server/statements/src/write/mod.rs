//! Statements that write rows.
//!
//! ```text
//!  text --parse/write.rs--> Destination --target.rs--> a URL, with rights --------------------+
//!                           +-> a query, run as a statement of its own --insert.rs, assign.rs--> batches --> Engine::put
//! ```
//!
//! The put is outside the query's job. So the query has the usual admission, guard and restarts, and none of those can repeat the write: a
//! query starts over only before its first row. A query that fails, is cancelled or times out ends its batches with an error, which aborts the
//! put. So does dropping the request.

mod append;
mod assign;
mod completed_writes;
mod insert;
mod instants;
mod target;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_dialect::HEADING;
use flightcache_engine::engine::Engine;
use flightcache_proto::cause::{Cause, CausedError, Result};
use flightcache_proto::write::{PutMode, PutRequest};
use flightcache_proto::{Error, ErrorKind};
use flightcache_table::TableRegistry;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use self::completed_writes::CompletedWrites;
use self::insert::Insert;
pub(crate) use self::target::Target;
use crate::activity::listed_text;
use crate::parse::{Input, WriteStatement, fold_long_values};
use crate::request::{Handle, Parameters, StatementRequest};
use crate::run::{PreparedStatement, Preparing, Runner, RunningStatement};

pub(crate) type Batches = BoxStream<'static, Result<RecordBatch>>;

/// A write whose destination and rights were checked. Nothing is written before [`Sql::write`](crate::Sql::write).
pub struct PlannedWrite {
    /// The whole statement.
    handle: Handle,
    target: Target,
    rows: Rows,
    query: Option<InnerQuery>,
}

enum Rows {
    None(SchemaRef),
    OfQuery,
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
        // What is written keeps its columns and types, so they are those of whole tables.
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
    tables: Arc<TableRegistry>,
    runner: Arc<Runner>,
    completed: CompletedWrites,
}

impl Writer {
    pub(crate) fn new(engine: Arc<Engine>, runner: Arc<Runner>) -> Self {
        Self { tables: Arc::clone(engine.catalog().tables().names()), engine, runner, completed: CompletedWrites::default() }
    }

    pub(crate) async fn plan(&self, mut handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<PlannedWrite> {
        let zone = caller.time_zone()?;
        let is_ticket = !handle.id.is_empty();
        let id = Uuid::from_slice(&handle.id).unwrap_or_else(|_| Uuid::new_v4());
        handle.id = id.into_bytes().to_vec();
        let text = handle.sql.clone();
        let parsing = async move { Ok(WriteStatement::parse(&fold_long_values(text))?) };
        let listed = Handle { id: handle.id.clone(), ..Handle::of(listed_text(&handle.sql)) };
        let WriteStatement { destination, input } =
            self.runner.plan_once(&StatementRequest::new(listed, caller, meter), parsing.boxed()).await?;
        let mut target = self.target(destination, caller, meter).await?;
        // Other nodes do not know that a ticket was redeemed here.
        if is_ticket && target.request.mode == PutMode::Append {
            target.request.token = Some(id.to_string());
        }
        let (rows, query) = match input {
            Input::Columns(fields) => (Rows::None(Arc::new(Schema::new(fields))), None),
            Input::Query(query) => (Rows::OfQuery, Some(query)),
            Input::Insert { columns, values, query } => {
                let schema = target.schema.clone().ok_or_else(|| Error::internal("the table of an INSERT was not opened"))?;
                (Rows::Inserted(Insert::new(schema, &columns, values, zone)?), query)
            }
        };
        let query = query.map(|text| {
            let inner = Handle { id: handle.id.clone(), parameters: handle.parameters.clone(), ..Handle::of(text) };
            InnerQuery { runner: Arc::clone(&self.runner), request: StatementRequest::new(inner, caller, meter) }
        });
        Ok(PlannedWrite { handle, target, rows, query })
    }

    /// Checks a write and plans its query, to tell its parameters.
    pub(crate) async fn prepare(
        &self,
        prepared: PreparedStatement,
        preparing: Preparing,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        let PlannedWrite { rows, query, .. } = self.plan(prepared.handle.clone(), caller, meter).await?;
        let mut parameters = match query {
            Some(query) => self.runner.prepare(query.request, preparing).await?.parameters,
            None => Arc::new(Schema::empty()),
        };
        if let Rows::Inserted(insert) = rows {
            parameters = insert.parameters(&parameters, caller.postgres().is_some())?;
        }
        Ok(PreparedStatement { parameters, ..prepared })
    }

    /// Runs a write to its end. A ticket that has succeeded here before writes nothing.
    pub(crate) async fn run(&self, handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<RunningStatement> {
        let completion = self.completed.of(&handle, caller);
        let mut urls = Vec::new();
        let write = async {
            let planned = self.plan(handle, caller, meter).await?;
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
        let PlannedWrite { handle, target, rows, query } = planned;
        if target.is_skipped {
            return Ok((0, Vec::new()));
        }
        // Its queries have the same id, so they are listed with this text and cancelled with it.
        let known = self.runner.running.register(&handle, caller, meter, Instant::now());
        let bound = || handle.parameters.as_ref().map(|bound| stream::iter([bound.row().map_err(Into::into)]).boxed());
        let parameters = parameters.or_else(bound);
        let urls = Arc::new(OnceLock::new());
        let (schema, mut batches) = match (rows, query) {
            (Rows::None(schema), _) => (schema, stream::empty().boxed()),
            (Rows::Inserted(insert), query) => {
                (Arc::clone(insert.schema()), insert.batches(query, parameters, Arc::clone(&urls)))
            }
            (Rows::OfQuery, Some(query)) => {
                let parameters = only_row(parameters).await?;
                let answer = query.run(parameters.clone()).await?;
                let types = query.stored_types(&answer.schema, parameters).await?;
                urls.get_or_init(|| answer.urls);
                let (schema, batches) = as_table(&answer.schema, types, answer.batches);
                self.as_appended(&target, schema, batches, caller).await?
            }
            (Rows::OfQuery, None) => return Err(Error::internal("the write has no query").into()),
        };
        let stopped = self.runner.supervisor.stopped(caller, known.token());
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
        // The writer passes on only the error of the rows, and not its cause.
        let of_rows = Arc::new(OnceLock::new());
        let noted = Arc::clone(&of_rows);
        let batches = batches.map_err(move |error: CausedError| {
            noted.get_or_init(|| error.cause);
            error.error
        });
        let created = (target.request.mode == PutMode::Create).then(|| target.request.url.clone());
        let error = match self.engine.put_partitioned(target.request, target.partition_by, schema, batches.boxed(), caller).await
        {
            Ok(written) => {
                caller.transaction().record_change(target.summary);
                return Ok(written.rows);
            }
            Err(error) => error,
        };
        if let Some(cause) = of_rows.get() {
            return Err(error.because(*cause));
        }
        match created.filter(|_| error.kind == ErrorKind::InvalidRequest) {
            Some(url) if self.engine.writer().is_taken(&url, caller).await == Ok(true) => {
                // Another writer may have been first.
                if target.if_not_exists { Ok(0) } else { Err(error.because(Cause::AlreadyExists)) }
            }
            _ => Err(error.into()),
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
                return Err(
                    Error::new(ErrorKind::Unsupported, "several rows of parameters; only INSERT takes more than one").into()
                );
            }
        }
    }
    Ok(row)
}

/// A query's rows as a new table has them. Its columns take NULL, even if the query has none.
fn as_table(answer: &Schema, types: Vec<DataType>, batches: Batches) -> (SchemaRef, Batches) {
    let fields = answer.fields().iter().zip(types).map(|(field, data_type)| {
        let mut field = Field::clone(field).with_nullable(true).with_data_type(data_type);
        field.metadata_mut().remove(HEADING);
        field
    });
    let schema = Arc::new(Schema::new_with_metadata(fields.collect::<Vec<_>>(), answer.metadata().clone()));
    let of_batches = Arc::clone(&schema);
    let batches = batches.map(move |batch| {
        let batch = batch?;
        let columns =
            batch.columns().iter().zip(of_batches.fields()).map(|(column, field)| instants::store(column, field.data_type()));
        RecordBatch::try_new(Arc::clone(&of_batches), columns.collect::<Result<_, Error>>()?)
            .map_err(|e| Error::invalid(e.to_string()).into())
    });
    (schema, batches.boxed())
}
