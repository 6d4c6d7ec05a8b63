//! Wrappers that extend the statistics types with the object store reads that the cache avoided. Adding fields to those public
//! types would be a breaking change. A wrapper serializes as the wrapped type's JSON with additional keys.

use std::collections::BTreeMap;
use std::ops::{AddAssign, Deref};

use serde::{Deserialize, Serialize};

use super::{StatementUsage, TableUsage, Totals, Usage, UsageRow};
use crate::ScanStats;

/// Requests to an object store, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreReads {
    pub requests: u64,
    pub bytes: u64,
}

impl StoreReads {
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self { requests: self.requests.saturating_sub(other.requests), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

impl AddAssign for StoreReads {
    fn add_assign(&mut self, other: Self) {
        *self = Self { requests: self.requests.saturating_add(other.requests), bytes: self.bytes.saturating_add(other.bytes) };
    }
}

/// The statistics that a node sends to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeScanStats {
    #[serde(flatten)]
    pub stats: ScanStats,
    /// The object store reads that the request would have made without a cache. `None` in responses to clients, and in
    /// responses from older nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub demand: Option<StoreReads>,
}

/// The statistics `T`, together with the object store reads that the cache avoided. Older servers report no savings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WithSavings<T> {
    #[serde(flatten)]
    pub base: T,
    pub saved_bytes: Option<u64>,
    /// [`Self::net_saved_requests`], or 0 if that is negative. Older clients reject a negative number here.
    pub saved_requests: Option<u64>,
    /// Number of store reads that would have been needed without a cache, minus all reads and listings that were sent.
    pub net_saved_requests: Option<i64>,
    /// The net saving in dollars, including the cost of both requests and bytes.
    pub net_saved_cost: Option<f64>,
    /// Number of times that a costly expression's values for a row group were found in the cache. Set only in a server's
    /// statistics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub values_reused: Option<u64>,
    /// Number of times that an index ruled out a row group, or most of its rows. Set only in a server's statistics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub indexes_used: Option<u64>,
    /// Bytes of the result cache that are taken by indexes. Set only in a server's statistics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_bytes: Option<u64>,
    /// Set only in the statistics of a server that prefetches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefetch: Option<PrefetchStats>,
}

/// What a node has done to repeat recent scans on new files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefetchStats {
    /// Numbers of remembered tables, of their scans, and of the tables whose work is waiting or running.
    pub tables: u64,
    pub scans: u64,
    pub pending: u64,
    /// Number of checks for new files.
    pub checks: u64,
    pub store_bytes: u64,
    /// Number of prefetched row groups, counted once for each scan, and of those whose scan a user has run since.
    pub row_groups: u64,
    pub used_row_groups: u64,
}

impl<T> WithSavings<T> {
    pub fn new(base: T, bytes: u64, net_requests: i64, net_cost: f64) -> Self {
        Self {
            base,
            saved_bytes: Some(bytes),
            saved_requests: Some(net_requests.max(0).cast_unsigned()),
            net_saved_requests: Some(net_requests),
            net_saved_cost: Some(net_cost),
            values_reused: None,
            indexes_used: None,
            index_bytes: None,
            prefetch: None,
        }
    }

    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> WithSavings<U> {
        let savings = self.with_base(());
        savings.with_base(change(self.base))
    }

    fn with_base<U>(&self, base: U) -> WithSavings<U> {
        let Self {
            saved_bytes,
            saved_requests,
            net_saved_requests,
            net_saved_cost,
            values_reused,
            indexes_used,
            index_bytes,
            prefetch,
            ..
        } = *self;
        WithSavings {
            base,
            saved_bytes,
            saved_requests,
            net_saved_requests,
            net_saved_cost,
            values_reused,
            indexes_used,
            index_bytes,
            prefetch,
        }
    }

    /// Returns the net number of store requests that the cache saved, which may be negative. Falls back to `saved_requests` if
    /// the server reports no net number.
    pub fn net_requests(&self) -> Option<i64> {
        self.net_saved_requests.or(self.saved_requests.map(u64::cast_signed))
    }

