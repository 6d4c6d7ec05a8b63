//! What a caller's login knows beyond its rights: its claims, and the server's roles. Those own views and make schemas.

use std::sync::Arc;

use flightcache_proto::Result;
use flightcache_proto::write::SCRATCH_ROOT;

use super::{Caller, CallerKind, CallerRights, Role};

/// No role makes these schemas.
const BUILT_IN_SCHEMAS: [&str; 4] = ["public", "information_schema", "pg_catalog", "system"];

/// What an issuer states about a user.
pub trait LoginClaims: Send + Sync {
    /// The values of a claim, as text. Fails if the credentials no longer hold them.
    fn values(&self, name: &str) -> Result<Vec<String>>;
}

pub(super) struct Login {
    /// All roles of the server, when the request arrived.
    all_roles: Arc<[Arc<Role>]>,
    /// The rights that the credentials gave.
    rights: Arc<CallerRights>,
    claims: Option<Box<dyn LoginClaims>>,
}

impl Caller {
    /// The caller as one who has logged in to a server with these roles.
    #[must_use]
    pub fn logged_in(self, all_roles: Arc<[Arc<Role>]>, claims: Option<Box<dyn LoginClaims>>) -> Self {
        let login = Arc::new(Login { all_roles, rights: Arc::clone(&self.rights), claims });
        Self { login: Some(login), ..self }
    }

    /// This caller while it reads a view with the rights of that view's owner. It keeps its name, session and login. `None` if no role has
    /// this name.
    pub fn as_owner(&self, role: &str) -> Option<Self> {
        let roles: Vec<_> = self.all_roles().iter().filter(|known| !role.is_empty() && known.name == role).cloned().collect();
        (!roles.is_empty()).then(|| Self { owner: Some(role.into()), ..self.with_rights(CallerKind::Client, roles) })
    }

    /// This caller with all rights, for the server's own look-ups of names.
    #[must_use]
    pub fn unrestricted(&self) -> Self {
        self.with_rights(CallerKind::Everybody, Vec::new())
    }

    /// The roles whose rights apply: within a view, that of its owner.
    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.rights.roles.iter().map(|role| role.name.as_str()).filter(|name| !name.is_empty())
    }

    /// The roles that the credentials match, also within a view. `None` where nobody is asked who they are.
    pub fn login_roles(&self) -> Option<Vec<&str>> {
        let rights = self.login.as_ref().map_or(&self.rights, |login| &login.rights);
        let names = rights.roles.iter().map(|role| role.name.as_str()).filter(|name| !name.is_empty());
        (rights.kind != CallerKind::Everybody).then(|| names.collect())
    }

    /// The values of a claim of the login. None unless it was by a JSON Web Token.
    pub fn claim(&self, name: &str) -> Result<Vec<String>> {
        self.login.as_ref().and_then(|login| login.claims.as_ref()).map_or(Ok(Vec::new()), |claims| claims.values(name))
    }

    /// The schemas that roles make, whoever asks: `write = ["scratch://etl/"]` makes `etl`. Some may come twice.
    pub fn schemas(&self) -> impl Iterator<Item = &str> {
        let urls = self.all_roles().iter().flat_map(|role| &role.write);
        let names = urls.filter_map(|url| url.strip_prefix(SCRATCH_ROOT)?.strip_suffix('/'));
        names.filter(|name| !name.contains('/') && !BUILT_IN_SCHEMAS.contains(name))
    }

    pub fn has_schema(&self, schema: &str) -> bool {
        self.schemas().any(|known| known == schema)
    }

    /// The schema and the table of a name such as `etl/orders`, if a role makes that schema. All other names are in `public`.
    pub fn split_schema<'a>(&self, name: &'a str) -> Option<(&'a str, &'a str)> {
        name.split_once('/').filter(|(schema, table)| !table.contains('/') && self.has_schema(schema))
    }

    fn all_roles(&self) -> &[Arc<Role>] {
        self.login.as_ref().map_or(&[], |login| &login.all_roles)
    }

    fn with_rights(&self, kind: CallerKind, roles: Vec<Arc<Role>>) -> Self {
        Self { rights: Self::new(kind, self.name().to_owned(), self.address(), roles, ()).rights, ..self.clone() }
    }
}
