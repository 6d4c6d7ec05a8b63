//! Matches the claims of a JSON Web Token against the values that roles name.

use std::collections::BTreeSet;
use std::sync::Arc;

use flightcache_base::caller::{LoginClaims, Role};
use flightcache_proto::{Error, ErrorKind, Result};
use serde_json::Value;
use xxhash_rust::xxh3::Xxh3;

const GROUPS: &str = "groups";

/// The claims that a token's issuer makes about a user. This type is cheap to clone.
#[derive(Clone)]
pub(super) enum Claims {
    /// The payload of a verified token.
    All(Arc<Value>),
    /// Hashes (see [`fingerprint`]) of only those claim values that matched a role at login. They come from the compact token
    /// that the server issued in place of the user's long token.
    Matched(Arc<BTreeSet<u64>>),
}

impl Claims {
    /// Returns whether the user is in one of the role's `groups`, or matches all of its `claims`.
    pub(super) fn grant(&self, role: &Role) -> bool {
        let has_any = |name: &str, values: &[String]| values.iter().any(|value| self.has(name, value));
        has_any(GROUPS, &role.groups) || !role.claims.is_empty() && role.claims.iter().all(|(name, values)| has_any(name, values))
    }

    /// Returns the fingerprints of the user's claim values that appear in any of `roles`.
    pub(super) fn matched(&self, roles: &[Arc<Role>]) -> BTreeSet<u64> {
        let named = roles.iter().flat_map(|role| {
            let claims = role.claims.iter().map(|(name, values)| (name.as_str(), values));
            claims.chain([(GROUPS, &role.groups)])
        });
        let pairs = named.flat_map(|(name, values)| values.iter().map(move |value| (name, value.as_str())));
        pairs.filter(|(name, value)| self.has(name, value)).map(|(name, value)| fingerprint(name, value)).collect()
    }

    /// Returns whether the claim `name` equals `value`, or is a list that contains it.
    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        match self {
            Self::All(claims) if name == "email" => any_value(claims, name, &mut |email| email.eq_ignore_ascii_case(value)),
            Self::All(claims) => any_value(claims, name, &mut |text| text == value),
            Self::Matched(matched) => matched.contains(&fingerprint(name, value)),
        }
    }
}

impl LoginClaims for Claims {
    fn values(&self, name: &str) -> Result<Vec<String>> {
        let Self::All(claims) = self else {
            let message =
                "the token that the handshake returns has no claims: send your identity provider's token itself as the bearer";
            return Err(Error::new(ErrorKind::Denied, message));
        };
        let mut values = Vec::new();
        any_value(claims, name, &mut |value| {
            values.push(value.to_owned());
            false
        });
        Ok(values)
    }
}

/// Returns whether any value of the claim `name` satisfies `test`.
fn any_value(claims: &Value, name: &str, test: &mut dyn FnMut(&str) -> bool) -> bool {
    match name {
        // Only verified addresses count, because many providers let users enter any address. Some send the flag as a string.
        "email" => any_at(claims, Some("email_verified"), &mut |flag| flag == "true") && any_at(claims, Some(name), test),
        // Scopes are separated by spaces (RFC 8693, 4.2).
        "scope" | "scp" => any_at(claims, Some(name), &mut |scopes| scopes.split(' ').any(&mut *test)),
        _ => any_at(claims, Some(name), test),
    }
}

/// Returns whether the text of any scalar at `path` satisfies `test`. Lists are searched at every level.
///
/// A dot in the path either leads into an object or is part of a key: `kubernetes.io.namespace` finds `{"kubernetes.io": {"namespace": …}}`.
fn any_at(value: &Value, path: Option<&str>, test: &mut dyn FnMut(&str) -> bool) -> bool {
    match (value, path) {
        (Value::Array(items), _) => items.iter().any(|item| any_at(item, path, test)),
        (Value::Object(members), Some(path)) => {
            let nested = path.match_indices('.').map(|(dot, _)| (&path[..dot], Some(&path[dot + 1..])));
            nested.chain([(path, None)]).any(|(key, rest)| members.get(key).is_some_and(|member| any_at(member, rest, test)))
        }
        (Value::String(text), None) => test(text),
        (Value::Bool(_) | Value::Number(_), None) => test(&value.to_string()),
        _ => false,
    }
}

