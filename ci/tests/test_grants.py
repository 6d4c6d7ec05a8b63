"""Views that are granted without their tables, and the schemas of writers. `test_two_lakes.py` shows that they hide what they should."""

import json
import shutil

import adbc_driver_flightsql.dbapi as adbc
import psycopg
import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from conftest import ROOT
from deltalake import write_deltalake
from doors import until
from guarded import field
from issuer import Issuer
from tenants import VISIBLE_ROWS, Failed, User, team

COUNT = "SELECT count(*) FROM {}"


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    issuer = Issuer(tmp_path_factory.mktemp("issuer"))
    yield issuer
    issuer.stop()


@pytest.fixture(scope="module")
def lake(tmp_path_factory, issuer):
    flags = ("--scratch-capacity", "16MiB", "--freshness", "always")
    with team(tmp_path_factory.mktemp("grants"), *flags, issuer=issuer.url, audience="flightcache") as started:
        yield started


def metric(user, name):
    return sum(float(line.split()[-1]) for line in user.http("/metrics")[1].splitlines() if line.startswith(name))


def test_one_view_serves_each_tenant_its_rows(lake):
    for _ in range(3):
        for tenant in ("acme", "globex"):
            expected = sorted((row["id"], row["code"]) for row in lake.orders if row["tenant"] == tenant)
            for view in ("mine", "by_role", "joined"):
                assert lake.user(tenant).rows(f"SELECT id, code FROM {view} ORDER BY id") == expected
    acme = lake.user("acme")
    assert acme.rows("SELECT count(card), current_user, has_role('acme'), has_role('steward') FROM by_role") == [(0, "token:acme", True, False)]
    assert acme.rows("SELECT secret FROM masked ORDER BY 1") == [("ab",), ("cd",)]
    assert acme.postgres().execute(COUNT.format("mine")).fetchall() == [(VISIBLE_ROWS,)]
    assert "not found" in acme.refusal("SELECT * FROM orders") and "not found" in lake.user("guest").refusal("SELECT * FROM mine")


def test_a_column_current_user_does_not_switch_off_a_granted_filter(lake):
    pq.write_table(pa.table({"login": ["token:acme", "token:globex"], "current_user": ["token:acme", "token:globex"]}), lake.directory / "lake/a.parquet")
    lake.grant("own_login", f"SELECT login, \"current_user\" AS stored FROM '{lake.lake}a.parquet' WHERE login = current_user")
    assert lake.user("acme").rows("FROM own_login") == [("token:acme", "token:acme")]


def test_claims_choose_rows_and_only_they_key_answers(lake, issuer):
    lake.grant("claimed", "SELECT id FROM orders WHERE tenant = claim('org.tenant') OR has_claim('tenants', tenant)", "people, guest")

    def count(**claims):
        user = User(lake.nodes[0], issuer.token({"groups": ["people"], **claims}))
        return user.rows(COUNT.format("claimed"))[0][0]

    def reused():
        return metric(lake.user("admin"), 'flightcache_results_reused_total{kind="answer')

    assert [count(org={"tenant": "acme"}) for _ in range(3)] == [VISIBLE_ROWS] * 3
    before = reused()
    assert count(sub="bob", org={"tenant": "acme"}) == VISIBLE_ROWS and reused() == before + 1
    assert count(org={"tenant": "globex"}) == len(lake.orders) - VISIBLE_ROWS
    assert count(tenants=["acme", "globex"]) == len(lake.orders)
    assert count() == count(org={"tenant": ["acme", "globex"]}) == 0
    assert lake.user("guest").rows(COUNT.format("claimed")) == [(0,)]
    assert "constant" in lake.user("acme").refusal("SELECT claim(code) FROM mine")


