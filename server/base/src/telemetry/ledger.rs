//! Tracks each user's usage of each table on this node. A request's meter adds to the ledger when the request has ended.
//!
//! Each node counts only its own work, under the user that the work is for. So the cluster's totals are the sums over its
//! nodes.

use std::collections::HashMap;
use std::sync::Arc;

use flightcache_guard::Share;
use flightcache_proto::action::{Totals, UsageRow};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::metrics::Metrics;
use super::store_use::{StorePrices, StoreUse};
use super::table_problems::TableProblems;
use crate::caller::{Caller, CallerKind, Weight};

/// Maximum number of (user, table) rows in the usage ledger. Once it is full, usage of further tables is added to a catch-all
/// row for the user.
const MAX_ROWS: usize = 10_000;
/// Maximum number of users in the ledger. Any further user is recorded as [`OTHER_USERS`].
const MAX_USERS: usize = 1_000;
const MAX_HEADER_BYTES: usize = 4 << 10;
const CONTROLS_AND_SEPARATORS: &AsciiSet = &CONTROLS.add(b' ').add(b',').add(b'%');
const OTHER_USERS: &str = "(others)";

/// This node's usage totals by user and table. The lock guards only the maps, and is held only by code that is exempt from a
/// statement's resource limits.
#[derive(Debug, Default)]
pub struct Ledger(Mutex<LedgerState>, TableProblems);

/// The key of one of a user's usage rows: the table's URL, and whether the requests read a view through a `GRANT`.
type RowKey = (Option<Arc<str>>, bool);

#[derive(Debug, Default)]
struct LedgerState {
    users: HashMap<Arc<str>, HashMap<RowKey, (Totals, StoreUse)>>,
    rows: usize,
    /// Number of reads from local tables that requests would have made without a cache. Such reads cost nothing.
    free_needed: u64,
    prices: StorePrices,
}

impl Ledger {
    pub fn set_prices(&self, prices: StorePrices) {
        self.0.lock().prices = prices;
    }

    pub fn prices(&self) -> StorePrices {
        self.0.lock().prices
    }

    /// Returns the errors and warnings that this node's requests have met on tables. They are stored in the usage ledger because
    /// every request has access to it.
    pub fn table_problems(&self) -> &TableProblems {
        &self.1
    }

    /// Charges the object store usage that belongs to no request to the pseudo-user `(server)`.
    pub fn charge_unpaid(&self, metrics: &Metrics) {
        let unpaid = std::mem::take(&mut *metrics.unpaid_store_use.lock());
        if unpaid != StoreUse::default() {
            self.add(&"(server)".into(), (None, false), Totals::default(), unpaid);
        }
    }

    /// Returns this node's total store usage for pricing. Unlike the metrics, the ledger knows which tables are local.
    pub fn store_use(&self, metrics: &Metrics) -> StoreUse {
        let mut used = metrics.store_use();
        used.free_needed = self.0.lock().free_needed;
        used
    }

    /// Returns the net number of requests that this node has saved all users of the table at `url`.
    pub fn saved_requests(&self, url: &str) -> i64 {
        let keys = [false, true].map(|is_concealed| (Some(super::meter::table_key(url).into()), is_concealed));
        let state = self.0.lock();
        let rows = state.users.values().flat_map(|own| keys.iter().filter_map(|key| own.get(key)));
        rows.map(|(_, used)| used.saved_requests()).sum()
    }

    fn add(&self, user: &Arc<str>, key: RowKey, totals: Totals, mut used: StoreUse) {
        let LedgerState { users, rows, free_needed, .. } = &mut *self.0.lock();
        if key.0.as_ref().is_some_and(|url| url.starts_with("file://")) {
            used.free_needed = used.needed.requests;
            *free_needed += used.free_needed;
        }
        let user = if users.len() < MAX_USERS || users.contains_key(user) { Arc::clone(user) } else { OTHER_USERS.into() };
        let own = users.entry(user).or_default();
        let key = if *rows < MAX_ROWS || own.contains_key(&key) { key } else { (None, key.1) };
        let row = own.entry(key).or_insert_with(|| {
            *rows += 1;
            Default::default()
        });
        row.0 += totals;
        row.1 += used;
    }

