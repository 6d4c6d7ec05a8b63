"""The life cycle of a request, as a table of promises by doors: revocation, audit lines, metrics and warnings."""

import collections
import contextlib
import http.client
import json
import signal
import time
import urllib.error
import urllib.request

import adbc_driver_flightsql.dbapi as adbc
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from access import digest_of, section
from bucket import bucket
from conftest import Server
from counted import parquet
from doors import ERRORS, Refused, until
from guarded import descriptor
from outage import Switch
from pyarrow import flight
from test_sharing import Member, metric

FAILURES = (*ERRORS, psycopg.Error, http.client.HTTPException)
# More bytes than the sockets and the clients buffer.
ROWS = 8_000
TEXT = "x" * 5_000
# A check of the rights holds for one second.
RENEWED_AFTER = 1.1


def connect(server, user):
    host, port = server.postgres.removeprefix("postgresql://").split("/")[0].rsplit(":", 1)
    return psycopg.connect(host=host, port=port, user=user, password=user, dbname="flightcache", autocommit=True)


def post(server, user, statement, accept="application/json", **fields):
    headers = {"Authorization": f"Bearer {user}", "Content-Type": "application/json", "Accept": accept}
    return urllib.request.urlopen(urllib.request.Request(f"{server.admin}/api/sql", json.dumps({"statement": statement, **fields}).encode(), headers))


# Each door reads a table, and yields counts of rows as they arrive.
def scan(server, user, table):
    for chunk in server.client.do_get(flight.Ticket(json.dumps({"url": table})), Member(server, user).options):
        yield chunk.data.num_rows


def exchange(server, user, table):
    writer, reader = server.client.do_exchange(flight.FlightDescriptor.for_command(b"flightcache.exchange.v1+json"), Member(server, user).options)
    writer.write_metadata(json.dumps({"scans": [{"tag": 1, "scan": {"url": table}}]}).encode())
    writer.done_writing()
    for chunk in reader:
        responses = json.loads(chunk.app_metadata.to_pybytes())
        if responses.get("errors"):
            raise Refused(responses["errors"])
        yield sum(responses["counts"])


def flight_sql(server, user, table):
    options = Member(server, user).options
    for chunk in server.client.do_get(server.client.get_flight_info(descriptor(f"SELECT * FROM {table}"), options).endpoints[0].ticket, options):
        yield chunk.data.num_rows


