"""DuckDB or ClickHouse as a side of a benchmark. It reads requests as lines of JSON, and responds in Arrow IPC.

The argument is JSON: the engine, a timeout for statements, and a directory to spill to. The first response
holds the engine's version, or says why the engine could not be loaded.
"""

import json
import os
import secrets
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

# DuckDB keeps data and footers in memory, and never checks whether a file has changed.
CACHING = {"enable_http_metadata_cache": "true", "parquet_metadata_cache": "true", "validate_external_file_cache": "NO_VALIDATION"}
# Macros that give DuckDB's functions their DataFusion names, so that all engines can run the same SQL.
MACROS = [
    "date_bin(width, moment, origin) AS time_bucket(width, moment, origin)",
    "approx_distinct(x) AS approx_count_distinct(x)",
    "approx_percentile_cont(x, fraction) AS approx_quantile(x, fraction)",
]


@dataclass
class Response:
    table: Any = None
    text: str = ""
    seconds: float = 0
    error: Exception | None = None


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def read_parquet(urls: list[str]) -> str:
    return f"read_parquet([{', '.join(map(literal, urls))}], binary_as_string = true)"


class DuckDb:
    def __init__(self, settings: dict[str, Any], extensions: list[str]) -> None:
        # Imported here, so that a missing package is reported to the benchmark as an error response.
        import duckdb

        self.version = f"DuckDB {duckdb.__version__}"
        # Choose the faster DuckDB API. From version 2 on, `execute` makes an extra copy of the rows. In version 1, `sql` binds each statement twice.
        self.has_fast_relations = not duckdb.__version__.startswith("1.")
        self.timeout_s = settings["timeout_s"]
        self.has_own_tables = settings["engine"] in ("duckdb-tables", "duckdb-server")
        # Extensions are loaded from installed Python wheels, so DuckDB's automatic downloads are turned off.
        config = {"autoinstall_known_extensions": False, "autoload_known_extensions": False, "temp_directory": settings["spill"]}
        self.connection = duckdb.connect(config=config)
        for name in extensions:
            path = files(f"duckdb_extension_{name}") / "extensions" / f"v{duckdb.__version__}" / f"{name}.duckdb_extension"
            self.connection.execute(f"LOAD {literal(str(path))}")
        for name, value in CACHING.items():
            self.connection.execute(f"SET GLOBAL {name} = {literal(value)}")
        for macro in MACROS:
            self.connection.execute(f"CREATE MACRO {macro}")

    def session(self) -> Any:
        cursor = self.connection.cursor()
        # The progress bar would go to standard output, between the responses.
        cursor.execute("SET enable_progress_bar = false")
        return cursor

    def sessions(self, count: int) -> list[Any]:
        return [self.session() for _ in range(count)]

    def use_endpoint(self, address: str) -> None:
        """Configures the S3 endpoint, which checks no signatures. Keys are set anyway, so that DuckDB does not look for the host's credentials."""
        keys = "KEY_ID 'bench', SECRET 'bench', REGION 'us-east-1'"
        self.connection.execute(f"CREATE SECRET (TYPE s3, ENDPOINT {literal(address)}, URL_STYLE 'path', USE_SSL false, {keys})")

    def register(self, name: str, urls: list[str]) -> None:
        self.session().execute(f"CREATE OR REPLACE {'TABLE' if self.has_own_tables else 'VIEW'} {name} AS SELECT * FROM {read_parquet(urls)}")

    def insert(self, name: str, urls: list[str]) -> None:
        self.session().execute(f"INSERT INTO {name} SELECT * FROM {read_parquet(urls)}")

    def query(self, session: Any, sql: str) -> Response:
        timer = threading.Timer(self.timeout_s, session.interrupt)
        timer.daemon = True
        timer.start()
        try:
            started = time.perf_counter()
            table = (session.sql(sql) if self.has_fast_relations else session.execute(sql)).to_arrow_table()
            return Response(table, seconds=time.perf_counter() - started)
        finally:
            timer.cancel()


