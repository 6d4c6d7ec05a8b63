//! The cached slot map, and the connections to the nodes that it names.
//!
//! In a cluster with zones, the client uses the map of its own zone, whichever server sent the map. Other zones serve as a last
//! resort.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use arrow_flight::Action;
use flightcache_proto::action::Sickness;
use flightcache_proto::zones::{ZoneFields, Zones};
use flightcache_proto::{Error, ErrorKind, Node, NodeState, Result, Slot, SlotMap, action};
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use crate::connect::{CONNECT_TIMEOUT, ConnectOptions, Location, SEED_CONNECT_TIMEOUT, SILENCE};
use crate::connection::{Connection, flight, lock};
use crate::health::{PeerHealth, SetAside, TICK};
use crate::hedge::Hedger;
use crate::retry::from_status;

/// Time to wait for one server's slot map before the map is also requested from the next server.
const NEXT_CONTACT_AFTER: Duration = Duration::from_millis(500);
/// Interval at which a client whose zone has no active node fetches the slot map again.
const ZONE_RECHECK: Duration = Duration::from_secs(10);
/// Interval between checks whether the cluster has removed a silent server from its slot map.
const LOSS_RECHECK: Duration = Duration::from_secs(1);
/// Maximum number of nodes in the client's zone that are tried before falling back to the address that the client was created
/// with. The limit matters for clients that cannot reach any node directly.
const CONTACTS_IN_ZONE: usize = 2;

/// A cache of the slot map and of the connections to its nodes.
///
/// Only the lock `refreshing` is held across network requests, while the map is fetched. The other locks guard memory and brief
/// file reads.
#[derive(Debug)]
pub struct Routes {
    /// The options for connections to all servers of the cluster.
    options: ConnectOptions,
    seed: Connection,
    /// A local source of the slot map. If set, the map is never fetched from a server.
    told: Option<MapSource>,
    /// Whether the client was created with the address of a Unix socket. Servers never advertise such an address in the slot
    /// map.
    is_local: bool,
    /// Whether the seed (the address that the client was created with) is known to belong to a specific node. If not, the seed
    /// may be a load balancer.
    seed_is_named: AtomicBool,
    /// The cached slot map. The lock is held only to read, replace or invalidate the map, and never during a fetch.
    map: Mutex<Option<CachedMap>>,
    connections: Mutex<HashMap<Location, Connection>>,
    lookups: AtomicU64,
    /// The server that last failed to send the map, and when. The lock is held while the map is fetched, so that concurrent
    /// callers share one fetch.
    refreshing: tokio::sync::Mutex<Option<(Connection, Instant)>>,
    failed: AtomicU64,
    /// Index in `contacts()` of the default server, which receives all requests that need no particular server.
    contact: AtomicUsize,
    /// The client's configured zone, or else the zone of the first server that reported one.
    zone: OnceLock<String>,
    /// A random number that selects which node of its availability zone this client contacts first, so that clients do not all
    /// pick the same node.
    first_in_zone: usize,
    health: Arc<PeerHealth>,
    pub(crate) hedges: Hedger,
}

/// A function that returns the current slot map.
#[derive(Clone)]
pub(crate) struct MapSource(pub(crate) Arc<dyn Fn() -> Arc<SlotMap> + Send + Sync>);

impl std::fmt::Debug for MapSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MapSource")
    }
}

/// The servers that own a hash slot, in order of preference.
#[derive(Clone, Debug)]
pub(crate) struct Owners {
    pub(crate) connections: Vec<Connection>,
    /// Version of the slot map from which these servers were taken. `None` if they are fallback servers rather than the slot's
    /// owners.
    pub(crate) epoch: Option<u64>,
    /// Whether the cluster has more than one node. If so, another node may take over the hash slot when its current owners
    /// fail.
    pub(crate) are_of_many: bool,
}

/// The newest slot map that was seen.
///
/// The map is fetched when the client starts, when a server reports a moved slot or a newer map version (epoch), and when a
/// server cannot be reached. A slow response alone never triggers a fetch.
#[derive(Debug)]
struct CachedMap {
    map: Arc<SlotMap>,
    /// Whether the map must be fetched again before its next use. A stale map is kept, so that an even older map from a lagging
    /// server can be recognized and ignored.
    is_stale: bool,
    /// Whether a server in the map could not be reached.
    names_suspect: bool,
    /// `None` in a cluster without zones.
    zones: Option<Arc<Zones>>,
    /// When the map must be fetched again. Set only if the map belongs to another zone than the client's.
    expires_at: Option<Instant>,
}

