//! The client with which the servers of a cluster call each other.

use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use flightcache_proto::action::{self, FooterAnswerHead, FooterRequest, StoreReads};
use flightcache_proto::{Error, PeerRequestKind, Result, Slot, SlotMap, SpanContext};
use futures::{Stream, TryStreamExt as _};

use crate::client::{Client, bodies, json};
use crate::connect::{AuthorizedChannel, CONNECT_TIMEOUT, CallContext, ConnectOptions, Location};
use crate::connection::Connection;
use crate::receive::{self, Frame, PeerChunkStream, ReceiveMemory, Transfer};
use crate::routes::{MapSource, Routes};
use crate::share::{self, ShareRequest};

/// A channel for any gRPC service, which adds the caller's credentials to each call.
pub type PeerChannel = tower::util::BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    tonic::transport::Error,
>;

/// A connection to another server of the cluster. Cheap to clone; it connects when it is first used.
#[derive(Clone, Debug)]
pub struct Peer {
    connection: Connection,
    context: CallContext,
}

impl Peer {
    /// Creates a peer for the server at a location such as `grpc+tls://10.0.0.7:50051`.
    pub fn at(location: &str, options: &ConnectOptions) -> Result<Self> {
        Ok(Self {
            connection: Connection::new(&Location::parse(location)?, options, CONNECT_TIMEOUT)?,
            context: CallContext::default(),
        })
    }

    /// Makes this peer's requests a part of the trace of `span`, if there is a span.
    #[must_use]
    pub fn within(self, span: Option<SpanContext>) -> Self {
        Self { context: CallContext { span, ..self.context }, ..self }
    }

    /// Sends `user` as the value of [`flightcache_proto::route::USER_HEADER`] with this peer's requests.
    #[must_use]
    pub fn on_behalf_of(mut self, user: Option<&str>) -> Self {
        self.context.user = user.and_then(|user| user.parse().ok());
        self
    }

    /// Returns the underlying channel, for gRPC services other than Flight.
    pub fn channel(&self) -> PeerChannel {
        PeerChannel::new(self.connection.any_channel().within(&self.context))
    }

    /// Requests the column chunks that `ticket` names within one row group, in the encoding in which the peer caches them.
    pub async fn chunks(&self, ticket: Bytes, kind: PeerRequestKind) -> Result<PeerChunkStream> {
        receive::pull(&self.connection, &self.context, ticket, kind).await
    }

    /// Sends an action without retries, and returns the bodies of its results.
    pub async fn act(&self, name: &str, body: Vec<u8>) -> Result<Vec<Bytes>> {
        bodies(self.flight_channel(), name, body).await?.try_collect().await
    }

    fn flight_channel(&self) -> AuthorizedChannel {
        self.connection.channel().within(&self.context)
    }

    /// Fetches a footer that the peer has cached, and returns its description and its bytes. Fails if the bytes are too many, or
    /// do not match the description.
    pub async fn footer(&self, request: &FooterRequest) -> Result<(FooterAnswerHead, Bytes)> {
        let mut results = bodies(self.flight_channel(), action::FOOTER, json(request)?).await?;
        let head = results.try_next().await?.ok_or_else(|| Error::internal("the server's response has no footer"))?;
        let head: FooterAnswerHead = serde_json::from_slice(&head)
            .map_err(|e| Error::internal(format!("the description of a footer cannot be read: {e}")))?;
        let (total, mut bytes) = (head.total_bytes()?, BytesMut::new());
        while let Some(body) = results.try_next().await? {
            if (bytes.len() + body.len()) as u64 > total {
                return Err(Error::internal("more bytes of a footer came than were announced"));
            }
            bytes.extend_from_slice(&body);
        }
        head.check(&request.url, &bytes)?;
        Ok((head, bytes.freeze()))
    }
}

/// Reads parts of a scan from the nodes that own them, on behalf of a server that does not own them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct OwnerReader(Client);

impl OwnerReader {
    /// Creates a reader for the server at `location`. `map` returns that server's current slot map, and `memory` accounts for the
    /// received data.
    pub fn new(
        location: &str,
        options: &ConnectOptions,
        memory: Arc<dyn ReceiveMemory>,
        map: impl Fn() -> Arc<SlotMap> + Send + Sync + 'static,
    ) -> Result<Self> {
        let mut options = options.clone();
        options.memory = Some(memory);
        let routes = Routes::new(location, &options)?.told_by(MapSource(Arc::new(map)));
        Ok(Self(Client { routes: Arc::new(routes), context: CallContext::default(), session: Arc::default() }))
    }

    /// See [`Peer::on_behalf_of`].
    #[must_use]
    pub fn on_behalf_of(mut self, user: Option<&str>) -> Self {
        self.0.context.user = user.and_then(|user| user.parse().ok());
        self
    }

    /// Makes the reader record in `demand` how much the remote node would have read from the object store without a cache. If
    /// several responses report this amount, the largest is kept.
    #[must_use]
    pub fn reporting_demand(mut self, demand: Arc<Mutex<StoreReads>>) -> Self {
        self.0.context.demand = Some(demand);
        self
    }

    /// Reads a ticket from an owner of its slot, as a part of `span`. If that owner fails, the read resumes at another server
    /// from where it broke off.
    pub fn read(&self, request: OwnerRequest, span: Option<SpanContext>) -> impl Stream<Item = Result<Frame>> + Send + use<> {
        let OwnerRequest { ticket, slot, is_of_rows, needs_preferred_owner } = request;
        let share = ShareRequest { needs_preferred_owner, ..ShareRequest::new(ticket, Some(slot), is_of_rows) };
        share::read(Client { context: CallContext { span, ..self.0.context.clone() }, ..self.0.clone() }, share, Transfer::Chunks)
    }
}

/// A server's request for row groups that another server owns.
#[derive(Debug)]
pub struct OwnerRequest {
    /// The encoded ticket.
    pub ticket: Vec<u8>,
    /// The hash slot of the first requested row group, which determines the server that receives the request.
    pub slot: Slot,
    /// Whether every owner returns the same rows in the same order, so that a broken response can be resumed.
    pub is_of_rows: bool,
    /// Whether the request must go to the slot's primary owner, because the other replicas do not own all requested row groups.
    /// Such a request is neither load-balanced nor hedged.
    pub needs_preferred_owner: bool,
}
