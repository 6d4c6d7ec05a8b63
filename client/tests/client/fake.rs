//! A Flight server that plays a script and counts its requests.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arrow::array::{AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::{DataType, Field, Int64Type, Schema, SchemaRef};
use arrow_flight::flight_service_server::{FlightService, FlightServiceServer};
use arrow_flight::{
    Action, ActionType, Criteria, Empty, FlightData, FlightDescriptor, FlightEndpoint, FlightInfo, HandshakeRequest,
    HandshakeResponse, PollInfo, PutResult, Result as ActionResult, SchemaResult, Ticket,
};
use bytes::Bytes;
use flightcache::action::{Evicted, Stats};
use flightcache::{Client, Error, ErrorKind, ScanRequest, ScanStats, SlotMap, action};
use flightcache_proto::error::ERROR_KIND_METADATA;
use flightcache_proto::route::{ANSWERS_HEADER, EPOCH_HEADER};
use flightcache_proto::{Node, Part, SLOT_COUNT, Slot};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::net::TcpListener;
use tokio::sync::{Barrier, Notify, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};

/// The URL of the object that all tests scan.
pub(crate) const URL: &str = "s3://lake/t.parquet";
/// A hash slot that belongs to the same test server as the Parquet footer of [`URL`].
pub(crate) const LOW: u16 = 0;
/// A hash slot that belongs to the second server, in tests with two servers.
pub(crate) const HIGH: u16 = SLOT_COUNT - 1;

/// One step in the script of a `DoGet` response.
#[derive(Clone)]
pub(crate) enum Step {
    /// Responds with this error. As the first step of a script, it rejects the call itself. As a later step, it ends the
    /// response stream.
    Fail(Status),
    Frame(FlightData),
    /// Repeats the frame until the client drops the stream.
    Endless(FlightData),
    /// Waits until all parties have reached the barrier.
    Meet(Arc<Barrier>),
    /// Pauses the response until the test notifies it.
    Await(Arc<Notify>),
    Hang,
}

/// The requests that a server has received so far, and their outcomes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) connections: usize,
    pub(crate) maps: usize,
    pub(crate) pings: usize,
    pub(crate) plans: Vec<ScanRequest>,
    /// Tickets of the calls of `DoGet`, in the order of their arrival.
    pub(crate) gets: Vec<String>,
    /// The epoch header of each `DoGet` call.
    pub(crate) epochs: Vec<Option<u64>>,
    pub(crate) exchanges: usize,
    pub(crate) puts: usize,
    /// Puts whose messages ended without a commit.
    pub(crate) aborted_puts: usize,
    /// The number of batches of each put that was committed.
    pub(crate) committed: Vec<usize>,
    pub(crate) deletes: usize,
    /// Streams of `DoGet` that are open.
    pub(crate) open: usize,
    /// Streams that were dropped before their script's end.
    pub(crate) abandoned: usize,
    /// Number of `DoGet` streams that sent their whole scripted response.
    pub(crate) finished: usize,
    /// Frames given to the transport.
    pub(crate) frames: usize,
}

/// Responses that are returned in order. The last response is repeated for ever.
struct Script<T>(VecDeque<T>);

#[derive(Default)]
struct State {
    maps: Mutex<Script<Result<Option<Bytes>, Status>>>,
    plans: Mutex<Script<Result<FlightInfo, Status>>>,
    gets: Mutex<HashMap<String, Script<Vec<Step>>>>,
    /// After how many messages the next put fails, and how.
    put_failure: Mutex<Option<(usize, Status)>>,
    counts: watch::Sender<Counts>,
    /// Number of other responses that the server claims to be sending.
    answers_beside: Mutex<Option<u64>>,
    /// Whether the server has stopped responding, like a stopped process.
    stands_still: AtomicBool,
    /// The `authorization` header that the server requires, if any.
    authorization: watch::Sender<Option<String>>,
}

