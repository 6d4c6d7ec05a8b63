"""The lakes of `lakes.py` at every door: cold and encoded, on files and on S3, on one node and on three."""

import contextlib
import shutil

import conftest
import pyarrow.parquet as pq
import pytest
from doors import ERRORS, Doors, check, cluster, until, upload, write
from lakes import MAKERS, asks_of, files_of
from lakes.parts import LAST_DAY
from sample_store import sample_store

# Lakes whose keys, mappings or types have to survive a ticket or a stage.
ACROSS_NODES = """extensions directory_named_like_a_file wildcard_characters percent_signs files_beside_partitions partitions_of_text names_in_two_cases
four_writers lists_of_polars structs_that_change numbers_beside_text nested_int96 intervals uuids json_documents""".split()


@contextlib.contextmanager
def site(store, size, s3, files, reuse="off"):
    """Reuse is off by default: a reused result reads no chunk, neither cold nor encoded."""
    with cluster(conftest, size, "--source", "s3://lake/", "--source", f"file://{files}/", "--reuse", reuse, env=s3.env) as nodes:
        doors = Doors(nodes[0], conftest.BIN / "flightcache")
        doors.nodes = nodes
        doors.place = lambda name: upload(s3, f"lakes/{name}", files_of(name)) if store == "s3" else write(files / "lakes" / name, files_of(name))
        with doors.connection:
            yield doors


@pytest.fixture(scope="module")
def one(s3, files):
    with site("files", 1, s3, files) as doors:
        yield doors


@pytest.fixture(scope="module", params=[("files", 1), ("s3", 1), ("files", 3), ("s3", 3)], ids="{0[0]}-{0[1]}".format)
def doors(request, s3, files):
    with site(*request.param, s3, files) as doors:
        yield doors


@pytest.fixture(scope="module")
def three(s3, files):
    with site("s3", 3, s3, files, reuse="on") as doors:
        yield doors


def check_cold_and_encoded(doors, name, cold_doors, encoded_doors):
    directory, asks = doors.place(name), asks_of(name)

    def evict():
        for node in doors.nodes:
            node.act("evict", {"url": directory.rpartition("/")[0] + "/"})

    def is_encoded():
        """A second use of a chunk has it encoded in the background."""
        check([doors.scan_or_sql], directory, asks)
        return not any(node.act("stats")[0]["resident_parquet_bytes"] for node in doors.nodes)

    check(cold_doors, directory, asks, before=evict)
    if any(ask.rows for ask in asks):
        until(is_encoded, "all chunks are encoded")
        check(encoded_doors, directory, asks)


@pytest.mark.parametrize("name", MAKERS)
@pytest.mark.quick("*int96", "*_of_old_polars", every=3)
def test_cold_and_encoded(one, name):
    check_cold_and_encoded(one, name, [one.scan_or_sql], [one.flight_sql])


@pytest.mark.parametrize("name", ACROSS_NODES)
@pytest.mark.quick("percent_signs", "four_writers", "nested_int96")
def test_three_nodes_on_s3(three, name):
    directory = three.place(name)
    check([three.endpoints, three.flight_sql], directory, asks_of(name)[:2])
    check([three.command_line], directory, asks_of(name)[:1])


@pytest.mark.slow
@pytest.mark.parametrize("name", MAKERS)
@pytest.mark.seconds(2)
def test_every_door_everywhere(doors, name):
    every = [doors.do_get, doors.endpoints, doors.flight_sql, doors.command_line]
    check_cold_and_encoded(doors, name, every, every)


def test_int96_chunks_on_a_released_disk_are_not_taken_for_microseconds(tmp_path):
    sample = conftest.ROOT / "ci/released/5792b31/int96"
    shutil.copytree(sample / "disk", tmp_path / "disk")
    expected = pq.read_table(sample / "spark.parquet", coerce_int96_timestamp_unit="us")
    assert expected["at"][0].as_py().date() == LAST_DAY.date()
    (tmp_path / "ns.toml").write_text('[[source]]\nurl = "s3://lake/"\nint96 = "ns"\n')
    with sample_store({"spark.parquet": (sample / "spark.parquet").read_bytes()}) as store:
        # Each start opens what the ones before it left.
        for unit in ("us", "ns", "us"):
            source = ("--source", "s3://lake/") if unit == "us" else ("--config", tmp_path / "ns.toml")
            with cluster(conftest, 1, *source, "--disk", tmp_path / "disk", "--disk-capacity", "256MiB", env=store.env) as [server]:
                # The server restores the disk's index in the background. An eviction waits for all of it.
                server.act("evict", {"url": "s3://lake/none.parquet"})
                assert server.scan("s3://lake/spark.parquet", columns=["id"])["id"] == expected["id"]
                assert server.act("stats")[0]["chunks_from_disk"] == 1
                for _ in range(3):
                    assert server.scan("s3://lake/spark.parquet", columns=["stops"])["stops"].to_pylist() == expected["stops"].to_pylist()
                    if unit == "us":
                        assert server.scan("s3://lake/spark.parquet", columns=["at"])["at"] == expected["at"]
                    else:
                        with pytest.raises(ERRORS, match="int96"):
                            server.scan("s3://lake/spark.parquet", columns=["at"])
                server.stop()
