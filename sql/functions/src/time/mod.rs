//! Date and time functions: extracting fields, arithmetic, series and time zones.

pub(crate) mod age;
pub(crate) mod arithmetic;
pub(crate) mod frames;
pub(crate) mod intervals;
pub(crate) mod moments;
pub(crate) mod parts;
pub(crate) mod series;
mod unit;
pub(crate) mod zone;

pub(crate) const DAY_NAMES: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
pub(crate) const MONTH_NAMES: [&str; 12] =
    ["January", "February", "March", "April", "May", "June", "July", "August", "September", "October", "November", "December"];