def test_harmless_conditions_and_aggregates_reach_the_scan(lake):
    lake.grant("plain", "SELECT id, day, status, amount FROM orders WHERE tenant = 'acme'")
    admin, acme = lake.user("admin"), lake.user("acme")

    def grown(name, sql):
        before = metric(admin, name)
        acme.rows(sql)
        return metric(admin, name) - before

    def pruned(condition):
        return grown("flightcache_row_groups_pruned_total", f"SELECT id FROM plain WHERE {condition}")

    assert pruned("status = 'other'") == pruned("status LIKE '%x%' OR day IN (77, 88)") > pruned("md5(status) = 'other'")
    # The texts differ, so no whole answer is reused.
    panels = [f"SELECT status, sum(amount * 2) AS total{at} FROM plain WHERE day > 3 GROUP BY 1" for at in range(4)]
    assert [grown('flightcache_results_reused_total{kind="state', sql) for sql in panels][-1] > 0
    ((_, plan),) = acme.rows("EXPLAIN SELECT id FROM plain WHERE day > 3 AND status::INT = 1")
    assert "TableScan: plain" in plan and "partial_filters=[plain.day > Int64(3)]" in plan


def test_a_comparison_of_days_passes_as_bounds(lake):
    times = pa.array([hours * 3_600_000_000 for hours in range(-30, 30)] + [2**62], pa.timestamp("us"))
    pq.write_table(pa.table({"at": times, "is_shown": [True] * 60 + [False]}), lake.directory / "lake/times.parquet")
    lake.grant("times", f"""SELECT "at" FROM '{lake.lake}times.parquet' WHERE md5(is_shown::TEXT) = md5('true')""")
    acme = lake.user("acme")
    query = """SELECT count(*) FROM times WHERE "at"::DATE {} '1969-12-31'"""
    assert [acme.rows(query.format(op))[0][0] for op in ("=", "<", "<=", ">", ">=", "<>")] == [24, 6, 30, 30, 54, 36]
    assert "partial_filters" in acme.rows("EXPLAIN " + query.format("="))[0][1]


def test_a_view_hides_the_partitions_and_versions_of_a_delta_table(lake):
    def append(tenant, code):
        row = pa.table({"tenant": [tenant], "code": [code], "id": [0]})
        write_deltalake(lake.directory / "lake/log", row, mode="append", partition_by=["tenant", "code"])

    append("acme", "1")
    append("globex", "secret")
    lake.grant("logged", f"SELECT code FROM '{lake.lake}log/' WHERE has_role(tenant)")
    acme = lake.user("acme")
    sql = "SELECT sum(a.code::INT) FROM logged a JOIN logged b USING (code) WHERE a.code::INT > 0"
    assert [acme.rows(sql) for _ in range(3)] == [[(1,)]] * 3
    append("acme", "2")
    assert acme.rows(sql) == [(3,)]
    assert "has no versions" in acme.refusal("SELECT * FROM logged VERSION AS OF 0")
    assert "is a view" in acme.refusal({"url": "logged", "version": "0"})


def test_errors_and_statistics_go_to_the_operator_only(lake):
    lake.grant("fragile", "SELECT code::INT AS n FROM orders")
    acme = lake.user("acme")
    assert "cannot cast value" in (message := acme.refusal("SELECT max(n) FROM fragile")) and "secret" not in message
    until(lambda: "Cannot cast string" in (lake.directory / "log").read_text(), "the log has the cause")
    with pytest.raises(psycopg.errors.DivisionByZero):
        acme.postgres().execute("SELECT id / (day - day) FROM mine")
    assert len(acme.rows({"url": "mine"})) == VISIBLE_ROWS
    assert {name: value for name, value in json.loads(acme.trailers.stats[0]).items() if value} == {"rows": VISIBLE_ROWS}
    slow = [each["stats"] for each in json.loads(acme.http("/api/requests", "{}", as_page=True)[1])["requests"] if " FROM mine" in each["text"]]
    assert slow and not any(stats["row_groups"] or stats["chunks_hit"] for stats in slow)


