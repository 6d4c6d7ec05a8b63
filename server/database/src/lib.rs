//! Read-only clients of the SQL databases that hold catalogs: `PostgreSQL` and `SQLite`. They know nothing of a catalog's tables.
//!
//! ```text
//!  text --address/--> Address --database.rs--> Database, Transaction --+-- postgres/ --+--> rows.rs
//!                                                                      +-- sqlite/ ----+
//! ```
//!
//! Start with `database.rs`, which has the interface and says what each kind of error means. `address/` recognizes the spellings
//! of an address. `rows.rs` has the values that both clients return, and limits the memory of a result.

mod address;
mod database;
mod postgres;
mod rows;
mod sqlite;

pub use address::Address;
pub use database::{Database, Transaction};
pub use rows::{Column, Row, Value};
