"""The ways to ask a server about a lake, and the servers and stores that the lakes' tests share."""

import collections
import contextlib
import json
import subprocess
import time

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as flight


class Refused(Exception):
    """The command line ended with an error."""


ERRORS = (flight.FlightError, pa.ArrowException, OSError, adbc.Error, Refused)


def until(condition, what):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.01)


def statement(ask, table):
    if ask.sql:
        return ask.sql.replace("{t}", table)
    columns = ", ".join(name if name.islower() else f'"{name}"' for name in ask.columns) if ask.columns else "*"
    return f"SELECT {columns} FROM {table}" + (f" WHERE {ask.filter}" if ask.filter else "")


def scan_of(ask):
    return {name: value for name, value in [("columns", ask.columns), ("filter", ask.filter)] if value is not None}


class Doors:
    """Clients of one server. Each door takes a URL and an `Ask`, and returns a table; `None` if it cannot ask that."""

    def __init__(self, server, program):
        self.server = server
        self.program = program
        self.connection = adbc.connect(server.uri, autocommit=True)
        self.clients = {}

    def do_get(self, url, ask):
        return None if ask.sql else self.server.scan(url, **scan_of(ask))

    def endpoints(self, url, ask):
        if ask.sql:
            return None
        info = self.server.client.get_flight_info(flight.FlightDescriptor.for_command(json.dumps({"url": url, **scan_of(ask)})))
        return pa.concat_tables([pa.Table.from_batches([], info.schema), *map(self.redeem, info.endpoints)])

    def redeem(self, endpoint):
        uri = endpoint.locations[0].uri.decode() if endpoint.locations else ""
        if not uri.startswith("grpc"):
            return self.server.client.do_get(endpoint.ticket).read_all()
        if uri not in self.clients:
            self.clients[uri] = flight.connect(uri)
        return self.clients[uri].do_get(endpoint.ticket).read_all()

    def execute(self, text):
        with self.connection.cursor() as cursor:
            cursor.adbc_statement.set_sql_query(text)
            stream, _ = cursor.adbc_statement.execute_query()
            return pa.RecordBatchReader._import_from_c(stream.address).read_all()

    def flight_sql(self, url, ask):
        return self.execute(statement(ask, f"'{url}'" if "://" in url else url))

    def scan_or_sql(self, url, ask):
        return self.flight_sql(url, ask) if ask.sql else self.do_get(url, ask)

    def run(self, *words):
        done = subprocess.run([self.program, "--server", self.server.uri, *words], capture_output=True)
        if done.returncode:
            raise Refused(done.stderr.decode())
        return done.stdout

    def command_line(self, url, ask):
        options = [f"--{name}={','.join(value) if name == 'columns' else value}" for name, value in scan_of(ask).items()]
        words = ["sql", statement(ask, f"'{url}'")] if ask.sql else ["get", url, *options]
        return pa.ipc.open_stream(self.run(*words, "--format", "arrow")).read_all()


def comparable(value):
    """A value that can be hashed, and whose NaN equals NaN."""
    if isinstance(value, dict):
        return frozenset((name, comparable(item)) for name, item in value.items())
    if isinstance(value, list | tuple):
        return tuple(map(comparable, value))
    return "not a number" if value != value else value


def rows_of(table):
    return list(zip(*(column.to_pylist() for column in table.columns), strict=True))


def fault(door, url, ask, errors=ERRORS):
    """What is wrong with a door's answer; `None` if nothing is."""
    try:
        table = door(url, ask)
    except errors as error:
        message = str(error).split("gRPC client debug context")[0]
        return None if ask.refusal and all(word in message for word in ask.refusal) else f"refused: {message}"
    if table is None:
        return None
    rows = rows_of(table)
    if ask.refusal or collections.Counter(map(comparable, rows)) != collections.Counter(map(comparable, ask.rows)):
        return f"got {rows}"
    types = {name: table.schema.field(name).type for name in ask.types}
    return None if types == ask.types else f"got the types {types}"


def check(doors, directory, asks, errors=ERRORS, before=lambda: None):
    """Asks everything at every door, and fails with all faults. `before` runs before each request."""
    faults = collections.defaultdict(list)
    for ask in asks:
        url = directory if ask.url is None else f"{directory}/{ask.url}"
        for door in doors:
            before()
            if found := fault(door, url, ask, errors):
                faults[f"{statement(ask, repr(url))}\n  expected {ask.refusal or ask.rows} {ask.types or ''}"].append(f"  {door.__name__}: {found}")
    assert not faults, "\n".join(line for question, answers in faults.items() for line in (question, *answers))


def write(directory, files):
    for key, data in files.items():
        path = directory / key
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return f"file://{directory}"


def upload(s3, directory, files):
    for key, data in files.items():
        # Left to itself, pyarrow compresses what it writes to a key such as `a.parquet.gz`.
        with s3.fs.open_output_stream(f"lake/{directory}/{key}", compression=None) as out:
            out.write(data)
    return f"s3://lake/{directory}"


@contextlib.contextmanager
def cluster(harness, size, *flags, env, one_node="1B"):
    """Servers of one cluster, once all of them own slots. `harness` is the module with `Server`, which has another name in python/tests."""
    first = harness.free_ports(size)
    addresses = [f"127.0.0.1:{first + at}" for at in range(size)]
    # By default, however little a statement reads, all nodes have a part in it.
    shared = ("--cluster", f"lakes-{first}", "--seed", *addresses, "--sql-one-node", one_node, "--detection-bound", "1m")
    nodes = []

    def is_whole(node):
        listed = subprocess.run([harness.BIN / "flightcache", "--server", node.uri, "nodes", "--json"], capture_output=True, check=True)
        return [each["state"] == "active" and each["slots_owned"] == each["slots_preferred"] > 0 for each in json.loads(listed.stdout)] == [True] * size

    try:
        for address in addresses:
            nodes.append(harness.Server(*flags, *(("--gossip", address, *shared) if size > 1 else ()), env=env))
        until(lambda: size == 1 or time.sleep(0.2) or all(map(is_whole, nodes)), "the cluster forms")
        yield nodes
    finally:
        for node in nodes:
            node.process.kill()
            node.process.wait()
