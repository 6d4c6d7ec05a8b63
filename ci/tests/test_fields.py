"""Fields of structs are read, cached and pruned like columns. Expected values are computed in Python from the rows that were written."""

import io
import json
import random
import shutil

import counted
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from counted import parquet
from doors import until
from released_samples import RELEASED

ROWS, GROUP_ROWS, BLOB_BYTES = 2_400, 600, 1_000
ALL_BLOBS = ROWS * BLOB_BYTES // 2
POINT = pa.struct([("x", pa.int32()), ("tag", pa.string()), ("blob", pa.binary())])
INNER = pa.struct([pa.field("n", pa.int64(), nullable=False), ("kind", pa.string())])
SCHEMA = pa.schema([("id", pa.int64()), ("s", pa.struct([("blob", pa.binary()), ("inner", INNER), ("f", pa.float64())])), ("points", pa.list_(POINT))])


def row(at, rng):
    inner = None if at % 7 == 0 else {"n": at, "kind": None if at % 3 == 0 else f"kind {at % 5}"}
    s = {"blob": rng.randbytes(BLOB_BYTES), "inner": inner, "f": at / 4}
    point = {"x": at, "tag": f"t{at % 4}", "blob": rng.randbytes(BLOB_BYTES)}
    points = [None, [], [point, None], [point, dict.fromkeys(point)]][at % 4]
    return {"id": at, "s": None if at % 11 == 0 else dict.fromkeys(s) if at % 13 == 0 else s, "points": points}


WRITTEN = [row(at, random.Random(at)) for at in range(ROWS)]
FILE = parquet(pa.Table.from_pylist(WRITTEN, SCHEMA), row_group_size=GROUP_ROWS, compression="none", use_dictionary=["s.inner.kind"],
               write_statistics=["id", "s.inner.n", "s.f"])


def at_path(value, path):
    if value is None or not path:
        return value
    return [at_path(item, path) for item in value] if isinstance(value, list) else at_path(value[path[0]], path[1:])


def expected(columns, keep=lambda row: True):
    return [{name: at_path(row, name.split(".")) for name in columns} for row in WRITTEN if keep(row)]


@pytest.fixture(scope="module")
def lake():
    with counted.lake() as lake:
        yield lake


@pytest.fixture
def url(lake, request):
    return lake.put(f"{request.node.originalname}/{request.node.callspec.id if hasattr(request.node, 'callspec') else ''}t.parquet", FILE)


