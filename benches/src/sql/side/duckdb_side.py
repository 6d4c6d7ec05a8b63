"""DuckDB as a side of the benchmark. It reads requests as lines of JSON, and responds in Arrow IPC.

The argument is the format of the tables. The first response says whether DuckDB and its extensions could be loaded.
"""

import json
import sys
from importlib.resources import files
from typing import Any

# In the order in which they must be loaded.
EXTENSIONS = {"parquet": ["httpfs"], "iceberg": ["httpfs", "avro", "iceberg"], "delta": ["httpfs", "delta"]}
# DuckDB keeps data and footers in memory, and never checks whether a file has changed.
CACHING = {"enable_http_metadata_cache": "true", "parquet_metadata_cache": "true", "validate_external_file_cache": "NO_VALIDATION"}


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


class Engine:
    def __init__(self, table_format: str) -> None:
        # Imported here, so that a missing package becomes a response.
        import duckdb
        import pyarrow

        self.arrow = pyarrow
        self.format = table_format
        # Extensions come from their wheels. DuckDB must download none.
        self.connection = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
        for name in EXTENSIONS[table_format]:
            path = files(f"duckdb_extension_{name}") / "extensions" / f"v{duckdb.__version__}" / f"{name}.duckdb_extension"
            self.connection.execute(f"LOAD {literal(str(path))}")
        # The progress bar would go to standard output, between the responses.
        for name, value in {**CACHING, "enable_progress_bar": "false"}.items():
            self.connection.execute(f"SET {name} = {literal(value)}")

    def handle(self, request: dict[str, Any]) -> bytes:
        if "sql" in request:
            return self.query(request["sql"])
        if "endpoint" in request:
            self.use_endpoint(request["endpoint"])
        else:
            self.register(request["name"], request["urls"])
        return b""

    def use_endpoint(self, address: str) -> None:
        """The endpoint checks no signature. Without keys, the Delta extension would look for the host's."""
        keys = "KEY_ID 'bench', SECRET 'bench', REGION 'us-east-1'"
        self.connection.execute(f"CREATE SECRET (TYPE s3, ENDPOINT {literal(address)}, URL_STYLE 'path', USE_SSL false, {keys})")

    def register(self, name: str, urls: list[str]) -> None:
        """`urls` are the files of a plain table, or the directory of an Iceberg or Delta table."""
        if self.format == "parquet":
            source = f"read_parquet([{', '.join(map(literal, urls))}], binary_as_string = true)"
        elif self.format == "iceberg":
            # Without a version, DuckDB reads the hint again for each scan.
            hint = literal(f"{urls[0]}metadata/version-hint.text")
            [(version,)] = self.connection.execute(f"SELECT content FROM read_text({hint})").fetchall()
            source = f"iceberg_scan({literal(urls[0].rstrip('/'))}, version = {literal(version)})"
        else:
            # With a pinned snapshot, DuckDB does not look for new commits. It still reads the known ones again for each scan.
            source = f"delta_{name}"
            self.connection.execute(f"ATTACH {literal(urls[0])} AS {source} (TYPE delta, READ_ONLY, PIN_SNAPSHOT)")
        self.connection.execute(f"CREATE VIEW {name} AS SELECT * FROM {source}")

    def query(self, sql: str) -> bytes:
        table: Any = self.connection.execute(sql).to_arrow_table()
        sink = self.arrow.BufferOutputStream()
        with self.arrow.ipc.new_stream(sink, table.schema) as writer:
            writer.write_table(table)
        return bytes(sink.getvalue())


def respond(body: bytes = b"", error: Exception | None = None) -> None:
    header = {"bytes": len(body), "error": None if error is None else f"{type(error).__name__}: {error}"}
    sys.stdout.buffer.write(json.dumps(header).encode() + b"\n" + body)
    sys.stdout.buffer.flush()


def main() -> None:
    try:
        engine = Engine(sys.argv[1])
    except Exception as error:
        respond(error=error)
        return
    respond()
    for line in sys.stdin:
        try:
            respond(engine.handle(json.loads(line)))
        except Exception as error:
            respond(error=error)


main()