/// Hashes a claim's name and value. Only strings from the configuration are hashed, so users cannot search for collisions.
fn fingerprint(name: &str, value: &str) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&(name.len() as u64).to_le_bytes());
    hash.update(name.as_bytes());
    hash.update(value.as_bytes());
    hash.digest()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn roles_match_the_claims_of_common_providers() {
        let keycloak = json!({"realm_access": {"roles": ["a", "risk"]}, "resource_access": {"my.app": {"roles": ["admin"]}}});
        let job = json!({"repository": "corp/etl", "ref": "main"});
        for (role, token, expected) in [
            ("groups = ['risk']", json!({"groups": "risk"}), true),
            ("groups = ['risk']", json!({"roles": ["risk"]}), false),
            ("claims = {'cognito:groups' = ['hr', 'risk']}", json!({"cognito:groups": ["risk"]}), true),
            ("claims = {roles = 'risk'}", json!({"roles": ["risky", "Risk"], "groups": ["risk"]}), false),
            ("claims = {'realm_access.roles' = ['risk']}", keycloak.clone(), true),
            ("claims = {realm_access.roles = ['risk']}", keycloak.clone(), true),
            ("claims = {'resource_access.my.app.roles' = ['admin']}", keycloak.clone(), true),
            ("claims = {'realm_access.roles' = ['admin']}", keycloak.clone(), false),
            ("claims = {realm_access = ['risk', 'roles']}", keycloak, false),
            ("claims = {'https://corp.example/roles' = 'risk'}", json!({"https://corp.example/roles": ["risk"]}), true),
            ("claims = {'identities.provider' = 'corp'}", json!({"identities": [{"provider": "corp"}]}), true),
            ("claims = {'sub.x' = 'ann'}", json!({"sub": "ann"}), false),
            ("claims = {sub = 'ann'}", json!({"sub": "ann"}), true),
            ("claims = {email = 'ann@corp'}", json!({"email": "Ann@Corp", "email_verified": true}), true),
            ("claims = {email = 'ann@corp'}", json!({"email": "ann@corp", "email_verified": "true"}), true),
            ("claims = {email = 'ann@corp'}", json!({"email": "ann@corp", "email_verified": "false"}), false),
            ("claims = {email = 'ann@corp'}", json!({"email": "ann@corp", "email_verified": false}), false),
            ("claims = {email = 'ann@corp'}", json!({"email": "ann@corp"}), false),
            ("claims = {scope = 'lake/read'}", json!({"scope": "openid lake/read"}), true),
            ("claims = {roles = 'risk'}", json!({"roles": "no risk"}), false),
            ("claims = {admin = true, level = 3}", json!({"admin": true, "level": 3}), true),
            ("claims = {admin = 'null'}", json!({"admin": null}), false),
            ("claims = {repository = 'corp/etl', ref = 'main'}", job.clone(), true),
            ("claims = {repository = 'corp/web', ref = 'main'}", job.clone(), false),
            ("claims = {}", job, false),
        ] {
            let parsed = Arc::new(toml::from_str::<Role>(role).unwrap());
            let all = Claims::All(Arc::new(token));
            let matched = Claims::Matched(Arc::new(all.matched(std::slice::from_ref(&parsed))));
            assert_eq!((all.grant(&parsed), matched.grant(&parsed)), (expected, expected), "{role}");
        }
    }

    #[test]
    fn malformed_claims_are_named() {
        for role in ["claims = {a.b = [['x']]}", "claims = {a.b = {}}", "claims = {a.b = 'x', 'a.b' = 'y'}"] {
            assert!(toml::from_str::<Role>(role).unwrap_err().message().contains("claim \"a.b\""), "{role}");
        }
    }
}
