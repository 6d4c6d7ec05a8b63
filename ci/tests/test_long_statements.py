"""Long statements over wide tables, and deeply nested ones, have the rows of DuckDB."""

import json

import numpy as np
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from beside_duckdb import pair, plain
from conftest import Server
from doors import ERRORS
from test_http_sql import post

COLUMNS = 70


def each(template, between=", ", count=COLUMNS):
    return between.join(template.replace("#", str(at)) for at in range(count))


def nested(template, depth, inner="c1"):
    for _ in range(depth):
        inner = template.replace("#", inner)
    return inner


RENAMED = f"WITH a AS (SELECT {each('c# AS a#')} FROM w), b AS (SELECT {each('a# AS b#')} FROM a)"
STATEMENTS = {
    "aggregates": f"SELECT {each('sum(c#)')}, count(*), avg(c1 * 0.5) FROM w WHERE c0 > 1",
    "no rows": f"SELECT {each('count(c#)')}, max(c1) FROM w WHERE c0 > 99",
    "groups": f"SELECT c0 % 2, {each('max(w.c#) + c0 % 2')} FROM w GROUP BY 1 HAVING min(c1) < 9",
    "aliases in other clauses": f"SELECT {each('max(c#) AS m#')}, c0 % 3 AS k FROM w GROUP BY k HAVING m3 > 0 ORDER BY m5 DESC, k LIMIT 2",
    "an alias named like its column": f"SELECT {each('sum(c#) AS c#')} FROM w GROUP BY c0 HAVING sum(c1) > 3",
    "aliases of aliases": f"SELECT {each('c# + 1 AS d#')}, d1 * d2 AS e FROM w WHERE d3 > 2",
    "repeated calls": f"SELECT {each('count(DISTINCT c#)')}, count(DISTINCT c1), sum(c2), sum(c2::DOUBLE / 4) FROM w",
    "conditional aggregates": f"SELECT c0, {each('sum(CASE WHEN c1 = # THEN c2 END)')} FROM w GROUP BY ALL",
    "a window beside aggregates": f"SELECT {each('min(c#)')}, sum(count(*)) OVER () FROM w GROUP BY c0",
    "expressions": f"SELECT DISTINCT {each('coalesce(c#, -1) * 2')} FROM w",
    "a weighted sum": f"SELECT sum({each('coalesce(c#, 0) * #', ' + ')}) FROM w",
    "renamed columns": f"{RENAMED} SELECT b7, sum(b9) FROM b WHERE b3 > 1 GROUP BY b7",
    "a correlated subquery": f"{RENAMED} SELECT b5 FROM b WHERE EXISTS (SELECT * FROM a WHERE a2 = b.b4 + 3)",
    "distinct rows below": f"{RENAMED} SELECT count(b1) FROM (SELECT DISTINCT * FROM b) s",
    "a join of wildcards": "WITH a AS (SELECT * FROM w WHERE c1 > 1) SELECT x.c2, y.c3 FROM a x LEFT JOIN (SELECT * FROM a) y ON x.c4 = y.c5",
    "unions": "SELECT * FROM w WHERE c0 < 3 UNION SELECT * FROM w UNION ALL (SELECT * FROM w WHERE c0 = 1)",
    "many branches": f"SELECT k, count(*) FROM ({each('SELECT c# AS k FROM w', ' UNION ALL ')} UNION ALL SELECT NULL) s GROUP BY k",
    "a chain of OR": f"SELECT c0 FROM w WHERE NOT ({each('(c# = 0 AND c0 > #)', ' OR ', 20)})",
    "a chain as a key": f"SELECT count(*) FROM w WHERE {each('c# > 6', ' OR ', 20)} GROUP BY {each('c# > 7', ' OR ', 20)}",
    "a bound that no row needs": f"SELECT c0 FROM w WHERE {nested('coalesce(1 + #, c2)', 4, 'c0')} BETWEEN 99 AND (c0 || 'x')::INT",
    "no grouping key": "SELECT sum(c1), count(*) FROM w GROUP BY ()",
    "sets without keys": "SELECT sum(c1), count(*) FROM w GROUP BY GROUPING SETS ((), ())",
    "nested coalesce": f"SELECT {nested('coalesce(#, c2)', 30)}, {nested('coalesce(# + 1, c3)', 10)} FROM w",
    # DuckDB itself doubles the operand with each level.
    "nested BETWEEN": f"SELECT {nested('(# BETWEEN (c2 > 3) AND true)', 10, '(c1 > 3)')} FROM w",
}


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def both(request, tmp_path_factory):
    values = np.random.default_rng(7).integers(0, 9, (COLUMNS, 24))
    columns = {f"C{at}": pa.array(column, mask=(column == 8) & (at > 0)) for at, column in enumerate(values)}
    with pair(tmp_path_factory.mktemp("long"), {"w": columns}, request.param, ("--postgres", "127.0.0.1:0"), row_group_rows=8) as both:
        yield both


@pytest.mark.parametrize("sql", STATEMENTS.values(), ids=STATEMENTS)
def test_both_ports_return_the_rows_of_duckdb(both, sql):
    both.check(sql)
    with psycopg.connect(both.servers[0].postgres, autocommit=True) as connection:
        assert sorted(map(plain, connection.execute(sql, prepare=False).fetchall()), key=repr) == sorted(both.theirs(sql), key=repr)