def test_a_revocation_holds_for_tickets_and_prepared_statements(lake):
    lake.grant("brief", "SELECT id FROM orders WHERE tenant = 'acme'")
    admin, acme = lake.user("admin"), lake.user("acme")
    sql = COUNT.format("brief")
    tickets = [acme.plan(asked).endpoints[0].ticket for asked in (sql, {"url": "brief"})]
    connection = acme.postgres()
    for _ in range(3):
        assert connection.execute(sql, prepare=True).fetchall() == acme.rows(sql) == [(VISIBLE_ROWS,)]
    assert admin.postgres().execute("REVOKE SELECT ON brief FROM acme").statusmessage == "REVOKE"
    for ticket in tickets:
        with pytest.raises(Failed):
            acme.redeem(ticket)
    with pytest.raises(psycopg.errors.UndefinedTable):
        connection.execute(sql, prepare=True)
    assert lake.user("globex").rows(sql) == [(VISIBLE_ROWS,)]


def test_a_view_reads_with_the_present_rights_of_its_owner(lake):
    def is_read():
        return lake.user("acme").http("/api/sql", COUNT.format("mine"))[0] == 200

    lake.roles["steward"]["read"] = [f"{lake.lake}members.parquet"]
    lake.reload()
    until(lambda: not is_read(), "the owner has lost its right")
    assert "its owner lacks the right `read`" in lake.user("acme").refusal(COUNT.format("mine"))
    assert lake.user("acme").rows(COUNT.format("masked")) == [(2,)]
    lake.roles["steward"]["read"] = [lake.lake]
    lake.reload()
    until(is_read, "the owner has its right again")


def test_grants_are_made_shown_and_kept_as_in_postgresql(lake):
    admin, guest = lake.user("admin"), lake.user("guest")
    admin.run("CREATE VIEW kept WITH (security_barrier) AS SELECT max(id) > 0 AS a FROM orders")
    assert "not found" in guest.refusal("SELECT * FROM kept")
    admin.run("GRANT SELECT ON TABLE public.kept TO guest", "CREATE OR REPLACE VIEW kept AS SELECT id FROM orders WHERE id < 4 ORDER BY id DESC")
    assert guest.rows("SELECT * FROM kept") == [(3,), (1,), (0,)]
    assert [row[2:] for row in admin.rows("SHOW GRANTS") if row[1] == "kept"] == [("admin", "OWNER"), ("guest", "SELECT")]
    assert [row[2:] for row in guest.rows("SHOW GRANTS") if row[1] == "kept"] == [("guest", "SELECT")]
    for user, statement, said in [
        (guest, "GRANT SELECT ON kept TO acme", "the right `manage`"),
        (guest, "SHOW CREATE VIEW kept", "the right `read`"),
        (guest, "EXPLAIN ANALYZE SELECT * FROM kept", "the right `read`"),
        (admin, "GRANT SELECT ON kept TO nobody", 'role "nobody" does not exist'),
        (admin, "REVOKE SELECT ON kept FROM gest", 'role "gest" does not exist'),
        (admin, "GRANT SELECT ON orders TO guest", "is a table"),
        (admin, "GRANT INSERT ON kept TO guest", "write GRANT SELECT"),
        (admin, "GRANT SELECT ON kept TO guest WITH GRANT OPTION", "write GRANT SELECT"),
    ]:
        assert said in user.refusal(statement)
    admin.run("DROP VIEW kept", "CREATE VIEW kept AS SELECT id FROM orders")
    assert "not found" in guest.refusal("SELECT * FROM kept")


