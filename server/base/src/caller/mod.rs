//! Who asks, and what they may.

use std::fmt;
use std::sync::Arc;

use flightcache_proto::{Error, ErrorKind, Result};

use super::AUDIT_TARGET;
use super::jwt::User;
use super::listener::ConnectionInfo;
use super::prefix::{covers, literal_part};
use super::settings::Role;
use super::tls::ClientCertificate;
use super::transaction::{Transaction, Transactions};

/// Characters of a statement or of URLs that the audit log shows: far more than anybody writes by hand.
const MAX_AUDITED_CHARS: usize = 64 << 10;

/// Who asks, and what they may. Whatever leads to rows or names takes one. Cheap to clone.
#[derive(Clone)]
pub struct Caller(Arc<CallerRights>, Option<Arc<Transactions>>);

struct CallerRights {
    identity: Identity,
    name: String,
    address: String,
    roles: Vec<Arc<Role>>,
}

/// Who somebody is, whatever they may. Holds no secret.
#[derive(Clone)]
pub(super) enum Identity {
    Everybody,
    Nobody,
    Server {
        location: String,
        /// Digest of the secret it signed with.
        secret: String,
    },
    Token {
        name: String,
        digest: String,
    },
    Certificate(Arc<ClientCertificate>),
    /// Somebody with a JSON Web Token.
    User(User),
}

impl Identity {
    /// Tells callers apart: the kind, and the name that this kind has.
    fn name(&self) -> String {
        match self {
            Self::Everybody => "everybody".to_owned(),
            Self::Nobody => "nobody".to_owned(),
            Self::Server { location, .. } => format!("server:{location}"),
            Self::Token { name, .. } => format!("token:{name}"),
            Self::Certificate(certificate) => format!("certificate:{}", certificate.names.first().map_or("", String::as_str)),
            Self::User(user) => format!("user:{}", user.name),
        }
    }

    pub(super) fn has(&self, role: &Role) -> bool {
        match self {
            Self::Token { digest, .. } => role.tokens.values().any(|token| token == digest),
            Self::Certificate(certificate) => role.certificates.iter().any(|name| certificate.names.contains(name)),
            Self::User(user) => user.claims.grant(role),
            Self::Everybody | Self::Nobody | Self::Server { .. } => false,
        }
    }

    /// When their credentials expire, in seconds since 1970, if those say so.
    pub(super) fn expires_at(&self) -> Option<u64> {
        match self {
            Self::Certificate(certificate) => Some(certificate.expires_at),
            Self::User(user) => Some(user.expires_at),
            Self::Everybody | Self::Nobody | Self::Server { .. } | Self::Token { .. } => None,
        }
    }
}

impl Caller {
    pub(super) fn new(identity: Identity, address: &str, roles: Vec<Arc<Role>>) -> Self {
        Self(Arc::new(CallerRights { name: identity.name(), identity, address: address.to_owned(), roles }), None)
    }

    /// The caller of a request that came over this connection.
    pub(super) fn on(self, connection: &ConnectionInfo) -> Self {
        Self(self.0, Some(Arc::clone(&connection.transactions)))
    }

    /// The caller's state on the request's connection.
    pub(crate) fn transaction(&self) -> Transaction<'_> {
        Transaction { connection: self.1.as_deref(), user: self.name() }
    }

    /// Whoever asks a server that asks nobody who they are. May everything.
    pub fn everybody() -> Self {
        Self::new(Identity::Everybody, "", Vec::new())
    }

    /// Somebody who was not asked, and may nothing.
    pub fn nobody() -> Self {
        Self::new(Identity::Nobody, "", Vec::new())
    }

    /// The server itself, where it reads no more than one directory for a caller whose right to that was checked.
    pub(crate) fn within(directory: &str) -> Self {
        Self::new(Identity::Nobody, "", vec![Arc::new(Role { read: vec![directory.to_owned()], ..Role::default() })])
    }

    /// Name for the audit log, such as `token:etl`.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn address(&self) -> &str {
        &self.0.address
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// Whether they may read all that a URL stands for: an object, a prefix (ends in `/`), or a glob.
    pub fn may_read(&self, url: &str) -> bool {
        self.is_everybody()
            || self.is_server()
            || literal_part(url).is_some_and(|part| self.allowed().any(|allowed| covers(allowed, part)))
    }

    /// Denied if they may not read all of a URL, in the same words whether or not there is such an object.
    pub fn check_read(&self, url: &str) -> Result<()> {
        if self.may_read(url) { Ok(()) } else { Err(self.denied(url, &format!("{url}: you may not read this"))) }
    }

    /// Whether the caller may write and delete all that a canonical URL stands for. Servers may not: their requests are not audited.
    pub fn may_write(&self, url: &str) -> bool {
        let mut writable = self.0.roles.iter().flat_map(|role| &role.write);
        self.is_everybody() || literal_part(url).is_some_and(|part| writable.any(|allowed| covers(allowed, part)))
    }

    /// Denied, and audited, unless [`Caller::may_write`] holds. The error does not tell whether the URL exists.
    pub fn check_write(&self, url: &str) -> Result<()> {
        if self.may_write(url) { Ok(()) } else { Err(self.denied(url, &format!("{url}: you may not write this"))) }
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
        self.is_everybody() || self.is_server() || self.0.roles.iter().any(|role| role.manage)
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
        matches!(self.0.identity, Identity::Server { .. })
    }

    pub fn check_server(&self) -> Result<()> {
        if self.is_server() || self.is_everybody() {
            return Ok(());
        }
        Err(self.denied("", "only servers of the cluster may ask for this"))
    }

    /// Whether this is the same caller, whatever they may by now.
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }

    /// Writes a line of the audit log: what they did or read, and what came of it. None where nobody is asked who they are, nor of what
    /// servers ask of each other: the one that a user speaks to has written it.
    pub fn audit(&self, what: &str, urls: &str, rows: u64, bytes: u64, outcome: &str) {
        if !self.is_everybody() && !self.is_server() {
            let (who, from) = (self.name(), self.address());
            tracing::info!(target: AUDIT_TARGET, who, from, what = shortened(what), urls = shortened(urls), rows, bytes, outcome);
        }
    }

    /// Every refusal is audited where it is made.
    fn denied(&self, url: &str, message: &str) -> Error {
        self.audit("refused", url, 0, 0, message);
        Error::new(ErrorKind::Denied, message)
    }

    /// The URLs of their roles.
    fn allowed(&self) -> impl Iterator<Item = &String> {
        self.0.roles.iter().flat_map(|role| &role.read)
    }

    fn is_everybody(&self) -> bool {
        matches!(self.0.identity, Identity::Everybody)
    }
}

fn shortened(text: &str) -> &str {
    text.char_indices().nth(MAX_AUDITED_CHARS).map_or(text, |(end, _)| &text[..end])
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Caller").field(&self.0.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(roles: &[(&[&str], bool)]) -> Caller {
        let role = |(read, manage): &(&[&str], bool)| {
            Arc::new(Role { read: read.iter().map(ToString::to_string).collect(), manage: *manage, ..Role::default() })
        };
        let identity = Identity::Token { name: "etl".to_owned(), digest: String::new() };
        Caller::new(identity, "10.0.0.1:5", roles.iter().map(role).collect())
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
        let server = Identity::Server { location: "cache-0:50051".to_owned(), secret: String::new() };
        let (everybody, server, nobody) = (Caller::everybody(), Caller::new(server, "", Vec::new()), Caller::nobody());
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
