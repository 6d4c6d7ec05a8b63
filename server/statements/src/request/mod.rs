//! The types of a statement's request, and the conversions of its errors. Every step uses these types.

mod error;
mod handle;
mod parameters;
mod partition;
pub mod settings;

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::predicate::Predicate;

pub(crate) use self::error::{cancelled, from_datafusion, from_task, is_between_nodes, stopped_status};
pub use self::handle::Handle;
pub use self::parameters::Parameters;
pub use self::partition::Partition;

/// A statement to run, with the user who sent it and the counters for its resource usage.
#[derive(Clone)]
pub(crate) struct StatementRequest {
    pub(crate) handle: Handle,
    /// The client's predicate in a scan of a view. It is added to the statement's `WHERE` clause.
    pub(crate) predicate: Option<Arc<Predicate>>,
    pub(crate) caller: Caller,
    pub(crate) meter: Arc<ScanMeter>,
}

impl StatementRequest {
    pub(crate) fn new(handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Self {
        Self { handle, predicate: None, caller: caller.clone(), meter: Arc::clone(meter) }
    }

    /// Returns the encoded parameters and the encoded predicate, for use in cache keys.
    pub(crate) fn encoded_values(&self) -> [Option<Vec<u8>>; 2] {
        [
            self.handle.parameters.as_ref().map(prost::Message::encode_to_vec),
            self.predicate.as_ref().map(|predicate| predicate.to_bytes()),
        ]
    }
}
