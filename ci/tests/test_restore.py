"""A dump is replayed as far as it safely can be, and no further."""

import json
import subprocess

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import BIN, ROOT, Server
from test_definitions import Site, dump, may_read

SAMPLE = ROOT / "ci/released/dump-1/dump.sql"
TITLE = "-- Flightcache's created definitions. Replay them with `flightcache sql --file FILE`.\n"
# Each reads the table `sales` or `shop.stock`.
DEPENDENTS = {
    "upper": "FROM SALES",
    "above": "FROM upper",
    "qualified": "SELECT (SELECT max(id) FROM flightcache.public.sales) AS id",
    "quoted": "FROM 'sales'",
    "pivoted": "FROM (SELECT 1 AS k, id FROM sales) PIVOT (sum(id) FOR k IN (1))",
    "recursive": "WITH sales AS (FROM sales) FROM sales",
    "unioned": "SELECT 1 AS id UNION TABLE sales",
    "dotted": "FROM Shop.Stock",
    "slashed": 'FROM "shop/stock"',
    "in_postgres WITH (dialect = 'postgres')": "SELECT id::text ~ '1' AS one FROM public.sales",
}
# Each has the word `sales`, and reads something else.
HEALTHY = {
    "by_column": "SELECT id AS sales, 'sales' AS word FROM orders AS sales",
    "by_cte": "WITH sales AS (FROM orders) FROM sales",
    "of_postgres WITH (dialect = 'postgres')": "SELECT id::text ~ '1' AS sales FROM orders",
}


class Lake(Site):
    """The lake has tables that are discovered as `sales` and `shop.stock`, and the folders that created tables of these names read."""

    def __init__(self, directory):
        super().__init__(directory)
        for folder in ("sales", "shop/stock", "shop/towns", "old/sales", "old/stock"):
            (directory / "lake" / folder).mkdir(parents=True)
            pq.write_table(pa.table({"id": [1]}), directory / "lake" / folder / "a.parquet")

    def write(self, views):
        super().write(views)
        self.config.write_text("discover = true\n" + self.config.read_text())

    def replay(self, user, script):
        (self.directory / "dump.sql").write_bytes(script.encode() if isinstance(script, str) else script)
        return user.command("sql", "--file", self.directory / "dump.sql")


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path)


def listed(errors, verdict):
    return [line.removeprefix(f"{verdict}: ").replace('"', "") for line in errors.splitlines() if line.startswith(f"{verdict}: ")]


def views(user):
    return {name for name, in user.rows("SELECT table_name FROM information_schema.views")}


@pytest.mark.parametrize("is_released", [False, True])
def test_healthy_definitions_return_and_no_name_changes_its_meaning(lake, is_released):
    with lake.serving() as (admin, *_):
        admin.rows("FROM shop.towns")
        for name, folder in [("sales", "sales"), ("shop.stock", "stock")]:
            admin.run(f"CREATE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION '{lake.lake}old/{folder}/'")
        for name, query in (DEPENDENTS | HEALTHY).items():
            name, _, options = name.partition(" ")
            admin.run(f'CREATE VIEW "{name}" {options} AS {query}', f'ALTER VIEW "{name}" OWNER TO steward', f'GRANT SELECT ON "{name}" TO red')
        for rule, table in [("gone", "SALES"), ("dotted", "shop.stock"), ("defined", json.dumps({"url": "sales"})), ("kept", "orders")]:
            admin.run(f"CREATE OR REPLACE WARM RULE {rule} ON '{table}'")
        before = dump(admin)
    script = before.replace(" Dump version 1.", "") if is_released else before
    (lake.directory / "lake/old").rename(lake.directory / "old")
    healthy = {name.split()[0] for name in HEALTHY}
    with lake.serving("other") as (admin, red, _):
        code, _, errors = lake.replay(admin, script)
        assert code == 1 and [line.split()[3] for line in listed(errors, "failed")] == ["sales", "shop/stock"], errors
        assert len(listed(errors, "skipped")) == 3 * len(DEPENDENTS) + 3 and "statements were not restored" in errors
        assert views(admin) == healthy and all(may_read(red, name) for name in healthy)
        assert [rule["name"] for rule in admin.act("warm_rules")[0]] == ["kept"]
    (lake.directory / "old").rename(lake.directory / "lake/old")
    with lake.serving("other") as (admin, *_):
        assert lake.replay(admin, script)[::2] == (0, "") and dump(admin) == before


