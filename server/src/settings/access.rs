//! The `[access]` section of the config file, as plain data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use flightcache_base::caller::{Limits, Role, Weight, literal_part};
use flightcache_base::url::is_trusted_url;
use flightcache_proto::{Error, Result};
use flightcache_table::CatalogTableName;
use serde::{Deserialize, Serialize};

use super::validate::refuse_if;

pub(crate) const DIGEST_PREFIX: &str = "sha256:";
/// Minimum value of a role's `sql_memory`. With less memory, not even a sort can spill.
const MIN_MEMORY_BYTES: usize = 16 << 20;

/// The settings for TLS, authentication and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessSettings {
    /// PEM file with the server's certificate chain. Setting it enables TLS on the Flight and admin ports.
    pub certificate: Option<PathBuf>,
    /// The certificate's private key, as PEM.
    pub key: Option<PathBuf>,
    /// PEM file with the certificate authorities that are trusted for other servers and for client certificates.
    pub ca: Option<PathBuf>,
    /// File with the secrets that authenticate a cluster's servers to each other, one per line. The first signs, and all are
    /// accepted.
    pub cluster_secret: Option<PathBuf>,
    /// URL of the login service (`OpenID Connect`) whose JSON Web Tokens are accepted.
    pub issuer: Option<String>,
    /// The audience that accepted JSON Web Tokens must name.
    pub audience: Option<String>,
    /// Whether to accept credentials over unencrypted connections, for use when something else encrypts them, such as a service
    /// mesh.
    pub plaintext: bool,
    /// Ask for credentials at `/metrics` and the health checks too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private_metrics: bool,
    /// The roles, which grant rights to callers. A caller with several roles has the rights of all of them.
    #[serde(rename = "role", skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<Role>,
}

impl AccessSettings {
    /// Validates the settings without reading the files that they name.
    pub fn check(&self) -> Result<()> {
        let refuse = |is_refused: bool, what: &str| refuse_if(is_refused, format!("access: {what}"));
        refuse(self.certificate.is_some() != self.key.is_some(), "a certificate needs its key, and a key its certificate")?;
        refuse(self.issuer.is_some() != self.audience.is_some(), "an issuer needs an audience, and an audience an issuer")?;
        refuse(self.issuer.as_deref().is_some_and(|issuer| !is_trusted_url(issuer)), "the issuer must be an https:// URL")?;
        let mut tokens = BTreeMap::new();
        for role in &self.roles {
            let mistake = |what: String| Err(Error::invalid(format!("access: role {:?}: {what}", role.name)));
            if let Some(url) = role.read.iter().chain(&role.write).find(|url| literal_part(url) != Some(url)) {
                return mistake(format!("{url:?} is neither a prefix such as s3://lake/risk/ nor an object"));
            }
            if let Some(grant) = role.tables.iter().find(|grant| CatalogTableName::catalog_of_grant(grant).is_none()) {
                return mistake(format!("{grant:?} is no table of a catalog, such as prod.sales.orders, prod.sales.* or prod.*"));
            }
            for (name, digest) in &role.tokens {
                // The error omits the value, because it may be the secret instead of its digest.
                if !is_digest(digest) {
                    return mistake(format!(
                        "token {name:?} needs sha256: and 64 lowercase digits; `flightcache token` makes one"
                    ));
                }
                if tokens.insert(name, digest).is_some_and(|other| other != digest) {
                    return mistake(format!("another role has another token {name:?}"));
                }
            }
            if let Err(what) = limits_of(role) {
                return mistake(what);
            }
            if !role.groups.is_empty() && self.issuer.is_none() {
                return mistake("groups need an issuer".to_owned());
            }
            if !role.claims.is_empty() && self.issuer.is_none() {
                return mistake("claims need an issuer".to_owned());
            }
            if let Some((name, _)) = role.claims.iter().find(|(_, values)| values.is_empty()) {
                return mistake(format!("claim {name:?} has no values, so no token can match"));
            }
            if !role.certificates.is_empty() && (self.ca.is_none() || self.certificate.is_none()) {
                return mistake("client certificates need a ca, and a certificate of the server".to_owned());
            }
        }
        Ok(())
    }
}

