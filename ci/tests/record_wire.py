"""Records what a build's clients and server send each other: python ci/tests/record_wire.py BUILT CHECKOUT FOLDER

BUILT is a folder with the programs and lib_native.so of CHECKOUT. FOLDER is new. It gets the object that is read, one ticket of each
kind, and two responses with a chunk set, as length-delimited FlightData messages.
"""

import concurrent.futures
import datetime
import decimal
import functools
import json
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time

import grpc
import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import flight
from sample_store import sample_store
from surface import install_package

URL = "s3://lake/types.parquet"
ROWS = 3000
# `test_released.py` computes what each of them must return.
CLIENTS = {
    "share": f"cache.scan('{URL}', columns=['text', 'id'], filter='id % 500 = 1').to_arrow()",
    "scan": f"cache.scan('{URL}', columns=['id', 'price'], filter='id >= 10', limit=3, in_one_request=True).to_arrow()",
    "rows": f"cache.scan('{URL}', columns=['id', 'text'], rows=[2999, 0, 7]).to_arrow()",
    "predicate-1": f"""cache.sql("SELECT id FROM '{URL}' WHERE kind IN ('bus', 'tram') AND id < 20 AND text LIKE 'trip%'").to_arrow()""",
    "aggregation-1": f"""cache.sql("SELECT kind, sum(id), count(text) FROM '{URL}' GROUP BY kind").to_arrow()""",
}
STATEMENT = f"SELECT max(id) AS last FROM '{URL}'"


def table():
    """Columns that bring out as many encodings as possible."""
    noise = random.Random(1)

    def column(value, data_type=None):
        return pa.array([value(row) for row in range(ROWS)], data_type)

    return pa.table(
        {
            "id": column(lambda row: row),
            "offset": column(lambda row: 10**12 + noise.randrange(1000)),
            "signed": column(lambda row: noise.randrange(-60, 60), pa.int32()),
            "outliers": column(lambda row: 2**40 if row % 700 == 0 else noise.randrange(200), pa.uint64()),
            "runs": column(lambda row: row // 100 * 1_000_000_007),
            "constant": column(lambda row: 7),
            "nothing": column(lambda row: None, pa.int64()),
            "price": column(lambda row: noise.randrange(100_000) / 100 if row % 11 else None),
            "noise": column(lambda row: noise.random(), pa.float32()),
            "amount": column(lambda row: decimal.Decimal(noise.randrange(10**6)) / 100, pa.decimal128(15, 2)),
            "day": column(lambda row: datetime.date(2026, 1, 1) + datetime.timedelta(days=row % 365)),
            "at": column(lambda row: (1_800_000_000 + noise.randrange(10**6)) * 10**6, pa.timestamp("us", "UTC")),
            "kind": column(lambda row: ["bus", "taxi", "tram"][row % 3]),
            "text": column(lambda row: f"trip {row} from station {row * row % 997}" if row % 7 else None),
            "bytes": column(lambda row: b"key-%d" % (row % 40)),
            "flag": column(lambda row: row % 2 == 0 if row % 5 else None),
            "list": column(lambda row: list(range(row % 4)) if row % 5 else None, pa.list_(pa.int32())),
        }
    )


class Proxy(grpc.GenericRpcHandler):
    """Passes calls on to `channel`, and keeps each DoGet's request and the messages of its response."""

    def __init__(self):
        self.channel = None
        self.gets = []

    def service(self, call):
        return grpc.stream_stream_rpc_method_handler(functools.partial(self.forward, call.method))

    def forward(self, method, requests, context):
        [request] = requests
        headers = [(name, value) for name, value in context.invocation_metadata() if name.startswith("flightcache")]
        messages = list(self.channel.unary_stream(method)(request, metadata=headers))
        if method.endswith("/DoGet"):
            self.gets.append((request, messages))
        yield from messages


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def record(built, checkout, folder, site):
    pq.write_table(table(), folder / "types.parquet", compression="zstd")
    install_package(built, checkout, site)
    proxy = Proxy()
    front = grpc.server(concurrent.futures.ThreadPoolExecutor(8), [proxy])
    location = f"grpc+tcp://127.0.0.1:{front.add_insecure_port('127.0.0.1:0')}"
    front.start()

    def ask(*command):
        proxy.gets.clear()
        subprocess.run(command, env={**os.environ, "PYTHONPATH": str(site)}, stdout=subprocess.DEVNULL, check=True)
        [get] = proxy.gets
        return get

    def ask_python(code):
        return ask(sys.executable, "-c", f"import flightcache; cache = flightcache.connect('{location}'); {code}")

    def record_response(state):
        _, messages = ask_python(f"cache.scan('{URL}').to_arrow()")
        (folder / f"chunks-2-{state}.flight").write_bytes(b"".join(varint(len(message)) + message for message in messages))

    command = [built / "flightcache-server", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--advertise", location, "--source", "s3://lake/"]
    with (
        sample_store({"types.parquet": (folder / "types.parquet").read_bytes()}) as store,
        subprocess.Popen(command, env={**os.environ, **store.env}, stdout=subprocess.PIPE, text=True) as server,
    ):
        try:
            address = server.stdout.readline().split()[2].removeprefix("flight=")
            proxy.channel = grpc.insecure_channel(address.removeprefix("grpc+tcp://"))
            client = flight.connect(address)
            record_response("cold")
            # A second request has the chunks encoded, in the background.
            ask_python(f"cache.scan('{URL}').to_arrow()")
            while json.loads(next(client.do_action(flight.Action("flightcache.stats", b"{}"))).body.to_pybytes())["in_flight_bytes"]:
                time.sleep(0.1)
            record_response("warm")
            requests = {name: ask_python(code)[0] for name, code in CLIENTS.items()}
            requests["flight-sql"] = ask(built / "flightcache", "--server", location, "sql", STATEMENT)[0]
            for name, request in requests.items():
                (folder / f"{name}.ticket").write_bytes(flight.Ticket.deserialize(request).ticket)
        finally:
            server.terminate()
            front.stop(None)


if __name__ == "__main__":
    built, checkout, folder = map(pathlib.Path, sys.argv[1:])
    folder.mkdir()
    with tempfile.TemporaryDirectory() as site:
        record(built, checkout, folder, pathlib.Path(site))
