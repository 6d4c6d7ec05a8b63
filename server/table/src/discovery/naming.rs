//! Derives a table's name from its path below its source: `shop/orders/` becomes `shop.orders`, and
//! `Raw/sales.db/line-items.parquet` becomes `raw_sales.line_items`.

use std::collections::btree_map::Entry;

use xxhash_rust::xxh3::xxh3_64;

use super::folder::{ANY_DATE, Subfolder};
use super::verdict::{Standing, Verdicts};
use super::{Discovered, Names};
use crate::definition::{MAX_NAME_BYTES, name_in_schema};
use crate::formats::has_parquet_extension;

const DEFAULT_SCHEMA: &str = "public";
const RESERVED_SCHEMAS: [&str; 3] = ["information_schema", "pg_catalog", "system"];
/// The names of compression codecs, which writers put before `.parquet`.
const CODECS: [&str; 7] = ["snappy", "zstd", "zst", "gz", "gzip", "lz4", "br"];

/// Names the tables of several sources, each given by its root.
///
/// If several tables map to one name, the path that spells the name exactly wins, then a folder, then the earlier source, and
/// then the smaller URL. Globs and doubtful tables rank below all others. Each losing table gets a suffix derived from its URL,
/// so adding tables never changes the suffix.
pub(super) fn names<'a>(sources: impl Iterator<Item = (&'a str, &'a Verdicts)>) -> Names {
    let mut wanted = Vec::new();
    for (source, (root, verdicts)) in sources.enumerate() {
        for (url, verdict) in verdicts.iter().filter(|(_, verdict)| verdict.standing > Standing::NoTable) {
            let (name, is_exact) = name_of(root, &url.replace(ANY_DATE, ""));
            let yields = (verdict.standing == Standing::Doubtful, url.contains(ANY_DATE));
            let table = Discovered { url: url.clone(), verdict: verdict.clone(), beaten_by: None };
            wanted.push(((yields, !is_exact, !url.ends_with('/'), source, url), name, table));
        }
    }
    wanted.sort_unstable_by_key(|(order, ..)| *order);
    let mut names = Names::new();
    let mut beaten = Vec::new();
    for (_, name, table) in wanted {
        match names.entry(name) {
            Entry::Occupied(taken) => {
                let name = format!("{}_{:06x}", taken.key(), xxh3_64(table.url.as_bytes()) >> 40);
                beaten.push((name, Discovered { beaten_by: Some(taken.get().url.clone()), ..table }));
            }
            Entry::Vacant(free) => {
                free.insert(table);
            }
        }
    }
    for (name, table) in beaten {
        names.entry(name).or_insert(table);
    }
    names.retain(|name, _| name.len() <= MAX_NAME_BYTES);
    names
}

/// Returns the preferred name of the table at `url`, and whether its path spells that name exactly. A source that is itself a
/// table is named after its last folder.
fn name_of(root: &str, url: &str) -> (String, bool) {
    let path = url[root.len()..].trim_end_matches('/');
    let path = if path.is_empty() { root.trim_end_matches('/').rsplit('/').next().unwrap_or_default() } else { path };
    let (folders, last) = path.rsplit_once('/').unwrap_or(("", path));
    let stem = stem(last);
    let table = identifier(stem);
    let folders_of_schema = folders.split('/').filter(|folder| !folder.is_empty());
    let schema: Vec<String> = folders_of_schema.map(|folder| identifier(folder.strip_suffix(".db").unwrap_or(folder))).collect();
    let schema = schema.join("_");
    let is_exact = table == stem && schema == folders;
    match schema.as_str() {
        "" | DEFAULT_SCHEMA => (table, is_exact && schema.is_empty()),
        reserved if RESERVED_SCHEMAS.contains(&reserved) => (name_in_schema(&format!("{schema}_"), &table), false),
        _ => (name_in_schema(&schema, &table), is_exact),
    }
}

/// Returns whether the folder at `url` may be or contain the table `name`. Separators are ignored, because many paths map to the
/// same name.
pub(super) fn may_lead_to(root: &str, url: &str, name: &str) -> bool {
    let letters = |name: &str| name.replace(['_', '/'], "");
    let leads = |url: &str| letters(name).starts_with(&letters(&name_of(root, url).0));
    // A table gets a name like `orders_1a2b3c` only if it collides with another table named `orders`. To reproduce that
    // collision, the lookup must find both tables. So also match the name without its hash suffix.
    let is_wanted = |own: &str| own == name || name.rsplit_once('_').is_some_and(|(won, suffix)| won == own && suffix.len() == 6);
    // Also list everything below the table's job output folders, such as `trips/<uuid>/`, because their contents decide how the
    // table is read.
    let is_in_run = |(end, _): (usize, &str)| {
        let (table, below) = url.split_at(end + 1);
        table.len() >= root.len()
            && below.split('/').next().map(Subfolder::of) == Some(Subfolder::Run)
            && is_wanted(&name_of(root, table).0)
    };
    leads(url) || leads(&format!("{url}_")) || url.match_indices('/').any(is_in_run)
}

/// Returns a name without its Parquet extension and codec suffix. This applies to folders too, because Spark gives them such
/// names.
pub(super) fn stem(name: &str) -> &str {
    let without_codec =
        |name: &'_ str| name.rsplit_once('.').filter(|(_, end)| CODECS.contains(&&*end.to_lowercase())).map(|it| it.0.len());
    if !has_parquet_extension(name) {
        return name;
    }
    let name = &name[..without_codec(name).unwrap_or(name.len())];
    let name = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
    &name[..without_codec(name).unwrap_or(name.len())]
}

/// Converts a name to lower case, and replaces each sequence of characters other than letters, digits and `_` with one `_`.
fn identifier(name: &str) -> String {
    let lower = name.to_lowercase();
    let words: Vec<&str> = lower.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()).collect();
    if words.is_empty() { "_".to_owned() } else { words.join("_") }
}