impl State {
    async fn answers(&self) {
        if self.stands_still.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    fn authorize(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let wanted = self.authorization.borrow();
        let is_right = wanted.as_ref().is_none_or(|wanted| {
            let shown: Vec<_> = request.metadata().get_all("authorization").iter().collect();
            shown == [wanted.as_str()]
        });
        if is_right { Ok(request) } else { Err(failure(ErrorKind::Unauthenticated, "who are you?")) }
    }
}

/// A scripted server on a port of its own.
pub(crate) struct Fake {
    address: SocketAddr,
    state: Arc<State>,
    _server: AbortOnDropHandle<()>,
}

/// Counts a `DoGet` stream as open until this guard is dropped, and then as finished or abandoned.
struct Open {
    state: Arc<State>,
    is_finished: bool,
}

impl<T> Default for Script<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T: Clone> Script<T> {
    fn next(&mut self, what: &str) -> Result<T, Status> {
        let answer = if self.0.len() > 1 { self.0.pop_front() } else { self.0.front().cloned() };
        answer.ok_or_else(|| Status::unimplemented(format!("the test expects no {what}")))
    }
}

impl Open {
    fn new(state: &Arc<State>) -> Self {
        state.counts.send_modify(|counts| counts.open += 1);
        Self { state: Arc::clone(state), is_finished: false }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.state.counts.send_modify(|counts| {
            counts.open -= 1;
            if self.is_finished {
                counts.finished += 1;
            } else {
                counts.abandoned += 1;
            }
        });
    }
}

/// Returns a location that refuses connections. The socket is bound but does not listen, so no other test gets its port while it
/// lives.
pub(crate) fn deserted() -> (tokio::net::TcpSocket, String) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let location = format!("grpc://{}", socket.local_addr().unwrap());
    (socket, location)
}

/// Returns the location of a listener that closes every connection at once.
pub(crate) async fn rude() -> String {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let uri = format!("grpc://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            drop(listener.accept().await);
        }
    });
    uri
}

impl Fake {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State::default());
        let counted = Arc::clone(&state);
        let incoming = TcpIncoming::from(listener)
            .with_nodelay(Some(true))
            .inspect_ok(move |_| counted.counts.send_modify(|counts| counts.connections += 1));
        let authorizer = Arc::clone(&state);
        let authorize = move |request| authorizer.authorize(request);
        let service = FlightServiceServer::with_interceptor(Service(Arc::clone(&state)), authorize);
        let serve = tonic::transport::Server::builder().serve_with_incoming(service, incoming);
        let server = AbortOnDropHandle::new(tokio::spawn(async move { serve.await.unwrap() }));
        Self { address, state, _server: server }
    }

    /// Starts a server that owns every slot at epoch 1, and connects a client to it.
    pub(crate) async fn alone() -> (Self, Client) {
        let fake = Self::start().await;
        fake.answer_map(&whole(1, &fake));
        let client = fake.connect().await;
        (fake, client)
    }

    /// Starts a server like [`Fake::alone`] that plans each scan as these shares, each given by its ticket and its response.
    pub(crate) async fn serving(shares: Vec<(&str, Vec<Step>)>) -> (Self, Client) {
        let (fake, client) = Self::alone().await;
        fake.answer_shares(shares);
        (fake, client)
    }

    pub(crate) async fn connect(&self) -> Client {
        Client::connect(&self.uri()).await.unwrap()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn uri(&self) -> String {
        format!("grpc://{}", self.address)
    }

    pub(crate) fn answer_map(&self, map: &SlotMap) {
        self.answer_map_with(Ok(Some(serde_json::to_vec(map).unwrap().into())));
    }

    pub(crate) fn answer_map_with(&self, answer: Result<Option<Bytes>, Status>) {
        self.state.maps.lock().unwrap().0.push_back(answer);
    }

    pub(crate) fn answer_plan(&self, answer: Result<FlightInfo, Status>) {
        self.state.plans.lock().unwrap().0.push_back(answer);
    }

    pub(crate) fn answer_get(&self, ticket: &str, steps: Vec<Step>) {
        self.state.gets.lock().unwrap().entry(ticket.to_owned()).or_default().0.push_back(steps);
    }

    /// Adds a plan of shares in the slot [`LOW`] at epoch 1, and the response to each share's ticket.
    pub(crate) fn answer_shares(&self, shares: Vec<(&str, Vec<Step>)>) {
        self.answer_plan(Ok(plan(shares.iter().map(|(ticket, _)| endpoint(ticket, LOW, 1)))));
        for (ticket, steps) in shares {
            self.answer_get(ticket, steps);
        }
    }

    pub(crate) fn tell_answers_beside(&self, answers: u64) {
        *self.state.answers_beside.lock().unwrap() = Some(answers);
    }

    /// Requires `value` in the `authorization` header of each request from now on, and ends the open exchanges.
    pub(crate) fn want_authorization(&self, value: &str) {
        self.state.authorization.send_replace(Some(value.to_owned()));
    }

    pub(crate) fn stand_still(&self) {
        self.state.stands_still.store(true, Ordering::Relaxed);
    }

    /// Makes the next put fail with `status` after `after` messages.
    pub(crate) fn fail_put(&self, after: usize, status: Status) {
        *self.state.put_failure.lock().unwrap() = Some((after, status));
    }

    pub(crate) fn counts(&self) -> Counts {
        self.state.counts.borrow().clone()
    }

    /// Waits until the counts satisfy `condition`. Panics after a minute.
    pub(crate) async fn until(&self, what: &str, condition: impl Fn(&Counts) -> bool) {
        let mut counts = self.state.counts.subscribe();
        let reached = tokio::time::timeout(Duration::from_mins(1), counts.wait_for(|counts| condition(counts))).await.is_ok();
        assert!(reached, "{what}: not within a minute: {:?}", self.counts());
    }
}

