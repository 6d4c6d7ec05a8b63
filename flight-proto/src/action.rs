//! The names of the `DoAction` actions, and their JSON request and response types.

mod cache;
mod cluster;
mod dump;
mod footer;
mod history;
mod info;
mod peer;
mod probe;
mod savings;
mod sizing;
mod sources;
mod statements;
mod stats;
mod table;
mod url;
mod usage;
mod warm;

pub use self::cache::{Erased, Evicted, SetCapacityRequest, WarmProgress};
pub use self::cluster::{DrainRequest, SlotMapAnswer, SlotMapRequest};
pub use self::dump::DumpPart;
pub use self::footer::{FooterAnswerHead, FooterRequest, MAX_FOOTER_ANSWER_BYTES};
pub use self::history::{FinishedRequest, History, HistoryRequest};
pub use self::info::{ObjectInfo, RowGroupInfo};
pub use self::peer::{CachedRequest, MAX_RENEWED, NamedTable, ObjectChunks, OverwrittenObject, RenewedRequest, TablesRequest};
pub use self::probe::{PROBE_BYTES, ProbeRequest, ProbeResponse, Sickness};
pub use self::savings::{NodeScanStats, PrefetchStats, Savings, StoreReads};
pub use self::sizing::{Sizing, SizingPoint, SizingTier};
pub use self::sources::{SourcesInfo, SourcesRequest};
pub use self::statements::{PassedOn, StatementInfo, StatementsRequest};
pub use self::stats::Stats;
pub use self::table::{Bounds, BoundsRequest, SortedBy, TableInfo, TableInfoPart, TableObject, TablePart, TableRequest};
pub use self::url::UrlRequest;
pub use self::usage::{CancelUserRequest, StatementUsage, TableUsage, Totals, Usage, UsageRequest, UsageRow};
pub use self::warm::{MAX_WARM_RULES, WarmFigures, WarmRule, WarmRuleStatus, WarmRulesRequest};
pub use crate::column_info::ColumnInfo;

