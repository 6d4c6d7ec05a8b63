"""Statistics are kept by column, and follow a table as it changes. Expected rows follow from how the files are made.

`describe/column_statistics.rs` counts the footers that are parsed.
"""

import re
import urllib.request

import conftest
import pytest
from doors import Doors, rows_of

from lab.large_tables import Folder, Hive, date_of
from lab.mock_store import mock_store


@pytest.fixture(scope="module")
def store():
    with mock_store() as store:
        yield store


@pytest.fixture(scope="module")
def doors(store):
    server = conftest.Server("--source", "s3://lake/", "--capacity", "64MiB", "--freshness", "always", env=store.env)
    doors = Doors(server, None)
    yield doors
    doors.connection.close()
    server.stop()


def rows(doors, text):
    return rows_of(doors.execute(text))


def resident_bytes(doors):
    with urllib.request.urlopen(f"{doors.server.admin}/metrics") as response:
        return int(re.search(r"^flightcache_cache_resident_bytes (\d+)", response.read().decode(), re.MULTILINE)[1])


def test_a_plan_does_not_depend_on_the_columns_that_are_cached(store, doors):
    large = Folder(store, "large", files=12, days=1, columns=6)
    small = Folder(store, "small", files=2, days=1, columns=6)
    joined = f"SELECT a.v, sum(b.c1) FROM '{small.url}' a JOIN '{large.url}' b ON a.t = b.t WHERE b.c2 = 2 AND b.t < 40 GROUP BY a.v"
    cold = rows(doors, f"EXPLAIN {joined}")
    doors.execute(f"SELECT * FROM '{large.url}', '{small.url}'")
    assert rows(doors, f"EXPLAIN {joined}") == cold
    assert sorted(rows(doors, joined)) == [(v, len(range(v, 20, 7))) for v in range(7)]


@pytest.mark.parametrize("is_declared", [False, True])
def test_pruning_follows_files_that_come_change_and_go(store, doors, is_declared):
    table = Hive(store, f"changing_{is_declared}".lower(), files=3, days=2, columns=3)
    name = table.name if is_declared else f"'{table.url}'"
    if is_declared:
        doors.execute(f"CREATE EXTERNAL TABLE {name} (t BIGINT, v BIGINT, day DATE) STORED AS PARQUET LOCATION '{table.url}'")

    def check(files):
        for day in ("true", f"day = '{date_of(1)}'"):
            for least in (35, 55, 65, 905):
                expected = [(t,) for file in files for t in range(10 * file, 10 * file + 10) if t >= least]
                assert rows(doors, f"SELECT t FROM {name} WHERE {day} AND t >= {least} ORDER BY t") == expected

    check([3, 4, 5])
    table.commit()
    check([3, 4, 5, 6])
    store.put(table.key(3), table.data(90))
    store.delete(table.key(5))
    check([4, 6, 90])


@pytest.mark.slow
def test_a_statement_keeps_and_reads_only_what_it_uses(store, doors):
    files, columns = 400, 100
    table = Folder(store, "wide", files=files, days=1, columns=columns)
    last = 10 * files - 1
    assert rows(doors, f"SELECT t FROM '{table.url}' WHERE t >= {last}") == [(last,)]
    before = resident_bytes(doors)
    store.take_counts()
    for least in range(last - 9, last):
        assert rows(doors, f"SELECT min(t) FROM '{table.url}' WHERE t >= {least}") == [(least,)]
    assert store.take_counts()["GET"] == 0
    # A list of the table's URLs for each answer would take more.
    assert resident_bytes(doors) - before < 9 * files * 32
    # The files of these scans have too many statistics to carry them along.
    assert rows(doors, f"SELECT t, c97 FROM '{table.url}' ORDER BY t DESC LIMIT 2") == [(last, 97), (last - 1, 97)]
    assert store.take_counts()["GET"] < files / 4
    assert rows(doors, f"SELECT t FROM '{table.url}' WHERE c97 = 97 LIMIT 1 OFFSET {last}") == [(last,)]