/// Returns a map in which one server owns all slots.
pub(crate) fn whole(epoch: u64, fake: &Fake) -> SlotMap {
    SlotMap::single(epoch, Node { id: "a".into(), uri: Some(fake.uri()), ..Node::default() })
}

/// Returns a map of two nodes. The node at `low` owns [`LOW`] and the footer of [`URL`], and the node at `high` owns [`HIGH`].
pub(crate) fn halves(epoch: u64, low: Option<String>, high: Option<String>) -> SlotMap {
    owned(epoch, [low, high], BTreeMap::new())
}

/// Like `halves`, but both nodes own [`HIGH`]. The node at `high` is its preferred owner.
pub(crate) fn shared(epoch: u64, low: Option<String>, high: Option<String>) -> SlotMap {
    owned(epoch, [low, high], [(Slot::try_from(HIGH).unwrap(), 1)].into())
}

fn owned(epoch: u64, [low, high]: [Option<String>; 2], extra_owners: BTreeMap<Slot, u32>) -> SlotMap {
    let nodes = nodes(&[low, high], |slot| usize::from(slot.get() == HIGH));
    SlotMap::new(epoch, nodes, 1, extra_owners).unwrap()
}

/// Returns nodes at these locations. Their ids are chosen so that each slot of the tests belongs to the node whose index `owner`
/// returns.
pub(crate) fn nodes(locations: &[Option<String>], owner: impl Fn(Slot) -> usize) -> Vec<Node> {
    let tested = [LOW, HIGH].map(|slot| Slot::try_from(slot).unwrap()).into_iter().chain([Slot::of(URL, Part::Footer)]);
    let named = |attempt: u128| {
        let node = |(at, uri): (u128, &Option<String>)| {
            let id = format!("{:032x}", attempt * locations.len() as u128 + at);
            Node { id, uri: uri.clone(), ..Node::default() }
        };
        (0..).zip(locations).map(node).collect::<Vec<_>>()
    };
    let is_right = |nodes: &Vec<Node>| {
        let map = SlotMap::new(1, nodes.clone(), 1, BTreeMap::new()).unwrap();
        tested.clone().all(|slot| *map.owner(slot) == nodes[owner(slot)])
    };
    (0..1_000_000).map(named).find(is_right).unwrap()
}

pub(crate) fn endpoint(ticket: &str, slot: u16, epoch: u64) -> FlightEndpoint {
    FlightEndpoint {
        ticket: Some(Ticket { ticket: ticket.to_owned().into() }),
        app_metadata: serde_json::json!({"slot": slot, "epoch": epoch}).to_string().into(),
        ..FlightEndpoint::default()
    }
}

/// Returns the `GetFlightInfo` response for a table with the schema of [`numbers`].
pub(crate) fn plan(endpoints: impl IntoIterator<Item = FlightEndpoint>) -> FlightInfo {
    plan_of(numbers([]).schema_ref(), endpoints)
}

pub(crate) fn plan_of(schema: &Schema, endpoints: impl IntoIterator<Item = FlightEndpoint>) -> FlightInfo {
    let info = FlightInfo::new().try_with_schema(schema).unwrap().with_ordered(true);
    endpoints.into_iter().fold(info, FlightInfo::with_endpoint)
}

pub(crate) fn numbers(values: impl IntoIterator<Item = i64>) -> RecordBatch {
    let values: Int64Array = values.into_iter().collect();
    RecordBatch::try_from_iter_with_nullable([("n", Arc::new(values) as _, false)]).unwrap()
}

pub(crate) fn text_schema() -> SchemaRef {
    Arc::new(Schema::new(vec![Field::new("n", DataType::Utf8, false)]))
}

/// Runs a scan, and returns the delivered rows and the error that ended the scan, if any.
pub(crate) async fn read(client: &Client) -> (Vec<i64>, Option<Error>) {
    let mut stream = match client.scan(URL).send().await {
        Ok(stream) => stream,
        Err(error) => return (Vec::new(), Some(error)),
    };
    let mut rows = Vec::new();
    loop {
        match stream.next().await {
            Some(Ok(batch)) => rows.extend(values(&[batch])),
            Some(Err(error)) => {
                assert!(stream.next().await.is_none(), "an error ends the stream");
                return (rows, Some(error));
            }
            None => return (rows, None),
        }
    }
}

