"""Statements that run in stages on three nodes return DuckDB's rows, over tables that are large enough for each rewrite of a plan."""

import contextlib
import dataclasses
import pathlib
from collections.abc import Iterator

import conftest
import duckdb
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from beside_duckdb import FILES, Pair
from doors import cluster

from oracle.checks import Case, judge
from oracle.engines import Engines, Refused, execute, servers
from oracle.run import summary
from oracle.shrink import describe

# Top groups are pruned from 128 Ki rows on. Each of three tasks has more than that, even after a partial aggregate by `visitor`.
SALES = 600_000
ROW_GROUP_ROWS = 10_000
# Each dimension has NULL keys, repeated keys and keys without sales, and lacks some keys of `sales`. `orders` is too large to be broadcast.
# `hot` is 7 in half of the rows. Prices are multiples of 1/4, so that their sums do not depend on the order of addition.
TABLES = {
    "sales": f"""
        SELECT i AS id, i // 2000 AS day, nullif(draw(i, 1, 60), 13) AS shop, nullif(draw(i, 2, 200), 13) AS item,
            if(i % 97 = 0, NULL, draw(i, 3, 12000)) AS customer, if(i % 89 = 0, NULL, draw(i, 4, 330000)) AS ord,
            if(i % 2 = 0, 7, draw(i, 5, 330000)) AS hot, if(i % 20 = 0, nullif(i // 20 % 70 % 50, 3), 100 + i * 7919 % {SALES}) AS visitor,
            nullif(draw(i, 6, 100) - 10, 50) AS amount, draw(i, 7, 4000)::DOUBLE / 4 AS price,
            'channel ' || nullif((draw(i, 8, 4) + i // 50000) % 9, 2) AS channel
        FROM range({SALES}) t(i)""",
    "shops": """
        SELECT nullif(i % 64 + 4, 20) AS id, 'the shop with number ' || i AS name, 'region ' || nullif(i % 6, 4) AS region, i % 10 AS size,
            'channel ' || nullif(i % 12, 5) AS channel
        FROM range(70) t(i)""",
    "items": "SELECT nullif(i % 200 + 4, 20) AS id, ['', 'é', 'tools', NULL, 'longer than twelve bytes'][i % 5 + 1] AS kind FROM range(210) t(i)",
    "customers": """
        SELECT nullif(i % 12000 + 500, 777) AS id, 'customer number ' || i % 11000 AS name, 'city ' || nullif(i % 300, 4) AS city, i % 10 AS size
        FROM range(12100) t(i)""",
    "orders": """
        SELECT if(i % 1009 = 0, NULL, i % 299000) AS id, 'the order with number ' || i AS name, 'state ' || nullif(i % 5, 4) AS state, i % 10 AS size
        FROM range(300000) t(i)""",
    "periods": "SELECT i AS id, nullif(i * 40, 80) AS low, i * 40 + 55 AS high, 'period ' || i % 7 AS name FROM range(1, 10) t(i)",
    "vacant": "SELECT i AS id, 'none' AS name, i AS size FROM range(0) t(i)",
}
# Values of --sql-one-node. With the second, the scans of the small dimensions have one task, and those of `sales` have three.
THRESHOLDS = {"spread": "1B", "mixed": "1MiB"}
Lake = tuple[pathlib.Path, duckdb.DuckDBPyConnection]


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Lake:
    """A directory with the tables, and DuckDB with the same rows. `sales` is sorted by `id` and by `day`, and `channel` is a dictionary."""
    directory = tmp_path_factory.mktemp("stages")
    duck = duckdb.connect(config={"threads": 1, "default_null_order": "nulls_last_on_asc_first_on_desc"})
    duck.execute(f"CREATE MACRO draw(i, salt, n) AS (hash(i * 16 + salt + {conftest.seed(0)}) % n)::BIGINT")
    for name, query in TABLES.items():
        duck.execute(f"CREATE TABLE {name} AS {query}")
        rows = duck.table(name).to_arrow_table()
        order = [pq.SortingColumn(1), pq.SortingColumn(0)] if name == "sales" else None
        (directory / name).mkdir()
        step = len(rows) // FILES + 1
        for file in range(FILES):
            part = rows.slice(file * step, step)
            if "channel" in part.column_names:
                # Each file has its own dictionary.
                part = part.drop_columns("channel").append_column("channel", pc.dictionary_encode(part["channel"]))
            pq.write_table(part, directory / name / f"{file}.parquet", row_group_size=ROW_GROUP_ROWS, sorting_columns=order, compression="none")
    return directory, duck