impl CachedMap {
    fn new(map: Arc<SlotMap>) -> Self {
        Self { map, is_stale: false, names_suspect: false, zones: None, expires_at: None }
    }

    fn is_fresh(&self) -> bool {
        !self.is_stale && self.expires_at.is_none_or(|at| Instant::now() < at)
    }
}

impl Routes {
    /// Creates routes that fetch the slot map from the seed, which is the server at `location`.
    pub(crate) fn new(location: &str, options: &ConnectOptions) -> Result<Self> {
        let location = Location::parse(location)?;
        let options = options.within(&location);
        let seed = Connection::new(&location, &options, SEED_CONNECT_TIMEOUT)?;
        Ok(Self {
            zone: options.zone.clone().map_or_default(OnceLock::from),
            health: options.health.clone().unwrap_or_else(|| PeerHealth::new(&options.for_probes())),
            first_in_zone: rand::random::<u16>().into(),
            options,
            is_local: matches!(location, Location::Unix(_)),
            // Register the initial connection, so that it is reused if the slot map lists the same address.
            connections: Mutex::new(HashMap::from([(location, seed.clone())])),
            seed,
            told: None,
            seed_is_named: AtomicBool::new(false),
            map: Mutex::default(),
            lookups: AtomicU64::new(0),
            refreshing: tokio::sync::Mutex::default(),
            failed: AtomicU64::new(0),
            contact: AtomicUsize::new(0),
            hedges: Hedger::default(),
        })
    }

    /// Makes these routes take the slot map from `source` instead of fetching it.
    pub(crate) fn told_by(self, source: MapSource) -> Self {
        Self { told: Some(source), ..self }
    }

    /// Returns the connection to the seed, which is the location that the client was created with.
    pub(crate) fn seed(&self) -> Connection {
        self.seed.clone()
    }

    /// Returns the default server, for requests that need no particular server. This is the address that the client was created
    /// with, or another server once that address stops responding.
    pub(crate) fn contact(&self) -> Connection {
        let mut contacts = self.contacts();
        let first = self.contact.load(Ordering::Relaxed) % contacts.len();
        contacts.rotate_left(first);
        let at = contacts.iter().position(|contact| !self.lags(contact)).unwrap_or(0);
        contacts.swap_remove(at)
    }

    /// Like [`Routes::contact`], for requests that carry rows. Prefers a node of the client's zone, because the client's
    /// initial address may be a load balancer that forwards to any zone.
    pub(crate) async fn contact_in_zone(&self) -> Connection {
        let may_leave_seed = self.zone.get().is_some() && (!self.is_local || self.options.zone.is_some());
        let map = if may_leave_seed { self.map().await.ok() } else { None };
        let Some(map) = map.filter(|_| self.zones().is_some()) else { return self.contact() };
        let active = map.nodes().iter().filter(|node| node.state == NodeState::Active);
        let mut nodes: Vec<_> = active.filter_map(|node| self.connection(&map, node).ok()).collect();
        let first = nodes.iter().position(|node| node.is(&self.seed)).unwrap_or(self.first_in_zone % nodes.len().max(1));
        nodes.rotate_left(first);
        nodes.into_iter().take(CONTACTS_IN_ZONE).find(|node| !self.is_set_aside(node)).unwrap_or_else(|| self.contact())
    }

    /// Returns the zones of the cached map, if the cluster has any.
    pub(crate) fn zones(&self) -> Option<Arc<Zones>> {
        lock(&self.map).as_ref()?.zones.clone()
    }

    /// Returns all known servers in the order in which to try them: the client's initial address, the nodes in the slot map,
    /// and then the nodes of other zones.
    fn contacts(&self) -> Vec<Connection> {
        let map = lock(&self.map).as_ref().map(|known| Arc::clone(&known.map));
        let mut contacts = vec![self.seed()];
        let maps = [map, self.zones().map(|zones| Arc::clone(&zones.all))];
        let maps = maps.iter().flatten();
        for connection in maps.flat_map(|map| map.nodes().iter().filter_map(|node| self.connection(map, node).ok())) {
            if !contacts.iter().any(|known| known.is(&connection)) {
                contacts.push(connection);
            }
        }
        contacts
    }