class DuckDbServer(DuckDb):
    """DuckDB's server, which speaks the protocol Quack on loopback. A second DuckDB in this process is the client.

    The client has its best settings. It keeps its HTTP connections, and attaches the server once for each session, because the statements of
    one attachment wait for each other. It sends each statement whole, so the server computes all of it.
    """

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__(settings, ["httpfs", "quack"])
        self.client = DuckDb(settings, ["httpfs", "quack"])
        self.client.connection.execute("SET GLOBAL httpfs_connection_caching = true")
        self.attached: list[tuple[Any, str]] = []
        # The server does not accept port 0.
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = literal(f"quack:127.0.0.1:{free.getsockname()[1]}")
        self.token = literal(secrets.token_hex())
        self.connection.execute(f"CALL quack_serve({self.address}, token = {self.token})")

    def sessions(self, count: int) -> list[Any]:
        for at in range(len(self.attached), count):
            cursor = self.client.session()
            cursor.execute(f"ATTACH {self.address} AS server_{at} (TOKEN {self.token})")
            self.attached.append((cursor, f"server_{at}"))
        return self.attached[:count]

    def query(self, session: Any, sql: str) -> Response:
        cursor, server = session
        return super().query(cursor, f"FROM {server}.query({literal(sql)})")


class ClickHouse:
    def __init__(self, settings: dict[str, Any]) -> None:
        import chdb
        from chdb.session import Session

        self.version = f"ClickHouse {chdb.engine_version} (chdb {chdb.__version__})"
        self.connection = Session(settings["spill"])
        # Standard SQL: an outer join pads with NULLs.
        self.connection.query("SET join_use_nulls = 1")
        self.connection.query(f"SET max_execution_time = {settings['timeout_s']}")

    def sessions(self, count: int) -> list[Any]:
        return [self.connection] * count

    def register(self, name: str, urls: list[str]) -> None:
        # Put the common directory before the `{a,b}` pattern, because ClickHouse treats a pattern that begins with a brace as a relative path.
        directory = os.path.commonpath(urls)
        glob = urls[0] if len(urls) == 1 else directory + "/{" + ",".join(os.path.relpath(url, directory) for url in urls) + "}"
        self.connection.query(f"CREATE OR REPLACE VIEW {name} AS SELECT * FROM file({literal(glob)}, Parquet)")

    def query(self, session: Any, sql: str) -> Response:
        import pyarrow

        started = time.perf_counter()
        table = pyarrow.ipc.open_file(session.query(sql, "Arrow").bytes()).read_all()
        return Response(table, seconds=time.perf_counter() - started)


def query(engine: DuckDb | ClickHouse, session: Any, sql: str) -> Response:
    started = time.perf_counter()
    try:
        return engine.query(session, sql)
    except Exception as error:
        return Response(seconds=time.perf_counter() - started, error=error)


def handle(engine: Any, request: dict[str, Any]) -> list[Response]:
    """Handles one request. The lists of statements in `sessions` run concurrently. Each statement gets a response, and a final response has the total
    time.
    """
    if "sessions" in request:
        sessions = engine.sessions(len(request["sessions"]))
        started = time.perf_counter()
        with ThreadPoolExecutor(max(len(sessions), 1)) as threads:
            done = list(threads.map(lambda session, texts: [query(engine, session, sql) for sql in texts], sessions, request["sessions"]))
        return [*(response for responses in done for response in responses), Response(seconds=time.perf_counter() - started)]
    if "endpoint" in request:
        engine.use_endpoint(request["endpoint"])
    elif "threads" in request:
        engine.connection.execute(f"SET GLOBAL threads = {request['threads']}")
    elif "insert" in request:
        engine.insert(request["insert"], request["urls"])
    else:
        engine.register(request["name"], request["urls"])
    return [Response()]


def respond(response: Response) -> None:
    body = response.text.encode()
    if response.table is not None:
        import pyarrow

        sink = pyarrow.BufferOutputStream()
        with pyarrow.ipc.new_stream(sink, response.table.schema) as writer:
            writer.write_table(response.table)
        body = bytes(sink.getvalue())
    error = response.error
    header = {"bytes": len(body), "seconds": response.seconds, "error": None if error is None else f"{type(error).__name__}: {error}"}
    sys.stdout.buffer.write(json.dumps(header).encode() + b"\n" + body)
    sys.stdout.buffer.flush()


def start(settings: dict[str, Any]) -> DuckDb | ClickHouse:
    if settings["engine"] == "clickhouse":
        return ClickHouse(settings)
    if settings["engine"] == "duckdb-server":
        return DuckDbServer(settings)
    return DuckDb(settings, ["httpfs"] if settings["engine"] == "duckdb-s3" else [])


def main() -> None:
    settings = json.loads(sys.argv[1])
    try:
        import pyarrow  # noqa: F401

        engine = start(settings)
    except Exception as error:
        respond(Response(error=error))
        return
    respond(Response(text=engine.version))
    for line in sys.stdin:
        try:
            responses = handle(engine, json.loads(line))
        except Exception as error:
            responses = [Response(error=error)]
        for response in responses:
            respond(response)


main()