def test_nested_coalesce_skips_a_fallback_that_no_row_needs(both):
    both.check(f"SELECT {nested('coalesce(#, (c0 || chr(120))::INT)', 30, 'c0')} FROM w", theirs="SELECT c0 FROM w")
    both.check("SELECT coalesce(coalesce(c0::DOUBLE, (c0 || 'x')::DOUBLE), random(), 0) FROM w", theirs="SELECT c0 FROM w")
    deep = nested("coalesce(# + 1, (c0 || chr(120))::INT)", 30, "c0")
    both.check(f"SELECT {deep}, coalesce(c1, {deep}, 0) FROM w WHERE {deep} > 31", theirs="SELECT c0 + 30, coalesce(c1, c0 + 30) FROM w WHERE c0 > 1")
    both.check(f"SELECT {deep} AS k, sum({deep}) FROM w GROUP BY 1", theirs="SELECT c0 + 30, sum(c0 + 30) FROM w GROUP BY 1")
    both.check("SELECT coalesce(c0 + floor(random()), (c0 || 'x')::DOUBLE) FROM w", theirs="SELECT c0::DOUBLE FROM w")


def test_a_long_chain_of_aliases_is_computed_once_and_only_for_the_selected_rows(both):
    chain = ", ".join(f"a{at} + 1 AS a{at + 1}" for at in range(400))
    direct = ", ".join(f"840 // c0 + {at}" for at in range(401))
    both.check(f"SELECT 840 // c0 AS a0, {chain} FROM w WHERE c0 > 0", theirs=f"SELECT {direct} FROM w WHERE c0 > 0")
    both.check(f"SELECT a400 FROM (SELECT 1 AS a0, {chain})", theirs="SELECT 401")
    doubled = ", ".join(f"a{at} + a{at} AS a{at + 1}" for at in range(12))
    both.check(f"SELECT a12 FROM (SELECT c0 AS a0, {doubled} FROM w WHERE a3 > 8 ORDER BY a11)", theirs="SELECT c0 << 12 FROM w WHERE c0 > 1")


DOUBLED = "WITH s0 AS (SELECT c0 a FROM w), " + ", ".join(f"s{at + 1} AS (SELECT {{'x': a, 'y': a}} a FROM s{at})" for at in range(30))
REFUSED = {
    "an unused unknown column": (f"WITH a AS (SELECT {each('c# AS a#')}, nothing FROM w) SELECT a1 FROM a", "nothing"),
    "a column that is no key": (f"SELECT {each('sum(c#)')}, c1 + 1 FROM w GROUP BY c0", "GROUP BY"),
    "casts": (f"SELECT {nested('cast(# AS INT)', 60)} FROM w", "nested"),
    "a typo within casts": (f"SELECT {nested('cast(# AS INT)', 40, '1 +')}", "Expected"),
    "lists": (f"SELECT {nested('(# IN (c2, c3 + 1))::INT', 20)} FROM w", "20000 terms"),
    "structs": (f"{DOUBLED} SELECT count(a) FROM s30", "100000 fields"),
}


@pytest.mark.parametrize("sql, cause", REFUSED.values(), ids=REFUSED)
def test_a_refusal_names_its_cause(both, sql, cause):
    with pytest.raises(ERRORS, match=cause):
        both.table(sql)


@pytest.mark.slow
@pytest.mark.seconds(40)
def test_few_rows_of_many_columns_need_little_memory(tmp_path):
    columns = {f"c{at}": column for at, column in enumerate(np.random.default_rng(8).integers(0, 30, (5_000, 40)))}
    with pair(tmp_path, {"w": columns}, flags=("--sql-memory", "256MiB"), row_group_rows=40) as both:
        both.check("SELECT * FROM w a JOIN w b USING (c0)")
        both.check("SELECT * FROM w QUALIFY row_number() OVER (PARTITION BY c1 ORDER BY c2, c3, c4) = 1")
        both.check("SELECT DISTINCT * FROM w")


@pytest.mark.parametrize("version", ["1.0", "2.0"])
def test_small_chunks_of_zstd_pages_have_their_rows(tmp_path, version):
    ids = range(3_000)
    rows = pa.table({"id": ids, "text": [f"t{at % 7}" if at % 5 else None for at in ids], "list": [[at, None] if at % 3 else None for at in ids]})
    rows = rows.append_column("empty", pa.nulls(len(ids), pa.int32()))
    pq.write_table(rows, tmp_path / "t.parquet", compression="zstd", data_page_version=version, data_page_size=512, write_batch_size=100)
    server = Server("--source", f"file://{tmp_path}/", env={"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"})
    try:
        url = f"file://{tmp_path}/t.parquet"
        assert server.scan(url, filter="id % 1000 > 996").to_pylist() == [row for row in rows.to_pylist() if row["id"] % 1000 > 996]
        assert server.scan(url).to_pylist() == rows.to_pylist()
    finally:
        server.stop()


def test_a_timeout_above_the_servers_names_the_one_that_applied(tmp_path):
    server = Server("--source", f"file://{tmp_path}/", "--sql-timeout", "200ms", env={"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"})
    try:
        response = post(server, {"statement": "SELECT count(*) FROM range(1000000000000) WHERE value % 7 = 8", "timeout": 60})
        assert "200ms" in json.load(response)["error"]
    finally:
        server.stop()
