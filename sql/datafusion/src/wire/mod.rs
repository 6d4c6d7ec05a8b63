//! This module converts a scan's predicates, partial aggregates and orders to their wire formats, and back.

pub(crate) mod aggregate;
pub mod predicate;
pub(crate) mod top;