@pytest.mark.parametrize(("folder", "skipped"), [("old/sales", 0), ("gone", 1)])
def test_a_table_over_a_name_waits_for_that_name(lake, folder, skipped):
    create = "CREATE EXTERNAL TABLE {} STORED AS PARQUET LOCATION '{}';"
    script = TITLE + create.format("alias", "target") + create.format("target", f"{lake.lake}{folder}/")
    server = Server("--source", lake.lake, env={})
    try:
        done = subprocess.run([BIN / "flightcache", "--server", server.uri, "sql"], input=script, capture_output=True, text=True)
    finally:
        server.stop()
    assert done.returncode == len(listed(done.stderr, "skipped")) == skipped, done.stderr


def test_no_grant_runs_without_its_view_and_its_owner(lake):
    script = TITLE + """
        CREATE VIEW taken AS FROM orders; ALTER VIEW taken OWNER TO steward; GRANT SELECT ON taken TO red;
        CREATE VIEW lacking AS SELECT price FROM orders; CREATE VIEW over_lacking AS FROM lacking;
        CREATE VIEW unowned AS FROM orders; ALTER VIEW unowned OWNER TO nobody; GRANT SELECT ON unowned TO red;
        CREATE VIEW owned AS FROM orders; ALTER VIEW owned OWNER TO steward; GRANT SELECT ON owned TO nobody; GRANT SELECT ON owned TO red;
    """
    with lake.serving() as (admin, red, _):
        admin.run("CREATE VIEW taken AS SELECT -id FROM orders")
        code, _, errors = lake.replay(admin, "-- Warning: this may not be all.\n" + script)
        assert (code, len(listed(errors, "failed")), len(listed(errors, "skipped"))) == (1, 4, 4), errors
        assert views(red) == {"owned"} and views(admin) == {"taken", "unowned", "owned"}


def test_only_the_definitions_of_a_known_dump_go_on(lake):
    statements = "CREATE VIEW a AS FROM missing; CREATE VIEW b AS SELECT 1;"
    with lake.serving() as (admin, *_):
        for script, cause in [
            (statements, "missing"),
            (f"SELECT 1;\n{TITLE}{statements}", "missing"),
            (f"{TITLE}FROM missing; CREATE VIEW b AS SELECT 1;", "not run: CREATE VIEW b"),
            (f"{TITLE}CREATE VIEW a AS FROM missing; CREATE TABLE c AS SELECT 1; CREATE VIEW b AS SELECT 1;", "not run: CREATE TABLE c"),
            (f"{TITLE}-- Dump version 2.\nCREATE VIEW b AS SELECT 1;", "version is 2"),
        ]:
            code, _, errors = lake.replay(admin, script)
            assert code == 1 and cause in errors and not views(admin), errors


def test_a_lost_connection_ends_the_replay(lake):
    """The server is killed once the first statement is done. Output that nobody reads holds the command line back until then."""
    script = TITLE + "SELECT repeat('x', 1000000);" + "".join(f"CREATE VIEW v{n} AS SELECT 1;" for n in range(3))
    (lake.directory / "dump.sql").write_text(script)
    with lake.serving() as (admin, *_):
        (lake.directory / "token").write_text(admin.secret)
        command = [BIN / "flightcache", "--server", lake.server.uri, "--token-file", lake.directory / "token", "sql", "--format", "csv"]
        with subprocess.Popen([*command, "--file", lake.directory / "dump.sql"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as replay:
            replay.stdout.read(100_000)
            lake.server.process.kill()
            lake.server.stop = lake.server.process.wait
            lake.server.stop()
            errors = replay.communicate()[1].decode()
    assert replay.returncode == 1 and len(listed(errors, "failed")) == 1 and "not run: CREATE VIEW v2" in errors, errors


@pytest.mark.parametrize(("line_end", "encoding"), [("\n", "utf-8"), ("\r\n", "utf-16"), ("\r", "utf-8-sig")])
def test_the_recorded_dump_is_restored_as_shells_save_it(lake, line_end, encoding):
    recorded = SAMPLE.read_text().replace("s3://lake/", lake.lake)
    with lake.serving() as (admin, red, _):
        assert lake.replay(admin, recorded.replace("\n", line_end).encode(encoding))[::2] == (0, "")
        assert red.rows("FROM totals") == [(15, "two\nlines")]
        assert dump(admin).splitlines()[2:] == recorded.splitlines()[2:]
