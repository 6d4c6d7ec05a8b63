//! The Arrow Flight service, which turns descriptors and tickets into streams of frames.
//!
//! ```text
//!  port.rs: connections --+--> do_get.rs: one answer ---------------------+
//!                         +--> exchange/: many requests over one stream --+--> encode.rs, chunk_set.rs: frames of at most 2 MiB, or of one row
//!                         +--> put/: a client's rows, for the writer                            |
//!                         +--> service.rs: all other methods, by tonic                          |
//!                                                                                               +--> message.rs: gRPC messages
//!  sql/: the commands and tickets of Flight SQL, over flightcache_statements
//! ```
//!
//! `request_memory.rs` limits the memory of requests in flight, and `deadline.rs` limits their duration. `session_cookie.rs`
//! stores sessions in cookies.

mod actions;
mod batch;
mod chunk_set;
mod deadline;
mod do_get;
mod do_put;
mod download;
mod encode;
mod exchange;
mod list;
mod message;
mod port;
mod put;
mod reader_timeouts;
mod request_memory;
mod response;
mod service;
mod session_cookie;
mod sql;
mod status;
mod unix;
mod view_scans;
mod views;
mod write_buffer;

pub use encode::{Encoder, MAX_FRAME_BYTES, StreamFormat};
pub use message::{Frame, MemoryGuard, Message};
pub(crate) use port::{FlightPort, PortBounds, serve};
pub(crate) use request_memory::{RequestBudget, RequestBytes};
pub(crate) use service::FlightcacheService;
pub(crate) use unix::UnixSocket;
