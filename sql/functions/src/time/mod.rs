//! Parts of dates, and arithmetic on them.

pub(crate) mod arithmetic;
pub(crate) mod moments;
pub(crate) mod parts;
mod unit;
