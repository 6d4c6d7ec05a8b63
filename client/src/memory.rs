//! How the program that embeds this client accounts for responses that are being received.

use std::any::Any;

/// Accounts for what answers hold before their reader has it: chunk sets as they are put together, and the rows that are decoded of them.
pub trait ReceiveMemory: std::fmt::Debug + Send + Sync {
    /// Bytes of the largest chunk set that is taken of an answer that begins now. It holds up to
    /// [`SETS_AHEAD`](crate::receive::SETS_AHEAD) of them.
    fn max_set_bytes(&self) -> u64;

    /// Counts bytes until what it returns is dropped.
    fn hold(&self, bytes: u64) -> HeldBytes;
}

/// Keeps bytes accounted.
pub type HeldBytes = Box<dyn Any + Send + Sync>;
