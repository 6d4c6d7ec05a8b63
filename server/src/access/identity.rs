//! The authenticated identity of a caller.

use std::sync::Arc;

use flightcache_base::caller::{Caller, CallerKind, Role};

use super::jwt::User;
use super::tls::ClientCertificate;

/// An authenticated identity, independent of its rights. It contains no secret.
#[derive(Clone)]
pub(super) enum Identity {
    Everybody,
    Nobody,
    Server {
        location: String,
        /// Digest of the cluster secret that signed the server's bearer token.
        secret: String,
    },
    Token {
        name: String,
        digest: String,
    },
    Certificate(Arc<ClientCertificate>),
    /// A user who authenticated with a JSON Web Token.
    User(User),
}

impl Identity {
    /// Returns the identity that `caller` authenticated as.
    pub(super) fn of(caller: &Caller) -> &Self {
        caller.proof().unwrap_or(if caller.kind() == CallerKind::Everybody { &Self::Everybody } else { &Self::Nobody })
    }

    pub(super) fn into_caller(self, address: &str, roles: Vec<Arc<Role>>) -> Caller {
        let kind = match self {
            Self::Everybody => CallerKind::Everybody,
            Self::Server { .. } => CallerKind::Server,
            Self::Nobody | Self::Token { .. } | Self::Certificate(_) | Self::User(_) => CallerKind::Client,
        };
        Caller::new(kind, self.name(), address, roles, self)
    }

    /// Returns a name that identifies the caller and the kind of its credentials, such as `token:etl`.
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

    /// Returns when the credentials expire, in seconds since 1970, or `None` if they have no expiry.
    pub(super) fn expires_at(&self) -> Option<u64> {
        match self {
            Self::Certificate(certificate) => Some(certificate.expires_at),
            Self::User(user) => Some(user.expires_at),
            Self::Everybody | Self::Nobody | Self::Server { .. } | Self::Token { .. } => None,
        }
    }
}