/// Returns the server's statistics as [`Stats`].
pub const STATS: &str = "flightcache.stats";
/// Returns the cluster's slot map as a [`SlotMapAnswer`]. Takes an optional [`SlotMapRequest`].
pub const SLOT_MAP: &str = "flightcache.slot_map";
/// Describes the objects that a [`UrlRequest`] names. Returns one [`ObjectInfo`] for each object.
pub const INFO: &str = "flightcache.info";
/// Loads the columns of a [`crate::ScanRequest`] into the cache. Returns a stream of [`WarmProgress`].
pub const WARM: &str = "flightcache.warm";
/// Lists, creates or removes warm rules. Takes an optional [`WarmRulesRequest`], and returns one list of [`WarmRuleStatus`].
pub const WARM_RULES: &str = "flightcache.warm_rules";
/// The action with which servers coordinate cache warming: they exchange the list of files to keep cached, and their loading
/// progress.
pub const WARMING: &str = "flightcache.warming";
/// Describes a table for a query planner. Takes a [`UrlRequest`] or a [`TableRequest`], and returns a [`TableInfo`] followed by
/// zero or more [`TableInfoPart`] results.
pub const TABLE: &str = "flightcache.table";
/// Returns the server's sources and supported protocol versions as [`SourcesInfo`]. Takes an optional [`SourcesRequest`].
pub const SOURCES: &str = "flightcache.sources";
/// Lists sources, tables or objects. Takes an optional [`crate::listing::ListRequest`], and returns a stream of
/// [`crate::listing::ListPage`].
pub const LIST: &str = "flightcache.list";
/// Returns a column's minimum and maximum in each row group as [`Bounds`]. Takes a [`BoundsRequest`].
pub const BOUNDS: &str = "flightcache.bounds";
/// Evicts the objects that a [`UrlRequest`] names from the cache. Returns [`Evicted`].
pub const EVICT: &str = "flightcache.evict";
/// Evicts the objects that a [`UrlRequest`] names, and erases them from disk. Returns [`Erased`] once the cache files of all
/// running nodes are free of the bytes.
pub const ERASE: &str = "flightcache.erase";
/// Tells another server to erase cached data, which a [`TablesRequest`] names. The receiver erases the data, and then returns
/// the nodes that it considers down.
pub const ERASED: &str = "flightcache.erased";
/// Refreshes the location that a [`UrlRequest`] names. Returns `null` once every node is sure to see the changes at that
/// location.
pub const REFRESH: &str = "flightcache.refresh";
/// Resizes the cache. Takes a [`SetCapacityRequest`], and returns the new [`Stats`].
pub const SET_CAPACITY: &str = "flightcache.set_capacity";
/// Makes a node give up its slots. Takes a [`DrainRequest`], and returns the draining [`crate::Node`].
pub const DRAIN: &str = "flightcache.drain";
/// Lists or cancels running SQL statements. Takes an optional [`StatementsRequest`], and returns one list of [`StatementInfo`].
pub const STATEMENTS: &str = "flightcache.statements";
/// Cancels all statements of a user. Takes a [`CancelUserRequest`], and returns one list with the [`StatementInfo`] of each
/// cancelled statement.
pub const CANCEL_USER: &str = "flightcache.cancel_user";
/// Returns the cluster's [`Usage`], split into several results. Takes no input.
pub const USAGE: &str = "flightcache.usage";
/// Returns finished statements and scans. Takes an optional [`HistoryRequest`], and returns [`History`] in several results.
pub const HISTORY: &str = "flightcache.history";
/// Returns [`Sizing`], the estimated cost at other cache capacities. Takes no input.
pub const SIZING: &str = "flightcache.sizing";
/// Returns the server's definitions as a SQL script, in [`DumpPart`] results. Takes no input.
pub const DUMP: &str = "flightcache.dump";
/// Notifies another server that objects were overwritten. Takes a [`RenewedRequest`], and returns `null`.
pub const RENEWED: &str = "flightcache.renewed";
/// Fetches a cached footer from another server. Takes a [`FooterRequest`], and returns a [`FooterAnswerHead`] followed by the
/// footer's bytes in one or more results.
pub const FOOTER: &str = "flightcache.footer";
/// Requests a footer from the server that owns it, which loads the footer if needed. Returns a line of JSON and the bytes, in one
/// or more results.
pub const LOAD_FOOTER: &str = "flightcache.load_footer";
/// Replicates table definitions to another server. Takes a [`TablesRequest`], and returns `null`. A request without tables
/// fetches all that the receiver knows about created and dropped tables.
pub const TABLES: &str = "flightcache.tables";
/// Returns whether another server has cached all the chunks in a [`CachedRequest`].
pub const CACHED: &str = "flightcache.cached";
/// Deletes objects or scratch datasets. Takes a [`crate::write::DeleteRequest`], and returns [`crate::write::Deleted`].
pub const DELETE: &str = "flightcache.delete";
/// Notifies another server of objects that the sender wrote to a store or deleted from a store.
pub const WRITTEN: &str = "flightcache.written";
/// The action with which servers exchange the names and data shards of scratch datasets (temporary datasets stored in the
/// cluster). Its messages are binary.
pub const SCRATCH: &str = "flightcache.scratch";
/// Lists, cancels or terminates connections to another server's `PostgreSQL` port.
pub const CONNECTIONS: &str = "flightcache.connections";
/// Forwards a [`REFRESH`] to another server, so that it also sees recent changes at the refreshed location.
pub const REFRESHED: &str = "flightcache.refreshed";
/// Fetches a file listing from the server that owns it. Returns the listing's bytes in one or more results.
pub const LISTING: &str = "flightcache.listing";
/// Requests that a server in another zone warm a [`crate::ScanRequest`] in that zone only. Returns the final [`WarmProgress`].
pub const WARM_ZONE: &str = "flightcache.warm_zone";
/// Asks the node that now owns some cached data to fetch that data from the sending node. Returns the number of bytes fetched.
pub const MOVE: &str = "flightcache.move";
/// Returns the row groups that a [`ScanRequest`](crate::ScanRequest) reads, in the format of `layout.rs`.
pub const LAYOUT: &str = "flightcache.layout";
/// Checks a node's health. Takes a [`ProbeRequest`], and returns a [`ProbeResponse`] followed by [`PROBE_BYTES`] bytes.
pub const PROBE: &str = "flightcache.probe";

