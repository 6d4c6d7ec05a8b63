//! The `[[warm]]` rules, and the limits on the memory, disk space and bandwidth that they use.

use std::collections::HashSet;

use flightcache_engine::warm::WarmLimits;
use flightcache_proto::Result;
use flightcache_proto::action::{MAX_WARM_RULES, WarmRule};
use serde::{Deserialize, Deserializer, de};

use super::Settings;
use super::paths::{BaseDirectory, as_url};
use super::validate::refuse_if;

/// Deserializes and validates the cache warming rules. A rule's name defaults to its table's name. A second unnamed rule for
/// the same table gets the suffix `#2`.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<WarmRule>, D::Error> {
    let rules = Vec::<WarmRule>::deserialize(deserializer)?;
    if rules.len() > MAX_WARM_RULES {
        return Err(de::Error::custom(format!("{} rules; at most {MAX_WARM_RULES}", rules.len())));
    }
    let mut names = HashSet::new();
    if let Some(twice) = rules.iter().find(|rule| !rule.name.is_empty() && !names.insert(rule.name.clone())) {
        return Err(de::Error::custom(format!("two rules are named {:?}", twice.name)));
    }
    let named = |mut rule: WarmRule| {
        let mut number = 1;
        while rule.name.is_empty() && !rule.table.is_empty() {
            let name = if number == 1 { rule.table.clone() } else { format!("{}#{number}", rule.table) };
            if names.insert(name.clone()) {
                rule.name = name;
            }
            number += 1;
        }
        rule.checked().map_err(|error| de::Error::custom(error.message))
    };
    rules.into_iter().map(named).collect()
}

/// Converts the table paths in `rules` to URLs. A value without a slash is a table name, and is left unchanged.
pub(super) fn resolve_urls(rules: &mut [WarmRule], base: &BaseDirectory) {
    for rule in rules.iter_mut().filter(|rule| rule.table.contains('/') && !rule.table.starts_with('{')) {
        if let Some(url) = as_url(&rule.table).or_else(|| base.table_url(&rule.table)) {
            rule.table = url;
        }
    }
}

impl Settings {
    pub(crate) fn warm_limits(&self) -> WarmLimits {
        WarmLimits { pin_share: self.pin_share, disk_pin_share: self.disk_pin_share, bytes_per_second: self.warm_rate.as_u64() }
    }

    pub(super) fn check_warm(&self) -> Result<()> {
        let is_out_of_range = !(0.0..=0.9).contains(&self.pin_share) || !(0.0..=0.5).contains(&self.disk_pin_share);
        refuse_if(is_out_of_range, "pin_share must lie between 0 and 0.9, and disk_pin_share between 0 and 0.5")?;
        refuse_if(self.warm_rate.as_u64() < 1 << 10, "warm_rate must be at least 1 KiB a second: is the unit missing?")
    }
}