/// Parses a role's limits and validates its weight. The error describes the invalid setting.
pub(crate) fn limits_of(role: &Role) -> Result<Limits, String> {
    if role.weight.is_some_and(|weight| !Weight::RANGE.contains(&weight.0)) {
        return Err(format!("weight: expected a number from {} to {}", Weight::RANGE.start(), Weight::RANGE.end()));
    }
    let memory = role.sql_memory.as_deref().map(super::values::memory_size).transpose();
    let timeout = role.sql_timeout.as_deref().map(super::values::duration).transpose();
    let limits = Limits {
        statements: role.sql_statements,
        memory_bytes: memory.map_err(|e| format!("sql_memory: {e}"))?.map(|size| size.as_u64() as usize),
        timeout: timeout.map_err(|e| format!("sql_timeout: {e}"))?,
    };
    match limits {
        Limits { statements: Some(0), .. } => Err("sql_statements: expected at least 1; leave it out for no limit".to_owned()),
        Limits { memory_bytes: Some(..MIN_MEMORY_BYTES), .. } => Err("sql_memory: expected at least 16MiB".to_owned()),
        Limits { timeout: Some(Duration::ZERO), .. } => {
            Err("sql_timeout: expected more than 0s; leave it out for no limit".to_owned())
        }
        limits => Ok(limits),
    }
}

fn is_digest(text: &str) -> bool {
    let digits = text.strip_prefix(DIGEST_PREFIX).unwrap_or_default();
    digits.len() == 64 && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(toml: &str) -> Result<()> {
        toml::from_str::<AccessSettings>(toml).unwrap().check()
    }

    #[test]
    fn a_section_is_read_and_printed() {
        let digest = "0123456789abcdef".repeat(4);
        let toml = format!(
            r#"
            certificate = "/run/tls/tls.crt"
            key = "/run/tls/tls.key"
            ca = "/run/tls/ca.crt"
            cluster_secret = "/run/secrets/cluster"
            issuer = "https://login.example/"
            audience = "flightcache"

            [[role]]
            name = "risk"
            read = ["s3://lake/risk/"]
            write = ["s3://lake/risk/out/", "scratch://"]
            manage = false
            tokens = {{etl = "sha256:{digest}", etl-next = "sha256:{digest}"}}
            groups = ["risk"]
            claims = {{"cognito:groups" = ["risk"], realm_access.roles = "risk"}}
            certificates = ["spiffe://corp/etl"]
            "#
        );
        let settings: AccessSettings = toml::from_str(&toml).unwrap();
        settings.check().unwrap();
        assert_eq!(toml::from_str::<AccessSettings>(&toml::to_string_pretty(&settings).unwrap()).unwrap(), settings);
        assert!(toml::from_str::<AccessSettings>("isuer = 'https://login.example/'").is_err());
    }

    #[test]
    fn digests_are_recognised() {
        assert!(is_digest(&crate::access::digest_of("abc")) && !is_digest("sha256:abc") && !is_digest("abc"));
    }

    #[test]
    fn mistakes_are_named_and_secrets_are_not() {
        let digests = ["sha256:".to_owned() + &"a".repeat(64), "sha256:".to_owned() + &"b".repeat(64)];
        let two_roles = format!("[[role]]\ntokens = {{a = '{}'}}\n[[role]]\ntokens = {{a = '{}'}}", digests[0], digests[1]);
        for (toml, named) in [
            ("certificate = 'a'", "key"),
            ("issuer = 'https://login.example/'", "audience"),
            ("issuer = 'http://login.example/'\naudience = 'a'", "https"),
            ("[[role]]\nread = ['lake/risk/']", "lake/risk/"),
            ("[[role]]\nread = ['s3://lake/*/x/']", "lake/*/x"),
            ("[[role]]\nread = ['s3://lake/../x/']", "lake/../x"),
            ("[[role]]\nwrite = ['scratch://*']", "scratch://*"),
            ("[[role]]\nwrite = ['out']", "out"),
            ("[[role]]\ntokens = {etl = 'hush'}", "etl"),
            ("[[role]]\ngroups = ['a']", "issuer"),
            ("[[role]]\nclaims = {sub = 'a'}", "issuer"),
            ("issuer = 'https://login.example/'\naudience = 'a'\n[[role]]\nclaims = {sub = []}", "no values"),
            ("[[role]]\ncertificates = ['a']", "ca"),
            ("[[role]]\nweight = 0", "weight"),
            ("[[role]]\nweight = nan", "weight"),
            ("[[role]]\nsql_statements = 0", "sql_statements"),
            ("[[role]]\nsql_memory = '512'", "sql_memory"),
            ("[[role]]\nsql_timeout = '30'", "unit is missing"),
            (&two_roles, "another token"),
        ] {
            let error = check(toml).unwrap_err().message;
            assert!(error.contains(named) && !error.contains("hush"), "{toml}: {error}");
        }
    }
}
