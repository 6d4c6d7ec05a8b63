//! Turns a description and a request into a plan, which lists the row groups that a scan reads.
//!
//! ```text
//!  a ticket -----tickets.rs, describe/--+
//!                                       +--> Description --bind.rs, planner.rs--> ScanPlan --shares.rs--> tickets of its shares
//!  a statement --statements.rs----------+
//! ```
//!
//! Reading order: `scan_plan`, `bind`, `planner`, `tickets`, `statements`, `cache`, `shares`, `confirm`.

mod aggregate;
mod bind;
mod cache;
mod calls;
mod confirm;
mod planner;
mod scan_plan;
mod shares;
mod statements;
mod tickets;

pub(crate) use self::aggregate::Aggregate;
pub(crate) use self::planner::ScanPlanner;
pub(crate) use self::scan_plan::{ObjectPlan, RowGroupPlan, Unit};
pub use self::scan_plan::{Purpose, ScanPlan};
pub(crate) use self::shares::{MAX_SHARE_OBJECTS, schema_hash};