pub(crate) fn values(batches: &[RecordBatch]) -> Vec<i64> {
    batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values().to_vec()).collect()
}

/// Returns the frames of a stream: its schema, and then each batch with its statistics.
pub(crate) fn frames(schema: &Schema, batches: &[(RecordBatch, ScanStats)]) -> Vec<FlightData> {
    let plain = batches.iter().map(|(batch, _)| batch.clone()).collect();
    let mut frames = arrow_flight::utils::batches_to_flight_data(schema, plain).unwrap();
    for (frame, (_, stats)) in frames.iter_mut().skip(1).zip(batches) {
        frame.app_metadata = serde_json::to_vec(stats).unwrap().into();
    }
    frames
}

/// Returns a script that sends the schema of [`numbers`], and then each batch with its statistics.
pub(crate) fn script(batches: &[(RecordBatch, ScanStats)]) -> Vec<Step> {
    frames(numbers([]).schema_ref(), batches).into_iter().map(Step::Frame).collect()
}

/// Returns a script that sends each value as a batch of one row.
pub(crate) fn rows(values: impl IntoIterator<Item = i64>) -> Vec<Step> {
    versioned(0, values)
}

/// Like `rows`, with `versions` in the statistics of each batch.
pub(crate) fn versioned(versions: u64, values: impl IntoIterator<Item = i64>) -> Vec<Step> {
    let stats = ScanStats { versions, ..ScanStats::default() };
    script(&values.into_iter().map(|value| (numbers([value]), stats)).collect::<Vec<_>>())
}

/// Appends `last` to a script.
pub(crate) fn then(mut steps: Vec<Step>, last: Step) -> Vec<Step> {
    steps.push(last);
    steps
}

/// Returns an error status as the real server sends it.
pub(crate) fn failure(kind: ErrorKind, message: &str) -> Status {
    let mut status = Status::new(Code::from_i32(kind.grpc_code()), message);
    status.metadata_mut().insert(ERROR_KIND_METADATA, kind.as_str().parse().unwrap());
    status
}

pub(crate) fn fail(kind: ErrorKind, message: &str) -> Step {
    Step::Fail(failure(kind, message))
}

/// Returns a status that looks like a broken connection, because it has no stated error kind.
pub(crate) fn gone(message: &str) -> Status {
    Status::new(Code::Unavailable, message)
}

struct Service(Arc<State>);

type TonicResult<T> = Result<Response<T>, Status>;
type TonicStream<T> = BoxStream<'static, Result<T, Status>>;

fn unexpected<T>() -> TonicResult<T> {
    Err(Status::unimplemented("no test asks this"))
}

#[tonic::async_trait]
impl FlightService for Service {
    type HandshakeStream = TonicStream<HandshakeResponse>;
    type ListFlightsStream = TonicStream<FlightInfo>;
    type DoGetStream = TonicStream<FlightData>;
    type DoPutStream = TonicStream<PutResult>;
    type DoActionStream = TonicStream<ActionResult>;
    type ListActionsStream = TonicStream<ActionType>;
    type DoExchangeStream = TonicStream<FlightData>;

    async fn get_flight_info(&self, request: Request<FlightDescriptor>) -> TonicResult<FlightInfo> {
        self.0.answers().await;
        // A SQL statement is not a scan request, so it is recorded as the default request.
        let request = ScanRequest::parse(&request.into_inner().cmd).unwrap_or_default();
        self.0.counts.send_modify(|counts| counts.plans.push(request));
        self.0.plans.lock().unwrap().next("plan")?.map(Response::new)
    }