    /// Returns the cached slot map, or fetches the map if the cached one is missing or stale.
    pub async fn map(&self) -> Result<Arc<SlotMap>> {
        if let Some(map) = self.told_map() {
            return Ok(map);
        }
        if let Some(known) = lock(&self.map).as_ref().filter(|known| known.is_fresh()) {
            return Ok(Arc::clone(&known.map));
        }
        let _one = self.refreshing.lock().await;
        // Another task may have fetched the map while this task waited for the lock.
        if let Some(known) = lock(&self.map).as_ref().filter(|known| known.is_fresh()) {
            return Ok(Arc::clone(&known.map));
        }
        self.refresh().await
    }

    /// Fetches a new routing table (slot map) from `server`, after that server has reported that data has moved. Does nothing
    /// if the cached map is already newer than version `epoch`.
    ///
    /// Concurrent callers queue behind one lock. To keep their wait short, the fetch has a timeout, and its failure also fails
    /// the callers that are queued for the same server.
    pub(crate) async fn follow(&self, server: &Connection, epoch: Option<u64>) -> Result<()> {
        let asked_at = Instant::now();
        let mut failed = self.refreshing.lock().await;
        let is_newer = |known: &CachedMap| !known.is_stale && epoch.is_some_and(|epoch| known.map.epoch() > epoch);
        if lock(&self.map).as_ref().is_some_and(is_newer) {
            return Ok(());
        }
        let silent =
            || Error::new(ErrorKind::Unavailable, "the server says that a slot has moved, but does not name its new owner");
        if failed.as_ref().is_some_and(|(at, since)| at.is(server) && *since >= asked_at) {
            return Err(silent());
        }
        let refreshed = tokio::time::timeout(SILENCE, self.refresh_from(server)).await.unwrap_or_else(|_| Err(silent()));
        *failed = refreshed.is_err().then(|| (server.clone(), Instant::now()));
        refreshed.map(drop)
    }

    /// Fetches the slot map from the first server that responds, and caches it if it is not older than the cached map. If a
    /// server is slow, the next server is queried too.
    pub async fn refresh(&self) -> Result<Arc<SlotMap>> {
        if let Some(map) = self.told_map() {
            return Ok(map);
        }
        let contacts = self.contacts();
        let first = self.contact.load(Ordering::Relaxed);
        let mut others = (first..first + contacts.len()).map(|at| at % contacts.len());
        let mut asked = FuturesUnordered::new();
        let mut failed = None;
        loop {
            let next = others.next();
            asked.extend(next.map(|at| self.refresh_from(&contacts[at]).map(move |refreshed| (at, refreshed))));
            let patience = if next.is_some() { NEXT_CONTACT_AFTER } else { Duration::MAX };
            match tokio::time::timeout(patience, asked.next()).await {
                // After a timeout, the next iteration queries another server too.
                Err(_) => {}
                Ok(Some((_, Err(error)))) if error.kind == ErrorKind::Unavailable => failed = failed.or(Some(error)),
                Ok(Some((at, refreshed))) => {
                    self.contact.store(at, Ordering::Relaxed);
                    return refreshed;
                }
                Ok(None) => {
                    return Err(failed.unwrap_or_else(|| Error::internal("no server is available to provide the slot map")));
                }
            }
        }
    }

    /// If the slot map is supplied by a local callback instead of a server, calls the callback, and caches and returns its map.
    fn told_map(&self) -> Option<Arc<SlotMap>> {
        let map = (self.told.as_ref()?.0)();
        *lock(&self.map) = Some(CachedMap::new(Arc::clone(&map)));
        Some(map)
    }

