//! Requests to the other servers of the cluster. Row groups are scanned at their owners, and column chunks that are needed here
//! are requested from peers before the store.
//!
//! Only a slot's preferred owner reads its chunks from the store. Any other server requests them from that owner, which loads the
//! chunks that it lacks. The preferred owner itself first requests cached chunks, in either tier, from the slot's recent owners
//! and from nodes with data left to move.
//!
//! A node serving a peer never forwards a load and never waits for memory, so requests cannot cycle. While the slot maps of two
//! servers differ, their loads may still wait for each other. A pull that receives nothing for half a minute then reads the
//! store.
//!
//! If an owner is considered unhealthy, the next node in the slot's ranking takes its place (`health.rs`).
//!
//! Chunks are sent in their cached encoding. No read depends on a peer's response: after any failure, the store is read instead.
//!
//! ```text
//!  footers/, nothing known of an object --footers.rs, DoAction--> the footer's owner --> its footers, or the store
//!  table/, a listing that is not fresh --listings.rs, DoAction--> table/ of its owner --> its listings, or the store
//!  chunks/ --a row group's columns--> pull.rs --DoGet--> answer.rs of another server --> its memory, or its load
//!  scan/, the row groups of another owner --owners.rs, DoGet--> its scan there --> rows, or an aggregate's states
//!  a change of the nodes --> hand_over.rs --DoAction--> take_over.rs of the owner --> its pull.rs, from here
//! ```
//!
//! `PeerPool` has the connections. `PeerReads` implements the traits through which the earlier folders read from peers,
//! `PeerServer` serves such reads, and `Mover` moves cached data to its new owners.
//!
//! Tests: `server/tests/it/peers.rs`, `server/tests/it/peer_faults.rs`.

mod answer;
mod erasures;
mod footers;
mod hand_over;
mod health;
mod listings;
mod owners;
mod pool;
mod pull;
mod take_over;

pub(crate) use self::answer::PeerServer;
pub(crate) use self::erasures::ErasedUrls;
pub use self::footers::FooterAnswer;
pub(crate) use self::hand_over::Mover;
pub use self::pool::{PeerPool, STALL};
pub(crate) use self::pull::PeerReads;