@contextlib.contextmanager
def served(lake: Lake, one_node: str) -> Iterator[Pair]:
    """Serves the tables on three nodes, with `one_node` as the value of --sql-one-node."""
    directory, duck = lake
    flags = ("--source", f"file://{directory}/", "--freshness", "immutable", "--cores", "2", "--reuse", "off", "--sql-memory", "1GiB", "--sql-timeout", "2m")
    with cluster(conftest, 3, *flags, env={}, one_node=one_node) as nodes:
        both = Pair(nodes, duck)
        with both.connection:
            for name in TABLES:
                both.table(f"CREATE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION 'file://{directory}/{name}/'")
            yield both


@pytest.fixture(scope="module", params=THRESHOLDS)
def both(request: pytest.FixtureRequest, lake: Lake) -> Iterator[Pair]:
    with served(lake, THRESHOLDS[request.param]) as both:
        yield both


def each(statements: dict[str, str]) -> pytest.MarkDecorator:
    """Runs a test with each of the statements as `sql`."""
    return pytest.mark.parametrize("sql", statements.values(), ids=list(statements))


# The smaller side of a join, and the column of `sales` that refers to it. No statistics show that `size * size = 2` is never true.
SIDES = {
    "broadcast": ("shops", "shop"),
    "selective": ("(SELECT * FROM customers WHERE size = 3 AND id IS NOT NULL)", "customer"),
    "one row": ("(SELECT * FROM customers WHERE id = 5003)", "customer"),
    "partitioned": ("orders", "ord"),
    "skewed": ("orders", "hot"),
    "no rows": ("vacant", "shop"),
    "filtered to no rows": ("(SELECT * FROM customers WHERE size * size = 2)", "customer"),
    "only NULL keys": ("(SELECT * FROM orders WHERE id IS NULL)", "ord"),
}
PAIRS = "SELECT count(*), count(s.id), sum(s.id), count(d.size), sum(s.id * d.size), max(d.name) FROM sales s"
OF_SALES = "SELECT count(*), sum(s.id) FROM sales s WHERE"
OF_SIDE = "SELECT count(*), sum(d.id), max(d.name) FROM {side} d WHERE"
JOINS = {
    **{kind: f"{PAIRS} {kind} JOIN {{side}} d ON s.{{key}} = d.id" for kind in ("inner", "left", "right", "full")},
    "full with a condition": PAIRS + " FULL JOIN {side} d ON s.{key} = d.id AND s.amount > d.size * 12",
    "semi": OF_SALES + " s.{key} IN (SELECT id FROM {side} d)",
    "anti": OF_SALES + " NOT EXISTS (SELECT 1 FROM {side} d WHERE d.id = s.{key})",
    "mark": OF_SALES + " s.amount = 1 OR EXISTS (SELECT 1 FROM {side} d WHERE d.id = s.{key})",
    "not in": OF_SALES + " s.{key} NOT IN (SELECT id FROM {side} d)",
    "build semi": OF_SIDE + " EXISTS (SELECT 1 FROM sales s WHERE s.{key} = d.id AND s.amount > d.size * 12)",
    "build anti": OF_SIDE + " NOT EXISTS (SELECT 1 FROM sales s WHERE s.{key} = d.id)",
    "build mark": OF_SIDE + " d.id % 7 = 1 OR NOT EXISTS (SELECT 1 FROM sales s WHERE s.{key} = d.id)",
    "build not in": OF_SIDE + " d.id NOT IN (SELECT {key} FROM sales WHERE {key} IS NOT NULL)",
}


