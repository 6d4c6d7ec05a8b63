"""Two lakes differ only in what is hidden from some users. Whatever those ask, by any door, the responses are equal."""

import json
import random
import re

import psycopg
import pyarrow.flight as flight
import pytest
from conftest import seed
from doors import rows_of, write
from tenants import Failed, team
from writers import by_pyarrow

ROW_VIEWS = ["mine", "by_role", "joined", "totals"]
HARMLESS = ["id < {n}", "id = {n}", "id IN ({n}, 1, 4, 7)", "code LIKE 'sec%'", "amount > 1000", "code = '0' OR id > {n}", "upper(code) <> '7'"]
# These fail for some hidden row, and for no visible one.
PROBES = [
    "code::INT > 9",
    "1000 / amount > 3",
    "amount * 4 > 100",
    "regexp_like('7', code)",
    "CASE WHEN id % 3 = 1 THEN 1 / (id - id) ELSE 1 END = 1",
    "id IN (SELECT value FROM range(900) WHERE value / amount >= 0)",
]
SHAPES = [
    "SELECT count(*), min(id), max(amount) FROM {v} WHERE {c}",
    "SELECT id, code FROM {v} WHERE {c} ORDER BY code::INT, id LIMIT 5",
    "SELECT code::INT % 3 AS k, sum(amount * 4), max(1000 / amount) FROM {v} WHERE {c} GROUP BY 1",
    "SELECT value, count(*), sum(amount) FROM {v} JOIN range(20) ON code::INT = value WHERE {c} GROUP BY 1",
    "SELECT count(*) FROM (SELECT code::INT + amount AS n FROM {v} WHERE {c} UNION ALL SELECT n FROM parsed WHERE n > 3) WHERE n > 100",
    "SELECT id, rank() OVER (ORDER BY 1000 / amount, id) FROM {v} WHERE {c} ORDER BY id LIMIT 3",
    "SELECT value FROM range(9) WHERE EXISTS (SELECT 1 FROM {v} WHERE code::INT = value AND {c})",
    "EXPLAIN SELECT id FROM {v} JOIN masked ON code = secret WHERE {c}",
]
STATEMENTS = [
    *(f"{form} SELECT * FROM {view}" for form in ("EXPLAIN VERBOSE", "EXPLAIN ANALYZE", "EXPLAIN FORMAT tree", "DESCRIBE") for view in ("mine", "masked")),
    *(f"SELECT {column} FROM mine" for column in ("card", "cart", "orders.card", "note_1", "input_file_name()")),
    *(f"SELECT {column} FROM masked" for column in ("tenant", "input_file_name()", "file_row_index()")),
    "SELECT count(*) FROM mine WHERE file_row_index() < 5 AND input_file_name() LIKE '%1%'",
    *(f"SHOW {what}" for what in ("TABLES", "VIEWS", "SCHEMAS", "GRANTS", "CREATE VIEW mine", "CREATE TABLE orders", "COLUMNS FROM by_role")),
    *(f"SELECT * FROM information_schema.{table}" for table in ("tables", "views", "columns")),
    *(f"SELECT * FROM pg_catalog.{table}" for table in ("pg_class", "pg_views", "pg_attribute")),
    "SELECT pg_get_viewdef('mine')",
    "SELECT id FROM mine ORDER BY orders.card",
    "SELECT * FROM orders",
    "SELECT * FROM order",
    "SELECT * FROM masked",
    "SELECT * FROM by_role",
    "SELECT * FROM parsed WHERE n = 7",
    "SELECT * FROM mine VERSION AS OF 0",
    "SELECT * FROM read_parquet('mine', filename = true)",
    "SELECT count(*) FROM mine",
    # Only the statistics of hidden rows keep these from pruning every row group.
    "SELECT id FROM mine WHERE amount > 1000000",
    "SELECT id FROM mine WHERE id > 3000",
    "SELECT max(secret::INT) FROM masked",
    "SELECT sum(status::INT) FROM mine",
    "SELECT id FROM mine WHERE id > (SELECT max(id) - 9 FROM mine) AND 1000 / amount > (SELECT min(code::INT) - 99 FROM mine)",
    "SELECT count(*) FROM mine WHERE id > (SELECT max(secret::INT) FROM masked)",
    "SELECT count(*) FROM mine WHERE id = 1 AND (random()::TEXT || 'x')::INT > 0",
    "SELECT column_name, min, max, count FROM (SUMMARIZE mine)",
]
SCANS = [{}, {"columns": []}, {"columns": ["card"]}, {"columns": ["ID"], "filter": "code::INT > 40"}, {"filter": "cart > ''"}, {"rows": [0]}, {"version": "0"}]
ACTIONS = [("sources", {}), ("list", {}), *((name, {"url": url}) for name in ("table", "info", "list", "warm") for url in ("mine", "masked", "orders"))]


def statements(rng, count):
    def condition():
        parts = [rng.choice(PROBES), *rng.sample(HARMLESS + PROBES, rng.randrange(3))]
        return " AND ".join(f"({part})" for part in rng.sample(parts, len(parts))).format(n=rng.randrange(1_800))

    return [rng.choice(SHAPES).format(v=rng.choice(ROW_VIEWS), c=condition()) for _ in range(count)]


def by_flight(user, asked):
    info = user.plan(asked)
    (endpoint,) = info.endpoints
    # The ticket of a statement has a random id.
    ticket = re.sub(rb'"\x10.{16}', b"", endpoint.ticket.ticket, count=1, flags=re.DOTALL)
    table = user.redeem(endpoint.ticket)
    schema = table.schema.to_string(truncate_metadata=False)
    stats = {name: value for name, value in json.loads(user.trailers.stats[0]).items() if name != "encode_us"}
    return ticket, info.total_records, info.total_bytes, info.app_metadata, schema, sorted(map(repr, rows_of(table))), stats, user.trailers.warnings


