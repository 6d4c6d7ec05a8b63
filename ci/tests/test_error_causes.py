"""An error keeps its cause on the way from any node to any door, and its message is free of the libraries' wrappers."""

import json
import re
import urllib.error
import urllib.request

import conftest
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import ERRORS, Doors, cluster

ROW_GROUPS = 12
# The codes are those of PostgreSQL's manual, appendix A. The texts have the words of other errors.
EXPRESSIONS = {"1 / zero": "22012", "large + large": "22003", "word::int": "22P02", "extract(year FROM word::date)": "22007"}
WORD = "flightcache error, denied: ambiguous overflow took longer than"
PLACES = [
    "SELECT id FROM t WHERE id = {id} AND {expression} > 0",
    "SELECT sum({expression}) FROM t WHERE id = {id}",
    "SELECT word, count(*) FROM (SELECT DISTINCT * FROM t) d WHERE CASE WHEN id = {id} THEN {expression} END > random() GROUP BY word",
]
WRAPPERS = r"ParserError|TokenizerError|rule '|caused by|(Arrow|Cast|Execution|External|Schema|Internal) error|during planning|\w \{ \w+: |Span\("


@pytest.fixture(scope="module")
def flags(tmp_path_factory):
    directory = tmp_path_factory.mktemp("causes")
    columns = {"id": range(ROW_GROUPS), "zero": [0] * ROW_GROUPS, "large": [2**62] * ROW_GROUPS, "word": [WORD] * ROW_GROUPS}
    pq.write_table(pa.table(columns), directory / "t.parquet", row_group_size=1)
    (directory / "server.toml").write_text(f'[tables]\nt = "file://{directory}/t.parquet"\n')
    return "--source", f"file://{directory}/", "--config", directory / "server.toml", "--postgres", "127.0.0.1:0", "--scratch-capacity", "8MiB"


@pytest.fixture(scope="module")
def node(flags):
    with cluster(conftest, 1, *flags, env={}) as [node]:
        yield node


def state_of(connection, sql):
    with pytest.raises(psycopg.Error) as failed:
        connection.execute(sql)
    return failed.value.sqlstate


@pytest.mark.parametrize("one_node", ["1GiB", "1B"], ids=["at the owners", "in stages"])
def test_a_cause_arrives_from_any_node(flags, one_node):
    with cluster(conftest, 2, *flags, env={}, one_node=one_node) as nodes:
        # Both nodes are asked about one row group, so one of them is not its owner.
        for node in nodes:
            with psycopg.connect(node.postgres, user="analyst", autocommit=True) as connection:
                for number, (expression, state) in enumerate(EXPRESSIONS.items()):
                    for place in PLACES:
                        sql = place.format(id=number, expression=expression)
                        assert state_of(connection, sql) == state, sql


def test_a_cause_arrives_from_views_and_writes(node):
    with psycopg.connect(node.postgres, user="analyst", autocommit=True) as connection:
        connection.execute("CREATE TABLE made (n int); CREATE VIEW v AS SELECT n FROM made")
        for sql, state in [
            ("CREATE TABLE made (n int)", "42P07"),
            ("CREATE TABLE nowhere.made (n int)", "3F000"),
            ("CREATE VIEW v AS SELECT 1", "42P07"),
            ("CREATE VIEW w AS SELECT nothing FROM t", "42703"),
            ("CREATE TABLE other AS SELECT 1 / zero AS n FROM t", "22012"),
            ("INSERT INTO made SELECT word FROM t", "22P02"),
            ("INSERT INTO made SELECT large FROM t", "22003"),
            ("INSERT INTO made (nothing) VALUES (1)", "42703"),
            ("SELECT id AS a, zero AS a FROM t ORDER BY a", "42702"),
        ]:
            assert state_of(connection, sql) == state, sql
        connection.execute("CREATE OR REPLACE VIEW v AS SELECT n FROM made; DROP TABLE made; CREATE TABLE made (other int)")
        assert state_of(connection, "SELECT * FROM v") == "42703"


@pytest.mark.parametrize(("sql", "status", "said"), [
    ("SELECT 1 +", 400, "syntax error: Expected: an expression"),
    ("SELECT 'a", 400, "syntax error: Unterminated string"),
    (f"SELECT '{WORD}'::int", 400, WORD),
    ("SELECT 1 / 0", 400, "division by zero"),
    ("SELECT id FROM t WHERE word::int > 0", 400, WORD),
    ("SELECT sum(large * large) FROM t", 400, "overflow in multiplication"),
    ("SELECT word ~ '(' FROM t", 400, "invalid regular expression"),
    ("SELECT date_diff(1)", 400, "date_diff does not take"),
    ("SELECT round('a', true, 1)", 400, "round"),
    ("SELECT id + word FROM t", 400, "Cannot coerce"),
    ("SELECT id FROM t WHERE id = ANY (SELECT 1) COLLATE x", 400, "upported"),
    ("SELECT nothing FROM t", 404, "nothing"),
])
def test_a_message_is_plain_at_every_door(node, sql, status, said):
    doors = Doors(node, None)
    with doors.connection, pytest.raises(ERRORS) as by_flight:
        doors.execute(sql)
    with pytest.raises(urllib.error.HTTPError) as by_http:
        urllib.request.urlopen(urllib.request.Request(f"{node.admin}/api/sql", sql.encode(), {"Content-Type": "application/sql"}))
    with psycopg.connect(node.postgres, user="analyst") as connection, pytest.raises(psycopg.Error) as by_postgres:
        connection.execute(sql)
    message = json.load(by_http.value)["error"]
    assert by_http.value.code == status and said in message and message in str(by_flight.value)
    assert not re.search(WRAPPERS, f"{message}\n{by_postgres.value}")
