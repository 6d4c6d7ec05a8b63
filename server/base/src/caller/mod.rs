//! The identity and the rights of a request's sender. The server's `access/` module builds a [`Caller`] from credentials.

mod limits;
mod login;
mod prefix;
mod role;
mod session;
mod trail;
mod transaction;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;

pub use self::limits::{Limits, Weight};
use self::login::Login;
pub use self::login::LoginClaims;
use self::prefix::covers;
pub use self::prefix::{canonical_prefix, literal_part};
pub use self::role::Role;
pub use self::session::StartTimes;
pub use self::session::{PostgresSession, Session, SessionState};
pub use self::trail::{Need, Trail};
pub use self::transaction::{Transaction, Transactions};

/// The `tracing` target of audit log lines.
pub const AUDIT_TARGET: &str = "audit";
/// The outcome that is recorded in the audit line written before a response's rows are sent.
pub const STARTED: &str = "started";
/// Maximum number of characters of a statement or of URLs in an audit line. Statements written by hand are far shorter.
const MAX_AUDITED_CHARS: usize = 64 << 10;

/// The sender of a request, with its rights and the request's arrival time. Every operation that can reveal rows or names takes a
/// caller. Cloning is cheap.
#[derive(Clone)]
pub struct Caller {
    rights: Arc<CallerRights>,
    /// The transactions of the request's connection.
    transactions: Option<Arc<Transactions>>,
    session: Option<Arc<Session>>,
    /// The table snapshots that the request's transaction has pinned. Only the SQL layer knows their concrete type.
    snapshots: Option<Arc<dyn Any + Send + Sync>>,
    login: Option<Arc<Login>>,
    /// The role that owns the view being read, if the caller reads that view through a `GRANT`. This role's rights then apply
    /// instead of the caller's.
    owner: Option<Arc<str>>,
    /// The request's audit trail. The lock protects nothing else.
    trail: Option<Arc<Mutex<Trail>>>,
    arrived_at: Instant,
}

struct CallerRights {
    kind: CallerKind,
    /// The result of verifying the credentials. Only the code that verified them knows its concrete type.
    proof: Box<dyn Any + Send + Sync>,
    name: String,
    address: String,
    roles: Vec<Arc<Role>>,
}

/// Where a caller's rights come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerKind {
    /// Authentication is disabled, so every request is allowed.
    Everybody,
    /// Another server of the cluster.
    Server,
    /// The caller has the rights of its roles.
    Client,
}

impl Caller {
    pub fn new(kind: CallerKind, name: String, address: &str, roles: Vec<Arc<Role>>, proof: impl Any + Send + Sync) -> Self {
        Self {
            rights: Arc::new(CallerRights { kind, proof: Box::new(proof), name, address: address.to_owned(), roles }),
            transactions: None,
            session: None,
            snapshots: None,
            login: None,
            owner: None,
            trail: None,
            arrived_at: Instant::now(),
        }
    }

    /// Returns this caller for a new request on the connection that has the given transactions. The arrival time is reset to now.
    #[must_use]
    pub fn on(self, connection: &Arc<Transactions>) -> Self {
        Self { transactions: Some(Arc::clone(connection)), arrived_at: Instant::now(), ..self }
    }

    /// Returns this caller for a new request in `session`. The arrival time is reset to now.
    #[must_use]
    pub fn in_session(self, session: Arc<Session>) -> Self {
        Self { session: Some(session), arrived_at: Instant::now(), ..self }
    }

    /// Returns this caller with the pinned snapshots of a `REPEATABLE READ` transaction.
    #[must_use]
    pub fn with_snapshots(self, snapshots: Arc<dyn Any + Send + Sync>) -> Self {
        Self { snapshots: Some(snapshots), ..self }
    }

    pub fn snapshots<T: Any>(&self) -> Option<&T> {
        self.snapshots.as_ref()?.downcast_ref()
    }

    pub fn session(&self) -> Option<&Session> {
        self.session.as_deref()
    }

    /// Returns the session's `TimeZone`, if it is set. Fails if the session was lost.
    pub fn time_zone(&self) -> Result<Option<Arc<str>>> {
        self.session().map_or(Ok(None), Session::time_zone)
    }

    pub fn postgres(&self) -> Option<&Arc<PostgresSession>> {
        self.session()?.postgres()
    }

    /// Returns, as text, all session settings that a statement's plan depends on. Fails if the session was lost.
    pub fn plan_context(&self) -> Result<String> {
        let names = self.postgres().map(|session| (&session.database, &session.search_path));
        let interval_style = self.postgres().and_then(|session| session.settings.get("IntervalStyle"));
        Ok(format!("{:?} {names:?} {interval_style:?}", self.time_zone()?))
    }

