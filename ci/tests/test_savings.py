"""What the cache says that it saved, against what the store serves for the same reads without it; and the sizes in traces."""

import concurrent.futures
import contextlib
import functools
import json
import random
import subprocess
import threading
from unittest import mock

import bucket
import conftest
import counted
import numpy as np
import pyarrow as pa
import pytest
from doors import until

ROWS = 400_000
REFRESHES = 3


@functools.cache
def objects():
    draw = random.Random(1)

    def noise(rows):
        return pa.Array.from_buffers(pa.int64(), rows, [None, pa.py_buffer(draw.randbytes(8 * rows))])

    plain = {"compression": "none", "use_dictionary": False}
    wide = {"id": range(ROWS), "kind": [row % 7 for row in range(ROWS)], "a": noise(ROWS), "b": noise(ROWS)}
    nested = {"s": pa.StructArray.from_arrays([noise(ROWS), noise(ROWS)], ["x", "y"])}
    return {
        "wide.parquet": counted.parquet(wide, row_group_size=50_000, **plain),
        "tiny.parquet": counted.parquet({"id": range(40_000), "a": noise(40_000), "b": noise(40_000)}, row_group_size=200, **plain),
        "paged.parquet": counted.parquet({"a": noise(ROWS), "b": noise(ROWS)}, data_page_size=64 << 10, write_page_index=True, **plain),
        "nested.parquet": counted.parquet(nested, row_group_size=100_000, **plain),
    }


def url(name):
    return f"s3://lake/{name}.parquet"


def sql(text):
    return lambda lake: lake.sql(text.format(**{name: f"'{url(name)}'" for name in ("wide", "tiny", "paged", "nested")}))


def scan(name, **options):
    return lambda lake: lake.scan(url(name), **options)


PANELS = {
    "aggregate": sql("SELECT kind, max(a) FROM {wide} WHERE id % 3 = 0 GROUP BY kind"),
    "states": sql("SELECT kind, max(a), random() FROM {wide} GROUP BY kind"),
    "top": sql("SELECT id FROM {wide} ORDER BY a % 1000003, id LIMIT 3"),
    "subquery": sql("SELECT count(*) FROM {wide} WHERE a % 7 < (SELECT max(b % 5) FROM {wide})"),
    "filter's column returned": scan("wide", columns=["id", "b"], filter="id % 1000 = 1"),
    "one row group matches": scan("wide", columns=["b"], filter="id % 400000 = 77"),
    "limit": scan("paged", limit=10),
    "rows": scan("paged", columns=["b"], rows=[5, 300_000]),
    "tiny": scan("tiny", columns=["a"]),
    "tiny filtered": scan("tiny", columns=["a"], filter="id % 3000 = 1500"),
    "tiny aggregate": sql("SELECT max(a), random() FROM {tiny}"),
    "field": sql("SELECT max(s.x) FROM {nested}"),
}


class Counting(bucket.Handler):
    def respond(self, status, headers=None, body=b""):
        if status == 206:
            self.server.is_open.wait()
            self.server.served.append(len(body))
        super().respond(status, headers, body)


@contextlib.contextmanager
def counting_lake(reuse, *flags, nodes=1):
    with mock.patch.object(bucket, "Handler", Counting), counted.lake(*flags, reuse=reuse, nodes=nodes, objects=objects()) as lake:
        lake.store.served, lake.store.is_open = [], threading.Event()
        lake.store.is_open.set()
        yield lake


def forget(lake):
    """Leaves only footers and the page index, which no read needs again."""
    lake.server.act("evict", {"url": "s3://lake/"})
    for key in objects():
        for node in lake.nodes:
            node.act("info", {"url": f"s3://lake/{key}"})


def measure(lake, work):
    """The requests and bytes that the store served for some work, and those that the nodes say they saved."""

    def saved():
        return (lake.total("net_saved_requests"), lake.total("saved_bytes"))

    lake.store.served.clear()
    before = saved()
    work()
    return (len(lake.store.served), sum(lake.store.served)), tuple(now - then for now, then in zip(saved(), before, strict=True))


@pytest.fixture(scope="module", params=[("on", 1), ("off", 1), *(pytest.param((reuse, 3), marks=pytest.mark.slow) for reuse in ("on", "off"))], ids=str)
def lake(request):
    reuse, nodes = request.param
    with counting_lake(reuse, nodes=nodes) as lake:
        yield lake


@pytest.mark.parametrize("panel", PANELS)
def test_refreshes_save_what_the_first_read_cost(lake, panel):
    forget(lake)
    (requests, size), saved = measure(lake, lambda: PANELS[panel](lake))
    # The first read of pages takes the page index too.
    index_requests = int(panel in ("limit", "rows"))
    is_relayed = panel in ("tiny", "tiny filtered") and len(lake.nodes) > 1
    assert saved[1] == 0 and (is_relayed or -index_requests <= saved[0] <= 0)
    served, (saved_requests, saved_bytes) = measure(lake, lambda: [PANELS[panel](lake) for _ in range(REFRESHES)])
    assert served == (0, 0)
    # Relayed row groups count a request each. Depending on the slots, the first read takes fewer.
    assert REFRESHES * (requests - index_requests) <= saved_requests <= REFRESHES * (200 if is_relayed else requests)
    # A node that relays a scan reads other nodes' tiny row groups along with its own. Those bytes do not count as saved.
    least = 0.4 if is_relayed else 0.95
    assert least * REFRESHES * size <= saved_bytes <= REFRESHES * size