    /// Fetches the slot map from `server`, and caches it if it is not older than the cached map.
    pub(crate) async fn refresh_from(&self, server: &Connection) -> Result<Arc<SlotMap>> {
        if let Some(map) = self.told_map() {
            return Ok(map);
        }
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let mut results = flight(server.channel())
            .do_action(Action::new(action::SLOT_MAP, ""))
            .await
            .map_err(|e| from_status(&e))?
            .into_inner();
        let result = results.message().await.map_err(|e| from_status(&e))?;
        let body = result.ok_or_else(|| Error::internal("the server sent no slot map"))?.body;
        let told = self.read_map(&body).map_err(|e| Error::internal(format!("the server's slot map cannot be read: {e}")))?;
        let mut cached = lock(&self.map);
        let newest = match cached.take() {
            // Keep the cached routing map if it has a higher version (epoch) than the fetched map. Make an exception if the
            // cached map lists an unreachable server. That map may come from a node that was cut off from the cluster, and
            // keeping it could block all later updates.
            Some(known) if known.map.epoch() > told.map.epoch() && !known.names_suspect => {
                CachedMap { is_stale: false, expires_at: known.expires_at.map(|_| Instant::now() + ZONE_RECHECK), ..known }
            }
            _ => told,
        };
        let CachedMap { map, zones, .. } = cached.insert(newest);
        let all = zones.as_ref().map_or(&*map, |zones| &zones.all).nodes();
        self.health.set_nodes(all, if map.nodes().len() > 1 { map.nodes() } else { all });
        self.health.adopt(&set_aside_in(&body));
        Ok(Arc::clone(map))
    }

    /// Parses a server's response, and returns the map of the client's zone. If that zone has no active node, returns the
    /// server's own map.
    fn read_map(&self, body: &[u8]) -> serde_json::Result<CachedMap> {
        let mut told = CachedMap::new(serde_json::from_slice(body)?);
        let ZoneFields { zone, zones } = serde_json::from_slice(body)?;
        let own = self.zone.get().or_else(|| zone.map(|zone| self.zone.get_or_init(|| zone))).map(String::as_str);
        if let Some(zones) = zones.as_ref().filter(|_| own.is_some()) {
            match zones.active_in(own).next() {
                Some(_) => told.map = zones.slot_map(own),
                None => told.expires_at = Some(Instant::now() + ZONE_RECHECK),
            }
        }
        Ok(CachedMap { zones, ..told })
    }

    /// Marks the cached map as stale if it is older than `epoch`, which a server's response has named.
    pub(crate) fn expect_epoch(&self, epoch: u64) {
        if let Some(known) = lock(&self.map).as_mut().filter(|known| known.map.epoch() < epoch) {
            known.is_stale = true;
        }
    }