def driver(server, user, table):
    options = {"adbc.flight.sql.authorization_header": f"Bearer {user}"}
    with adbc.connect(server.uri, db_kwargs=options, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.adbc_statement.set_sql_query(f"SELECT * FROM {table}")
        stream, _ = cursor.adbc_statement.execute_query()
        with pa.RecordBatchReader._import_from_c(stream.address) as batches:
            yield from (batch.num_rows for batch in batches)


def held_cursor(server, user, table):
    with contextlib.closing(connect(server, user)) as connection:
        connection.execute(f"DECLARE c CURSOR WITH HOLD FOR SELECT * FROM {table}")
        yield connection.execute("FETCH 1 FROM c").rowcount
        # This row is in the batch that the server holds already.
        yield connection.execute("FETCH 1 FROM c").rowcount
        yield connection.execute("FETCH ALL FROM c").rowcount


def portal(server, user, table):
    with contextlib.closing(connect(server, user)) as connection:
        yield from (1 for _ in connection.cursor().stream(f"SELECT * FROM {table} WHERE id >= %s", ["0"]))


def copy(server, user, table):
    with contextlib.closing(connect(server, user)) as connection, connection.cursor().copy(f"COPY (SELECT * FROM {table}) TO STDOUT") as lines:
        yield from (1 for _ in lines)


def over_http(server, user, table):
    with post(server, user, f"SELECT * FROM {table}", "application/x-ndjson") as lines:
        for line in lines:
            if line.startswith(b'{"error"'):
                raise Refused(line)
            yield 1


SQL_DOORS = [flight_sql, driver, held_cursor, portal, copy, over_http]
DOORS = [scan, exchange, *SQL_DOORS]


class Guarded(Server):
    """A server with the tables `open` and `salaries`. Each user has a role of its own name, and that name as its token."""

    def __init__(self, directory, lake, roles, *flags, env=None):
        self.directory, self.lake = directory, lake
        self.configure(roles)
        with (directory / "log").open("w") as log:
            super().__init__("--source", lake, "--config", directory / "server.toml", "--postgres", "127.0.0.1:0", *flags, env=env, log=log)

    def configure(self, roles):
        named = [{"name": name, "read": [self.lake + url for url in urls], "tokens": {name: digest_of(name)}} for name, urls in roles.items()]
        named = [{**role, "manage": role["name"] == "root"} for role in named]
        tables = "".join(f'{name} = "{self.lake}{name}/"\n' for name in ("open", "salaries"))
        (self.directory / "next.toml").write_text(f"[tables]\n{tables}{section(named)}")
        (self.directory / "next.toml").replace(self.directory / "server.toml")

    def audited(self, user):
        lines = [json.loads(line) for line in (self.directory / "log").read_text().splitlines(keepends=True) if '"target":"audit"' in line and line[-1] == "\n"]
        return [line for line in lines if line["who"] == f"token:{user}"]


@contextlib.contextmanager
def on_files(directory, roles, rows=ROWS):
    for name in ("open", "salaries"):
        (directory / "lake" / name).mkdir(parents=True)
        pq.write_table(pa.table({"id": range(rows), "text": [TEXT] * rows}), directory / "lake" / name / "0.parquet", row_group_size=100)
    server = Guarded(directory, f"file://{directory}/lake/", {"root": [""], **roles}, "--sql-statements", "64", "--reuse", "off")
    try:
        yield server
    finally:
        server.process.kill()
        server.process.wait()


def outcome(rows):
    try:
        return sum(rows)
    except FAILURES:
        return "refused"


@pytest.mark.parametrize("doors", [[scan, held_cursor], pytest.param(DOORS, marks=pytest.mark.slow)], ids=["two", "all"])
def test_what_is_revoked_ends_open_reads_and_nothing_else_does(tmp_path, doors):
    # The user, its table, and whether it may go on.
    cases = [("removed", "open", False), ("narrowed", "salaries", False), ("revoked", "granted", False), ("orphaned", "dropped", False), ("kept", "open", True)]
    cases += [("outdated", "replaced", False), ("redeployed", "same", True)]
    roles = {"removed": [""], "narrowed": [""], "kept": [""], **{user: ["none/"] for user in ("revoked", "orphaned", "outdated", "redeployed")}}
    with on_files(tmp_path, roles) as server:
        root = Member(server, "root")
        for view, user in [("granted", "revoked"), ("dropped", "orphaned"), ("replaced", "outdated"), ("same", "redeployed")]:
            root.sql(f"CREATE VIEW {view} AS SELECT * FROM salaries")
            root.sql(f"GRANT SELECT ON {view} TO {user}")
        # An exchange reads no views.
        reads = {(user, door.__name__): door(server, user, table) for user, table, _ in cases for door in doors if door != exchange or roles[user] == [""]}
        first = {key: next(rows) for key, rows in reads.items()}
        for user, count in collections.Counter(user for user, _ in reads).items():
            until(lambda: sum(line["outcome"] == "started" for line in server.audited(user)) == count, "open reads are audited")  # noqa: B023

        root.sql("REVOKE SELECT ON granted FROM revoked")
        root.sql("DROP VIEW dropped")
        root.sql("CREATE OR REPLACE VIEW replaced AS SELECT * FROM salaries WHERE id < 10")
        root.sql("CREATE OR REPLACE VIEW same AS SELECT * FROM salaries")
        del roles["removed"]
        server.configure({**roles, "root": [""], "narrowed": ["open/"], "kept": ["open/"], "new": ["open/"]})
        server.process.send_signal(signal.SIGHUP)
        until(lambda: outcome(flight_sql(server, "new", "(SELECT 1) AS t")) == 1, "the roles are reloaded")
        time.sleep(RENEWED_AFTER)

        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            next(reads["revoked", "held_cursor"])
        del reads["revoked", "held_cursor"]
        may_go_on = {user: is_kept for user, _, is_kept in cases}
        assert {key: outcome(rows) for key, rows in reads.items()} == {key: ROWS - first[key] if may_go_on[key[0]] else "refused" for key in reads}
        until(lambda: sum(line["what"].startswith("refused") for line in server.audited("narrowed")) == len(doors), "each revocation has a line")
        assert not [line for line in server.audited("kept") if line["outcome"] not in ("ok", "started")]


def test_each_denial_has_one_line_with_who_what_and_why(tmp_path):
    users = [door.__name__ for door in DOORS]
    with on_files(tmp_path, {user: ["open/"] for user in [*users, "dropper"]}, rows=1) as server:
        for door, user in zip(DOORS, users, strict=True):
            assert [outcome(door(server, user, table)) for table in ("salaries", "nothing")] == ["refused"] * 2
            url = f"{server.lake}salaries/"
            assert outcome(door(server, user, f"'{url}'" if door in SQL_DOORS else url)) == "refused"
        with pytest.raises(urllib.error.HTTPError, match="403"):
            post(server, "dropper", "DROP TABLE salaries")
        server.stop()
        [dropped] = server.audited("dropper")
        assert dropped["what"] == "refused DROP TABLE salaries" and "manage" in dropped["outcome"]
        for door, user in zip(DOORS, users, strict=True):
            lines = [line for line in server.audited(user) if "salaries" in line["what"] + line["urls"] and line["outcome"] not in ("started", "some failed")]
            assert [(line["urls"], line["what"].split()[0]) for line in lines] == [("salaries", "refused"), (url, "refused")], user
            assert "no right" in lines[0]["outcome"] and "may not read" in lines[1]["outcome"]
            assert door not in SQL_DOORS or "SELECT * FROM salaries" in lines[0]["what"]


def test_failures_in_planning_are_counted_and_stale_rows_are_marked(tmp_path):
    with bucket() as store, contextlib.closing(Switch(store.env["AWS_ENDPOINT_URL"])) as switch:
        # A damaged file fails in planning as an outage does, but without retries.
        store.objects.update({"open/0.parquet": parquet({"id": [1]}), "salaries/0.parquet": b"PAR1 and no footer"})
        flags = ("--freshness", "always", "--stale-if-error", "1h")
        server = Guarded(tmp_path, "s3://lake/", {"root": [""]}, *flags, env={**store.env, "AWS_ENDPOINT_URL": switch.endpoint})

        def warnings():
            notices = []
            with connect(server, "root") as connection, post(server, "root", "SELECT * FROM open") as response:
                connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
                assert connection.execute("SELECT * FROM open").fetchall() == [(1,)]
                codes = [warning["code"] for warning in json.load(response).get("warnings", [])]
                return ["stale" in notice for notice in notices], response.headers["flightcache-warning"], codes

        def failures():
            methods = ("sql", "do_get", "get_flight_info")
            return sum(metric(server, f'flightcache_requests_total{{method="{method}",status="corrupt"}}') for method in methods)

        try:
            assert warnings() == ([], None, [])
            doors = [scan, flight_sql, held_cursor, portal, copy, over_http]
            for count, door in enumerate(doors, 1):
                assert outcome(door(server, "root", "salaries")) == "refused"
                assert failures() == count, door.__name__
            switch.set("refused")
            assert warnings() == ([True], "stale", ["stale"])
        finally:
            server.stop()
        assert ["salaries" in line["what"] + line["urls"] for line in server.audited("root") if line["outcome"] == "corrupt"] == [True] * len(doors)


def test_csv_is_guarded_and_work_asks_the_scheduler(tmp_path):
    with on_files(tmp_path, {"scanner": [""], "analyst": [""]}, rows=1_000) as server:
        statement = """SELECT '=6*7' AS "@a", -1 AS n"""
        assert post(server, "root", statement, "text/csv").read() == b"'@a,n\n'=6*7,-1\n"
        assert post(server, "root", statement, "text/csv", exact_csv=True).read() == b"@a,n\n=6*7,-1\n"
        assert json.load(post(server, "root", statement))["rows"] == [{"@a": "=6*7", "n": -1}]

        # Only the scheduler charges processor time. The scan is warm and the statement has no table, so no load is charged instead.
        assert [sum(scan(server, user, "open")) for user in ("root", "root", "scanner")] == [1_000] * 3
        post(server, "analyst", "SELECT max(value % 7) FROM generate_series(1, 100000)").read()
        charged = "SELECT DISTINCT user_name FROM system.usage WHERE cpu_seconds > 0 AND user_name IN ('token:scanner', 'token:analyst')"
        until(lambda: len(Member(server, "root").sql(charged)) == 2, "both have held a core")
