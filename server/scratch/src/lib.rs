//! The object store inside a cluster: datasets that clients write, as copies or Reed-Solomon shards on distinct nodes.
//!
//! It knows neither Parquet nor gRPC. A [`Host`] supplies the members, the calls between them and the clock.
//!
//! ```text
//!  put.rs --bytes--> stripe.rs --blocks--> upload.rs ==> shards.rs of each holder ==> read.rs --> store.rs: an ObjectStore
//!    |                                         ^                ^
//!  commit.rs --change.rs--> names.rs       repair.rs     sweep.rs, scrub.rs
//!                             ^== sync.rs ==> all other nodes                         ==> is a call of protocol.rs
//! ```
//!
//! A dataset is a set of immutable *parts*, one for each put. Every node has every dataset's *manifest*, which lists the parts and the
//! holders of their shards. Manifests merge in any order to the same result, so there is no consensus.
//!
//! Reading order: `manifest.rs`, `stripe.rs`, `node.rs`, and then in `node/`: `put.rs`, `commit.rs`, `read.rs`, `repair.rs`, `sweep.rs`.
//!
//! No lock is held across an `await`. `names.rs` and `shards.rs` state the order of theirs; all others are leaves.

mod files;
mod id;
mod manifest;
mod name;
mod names;
mod node;
mod peers;
mod shards;
mod stripe;

pub use name::DatasetName;
pub use node::{Config, Host, Put, PutOptions, Scratch, Usage};