@pytest.mark.parametrize(("panel", "table"), [("limit", "paged"), ("rows", "paged"), ("field", "nested")])
def test_a_part_of_a_cached_chunk_saves_only_that_part(lake, panel, table):
    forget(lake)
    (requests, size), _ = measure(lake, lambda: PANELS[panel](lake))
    forget(lake)
    lake.scan(url(table))
    served, (saved_requests, saved_bytes) = measure(lake, lambda: PANELS[panel](lake))
    assert served == (0, 0) and 0 < saved_requests <= requests and saved_bytes == pytest.approx(size, rel=0.25)


def test_requests_that_share_a_load_save_it():
    with counting_lake("off") as lake, concurrent.futures.ThreadPoolExecutor(3) as pool:
        forget(lake)

        def together():
            lake.store.is_open.clear()
            scans = [pool.submit(lake.scan, url("paged"), columns=["a"]) for _ in range(3)]
            until(lambda: lake.total("chunks_joined") == 2, "two scans wait for the first one's load")
            lake.store.is_open.set()
            concurrent.futures.wait(scans)

        (requests, size), saved = measure(lake, together)
        assert saved == (2 * requests, 2 * size) and requests == 1


def test_usage_has_the_savings_of_each_table():
    with counting_lake("on") as lake:
        join = sql("SELECT max(w.a), max(t.b) FROM {wide} w FULL JOIN {tiny} t ON w.id = t.id")
        for _ in range(4):
            join(lake)
        assert lake.total("answers_reused") == 3

        def rows():
            return lake.sql("SELECT * FROM system.cache WHERE saved_bytes > 0 ORDER BY url").to_pylist()

        until(lambda: sum(row["saved_bytes"] for row in rows()) == lake.total("saved_bytes"), "all statements have ended")
        tiny, wide = rows()
        assert wide["saved_bytes"] == pytest.approx(3 * 2 * 8 * ROWS, rel=0.01) and tiny["saved_requests"] == 4 - tiny["store_requests"]
        for row in (tiny, wide):
            assert row["hit_rate"] == pytest.approx(row["saved_bytes"] / (row["saved_bytes"] + row["store_bytes"]))


def test_the_command_line_shows_the_hit_rate_of_reused_answers():
    with counting_lake("on") as lake:
        for _ in range(4):
            PANELS["aggregate"](lake)

        def stats(*flags):
            return subprocess.check_output([conftest.BIN / "flightcache", "--server", lake.server.uri, "stats", *flags], text=True)

        saved, read = json.loads(stats("--json"))["saved_bytes"], sum(lake.store.served)
        assert saved == pytest.approx(3 * read, rel=0.05)
        for shown in (stats(), stats("--cluster")):
            assert f"{100 * saved / (saved + read):.1f} %" in next(line for line in shown.splitlines() if "hit rate" in line)


@pytest.mark.parametrize("reuse", ["on", "off"])
@pytest.mark.parametrize("volatile", ["", ", random()"], ids=["answers", "states"])
def test_a_trace_has_the_sizes_and_uses_of_resident_chunks(tmp_path, reuse, volatile):
    cities = pa.array([f"a city with a long name {number}" for number in range(20)])
    columns = {"city": cities.take(np.arange(ROWS) % 20), "n": np.arange(ROWS) % 100}
    table = counted.parquet(columns, row_group_size=100_000, compression="none")
    with counting_lake(reuse, "--record", tmp_path / "trace.jsonl") as lake:
        lake.put("t.parquet", table)

        def refresh():
            return lake.sql(f"SELECT city, sum(n){volatile} FROM '{url('t')}' GROUP BY city")

        refresh()
        # A second use has chunks encoded in the background, which changes their sizes.
        lake.scan(url("t"))
        until(lambda: lake.total("chunks_encoded") == 8, "all chunks are encoded")
        for _ in range(3):
            refresh()
        resident = sum(lake.total(f"resident_{form}_bytes") for form in ("parquet", "encoded", "arrow"))
        lake.server.stop()
    lines = [json.loads(line) for line in (tmp_path / "trace.jsonl").read_text().splitlines()]
    uses = [((line["row_group"], column), size, hit) for line in lines for column, size, hit in zip(line["columns"], line["bytes"], line["hit"], strict=True)]
    assert (len(uses), sum(hit for *_, hit in uses)) == (5 * 8, 4 * 8)
    assert sum({chunk: size for chunk, size, _ in uses}.values()) == resident
