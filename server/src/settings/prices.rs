//! The object store prices from which costs and savings are computed.

use serde::{Deserialize, Serialize};

/// What an object store charges, in dollars.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Prices {
    /// Price of a million reads. A listing or a write costs 12.5 times as much as a read, and a delete is free.
    pub million_requests: f64,
    /// Price of reading 10⁹ bytes, which is usually zero within a region.
    pub gigabyte: f64,
    /// Price of transferring 10⁹ bytes between zones, including the charges at both ends.
    pub cross_zone_gigabyte: f64,
}

impl Default for Prices {
    fn default() -> Self {
        Self { million_requests: 0.4, gigabyte: 0.0, cross_zone_gigabyte: 0.02 }
    }
}