@pytest.mark.quick("spread-*-broadcast", "spread-inner-selective", "spread-full-skewed", "spread-left-filtered*", "mixed-right-selective")
@pytest.mark.parametrize("side", SIDES)
@each(JOINS)
def test_each_kind_of_join(both: Pair, sql: str, side: str) -> None:
    table, key = SIDES[side]
    both.check(sql.format(side=table, key=key))


FEW = "(SELECT * FROM customers WHERE city = 'city 7') c"
JOIN_FILTERS = {
    "two dimensions": f"SELECT s.id, d.name FROM sales s JOIN {FEW} ON s.customer = c.id JOIN shops d ON s.shop = d.id WHERE d.size = 3",
    "sorted key": "SELECT p.name, count(*), sum(s.id * p.id) FROM sales s JOIN periods p ON s.day = p.low GROUP BY 1",
    "two keys": f"{PAIRS} JOIN shops d ON s.shop = d.id AND s.amount = d.size",
    "NULL equals NULL": f"{PAIRS} JOIN shops d ON s.shop IS NOT DISTINCT FROM d.id WHERE d.size = 6",
    "above an aggregate": f"SELECT c.name, n FROM {FEW} JOIN (SELECT customer, count(*) AS n FROM sales GROUP BY 1) s ON s.customer = c.id",
    "above a window": f"SELECT sum(n * s.id) FROM {FEW} JOIN (SELECT *, rank() OVER (PARTITION BY shop ORDER BY id) AS n FROM sales) s ON s.customer = c.id",
    "above a limit": f"SELECT s.id FROM {FEW} JOIN (SELECT * FROM sales ORDER BY price, id LIMIT 5000) s ON s.customer = c.id",
    "above a union": f"SELECT c.name, count(*) FROM {FEW} JOIN (SELECT customer AS k FROM sales UNION ALL SELECT id FROM orders) u ON u.k = c.id GROUP BY 1",
    "above a partitioned join": f"{PAIRS} FULL JOIN orders d ON s.ord = d.id JOIN {FEW} ON s.customer = c.id",
    "in a union": " UNION ALL ".join(f"{PAIRS} JOIN shops d ON s.shop = d.id WHERE d.size = {size}" for size in range(4)),
    "aggregated build side": f"{OF_SALES} ord IN (SELECT ord FROM sales GROUP BY 1 HAVING sum(amount) > 400)",
    "both sides grouped": """SELECT count(*), sum(n * m)
        FROM (SELECT ord, count(*) AS n FROM sales GROUP BY 1) a JOIN (SELECT hot, count(*) AS m FROM sales GROUP BY 1) b ON ord = hot""",
    "self join": "SELECT count(*), sum(a.amount * b.day) FROM sales a JOIN sales b ON a.id = b.visitor",
    "NULL in one task": "SELECT count(*) FROM shops WHERE id NOT IN (SELECT nullif(id, 345678) + 30 FROM sales)",
    "IN as a value": "SELECT shop IN (SELECT id FROM shops), count(*) FROM sales GROUP BY 1",
    "ended by a limit": "SELECT count(*) FROM (SELECT s.id FROM sales s JOIN shops d ON s.shop = d.id LIMIT 10) t",
}


@pytest.mark.quick("*-two dimensions", "spread-above an aggregate", "spread-NULL*", "spread-in a union")
@each(JOIN_FILTERS)
def test_join_filters_drop_no_needed_row(both: Pair, sql: str) -> None:
    both.check(sql)


