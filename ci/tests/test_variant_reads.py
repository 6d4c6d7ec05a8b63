"""A shredded path of a variant reads only its leaves, and prunes by them. DuckDB writes the file, and has the expected rows."""

import counted
import duckdb
import pytest

GROUPS = 4
# In the last row group, one `n` is text, and so is not shredded.
ROWS = f"""SELECT i AS id, CASE
    WHEN i % 50 = 7 THEN NULL
    WHEN i = {GROUPS * 2_048 - 1} THEN {{'n': '5', 'user': {{'name': 'last'}}}}::VARIANT
    ELSE {{'n': i, 'user': {{'name': 'user ' || i // 100, 'age': i % 90}},
          'pad': list_aggregate([sha256(i || '.' || part) FOR part IN range(8)], 'string_agg')}}::VARIANT
    END AS v FROM range({GROUPS * 2_048}) AS rows(i)"""
SHREDDING = "STRUCT(n BIGINT, \"user\" STRUCT(name VARCHAR, age BIGINT), pad VARCHAR)"


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    path = tmp_path_factory.mktemp("variant") / "t.parquet"
    duckdb.connect().execute(f"COPY ({ROWS}) TO '{path}' (ROW_GROUP_SIZE 2048, SHREDDING {{'v': '{SHREDDING}'}})")
    return path


@pytest.fixture(scope="module")
def lake():
    with counted.lake() as lake:
        yield lake


@pytest.mark.parametrize(("sql", "groups"), [
    ("SELECT sum(v.n::BIGINT) FROM {}", GROUPS),
    ("SELECT v.user.name::VARCHAR, max(v.user.age::INT) FROM {} GROUP BY 1", GROUPS),
    ("SELECT v.user::JSON FROM {} WHERE id BETWEEN 5 AND 9", 1),
    ("SELECT id FROM {} WHERE v.n::BIGINT BETWEEN 3 AND 8", 2),
    ("SELECT id FROM {} WHERE v.n::INT = 2500", 2),
    ("SELECT id FROM {} WHERE v.user.name = 'user 25'", 3),
    ("SELECT count(*) FROM {} WHERE v.n IS NULL", GROUPS),
])
def test_a_path_reads_its_leaves_in_the_row_groups_that_may_match(lake, path, sql, groups):
    data = path.read_bytes()
    url = lake.put(f"{len(lake.store.objects)}/t.parquet", data)
    wanted = sorted(duckdb.connect().execute(sql.format(f"'{path}'")).fetchall(), key=repr)

    def rows():
        return sorted((tuple(row.values()) for row in lake.sql(sql.format(f"'{url}'")).to_pylist()), key=repr)

    with lake.cost() as spent:
        assert rows() == wanted
    assert spent.bytes < len(data) / 8, spent
    assert sum(group["resident_chunks"] > 0 for group in lake.server.act("info", {"url": url})[0]["row_groups"]) <= groups
    with lake.free():
        assert rows() == wanted


def test_a_cast_sees_only_the_rows_that_its_conditions_leave(lake, path):
    """DuckDB casts all rows of a scan, and fails. Row 7 is NULL."""
    url = lake.put("guarded/t.parquet", path.read_bytes())
    assert lake.sql(f"SELECT sum(CASE WHEN id < 10 THEN v.n::TINYINT END) AS n FROM '{url}'").to_pylist() == [{"n": 45 - 7}]
    for text in ["id % 10000 < 10 AND v.n::TINYINT > 3", "CASE WHEN id < 10 THEN v.n::TINYINT > 3 END"]:
        for found in [lake.sql(f"SELECT id FROM '{url}' WHERE {text}"), lake.scan(url, columns=["id"], filter=text)]:
            assert sorted(found["id"].to_pylist()) == [4, 5, 6, 8, 9]


def test_a_scan_names_a_path_and_its_type_also_after_the_whole_column(lake, path):
    url = lake.put("scan/t.parquet", path.read_bytes())
    wanted = [age for (age,) in duckdb.connect().execute(f"SELECT v.user.age::INT FROM '{path}'").fetchall()]
    for _ in range(2):
        lake.scan(url, columns=["v"])
    with lake.free():
        assert lake.scan(url, columns=["v.user.age::INTEGER"]).column(0).to_pylist() == wanted
        assert lake.scan(url, columns=["v.nothing::INTEGER"]).column(0).null_count == len(wanted)
