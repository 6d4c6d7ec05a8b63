//! Invalidating, refreshing, catching up and erasing, on this node and on its peers.
//!
//! `Changes` applies a change to all caches, and notifies the peers. `CatchUp` delivers it to the nodes that missed the notice.
//! `Eraser` also removes the bytes from the disks. docs/decisions/0050-log-of-changes.md has the reasons.

mod catch_up;
mod erase;
mod invalidate;
mod notices;
mod refresh;
mod shared_log;
mod stored_refreshes;
mod witnesses;

pub(crate) use self::catch_up::CatchUp;
pub use self::catch_up::Notice;
pub(crate) use self::erase::Eraser;
pub(crate) use self::invalidate::Changes;
pub use self::notices::OBJECTS_VERSION;