@pytest.mark.parametrize("path", ["s.f", "s.inner", "s.inner.n", "s.inner.kind", "points.x", "points.tag"])
def test_a_path_reads_only_its_leaves(lake, url, path):
    with lake.cost() as spent:
        assert lake.scan(url, columns=[path]).to_pylist() == expected([path])
    assert spent.bytes < ALL_BLOBS / 10
    encoded = lake.total("chunks_encoded")
    with lake.free():
        assert lake.scan(url, columns=[path]).to_pylist() == expected([path])
        until(lambda: lake.total("chunks_encoded") >= encoded + ROWS // GROUP_ROWS, "its chunks are encoded")
        assert lake.scan(url, columns=[path]).to_pylist() == expected([path])
        assert lake.scan(url, columns=[path], rows=[1_234, 11, 2]).to_pylist() == [expected([path])[at] for at in (1_234, 11, 2)]


def test_statistics_of_a_field_prune_and_a_null_struct_is_not_a_struct_of_nulls(lake, url):
    with lake.cost() as spent:
        found = lake.scan(url, columns=["id"], filter="s.inner.n BETWEEN 700 AND 720")
    assert found.to_pylist() == expected(["id"], lambda row: 700 <= (at_path(row, ["s", "inner", "n"]) or 0) <= 720)
    assert spent.requests == 3, "the footer, and two chunks of one row group"
    for text, path in [("s.inner.n IS NULL", ["s", "inner", "n"]), ("s.inner IS NULL", ["s", "inner"]), ("s IS NULL", ["s"])]:
        assert lake.scan(url, columns=["id"], filter=text).to_pylist() == expected(["id"], lambda row, path=path: at_path(row, path) is None)


def test_a_bloom_filter_of_a_field_prunes(lake):
    keys = [at * 7_919 % 10_007 for at in range(4_000)]
    columns = {"s": [{"key": key, "pad": random.Random(key).randbytes(200)} for key in keys]}
    url = lake.put("bloom.parquet", parquet(columns, row_group_size=1_000, bloom_filter_options={"s.key": {"ndv": 1_000, "fpp": 0.0001}}))
    assert lake.scan(url, columns=["s.key"], filter=f"s.key = {keys[2_500]}").to_pylist() == [{"s.key": keys[2_500]}]
    assert [group["resident_chunks"] for group in lake.server.act("info", {"url": url})[0]["row_groups"]] == [0, 0, 1, 0]


def test_no_leaf_is_read_or_kept_twice(lake, url):
    before = lake.total("resident_bytes")
    with lake.cost() as spent:
        assert lake.scan(url, columns=["s.blob"]).to_pylist() == expected(["s.blob"])
        assert lake.scan(url, columns=["s", "points.x", "points"]).to_pylist() == expected(["s", "points.x", "points"])
    assert spent.bytes < 1.05 * len(FILE) and lake.total("resident_bytes") - before < 1.05 * len(FILE)
    paths = ["s.blob", "s.inner", "s.inner.kind", "points.tag", "s"]
    encoded = lake.total("chunks_encoded")
    with lake.free():
        assert lake.scan(url, columns=paths).to_pylist() == expected(paths)
        until(lambda: lake.total("chunks_encoded") >= encoded + 2 * ROWS // GROUP_ROWS, "the columns are encoded")
        found = lake.scan(url, columns=paths, filter="s.inner.n > 2000")
        assert found.to_pylist() == expected(paths, lambda row: (at_path(row, ["s", "inner", "n"]) or 0) > 2_000)


def test_a_field_of_a_column_that_stays_parquet_is_encoded_apart():
    """As Arrow, these strings take many times the bytes of their dictionary codes."""
    kinds = random.Random(1).choices([None] + [{"kind": f"a kind with a long name {at}", "n": 1} for at in range(7)], k=20_000)
    with counted.lake() as lake:
        url = lake.put("t.parquet", parquet({"s": kinds}))
        assert lake.scan(url, columns=["s"]).num_rows == len(kinds)
        sql = f"SELECT count(*) AS n FROM '{url}' WHERE s.kind LIKE '%1'"
        right = [{"n": sum(1 for s in kinds if s and s["kind"].endswith("1"))}]

        def is_encoded():
            assert lake.sql(sql).to_pylist() == right
            return lake.total("chunks_encoded") == 1

        with lake.free():
            until(is_encoded, "the field is encoded")
            assert is_encoded() and lake.scan(url, columns=["s"])["s"].to_pylist() == kinds


def test_a_column_with_a_dot_wins_over_a_path(lake):
    url = lake.put("dots.parquet", parquet({"a": [{"b": 1, "c.d": 2}], "a.b": [3]}))
    assert lake.scan(url, columns=["a.b", '"a"."b"', "A.c.d"]).to_pylist() == [{"a.b": 3, '"a"."b"': 1, "A.c.d": 2}]
    assert lake.sql(f"""SELECT a.b AS x, "a.b" AS y FROM '{url}' WHERE a.b = 1""").to_pylist() == [{"x": 1, "y": 3}]
    with pytest.raises(pa.ArrowKeyError, match='no column "a.e"'):
        lake.scan(url, columns=["a.e"])


def test_fields_that_drift(lake):
    def of(kind, value):
        return pa.array([value, None], kind)

    old, new = pa.struct([("n", pa.int32()), ("gone", pa.string())]), pa.struct([("added", pa.bool_()), ("N", pa.int64())])
    lake.put("drift/1.parquet", parquet({"s": of(old, {"n": 1, "gone": "x"}), "l": of(pa.list_(old), [{"n": 2, "gone": "y"}, None])}))
    lake.put("drift/2.parquet", parquet({"l": of(pa.large_list(new), [{"added": True, "N": 2**40}]), "s": of(new, {"added": False, "N": 3})}))
    lake.put("drift/3.parquet", parquet({"other": [0]}))
    assert lake.scan("s3://lake/drift/", columns=["s.n", "s.added", "l.n", "l.added"]).to_pydict() == {
        "s.n": [1, None, 3, None, None],
        "s.added": [None, None, False, None, None],
        "l.n": [[2, None], None, [2**40], None, None],
        "l.added": [[None, None], None, [True], None, None],
    }
    assert lake.scan("s3://lake/drift/", columns=["s.gone"], filter="s.n < 2").to_pydict() == {"s.gone": ["x"]}


def test_a_field_that_a_list_lacks_reads_its_narrowest_leaf(lake):
    lake.put("added/1.parquet", parquet({"l": [[{"blob": random.Random(at).randbytes(50_000), "path": "p"}] for at in range(50)]}))
    lake.put("added/2.parquet", parquet({"l": [[{"blob": b"", "path": "q", "new": 1}]]}))
    with lake.cost() as spent:
        assert lake.scan("s3://lake/added/", columns=["l.new"]).column(0).to_pylist() == [[None]] * 50 + [[1]]
    assert spent.bytes < 100_000


def test_a_warm_rule_pins_fields(lake, url):
    with lake.cost() as spent:
        lake.server.act("warm_rules", {"follow": {"table": url, "columns": ["s.f"], "every": "1h", "pin": True}})
        until(lambda: lake.server.act("info", {"url": url})[0]["columns"][1]["resident_chunks"] == ROWS // GROUP_ROWS, "the rule loads")
    assert spent.bytes < ALL_BLOBS / 10
    with lake.free():
        assert lake.sql(f"SELECT count(s.f) AS n FROM '{url}'").to_pylist() == [{"n": sum(row["s.f"] is not None for row in expected(["s.f"]))}]


def test_a_trace_names_the_column_of_a_field(tmp_path):
    """Replays read columns by these names."""
    with counted.lake("--record", tmp_path / "trace.jsonl", objects={"t.parquet": FILE}) as lake:
        lake.scan("s3://lake/t.parquet", columns=["s.f", "s.inner.n"])
        lake.server.stop()
    lines = [json.loads(line) for line in (tmp_path / "trace.jsonl").read_text().splitlines()]
    assert [line["columns"] for line in lines if "columns" in line] == [["s"]] * (ROWS // GROUP_ROWS)


def test_nodes_read_each_field_once():
    paths = ["s.inner.kind", "points.x"]
    with counted.lake(nodes=2) as lake:
        url = lake.put("t.parquet", FILE)
        with lake.cost() as spent:
            assert lake.scan(url, columns=paths, filter="s.f >= 0").to_pylist() == expected(paths, lambda row: at_path(row, ["s", "f"]) is not None)
        assert spent.bytes < ALL_BLOBS / 5
        with lake.free():
            assert lake.nodes[1].scan(url, columns=paths, rows=[2_399, 2]).to_pylist() == [expected(paths)[at] for at in (2_399, 2)]
            total = lake.sql(f"SELECT s.inner.kind AS kind, sum(s.f) AS f FROM '{url}' WHERE s.inner.kind = 'kind 2' GROUP BY 1")
            of_kind = expected(["s.f"], lambda row: at_path(row, ["s", "inner", "kind"]) == "kind 2")
            assert total.to_pylist() == [{"kind": "kind 2", "f": sum(row["s.f"] for row in of_kind)}]
            # A share is read where it is redeemed, so a node that does not own it pulls the owner's chunks.
            info = lake.server.client.get_flight_info(pa.flight.FlightDescriptor.for_command(json.dumps({"url": url, "columns": paths})))
            for node in lake.nodes:
                assert [row for endpoint in info.endpoints for row in node.client.do_get(endpoint.ticket).read_all().to_pylist()] == expected(paths)


def test_a_recorded_disk_serves_fields_of_whole_columns_and_single_fields(tmp_path):
    sample = RELEASED / "fields-1"
    data = (sample / "nested.parquet").read_bytes()
    paths = ["whole.inner.n", "whole.text", "apart.inner.n", "points.x"]
    disk = shutil.copytree(sample / "disk", tmp_path / "disk")
    with counted.lake("--disk", disk, "--disk-capacity", "256MiB", objects={"nested.parquet": data}) as lake:
        until(lambda: lake.total("disk_records") == 4, "three chunks and the footer are restored")
        with lake.free():
            found = lake.scan("s3://lake/nested.parquet", columns=paths)
    assert found.to_pylist() == [{path: at_path(row, path.split(".")) for path in paths} for row in pq.read_table(io.BytesIO(data)).to_pylist()]
