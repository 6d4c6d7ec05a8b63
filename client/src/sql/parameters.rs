//! Statements with parameters, which are prepared and bound over Flight SQL. The handle holds both the statement and its
//! parameters, so the server keeps no state.

use arrow::array::RecordBatch;
use arrow_flight::sql::{
    ActionCreatePreparedStatementRequest, ActionCreatePreparedStatementResult, Any, CommandPreparedStatementQuery,
    DoPutPreparedStatementResult, ProstMessageExt as _,
};
use arrow_flight::utils::batches_to_flight_data;
use arrow_flight::{Action, FlightData, FlightDescriptor};
use bytes::Bytes;
use flightcache_proto::{Error, Result};
use futures::TryFutureExt as _;
use prost::Message as _;

use crate::client::Client;
use crate::connection::flight;
use crate::retry::{from_status, retrying};
use crate::scan::ScanStream;

impl Client {
    /// Like [`Client::sql`], with values for `?` or `$1`, `$2` and so on.
    ///
    /// `parameters` has one row, with a column for each parameter. If all columns are named like `$name`, they are matched by
    /// name.
    ///
    /// ```no_run
    /// # use std::sync::Arc;
    /// # use flightcache::arrow::array::{ArrayRef, Float64Array, RecordBatch};
    /// # async fn example(cache: flightcache::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let least = RecordBatch::try_from_iter([("$least", Arc::new(Float64Array::from(vec![100.0])) as ArrayRef)])?;
    /// let rows = cache.sql_with_parameters("SELECT count(*) FROM trips WHERE fare > $least", least).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn sql_with_parameters(&self, statement: impl Into<String>, parameters: RecordBatch) -> Result<ScanStream> {
        let request = ActionCreatePreparedStatementRequest { query: statement.into(), transaction_id: None };
        let action = Action::new("CreatePreparedStatement", request.as_any().encode_to_vec());
        let messages = batches_to_flight_data(&parameters.schema(), vec![parameters]);
        let messages = messages.map_err(|e| Error::invalid(format!("the parameters cannot be sent: {e}")))?;
        let command = retrying(|| bind(self, action.clone(), messages.clone())).await?;
        self.run_sql(&command).await
    }
}

/// Returns the command that runs the statement with its parameters.
async fn bind(client: &Client, action: Action, mut messages: Vec<FlightData>) -> Result<Vec<u8>> {
    let server = client.routes.contact_in_zone().await;
    let mut flight = flight(client.channel(&server));
    let bound = async {
        let mut request = tonic::Request::new(action);
        request.metadata_mut().insert("cookie", client.session.get());
        let result = flight.do_action(request).await?.into_inner().message().await?;
        let prepared =
            result.and_then(|result| Any::decode(result.body).ok()?.unpack::<ActionCreatePreparedStatementResult>().ok()?);
        let Some(prepared) = prepared else { return Ok(None) };
        messages[0].flight_descriptor = Some(FlightDescriptor::new_cmd(command(prepared.prepared_statement_handle)));
        let result = flight.do_put(futures::stream::iter(messages)).await?.into_inner().message().await?;
        Ok(result.and_then(|result| DoPutPreparedStatementResult::decode(result.app_metadata).ok()?.prepared_statement_handle))
    };
    let handle = client.routes.unless_sick(&server, true, Box::pin(bound.map_err(|status| from_status(&status)))).await;
    let handle = handle.inspect_err(|error| client.routes.turn_from(&server, error))?;
    handle.map(command).ok_or_else(|| Error::internal("the server sent no handle of the prepared statement"))
}

fn command(handle: Bytes) -> Vec<u8> {
    CommandPreparedStatementQuery { prepared_statement_handle: handle }.as_any().encode_to_vec()
}
