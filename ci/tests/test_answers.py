"""Whole answers of statements over Iceberg and Delta tables, and during an outage. `test_format_rights.py` has their rights."""

import contextlib
import copy
import itertools

import pytest
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.store import recording_bucket
from outage import Switch
from source_states import wait_until_checked
from writers import by_pyarrow

NUMBERS = itertools.count()
COLUMNS = {"a": "long", "b": "long"}


@pytest.fixture(scope="module")
def store():
    with recording_bucket({}) as store:
        yield store


@pytest.fixture(scope="module")
def clients(store):
    with serving(1, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        yield clients


def ask_twice(clients, statement):
    """The one value of an answer that is computed once, and then reused."""
    before = clients.stat("answers_reused")
    [[value]] = clients.sql(statement)
    assert clients.stat("answers_reused") == before
    assert clients.sql(statement) == [(value,)]
    assert clients.stat("answers_reused") == before + 1
    return value


@pytest.mark.parametrize("kind", [Iceberg, IcebergV3, Delta])
def test_deletes_and_versions_have_answers_of_their_own(clients, store, kind):
    writer = kind(store, f"s3://lake/answers/{next(NUMBERS)}", COLUMNS)
    file = writer.append({"a": [1, 2, 4], "b": [0, 0, 0]})
    first = writer.version
    statement = f"SELECT sum(a) FROM {writer.table.sql}"
    assert ask_twice(clients, statement) == 7
    writer.delete(file, [1])
    assert ask_twice(clients, statement) == 5
    assert ask_twice(clients, f"{statement} VERSION AS OF {first}") == 7


def test_iceberg_swaps_two_names_over_the_same_file(clients, store):
    writer = Iceberg(store, f"s3://lake/answers/{next(NUMBERS)}", COLUMNS)
    writer.append({"a": [1, 2], "b": [10, 20]})
    statements = [f"SELECT {aggregate}(a) FROM {writer.table.sql}" for aggregate in ("sum", "max")]
    assert [ask_twice(clients, statement) for statement in statements] == [3, 2]
    swapped = copy.deepcopy(writer.metadata["schemas"][0]) | {"schema-id": 1}
    swapped["fields"][0]["id"], swapped["fields"][1]["id"] = 2, 1
    writer.metadata["schemas"].append(swapped)
    writer.metadata["current-schema-id"] = 1
    writer.write_metadata()
    assert [ask_twice(clients, statement) for statement in statements] == [30, 20]


def test_an_answer_from_stale_data_is_not_kept(s3):
    key = f"answers/{next(NUMBERS)}"
    s3.put(f"{key}/0.parquet", by_pyarrow({"id": range(10)}))
    flags = ("--source", "s3://lake/", "--freshness", "always", "--stale-if-error", "1h", "--store-retries", "1")
    with contextlib.closing(Switch(s3.endpoint)) as switch, serving(1, *flags, env=s3.env | {"AWS_ENDPOINT_URL": switch.endpoint}) as clients:
        wait_until_checked(clients.server)
        assert ask_twice(clients, f"SELECT sum(id) FROM 's3://lake/{key}/'") == 45
        switch.set("refused")
        for _ in range(2):
            assert clients.sql(f"SELECT sum(2 * id) FROM 's3://lake/{key}/'") == [(90,)]
        assert clients.stat("answers_reused") == 1 and clients.stat("stale_responses") > 0