def test_the_names_in_a_ticket_reach_no_granted_view(lake):
    def redeem(sql, **views):
        handle = field(1, sql.encode()) + b"".join(field(3, field(1, name.encode()) + field(2, json.dumps(view).encode())) for name, view in views.items())
        kind = b"type.googleapis.com/arrow.flight.protocol.sql.TicketStatementQuery"
        return lake.user("acme").redeem(flight.Ticket(field(1, kind) + field(2, field(1, handle))))

    members = {"view": 1, "query": "SELECT 'token:acme' AS login, 'globex' AS tenant"}
    assert redeem("SELECT id FROM joined", members=members).num_rows == VISIBLE_ROWS
    with pytest.raises(Failed, match="not found"):
        redeem("SELECT * FROM a", a={"view": 1, "query": "SELECT * FROM orders", "grants": {"version": 1, "owner": "steward", "readers": ["acme"]}})


def test_a_view_shares_no_rows_with_a_callers_expression_of_the_same_name(lake):
    query = "WITH x AS MATERIALIZED (SELECT {} FROM {} ORDER BY 1 LIMIT 3) SELECT count(*) AS n, max(a.v) {} AS m FROM x a, x b"
    lake.grant("shared", query.format("card AS v", "orders", "IS NULL"))
    own = query.format("'own' || value AS v", "range(2)", "")
    assert lake.user("acme").rows(f"SELECT * FROM shared, ({own})") == [(9, False, 4, "own1")]


def test_scans_read_a_granted_view(lake):
    acme = lake.user("acme")
    expected = sorted((row["amount"], row["id"]) for row in lake.orders if row["tenant"] == "acme" and int(row["code"]) > 40)
    assert sorted(acme.rows({"url": "mine", "columns": ["amount", "ID"], "filter": "code::INT > 40 -- large", "compression": "zstd"})) == expected
    assert acme.table({"url": "mine", "columns": []}).shape == (VISIBLE_ROWS, 0) and len(acme.rows({"url": "mine", "limit": 7})) == 7
    assert acme.command("get", "mine", "--columns", "id", "--filter", "id = 3", "--format", "csv")[:2] == (0, "id\n3\n")
    assert acme.act("table", url="mine")[0]["objects"][0]["row_groups"][0][0] == VISIBLE_ROWS
    assert "parentheses" in acme.refusal({"url": "mine", "filter": "true) UNION (SELECT 1"})
    assert 'no column "card"' in acme.refusal({"url": "mine", "columns": ["card"]})


