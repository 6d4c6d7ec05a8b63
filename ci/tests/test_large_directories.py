"""Tables that are listed folder by folder: what a statement costs, and that its rows and types are those of a flat listing."""

import contextlib
import types

import conftest
import psycopg
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from counted import parquet
from doors import ERRORS, Doors, cluster, rows_of

from lab.large_tables import Delta, Folder, Hive, Iceberg, date_of
from lab.mock_store import mock_store

DAY = f"day = '{date_of(500)}'"


@contextlib.contextmanager
def lake(*flags):
    with mock_store() as store, cluster(conftest, 1, "--source", "s3://lake/", "--reuse", "off", *flags, env=store.env) as (server,):
        execute = Doors(server, None).execute
        yield types.SimpleNamespace(store=store, server=server, table=execute, rows=lambda text: rows_of(execute(text)))


@pytest.fixture(scope="module")
def shared():
    """Each statement asks the store, so the tests see what a period costs, and each change at once."""
    with lake("--freshness", "always", "--scratch-capacity", "16MiB") as shared:
        yield shared


def listed(store):
    """The prefixes that were listed since the last call."""
    prefixes = sorted(request.key for request in store.requests if request.verb == "LIST")
    store.take_counts()
    return prefixes


def sum_of_t(first_file, files):
    return sum(range(10 * first_file, 10 * (first_file + files)))


def test_one_day_of_a_million_files_costs_its_own(shared):
    table = Hive(shared.store, "million", files=1_000)
    text = f"SELECT sum(t) FROM '{table.url}' WHERE {DAY} AND t < 5000010"
    shared.store.take_counts()
    assert shared.rows(text) == [(sum_of_t(500_000, 1),)]
    assert shared.store.take_counts()["requests"] <= 1_000 + 30
    assert shared.rows(text) == [(sum_of_t(500_000, 1),)]
    assert listed(shared.store) == ["million/", *(f"million/day={date_of(day)}/" for day in (0, 500, 999))]


def test_a_table_above_the_limit_has_a_schema_and_answers_what_is_within_it(shared):
    table = Hive(shared.store, "above", files=101)
    url = table.url
    shared.store.put(f"above/day={date_of(500)}/z.parquet", parquet({"t": [-1], "v": [0], "extra": ["x"]}))
    assert [row[:2] for row in shared.rows(f"DESCRIBE '{url}'")] == [("t", "Int64"), ("v", "Int64"), ("day", "Date32")]
    shared.rows(f"CREATE EXTERNAL TABLE above STORED AS PARQUET LOCATION '{url}'")
    assert shared.rows("SELECT column_name FROM information_schema.columns WHERE table_name = 'above'") == [("t",), ("v",), ("day",)]
    for found in (shared.table(f"SELECT * FROM '{url}' WHERE {DAY}"), shared.server.scan(url, filter=DAY)):
        assert (found.num_rows, found.column_names, found["extra"].drop_null().to_pylist()) == (1_011, ["t", "v", "extra", "day"], ["x"])
    shared.rows(f"COPY (SELECT * FROM '{url}' WHERE {DAY}) TO 'scratch://copied'")
    assert shared.rows("SELECT max(extra), count(*) FROM 'scratch://copied'") == [("x", 1_011)]
    assert shared.rows(f"SELECT v % 1 AS w, count(*) FROM '{url}' WHERE {DAY} GROUP BY w") == [(0, 1_011)]
    assert len(shared.rows(f"SELECT * FROM '{url}' LIMIT 3")) == 3
    shared.rows(f"CREATE VIEW above_day AS SELECT t FROM '{url}' WHERE {DAY}")
    assert shared.rows("SELECT count(*) FROM above_day") == [(1_011,)]
    assert shared.store.take_counts()["GET"] < 200