    async fn do_get(&self, request: Request<Ticket>) -> TonicResult<Self::DoGetStream> {
        self.0.answers().await;
        let epoch = request.metadata().get(EPOCH_HEADER).map(|epoch| epoch.to_str().unwrap().parse().unwrap());
        let ticket = String::from_utf8(request.into_inner().ticket.into()).unwrap();
        let steps = self.0.gets.lock().unwrap().entry(ticket.clone()).or_default().next(&format!("DoGet of {ticket:?}"));
        self.0.counts.send_modify(|counts| {
            counts.gets.push(ticket);
            counts.epochs.push(epoch);
        });
        let steps = steps?;
        if let Some(Step::Fail(status)) = steps.first() {
            return Err(status.clone());
        }
        let open = Open::new(&self.0);
        let frames = async_stream::stream! {
            // Moves the whole guard into the stream, so that dropping the stream updates the counts.
            let mut open = open;
            let counts = open.state.counts.clone();
            for step in steps {
                match step {
                    Step::Frame(frame) => {
                        counts.send_modify(|counts| counts.frames += 1);
                        yield Ok(frame);
                    }
                    Step::Endless(frame) => loop {
                        counts.send_modify(|counts| counts.frames += 1);
                        yield Ok(frame.clone());
                    },
                    Step::Fail(status) => {
                        open.is_finished = true;
                        yield Err(status);
                        return;
                    }
                    Step::Meet(barrier) => {
                        barrier.wait().await;
                    }
                    Step::Await(notify) => notify.notified().await,
                    Step::Hang => std::future::pending().await,
                }
            }
            open.is_finished = true;
        };
        let mut response = Response::new(frames.boxed());
        if let Some(beside) = *self.0.answers_beside.lock().unwrap() {
            response.metadata_mut().insert(ANSWERS_HEADER, beside.into());
        }
        Ok(response)
    }

    async fn do_action(&self, request: Request<Action>) -> TonicResult<Self::DoActionStream> {
        self.0.answers().await;
        let body = match &*request.get_ref().r#type {
            action::SLOT_MAP => {
                self.0.counts.send_modify(|counts| counts.maps += 1);
                self.0.maps.lock().unwrap().next("slot map")??
            }
            action::PROBE => {
                self.0.counts.send_modify(|counts| counts.pings += 1);
                return unexpected();
            }
            action::DELETE => {
                self.0.counts.send_modify(|counts| counts.deletes += 1);
                return Err(gone("after the request"));
            }
            action::STATS => Some(serde_json::to_vec(&Stats::default()).unwrap().into()),
            action::EVICT => Some(serde_json::to_vec(&Evicted::default()).unwrap().into()),
            _ => return unexpected(),
        };
        Ok(Response::new(futures::stream::iter(body.map(|body| Ok(ActionResult { body }))).boxed()))
    }

    async fn list_flights(&self, _: Request<Criteria>) -> TonicResult<Self::ListFlightsStream> {
        self.0.answers().await;
        Ok(Response::new(futures::stream::empty().boxed()))
    }

    async fn get_schema(&self, _: Request<FlightDescriptor>) -> TonicResult<SchemaResult> {
        unexpected()
    }

    async fn list_actions(&self, _: Request<Empty>) -> TonicResult<Self::ListActionsStream> {
        unexpected()
    }

    async fn poll_flight_info(&self, _: Request<FlightDescriptor>) -> TonicResult<PollInfo> {
        unexpected()
    }

    async fn handshake(&self, _: Request<Streaming<HandshakeRequest>>) -> TonicResult<Self::HandshakeStream> {
        unexpected()
    }

    async fn do_put(&self, request: Request<Streaming<FlightData>>) -> TonicResult<Self::DoPutStream> {
        self.0.counts.send_modify(|counts| counts.puts += 1);
        let failure = self.0.put_failure.lock().unwrap().take();
        if let Some((after, status)) = failure {
            request.into_inner().take(after).count().await;
            return Err(status);
        }
        let messages: Vec<FlightData> = request.into_inner().try_collect().await.unwrap_or_default();
        if messages.last().is_none_or(|last| last.app_metadata != flightcache::write::COMMIT_METADATA) {
            self.0.counts.send_modify(|counts| counts.aborted_puts += 1);
            return Err(Status::cancelled("no commit"));
        }
        self.0.counts.send_modify(|counts| counts.committed.push(messages.len() - 2));
        Ok(Response::new(futures::stream::iter([Ok(PutResult { app_metadata: "{}".into() })]).boxed()))
    }

    /// Accepts the exchange, but responds to no request. Ends the exchange when the required `authorization` changes.
    async fn do_exchange(&self, _: Request<Streaming<FlightData>>) -> TonicResult<Self::DoExchangeStream> {
        self.0.answers().await;
        let mut authorization = self.0.authorization.subscribe();
        self.0.counts.send_modify(|counts| counts.exchanges += 1);
        let end = async move {
            let _ = authorization.changed().await;
            Err(failure(ErrorKind::Unauthenticated, "the token has expired"))
        };
        Ok(Response::new(futures::stream::once(end).boxed()))
    }
}

/// Pauses Tokio's clock until the returned sender is dropped, so that a slow machine triggers no hedged requests or health
/// probes. Requires a current-thread runtime.
///
/// A paused clock normally advances to the next timer whenever all tasks wait for sockets. Keeping a blocking task running
/// prevents that.
pub(crate) fn stop_clock() -> std::sync::mpsc::Sender<()> {
    tokio::time::pause();
    let (hold, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv());
    hold
}
