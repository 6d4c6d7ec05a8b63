//! A baseline Flight server built from stock arrow-rs parts: a tonic server that runs `FlightDataEncoder` over batches in
//! memory.

use std::collections::HashMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, RecordBatch, UInt64Array};
use arrow::compute::take;
use arrow::datatypes::{DataType, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::reader::FileReader;
use arrow_flight::encode::FlightDataEncoderBuilder;
use arrow_flight::flight_service_server::{FlightService, FlightServiceServer};
use arrow_flight::{
    Action, ActionType, Criteria, Empty, FlightData, FlightDescriptor, FlightInfo, HandshakeRequest, HandshakeResponse, PollInfo,
    PutResult, SchemaResult, Ticket,
};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

type TonicResult<T> = Result<Response<T>, Status>;
type TonicStream<T> = BoxStream<'static, Result<T, Status>>;

/// The served tables, keyed by their file name without its extension.
struct Tables(HashMap<String, (SchemaRef, Arc<Vec<RecordBatch>>)>);

/// Starts a server for Arrow IPC files, and returns its address. A file's ticket is its name without the extension.
pub(super) fn serve(files: &[PathBuf]) -> Result<SocketAddr, Box<dyn std::error::Error>> {
    let mut tables = HashMap::new();
    for path in files {
        let name = path.file_stem().and_then(|name| name.to_str()).ok_or("a file without a name")?;
        let reader = FileReader::try_new_buffered(File::open(path)?, None)?;
        let (schema, batches) = (reader.schema(), reader.map(|batch| own(&batch?)).collect::<Result<Vec<_>, _>>()?);
        tables.insert(name.to_owned(), (schema, Arc::new(batches)));
    }
    let incoming = TcpIncoming::bind((Ipv4Addr::LOCALHOST, 0).into())?.with_nodelay(Some(true));
    let address = incoming.local_addr()?;
    let server = Server::builder().add_service(FlightServiceServer::new(Tables(tables)));
    tokio::spawn(server.serve_with_incoming(incoming));
    Ok(address)
}

/// Copies a batch so that each array has its own allocation, as in a server that decoded or computed the arrays.
///
/// The encoder splits batches by the allocated size of their buffers. Arrays read from a file are slices of one block, so
/// each would count as the size of the whole block.
fn own(batch: &RecordBatch) -> Result<RecordBatch, ArrowError> {
    let rows = UInt64Array::from_iter_values(0..batch.num_rows() as u64);
    let own = |array: &ArrayRef| -> Result<ArrayRef, ArrowError> {
        let array = take(array, &rows, None)?;
        Ok(match array.data_type() {
            DataType::Utf8View => Arc::new(array.as_string_view().gc()),
            DataType::BinaryView => Arc::new(array.as_binary_view().gc()),
            _ => array,
        })
    };
    RecordBatch::try_new(batch.schema(), batch.columns().iter().map(own).collect::<Result<_, _>>()?)
}

fn none<T>() -> TonicResult<T> {
    Err(Status::unimplemented("tables are served, nothing else"))
}

#[tonic::async_trait]
impl FlightService for Tables {
    type HandshakeStream = TonicStream<HandshakeResponse>;
    type ListFlightsStream = TonicStream<FlightInfo>;
    type DoGetStream = TonicStream<FlightData>;
    type DoPutStream = TonicStream<PutResult>;
    type DoExchangeStream = TonicStream<FlightData>;
    type DoActionStream = TonicStream<arrow_flight::Result>;
    type ListActionsStream = TonicStream<ActionType>;

    async fn do_get(&self, request: Request<Ticket>) -> TonicResult<Self::DoGetStream> {
        let ticket = request.into_inner().ticket;
        let name = std::str::from_utf8(&ticket).map_err(|_| Status::invalid_argument("a ticket is text"))?;
        let (schema, batches) = self.0.get(name).ok_or_else(|| Status::not_found(format!("no table {name}")))?;
        let (batches, count) = (Arc::clone(batches), batches.len());
        let batches = futures::stream::iter((0..count).map(move |at| Ok(batches[at].clone())));
        let encoder = FlightDataEncoderBuilder::new().with_schema(Arc::clone(schema));
        Ok(Response::new(encoder.build(batches).map_err(Into::into).boxed()))
    }

    async fn handshake(&self, _: Request<Streaming<HandshakeRequest>>) -> TonicResult<Self::HandshakeStream> {
        none()
    }

    async fn list_flights(&self, _: Request<Criteria>) -> TonicResult<Self::ListFlightsStream> {
        none()
    }

    async fn get_flight_info(&self, _: Request<FlightDescriptor>) -> TonicResult<FlightInfo> {
        none()
    }

    async fn poll_flight_info(&self, _: Request<FlightDescriptor>) -> TonicResult<PollInfo> {
        none()
    }

    async fn get_schema(&self, _: Request<FlightDescriptor>) -> TonicResult<SchemaResult> {
        none()
    }

    async fn do_put(&self, _: Request<Streaming<FlightData>>) -> TonicResult<Self::DoPutStream> {
        none()
    }

    async fn do_exchange(&self, _: Request<Streaming<FlightData>>) -> TonicResult<Self::DoExchangeStream> {
        none()
    }

    async fn do_action(&self, _: Request<Action>) -> TonicResult<Self::DoActionStream> {
        none()
    }

    async fn list_actions(&self, _: Request<Empty>) -> TonicResult<Self::ListActionsStream> {
        none()
    }
}