STAR = "FROM sales s JOIN shops d ON s.shop = d.id JOIN items i ON s.item = i.id"
# An aggregate that reads both sides of a join cannot move below the join.
BY_CITY = "SELECT city, sum(amount * size) AS total FROM sales s JOIN customers c ON s.customer = c.id GROUP BY 1"
GROUPS = {
    "two dimensions": f"SELECT region, kind, sum(amount * size), count(*) {STAR} GROUP BY 1, 2",
    "aggregated first": "SELECT region, sum(amount), avg(price), count(*) FROM sales s JOIN shops d ON s.shop = d.id GROUP BY 1",
    "aggregated before two joins": f"SELECT region, kind, sum(price), min(amount) {STAR} GROUP BY 1, 2",
    "keys of both sides": f"SELECT kind, day % 3, d.name, d.id, max(price + size), min(d.name) {STAR} GROUP BY 1, 2, 3, 4",
    "repeated names": "SELECT name, sum(amount * size) FROM sales s JOIN customers c ON s.customer = c.id GROUP BY 1",
    **{f"{kind} join": BY_CITY.replace("JOIN", f"{kind} JOIN") for kind in ("left", "right", "full")},
    "empty dimension": "SELECT name, count(*), sum(amount * size) FROM sales s LEFT JOIN shops d ON s.shop = d.id AND size * size = 2 GROUP BY 1",
    "partitioned and skewed": "SELECT state, sum(amount * size) FROM sales s JOIN orders o ON s.hot = o.id GROUP BY 1",
    "distinct": f"SELECT DISTINCT region, kind {STAR}",
    "distinct counts and medians": f"SELECT region, count(DISTINCT customer), median(price), count(*) FILTER (WHERE kind = '') {STAR} GROUP BY 1",
    "rollup": f"SELECT region, kind, sum(amount) {STAR} GROUP BY ROLLUP (region, kind)",
    "joined by the group key": f"SELECT * FROM ({BY_CITY}) a FULL JOIN (SELECT city AS other, count(*) FROM customers GROUP BY 1) b ON city = other",
    "window by the group key": f"SELECT city, sum(total) OVER (PARTITION BY city), rank() OVER (ORDER BY total) FROM ({BY_CITY}) a",
    "dictionary": "SELECT channel, shop, count(*), median(price) FROM sales GROUP BY 1, 2",
    "dictionaries of both sides": f"SELECT s.channel, d.channel AS other, sum(amount * size) {STAR} GROUP BY 1, 2",
    "dictionary as a join key": "SELECT name, count(*), sum(amount * size) FROM sales s LEFT JOIN shops d ON s.channel = d.channel AND size = 3 GROUP BY 1",
    "dictionary through a shuffle": "SELECT channel, state, sum(amount * size) FROM sales s FULL JOIN orders o ON s.ord = o.id GROUP BY 1, 2",
}


@pytest.mark.quick("*-two dimensions", "spread-aggregated first", "spread-left join", "spread-dictionaries*")
@each(GROUPS)
def test_groups_by_strings(both: Pair, sql: str) -> None:
    both.check(sql)


# Twenty visitors, one of them NULL, have 856 to 858 rows each. Thirty have half as many, and all others have one.
VISITS = "SELECT visitor, count(*) AS n FROM sales GROUP BY 1"
TOPS = {
    "ties": f"{VISITS} ORDER BY n DESC, visitor DESC LIMIT 10",
    "ties with an offset": f"{VISITS} ORDER BY n DESC, visitor LIMIT 10 OFFSET 15",
    "ties with all other groups": f"{VISITS} ORDER BY n DESC, visitor LIMIT 60",
    "having": f"{VISITS} HAVING count(*) < 500 ORDER BY n DESC, visitor LIMIT 5",
    **{
        name: f"SELECT visitor, {measure} AS m, avg(price) FROM sales GROUP BY 1 ORDER BY m {order}, visitor LIMIT 7"
        for name, measure, order in [
            ("sum", "sum(amount)", "DESC NULLS LAST"),
            ("NULL sums first", "sum(amount)", "DESC"),
            ("float sum", "sum(price)", "DESC"),
            ("max", "max(ord)", "DESC NULLS LAST"),
            ("min", "min(price)", "ASC"),
        ]
    },
    # Group -1 has 1,200 rows in all row groups. Sixty groups have 900 rows in one row group each, so they lead in every task's scan.
    "winner that leads in no task": """
        SELECT k, count(*) AS n FROM (SELECT CASE WHEN id % 500 = 499 THEN -1 WHEN id % 10000 <= 900 THEN id - id % 10000 ELSE id END AS k FROM sales) t
        GROUP BY 1 ORDER BY n DESC, k LIMIT 3""",
    "skewed pairs": "SELECT hot, shop, count(*) AS n FROM sales GROUP BY 1, 2 ORDER BY n DESC, 1, 2 LIMIT 10",
    "names": "SELECT name, city, count(*) AS n FROM sales s JOIN customers c ON s.customer = c.id GROUP BY 1, 2 ORDER BY n DESC, 1, 2 LIMIT 20 OFFSET 5",
    "large dimension": "SELECT o.id, name, sum(price) AS m FROM sales s JOIN orders o ON s.ord = o.id GROUP BY 1, 2 ORDER BY m DESC, 2 LIMIT 10",
    "page of sorted files": "SELECT id, channel FROM sales ORDER BY id LIMIT 10 OFFSET 399995",
    "page of sorted rows": "SELECT id, channel FROM sales ORDER BY price DESC, id LIMIT 10 OFFSET 30000",
    "last page": f"SELECT count(*), count(DISTINCT id) FROM (SELECT id FROM sales LIMIT 100 OFFSET {SALES - 30}) t",
}