def test_names_and_types_above_the_limit_are_those_of_the_files_that_are_read(shared):
    url = Hive(shared.store, "hidden", files=101).url
    shared.store.put(f"hidden/day={date_of(500)}/z.parquet", parquet({"t": [-1.5], "v": [0], "extra": ["x"]}))
    assert shared.rows(f"SELECT t, v::VARCHAR AS extra FROM '{url}' WHERE {DAY} AND t < 0 AND extra LIKE 'x%'") == [(-1.5, "0")]
    assert shared.rows(f"SELECT 'y' AS extra, count(*) FROM '{url}' WHERE {DAY} AND extra = 'x'") == [("y", 1)]
    assert shared.rows(f"SELECT count(*) FROM '{url}' NATURAL JOIN (SELECT 'x' AS extra) WHERE {DAY}") == [(1,)]


@pytest.mark.slow
def test_the_limit_counts_the_files_that_are_opened():
    with lake("--freshness", "1h") as large:
        url = Hive(large.store, "t", files=1_000).url
        for text in (f"SELECT sum(t) FROM '{url}'", f"SELECT sum(t) FROM '{url}' WHERE day > '{date_of(500)}'"):
            for most_listings in (200, 0):
                large.store.take_counts()
                with pytest.raises(ERRORS, match="more than 100000 objects would be opened"):
                    large.rows(text)
                counts = large.store.take_counts()
                assert counts["LIST"] <= most_listings and counts["GET"] <= 2, counts
        with pytest.raises(ERRORS, match="full_schema"):
            large.rows(f"CREATE EXTERNAL TABLE whole STORED AS PARQUET LOCATION '{url}' OPTIONS (full_schema true)")
            large.rows(f"SELECT t FROM whole WHERE {DAY}")


@pytest.mark.slow
@pytest.mark.parametrize(("files", "days", "most_listings"), [(10, 10_001, 200), (10, 50_000, 600)])
def test_small_folders_are_counted_flat(files, days, most_listings):
    with lake("--freshness", "1h") as large:
        url = Hive(large.store, "t", files=files, days=days).url
        assert large.server.client.get_schema(flight.FlightDescriptor.for_path(url)).schema.names == ["t", "v", "day"]
        with pytest.raises(ERRORS, match="more than 100000 objects would be opened"):
            large.rows(f"SELECT sum(t) FROM '{url}'")
        assert large.store.take_counts()["LIST"] <= most_listings


@pytest.mark.parametrize("kind", [Hive, Iceberg, Delta])
def test_a_limit_opens_only_the_first_files(shared, kind):
    url = kind(shared.store, f"first{kind.__name__}", files=6).url
    shared.store.take_counts()
    assert shared.rows(f"SELECT t FROM '{url}' LIMIT 3 OFFSET 25") == [(25,), (26,), (27,)]
    assert shared.rows(f"SELECT count(*), max(t) FROM (SELECT * FROM '{url}' LIMIT 15)") == [(15, 14)]
    assert shared.store.take_counts()["GET"] < 150


def test_the_latest_day_follows_new_partitions(shared):
    table = Hive(shared.store, "latest", files=6)
    text = f"SELECT min(day)::VARCHAR, count(*) FROM '{table.url}' WHERE day = (SELECT max(day) FROM '{table.url}')"
    assert shared.rows(text) == [(date_of(999), 60)]
    shared.store.put(f"latest/day={date_of(1001)}/empty.parquet", parquet({"t": pa.array([], pa.int64()), "v": pa.array([], pa.int64())}))
    shared.store.put(f"latest/day={date_of(1002)}/_SUCCESS", b"")
    shared.store.put("latest/day=unfinished/_temporary/0/a.parquet", table.data(0))
    assert shared.rows(text) == [(date_of(999), 60)]
    table.commit(day=1000)
    assert shared.rows(text) == [(date_of(1000), 10)]
    assert shared.store.take_counts()["GET"] < 30


@pytest.mark.slow
def test_large_first_and_last_folders_do_not_put_a_table_above_the_limit(shared):
    data = parquet({"t": [1]})
    for day in range(45):
        for file in range(2_600 if day in (0, 44) else 1):
            shared.store.put(f"uneven/d={100 + day}/{file}.parquet", data)
    shared.store.put("uneven/d=120/x.parquet", parquet({"t": [1], "extra": ["x"]}))
    assert shared.rows("SELECT * FROM 's3://lake/uneven/' WHERE d = 121") == [(1, None, 121)]