    /// Returns all usage rows, each with a flag that is true if the row counts requests that read a view through a `GRANT`.
    pub fn rows(&self) -> Vec<(UsageRow, bool)> {
        let state = self.0.lock();
        let rows = state.users.iter().flat_map(|(user, own)| own.iter().map(move |row| (user, row)));
        rows.map(|(user, ((url, is_concealed), (totals, used)))| {
            let store_cost = used.cost(state.prices);
            let savings = used.savings(state.prices);
            let totals = Totals { store_requests: used.requests(), store_bytes: used.bytes, store_cost, savings, ..*totals };
            let row = UsageRow { user: user.to_string(), url: url.as_deref().map(str::to_owned), totals };
            (row, *is_concealed)
        })
        .collect()
    }
}

/// The user and the ledger that a request is charged to.
#[derive(Debug)]
pub(super) struct Bill {
    pub(super) share: Share,
    pub(super) ledger: Arc<Ledger>,
    /// Whether another node sent the request on behalf of its user. That node counts the statement or scan, and the bytes sent
    /// to the user.
    pub(super) is_forwarded: bool,
    /// For a request from another node, the tables that the original request reads. Usage is attributed to these tables, because
    /// the forwarded request itself names only objects.
    tables: Vec<Arc<str>>,
    /// Whether the usage figures of a forwarded request must be hidden from the user. This is set if the user reads a view
    /// through a `GRANT`, because the figures could reveal rows that the view hides.
    pub(super) is_concealed: bool,
}

impl Bill {
    /// Determines which user is charged for a request of `caller`. If another node forwarded the request, `forwarded` is the
    /// result of [`Bill::header`] on that node. It is ignored if the caller is an authenticated client, because only nodes may
    /// charge other users.
    pub(super) fn new(ledger: &Arc<Ledger>, caller: &Caller, forwarded: Option<&str>) -> Self {
        let forwarded =
            forwarded.filter(|text| caller.kind() != CallerKind::Client && text.len() <= MAX_HEADER_BYTES).and_then(parse_header);
        let is_forwarded = forwarded.is_some() || caller.is_server();
        let (share, tables, is_concealed) = forwarded.unwrap_or_else(|| (caller.share(), Vec::new(), false));
        Self { share, ledger: Arc::clone(ledger), is_forwarded, tables, is_concealed }
    }

    /// Returns the value of [`flightcache_proto::route::USER_HEADER`] for a request that reads `tables`. Tables that do not fit
    /// in the header are left out.
    pub(super) fn header(&self, tables: &[Arc<str>], is_concealed: bool) -> String {
        let Share { user, weight, memory_bytes, .. } = &self.share;
        let encoded = |text: &str| utf8_percent_encode(text, CONTROLS_AND_SEPARATORS).to_string();
        let mut header = format!("{} {weight} {} {is_concealed} ", encoded(user), memory_bytes.unwrap_or(0));
        for table in tables.iter().map(|table| encoded(table) + ",") {
            if header.len() + table.len() < MAX_HEADER_BYTES {
                header += &table;
            }
        }
        header + "-"
    }

    /// Returns the table to which reads of the object `url` are attributed. The table is chosen among those that the forwarding
    /// node named. If it named none, returns `url` itself.
    pub(super) fn table_of<'a>(&'a self, url: &'a str) -> &'a str {
        let holds = |table: &&Arc<str>| url.strip_prefix(&***table).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        // Fall back to the first table, because the files of an Iceberg table may be outside its location.
        self.tables.iter().filter(holds).max_by_key(|table| table.len()).or(self.tables.first()).map_or(url, |table| table)
    }