@pytest.mark.quick("spread-ties with an offset", "spread-winner*", "*-names", "spread-last page")
@each(TOPS)
def test_top_groups_and_pages(both: Pair, sql: str) -> None:
    both.check(sql, ordered=True)


TOTALS = "WITH t AS (SELECT customer AS k, sum(amount) AS total, count(*) AS n, max(price) AS top FROM sales GROUP BY 1)"
REPEATED = {
    "joins": f"{TOTALS} SELECT count(*), sum(a.total * b.n), sum(c.top) FROM t a JOIN t b ON a.k = b.k + 1 LEFT JOIN t c ON a.k = c.k + 2",
    "joins by the group key": f"{TOTALS} SELECT count(*), sum(a.total * b.n), sum(c.top) FROM t a JOIN t b ON a.k = b.k FULL JOIN t c ON a.k = c.k",
    "union": f"{TOTALS} SELECT sum(total) FROM t UNION ALL SELECT max(n) FROM t UNION ALL SELECT count(*) FROM t WHERE top > 990",
    "subqueries": f"{TOTALS} SELECT k FROM t WHERE total > (SELECT avg(total) * 1.4 FROM t) AND n < (SELECT max(n) FROM t)",
    "joined with its source": f"""{TOTALS} SELECT count(*), sum(a.n + b.total + c.top)
        FROM sales JOIN t a ON customer = a.k JOIN t b ON item = b.k JOIN t c ON shop = c.k""",
    "readers that stop early": f"""{TOTALS} SELECT sum(n) FROM t UNION ALL SELECT count(n) FROM (SELECT n FROM t LIMIT 3) l
        UNION ALL SELECT sum(n) FROM t JOIN customers ON k = id AND size * size = 2""",
    "large": """WITH t AS (SELECT ord AS k, sum(amount) AS total FROM sales GROUP BY 1)
        SELECT count(*), sum(a.total * b.total - c.total) FROM t a JOIN t b ON a.k = b.k + 1 JOIN t c ON a.k = c.k + 2""",
    "strings": f"WITH t AS ({BY_CITY}) SELECT a.city, count(*), max(c.total) FROM t a JOIN t b ON a.total < b.total JOIN t c ON b.city = c.city GROUP BY 1",
    "window": """WITH t AS (SELECT id, customer AS k, row_number() OVER (PARTITION BY customer ORDER BY id) AS n FROM sales WHERE day < 60)
        SELECT count(*), sum(c.id - a.id) FROM t a JOIN t b ON a.k = b.k AND a.n + 1 = b.n JOIN t c ON b.k = c.k AND b.n + 1 = c.n""",
}


@pytest.mark.quick("*-joins", "spread-subqueries", "spread-readers*")
@each(REPEATED)
def test_a_subplan_that_is_read_three_times(both: Pair, sql: str) -> None:
    both.check(sql)