def test_a_folder_without_the_key_is_never_pruned(shared):
    table = Hive(shared.store, "keyless", files=6)
    own = {"v": [0], "day": pa.array([date_of(500)]).cast(pa.date32())}
    for t, key in enumerate(["a.parquet", "imported/a.parquet", "other=1/a.parquet", "z.parquet"], 1):
        shared.store.put(f"keyless/{key}", parquet({"t": [-t]} | own))
    expected = [-1, *range(30_000, 30_060), -2, -3, -4]
    assert shared.server.scan(table.url, columns=["t"], filter=DAY)["t"].to_pylist() == expected
    assert sorted(shared.rows(f"SELECT t FROM '{table.url}' WHERE {DAY}")) == [(t,) for t in sorted(expected)]


def test_local_files_are_listed_by_folder_too(tmp_path):
    data = parquet({"t": [1]})
    for day in range(3):
        (folder := tmp_path / f"day={day}" / "[x]").mkdir(parents=True)
        for file in range(1 if day == 1 else 2_600):
            (folder / f"{file}.parquet").write_bytes(data)
    with cluster(conftest, 1, "--source", f"file://{tmp_path}/", env={}) as (server,):
        assert rows_of(server.scan(f"file://{tmp_path}/", columns=["t", "day"], filter="day = 1")) == [(1, 1)]


class Shops(Folder):
    def key(self, number):
        return f"{self.prefix}day={date_of(self.day_of(number))}/shop={number % 10}/part-{number:08}.parquet"


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def odd(request):
    """A table of 5,202 files. Day 500 has `shop=web` among numbers, and day 300 has the key `late`."""
    flags = ("--source", "s3://lake/", "--freshness", "1h", "--postgres", "127.0.0.1:0")
    with mock_store() as store, cluster(conftest, request.param, *flags, env=store.env) as (server, *_):
        url = Shops(store, "odd", files=10, days=520).url
        store.put(f"odd/day={date_of(500)}/shop=web/a.parquet", parquet({"t": [-1], "v": [0]}))
        store.put(f"odd/day={date_of(300)}/late=1/shop=3/a.parquet", parquet({"t": [-2], "v": [0]}))
        execute = Doors(server, None).execute
        yield types.SimpleNamespace(store=store, server=server, url=url, table=execute, rows=lambda text: rows_of(execute(text)))


@pytest.mark.parametrize(
    ("columns", "condition", "rows"),
    [
        (["t", "shop"], f"{DAY} AND t < 0", [(-1, "web")]),
        (["t"], f"{DAY} AND shop = 'web'", [(-1,)]),
        (["t"], f"day = '{date_of(7)}' AND shop = '007'", []),
        (["t"], f"day = '{date_of(7)}' AND shop > '10' AND t = 720", [(720,)]),
        (["t"], f"day = '{date_of(7)}' AND shop IN ('web', '0') AND t < 701", [(700,)]),
        (["t", "late"], f"day = '{date_of(300)}' AND late = 1", [(-2, 1)]),
        (["t", "late"], f"day = '{date_of(7)}' AND t = 700", [(700, None)]),
        # Nothing here contradicts the sample.
        (["t", "shop"], f"day = '{date_of(7)}' AND t = 700", [(700, 0)]),
    ],
)
def test_the_whole_listing_corrects_the_sample(odd, columns, condition, rows):
    odd.store.take_counts()
    for _ in range(3):
        assert odd.rows(f"SELECT {', '.join(columns)} FROM '{odd.url}' WHERE {condition}") == rows
        assert rows_of(odd.server.scan(odd.url, columns=columns, filter=condition)) == rows
    assert odd.store.take_counts()["GET"] < 100


class Hours(Folder):
    def key(self, number):
        return f"{self.prefix}day={date_of(self.day_of(number))}/h={number % 10:02}/part-{number:08}.parquet"


