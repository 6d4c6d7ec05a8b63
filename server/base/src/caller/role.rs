//! A role: what it allows, and which credentials have it.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{Limits, Weight};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Role {
    /// The role's name, which also identifies the role as the owner of a view.
    pub name: String,
    /// URLs that the role may read. A URL that ends in `/` covers everything below it. Any other URL covers the object of that
    /// name, and everything below the directory of that name.
    pub read: Vec<String>,
    /// Iceberg and Delta tables of catalogs that may be read, by name: `prod.sales.orders`, `prod.sales.*` or `prod.*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<String>,
    /// URLs that the role may write and delete, in the same form as `read`, if the server has writing enabled. This does not
    /// imply `read`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub write: Vec<String>,
    /// Whether the role may evict, resize and drain. If it may also read all sources, it may create tables.
    pub manage: bool,
    /// The API tokens that have this role, by name. Each value is `sha256:` followed by the secret's digest in lowercase
    /// hexadecimal.
    pub tokens: BTreeMap<String, String>,
    /// The values of a JSON Web Token's `groups` claim that grant this role.
    pub groups: Vec<String>,
    /// Claims of JSON Web Tokens, such as `sub` or `realm_access.roles`, and their accepted values. A token needs one value of each claim.
    #[serde(deserialize_with = "claims", skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, Vec<String>>,
    /// The names in client certificates that grant this role: a URI or a DNS name, or the common name if a certificate has
    /// neither.
    pub certificates: Vec<String>,
    /// The scheduling weight of each user with this role.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<Weight>,
    /// Maximum number of statements that each user with this role may run concurrently on a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_statements: Option<usize>,
    /// Maximum total memory of one user's statements on a node, such as `2GiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_memory: Option<String>,
    /// Maximum duration of one statement, such as `30s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_timeout: Option<String>,
    /// The parsed values of `sql_statements`, `sql_memory` and `sql_timeout`. The server fills this in.
    #[serde(skip)]
    pub limits: Limits,
}

/// Reads a role's `claims`. A single value needs no list, and TOML's `a.b = …` means the same as `"a.b" = …`.
fn claims<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, Vec<String>>, D::Error> {
    let mut claims = BTreeMap::new();
    let mut pending: Vec<_> = BTreeMap::<String, Value>::deserialize(deserializer)?.into_iter().collect();
    while let Some((name, value)) = pending.pop() {
        let values = match value {
            Value::Object(members) if !members.is_empty() => {
                pending.extend(members.into_iter().map(|(key, member)| (format!("{name}.{key}"), member)));
                continue;
            }
            Value::Array(values) => values,
            single => vec![single],
        };
        let text = |value: Value| match value {
            Value::String(text) => Ok(text),
            Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
            _ => Err(D::Error::custom(format!("claim {name:?} needs a value or a list of values"))),
        };
        let values = values.into_iter().map(text).collect::<Result<Vec<_>, _>>()?;
        if claims.insert(name.clone(), values).is_some() {
            return Err(D::Error::custom(format!("claim {name:?} is given twice")));
        }
    }
    Ok(claims)
}
