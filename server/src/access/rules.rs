//! The access rules from the `[access]` section and the files that it names. They are loaded and replaced atomically.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::caller::Role;
use flightcache_base::caller::canonical_prefix;
use flightcache_proto::{Error, Result, saved};
use serde_json::json;
use subtle::ConstantTimeEq as _;

use super::cluster_token::ClusterSecrets;
use super::credentials::{digest_of, unauthenticated};
use super::identity::Identity;
use super::jwt::Issuer;
use super::tls::TlsAcceptors;
use super::unix_time;
use crate::settings::AccessSettings;

/// The `[access]` section, and the contents of the files that it names.
#[derive(PartialEq)]
struct AccessFiles {
    settings: AccessSettings,
    certificate: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    ca: Option<Vec<u8>>,
    cluster_secret: Option<Vec<u8>>,
}

pub(super) struct Rules {
    files: AccessFiles,
    roles: Arc<[Arc<Role>]>,
    pub(super) tls: Option<TlsAcceptors>,
    pub(super) cluster: ClusterSecrets,
    pub(super) issuer: Option<Arc<Issuer>>,
}

impl AccessFiles {
    fn read(settings: AccessSettings) -> Result<Self> {
        let read = |path: Option<&Path>, decode: fn(Vec<u8>) -> io::Result<String>| {
            let failed = |path: &Path, e| Error::invalid(format!("access: {}: {e}", path.display()));
            path.map(|path| std::fs::read(path).and_then(decode).map(String::into_bytes).map_err(|e| failed(path, e))).transpose()
        };
        Ok(Self {
            certificate: read(settings.certificate.as_deref(), saved::lines)?,
            key: read(settings.key.as_deref(), saved::lines)?,
            ca: read(settings.ca.as_deref(), saved::lines)?,
            cluster_secret: read(settings.cluster_secret.as_deref(), saved::lines)?,
            settings,
        })
    }
}

impl Rules {
    pub(super) fn read(settings: AccessSettings) -> Result<Self> {
        settings.check()?;
        Self::new(AccessFiles::read(settings)?, None)
    }

    /// Builds rules from a new section, or rereads the files of the current one. Returns `None` if nothing changed.
    pub(super) fn read_again(&self, section: Option<AccessSettings>) -> Result<Option<Self>> {
        let before = &self.files.settings;
        let settings = section.unwrap_or_else(|| before.clone());
        settings.check()?;
        let is_other = |one: Option<_>, other: Option<_>| one.is_some() != other.is_some();
        if is_other(settings.certificate.as_ref(), before.certificate.as_ref())
            || is_other(settings.cluster_secret.as_ref(), before.cluster_secret.as_ref())
        {
            return Err(Error::invalid("access: adding or removing a certificate or a cluster_secret needs a restart"));
        }
        let files = AccessFiles::read(settings)?;
        if files == self.files { Ok(None) } else { Self::new(files, self.issuer.as_ref()).map(Some) }
    }

    /// Builds the rules. The previous `issuer` and its cached keys are reused if its URL and audience are unchanged.
    fn new(files: AccessFiles, issuer: Option<&Arc<Issuer>>) -> Result<Self> {
        let tls = match (&files.certificate, &files.key) {
            (Some(certificate), Some(key)) => Some(TlsAcceptors::new(certificate, key, files.ca.as_deref())?),
            _ => None,
        };
        let issuer = match (&files.settings.issuer, &files.settings.audience) {
            (Some(url), Some(audience)) => match issuer.filter(|issuer| issuer.is(url, audience)) {
                Some(issuer) => Some(Arc::clone(issuer)),
                None => Some(Arc::new(Issuer::new(url, audience)?)),
            },
            _ => None,
        };
        let cluster = files.cluster_secret.as_deref().map(ClusterSecrets::parse).transpose()?.unwrap_or_default();
        let prefixes = |urls: &[String]| urls.iter().map(|url| canonical_prefix(url)).collect::<Vec<_>>();
        let canonical = |role: &Role| Role {
            read: prefixes(&role.read),
            write: prefixes(&role.write),
            limits: crate::settings::limits_of(role).unwrap_or_default(),
            ..role.clone()
        };
        let roles = files.settings.roles.iter().map(canonical).map(Arc::new).collect();
        Ok(Self { files, roles, tls, cluster, issuer })
    }

    pub(super) fn roles(&self) -> &[Arc<Role>] {
        &self.roles
    }

    pub(super) fn audience(&self) -> Option<&str> {
        self.files.settings.audience.as_deref()
    }

    /// Returns a digest of the issuer, the audience, and the roles with their tokens. Order and duplicates do not affect it.
    ///
    /// Nodes of different releases compare this digest, so a newly added role field may be included only when it is set.
    pub(super) fn roles_digest(&self) -> String {
        fn set(texts: &[String]) -> BTreeSet<&String> {
            texts.iter().collect()
        }
        let normalized = |role: &Arc<Role>| {
            let Role { name, read, tables, write, manage, tokens, groups, claims, certificates, .. } = &**role;
            let tokens: Vec<_> = tokens.iter().collect();
            let claims: Vec<_> = claims.iter().map(|(name, values)| (name, set(values))).collect();
            let fields = json!([name, set(read), manage, tokens, set(groups), claims, set(certificates)]);
            let fields = if write.is_empty() { fields } else { json!([fields, set(write)]) };
            if tables.is_empty() { fields.to_string() } else { json!({"role": fields, "tables": set(tables)}).to_string() }
        };
        let roles: BTreeSet<String> = self.roles.iter().map(normalized).collect();
        digest_of(&json!([self.files.settings.issuer, self.audience(), roles]).to_string())
    }

    pub(super) fn has_private_metrics(&self) -> bool {
        self.files.settings.private_metrics
    }

    pub(super) fn takes_plaintext(&self) -> bool {
        self.files.settings.plaintext
    }

    /// Returns the name of the API token with this digest. The comparison takes constant time.
    pub(super) fn token(&self, digest: &str) -> Option<&str> {
        self.roles.iter().flat_map(|role| &role.tokens).fold(None, |found, (name, token)| {
            if token.as_bytes().ct_eq(digest.as_bytes()).into() { Some(name.as_str()) } else { found }
        })
    }

    /// Creates a caller with the current rights of `identity`. Fails with `Unauthenticated` if it has expired or has no rights
    /// left.
    pub(super) fn admit(&self, identity: Identity, address: &str) -> Result<Caller> {
        if identity.expires_at().is_some_and(|at| at <= unix_time()) {
            return Err(unauthenticated("these credentials have expired"));
        }
        let roles: Vec<_> = self.roles.iter().filter(|role| identity.has(role)).cloned().collect();
        let is_admitted = match &identity {
            Identity::Everybody | Identity::Nobody => true,
            Identity::Server { secret, .. } => self.cluster.contains(secret),
            Identity::User(user) => self.files.settings.issuer.as_ref() == Some(&user.issuer) && !roles.is_empty(),
            Identity::Token { .. } => !roles.is_empty(),
            Identity::Certificate(certificate) => {
                !roles.is_empty() && self.tls.as_ref().is_some_and(|tls| tls.vouch_for(certificate))
            }
        };
        let claims = if let Identity::User(user) = &identity { Some(Box::new(user.claims.clone()) as _) } else { None };
        let caller = identity.into_caller(address, roles).logged_in(Arc::clone(&self.roles), claims);
        if is_admitted { Ok(caller) } else { Err(unauthenticated(format!("{} has no role on this server", caller.name()))) }
    }
}
