//! Who sent a request, and what they may do. The server's `access/` makes a [`Caller`] from credentials.

mod limits;
mod login;
mod prefix;
mod role;
mod session;
mod trail;
mod transaction;

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use flightcache_proto::{Error, ErrorKind, Result};

pub use self::limits::{Limits, Weight};
use self::login::Login;
pub use self::login::LoginClaims;
use self::prefix::covers;
pub use self::prefix::{canonical_prefix, literal_part};
pub use self::role::Role;
#[doc(hidden)]
pub use self::session::StartTimes;
pub use self::session::{PostgresSession, Session, SessionState};
#[doc(hidden)]
pub use self::trail::{Need, Trail};
pub use self::transaction::{Transaction, Transactions};

/// The target of the audit log's lines.
pub const AUDIT_TARGET: &str = "audit";
/// The outcome in the audit line that precedes a response's rows.
#[doc(hidden)]
pub const STARTED: &str = "started";
/// Characters of a statement or of URLs that the audit log shows: far more than anybody writes by hand.
const MAX_AUDITED_CHARS: usize = 64 << 10;

/// Who asks, what they may, and when their request began. Whatever leads to rows or names takes one. Cheap to clone.
#[derive(Clone)]
pub struct Caller {
    rights: Arc<CallerRights>,
    /// The transactions of the request's connection.
    transactions: Option<Arc<Transactions>>,
    session: Option<Arc<Session>>,
    /// The request's transaction keeps its tables here. Only SQL knows their type.
    snapshots: Option<Arc<dyn Any + Send + Sync>>,
    login: Option<Arc<Login>>,
    /// The role whose rights apply within a granted view.
    owner: Option<Arc<str>>,
    /// The lock guards the trail only.
    trail: Option<Arc<Mutex<Trail>>>,
    arrived_at: Instant,
}

struct CallerRights {
    kind: CallerKind,
    /// What the credentials have proved. Only the code that checked them knows its type.
    proof: Box<dyn Any + Send + Sync>,
    name: String,
    address: String,
    roles: Vec<Arc<Role>>,
}