def test_other_text_than_two_digits_takes_the_type_of_a_padded_key_from_the_whole_listing(odd):
    url = Hours(odd.store, "hours", files=10, days=520).url
    odd.store.put(f"hours/day={date_of(500)}/h=5/a.parquet", parquet({"t": [-1], "v": [0]}))
    hours = f"SELECT DISTINCT h::VARCHAR FROM '{url}' WHERE day = '{date_of(7)}' AND h ".__add__
    assert [odd.rows(hours(condition)) for condition in ("= '05'", "= 5", "= '5'", "> '8'")] == [[("05",)], [("05",)], [], []]


def test_a_parameter_without_a_type_corrects_the_sample(odd):
    # An invalid value is refused only after all files were opened. So the files that make this table large are in a folder that is left out.
    url = Shops(odd.store, "sparse", files=2, days=3).url
    Folder(odd.store, f"sparse/day={date_of(1)}/tmp", files=5)
    odd.store.put(f"sparse/day={date_of(1)}/shop=web/a.parquet", parquet({"t": [-1], "v": [0]}))
    assert odd.rows(f"SELECT shop FROM '{url}' WHERE day = '{date_of(0)}' AND t = 0") == [(0,)], "the sample has only numbers"
    text = f"SELECT t FROM '{url}' WHERE day = '{date_of(1)}'"
    with psycopg.connect(odd.server.postgres, autocommit=True) as connection:
        assert connection.execute(f"{text} AND shop = %s", ["web"]).fetchall() == [(-1,)]
        with pytest.raises(psycopg.errors.InvalidTextRepresentation):
            connection.execute(f"{text} AND t = %s", ["web"])


def test_a_declared_table_takes_open_types_from_the_whole_listing(odd):
    odd.rows(f"CREATE EXTERNAL TABLE open_types (t BIGINT) STORED AS PARQUET PARTITIONED BY (day, shop) LOCATION '{odd.url}'")
    assert odd.rows(f"SELECT t, shop FROM open_types WHERE {DAY} AND t < 0") == [(-1, "web")]


@pytest.mark.slow
def test_all_columns_are_those_of_the_whole_listing(odd):
    odd.rows(f"CREATE EXTERNAL TABLE whole STORED AS PARQUET LOCATION '{odd.url}' OPTIONS (full_schema true)")
    condition = f"day = '{date_of(7)}' AND t = 700"
    # A key keeps the sample's type unless a file that is read does not fit it, whatever was asked before.
    for kept, shop in [(condition, 0), (f"{DAY} AND t < 0", "web")] * 2:
        for found in (odd.table(f"SELECT * FROM '{odd.url}' WHERE {kept}"), odd.server.scan(odd.url, filter=kept)):
            assert found.column_names == ["t", "v", "day", "shop", "late"] and rows_of(found.select(["shop", "late"])) == [(shop, None)]
    assert odd.rows(f"SELECT shop + 1, * FROM '{odd.url}' WHERE {condition}")[0][0] == 1
    assert odd.rows(f"SELECT shop + 1, t / 7 FROM '{odd.url}' NATURAL JOIN (SELECT 700 AS t) WHERE {condition}") == [(1, 100)]
    assert odd.rows(f"SELECT shop + 1 FROM '{odd.url}' WHERE day = '{date_of(300)}' AND t < 0") == [(4,)]
    with psycopg.connect(odd.server.postgres, autocommit=True) as connection:
        for day, t, shop in [(7, 700, 0), (500, -1, "web"), (7, 700, 0)]:
            assert connection.execute(f"SELECT * FROM '{odd.url}' WHERE day = %s AND t = %s", [date_of(day), t]).fetchone()[3] == shop
    assert rows_of(odd.table(f"SELECT * FROM whole WHERE {condition}").select(["shop", "late"])) == [("0", None)]
    assert odd.rows(f"SELECT shop FROM whole WHERE {condition}") == [("0",)]
    assert odd.rows(f"SELECT count(DISTINCT shop), sum(late) FROM '{odd.url}'") == [(11, 1)]