    pub fn add_savings<U>(&mut self, other: &WithSavings<U>) {
        let sum = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).reduce(u64::saturating_add);
        self.saved_bytes = sum(self.saved_bytes, other.saved_bytes);
        self.net_saved_requests = self.net_requests().into_iter().chain(other.net_requests()).reduce(i64::saturating_add);
        self.saved_requests = self.net_saved_requests.map(|net| net.max(0).cast_unsigned());
        self.net_saved_cost = self.net_saved_cost.into_iter().chain(other.net_saved_cost).reduce(|a, b| a + b);
        self.values_reused = sum(self.values_reused, other.values_reused);
        self.indexes_used = sum(self.indexes_used, other.indexes_used);
        self.index_bytes = sum(self.index_bytes, other.index_bytes);
        // All nodes remember the same tables and scans.
        self.prefetch = self.prefetch.into_iter().chain(other.prefetch).reduce(|a, b| PrefetchStats {
            tables: a.tables.max(b.tables),
            scans: a.scans.max(b.scans),
            pending: a.pending.max(b.pending),
            checks: a.checks.saturating_add(b.checks),
            store_bytes: a.store_bytes.saturating_add(b.store_bytes),
            row_groups: a.row_groups.saturating_add(b.row_groups),
            used_row_groups: a.used_row_groups.saturating_add(b.used_row_groups),
        });
    }

    /// Returns the fraction of the requested bytes that the cache saved, given that `store_bytes` came from the store. Returns
    /// `None` if no bytes were requested or no savings were reported.
    pub fn saved_share(&self, store_bytes: u64) -> Option<f64> {
        let saved = self.saved_bytes.filter(|&saved| saved > 0 || store_bytes > 0)? as f64;
        Some(saved / (saved + store_bytes as f64))
    }
}

impl<T> Deref for WithSavings<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.base
    }
}

impl<T: AddAssign> AddAssign for WithSavings<T> {
    fn add_assign(&mut self, other: Self) {
        self.add_savings(&other);
        self.base += other.base;
    }
}

/// A [`Usage`] report in which each row also has the object store reads that the cache avoided.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageReport {
    pub rows: Vec<WithSavings<UsageRow>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub concealed_rows: Vec<WithSavings<UsageRow>>,
    pub tables: Vec<WithSavings<TableUsage>>,
    pub statements: Vec<StatementUsage>,
    pub missing_nodes: Vec<String>,
}

impl WithSavings<UsageRow> {
    pub fn totals(&self) -> WithSavings<Totals> {
        self.with_base(self.totals)
    }
}

impl WithSavings<TableUsage> {
    pub fn totals(&self) -> WithSavings<Totals> {
        self.with_base(self.totals)
    }
}

impl UsageReport {
    /// Returns the totals of each user, as [`Usage::by_user`] does.
    pub fn by_user(&self) -> Vec<(String, WithSavings<Totals>)> {
        let mut users = BTreeMap::<String, WithSavings<Totals>>::new();
        for row in &self.rows {
            *users.entry(row.user.clone()).or_default() += row.totals();
        }
        let mut users: Vec<_> = users.into_iter().collect();
        users.sort_by_key(|(_, totals)| std::cmp::Reverse(totals.cpu_us));
        users
    }

    /// Splits the report into parts that each fit in a gRPC message, as [`Usage::into_parts`] does.
    pub fn into_parts(self) -> Vec<Self> {
        const ROWS: usize = 256;
        let rows = self.rows.chunks(ROWS).map(|rows| Self { rows: rows.to_vec(), ..Self::default() });
        let concealed = self.concealed_rows.chunks(ROWS).map(|rows| Self { concealed_rows: rows.to_vec(), ..Self::default() });
        let tables = self.tables.chunks(ROWS).map(|tables| Self { tables: tables.to_vec(), ..Self::default() });
        let statements = self.statements.chunks(ROWS).map(|some| Self { statements: some.to_vec(), ..Self::default() });
        let last = Self { missing_nodes: self.missing_nodes, ..Self::default() };
        rows.chain(concealed).chain(tables).chain(statements).chain([last]).collect()
    }

    /// Merges `part` into this report. `part` is either a further message of the same report, or another node's report.
    #[must_use]
    pub fn merged(mut self, part: Self) -> Self {
        self.rows.extend(part.rows);
        self.concealed_rows.extend(part.concealed_rows);
        self.tables.extend(part.tables);
        self.statements.extend(part.statements);
        self.missing_nodes.extend(part.missing_nodes);
        self
    }

    pub fn without_savings(self) -> Usage {
        Usage {
            rows: self.rows.into_iter().map(|row| row.base).collect(),
            concealed_rows: self.concealed_rows.into_iter().map(|row| row.base).collect(),
            tables: self.tables.into_iter().map(|table| table.base).collect(),
            statements: self.statements,
            missing_nodes: self.missing_nodes,
        }
    }
}