/// The names of actions, each with a one-line description for `ListActions`.
pub const ALL: &[(&str, &str)] = &[
    (STATS, "Server-wide figures. In: nothing. Out: JSON."),
    (
        SLOT_MAP,
        "The nodes, and how many owners a hash slot has. In: nothing, or {\"ranges\": true} for each slot's owners. Out: JSON.",
    ),
    (
        INFO,
        "Schema, row groups, sizes and what is resident. In: {\"url\"}, and perhaps \"version\" or \"timestamp\". Out: JSON, one result per object.",
    ),
    (
        TABLE,
        "What a query planner wants to know: schema, objects, row groups, statistics. In: {\"url\"}, and perhaps \"version\" or \"timestamp\". Out: JSON, of many objects in several results.",
    ),
    (
        SOURCES,
        "What the caller may read, and the supported versions of predicates and aggregations. In: nothing, or {\"catalog_wait_ms\"}. Out: JSON.",
    ),
    (
        LIST,
        "Sources and tables, or the prefixes and objects at a URL, as far as you may read them. In: nothing, or {\"url\"}. Out: a stream of JSON pages.",
    ),
    (BOUNDS, "Least and greatest values of a column, by row group. In: {\"url\", \"column\"} of one object. Out: JSON."),
    (WARM, "Load columns into the cache. In: a scan as JSON. Out: a stream of JSON progress."),
    (
        WARM_RULES,
        "The rules that keep tables warm. In: nothing, {\"follow\": {\"table\", \"columns\", \"filter\", \"every\", \"pin\", \"name\"}} or {\"unfollow\": name}. Out: JSON.",
    ),
    (WARMING, "Between servers: the files that a warm rule keeps, and how much of them is cached."),
    (EVICT, "Evict an object, prefix or glob, on all nodes. In: {\"url\"}. Out: JSON."),
    (SET_CAPACITY, "Change the cache's capacity. In: {\"capacity_bytes\"}. Out: the new figures as JSON."),
    (
        DRAIN,
        "Move all of a node's hash slots to the other nodes. In: {\"node\"}, its id or the beginning of it. Out: the node as JSON.",
    ),
    (
        STATEMENTS,
        "SQL statements under way on all nodes: your own, or all if you may manage. In: nothing, or {\"cancel\": id} to stop one. Out: JSON.",
    ),
    (CANCEL_USER, "Cancel all statements of a user, on all nodes. In: {\"user\"}. Out: those statements as JSON."),
    (
        USAGE,
        "Totals by user and by table, of all nodes: your own, or all if you may manage. In: nothing. Out: JSON, in several results.",
    ),
    (
        HISTORY,
        "Finished requests of all nodes: your own, or all if you may manage. In: {\"failed\", \"limit\"}. Out: JSON, in several results.",
    ),
    (RENEWED, "Between servers: objects that were overwritten. In: {\"objects\": [{\"url\", \"version\"}]}. Out: null."),
    (FOOTER, "Between servers: a footer that is cached. In: {\"url\"}. Out: JSON, and then the footer's bytes."),
    (
        TABLES,
        "Between servers: names of tables that were made or dropped. In: {\"tables\": [{\"name\", \"url\", \"at\"}]}. Out: null.",
    ),
    (CACHED, "Between servers: whether column chunks are in its memory or on its disks. In: {\"objects\"}. Out: true or false."),
    (DELETE, "Delete an object or a scratch dataset. In: {\"url\"}, and \"recursive\": true for a prefix. Out: JSON."),
    (WRITTEN, "Between servers: objects that were written to a store or deleted there."),
    (SCRATCH, "Between servers: the shards and names of scratch datasets."),
    (CONNECTIONS, "Between servers: the connections of the PostgreSQL port, to list, cancel or end them."),
    (
        SIZING,
        "The hit rate and the store's cost with a quarter to eight times the capacity, of all nodes. In: nothing. Out: JSON.",
    ),
    (DUMP, "The created tables, views, grants and warm rules as SQL. In: nothing. Out: JSON, one result per statement."),
    (LOAD_FOOTER, "Between servers: a footer, which the node that owns it loads."),
    (ERASE, "Evict a table, an object, a prefix or a glob, and erase its bytes from all disks. In: {\"url\"}. Out: JSON."),
    (ERASED, "Between servers: an erasure to apply."),
    (REFRESH, "Have all nodes see what was written to a table, a partition or an object. In: {\"url\"}. Out: null."),
    (REFRESHED, "Between servers: a table, a partition or an object that was refreshed."),
    (LISTING, "Between servers: a listing of a table's files, from the node that owns it."),
    (WARM_ZONE, "Between servers: load columns into the cache of the receiver's zone."),
    (MOVE, "Between servers: cached data that its owner is to pull."),
    (LAYOUT, "The row groups that a scan reads, for clients that cut it into shards. In: a scan. Out: JSON."),
    (PROBE, "A probe of the node's health, which needs neither its cache nor its store. In: nothing. Out: JSON, then padding."),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        let names: std::collections::HashSet<_> = ALL.iter().map(|(name, _)| name).collect();
        assert_eq!(names.len(), ALL.len());
    }
}
