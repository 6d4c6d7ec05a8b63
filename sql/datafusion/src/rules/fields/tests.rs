//! Tests which fields the scans of a client's session return. `ci/tests/test_field_statements.py` tests the server's statements,
//! and their rows.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::Statistics;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::prelude::SessionContext;
use flightcache_dialect::walk::for_each_physical;
use flightcache_frontend::schema;
use flightcache_proto::action::{TableInfo, TableObject};
use flightcache_proto::{Result, Share, predicate};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};

use crate::metadata::statistics;
use crate::rules::with_rules;
use crate::scan::cache::{Cache, SharedScanStats};
use crate::scan::source::cached_scan;
use crate::table::CachedTable;

/// A table with the column `id`, the struct `s` and the list of structs `l`. It is used only for planning.
#[derive(Debug)]
struct Nested;

impl Cache for Nested {
    fn table(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>> {
        let fields = vec![Field::new("x", DataType::Int64, true), Field::new("big", DataType::Binary, true)];
        let point = |name| Field::new_struct(name, fields.clone(), true);
        let columns =
            Schema::new(vec![Field::new("id", DataType::Int64, true), point("s"), Field::new_list("l", point("item"), true)]);
        let object =
            TableObject { url: url.to_owned(), bytes: 1_000, row_groups: vec![(100_000, 1_000)], ..TableObject::default() };
        let info = TableInfo {
            predicate_version: predicate::VERSION,
            schema: schema::write(&columns),
            statistics: statistics::write(&columns, &[Statistics::new_unknown(&columns)]).unwrap(),
            objects: vec![object],
            ..TableInfo::default()
        };
        std::future::ready(Ok(info)).boxed()
    }

    fn read(&self, _: Share, _: SharedScanStats) -> BoxStream<'static, Result<RecordBatch>> {
        futures::stream::empty().boxed()
    }
}

/// Asserts that each statement has a scan, and that no scan returns the field `big`.
async fn assert_narrow(session: SessionStateBuilder, statements: &[&str]) {
    let session = SessionContext::new_with_state(session.with_default_features().build());
    session.register_table("t", Arc::new(CachedTable::open(Arc::new(Nested), "t").await.unwrap())).unwrap();
    for sql in statements {
        let plan = session.sql(sql).await.unwrap().create_physical_plan().await.unwrap();
        let mut scanned = Vec::new();
        for_each_physical(&plan, |node| scanned.extend(cached_scan(&**node).map(|_| node.schema().to_string())));
        assert!(!scanned.is_empty() && !scanned.concat().contains("big"), "{sql}: {scanned:?}");
    }
}

const OF_STRUCTS: [&str; 4] = [
    "SELECT s.x FROM t WHERE s.x > 1",
    "SELECT sum(s.x) FROM t GROUP BY id",
    "SELECT s.x FROM t ORDER BY id LIMIT 3",
    "SELECT a.s.x FROM t a JOIN t b ON a.id = b.s.x",
];

#[tokio::test]
async fn a_plain_session_reads_the_fields_of_structs() {
    assert_narrow(SessionStateBuilder::new(), &OF_STRUCTS).await;
}

#[tokio::test]
async fn the_rules_add_lists_and_other_expressions() {
    let more = [
        "SELECT abs(s.x) FROM t",
        "SELECT l[1]['x'], cardinality(l) FROM t WHERE l[2]['x'] > s.x",
        "SELECT e.x FROM (SELECT unnest(l) AS e FROM t)",
    ];
    assert_narrow(with_rules(SessionStateBuilder::new(), None), &[&OF_STRUCTS[..], &more].concat()).await;
}
