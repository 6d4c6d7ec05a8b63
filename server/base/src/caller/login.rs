//! A caller's claims, and the server's roles at the time of its login. Roles own views and define schemas.

use std::sync::Arc;

use flightcache_proto::Result;
use flightcache_proto::write::SCRATCH_ROOT;

use super::{Caller, CallerKind, CallerRights, Role};

/// The built-in schema names, which no role can define.
const BUILT_IN_SCHEMAS: [&str; 4] = ["public", "information_schema", "pg_catalog", "system"];

/// The claims that a token issuer makes about a user.
pub trait LoginClaims: Send + Sync {
    /// Returns the values of the claim `name`, as text. Fails if the credentials no longer hold the values.
    fn values(&self, name: &str) -> Result<Vec<String>>;
}

pub(super) struct Login {
    /// All roles that the server had when the request arrived.
    all_roles: Arc<[Arc<Role>]>,
    /// The rights that the caller's own credentials granted. They are not replaced while the caller reads a view with the rights
    /// of the view's owner.
    rights: Arc<CallerRights>,
    claims: Option<Box<dyn LoginClaims>>,
}

impl Caller {
    /// Returns this caller with a login attached, which holds all the server's roles and the caller's claims.
    #[must_use]
    pub fn logged_in(self, all_roles: Arc<[Arc<Role>]>, claims: Option<Box<dyn LoginClaims>>) -> Self {
        let login = Arc::new(Login { all_roles, rights: Arc::clone(&self.rights), claims });
        Self { login: Some(login), ..self }
    }

    /// Returns this caller with the rights of `role`, for reading a view that the role owns. The caller keeps its name, session
    /// and login. Returns `None` if no role has this name.
    pub fn as_owner(&self, role: &str) -> Option<Self> {
        let roles: Vec<_> = self.all_roles().iter().filter(|known| !role.is_empty() && known.name == role).cloned().collect();
        (!roles.is_empty()).then(|| Self { owner: Some(role.into()), ..self.with_rights(CallerKind::Client, roles) })
    }

    /// Returns this caller with all rights, for the server's own lookups of names.
    #[must_use]
    pub fn unrestricted(&self) -> Self {
        self.with_rights(CallerKind::Everybody, Vec::new())
    }

    /// Returns the names of the roles whose rights currently apply. Inside a view, this is the role of the view's owner.
    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.rights.roles.iter().map(|role| role.name.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns the roles that the caller logged in with, even while it reads a view with the rights of the view's owner. Returns
    /// `None` if authentication is disabled.
    pub fn login_roles(&self) -> Option<Vec<&str>> {
        let rights = self.login.as_ref().map_or(&self.rights, |login| &login.rights);
        let names = rights.roles.iter().map(|role| role.name.as_str()).filter(|name| !name.is_empty());
        (rights.kind != CallerKind::Everybody).then(|| names.collect())
    }

    /// Returns the values of the login's claim `name`. The result is empty unless the caller logged in with a JSON Web Token.
    pub fn claim(&self, name: &str) -> Result<Vec<String>> {
        self.login.as_ref().and_then(|login| login.claims.as_ref()).map_or(Ok(Vec::new()), |claims| claims.values(name))
    }

    /// Returns the schemas that the server's roles define, regardless of this caller's rights. For example,
    /// `write = ["scratch://etl/"]` defines `etl`. The result may contain duplicates.
    pub fn schemas(&self) -> impl Iterator<Item = &str> {
        let urls = self.all_roles().iter().flat_map(|role| &role.write);
        let names = urls.filter_map(|url| url.strip_prefix(SCRATCH_ROOT)?.strip_suffix('/'));
        names.filter(|name| !name.contains('/') && !BUILT_IN_SCHEMAS.contains(name))
    }

    pub fn has_schema(&self, schema: &str) -> bool {
        self.schemas().any(|known| known == schema)
    }

    /// Splits a name such as `etl/orders` into its schema and table, if a role defines that schema. All other names are in
    /// `public`.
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
