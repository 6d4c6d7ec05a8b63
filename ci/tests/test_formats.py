"""Spark's Iceberg and Delta tables return the rows that Spark reads: through every client, from every tier, and however they are named."""

from dataclasses import replace

import pytest
from doors import ERRORS, rows_of, until
from formats import spark
from formats.clients import serving
from formats.compare import assert_result, difference
from formats.filters import COMPARISONS, filters_of
from formats.reference import Reference
from formats.spark import LATEST, RESULTS, earlier
from formats.store import data_files_opened, is_data_file, recording_bucket
from source_states import wait_until_checked

CONFIGURATION = """
[[source]]
url = "s3://lake/"

[tables]
orders = "s3://lake/iceberg/t/position_deletes/"
events = "s3://lake/delta/t/deletion_vectors"
"""
NAMED = {"orders": "iceberg/position_deletes", "events": "delta/deletion_vectors"}

every_result = pytest.mark.parametrize("result", RESULTS, ids=str)
both_formats = pytest.mark.parametrize("name", NAMED.values())


@pytest.fixture(scope="module")
def store():
    with recording_bucket(spark.lake()) as store:
        yield store


@pytest.fixture(scope="module")
def configuration(tmp_path_factory):
    path = tmp_path_factory.mktemp("formats") / "server.toml"
    path.write_text(CONFIGURATION)
    return path


@pytest.fixture(scope="module")
def one(store, configuration):
    with serving(1, "--config", configuration, "--freshness", "ttl=1h", env=store.env) as clients:
        wait_until_checked(clients.server)
        yield clients


@pytest.fixture(scope="module")
def three(store, configuration):
    with serving(3, "--config", configuration, "--freshness", "ttl=1h", env=store.env) as clients:
        for node in clients.nodes:
            wait_until_checked(node)
        yield clients


def check(doors, table, result):
    for door in doors:
        assert_result(door(table), result, f"{door.__name__} of {table.sql}")


def check_cold_and_encoded(clients, result, cold_doors, encoded_doors):
    for door in cold_doors:
        clients.evict(result.table.url)
        check([door], result.table, result)

    encoded_before = clients.stat("chunks_encoded")
    parquet_bytes = []

    def is_encoded():
        """A second use has a chunk encoded in the background. Chunks of delete files are used once, so some Parquet may remain."""
        check([clients.scan], result.table, result)
        until(lambda: not clients.stat("in_flight_bytes"), "the encoders finish")
        parquet_bytes.append(clients.stat("resident_parquet_bytes"))
        return len(parquet_bytes) > 1 and parquet_bytes[-1] == parquet_bytes[-2] and clients.stat("chunks_encoded") > encoded_before

    if result.expected.num_rows:
        until(is_encoded, "the chunks are encoded")
    check(encoded_doors, result.table, result)


def test_all_results_are_there():
    assert (len(LATEST), len(RESULTS)) == (23, 38)


@every_result
def test_one_client(one, result):
    check_cold_and_encoded(one, result, [one.scan], [one.scan])


@every_result
@pytest.mark.quick("iceberg/equality_deletes@latest", "delta/types@latest")
def test_one_node(one, result):
    check_cold_and_encoded(one, result, one.over_flight, [*one.over_flight, one.get])


@every_result
@pytest.mark.quick("iceberg/position_deletes@latest", "delta/deletion_vectors@latest")
def test_three_nodes(three, result):
    check_cold_and_encoded(three, result, [three.shares, three.select], [three.shares, three.select])


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["one", "three"])
@every_result
@pytest.mark.seconds(2)
def test_every_client_cold_and_encoded(request, nodes, result):
    clients = request.getfixturevalue(nodes)
    doors = [*clients.over_flight, clients.get, clients.cli_select]
    check_cold_and_encoded(clients, result, doors, doors)


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_from_disk_after_a_restart(store, tmp_path):
    def start():
        return serving(1, "--source", "s3://lake/", "--disk", tmp_path, "--disk-capacity", "256MiB", env=store.env)

    with start() as clients:
        # The disk admits a chunk at its second use.
        for result in RESULTS * 3:
            check([clients.shares], result.table, result)
        until(lambda: not clients.stat("in_flight_bytes"), "the encoders finish")
        clients.server.stop()
    with start() as clients:
        until(lambda: clients.stat("disk_records"), "the disk's index is read")
        for result in RESULTS:
            from_disk = clients.stat("chunks_from_disk")
            check([clients.shares, clients.select], result.table, result)
            # An earlier snapshot may find all its chunks in memory, where the latest one has left them.
            if result.table.version is None and result.expected.num_rows:
                assert clients.stat("chunks_from_disk") > from_disk, result


# Filters


def check_filters(door, result, filters):
    faults = {}
    for where, ids in filters:
        if found := difference(rows_of(door(result.table, columns=["id"], filter=where)), [(number,) for number in ids]):
            faults[where] = found
    assert not faults


