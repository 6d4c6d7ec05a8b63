//! The scan of a cached table. Each module imports only those that come before it in this table.
//!
//! | modules | job |
//! |---|---|
//! | `history.rs`, `cache.rs` | Describe and read tables, in this process or on servers. |
//! | `join_keys/`, `order.rs`, `opener/` | Decide which requests a scan sends, and when. |
//! | `single_pass.rs`, `source/`, `outline.rs` | Represent the scan in a plan, and describe it without its files. |
//! | `runs.rs`, `spread.rs`, `codec.rs` | Divide the scan among requests and nodes. |

pub(crate) mod cache;
#[cfg(feature = "codec")]
pub mod codec;
pub(crate) mod history;
pub(crate) mod join_keys;
pub(crate) mod opener;
pub(crate) mod order;
pub(crate) mod outline;
pub(crate) mod runs;
pub(crate) mod single_pass;
pub(crate) mod source;
pub mod spread;
