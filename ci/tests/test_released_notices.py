"""What a node of 0.1.5 stored and sent is understood. `ci/released/README.md` describes the samples."""

import itertools
import json
import shutil

import bucket
import grpc
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import until
from pyarrow import flight
from released_files import unpacked
from released_samples import Sample, assert_names_are_listed, in_order, keys_of, serving
from test_released_nodes import act, masked

SAMPLE = Sample("a40b1722", datasets=(), disk_records=0)
NOTICES = SAMPLE.json("notices.json")
LATER = unpacked(SAMPLE / "later")


@pytest.fixture
def lone():
    with SAMPLE.bucket() as store, serving(store, "--freshness", "1h") as server:
        yield store, server


def redeem(server, name):
    return server.client.do_get(flight.Ticket((SAMPLE / f"tickets/{name}.ticket").read_bytes())).read_all()


def assert_rows(found, name):
    expected = SAMPLE.rows(f"{name}.parquet")
    assert (found.column_names, found.schema.types) == (expected.column_names, expected.schema.types)
    assert in_order(found).to_pylist() == in_order(expected).to_pylist()


def test_the_disk_serves_only_the_object_that_was_not_refreshed(tmp_path):
    disk = shutil.copytree(SAMPLE / "disk", tmp_path / "disk")
    with SAMPLE.bucket() as store, serving(store, "--freshness", "immutable", "--disk", disk, "--disk-capacity", "256MiB") as server:
        # An eviction waits until the disk's index is restored.
        server.act("evict", {"url": "s3://lake/none.parquet"})
        for key in ("fixed/a.parquet", "fixed/b.parquet"):
            assert server.scan(f"s3://lake/{key}").to_pylist() == pq.read_table(SAMPLE / "lake" / key).to_pylist()
        assert set(store.reads) == {"fixed/a.parquet"}


def test_a_missed_refresh_applies(lone):
    store, server = lone
    assert server.scan("s3://lake/t/")["id"].to_pylist() == [1]
    store.objects["t/2.parquet"] = LATER["t/2.parquet"]
    # The refresh's age of 0.6 s at first puts it before the listing.
    until(lambda: server.act("written", NOTICES["missed"]) == [] and server.scan("s3://lake/t/").num_rows == 2, "the notice applies")


def test_a_node_that_has_started_gets_the_changes_in_their_released_form(lone):
    _, server = lone
    server.act("refresh", {"url": "s3://lake/t/"})
    [response] = server.act("written", NOTICES["started"])
    [(url, _age_us)] = NOTICES["missed"]["missed"]["changes"]
    assert response["version"] == 1 and type(dict(response["changes"])[url]) is int


def test_a_node_says_whether_it_has_restarted(lone):
    _, server = lone
    [node] = server.act("slot_map")[0]["nodes"]
    assert server.act("written", {"is_running": NOTICES["is_running"]["is_running"] | {"incarnation": node.get("incarnation", 0)}}) == []
    with pytest.raises(pa.ArrowException, match="restarted"):
        server.act("written", NOTICES["is_running"])


def test_the_notices_of_a_partitioned_copy_are_accepted(lone):
    store, server = lone
    written = {key: data for key, data in LATER.items() if key.startswith("out/")}
    store.objects.update(dict.fromkeys(written, LATER["t/2.parquet"]))
    assert server.scan("s3://lake/out/")["id"].to_pylist() == [2] * len(written)
    store.objects.update(written)
    assert server.act("written", NOTICES["changed_objects"]) == []
    # The writer is gone, so this node neither gets its copies nor has them.
    assert server.act("written", NOTICES["offered_objects"]) == []
    assert act(server.client, "written", NOTICES["read_objects"]) == [b""] * len(NOTICES["read_objects"]["read_objects"])
    assert sorted(server.scan("s3://lake/out/")["id"].to_pylist()) == sorted(pq.read_table(SAMPLE / "later/out")["id"].to_pylist())


@pytest.mark.parametrize("name", ["top", "logs"])
def test_a_ticket_is_redeemed(lone, name):
    assert_rows(redeem(lone[1], name), name)


def test_a_statement_keeps_the_columns_that_its_ticket_announced(lone):
    store, server = lone

    def replace(name):
        store.objects["bill.parquet"] = LATER[f"{name}.parquet"]
        server.act("evict", {"url": "s3://lake/bill.parquet"})

    assert_rows(redeem(server, "statement"), "bill")
    replace("reordered")
    assert_rows(redeem(server, "statement"), "bill")
    replace("widened")
    with pytest.raises(pa.ArrowException, match="columns"):
        redeem(server, "statement")