    /// Returns the caller's transaction state on the request's connection.
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { connection: self.transactions.as_deref(), user: self.name() }
    }

    /// Returns the caller that is used when authentication is disabled, which has every right.
    pub fn everybody() -> Self {
        Self::new(CallerKind::Everybody, "everybody".to_owned(), "", Vec::new(), ())
    }

    /// Returns an unauthenticated caller that has no rights.
    pub fn nobody() -> Self {
        Self::new(CallerKind::Client, "nobody".to_owned(), "", Vec::new(), ())
    }

    /// Returns a caller that may read only `directory`. The server uses it to read on behalf of a user whose right to that
    /// directory has already been checked.
    pub fn within(directory: &str) -> Self {
        let role = Role { read: vec![directory.to_owned()], ..Role::default() };
        Self::new(CallerKind::Client, "nobody".to_owned(), "", vec![Arc::new(role)], ())
    }

    /// Returns this caller with the added right to read `location`, for reading a table that was granted to the caller by name.
    #[must_use]
    pub fn reading(&self, location: &str) -> Self {
        let role = Arc::new(Role { read: vec![location.to_owned()], ..Role::default() });
        let roles = self.rights.roles.iter().cloned().chain([role]).collect();
        let reader = Self::new(self.kind(), self.name().to_owned(), self.address(), roles, ());
        Self { owner: self.owner.clone(), trail: self.trail.clone(), ..reader }
    }

    /// Returns the names and patterns of the catalog tables that the caller's roles may read, such as `prod.sales.*`.
    pub fn granted_tables(&self) -> impl Iterator<Item = &String> {
        self.rights.roles.iter().flat_map(|role| &role.tables)
    }

    /// Returns the caller's name for the audit log, such as `token:etl`.
    pub fn name(&self) -> &str {
        &self.rights.name
    }

    pub fn address(&self) -> &str {
        &self.rights.address
    }

    pub fn kind(&self) -> CallerKind {
        self.rights.kind
    }

    /// Returns the result of verifying the caller's credentials, as passed to [`Caller::new`]. Returns `None` unless it has the
    /// type `T`.
    pub fn proof<T: Any>(&self) -> Option<&T> {
        self.rights.proof.downcast_ref()
    }

    /// Returns whether the caller may read everything that a URL denotes. The URL is an object, a prefix that ends in `/`, or a
    /// glob.
    pub fn may_read(&self, url: &str) -> bool {
        self.is_everybody()
            || self.is_server()
            || literal_part(url).is_some_and(|part| self.allowed().any(|allowed| covers(allowed, part)))
    }

    /// Fails with `Denied` unless the caller may read everything that a URL denotes. The error does not reveal whether the URL
    /// exists.
    pub fn check_read(&self, url: &str) -> Result<()> {
        if !self.may_read(url) {
            return Err(self.denied(url, &format!("{url}: you may not read this")));
        }
        self.needs_url(url);
        Ok(())
    }

    /// Returns whether the caller may write and delete everything that a canonical URL denotes. Servers of the cluster may not
    /// write, because their requests are not audited.
    pub fn may_write(&self, url: &str) -> bool {
        let mut writable = self.rights.roles.iter().flat_map(|role| &role.write);
        self.is_everybody() || literal_part(url).is_some_and(|part| writable.any(|allowed| covers(allowed, part)))
    }

    /// Returns whether there is any URL that the caller may write.
    pub fn is_writer(&self) -> bool {
        self.is_everybody() || self.rights.roles.iter().any(|role| !role.write.is_empty())
    }

    /// Fails with `Denied`, and audits the denial, unless [`Caller::may_write`] holds. The error does not reveal whether the URL
    /// exists.
    pub fn check_write(&self, url: &str) -> Result<()> {
        if self.may_write(url) {
            Ok(())
        } else {
            Err(self.denied(url, &format!("{url}: you may not write this: no role of yours has it in `write`")))
        }
    }

    /// Returns the URLs that the caller may read in the source at `root`: either `root` itself, or the URLs below it that the
    /// caller's roles grant.
    pub fn readable_within(&self, root: &str) -> Vec<String> {
        if self.may_read(root) {
            return vec![root.to_owned()];
        }
        let mut within: Vec<String> = self.allowed().filter(|allowed| covers(root, allowed)).cloned().collect();
        within.sort_unstable();
        within.dedup();
        within
    }

    /// Returns whether the caller may evict, resize and drain. Servers of the cluster may, because they forward the requests of
    /// users who have this right.
    pub fn may_manage(&self) -> bool {
        self.is_everybody() || self.is_server() || self.rights.roles.iter().any(|role| role.manage)
    }

    pub fn check_manage(&self) -> Result<()> {
        if self.may_manage() { Ok(()) } else { Err(self.denied("", "you may not manage this server")) }
    }

    /// Fails with `Denied` unless the caller may manage the server and read all of its sources, whose URLs are `roots`.
    pub fn check_manage_all<'a>(&self, mut roots: impl Iterator<Item = &'a str>) -> Result<()> {
        self.check_manage()?;
        if roots.all(|root| self.may_read(root)) {
            return Ok(());
        }
        Err(self.denied("", "only who may read all sources can create or drop tables and views"))
    }

    /// Returns whether the caller is a server of the cluster. This is never true when authentication is disabled.
    pub fn is_server(&self) -> bool {
        self.rights.kind == CallerKind::Server
    }

    pub fn check_server(&self) -> Result<()> {
        if self.is_server() || self.is_everybody() {
            return Ok(());
        }
        Err(self.denied("", "only servers of the cluster may ask for this"))
    }

    /// Returns whether both callers have the same identity, even if their rights differ.
    pub fn is_same(&self, other: &Self) -> bool {
        self.rights.name == other.rights.name
    }

    /// Writes an audit line that records what the caller did or read, and the outcome.
    ///
    /// Nothing is written when authentication is disabled. Requests between servers are not logged either, because the server
    /// that received the user's request has logged it.
    pub fn audit(&self, what: &str, urls: &str, rows: u64, bytes: u64, outcome: &str) {
        self.audit_lasting(self.arrived_at.elapsed().as_micros() as u64, what, urls, (rows, bytes), outcome);
    }

    /// Like [`Self::audit`], for a request whose duration is known.
    pub(crate) fn audit_lasting(&self, duration_us: u64, what: &str, urls: &str, (rows, bytes): (u64, u64), outcome: &str) {
        let is_repeated = self.trail(|trail| {
            trail.has_failure_line |= outcome != "ok" && outcome != STARTED;
            trail.refusal.is_some() && outcome == ErrorKind::Denied.as_str() && rows == 0 && bytes == 0
        });
        if !self.is_everybody() && !self.is_server() && is_repeated != Some(true) {
            let (who, from) = (self.name(), self.address());
            tracing::info!(target: AUDIT_TARGET, who, from, what = shortened(what), urls = shortened(urls), rows, bytes, duration_us, outcome);
        }
    }

    /// Audits a denial and returns its error, so that every denial is logged where it is decided.
    pub fn denied(&self, url: &str, message: &str) -> Error {
        self.audit_refusal(url, message);
        Error::new(ErrorKind::Denied, message)
    }

    /// Writes the audit line of a denial, including the requested operation. A request that is planned again does not repeat the
    /// line.
    pub fn audit_refusal(&self, url: &str, why: &str) {
        let what = self.trail(|trail| {
            let is_new = trail.refusal.replace(why.to_owned()).is_none_or(|last| last != why);
            is_new.then(|| format!("refused {}", trail.what))
        });
        if let Some(what) = what.unwrap_or_else(|| Some("refused".to_owned())) {
            self.audit(what.trim_end(), url, 0, 0, why);
        }
    }

    /// Returns the URLs that the caller's roles may read.
    fn allowed(&self) -> impl Iterator<Item = &String> {
        self.rights.roles.iter().flat_map(|role| &role.read)
    }

    fn is_everybody(&self) -> bool {
        self.rights.kind == CallerKind::Everybody
    }
}