MANY_ROWS = "(SELECT id FROM sales WHERE id % 250000 = 1)"
NO_NUMBER = "(SELECT max(CAST(name AS BIGINT)) FROM customers)"
SUBQUERIES = {
    "filter": f"{OF_SALES} day > (SELECT max(day) - 7 FROM sales)",
    "output": "SELECT shop, sum(price) / (SELECT sum(price) FROM sales), (SELECT max(name) FROM shops) FROM sales GROUP BY 1",
    "argument": "SELECT shop, sum(amount - (SELECT max(size) FROM orders)) FROM sales GROUP BY 1",
    "having": "SELECT shop, sum(amount) FROM sales GROUP BY 1 HAVING sum(amount) > (SELECT sum(amount) / 60.0 FROM sales)",
    "join condition": f"{PAIRS} JOIN shops d ON s.shop = d.id AND s.amount + d.size > (SELECT avg(amount) FROM sales)",
    "sort key": "SELECT id FROM sales ORDER BY abs(price - (SELECT avg(price) FROM sales)), id LIMIT 5",
    "nested": """SELECT shop, count(*) - (SELECT count(*) FROM sales WHERE price > (SELECT avg(price) + (SELECT max(size) FROM shops) FROM sales))
        FROM sales GROUP BY 1""",
    "empty": "SELECT shop, count(*) + (SELECT id FROM orders WHERE size * size = 2), (SELECT name FROM vacant) FROM sales GROUP BY 1",
    "empty in a filter": f"{OF_SALES} amount > (SELECT id FROM orders WHERE size * size = 2) OR shop = 1",
    "dictionary": "SELECT shop, count(*) FILTER (WHERE channel = (SELECT channel FROM shops WHERE id = 11)) FROM sales GROUP BY 1",
    "too large to inline": "SELECT id, length(concat(id, (SELECT string_agg(name, ',') FROM customers))) FROM sales WHERE id % 100000 = 1",
    "correlated": f"{OF_SALES} price > (SELECT avg(price) + (SELECT max(size) FROM shops) FROM sales o WHERE o.shop = s.shop)",
    "untaken branch": "SELECT shop, sum(CASE WHEN amount * amount = 2 THEN (SELECT sum(size) FROM orders) ELSE 1 END) FROM sales GROUP BY 1",
}
FAILING = {"many rows": MANY_ROWS, "no number": NO_NUMBER}


@pytest.mark.quick("*-having", "spread-nested", "spread-empty")
@each(SUBQUERIES)
def test_scalar_subqueries(both: Pair, sql: str) -> None:
    both.check(sql)


@pytest.mark.quick("spread-many rows")
@each(FAILING)
def test_a_failing_subquery_fails_its_statement(both: Pair, sql: str) -> None:
    # An uncorrelated subquery runs even if no row takes its branch.
    untaken = f"SELECT sum(CASE WHEN amount * amount = 2 THEN {sql} ELSE amount END) FROM sales"
    for statement in (untaken, f"{OF_SALES} amount > {sql}", f"SELECT shop, count(*) + {sql} FROM sales GROUP BY 1"):
        with pytest.raises(duckdb.Error):
            both.theirs(statement)
        with pytest.raises(Refused):
            execute(both.servers[0].client, statement)
    both.check(SUBQUERIES["filter"])


@pytest.mark.quick("spread-many rows")
@each(FAILING)
def test_a_failing_subquery_in_a_constantly_false_branch_fails_nothing(both: Pair, sql: str) -> None:
    both.check(f"SELECT shop, sum(CASE WHEN 1 = 0 THEN {sql} ELSE amount END) FROM sales GROUP BY 1", "SELECT shop, sum(amount) FROM sales GROUP BY 1")


RANGES = {
    **{
        kind: f"SELECT name, count(*), sum(s.id) FROM sales s {kind} JOIN periods p ON day BETWEEN low AND high GROUP BY 1"
        for kind in ("inner", "left", "right", "full")
    },
    "semi": "SELECT id FROM periods WHERE EXISTS (SELECT 1 FROM sales WHERE day BETWEEN low AND high)",
    "anti": "SELECT id FROM periods WHERE NOT EXISTS (SELECT 1 FROM sales WHERE day BETWEEN low AND high)",
    "empty": "SELECT count(*), count(p.id) FROM sales LEFT JOIN (SELECT * FROM periods WHERE id * id = 2) p ON day BETWEEN low AND high",
    **{
        f"{kind} with few rows of a large scan": f"""
            SELECT d.last, count(*), count(DISTINCT customer) FROM (SELECT DISTINCT day + 20 AS last FROM sales WHERE day % 50 = 49 AND amount > shop) d
            {kind} JOIN sales s ON s.day > d.last - 7 AND s.day <= d.last GROUP BY 1"""
        for kind in ("inner", "left")
    },
    "product": "SELECT k, sum(amount * n) FROM sales, (SELECT hot % 3 AS k, count(*) AS n FROM sales GROUP BY 1) t GROUP BY 1",
}


