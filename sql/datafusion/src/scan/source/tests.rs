//! Tests that a scan pushes filters down only if the server reports that it supports them.

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Field, Schema};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{binary, col, lit};
use flightcache_frontend::schema;
use flightcache_proto::Share;
use flightcache_proto::action::TableInfo;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use super::*;
use crate::metadata::statistics;
use crate::scan::cache::SharedScanStats;

#[derive(Debug)]
struct UnusedCache;

impl Cache for UnusedCache {
    fn table(&self, _: &str) -> BoxFuture<'static, flightcache_proto::Result<TableInfo>> {
        unreachable!()
    }

    fn read(&self, _: Share, _: SharedScanStats) -> BoxStream<'static, flightcache_proto::Result<RecordBatch>> {
        unreachable!()
    }
}

#[test]
fn a_server_that_reads_no_predicates_gets_none() {
    let columns = Schema::new(vec![Field::new("a", DataType::Int64, true)]);
    for (predicate_version, is_pushed) in [(0, false), (predicate::VERSION, true)] {
        let info = TableInfo {
            predicate_version,
            schema: schema::write(&columns),
            statistics: statistics::write(&columns, &[]).unwrap(),
            ..TableInfo::default()
        };
        let source = CachedSource::new(Arc::new(UnusedCache), Arc::new(TableSnapshot::read("s3://lake/t", info).unwrap()));
        let filter = binary(col("a", &columns).unwrap(), Operator::Gt, lit(1_i64), &columns).unwrap();
        let answer = source.try_pushdown_filters(vec![filter], &ConfigOptions::new()).unwrap();
        assert_eq!(matches!(answer.filters[..], [PushedDown::Yes]), is_pushed);
        assert_eq!(answer.updated_node.is_some(), is_pushed);
    }
}