def by_postgres(connection, sql):
    notices = []

    def note(notice):
        notices.append(notice.message_primary)

    connection.add_notice_handler(note)
    try:
        cursor = connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate, str(error), notices
    finally:
        connection.remove_notice_handler(note)
    return cursor.statusmessage, sorted(map(repr, cursor.fetchall())), notices


def by_http(user, sql):
    status, body = user.http("/api/sql", sql)
    assert status == 200 or sql in STATEMENTS or "acme_totals" in sql, body
    return status, sorted(re.findall(r"[^,\[\]\n]+", body))


def by_page(user, sql):
    status, body = user.http("/api/sql", json.dumps({"statement": sql}), as_page=True)
    answer = json.loads(body)
    # Statistics have times too, which only a granted view conceals.
    stats = {name: value for name, value in answer.get("stats", {}).items() if not name.endswith("_us")}
    return status, answer | {"elapsed_ms": None, "rows": sorted(map(repr, answer.get("rows", []))), "stats": stats}


def by_command(user, *words):
    status, output, errors = user.command(*words)
    return status, sorted(output.splitlines()), errors


def own_usage(user):
    """The page's lists. Of the finished requests, only the names of their counters are kept."""
    figures = json.loads(user.http("/api/figures")[1])
    requests = json.loads(user.http("/api/requests", "{}", as_page=True)[1])["requests"]
    of_views = [each for each in requests if re.match("SELECT .* FROM (mine|by_role|joined|totals) ", each["text"])]
    # A statement that is refused before it opens a view hides nothing. Its record has its CPU time only if its thread was charged first.
    stats = [each["stats"] | ({} if each["outcome"] == "ok" else {"cpu_us": 0}) for each in of_views]
    counted = {name for each in stats for name, value in each.items() if value and name != "rows"}
    lists = [figures[key] for key in ("table_usage", "hottest", "tables", "sources", "warm")]
    return counted, lists, user.rows("SELECT url, chunks, store_bytes FROM system.usage")


def app_metadata(user, scan):
    with user.calling() as client:
        return {chunk.app_metadata and chunk.app_metadata.to_pybytes() for chunk in client.do_get(flight.Ticket(json.dumps(scan).encode()), user.options)}


def learned(started, name, asked, node):
    user = started.user(name, node)
    responses = {}

    def note(door, *arguments):
        try:
            response = door(*arguments)
        except Failed as error:
            response = str(error)
        responses[f"{name}, {door.__name__}: {arguments[1:]}"] = response

    with user.postgres() as connection:
        for sql in asked:
            note(by_flight, user, sql)
            note(by_postgres, connection, sql)
            note(by_page, user, sql)
        for sql in asked[::3]:
            note(by_http, user, sql)
    for scan in SCANS:
        note(by_flight, user, {"url": "mine", **scan})
    note(app_metadata, user, {"url": "mine"})
    note(by_command, user, "get", "mine", "--filter", "id > 1700")
    note(by_command, user, "sql", "SELECT id FROM mine WHERE id > 3000")
    note(own_usage, user)
    for action, body in ACTIONS:
        note(lambda _, action, body: user.act(action, **body), user, action, body)
    with user.calling() as client:
        responses[f"{name}, flights"] = len(list(client.list_flights(options=user.options)))
    return responses


@pytest.mark.quick("1-*")
@pytest.mark.seconds(45)
@pytest.mark.parametrize(("nodes", "count"), [(1, 12), (3, 40)])
def test_users_learn_the_same_of_both_lakes(tmp_path, nodes, count):
    probes = statements(random.Random(seed(46)), count)

    def responses(hidden_seed):
        with team(tmp_path / str(hidden_seed), "--freshness", "always", nodes=nodes, seed=seed(5), hidden_seed=hidden_seed) as started:
            # Folders that do not fit the table's shape cause a warning.
            for at in range(1 + hidden_seed % 2):
                write(started.directory / "lake/orders", {f"secret-{hidden_seed}-{at}/a.parquet": by_pyarrow({"id": [-1], "tenant": ["nobody"]})})
            started.grant("acme_totals", "SELECT status, count(*) AS n FROM orders WHERE tenant = 'acme' GROUP BY 1", "etl")
            assert all(started.user("admin").refusal(f"SELECT count(*) FROM orders WHERE {probe}") for probe in PROBES)
            asked = {"acme": STATEMENTS + probes, "etl": ["SELECT * FROM acme_totals", *STATEMENTS[::4]], "guest": STATEMENTS[::5]}
            return {door: response for at, name in enumerate(asked) for door, response in learned(started, name, asked[name], at % nodes).items()}

    first, second = responses(seed(1)), responses(seed(1) + 1)
    assert {door: (response, second[door]) for door, response in first.items() if response != second[door]} == {}
    assert all("shape" in repr(first[f"acme, {door}: {('SELECT count(*) FROM mine',)}"]) for door in ("by_flight", "by_postgres", "by_page"))
    # Both lakes have rows that fail the probes, so equal errors would be no proof.
    assert [first[door] for sql in probes if isinstance(first[door := f"acme, by_flight: {(sql,)}"], str)] == []
    assert [door for door, response in first.items() if re.search("secret-|card-|/lake/orders|Internal", repr(response))] == []