    /// Marks the cached map as stale if `error` suggests that the map is out of date. Also counts `Unavailable` errors.
    pub(crate) fn learn_from(&self, error: &Error) {
        if error.kind == ErrorKind::Unavailable {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
        if (error.kind == ErrorKind::Moved || error.is_unreached())
            && let Some(known) = lock(&self.map).as_mut()
        {
            known.is_stale = true;
            known.names_suspect |= error.is_unreached();
        }
    }

    /// Switches to another contact server if `error` means that `contact` could not be reached.
    pub(crate) fn turn_from(&self, contact: &Connection, error: &Error) {
        if error.is_unreached() {
            self.leave(contact);
        }
    }

    /// Stops using `contact` as the default server, which receives the requests that need no particular server.
    pub(crate) fn leave(&self, contact: &Connection) {
        if self.contact().is(contact) {
            self.contact.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(known) = lock(&self.map).as_mut().filter(|known| known.zones.is_some()) {
            known.is_stale = true;
            self.health.note_unreachable(&contact.location);
        }
    }

    /// Returns cached connections to the owners of a slot.
    pub(crate) async fn owners(&self, slot: Slot) -> Result<Owners> {
        let map = self.map().await?;
        let connections = map.owners(slot).map(|node| self.connection(&map, node)).collect::<Result<_>>()?;
        Ok(Owners { connections, epoch: Some(map.epoch()), are_of_many: map.nodes().len() > 1 || self.zones().is_some() })
    }

    /// Returns the default server as the only candidate, for a request that is not tied to a hash slot.
    pub(crate) fn anyone(&self) -> Owners {
        Owners { connections: vec![self.contact()], epoch: None, are_of_many: self.contacts().len() > 1 }
    }

    /// Returns the server that is the primary owner of every hash slot, if there is one. That server can serve a whole scan by
    /// itself.
    ///
    /// If no slot map has been fetched yet, returns the client's initial server, which serves a scan even if it does not own
    /// the data.
    pub(crate) async fn sole_owner(&self) -> Result<Option<Connection>> {
        if lock(&self.map).is_none() {
            return Ok(Some(self.seed()));
        }
        let map = self.map().await?;
        map.sole_owner().map(|node| self.connection(&map, node)).transpose()
    }

    /// Returns the connection to a node of `map`, and creates the connection if needed.
    pub(crate) fn connection(&self, map: &SlotMap, node: &Node) -> Result<Connection> {
        let zones = self.zones();
        let map = zones.as_ref().map_or(map, |zones| &zones.all);
        // A single server advertises its network address. If the client already reaches that server over a Unix socket, keep
        // using the socket.
        let is_seed = self.is_local && map.nodes().len() == 1;
        let Some(uri) = node.uri.as_deref().filter(|_| !is_seed) else { return Ok(self.seed()) };
        let location = Location::parse(uri)?;
        let mut connections = lock(&self.connections);
        if let Some(connection) = connections.get(&location) {
            if connection.is(&self.seed) {
                self.seed_is_named.store(true, Ordering::Relaxed);
            }
            return Ok(connection.clone());
        }
        // Drops the connections to nodes that have left the map.
        let named = map.nodes().iter().filter_map(|node| Location::parse(node.uri.as_deref()?).ok());
        let named: HashSet<Location> = named.collect();
        connections.retain(|location, known| known.is(&self.seed) || named.contains(location));
        let connection = Connection::new(&location, &self.options, CONNECT_TIMEOUT)?;
        connections.insert(location, connection.clone());
        Ok(connection)
    }

    /// Returns a fallback server: a node that takes over `slot` if its owners are gone, or else any server. Skips `failed` and
    /// the servers that are marked unhealthy.
    pub(crate) fn next(&self, slot: Option<Slot>, failed: Option<&Connection>) -> Option<Connection> {
        let map = lock(&self.map).as_ref().map(|known| Arc::clone(&known.map));
        let successors = slot.zip(map).map(|(slot, map)| {
            let successors = map.successors(slot).filter_map(|node| self.connection(&map, node).ok());
            successors.collect::<Vec<_>>()
        });
        let has_failed =
            |candidate: &Connection| self.is_set_aside(candidate) || failed.is_some_and(|failed| candidate.is(failed));
        successors.into_iter().flatten().chain(self.contacts()).find(|candidate| !has_failed(candidate))
    }

    pub(crate) fn is_set_aside(&self, server: &Connection) -> bool {
        self.health.sickness_at(&server.location).is_some()
    }

    fn lags(&self, server: &Connection) -> bool {
        self.health.sickness_at(&server.location).is_some_and(Sickness::is_lag)
    }

    /// Marks a server as unhealthy if a request could not reach it. If the server itself responded with `Unavailable`, only
    /// schedules health probes.
    pub(crate) fn note_failure(&self, server: &Connection, error: &Error) {
        if error.is_unreached() {
            self.health.note_unreachable(&server.location);
        } else if error.kind == ErrorKind::Unavailable {
            self.health.watch_at(&server.location);
        }
    }

    /// Waits for the response `answer` from `server`, without a timeout.
    ///
    /// A frozen server sends neither a response nor an error. To avoid waiting forever, this method fails once `server` is
    /// unresponsive and the other servers have removed it from the cluster.
    pub(crate) async fn unless_lost<T>(&self, server: &Connection, answer: impl Future<Output = Result<T>>) -> Result<T> {
        self.unless_lost_while(server, || true, answer).await
    }

    /// Waits for a response like `unless_lost`, but monitors the server's health only while `is_awaited` returns true.
    pub(crate) async fn unless_lost_while<T>(
        &self,
        server: &Connection,
        is_awaited: impl Fn() -> bool,
        answer: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        unless(self.until_lost(server, is_awaited), pin!(answer)).await
    }

    async fn until_lost(&self, server: &Connection, is_awaited: impl Fn() -> bool) -> Error {
        loop {
            tokio::time::sleep(TICK).await;
            if is_awaited() && self.health.is_silent_at(&server.location) {
                if Box::pin(self.has_lost(server)).await {
                    return Error::new(ErrorKind::Unavailable, "the server does not respond, and its cluster has lost it");
                }
                tokio::time::sleep(LOSS_RECHECK).await;
            }
        }
    }

    /// Waits for a server's response like [`Routes::unless_lost`]. If `may_leave` is set, also fails when the server is marked
    /// as slow or unresponsive and a healthy server is available, so that the caller can retry there.
    pub(crate) async fn unless_sick<T>(
        &self,
        server: &Connection,
        may_leave: bool,
        answer: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let sick = async {
            loop {
                let sickness = self.health.sickness_at(&server.location).filter(|sickness| may_leave && sickness.is_lag());
                if let Some(sickness) = sickness.filter(|_| self.next(None, Some(server)).is_some()) {
                    // Drops the server's connections, which may stay stuck after the server has recovered.
                    lock(&self.connections).retain(|_, known| !known.is(server) || known.is(&self.seed));
                    return Error::new(ErrorKind::Unavailable, format!("{} {}", server.location, sickness.symptom()));
                }
                tokio::time::sleep(TICK).await;
            }
        };
        unless(sick, pin!(unless(self.until_lost(server, || true), pin!(answer)))).await
    }

    /// Fetches the slot map again, and returns whether `server`, which an earlier map listed, has been removed from the
    /// cluster.
    async fn has_lost(&self, server: &Connection) -> bool {
        let was_named = !server.is(&self.seed) || self.seed_is_named.load(Ordering::Relaxed);
        let Some(map) = (if was_named { self.refresh().await.ok() } else { None }) else { return false };
        let map = self.zones().map_or(map, |zones| Arc::clone(&zones.all));
        !map.nodes().iter().any(|node| self.connection(&map, node).is_ok_and(|named| named.is(server)))
    }

    /// Returns the options for connections to all servers of the cluster.
    pub(crate) fn options(&self) -> &ConnectOptions {
        &self.options
    }

    /// Returns the number of requests that failed with `Unavailable`.
    pub(crate) fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Returns the number of times that the slot map was requested.
    pub fn lookups(&self) -> u64 {
        self.lookups.load(Ordering::Relaxed)
    }
}

/// Returns the result of `answer`, unless `error` completes first.
async fn unless<T>(error: impl Future<Output = Error>, answer: impl Future<Output = Result<T>> + Unpin) -> Result<T> {
    match select(answer, pin!(error)).await {
        Either::Left((answer, _)) => answer,
        Either::Right((error, _)) => Err(error),
    }
}

/// Returns the nodes that are marked as unhealthy in a server's JSON slot map. Returns no nodes if the field is unreadable, as
/// a later release may add new reasons.
fn set_aside_in(slot_map: &[u8]) -> SetAside {
    #[derive(serde::Deserialize)]
    struct Fields {
        set_aside: SetAside,
    }
    serde_json::from_slice::<Fields>(slot_map).map_or_default(|fields| fields.set_aside)
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Returns routes whose map names a server that accepts connections but never responds.
    async fn mute() -> ((TcpListener, TcpSocket), Routes, Connection) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("grpc://{}", listener.local_addr().unwrap());
        // The socket is bound but does not listen, so connections to it are refused.
        let seed = TcpSocket::new_v4().unwrap();
        seed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let routes = Routes::new(&format!("grpc://{}", seed.local_addr().unwrap()), &ConnectOptions::default()).unwrap();
        let map = SlotMap::single(1, Node { id: "a".to_owned(), uri: Some(uri), ..Node::default() });
        let server = routes.connection(&map, &map.nodes()[0]).unwrap();
        *lock(&routes.map) = Some(CachedMap::new(Arc::new(map)));
        ((listener, seed), routes, server)
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_say_where_a_slot_went_is_asked_once_and_not_for_long() {
        let (_listener, routes, server) = mute().await;
        let began = Instant::now();
        let refreshed = join_all((0..30).map(|_| routes.follow(&server, Some(1)))).await;
        assert!(refreshed.into_iter().all(|refreshed| refreshed.is_err_and(|error| error.is_unreached())));
        assert!(began.elapsed() <= SILENCE + Duration::from_millis(100), "{:?}", began.elapsed());
        assert_eq!(routes.lookups(), 1);
        // A caller that arrives after the failure fetches the map again.
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(routes.follow(&server, Some(1)).await.is_err());
        assert_eq!(routes.lookups(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_of_whom_nothing_is_awaited_may_be_silent() {
        let (_listener, routes, server) = mute().await;
        let later = async {
            tokio::time::sleep(Duration::from_mins(1)).await;
            Ok(7)
        };
        assert_eq!(routes.unless_lost_while(&server, || false, later).await, Ok(7));
        assert_eq!(routes.lookups(), 0);
    }
}