@every_result
@pytest.mark.quick(every=13)
def test_filters_of_scans(one, result):
    check_filters(one.scan, result, filters_of(result))


@pytest.mark.parametrize("name", ["iceberg/partition_evolution", "iceberg/widening", "iceberg/defaults", "delta/partitions", "delta/renames_by_name"])
@pytest.mark.quick("delta/renames_by_name")
def test_filters_of_statements(one, name):
    check_filters(one.select, LATEST[name], filters_of(LATEST[name], 2))


@pytest.mark.slow
@pytest.mark.parametrize(("door", "values_per_column"), [("scan", 25), ("select", 5)])
@every_result
@pytest.mark.seconds(5)
def test_all_comparisons_at_many_values(one, result, door, values_per_column):
    check_filters(getattr(one, door), result, filters_of(result, values_per_column, COMPARISONS))


@pytest.mark.slow
@every_result
@pytest.mark.seconds(5)
def test_filters_on_three_nodes(three, result):
    for door in (three.shares, three.select):
        check_filters(door, result, filters_of(result))


# Snapshots


def test_a_tag_and_a_branch(one):
    _, undone = earlier("iceberg/rolled_back")
    check([*one.over_flight, one.get], replace(undone.table, version="undone"), undone)
    check(one.over_flight, replace(undone.table, version="main"), LATEST["iceberg/rolled_back"])


@both_formats
def test_a_version_may_be_text(one, name):
    [result] = earlier(name)
    check(one.over_flight, replace(result.table, version=str(result.table.version)), result)


@pytest.mark.parametrize(
    ("timestamp", "rows"),
    [
        # The table got 10 rows at 26.843 s and 10 more at 27.006 s. It was rolled back at 27.164 s.
        ("2026-12-25 18:31:26.843", 10),
        ("2026-12-25 18:31:27.005", 10),
        ("2026-12-25 18:31:27.006", 20),
        ("2026-12-25T18:31:27.1Z", 20),
        ("2026-12-25T20:31:27.1+02:00", 20),
        ("2026-12-25 18:31:27.164", 10),
        ("2026-12-26", 10),
    ],
)
def test_an_iceberg_timestamp_follows_the_snapshot_log(one, timestamp, rows):
    one.expect_ids(replace(LATEST["iceberg/rolled_back"].table, timestamp=timestamp), range(rows))


@pytest.mark.parametrize(("timestamp", "rows"), [("2026-12-25 18:33:09.063", 20), ("2026-12-25 18:33:12.814", 20), ("2026-12-25 18:33:12.815", 30)])
def test_a_delta_timestamp_follows_in_commit_timestamps(one, timestamp, rows):
    table = replace(LATEST["delta/checkpoint_v2"].table, timestamp=timestamp)
    one.expect_ids(table, range(rows))
    assert one.get(table).num_rows == rows


@both_formats
def test_a_statement_joins_two_snapshots(three, name):
    [before], now = earlier(name), LATEST[name]
    deleted = set(before.expected["id"].to_pylist()) - set(now.expected["id"].to_pylist())
    joined = f"SELECT a.id FROM {before.table.sql} AS a LEFT JOIN {now.table.sql} AS b ON a.id = b.id WHERE b.id IS NULL"
    assert not difference(three.sql(joined), [(number,) for number in deleted])


@both_formats
@pytest.mark.parametrize(
    ("snapshot", "statuses"),
    [
        ({"version": 99}, ["NOT_FOUND"]),
        ({"version": "nightly"}, ["NOT_FOUND", "INVALID_ARGUMENT"]),
        ({"version": 1.5}, ["INVALID_ARGUMENT"]),
        ({"timestamp": "1999-01-01"}, ["NOT_FOUND", "INVALID_ARGUMENT"]),
        ({"timestamp": "yesterday"}, ["INVALID_ARGUMENT"]),
        ({"version": 1, "timestamp": "2026-12-26"}, ["INVALID_ARGUMENT"]),
    ],
    ids=str,
)
def test_a_snapshot_that_does_not_exist_is_refused(one, name, snapshot, statuses):
    table = replace(LATEST[name].table, **snapshot)
    status, message = one.refusal(table)
    assert status in statuses, message
    with pytest.raises(ERRORS):
        one.select(table)


def test_a_version_that_the_log_no_longer_has_is_not_found(one):
    status, message = one.refusal(replace(LATEST["delta/checkpoint"].table, version=1))
    assert status == "NOT_FOUND", message


@pytest.mark.parametrize("snapshot", [{"version": 1}, {"timestamp": "2026-12-26"}], ids=str)
def test_a_plain_directory_has_no_versions(one, store, snapshot):
    store.objects["plain/a.parquet"] = (spark.TABLES / LATEST["delta/checkpoint"].file).read_bytes()
    status, message = one.refusal(Reference("s3://lake/plain/", **snapshot))
    assert status == "INVALID_ARGUMENT", message