/// Where a caller's rights come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerKind {
    /// The server asks nobody for credentials, and allows everything.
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

    /// The caller of a request that came over a connection with these transactions.
    #[must_use]
    pub fn on(self, connection: &Arc<Transactions>) -> Self {
        Self { transactions: Some(Arc::clone(connection)), arrived_at: Instant::now(), ..self }
    }

    /// The caller of a request that belongs to a session.
    #[must_use]
    pub fn in_session(self, session: Arc<Session>) -> Self {
        Self { session: Some(session), arrived_at: Instant::now(), ..self }
    }

    /// The caller of a statement in a `REPEATABLE READ` transaction.
    #[doc(hidden)]
    #[must_use]
    pub fn with_snapshots(self, snapshots: Arc<dyn Any + Send + Sync>) -> Self {
        Self { snapshots: Some(snapshots), ..self }
    }

    #[doc(hidden)]
    pub fn snapshots<T: Any>(&self) -> Option<&T> {
        self.snapshots.as_ref()?.downcast_ref()
    }

    pub fn session(&self) -> Option<&Session> {
        self.session.as_deref()
    }

    /// The session's `TimeZone`, if it is set. Fails if the session was lost.
    pub fn time_zone(&self) -> Result<Option<Arc<str>>> {
        self.session().map_or(Ok(None), Session::time_zone)
    }

    pub fn postgres(&self) -> Option<&Arc<PostgresSession>> {
        self.session()?.postgres()
    }

    /// All of the session that a statement's plan depends on. Fails if the session was lost.
    pub fn plan_context(&self) -> Result<String> {
        let names = self.postgres().map(|session| (&session.database, &session.search_path));
        let interval_style = self.postgres().and_then(|session| session.settings.get("IntervalStyle"));
        Ok(format!("{:?} {names:?} {interval_style:?}", self.time_zone()?))
    }

    /// The caller's state on the request's connection.
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { connection: self.transactions.as_deref(), user: self.name() }
    }

    /// Whoever asks a server that asks nobody who they are. May everything.
    pub fn everybody() -> Self {
        Self::new(CallerKind::Everybody, "everybody".to_owned(), "", Vec::new(), ())
    }

    /// Somebody who was not asked, and may nothing.
    pub fn nobody() -> Self {
        Self::new(CallerKind::Client, "nobody".to_owned(), "", Vec::new(), ())
    }

    /// The server itself, where it reads no more than one directory for a caller whose right to that was checked.
    pub fn within(directory: &str) -> Self {
        let role = Role { read: vec![directory.to_owned()], ..Role::default() };
        Self::new(CallerKind::Client, "nobody".to_owned(), "", vec![Arc::new(role)], ())
    }

    /// This caller while it reads one table that is granted by name, and so may read that table's location.
    #[must_use]
    pub fn reading(&self, location: &str) -> Self {
        let role = Arc::new(Role { read: vec![location.to_owned()], ..Role::default() });
        let roles = self.rights.roles.iter().cloned().chain([role]).collect();
        let reader = Self::new(self.kind(), self.name().to_owned(), self.address(), roles, ());
        Self { owner: self.owner.clone(), trail: self.trail.clone(), ..reader }
    }

    /// The entries of their roles' `tables`.
    pub fn granted_tables(&self) -> impl Iterator<Item = &String> {
        self.rights.roles.iter().flat_map(|role| &role.tables)
    }

    /// Name for the audit log, such as `token:etl`.
    pub fn name(&self) -> &str {
        &self.rights.name
    }

    pub fn address(&self) -> &str {
        &self.rights.address
    }

    pub fn kind(&self) -> CallerKind {
        self.rights.kind
    }

    /// The proof that [`Caller::new`] was given, if it is of this type.
    pub fn proof<T: Any>(&self) -> Option<&T> {
        self.rights.proof.downcast_ref()
    }

    /// Whether they may read all that a URL stands for: an object, a prefix (ends in `/`), or a glob.
    pub fn may_read(&self, url: &str) -> bool {
        self.is_everybody()
            || self.is_server()
            || literal_part(url).is_some_and(|part| self.allowed().any(|allowed| covers(allowed, part)))
    }

    /// Denied if they may not read all of a URL, in the same words whether or not there is such an object.
    pub fn check_read(&self, url: &str) -> Result<()> {
        if !self.may_read(url) {
            return Err(self.denied(url, &format!("{url}: you may not read this")));
        }
        self.needs_url(url);
        Ok(())
    }

    /// Whether the caller may write and delete all that a canonical URL stands for. Servers may not: their requests are not audited.
    pub fn may_write(&self, url: &str) -> bool {
        let mut writable = self.rights.roles.iter().flat_map(|role| &role.write);
        self.is_everybody() || literal_part(url).is_some_and(|part| writable.any(|allowed| covers(allowed, part)))
    }

    /// Whether there is any URL that the caller may write.
    #[doc(hidden)]
    pub fn is_writer(&self) -> bool {
        self.is_everybody() || self.rights.roles.iter().any(|role| !role.write.is_empty())
    }

    /// Denied, and audited, unless [`Caller::may_write`] holds. The error does not tell whether the URL exists.
    pub fn check_write(&self, url: &str) -> Result<()> {
        if self.may_write(url) {
            Ok(())
        } else {
            Err(self.denied(url, &format!("{url}: you may not write this: no role of yours has it in `write`")))
        }
    }

    /// What they may read of a source: its root, or what their roles name within it.
    pub fn readable_within(&self, root: &str) -> Vec<String> {
        if self.may_read(root) {
            return vec![root.to_owned()];
        }
        let mut within: Vec<String> = self.allowed().filter(|allowed| covers(root, allowed)).cloned().collect();
        within.sort_unstable();
        within.dedup();
        within
    }

    /// Whether they may evict, resize and drain. Servers pass on what somebody did who may.
    pub fn may_manage(&self) -> bool {
        self.is_everybody() || self.is_server() || self.rights.roles.iter().any(|role| role.manage)
    }

    pub fn check_manage(&self) -> Result<()> {
        if self.may_manage() { Ok(()) } else { Err(self.denied("", "you may not manage this server")) }
    }

    /// Denied if they may not manage the server, or not read all of its sources, which have these roots.
    pub fn check_manage_all<'a>(&self, mut roots: impl Iterator<Item = &'a str>) -> Result<()> {
        self.check_manage()?;
        if roots.all(|root| self.may_read(root)) {
            return Ok(());
        }
        Err(self.denied("", "only who may read all sources makes and drops names of tables and views"))
    }

    /// Whether this is a server of the cluster. Never so where nobody is asked who they are.
    pub fn is_server(&self) -> bool {
        self.rights.kind == CallerKind::Server
    }

    pub fn check_server(&self) -> Result<()> {
        if self.is_server() || self.is_everybody() {
            return Ok(());
        }
        Err(self.denied("", "only servers of the cluster may ask for this"))
    }

    /// Whether this is the same caller, whatever they may by now.
    pub fn is_same(&self, other: &Self) -> bool {
        self.rights.name == other.rights.name
    }

    /// Writes a line of the audit log: what they did or read, and what came of it. None where nobody is asked who they are, nor of what
    /// servers ask of each other: the one that a user speaks to has written it.
    pub fn audit(&self, what: &str, urls: &str, rows: u64, bytes: u64, outcome: &str) {
        let is_repeated = self.trail(|trail| {
            trail.has_failure_line |= outcome != "ok" && outcome != STARTED;
            trail.refusal.is_some() && outcome == ErrorKind::Denied.as_str() && rows == 0 && bytes == 0
        });
        if !self.is_everybody() && !self.is_server() && is_repeated != Some(true) {
            let (who, from) = (self.name(), self.address());
            let duration_us = self.arrived_at.elapsed().as_micros() as u64;
            tracing::info!(target: AUDIT_TARGET, who, from, what = shortened(what), urls = shortened(urls), rows, bytes, duration_us, outcome);
        }
    }

    /// Every refusal is audited where it is made.
    pub fn denied(&self, url: &str, message: &str) -> Error {
        self.audit_refusal(url, message);
        Error::new(ErrorKind::Denied, message)
    }

    /// Writes the audit line of a denial, with what the request asks for. A request that is planned again does not repeat it.
    #[doc(hidden)]
    pub fn audit_refusal(&self, url: &str, why: &str) {
        let what = self.trail(|trail| {
            let is_new = trail.refusal.replace(why.to_owned()).is_none_or(|last| last != why);
            is_new.then(|| format!("refused {}", trail.what))
        });
        if let Some(what) = what.unwrap_or_else(|| Some("refused".to_owned())) {
            self.audit(what.trim_end(), url, 0, 0, why);
        }
    }

    /// The URLs of their roles.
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
