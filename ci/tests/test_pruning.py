"""Subqueries, functions of times, offsets and floats prune. The rows are DuckDB's, and the store counts requests and bytes."""

import contextlib
import datetime
import io
import math

import adbc_driver_flightsql.dbapi as adbc
import bucket
import conftest
import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from beside_duckdb import Pair, pair
from doors import ERRORS, cluster, rows_of
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg
from formats.store import data_files_opened, recording_bucket

GROUP_ROWS = 12_000
GROUPS = 20
# The plain bytes of one column in one row group, and what a first request for a footer may read.
CHUNK_BYTES = 8 * GROUP_ROWS
FOOTER_BYTES = 140_000


def events(first, rows):
    """A row group has one day, from 2026-01-01."""
    ids = np.arange(first, first + rows)
    times = np.datetime64("2026-01-01", "us") + ids * np.timedelta64(86_400_000_000 // GROUP_ROWS, "us")
    return pa.table({"id": ids, "ts": times, "at": pa.array(times).cast(pa.timestamp("us", "UTC")), "a": ids / 1000})


def parquet(table, **options):
    out = io.BytesIO()
    pq.write_table(table, out, **{"row_group_size": GROUP_ROWS, "use_dictionary": False, "compression": "none", **options})
    return out.getvalue()


class Counting(bucket.Handler):
    def respond(self, status, headers=None, body=b""):
        self.server.sent.append(len(body) * (self.command == "GET"))
        super().respond(status, headers, body)


class Lake(Pair):
    """Tables in a bucket, and the same rows in DuckDB's memory."""

    def __init__(self, servers, store):
        super().__init__(servers, duckdb.connect())
        self.store = store
        self.connection.close()
        self.connection = adbc.connect(servers[0].uri, autocommit=True, db_kwargs={"adbc.flight.sql.rpc.with_cookie_middleware": "true"})
        self.duck.execute("SET TimeZone = 'UTC'")

    def add(self, name, files, rows):
        url = bucket.put(self.store, name, files)
        self.table(f"CREATE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION '{url}/'")
        self.duck.from_arrow(rows).create(name)

    @contextlib.contextmanager
    def zone(self, name):
        self.table(f"SET TimeZone = '{name}'")
        self.duck.execute(f"SET TimeZone = '{name}'")
        try:
            yield
        finally:
            self.table("SET TimeZone = 'UTC'")
            self.duck.execute("SET TimeZone = 'UTC'")

    def expect(self, request, chunks, files=1):
        """A cold request reads the footers of so many files and at most so many chunks. Repeated, it asks the store nothing."""
        self.servers[0].act("evict", {"url": "s3://lake/"})
        self.store.sent.clear()
        request()
        # Two requests may find out what the table's URL is.
        assert len(self.store.sent) <= 2 + files + chunks, self.store.sent
        assert sum(self.store.sent) <= files * FOOTER_BYTES + chunks * CHUNK_BYTES * 1.02, self.store.sent
        self.store.sent.clear()
        request()
        assert self.store.sent == []

    def expect_sql(self, sql, chunks, files=1, ordered=False):
        self.expect(lambda: self.check(sql, ordered=ordered), chunks, files)

    def expect_filter(self, table, where, chunks):
        """In SQL and in a scan."""
        sql = f"SELECT id FROM {table} WHERE {where}"
        self.expect_sql(f"SELECT count(*), sum(id) FROM ({sql})", chunks)
        ids = self.duck.sql(sql).to_arrow_table()["id"].sort()

        def scan():
            assert self.servers[0].scan(table, columns=["id"], filter=where)["id"].sort().equals(ids)

        self.expect(scan, chunks)


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    with bucket.bucket() as store:
        store.RequestHandlerClass, store.sent = Counting, []
        with cluster(conftest, 1, "--source", "s3://lake/", "--reuse", "off", env=store.env) as servers:
            lake = Lake(servers, store)
            rows = events(0, GROUPS * GROUP_ROWS)
            lake.add("plain", {"0.parquet": parquet(rows)}, rows)
            days = [(datetime.date(2026, 1, 1 + at // 2), events(at * 2 * GROUP_ROWS, 2 * GROUP_ROWS)) for at in range(6)]
            with_days = pa.concat_tables(part.append_column("day", pa.repeat(day, len(part))) for day, part in days)
            lake.add("days", {f"day={day}/{at}.parquet": parquet(part) for at, (day, part) in enumerate(days)}, with_days)
            # The fourth row group has a NaN, and the sixth one with a sign bit.
            floats = rows["a"].to_numpy().copy()
            floats[[3 * GROUP_ROWS + 5, 5 * GROUP_ROWS + 5]] = math.nan, -math.nan
            floats = pa.table({"id": rows["id"], "a": floats})
            uncounted = parquet(floats, store_schema=False)
            lake.add("uncounted", {"0.parquet": uncounted}, floats)
            # The footer ends with the two column orders. The second becomes `IEEE_754_TOTAL_ORDER`.
            assert uncounted[-16:-8] == bytes.fromhex("2c 1c0000 1c0000 00")
            lake.add("total_order", {"0.parquet": uncounted[:-12] + b"\x2c" + uncounted[-11:]}, floats)
            path = tmp_path_factory.mktemp("floats") / "0.parquet"
            lake.duck.execute(f"COPY uncounted TO '{path}' (ROW_GROUP_SIZE 12288, COMPRESSION uncompressed)")
            lake.add("counted", {"0.parquet": path.read_bytes()}, floats)
            with lake.connection:
                yield lake


# Subqueries


@pytest.mark.parametrize(
    ("sql", "chunks", "files"),
    [
        ("SELECT sum(a) FROM days WHERE day = (SELECT max(day) FROM days)", 4, 6),
        ("SELECT sum(a) FROM plain WHERE ts > (SELECT max(ts) - INTERVAL 1 HOUR FROM plain)", 2, 1),
        ("SELECT sum(a) FROM plain WHERE ts > (SELECT max(ts) FROM plain) - INTERVAL 1 HOUR", 2, 1),
        ("SELECT sum(a) FROM plain WHERE id BETWEEN (SELECT min(id) FROM plain) AND (SELECT min(id) FROM plain) + 9", 2, 1),
        ("SELECT sum(a) FROM plain WHERE date_trunc('day', ts) = (SELECT date_trunc('day', max(ts)) FROM plain)", 2, 1),
        ("SELECT sum(a) FROM plain WHERE id = (SELECT max(id) FROM plain WHERE ts < (SELECT min(ts) + INTERVAL 1 HOUR FROM plain))", 3, 1),
        ("SELECT sum(p.a + q.a) FROM plain p JOIN plain q USING (id) WHERE p.id > (SELECT max(id) - 9 FROM plain)", 2, 1),
        ("SELECT sum(a), (SELECT max(id) FROM plain) FROM plain WHERE id >= (SELECT max(id) FROM plain)", 2, 1),
        ("SELECT sum(a) FROM plain WHERE id = (SELECT id FROM plain WHERE id < 0)", 0, 1),
    ],
)
def test_a_subquery_prunes_like_a_constant(lake, sql, chunks, files):
    lake.expect_sql(sql, chunks, files)


def test_explain_and_prepare_run_no_subquery(lake):
    sql = "SELECT sum(a) FROM plain WHERE id = (SELECT sum(id) / 0 FROM plain)"
    lake.expect(lambda: lake.table(f"EXPLAIN {sql}"), 0)
    with lake.connection.cursor() as cursor:
        lake.expect(lambda: cursor.adbc_execute_schema(sql), 0)
    with pytest.raises(ERRORS, match="by zero"):
        lake.table(sql)


SMALL = {
    "t": {
        "id": range(12),
        "k": [None, *range(11)],
        "f": [math.nan, -0.0, *range(10)],
        "s": list("abcdefghijkl"),
        "ms": pa.array(range(12), pa.timestamp("ms")),
        "us": pa.array([500 * at for at in range(12)], pa.timestamp("us")),
    }
}
WITH_SUBQUERIES = [
    "SELECT id FROM t WHERE k > (SELECT avg(k) FROM t)",
    "SELECT id FROM t WHERE k IS NOT DISTINCT FROM (SELECT k FROM t WHERE id = 0)",
    "SELECT id FROM t WHERE f = (SELECT max(f) FROM t) OR f = (SELECT min(f) FROM t)",
    "SELECT id FROM t WHERE ms >= (SELECT max(us) FROM t)",
    "SELECT id FROM t WHERE ms >= (SELECT max(us) FROM t) - INTERVAL 1 MILLISECOND",
    "SELECT id FROM t WHERE id > (SELECT count(*) FROM range(3)) OR k = (SELECT count(*) FROM t WHERE id < 2)",
    "SELECT id FROM t WHERE false AND id = (SELECT id FROM t)",
    "SELECT id FROM (SELECT id, (SELECT max(s::INT) FROM t) AS unused FROM t) WHERE id < (SELECT count(*) / 2 FROM t)",
    "SELECT id FROM t WHERE CASE WHEN id > 99 THEN (SELECT max(s) FROM t)::INT ELSE 3 END = k",
    "SELECT k + (SELECT min(k) FROM t), count(*) FILTER (WHERE k > (SELECT min(k) FROM t)) FROM t WHERE id > (SELECT min(k) FROM t) GROUP BY 1",
    "SELECT id, sum(k) OVER (ORDER BY id * (SELECT max(k) FROM t)) FROM t WHERE id < (SELECT max(k) FROM t)",
    "SELECT a.id, b.id FROM t a LEFT JOIN t b ON a.id = b.k AND b.s = (SELECT max(s) FROM t)",
    "SELECT k % 3, sum(id) FROM t WHERE id > (SELECT min(id) FROM t) GROUP BY 1 HAVING sum(id) > (SELECT sum(id) / 4 FROM t)",
    "WITH m AS MATERIALIZED (SELECT id FROM t ORDER BY random() LIMIT 1) SELECT t.id - m.id FROM t, m WHERE t.id = (SELECT id FROM m)",
    "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < (SELECT max(k) FROM t WHERE id < (SELECT avg(k) FROM t))) SELECT n FROM r",
]


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_subqueries_keep_their_rows_and_errors(tmp_path, nodes):
    with pair(tmp_path, SMALL, nodes) as both:
        for sql in WITH_SUBQUERIES:
            both.check(sql)
        with pytest.raises(ERRORS, match="more than one row"):
            both.table("SELECT id FROM t WHERE id = (SELECT k FROM t)")


# Functions of times


@pytest.mark.parametrize(
    ("where", "groups"),
    [
        ("date_trunc('day', ts) >= '2026-01-20'", 1),
        ("date_trunc('week', ts) < '2026-01-05'", 4),
        ("date_trunc('day', \"at\") IN ('2026-01-03', '2026-01-07', '2026-01-11', '2027-01-01')", 3),
        ("time_bucket(INTERVAL 1 DAY, ts) BETWEEN '2026-01-05' AND '2026-01-06'", 2),
        ("year(ts) IN (2021, 2022, 2023, 2025)", 0),
        ("extract(isoyear FROM ts) <> 2026", 0),
        ("epoch(ts) < 1767229200", 1),
        ("epoch_ms(ts) < 1767229200000", 1),
        ("floor(epoch(ts) / 86400) = 20460", 1),
        ("ts + INTERVAL 1 MONTH >= '2026-02-20'", 1),
        ("(ts - INTERVAL 6 HOUR)::DATE = '2026-01-09'", 2),
        ("TIMESTAMP '2026-01-21' - ts < INTERVAL 12 HOUR", 1),
        ("date_diff('day', ts, TIMESTAMP '2026-01-21') <= 2", 2),
        ("strftime(ts, '%Y-%m-%d') IN ('2026-01-02', '2026-01-09')", 2),
        ("strftime(ts, '%Y-%m') = '2026-02' OR id < 5", 1),
        ("year(ts) = 2026 AND month(ts) = 1 AND day(ts) IN (3, 9)", 2),
        ("year(ts) * 10000 + month(ts) * 100 + day(ts) > 20260118", 2),
        ("yearweek(ts) = 202601", 4),
        ("date_diff('month', ts, TIMESTAMP '2026-03-01') < 2", 0),
    ],
)
def test_functions_of_times_prune(lake, where, groups):
    lake.expect_filter("plain", where, 2 * groups)


def test_functions_prune_partitions_and_in_the_zone_of_the_session(lake):
    lake.expect_sql("SELECT sum(a) FROM days WHERE strftime(day, '%Y%m%d') = '20260102'", 4, 6)
    with lake.zone("America/New_York"):
        for where in ["date_trunc('day', \"at\") = '2026-01-09'", "strftime(\"at\", '%Y-%m-%d') = '2026-01-09'", "\"at\" + INTERVAL 1 DAY > '2026-01-20'"]:
            lake.expect_sql(f"SELECT count(*), sum(id) FROM plain WHERE {where}", 4)
        # The first row group begins on December 31 there, so its days start over.
        lake.expect_sql('SELECT count(*), sum(id) FROM plain WHERE day("at") = 9', 5)


CHANGES = [("America/St_Johns", "2006-10-29 02:31"), ("Europe/Berlin", "2024-03-31 01:00"), ("Europe/Berlin", "2024-10-27 01:00")]


@pytest.mark.parametrize(("zone", "change"), CHANGES)
@pytest.mark.quick("*St_Johns*")
@pytest.mark.seconds(2)
def test_changes_of_the_clocks_lose_no_row(lake, zone, change):
    change = datetime.datetime.fromisoformat(change)
    times = [change + datetime.timedelta(days=days, minutes=minutes) for days in (-1, 0, 1) for minutes in range(-135, 150, 15)]
    times = sorted([*times, change - datetime.timedelta(seconds=30)])
    rows = pa.table({"id": range(len(times)), "z": pa.array(times, pa.timestamp("us", "UTC")), "n": pa.array(times, pa.timestamp("us"))})
    name = f"t{change:%Y%m}"
    lake.add(name, {"0.parquet": parquet(rows, row_group_size=2)}, rows)
    day = f"{change:%Y-%m-%d}"
    comparisons = [
        ("z::DATE", day),
        ("date_trunc('day', z)", day),
        ("day(z)", change.day),
        ("hour(z) * 100 + minute(z)", 215),
        ("z::TIMESTAMP", f"{day} 02:30:00"),
        ("strftime(z, '%Y-%m-%d %H:%M')", f"{day} 00:00"),
        ("strftime(z, '%Y-%m-%d %H:%M')", f"{day} 02:15"),
        ("z + INTERVAL 1 DAY", f"{change:%Y-%m-%d %H:%M:%S}+00"),
        ("z - INTERVAL 1 DAY", f"{change:%Y-%m-%d %H:%M:%S}+00"),
        ("n::TIMESTAMPTZ", f"{change:%Y-%m-%d %H:%M:%S}+00"),
    ]
    with lake.zone(zone):
        for function, constant in comparisons:
            lake.check(" UNION ALL ".join(f"SELECT '{op}', id FROM {name} WHERE {function} {op} {constant!r}" for op in ("=", "<", ">")))


# Offsets


@pytest.mark.parametrize(
    ("sql", "chunks", "files"),
    [
        ("SELECT * FROM plain LIMIT 10 OFFSET 216000", 4, 1),
        ("SELECT id FROM plain LIMIT 10 OFFSET 215995", 2, 1),
        ("SELECT id + 1 FROM plain OFFSET 239990", 1, 1),
        ("SELECT id FROM plain LIMIT 10 OFFSET 240000", 0, 1),
        ("SELECT id FROM (SELECT * FROM plain LIMIT 10 OFFSET 216000) ORDER BY id DESC LIMIT 3", 1, 1),
        ("SELECT count(*), min(id), max(id) FROM (SELECT * FROM (SELECT * FROM plain LIMIT 20 OFFSET 120000) OFFSET 15)", 1, 1),
        ("SELECT id, day FROM days LIMIT 10 OFFSET 0", 1, 6),
        ("SELECT id, day FROM days LIMIT 10 OFFSET 71995", 2, 6),
        ("SELECT id FROM days WHERE day <> '2026-01-02' LIMIT 10 OFFSET 50000", 1, 6),
    ],
)
def test_an_offset_skips_row_groups(lake, sql, chunks, files):
    lake.expect_sql(sql, chunks, files, ordered=True)


def test_an_offset_counts_only_rows_that_pass(lake):
    lake.check("SELECT id FROM plain WHERE id % 7 = 0 LIMIT 10 OFFSET 30000", ordered=True)
    lake.check("SELECT id FROM plain ORDER BY id DESC LIMIT 10 OFFSET 30000", ordered=True)


# Floats


@pytest.mark.parametrize(
    ("table", "where", "groups"),
    [
        ("uncounted", "a < 5", 1),
        ("uncounted", "a <= 5 OR id = 239999", 2),
        ("uncounted", "a > 235 AND NOT isnan(a)", 1),
        ("uncounted", "a > 235", GROUPS),
        ("uncounted", "a = 'NaN'::DOUBLE", GROUPS),
        ("total_order", "a < 5", 1),
        # DuckDB writes no bounds for the two row groups with a NaN.
        ("counted", "a > 235", 3),
        ("counted", "a = 'NaN'::DOUBLE", 2),
    ],
)
def test_floats_prune_by_one_bound(lake, table, where, groups):
    lake.expect_filter(table, where, 2 * groups)


# Iceberg and Delta


@pytest.fixture(scope="module")
def formats():
    with recording_bucket() as store, serving(1, "--source", "s3://lake/", env=store.env) as clients:
        yield store, clients


@pytest.mark.parametrize("kind", [Iceberg, Delta])
def test_metadata_prunes_by_functions_and_subqueries(formats, kind):
    store, clients = formats
    writer = kind(store, f"s3://lake/{kind.__name__}/months", {"id": "long", "day": "date"}, ["day"])
    writer.commit(*[writer.data_file({"id": [month], "day": [datetime.date(2031, month, 9)]}) for month in range(1, 7)])
    store.objects["mark.parquet"] = parquet(pa.table({"id": [1, 3]}))
    for where, files in [
        ("date_trunc('month', day) = '2031-04-01'", 1),
        ("strftime(day, '%Y-%m') = '2031-04'", 1),
        ("month(day) = 4", 1),
        ("id = (SELECT sum(id) FROM 's3://lake/mark.parquet')", 2),
    ]:
        clients.evict("s3://lake/")
        store.opened.clear()
        sql = f"SELECT id FROM {writer.table.sql} WHERE {where}"
        assert clients.sql(sql) == [(4,)]
        assert len(data_files_opened(store)) == files, where
        # The answer is cached, so no row group is read for the subquery.
        assert clients.sql(sql) == [(4,)]
        before = clients.server.act("stats")[0]
        assert clients.sql(sql) == [(4,)]
        after = clients.server.act("stats")[0]
        assert (after["chunks_hit"], after["states_reused"]) == (before["chunks_hit"], before["states_reused"])
    store.objects["mark.parquet"] = parquet(pa.table({"id": [2, 3]}))
    clients.evict("s3://lake/mark.parquet")
    assert clients.sql(sql) == [(5,)]


def test_an_offset_does_not_count_deleted_rows(formats):
    store, clients = formats
    writer = Iceberg(store, "s3://lake/deleted", {"id": "long"})
    files = [writer.append({"id": range(first, first + 5)}) for first in (0, 5, 10)]
    writer.commit(writer.position_deletes(files[0], [0, 3]), writer.position_deletes(files[1], range(5)), writer.position_deletes(files[2], [1]))
    rows = rows_of(clients.scan(writer.table))
    assert sorted(rows) == [(1,), (2,), (4,), (10,), (12,), (13,), (14,)]
    for offset in range(8):
        assert clients.sql(f"SELECT id FROM {writer.table.sql} LIMIT 2 OFFSET {offset}") == rows[offset : offset + 2]
