//! How the program that embeds this client accounts for responses that are being received.

use std::any::Any;

/// Tracks the memory of responses that have been received but not yet read. This covers the encoded column chunks, and the rows
/// decoded from them.
pub trait ReceiveMemory: std::fmt::Debug + Send + Sync {
    /// Returns the size limit, in bytes, for each chunk set (the encoded columns of a range of rows) in a new response. A
    /// response buffers up to [`SETS_AHEAD`](crate::receive::SETS_AHEAD) chunk sets.
    fn max_set_bytes(&self) -> u64;

    /// Accounts for `bytes` until the returned guard is dropped.
    fn hold(&self, bytes: u64) -> HeldBytes;
}

/// A guard that keeps bytes accounted for until it is dropped.
pub type HeldBytes = Box<dyn Any + Send + Sync>;
