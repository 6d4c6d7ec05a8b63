//! Integration: a server in process on a port of its own, the real client over a real socket, and a store that can be told to
//! count, stall, fail, and change under the reader's feet.

// The guard on statements needs it.
use flightcache_allocator as _;

mod access;
mod aggregates;
mod answers;
mod catalogs;
mod chunk_sets;
mod cluster;
mod conjuncts;
mod dashboards;
mod deadlines;
mod dense_merge;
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