@pytest.mark.quick("spread-full", "*-inner with few*")
@each(RANGES)
def test_range_joins(both: Pair, sql: str) -> None:
    both.check(sql)


def checksum(window: str, rows: str = "sales") -> str:
    """Returns a statement whose few rows depend on the value of `window` in every row."""
    return f"SELECT id % 5, count(w), sum(w * (id % 101 + 1)) FROM (SELECT id, {window} AS w FROM {rows}) windowed GROUP BY 1"


GAPS = "(SELECT *, day - lag(day) OVER (PARTITION BY customer ORDER BY id) AS gap FROM sales WHERE id % 4 = 0) gaps"
WINDOWS = {
    "sessions": checksum("sum(CASE WHEN gap < 20 THEN 0 ELSE 1 END) OVER (PARTITION BY customer ORDER BY id)", GAPS),
    "different partitions": checksum("sum(gap) OVER (PARTITION BY shop ORDER BY id)", GAPS),
    "coarser partitions": checksum("rank() OVER (PARTITION BY shop, item ORDER BY id) + rank() OVER (PARTITION BY shop ORDER BY item, id)"),
    "no partitions above": checksum("sum(gap) OVER (ORDER BY id)", GAPS),
    "no partitions below": checksum("lag(n) OVER (PARTITION BY day ORDER BY id)", "(SELECT *, row_number() OVER (ORDER BY day, id) AS n FROM sales) t"),
    "sorted files": checksum("lag(amount) OVER (PARTITION BY day ORDER BY id)"),
    "sorted files without partitions": checksum("lead(amount) OVER (ORDER BY day, id)"),
    "sorted subquery": checksum("lag(amount) OVER (PARTITION BY shop ORDER BY id)", "(SELECT * FROM sales ORDER BY shop, id LIMIT 50000) t"),
    "skewed": checksum("row_number() OVER (PARTITION BY hot ORDER BY price, id)"),
    "dictionary": checksum("rank() OVER (PARTITION BY channel ORDER BY price)"),
    "first rows with ties": "SELECT id, channel, n FROM (SELECT *, rank() OVER (PARTITION BY shop ORDER BY price DESC) AS n FROM sales) t WHERE n <= 3",
    "grouped by the sort key": "SELECT day, sum(n * amount) FROM (SELECT *, rank() OVER (PARTITION BY day, shop ORDER BY id) AS n FROM sales) t GROUP BY 1",
}


@pytest.mark.quick("spread-different partitions", "spread-sorted files", "spread-sorted subquery")
@each(WINDOWS)
def test_windows(both: Pair, sql: str) -> None:
    both.check(sql)


@pytest.fixture(scope="module")
def engines() -> Iterator[Engines]:
    with servers() as started:
        yield Engines(started)


@pytest.mark.slow
@pytest.mark.seconds(20)
@pytest.mark.parametrize("first", range(1000, 1400, 100))
def test_generated_statements(engines: Engines, first: int) -> None:
    """The generator's tables are tiny, so most tasks have empty inputs. A cluster must also accept each statement that one node accepts."""
    cases = {seed: dataclasses.replace(Case.of(seed), second_check="three nodes") for seed in range(first, first + 50)}
    judged = [(seed, judge(engines, case)) for seed, case in cases.items()]
    failures = [f"seed {seed} {describe(cases[seed], verdict)}" for seed, verdict in judged if verdict.is_failure or verdict.cause.startswith("three nodes")]
    assert not failures, "\n\n".join(failures)
    assert sum(verdict.outcome == "returned rows" for _, verdict in judged) > len(judged) / 2, summary(judged)