fn shortened(text: &str) -> &str {
    text.char_indices().nth(MAX_AUDITED_CHARS).map_or(text, |(end, _)| &text[..end])
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Caller").field(&self.rights.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(roles: &[(&[&str], bool)]) -> Caller {
        let role = |(read, manage): &(&[&str], bool)| {
            Arc::new(Role { read: read.iter().map(ToString::to_string).collect(), manage: *manage, ..Role::default() })
        };
        Caller::new(CallerKind::Client, "token:etl".to_owned(), "10.0.0.1:5", roles.iter().map(role).collect(), ())
    }

    #[test]
    fn several_roles_are_their_union() {
        let caller = caller(&[(&["s3://lake/risk/"], false), (&["s3://lake/t.parquet", "s3://lake/risk/"], true)]);
        assert!(caller.may_read("s3://lake/risk/a") && caller.may_read("s3://lake/t.parquet") && caller.may_manage());
        assert!(!caller.may_read("s3://lake/") && caller.check_server().is_err());
        assert_eq!(caller.readable_within("s3://lake/"), ["s3://lake/risk/", "s3://lake/t.parquet"]);
        assert_eq!(caller.readable_within("s3://lake/risk/x/"), ["s3://lake/risk/x/"]);
        assert_eq!(caller.readable_within("s3://other/"), [""; 0]);
        assert_eq!((caller.name(), caller.address()), ("token:etl", "10.0.0.1:5"));
        let error = caller.check_read("s3://lake/hr/a").unwrap_err();
        assert_eq!((error.kind, error.message.as_str()), (ErrorKind::Denied, "s3://lake/hr/a: you may not read this"));
    }

    #[test]
    fn who_has_no_roles() {
        let server = Caller::new(CallerKind::Server, "server:cache-0:50051".to_owned(), "", Vec::new(), ());
        let everybody = Caller::everybody();
        let nobody = Caller::nobody();
        let rights = |caller: &Caller| {
            let checks = [caller.check_read("s3://lake/a"), caller.check_manage(), caller.check_server()];
            (checks.map(|check| check.is_ok()), caller.is_server())
        };
        assert_eq!(rights(&everybody), ([true, true, true], false));
        assert_eq!(rights(&server), ([true, true, true], true));
        assert_eq!(rights(&nobody), ([false, false, false], false));
        assert_eq!([&everybody, &server, &nobody].map(|caller| caller.may_write("s3://lake/a")), [true, false, false]);
        assert!(everybody.is_same(&Caller::everybody()) && !everybody.is_same(&server));
    }
}