# Names


@both_formats
def test_spellings_of_a_url(one, name):
    for result in (LATEST[name], *earlier(name)):
        for url in (result.table.url.removesuffix("/"), result.table.url.replace("s3:", "s3a:")):
            one.evict(url)
            check(one.over_flight, replace(result.table, url=url), result)


def test_a_metadata_file_is_the_table_as_it_was_then(one):
    [before], now = earlier("iceberg/position_deletes"), LATEST["iceberg/position_deletes"]
    check([*one.over_flight, one.get], Reference(f"{now.table.url}metadata/v3.metadata.json"), before)
    check(one.over_flight, Reference(f"{now.table.url}metadata/v5.metadata.json"), now)
    check(one.over_flight, Reference(f"{now.table.url}metadata/v5.metadata.json", before.table.version), before)


@pytest.mark.parametrize("alias", NAMED)
def test_a_configured_name(three, alias):
    for result in (LATEST[NAMED[alias]], *earlier(NAMED[alias])):
        check([*three.over_flight, three.get], replace(result.table, url=alias), result)


@both_formats
def test_a_name_from_a_statement(one, name):
    one.sql(f"CREATE OR REPLACE EXTERNAL TABLE created STORED AS PARQUET LOCATION '{LATEST[name].table.url}'")
    for result in (LATEST[name], *earlier(name)):
        check(one.over_flight, replace(result.table, url="created"), result)


@both_formats
def test_a_scan_of_a_table_leaves_its_raw_files_whole(one, name):
    """The deleted rows belong to the table, not to the cached chunks."""
    url = LATEST[name].table.url
    for _ in range(3):
        check([one.scan], LATEST[name].table, LATEST[name])
        largest = max(one.server.act("info", {"url": url}), key=lambda info: info["size_bytes"])
        assert one.scan(Reference(largest["url"]), columns=["id"]).num_rows == 2_000


# info, warm and evict


def summary_of(clients, table):
    return clients.server.act("info", {"url": table.text})[0]["table"]


@every_result
@pytest.mark.quick(every=4)
def test_info_describes_the_snapshot(one, result):
    objects = one.server.act("info", {"url": result.table.text})
    summary = objects[0]["table"]
    assert (summary["format"], summary["location"].rstrip("/")) == (result.name.split("/")[0], result.table.url.rstrip("/"))
    assert [column["name"] for column in summary["columns"]] == result.expected.column_names
    assert summary["rows"] == sum(info.get("rows", 0) for info in objects) == result.expected.num_rows
    assert summary["deleted_rows"] == sum(info.get("deleted_rows", 0) for info in objects)
    assert summary["files"] == (len(objects) if result.expected.num_rows else 0)
    assert result.table.version is None or summary["snapshot"] == str(result.table.version)


@pytest.mark.parametrize(("name", "snapshot"), [("iceberg/deletion_vectors", "9125174102063452144"), ("delta/deletion_vectors", "4")])
def test_info_counts_files_and_deleted_rows(one, name, snapshot):
    summary = summary_of(one, LATEST[name].table)
    # 4,000 rows were inserted, and 4 of them written again by an update.
    assert [summary[key] for key in ("snapshot", "partitioning", "files", "deleted_rows")] == [snapshot, ["part"], 3, 4_004 - 1_713]
    printed = one.doors.run("info", LATEST[name].table.url).decode().lower()
    assert name.split("/")[0] in printed and snapshot in printed, printed


def test_info_names_partition_transforms(one):
    partitioning = summary_of(one, LATEST["iceberg/partition_evolution"].table)["partitioning"]
    assert len(partitioning) == 3 and partitioning[0] == "day(seen)" and "bucket" in partitioning[1] and "truncate" in partitioning[2]


@both_formats
def test_warm_and_evict(one, store, name):
    [before], now = earlier(name), LATEST[name]
    one.evict(now.table.url)
    assert summary_of(one, now.table)["resident_chunks"] == 0

    one.doors.run("warm", now.table.url, f"--version={before.table.version}")
    store.requests.clear()
    check([one.scan], before.table, before)
    assert not [request for request in store.requests if is_data_file(request)]
    # The latest snapshot shares all its files but one.
    summary = summary_of(one, now.table)
    assert 0 < summary["resident_chunks"] < summary["chunks"]

    one.server.act("warm", {"url": now.table.url})
    store.requests.clear()
    check(one.over_flight, now.table, now)
    assert store.requests == []

    files = {info["url"].removeprefix("s3://lake/") for info in one.server.act("info", {"url": now.table.url})}
    assert one.evict(before.table.text)["chunks"] > 0
    store.opened.clear()
    check([one.scan], now.table, now)
    assert files <= data_files_opened(store)
