//! Integration tests, which run a server in process on its own port, and use the real client over a real socket.
//!
//! The object store of the tests can count reads, stall, fail, and change objects while they are read.

// Enforcing the memory limit of SQL statements requires this global allocator.
use flightcache_allocator as _;

mod access;
mod aggregates;
mod answers;
mod catalogs;
mod changes;
mod chunk_sets;
mod cluster;
mod conjuncts;
mod dashboards;
mod deadlines;
mod directories;
mod disk;
mod exchange;
mod faults;
mod footers;
mod guard;
mod hostile;
mod join_filters;
mod large_rows;
mod memory;
mod node_requests;
mod older_nodes;
mod owners;
mod page;
mod paused_readers;
mod peer_asks;
mod peer_faults;
mod peers;
mod plans;
mod port_bounds;
mod port_exchange;
mod previews;
mod printed;
mod pushdown;
mod random_types;
mod record;
mod released;
mod requests;
mod reroute;
mod resting;
mod reuse;
mod row_group_states;
mod shared_tables;
mod spans;
mod sql;
mod sql_bounds;
mod stages;
mod statement_plans;
mod store;
mod stored_tables;
mod strings;
mod support;
mod table_names;
mod tables;
mod unix;
