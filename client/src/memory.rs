//! How the program that embeds this client accounts for responses that are being received.

use std::any::Any;

/// Accounts for the memory that responses hold before their reader takes it: chunk sets that are being assembled, and the rows
/// that are decoded from them.
pub trait ReceiveMemory: std::fmt::Debug + Send + Sync {
    /// Returns the maximum bytes of a chunk set for a response that starts now. A response holds up to
    /// [`SETS_AHEAD`](crate::receive::SETS_AHEAD) chunk sets.
    fn max_set_bytes(&self) -> u64;

    /// Accounts for `bytes` until the returned guard is dropped.
    fn hold(&self, bytes: u64) -> HeldBytes;
}

/// A guard that keeps bytes accounted for until it is dropped.
pub type HeldBytes = Box<dyn Any + Send + Sync>;