    /// Adds a request's usage to the ledger, divided evenly between its tables.
    pub(super) fn settle(&self, mut tables: Vec<Arc<str>>, is_concealed: bool, mut totals: Totals, used: StoreUse) {
        if self.is_forwarded {
            totals = Totals { statements: 0, reads: 0, sent_bytes: 0, ..totals };
        }
        if totals == Totals::default() && used == StoreUse::default() {
            return;
        }
        tables.sort_unstable();
        let count = tables.len().max(1) as u64;
        for at in 0..count {
            let part = |sum: u64| sum / count + u64::from(at < sum % count);
            let used = used.zip(used, |sum, _| part(sum));
            let part = Totals {
                statements: part(totals.statements),
                reads: if tables.is_empty() { 0 } else { totals.reads },
                cpu_us: part(totals.cpu_us),
                sent_bytes: part(totals.sent_bytes),
                chunks: part(totals.chunks),
                chunks_cached: part(totals.chunks_cached),
                ..Totals::default()
            };
            self.ledger.add(&self.share.user, (tables.get(at as usize).cloned(), is_concealed), part, used);
        }
    }
}

/// Parses a header that `Bill::header` produced. Extra fields are ignored, so that later releases can append fields.
fn parse_header(text: &str) -> Option<(Share, Vec<Arc<str>>, bool)> {
    let mut fields = text.split(' ');
    let user = percent_decode_str(fields.next()?).decode_utf8().ok()?;
    let weight = fields.next()?.parse().ok().filter(|weight| Weight::RANGE.contains(weight))?;
    let memory_bytes: usize = fields.next()?.parse().ok()?;
    let is_concealed = fields.next()?.parse().ok()?;
    let tables = fields.next()?.split(',').filter(|table| *table != "-");
    let tables = tables.map(|table| percent_decode_str(table).decode_utf8_lossy().into()).collect();
    Some((Share::new(user, weight, Some(memory_bytes).filter(|&bytes| bytes > 0)), tables, is_concealed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_bounded_and_nothing_is_lost() {
        let ledger = Arc::new(Ledger::default());
        for at in 0..60_000 {
            let table: Arc<str> = format!("s3://lake/{at}").into();
            ledger.add(
                &format!("user {}", at % 3_000).into(),
                (Some(table), false),
                Totals { statements: 1, ..Totals::default() },
                StoreUse::default(),
            );
        }
        let rows = ledger.rows();
        assert!(rows.len() <= MAX_ROWS + MAX_USERS + 1);
        assert_eq!(rows.iter().map(|(row, _)| row.totals.statements).sum::<u64>(), 60_000);
    }

    #[test]
    fn forwarded_objects_count_for_their_tables() {
        let ledger = Arc::new(Ledger::default());
        let header = Bill::new(&ledger, &Caller::nobody(), None).header(&["s3://lake/a".into(), "s3://lake/a, b".into()], true);
        let bill = Bill::new(&ledger, &Caller::everybody(), Some(&header));
        let tables = ["s3://lake/a/1.parquet", "s3://lake/a, b/x=1/1.parquet"].map(|object| bill.table_of(object));
        assert_eq!((tables, bill.is_concealed), (["s3://lake/a", "s3://lake/a, b"], true));
    }

    #[test]
    fn only_nodes_may_name_another_user() {
        let ledger = Arc::new(Ledger::default());
        let bill = Bill { share: Share::new("jwt:Zoë Ito", 0.5, Some(7)), ..Bill::new(&ledger, &Caller::nobody(), None) };
        let server = Caller::new(CallerKind::Server, "server:a".to_owned(), "", Vec::new(), ());
        let Share { user, weight, memory_bytes, .. } = Bill::new(&ledger, &server, Some(&bill.header(&[], false))).share;
        assert_eq!((&*user, weight, memory_bytes), ("jwt:Zoë Ito", 0.5, Some(7)));
        assert_eq!(&*Bill::new(&ledger, &Caller::nobody(), Some(&bill.header(&[], false))).share.user, "nobody");
    }
}
