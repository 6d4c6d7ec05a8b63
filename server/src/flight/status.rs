//! What becomes of errors: a status of gRPC, a line in the log, a number in the metrics.

use flightcache_proto::Error;
use flightcache_proto::cause::{CAUSE_METADATA, CausedError};
use flightcache_proto::error::ERROR_KIND_METADATA;
use tonic::{Code, Status};

use crate::telemetry::log::excerpt;
use crate::telemetry::metrics::Metrics;

/// Trailers are bounded, by 8 KiB in some clients; percent-encoding may triple a message.
const MAX_MESSAGE_BYTES: usize = 2 << 10;

pub(super) fn count_failure(metrics: &Metrics, method: &str, error: &Error) {
    metrics.requests.with_label_values(&[method, error.kind.as_str()]).inc();
    tracing::info!(method, status = error.kind.as_str(), error = excerpt(&error.message), "request failed");
}

/// The status of an error: its code, its message, its kind in the metadata.
pub(super) fn status(error: &Error) -> Status {
    let mut message = error.message.clone();
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        message.push('…');
    }
    let mut status = Status::new(Code::from_i32(error.kind.grpc_code()), message);
    status.metadata_mut().insert(ERROR_KIND_METADATA, tonic::metadata::MetadataValue::from_static(error.kind.as_str()));
    status
}

/// The status of an error with its cause, which another node passes on to its own client.
pub(super) fn caused_status(error: &CausedError) -> Status {
    let mut status = status(error);
    if let Some(cause) = error.cause {
        status.metadata_mut().insert(CAUSE_METADATA, tonic::metadata::MetadataValue::from_static(cause.as_str()));
    }
    status
}
