//! Plans a statement without running it, to report its columns and parameters.

use std::sync::Arc;

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::common::ResolvedTableReference;
use flightcache_base::caller::Caller;
use flightcache_proto::Result;
use flightcache_table::ViewDefinition;
use futures::FutureExt as _;
use tokio::time::Instant;
use uuid::Uuid;

use super::Runner;
use super::freshness::Preparing;
use super::retry::{Attempt, AttemptPhase, Failure};
use crate::plan::Asked;
use crate::request::{Handle, StatementRequest};

/// A statement that was planned, but not run.
#[derive(Clone, Debug)]
pub struct PreparedStatement {
    /// The handle with which any server can run the statement.
    pub handle: Handle,
    /// The schema of the result. It has no fields if the statement returns no rows.
    pub schema: SchemaRef,
    /// One field for each parameter, in order. A field has the type Null if the statement does not determine its type.
    pub parameters: SchemaRef,
    /// Whether running the statement writes rows.
    pub is_write: bool,
}

impl Runner {
    /// Prepares a statement. For a write, this only sets `is_write`, and leaves the planning to the writer.
    pub(crate) async fn prepare(
        self: &Arc<Self>,
        mut request: StatementRequest,
        preparing: Preparing,
    ) -> Result<PreparedStatement> {
        let arrived_at = Instant::now();
        let registry = self.engine.tables().names();
        registry.catch_up().await;
        let handle = &mut request.handle;
        // Drop the handle's definition of any table that has been added to the configuration since the statement was prepared,
        // because configured tables take precedence.
        handle.tables.retain(|name, _| !registry.is_configured(name));
        // Each execution uses the current definitions of views. A definition in the statement's handle is used only if this
        // server has no record of that name.
        if handle.tables.values().any(|text| ViewDefinition::is_view(text)) {
            let recorded = registry.recorded_names();
            handle.tables.retain(|name, _| !recorded.contains(&name.to_lowercase()));
        }
        handle.partition = None;
        handle.id = if preparing == Preparing::Flight { Uuid::new_v4().into_bytes().to_vec() } else { Vec::new() };
        let request = Arc::new(request);
        let in_job = |attempt| {
            let task = Arc::clone(self).attempt_to_prepare(Arc::clone(&request), attempt, preparing, arrived_at);
            self.supervisor.plan_in_job(&request.meter, task.boxed()).boxed()
        };
        let attempts = self.until_done(Attempt::on_older_tables(preparing.earlier_than(arrived_at)), in_job);
        self.supervise_planning(&request, attempts.boxed()).await
    }

    async fn attempt_to_prepare(
        self: Arc<Self>,
        request: Arc<StatementRequest>,
        attempt: Attempt,
        preparing: Preparing,
        arrived_at: Instant,
    ) -> Result<PreparedStatement, Failure> {
        let mut request = StatementRequest::clone(&request);
        let to_run = preparing == Preparing::Flight;
        let query = match self.planner.read(&mut request)? {
            Asked::Query(query) => query,
            change => {
                self.check_change(&change, to_run, &request.caller)?;
                let empty = Arc::new(Schema::empty());
                let is_write = matches!(change, Asked::Write);
                return Ok(PreparedStatement { handle: request.handle, schema: Arc::clone(&empty), parameters: empty, is_write });
            }
        };
        let planned = self.planner.plan(&request, &query, attempt.opening()).boxed().await;
        let planned = planned.map_err(|error| Failure::at(AttemptPhase::Plan, error))?;
        if to_run {
            planned.analysed.check_bound()?;
        }
        let handle = Handle { tables: planned.scope.tables.names.created(), ..request.handle };
        flightcache_guard::exempt(|| self.arrivals.note(&handle, preparing, arrived_at));
        Ok(PreparedStatement {
            handle,
            schema: planned.schema(),
            parameters: Arc::clone(&planned.analysed.parameters),
            is_write: false,
        })
    }

    fn check_change(&self, change: &Asked, to_run: bool, caller: &Caller) -> Result<()> {
        match change {
            Asked::Name(change) => self.definitions.check(change, caller),
            Asked::Write => Ok(self.definitions.check_writing()?),
            // Apply a session change such as `SET` already during `GetFlightInfo`. Clients pick up the new session from that
            // response immediately, but from a `DoGet` stream only at its end, if at all.
            Asked::Session(statement) if to_run && caller.session().is_some() => Ok(statement.change_session(caller)?),
            _ => Ok(()),
        }
    }

    /// Returns the schema of a view, or of a table in any catalog.
    pub(crate) async fn columns_of(&self, name: ResolvedTableReference, caller: &Caller) -> Result<SchemaRef> {
        let listed = StatementRequest::new(Handle::of(format!("DESCRIBE {}", name.table)), caller, &Arc::default());
        let planner = Arc::clone(&self.planner);
        let request = listed.clone();
        self.plan_once(&listed, async move { planner.columns_of(&name, &request).await }.boxed()).await
    }
}
