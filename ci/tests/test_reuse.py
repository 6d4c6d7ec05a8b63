"""Reused masks and states over Iceberg and Delta tables, whose rows and names change while their files do not."""

import copy
import itertools
import random

import pytest
from conftest import seed
from doors import rows_of
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.reference import Reference
from formats.store import recording_bucket

NUMBERS = itertools.count()
ROWS, GROUP_ROWS = 400, 100
COLUMNS = {"id": "long", "a": "long", "b": "long"}

every_writer = pytest.mark.parametrize("kind", [Iceberg, IcebergV3, Delta])


@pytest.fixture(scope="module")
def store():
    with recording_bucket({}) as store:
        yield store


@pytest.fixture(scope="module")
def on(store):
    with serving(1, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        yield clients


@pytest.fixture(scope="module")
def off(store):
    with serving(1, "--source", "s3://lake/", "--freshness", "always", env=store.env | {"FLIGHTCACHE_REUSE": "off"}) as clients:
        yield clients


def columns(ids):
    return {"id": ids, "a": [number % 3 for number in ids], "b": [number % 5 for number in ids]}


def new_table(kind, store):
    writer = kind(store, f"s3://lake/reuse/{next(NUMBERS)}", COLUMNS)
    return writer, writer.append(columns(range(ROWS)), row_group_size=GROUP_ROWS)


def check(clients, table, ids, divisor=3):
    """Checks an aggregate and a filter of `a`, which is `id % divisor`. Returns how many states and masks were reused."""
    before = clients.stat("states_reused"), clients.stat("masks_reused")
    # The number keeps the whole answer from being reused.
    run = next(NUMBERS)
    sums = clients.sql(f"SELECT a, sum(id), {run} FROM {table.sql} GROUP BY a ORDER BY a")
    assert sums == [(rest, sum(number for number in ids if number % divisor == rest), run) for rest in range(divisor)]
    assert clients.scan(table, columns=["id"], filter="a = 1")["id"].to_pylist() == [number for number in ids if number % divisor == 1]
    return clients.stat("states_reused") - before[0], clients.stat("masks_reused") - before[1]


@every_writer
def test_a_delete_computes_only_its_row_group_again(on, store, kind):
    writer, file = new_table(kind, store)
    first = Reference(writer.table.url, writer.version)
    assert check(on, writer.table, range(ROWS)) == (0, 0)
    # The last step deletes as many rows of its row group as the one before it does of another.
    for deleted in [[1], [1, 4], [1, 4, 107, 110]]:
        writer.delete(file, deleted)
        live = [number for number in range(ROWS) if number not in deleted]
        assert check(on, writer.table, live) == (3, 4)
        assert check(on, writer.table, live) == (4, 4)
    assert check(on, first, range(ROWS)) == (4, 4)


def test_equality_deletes(on, store):
    writer, _ = new_table(Iceberg, store)
    check(on, writer.table, range(ROWS))
    writer.commit(writer.equality_deletes({"id": [205]}))
    assert check(on, writer.table, [number for number in range(ROWS) if number != 205]) == (3, 4)


def test_iceberg_swaps_two_names_over_the_same_file(on, store):
    writer, _ = new_table(Iceberg, store)
    check(on, writer.table, range(ROWS))
    schema = copy.deepcopy(writer.metadata["schemas"][0]) | {"schema-id": 1}
    # The order of the fields changes too, so that `a` keeps its position.
    id_field, a_field, b_field = schema["fields"]
    schema["fields"] = [id_field, b_field | {"name": "a"}, a_field | {"name": "b"}]
    writer.metadata |= {"schemas": [*writer.metadata["schemas"], schema], "current-schema-id": 1}
    writer.write_metadata()
    assert check(on, writer.table, range(ROWS), divisor=5) == (0, 0)
    before = on.stat("masks_reused")
    assert on.scan(writer.table, columns=["id"], filter="b = 1")["id"].to_pylist() == list(range(1, ROWS, 3))
    assert on.stat("masks_reused") - before == 4, "the mask belongs to the file's column, whatever its name"


@every_writer
@pytest.mark.quick("Delta")
@pytest.mark.seconds(6)
def test_on_equals_off_over_random_appends_and_deletes(on, off, store, kind):
    chance = random.Random(seed(0))
    writer, file = new_table(kind, store)
    files = [(file, set())]
    reused = on.stat("states_reused")
    for step in range(1, 13):
        if chance.random() < 0.3:
            files.append((writer.append(columns(range(step * ROWS, (step + 1) * ROWS)), row_group_size=GROUP_ROWS), set()))
        else:
            file, deleted = chance.choice(files)
            start = chance.randrange(ROWS)
            deleted.update(range(start, min(ROWS, start + chance.choice([1, 5, 150]))))
            writer.delete(file, sorted(deleted))
        where = f"id >= {chance.randrange(ROWS)} AND {chance.choice(['a <> 1', 'b > a'])}"
        for columns_and_groups in ["id FROM {} WHERE {}", "b, count(*), sum(id) FROM {} WHERE {} GROUP BY b"]:
            text = "SELECT " + columns_and_groups.format(writer.table.sql, where)
            assert sorted(rows_of(on.doors.execute(text))) == sorted(off.sql(text)), (step, text)
    assert on.stat("states_reused") > reused
    assert off.stat("results_published") == off.stat("result_capacity_bytes") == 0
