//! Warnings for values that are valid but probably mistakes.

use std::collections::BTreeMap;

use super::document::{Node, key_name};
use super::{Settings, values};

/// Size below which a value without a unit causes a warning.
const MIN_PLAUSIBLE_BYTES: u64 = 1 << 20;

const SIZES: [&str; 14] = [
    "capacity",
    "reserve",
    "request_memory",
    "read_ahead",
    "disk_capacity",
    "disk_write_limit",
    "sql_memory",
    "sql_one_node",
    "sql_spill",
    "peer_bandwidth",
    "move_rate",
    "scratch_capacity",
    "scratch_repair_rate",
    "warm_rate",
];
const DURATIONS: [&str; 12] = [
    "freshness",
    "stale_if_error",
    "handshake_timeout",
    "reader_timeout",
    "store_timeout",
    "memory_wait",
    "sql_timeout",
    "drain",
    "drain_delay",
    "scratch_ttl",
    "scratch_max_ttl",
    "scratch_repair_delay",
];

/// The original text of each setting's value before parsing, keyed by the setting's name.
#[derive(Default)]
pub(super) struct Written(BTreeMap<String, String>);

impl Written {
    pub(super) fn in_file(root: &Node) -> Self {
        let mut written = Self::default();
        written.add_table("", root);
        for (index, source) in root.get("source").map_or_default(Node::items).iter().enumerate() {
            written.add_table(&format!("source {}: ", index + 1), source);
        }
        written
    }

    fn add_table(&mut self, prefix: &str, table: &Node) {
        self.0
            .extend(table.entries().iter().filter_map(|(key, node)| Some((format!("{prefix}{}", key_name(key)), node.text()?))));
    }

    /// Overrides the file's values with those of flags and variables.
    pub(super) fn override_with(&mut self, matches: &clap::ArgMatches) {
        for key in SIZES.into_iter().chain(DURATIONS) {
            if let Some(value) = matches.try_get_raw(key).ok().flatten().and_then(Iterator::last) {
                self.0.insert(key.to_owned(), value.to_string_lossy().into_owned());
            }
        }
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|(key, text)| missing_unit(key, text).or_else(|| months(key, text)))
    }
}

fn missing_unit(key: &str, text: &str) -> Option<String> {
    // Do not warn about a missing unit for 0. The same goes for `sql_one_node = 1`, which is the way to run every statement on
    // all nodes.
    let least = if key == "sql_one_node" { 2 } else { 1 };
    let is_too_small = |bytes: &u64| SIZES.contains(&key) && (least..MIN_PLAUSIBLE_BYTES).contains(bytes);
    let bytes = text.split(',').filter_map(|part| part.trim().parse().ok()).find(is_too_small)?;
    Some(format!("{key} is only {bytes} bytes: the unit is missing, as in {bytes}MiB or {bytes}GiB"))
}

/// Returns a warning if a duration ends in `M`, which means months rather than minutes.
fn months(key: &str, text: &str) -> Option<String> {
    let is_duration = DURATIONS.iter().any(|duration| key.ends_with(duration));
    let value = text.rsplit('=').next()?.trim();
    (is_duration && value.ends_with('M') && humantime::parse_duration(value).is_ok())
        .then(|| format!("{key} is {value}, and M means months: write m for minutes"))
}

/// Returns warnings for disk paths that look like sizes, and for duplicate sources.
pub(super) fn of_lists(settings: &Settings) -> Vec<String> {
    let mut warnings = Vec::new();
    for disk in &settings.disk {
        if disk.to_str().is_some_and(|name| values::size(name).is_ok()) && !disk.exists() {
            warnings.push(format!("disk names a directory, and {} looks like a size: that is disk_capacity", disk.display()));
        }
    }
    for (index, source) in settings.sources.iter().enumerate() {
        if settings.sources[..index].iter().any(|earlier| earlier.root() == source.root()) {
            warnings.push(format!("source {} is declared twice: only the first declaration counts", source.url));
        }
    }
    warnings
}
