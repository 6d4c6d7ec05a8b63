"""Tasks on three nodes take the fast paths of one node, and a statement's CPU time decides where it runs."""

import pathlib
import re
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import test_stage_rewrites as cases
from beside_duckdb import Pair, pair
from test_stage_rewrites import Lake, lake, served  # noqa: F401

ON_ALL = "The statement runs on all nodes, as "
ON_ONE = "Nodes: this one, as "


@pytest.fixture(scope="module")
def spread(lake: Lake) -> Iterator[Pair]:  # noqa: F811
    with served(lake, "1B") as both:
        yield both


def shown(both: Pair, sql: str) -> str:
    return str(both.ours(sql)[-1][-1])


def stages(both: Pair, sql: str) -> str:
    """Runs a statement, and returns the operators and metrics of the stages that had a task on each node."""
    plan = shown(both, f"EXPLAIN ANALYZE {sql}")
    assert ON_ALL in plan, plan
    return "".join(stage for stage in plan.split("┌") if "tasks=3" in stage.partition("\n")[0])


def rows_of_scans(plan: str, table: str = "/sales/") -> list[float]:
    scans = re.findall(rf"DataSourceExec.*{table}.*?output_rows=([\d.]+)( K| M)?", plan)
    return [float(rows) * {"": 1, " K": 1e3, " M": 1e6}[unit] for rows, unit in scans]


FAST_PATHS = {
    "our join": (cases.GROUPS["two dimensions"], r"HashJoinExec: mode=CollectLeft.*batched_hash"),
    "codes": (cases.GROUPS["repeated names"], r"DecodeKeysExec.*\n.*mode=Partial"),
    "merged states": (cases.GROUPS["aggregated first"], r"mode=PartialReduce"),
    "top groups": (cases.TOPS["ties"], r"TopGroupsExec"),
    "range join": (cases.RANGES["inner with few rows of a large scan"], r"NestedLoopJoinExec"),
    "subquery": (cases.SUBQUERIES["argument"], r"DataSourceExec.*/sales/"),
    "sorted shuffle": (cases.WINDOWS["sorted files"], r"WindowAggExec.*\n.*SortExec"),
}


@pytest.mark.parametrize(("sql", "pattern"), FAST_PATHS.values(), ids=list(FAST_PATHS))
def test_all_nodes_take_the_fast_path(spread: Pair, sql: str, pattern: str) -> None:
    plan = stages(spread, sql)
    assert re.search(pattern, plan), plan


@cases.each(
    {
        "in the same stage": cases.JOIN_FILTERS["two dimensions"],
        "in a lower stage": f"SELECT name, m FROM {cases.FEW} JOIN (SELECT customer, median(price) AS m FROM sales GROUP BY 1) s ON customer = c.id",
    }
)
def test_the_keys_of_a_join_filter_the_scans_of_all_tasks(spread: Pair, sql: str) -> None:
    plan = stages(spread, sql)
    # One customer in 300 passes the filter.
    assert 0 < sum(rows_of_scans(plan)) < cases.SALES / 100, plan


def test_a_repeated_subplan_scans_once(spread: Pair) -> None:
    plan = stages(spread, cases.REPEATED["joins"])
    assert len(rows_of_scans(plan)) == 1, plan


def test_the_value_of_a_subquery_changes_no_type(spread: Pair) -> None:
    sql = "SELECT shop FROM sales GROUP BY 1 HAVING sum(round(price::DECIMAL(12, 3), {})) > 5000000"
    spread.check(sql.format("(SELECT min(id)::INT FROM periods)"), sql.format(1))


def test_an_offset_skips_the_row_groups_before_it(spread: Pair) -> None:
    plan = shown(spread, f"EXPLAIN ANALYZE {cases.TOPS['page of sorted files']}")
    assert 0 < sum(rows_of_scans(plan, table="")) <= 2 * cases.ROW_GROUP_ROWS, plan


def test_a_heavy_statement_moves_to_all_nodes_and_a_light_one_stays(lake: Lake) -> None:  # noqa: F811
    # The heavy statement takes over ten times the CPU time from which stages are tried.
    heavy = cases.checksum("rank() OVER (PARTITION BY customer ORDER BY md5(concat(ord, price)))")
    light = "SELECT region, count(*) FROM shops GROUP BY 1"
    with served(lake, "auto") as both:
        assert ON_ONE + "no scan reads as much as 32.0 MiB" in shown(both, f"EXPLAIN {heavy}")
        both.table(heavy)
        assert re.search(ON_ALL + r"its operators took \d+ ms of CPU time on one node", shown(both, f"EXPLAIN {heavy}"))
        both.table(heavy)
        assert re.search(r"took \d+ ms of CPU time on the busiest of all nodes", shown(both, f"EXPLAIN {heavy}"))
        for _ in range(3):
            both.check(light)
            assert ON_ONE in shown(both, f"EXPLAIN {light}")
    with served(lake, "32MiB") as both:
        both.table(heavy)
        assert ON_ONE + "no scan reads as much as sql_one_node (32.0 MiB)" in shown(both, f"EXPLAIN {heavy}")


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.quick("1")
@pytest.mark.seconds(8)
def test_a_range_join_whose_held_side_does_not_fit_loses_no_row(tmp_path: pathlib.Path, nodes: int) -> None:
    for file in range(30):
        ids = range(file * 25, file * 25 + 25)
        pq.write_table(pa.table({"id": ids, "text": [f"{row:04}" * 2_000 for row in ids]}), tmp_path / f"{file:02}.parquet")
    with pair(tmp_path, {}, nodes, ("--sql-memory", "4MiB")) as both:
        table = f"'file://{tmp_path}/'"
        sql = f"SELECT a.id, length(a.text || b.text) FROM {table} a JOIN {table} b ON abs(a.id - b.id) + a.id % 370 < 1"
        assert sorted(both.ours(sql)) == [(0, 16_000), (370, 16_000), (740, 16_000)]


@pytest.mark.slow
@pytest.mark.seconds(8)
def test_tasks_read_many_small_files_of_a_table_with_options(tmp_path: pathlib.Path) -> None:
    for file in range(60):
        (tmp_path / f"t/day={file % 2}").mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.table({"id": [file]}), tmp_path / f"t/day={file % 2}/{file}.parquet")
    with pair(tmp_path, {}, 3) as both:
        sql = f"SELECT day, median(id) FROM read_parquet('{{}}{tmp_path}/t/*/*.parquet', union_by_name = true, hive_partitioning = true) GROUP BY 1"
        assert "DataSourceExec" in stages(both, sql.format("file://"))
        both.check(sql.format("file://"), sql.format(""))
