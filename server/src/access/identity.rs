//! What a caller's credentials have proved.

use std::sync::Arc;

use flightcache_base::caller::{Caller, CallerKind, Role};

use super::jwt::User;
use super::tls::ClientCertificate;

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
    /// The identity that a caller was made from.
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