@pytest.mark.parametrize("name", ["relayed", "relayed_top"])
def test_a_relayed_ticket_is_not_misread(lone, name):
    _, server = lone
    ticket = flight.Ticket((SAMPLE / f"tickets/{name}.ticket").read_bytes()).serialize()
    with grpc.insecure_channel(server.uri.removeprefix("grpc+tcp://")) as channel:
        messages = list(channel.unary_stream("/arrow.flight.protocol.FlightService/DoGet")(ticket))
    assert_rows(table_of(messages), name)


def table_of(messages):
    """The rows in a stream of `FlightData`, without the notes between them."""
    stream = b""
    for fields in map(fields_of, messages):
        if not (header := fields[2]).startswith(b"FCNT"):
            header += bytes(-len(header) % 8)
            stream += b"\xff\xff\xff\xff" + len(header).to_bytes(4, "little") + header + fields.get(1000, b"")
    return pa.ipc.open_stream(stream).read_all()


def fields_of(message):
    """The fields of a protobuf message by their numbers. All of them must be bytes."""
    rest = iter(message)

    def varint(first):
        return first if first < 128 else first - 128 + 128 * varint(next(rest))

    return {varint(first) >> 3: bytes(itertools.islice(rest, varint(next(rest)))) for first in rest}


class OneBucket(bucket.Handler):
    def do_GET(self):
        return super().do_GET() if self.path.startswith("/lake") else self.respond(404, body=b"<Error><Code>NoSuchBucket</Code></Error>")


@pytest.fixture(scope="module")
def discovering(tmp_path_factory):
    folder = tmp_path_factory.mktemp("folder")
    (folder / "t").mkdir()
    shutil.copy(SAMPLE / "lake/t/1.parquet", folder / "t")
    (folder / "t/link.parquet").symlink_to(SAMPLE / "later/t/2.parquet")
    with SAMPLE.bucket() as store:
        store.RequestHandlerClass = OneBucket
        with serving(store, "--source", "s3://missing/", "--source", f"file://{folder}/", "--discover") as server:
            until(lambda: server.act("sources")[0].get("search_gaps"), "the search of the absent bucket fails")
            yield folder, server


@pytest.mark.parametrize("message", SAMPLE.json("messages.json"), ids=lambda message: message["action"])
def test_a_request_gets_its_response(discovering, message):
    folder, server = discovering
    message = json.loads(json.dumps(message).replace("<FOLDER>", str(folder)))
    first, *_ = act(server.client, message["action"], message["request"])
    assert masked(json.loads(first), message["response"]) == message["response"]


def test_a_configured_node_keeps_its_tables_and_the_keys_of_its_results(tmp_path):
    with SAMPLE.new_node(tmp_path) as (_, node):
        admin = SAMPLE.user(node, "admin")
        assert_names_are_listed(SAMPLE, admin)
        admin.table("SELECT * FROM orders")
        bodies = {"erase": {"url": "s3://lake/none.parquet"}, "layout": {"url": "s3://lake/events/"}, "slot_map": {"ranges": True}, "table": {"url": "s3://lake/orders/"}}
        released = set((SAMPLE / "keys.txt").read_text().split())
        present = set()
        for action in {key.partition(".")[0] for key in released}:
            results = act(admin.client, action, bodies.get(action, {}), admin.options)
            present |= keys_of([json.loads(result) for result in results[: 1 if action == "probe" else None]], action)
    # The keys of `by_node` are the ids of nodes.
    assert {key.removesuffix(".*") for key in released} - present == set()


def test_the_listed_names_are_in_the_recorded_surface():
    """These lists were made without `surface.py`. `test_released.py` checks that the lines of `surface.txt` still hold."""

    def lines(name):
        return (SAMPLE / f"{name}.txt").read_text().splitlines()

    listed = {f"{kind} {line}" for kind in ("action", "function", "route") for line in lines(f"{kind}s")}
    for command, flags in (line.split(":") for line in lines("flags")):
        listed |= {f"flag {command} {flag}" for flag in flags.split()}
    for name, kind, *labels in map(str.split, lines("metrics") + lines("rare_metrics")):
        listed |= {f"metric {name} {kind}", *(f"metric {name} label {label}" for label in labels)}
    for table, columns in itertools.groupby((line.split(maxsplit=2) for line in lines("system")), key=lambda column: column[0]):
        listed |= {f"column {table} {name} at {at} is {kind}" for at, (_, name, kind) in enumerate(columns)}
    recorded = set((SAMPLE / "../surface.txt").read_text().splitlines())
    assert sorted(listed - recorded) == []
    assert set(lines("variables")) - {line.split()[-1] for line in recorded if " env " in line} == set()
