//! Tests of the join plans that the optimizer chooses.

use datafusion::common::JoinType;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::joins::{HashJoinExec, PartitionMode};
use flightcache_dialect::walk::for_each_physical;

use super::{optimised, physical, shop};

/// Formats each join as `(build probe)` and each table as its column prefix. Joins that are not inner or have several keys are
/// labelled.
fn shape(plan: &dyn ExecutionPlan) -> String {
    match plan.children()[..] {
        [] => plan.schema().field(0).name()[..1].to_owned(),
        [input] => shape(&**input),
        [build, probe, ..] => {
            let kind = match plan.downcast_ref::<HashJoinExec>() {
                Some(join) if *join.join_type() != JoinType::Inner => format!("{} ", join.join_type()),
                Some(join) if join.on().len() > 1 => format!("{}-keys ", join.on().len()),
                Some(_) => String::new(),
                None => "loop ".to_owned(),
            };
            format!("({kind}{} {})", shape(&**build), shape(&**probe))
        }
    }
}

async fn shape_of(sql: &str) -> String {
    let context = shop(2, false);
    shape(&*physical(&context, &optimised(&context, sql).await).await)
}

#[tokio::test]
async fn the_written_order_does_not_matter() {
    let conditions = "s_order = o_id AND o_customer = c_id AND c_country = 3";
    for tables in ["sales, orders, customers", "customers, sales, orders", "orders, customers, sales"] {
        assert_eq!(shape_of(&format!("SELECT sum(s_amount) FROM {tables} WHERE {conditions}")).await, "((c o) s)", "{tables}");
    }
}

#[tokio::test]
async fn a_join_that_multiplies_rows_waits_for_its_other_key() {
    let sql = "SELECT sum(s_amount) FROM customers, shops, orders, sales \
        WHERE c_country = h_country AND c_id = o_customer AND o_id = s_order AND s_shop = h_id AND o_state = 1";
    assert_eq!(shape_of(sql).await, "(2-keys c (h (o s)))");
}

#[tokio::test]
async fn equalities_are_transitive_and_never_redundant() {
    let sql =
        "SELECT count(*) FROM items, sales, stock WHERE i_id = s_item AND s_item = k_item AND k_item = i_id AND i_brand = 1";
    assert_eq!(shape_of(sql).await, "((i k) s)");
    assert_eq!(shape_of(&sql.replace("AND k_item = i_id", "")).await, "((i k) s)");
}

#[tokio::test]
async fn semi_joins_go_where_they_cost_least() {
    let selective = "SELECT c_country, o_state FROM customers, orders WHERE c_id = o_customer \
        AND o_id IN (SELECT s_order FROM sales WHERE s_item = 7)";
    assert_eq!(shape_of(selective).await, "((RightSemi s o) c)");
    let expensive = "SELECT o_state FROM customers, orders WHERE c_id = o_customer AND c_country = 1 \
        AND NOT EXISTS (SELECT 1 FROM sales WHERE s_order = o_id)";
    assert_eq!(shape_of(expensive).await, "(LeftAnti (c o) s)");
}

#[tokio::test]
async fn a_left_join_follows_a_selective_join_and_builds_its_smaller_side() {
    let sql = "SELECT o_state, s_amount FROM orders LEFT JOIN sales ON s_order = o_id JOIN customers ON c_id = o_customer \
        WHERE c_country = 1";
    assert_eq!(shape_of(sql).await, "(Left (c o) s)");
    assert_eq!(shape_of("SELECT s_amount, i_brand FROM sales LEFT JOIN items ON s_item = i_id").await, "(Right i s)");
    assert_eq!(shape_of("SELECT s_amount, i_brand FROM sales FULL JOIN items ON s_item = i_id").await, "(Full i s)");
}

#[tokio::test]
async fn a_correlated_aggregate_probes_the_selective_rest() {
    let sql = "SELECT k_shop FROM stock, items WHERE k_item = i_id AND i_brand = 1 \
        AND k_shop < (SELECT max(s_shop) FROM sales WHERE s_item = k_item)";
    assert_eq!(shape_of(sql).await, "(LeftSemi (i k) s)");
}

#[tokio::test]
async fn many_tables_are_joined_without_a_product() {
    let tables: Vec<_> = (0..20).map(|at| format!("items t{at}")).collect();
    let keys: Vec<_> = (0..20).map(|at| format!("t{at}.i_id = s_item + {at}")).collect();
    let sql = format!("SELECT count(*) FROM {}, sales WHERE {} AND t13.i_brand = 1", tables.join(", "), keys.join(" AND "));
    let plan = optimised(&shop(2, false), &sql).await.to_string();
    assert!(!plan.contains("Cross Join"), "{plan}");
    let lowest = plan.lines().rfind(|line| line.contains("Inner Join")).unwrap();
    assert!(lowest.contains("t13.i_id"), "{plan}");
}

#[tokio::test]
async fn a_volatile_condition_stays_where_it_is() {
    let sql = "SELECT count(*) FROM sales JOIN orders ON s_order = o_id AND s_amount + o_state > random() \
        JOIN customers ON o_customer = c_id WHERE c_country = 3";
    assert_eq!(shape_of(sql).await, "(c (o s))");
}

#[tokio::test]
async fn large_build_sides_are_partitioned_on_many_cores_and_in_clusters() {
    let large = "SELECT count(*) FROM sales JOIN orders ON s_order = o_id";
    let small = "SELECT count(*) FROM sales JOIN shops ON s_shop = h_id";
    for (sql, partitions, is_cluster, expected) in [
        (large, 2, false, PartitionMode::CollectLeft),
        (large, 16, false, PartitionMode::Partitioned),
        (large, 2, true, PartitionMode::Partitioned),
        (small, 16, false, PartitionMode::CollectLeft),
        (small, 2, true, PartitionMode::CollectLeft),
    ] {
        let mut modes = Vec::new();
        let context = shop(partitions, is_cluster);
        let plan = physical(&context, &optimised(&context, sql).await).await;
        for_each_physical(&plan, |node| modes.extend(node.downcast_ref::<HashJoinExec>().map(|join| *join.partition_mode())));
        assert_eq!(modes, [expected], "{sql}, {partitions} partitions, cluster: {is_cluster}");
    }
}
