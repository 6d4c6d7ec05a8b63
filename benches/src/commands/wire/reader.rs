//! The readers that are written in Rust: Flightcache's client, its receiver against another server, and arrow-flight's client.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::{cast, sum};
use arrow::datatypes::{DataType, Int64Type};
use arrow_flight::{FlightClient, Ticket};
use bytes::Bytes;
use flightcache::receive::{Frame, Payload, do_get};
use flightcache::{Client, Exchange, RowTemplate, ScanRequest, Transfer};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::transport::{Channel, Endpoint};

use super::process::{ReadRequest, ReadResult};
use super::tls;

/// The maximum HTTP/2 frame size in bytes. This and the window sizes below match the settings of Flightcache's client.
const FRAME_BYTES: u32 = 4 << 20;
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The client implementation that reads from the server in the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Kind {
    /// Flightcache's Rust client.
    Flightcache,
    /// Flightcache's client, sending all requests over one `DoExchange` stream. Each request reads all rows of a small object.
    Exchange,
    /// Only the receiving and decoding code of Flightcache's client. It can read from any Flight server.
    Receiver,
    /// arrow-flight's client.
    ArrowRs,
}

/// A reader and its connections.
pub(super) struct Reader {
    kind: Kind,
    /// The open connections, keyed by server address.
    connections: HashMap<String, Connection>,
}

#[derive(Clone)]
enum Connection {
    Flightcache(Client),
    Exchange(Exchange, RowTemplate, Arc<[u64]>),
    Receiver(Channel),
    ArrowRs(Channel),
}

impl Reader {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind, connections: HashMap::new() }
    }

    pub(super) async fn read(&mut self, ask: ReadRequest) -> Result<ReadResult, Error> {
        let connection = if let Some(connection) = self.connections.get(&ask.address) {
            connection.clone()
        } else {
            let connection = Connection::open(self.kind, &ask).await?;
            self.connections.insert(ask.address.clone(), connection.clone());
            connection
        };
        let started = Instant::now();
        let work = |_| tokio::spawn(read(connection.clone(), ask.clone(), started));
        let workers: Vec<_> = (0..ask.in_flight.max(1)).map(work).collect();
        let mut answer = ReadResult::default();
        for worker in workers {
            let one = worker.await??;
            answer.reads += one.reads;
            answer.rows += one.rows;
            answer.checksum = answer.checksum.wrapping_add(one.checksum);
        }
        answer.seconds = started.elapsed().as_secs_f64();
        Ok(answer)
    }
}

async fn read(connection: Connection, ask: ReadRequest, started: Instant) -> Result<ReadResult, Error> {
    let time = Duration::from_secs_f64(ask.seconds);
    let mut answer = ReadResult::default();
    while answer.reads < ask.passes || started.elapsed() < time {
        if let Connection::Exchange(exchange, template, rows) = &connection {
            answer.rows += exchange.rows(template, Arc::clone(rows)).await?.num_rows() as u64;
        } else {
            let mut batches = connection.batches(&ask.ticket, ask.chunks).await?;
            while let Some(batch) = batches.try_next().await? {
                answer.rows += batch.num_rows() as u64;
                if ask.checksum {
                    answer.checksum = answer.checksum.wrapping_add(checksum(&batch)?);
                }
            }
        }
        answer.reads += 1;
    }
    Ok(answer)
}

/// Returns the sum of the first column, cast to integers.
fn checksum(batch: &RecordBatch) -> Result<i64, Error> {
    let column = cast(batch.column(0), &DataType::Int64)?;
    Ok(sum(column.as_primitive::<Int64Type>()).unwrap_or_default())
}

impl Connection {
    async fn open(kind: Kind, ask: &ReadRequest) -> Result<Self, Error> {
        let endpoint = || Endpoint::from_shared(format!("http://{}", ask.address));
        Ok(match kind {
            Kind::Flightcache => Self::Flightcache(tls::connect(&ask.address, ask.tls.as_deref()).await?),
            Kind::Exchange => {
                let client = tls::connect(&ask.address, ask.tls.as_deref()).await?;
                let rows = client.info(&ask.ticket).await?.iter().map(|object| object.rows).sum();
                let exchange = client.exchange().await?;
                let template = exchange.template(ScanRequest::new(&ask.ticket))?;
                Self::Exchange(exchange, template, (0..rows).collect())
            }
            Kind::Receiver => {
                let endpoint = endpoint()?.tcp_nodelay(true).max_frame_size(FRAME_BYTES);
                let endpoint = endpoint.initial_stream_window_size(STREAM_WINDOW_BYTES);
                Self::Receiver(endpoint.initial_connection_window_size(CONNECTION_WINDOW_BYTES).connect().await?)
            }
            Kind::ArrowRs => Self::ArrowRs(endpoint()?.connect().await?),
        })
    }

    async fn batches(&self, ticket: &str, chunks: bool) -> Result<BoxStream<'static, Result<RecordBatch, Error>>, Error> {
        Ok(match self {
            Self::Flightcache(client) => {
                let transfer = if chunks { Transfer::Chunks } else { Transfer::Arrow };
                client.scan(ticket).transfer(transfer).in_one_request().send().await?.map_err(Into::into).boxed()
            }
            Self::Receiver(channel) => {
                let answer = do_get(channel.clone(), Bytes::from(ticket.to_owned())).await?;
                let next = |mut answer: flightcache::receive::AnswerStream| async move {
                    while let Some(Frame { payload, .. }) = answer.next().await? {
                        if let Payload::Batch(batch) = payload {
                            return Ok(Some((batch, answer)));
                        }
                    }
                    Ok(None)
                };
                futures::stream::try_unfold(answer, next).boxed()
            }
            Self::ArrowRs(channel) => {
                let mut client = FlightClient::new(channel.clone());
                client.do_get(Ticket::new(ticket.to_owned())).await?.map_err(Into::into).boxed()
            }
            Self::Exchange(..) => return Err("this kind of reader does not return a stream of batches".into()),
        })
    }
}
