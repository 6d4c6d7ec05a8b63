"""`count(*)` of an Iceberg or Delta table comes from its metadata, and opens only the files that this leaves in doubt."""

import itertools
import json
from dataclasses import replace

import pytest
from doors import ERRORS
from formats import spark
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.store import data_files_opened, key_of, recording_bucket
from tenants import team

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def store():
    with recording_bucket(spark.lake()) as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store):
    with serving(request.param, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        yield clients


@pytest.fixture
def url():
    return f"s3://lake/counts/{next(NUMBERS)}"


def counted(clients, store, table, text="SELECT count(*) FROM {t}"):
    """The one row of a statement, and the Parquet files that it opens when nothing is cached."""
    clients.evict(table.url)
    store.opened.clear()
    [row] = clients.sql(text.format(t=table.sql))
    return row, data_files_opened(store)


def keys_of(writer, *files):
    return {key_of(writer.url_of(file)) for file in files}


@pytest.mark.parametrize("result", spark.RESULTS, ids=str)
@pytest.mark.quick("*deletes@latest", "*deletion_vectors@latest")
def test_sparks_tables(clients, store, result):
    row, opened = counted(clients, store, result.table)
    assert row == (result.expected.num_rows,)
    assert "equality" in result.name or all(key.endswith("-deletes.parquet") for key in opened), opened


@pytest.mark.parametrize("kind", [IcebergV3, Delta])
@pytest.mark.quick("*-IcebergV3")
def test_partitions_vectors_and_versions(clients, store, url, kind):
    writer = kind(store, url, {"id": "long", "k": "long"}, ["k"])
    files = [writer.data_file({"id": range(10**k), "k": [k] * 10**k}) for k in (0, 1, 1, 2)]
    writer.commit(*files)
    before = replace(writer.table, version=writer.version)
    writer.delete(files[3], [5, 6, 7])
    for text, expected in [
        ("SELECT count(*), count(1) + 1 FROM {t}", (118, 119)),
        ("SELECT count(*) FROM {t} WHERE k = 1", (20,)),
        ("SELECT count(*) FROM (SELECT id, k AS n FROM {t}) AS s WHERE n % 2 = 0", (98,)),
        ("SELECT count(*) FROM {t} WHERE k IS NULL OR k > 7", (0,)),
        (f"SELECT (SELECT count(*) FROM {before.sql}), (SELECT count(*) FROM {{t}} WHERE k <> 1)", (121, 98)),
        ("SELECT a.n - b.n FROM (SELECT count(*) AS n FROM {t}) a, (SELECT count(*) AS n FROM {t} WHERE k < 2) b", (97,)),
    ]:
        assert counted(clients, store, writer.table, text) == (expected, set()), text
    for text, expected in [
        ("SELECT count(*) FROM {t} WHERE k = 1 AND id < 3", 6),
        ("SELECT count(*) FILTER (WHERE k = 0) FROM {t}", 1),
        ("SELECT count(DISTINCT 1) FROM {t}", 1),
        ("SELECT count(NULL) FROM {t}", 0),
        ("SELECT count(*) FROM (SELECT 1 FROM {t} LIMIT 7)", 7),
        ("SELECT count(*) FROM {t} WHERE k = (SELECT min(id) FROM {t})", 1),
    ]:
        assert counted(clients, store, writer.table, text)[0] == (expected,), text
    with pytest.raises(ERRORS, match="(?i)zero"):
        clients.sql(f"SELECT count(*) FROM {writer.table.sql} WHERE 5 % k = 0")


@pytest.mark.parametrize("kind", [Iceberg, Delta])
def test_a_commit_changes_a_reused_count(clients, store, url, kind):
    writer = kind(store, url, {"id": "long"})
    for rows in range(3):
        assert [clients.sql(f"SELECT count(*) FROM {writer.table.sql}") for _ in range(3)] == [[(rows,)]] * 3
        writer.append({"id": [rows]})


def test_delete_files_are_read_for_the_files_that_they_concern(clients, store, url):
    writer = Iceberg(store, url, {"id": "long", "k": "long"}, ["k"])
    files = [writer.append({"id": range(10), "k": [k] * 10}) for k in range(3)]
    # Two writers deleted the same row.
    positions = [writer.position_deletes(files[0], rows) for rows in ([1, 2], [2, 3])]
    keys = writer.equality_deletes({"id": [4, 5, 77]}, files[1]["partition"])
    writer.commit(*positions, keys)
    assert counted(clients, store, writer.table) == ((25,), keys_of(writer, *positions, keys, files[1]))
    assert counted(clients, store, writer.table, "SELECT count(*) FROM {t} WHERE k % 2 = 0") == ((17,), keys_of(writer, *positions))


def test_a_file_of_another_partition_spec_is_read(clients, store, url):
    writer = Iceberg(store, url, {"id": "long", "k": "long"}, ["k"])
    writer.commit(writer.data_file({"id": [1], "k": [1]}), writer.data_file({"id": [2, 3], "k": [1, 2]}) | {"partition": {}})
    assert counted(clients, store, writer.table) == ((3,), set())
    assert counted(clients, store, writer.table, "SELECT count(*) FROM {t} WHERE k = 1")[0] == (2,)


@pytest.mark.parametrize("indexed", ["32", "0"])
def test_only_a_file_without_statistics_is_opened(clients, store, url, indexed):
    writer = Delta(store, url, {"id": "long"})
    writer.metadata["configuration"]["delta.dataSkippingNumIndexedCols"] = indexed
    writer.write_commit({"metaData": writer.metadata})
    silent = [writer.data_file({"id": [1, 2]}) | {"stats": stats} for stats in (None, "{}")]
    writer.commit(writer.data_file({"id": [3]}) | {"stats": json.dumps({"numRecords": 1})}, *silent)
    assert counted(clients, store, writer.table) == ((5,), keys_of(writer, *silent))


def test_a_cached_footer_corrects_a_count_of_live_rows(clients, store, url):
    """Old releases of Trino stated the number of live rows for a file with a deletion vector."""
    writer = Delta(store, url, {"id": "long"})
    file = writer.append({"id": range(20)})
    writer.delete(file, [1, 2])
    writer.commit(file | {"dataChange": False, "stats": json.dumps({"numRecords": 18})})
    assert clients.sql(f"SELECT sum(id) FROM {writer.table.sql}") == [(187,)]
    store.opened.clear()
    assert clients.sql(f"SELECT count(*) FROM {writer.table.sql}") == [(18,)] and not data_files_opened(store)


def test_a_granted_view_counts_its_own_partitions(tmp_path):
    with team(tmp_path) as lake:
        writer = Delta(None, f"{lake.lake}log", {"id": "long", "tenant": "string", "code": "string"}, ["tenant", "code"])
        partitions = [("acme", "1"), ("acme", "2"), ("globex", "secret")]
        files = [writer.append({"id": [1, 2], "tenant": [tenant] * 2, "code": [code] * 2}) for tenant, code in partitions]
        lake.grant("log", f"SELECT id, code FROM {writer.table.sql} WHERE 'token:' || tenant = current_user")
        acme = lake.user("acme")
        assert acme.rows("SELECT count(*) FROM log WHERE code::INT = 2") == [(2,)]
        for file in files:
            (tmp_path / "lake/log" / file["path"]).unlink()
        lake.user("admin").act("evict", url=writer.table.url)
        assert [lake.user(name).rows("SELECT count(*) FROM log") for name in ("acme", "globex")] == [[(4,)], [(2,)]]
        assert acme.rows("SELECT count(*) FROM log WHERE code <> '1'") == [(2,)]
        assert "Unauthorized" in acme.refusal(f"SELECT count(*) FROM {writer.table.sql}")
