//! A role: what it allows, and which credentials have it.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{Limits, Weight};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Role {
    /// For people.
    pub name: String,
    /// URLs that may be read: all below one that ends in `/`; else the object of that name, or all below the directory of that name.
    pub read: Vec<String>,
    /// Iceberg and Delta tables of catalogs that may be read, by name: `prod.sales.orders`, `prod.sales.*` or `prod.*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<String>,
    /// URLs that may be written and deleted, in the same form, as far as the server has writing turned on. It does not imply `read`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub write: Vec<String>,
    /// May evict, resize, drain, and, who may read all sources, create tables.
    pub manage: bool,
    /// API tokens by their names: `sha256:` and the digest of the secret, in lowercase hexadecimal digits.
    pub tokens: BTreeMap<String, String>,
    /// Values of the claim `groups` of JSON Web Tokens.
    pub groups: Vec<String>,
    /// Claims of JSON Web Tokens, such as `sub` or `realm_access.roles`, and their accepted values. A token needs one value of each claim.
    #[serde(deserialize_with = "claims", skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, Vec<String>>,
    /// Names in client certificates: a URI or a DNS name; of those that have neither, the common name.
    pub certificates: Vec<String>,
    /// The weight of each of its users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<Weight>,
    /// Statements that each of its users may run at a time on a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_statements: Option<usize>,
    /// The memory of those statements together, such as `2GiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_memory: Option<String>,
    /// The time that one of them may take, such as `30s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_timeout: Option<String>,
    /// The values of the three settings above. The server fills this in.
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