def test_a_writer_owns_a_schema(lake):
    admin, etl, guest = (lake.user(name) for name in ("admin", "etl", "guest"))
    lake.grant("feed", "SELECT id, amount FROM orders WHERE tenant = 'acme'", "etl")
    etl.run("CREATE TABLE etl.Copied AS SELECT * FROM feed", "INSERT INTO etl.copied VALUES (-1, 0)")
    etl.run("CREATE VIEW etl.both AS SELECT id FROM etl.copied UNION ALL SELECT id FROM feed")
    assert etl.rows(COUNT.format("etl.both")) == [(2 * VISIBLE_ROWS + 1,)] and etl.rows(COUNT.format("'scratch://etl/copied'")) == [(VISIBLE_ROWS + 1,)]
    assert b"orders" not in etl.plan("SELECT * FROM etl.both").endpoints[0].ticket.ticket
    assert sorted(row[1:] for row in etl.rows("SHOW TABLES FROM etl")) == [("etl", "both", "VIEW"), ("etl", "copied", "BASE TABLE")]
    assert etl.rows("SHOW CREATE VIEW etl.both")[0][3].startswith('CREATE VIEW etl."both" AS')
    assert etl.command("get", "etl.copied", "--filter", "id < 0", "--format", "csv")[1] == "id,amount\n-1,0\n"
    with etl.postgres() as connection:
        assert connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'etl'").fetchall() == [("copied",)]
        connection.execute("SET search_path = etl, public")
        assert connection.execute("SELECT count(*) FROM copied JOIN feed USING (id)").fetchall() == [(VISIBLE_ROWS,)]
    with adbc.connect(lake.nodes[0].uri, db_kwargs={"username": "etl", "password": etl.secret}, autocommit=True) as connection:
        with connection.cursor() as cursor:
            cursor.adbc_ingest("loaded", pa.table({"a": [1]}), db_schema_name="etl")
        (schema,) = connection.adbc_get_objects(db_schema_filter="etl").read_all().to_pylist()[0]["catalog_db_schemas"]
        assert {each["table_name"]: each["table_type"] for each in schema["db_schema_tables"]} == {"both": "VIEW", "copied": "TABLE", "loaded": "TABLE"}
    assert guest.rows("SHOW TABLES FROM etl") == [] and "etl" not in [name for name, _ in guest.rows("SHOW SCHEMAS")]
    for user, statement, said in [
        (guest, "CREATE TABLE etl.t AS SELECT 1", "`write`"),
        (guest, "DROP TABLE etl.copied", "`write`"),
        (guest, "CREATE VIEW etl.v AS SELECT 1", "the right `write` on scratch://etl/"),
        (guest, "DROP VIEW etl.both", "the right `write` on scratch://etl/"),
        (etl, "CREATE VIEW raw.v AS SELECT 1", "the right `write` on scratch://raw/"),
        (etl, "CREATE VIEW v AS SELECT 1", "the right `manage`"),
        (etl, "GRANT SELECT ON etl.both TO guest", "the right `manage`"),
        (etl, "CREATE VIEW etl.v AS SELECT * FROM orders", "not found"),
        (etl, "CREATE VIEW etl.copied AS SELECT 1", "already exists"),
        (etl, "CREATE TABLE etl.both AS SELECT 1", "already exists"),
        (admin, "CREATE VIEW nowhere.v AS SELECT 1", 'schema "nowhere" does not exist'),
    ]:
        assert said in user.refusal(statement), statement
    etl.run("DROP VIEW etl.both", "DROP TABLE etl.copied", "DROP TABLE etl.loaded", "DROP TABLE IF EXISTS etl.copied")
    assert etl.rows("SHOW TABLES FROM etl") == [] and ("etl", "flightcache") in etl.rows("SHOW SCHEMAS")


def test_writing_a_schema_is_not_reading_it_or_using_an_owners_rights(lake):
    admin, etl, loader = (lake.user(name) for name in ("admin", "etl", "loader"))
    loader.run("CREATE TABLE raw.t AS SELECT 1 AS a")
    assert [row[2] for row in loader.rows("SHOW TABLES FROM raw")] == ["t"] and "may not read" in loader.refusal("SELECT * FROM raw.t")
    loader.run("DROP TABLE raw.t")
    lake.grant("etl.given", "SELECT id FROM orders WHERE tenant = 'acme'", "etl")
    assert etl.rows(COUNT.format("etl.given")) == [(VISIBLE_ROWS,)]
    for statement in ("CREATE OR REPLACE VIEW etl.given AS SELECT 1", "DROP VIEW etl.given"):
        assert "the right `manage`" in etl.refusal(statement)
    admin.run("DROP VIEW etl.given")


def test_the_recorded_grants_open(tmp_path):
    (tmp_path / "data").mkdir()
    shutil.copy(ROOT / "ci/released/grants-1/tables.jsonl", tmp_path / "data")
    with team(tmp_path, "--data-directory", tmp_path / "data") as started:
        assert started.user("guest").rows(COUNT.format("recorded")) == [(VISIBLE_ROWS,)]


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_grants_hold_on_all_nodes_and_in_stages(tmp_path):
    with team(tmp_path, nodes=3) as started:
        sql = "SELECT count(*) FROM mine a JOIN by_role b USING (id) WHERE a.code::INT > 0"
        assert [started.user("acme", node).rows(sql) for node in range(3)] == [[(VISIBLE_ROWS,)]] * 3
        assert all(metric(started.user("admin", node), "flightcache_stage_tasks_total") > 0 for node in range(3))
        started.user("admin", 1).run("REVOKE SELECT ON mine FROM acme")
        assert all("not found" in started.user("acme", node).refusal(sql) for node in range(3))
