"""Lakes that change between two requests, within the time for which a server trusts its listings and footers."""

import functools
import itertools

import conftest
import pytest
from bucket import bucket, put
from doors import Doors, check, cluster, write
from lakes.parts import Ask, at_keys, ids, refused, row, sql
from writers import by_pyarrow

NUMBERS = itertools.count()
# For the cases whose plain scan is in server/engine/src/engine/restart_tests.rs. These doors restart in ways of their own.
OTHER_DOORS = pytest.mark.parametrize("door", ["endpoints", "flight_sql", pytest.param("command_line", marks=pytest.mark.slow)], indirect=True)


@pytest.fixture(
    scope="module",
    params=[("s3", 3), *(pytest.param(each, marks=pytest.mark.slow) for each in [("s3", 1), ("files", 1)])],
    ids=lambda site: f"{site[0]}-{site[1]}",
)
def site(request, files):
    kind, size = request.param
    with bucket() as store, cluster(conftest, size, "--source", "s3://lake/", "--source", f"file://{files}/", "--freshness", "ttl=1h", env=store.env) as nodes:
        doors = Doors(nodes[0], conftest.BIN / "flightcache")

        def replace(directory, objects):
            """Makes these the only objects of a directory."""
            for path in (files / directory).rglob("*.parquet"):
                path.unlink()
            for key in [key for key in store.objects if key.startswith(f"{directory}/")]:
                del store.objects[key]
            return put(store, directory, objects) if kind == "s3" else write(files / directory, objects)

        doors.replace = replace
        yield doors
        doors.connection.close()


@pytest.fixture
def directory():
    return f"changes/{next(NUMBERS)}"


@pytest.fixture(params=["do_get", "endpoints", "flight_sql", pytest.param("command_line", marks=pytest.mark.slow)])
def door(request, site):
    return getattr(site, request.param)


@functools.cache
def version(number, groups=12):
    """Larger than what a server fetches with a footer."""
    rows = groups * 2_000
    return by_pyarrow(
        {"id": range(rows), "version": [number] * rows, "load": [f"{number} {at:050}" for at in range(rows)]}, row_group_size=2_000, compression="none"
    )


@pytest.mark.parametrize("url", ["", *(pytest.param(url, marks=pytest.mark.slow) for url in (None, "*.parquet"))])
def test_a_compaction_is_not_noticed(site, door, directory, url):
    lake = site.replace(directory, {f"{number}.parquet": version(1, 1) for number in range(3)})
    check([door], lake, [Ask([(1,)] * 3, ["version"], "id = 0", url=url)])
    site.replace(directory, {"all.parquet": by_pyarrow({"id": [5] * 3, "load": ["x"] * 3})})
    check([door], lake, [Ask([("x",)] * 3, ["load"], "id = 5", url=url)])


@OTHER_DOORS
def test_a_compaction_of_files_that_were_only_listed(site, door, directory):
    lake = site.replace(directory, at_keys("k=1/a.parquet", "k=2/a.parquet", "k=2/b.parquet"))
    check([site.do_get], lake, [ids(1, where="k = 1")])
    site.replace(directory, {"k=1/a.parquet": row(1), "k=2/all.parquet": by_pyarrow({"id": [2, 3]})})
    check([door], lake, [ids(1, 2, 3)])


def test_a_compaction_under_an_aggregate(site, directory):
    lake = site.replace(directory, {f"{number}.parquet": version(1, 2) for number in range(2)})
    check([site.flight_sql], lake, [sql("SELECT count(*) FROM {t}", (8_000,))])
    site.replace(directory, {"all.parquet": version(1, 4)})
    check([site.flight_sql], lake, [sql("SELECT version, count(DISTINCT id), sum(length(load)) FROM {t} GROUP BY version", (1, 8_000, 52 * 8_000))])


@OTHER_DOORS
def test_a_table_that_is_gone_is_not_found(site, door, directory):
    lake = site.replace(directory, {"a.parquet": version(1, 2)})
    check([door], lake, [ids(0, where="id = 0")])
    site.replace(directory, {})
    check([door], lake, [refused(directory, columns=["load"])])


@pytest.mark.parametrize("url", ["a.parquet", ""])
@pytest.mark.parametrize("cached", ["id < 12000", "id % 1000 = 0 AND id >= 2000"])
@pytest.mark.quick(every=5)
def test_a_partly_cached_file_is_overwritten(site, door, directory, url, cached):
    lake = site.replace(directory, {"a.parquet": version(1)})
    assert site.server.scan(f"{lake}/{url}", filter=cached).num_rows
    site.replace(directory, {"a.parquet": version(2)})
    table = door(f"{lake}/{url}", Ask())
    assert table.num_rows == 24_000 and table["version"].unique().to_pylist() == [2]


@OTHER_DOORS
def test_the_last_file_is_overwritten_and_all_others_are_cached(site, door, directory):
    files = {f"{number}.parquet": version(1, 2) for number in range(4)}
    lake = site.replace(directory, files)
    site.server.scan(f"{lake}/", columns=["id"])
    site.server.scan(f"{lake}/[012].parquet")
    site.replace(directory, files | {"3.parquet": version(2, 3)})
    assert sorted(door(f"{lake}/", Ask())["version"].to_pylist()) == [1] * 12_000 + [2] * 6_000
