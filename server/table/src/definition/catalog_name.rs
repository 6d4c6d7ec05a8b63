//! The name of a catalog's table, and its text form: `prod.sales.orders`, `prod."north.east".2024."Orders"`.

use std::fmt;

use flightcache_base::caller::Caller;
use flightcache_proto::text::quote_identifier;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CatalogTableName {
    pub catalog: String,
    /// The namespace, with one element for each level.
    pub namespace: Vec<String>,
    pub table: String,
}

impl CatalogTableName {
    /// Parses three or more parts that are separated by dots. A part may be in double quotes, within which a quote is doubled.
    /// Letter case is kept.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = split(text)?;
        let table = parts.pop().filter(|_| parts.len() >= 2)?;
        Some(Self { catalog: parts.remove(0), namespace: parts, table })
    }

    /// Returns whether `text` has the form of a catalog table's name, regardless of which catalogs are configured.
    pub(crate) fn is_name(text: &str) -> bool {
        text.contains('.') && Self::parse(text).is_some()
    }

    /// Returns whether a role of the caller grants this table, either by its name or by an enclosing catalog or namespace
    /// followed by `.*`.
    pub(crate) fn is_granted_to(&self, caller: &Caller) -> bool {
        caller.granted_tables().any(|grant| {
            let around = grant.strip_suffix(".*");
            let Some(parts) = split(around.unwrap_or(grant)) else { return false };
            let own = self.parts().count();
            (if around.is_some() { parts.len() < own } else { parts.len() == own })
                && parts[0].eq_ignore_ascii_case(&self.catalog)
                && parts.iter().zip(self.parts()).skip(1).all(|(granted, own)| granted == own)
        })
    }

    /// Returns the catalog that an entry of a role's `tables` refers to, or `None` if the entry cannot match any table.
    pub fn catalog_of_grant(grant: &str) -> Option<String> {
        let around = grant.strip_suffix(".*");
        let parts = split(around.unwrap_or(grant)).filter(|parts| around.is_some() || parts.len() >= 3)?;
        parts.iter().all(|part| !part.contains(['*', '/'])).then(|| parts[0].clone())
    }

    pub(crate) fn parts(&self) -> impl Iterator<Item = &String> {
        [&self.catalog].into_iter().chain(&self.namespace).chain([&self.table])
    }
}

fn split(mut text: &str) -> Option<Vec<String>> {
    let mut parts = Vec::new();
    loop {
        let (part, after) = first_part(text).filter(|(part, _)| !part.is_empty())?;
        parts.push(part);
        if after.is_empty() {
            return Some(parts);
        }
        text = after.strip_prefix('.')?;
    }
}

/// Splits `text` into its first part, without quotes, and the remaining text.
fn first_part(text: &str) -> Option<(String, &str)> {
    let Some(mut rest) = text.strip_prefix('"') else {
        let (part, after) = text.split_at(text.find(['.', '"']).unwrap_or(text.len()));
        return Some((part.to_owned(), after));
    };
    let mut part = String::new();
    loop {
        let (piece, after) = rest.split_once('"')?;
        part.push_str(piece);
        let Some(more) = after.strip_prefix('"') else { return Some((part, after)) };
        part.push('"');
        rest = more;
    }
}

/// Writes the name, and quotes each part whose characters SQL would otherwise change or refuse.
impl fmt::Display for CatalogTableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |part: &str| {
            part.starts_with(|c: char| !c.is_ascii_digit()) && part.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
        };
        let parts: Vec<String> =
            self.parts().map(|part| if is_plain(part) { part.clone() } else { quote_identifier(part) }).collect();
        f.write_str(&parts.join("."))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parts_are_split_at_dots_outside_quotes() {
        let name = CatalogTableName::parse(r#"prod."north.east".my-2024."say ""Hi""""#).unwrap();
        assert_eq!(name.parts().collect::<Vec<_>>(), ["prod", "north.east", "my-2024", "say \"Hi\""]);
        assert_eq!(name.to_string(), r#"prod."north.east"."my-2024"."say ""Hi""""#);
        for text in ["", "a", "a.b", "a..c", "a.b.c.", ".a.b.c", "a.b.\"c", "a.b.\"c\"d", "a.b.c\"d\"", "a.b.\"\""] {
            assert_eq!(CatalogTableName::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn the_text_form_round_trips(mut parts in prop::collection::vec("[aB1_.\" /é]{1,4}", 3..6)) {
            let table = parts.pop().unwrap();
            let name = CatalogTableName { catalog: parts.remove(0), namespace: parts, table };
            prop_assert_eq!(CatalogTableName::parse(&name.to_string()), Some(name));
        }
    }
}
