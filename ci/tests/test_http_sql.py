"""SQL over HTTP, as scripts use it."""

import csv
import http.client
import io
import json
import urllib.parse
from decimal import Decimal

import pyarrow as pa
import pytest
from beside_postgres import TABLES, TYPES, as_arrow, serving

FORMATS = {
    "application/json": lambda body: json.loads(body)["rows"],
    "application/x-ndjson": lambda body: [json.loads(line) for line in body.splitlines()],
    "text/csv": lambda body: list(csv.DictReader(io.StringIO(body.decode(), newline=""), strict=True)),
    "application/vnd.apache.arrow.stream": lambda body: pa.ipc.open_stream(body).read_all().to_pylist(),
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("http"), "--scratch-capacity", "64MiB") as server:
        yield server


def post(server, body, **headers):
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(server.admin).netloc, timeout=60)
    headers = {"Content-Type": "application/json" if isinstance(body, dict) else "application/sql"} | headers
    connection.request("POST", "/api/sql", json.dumps(body) if isinstance(body, dict) else body.encode(), headers)
    return connection.getresponse()


def rows(server, statement, **more):
    return json.load(post(server, {"statement": statement, **more}))["rows"]


@pytest.mark.parametrize("accept", FORMATS)
def test_no_format_loses_a_digit_or_a_character(server, accept):
    response = post(server, "SELECT * FROM types ORDER BY k", Accept=f"text/html, */*;q=0.1, {accept}")
    assert response.headers["Content-Type"].startswith(accept)
    found = FORMATS[accept](response.read())
    for name in ("i64", "u64", "d38", "d76"):
        assert [Decimal(row[name]) for row in found[:2]] == list(TYPES[name][2:]), name
        assert not isinstance(found[1][name], int) or "arrow" in accept, "JavaScript would round it"
    assert [row["s"] for row in found[:2]] == list(TYPES["s"][2:]) and len(found) == 3
    if "arrow" in accept:
        assert [row["zoned"] for row in found] == as_arrow(TABLES["types"])["zoned"].to_pylist()
    assert len(FORMATS[accept](post(server, "SELECT * FROM range(20000)", Accept=accept).read())) == 20_000
    assert FORMATS[accept](post(server, "SELECT 1 WHERE false", Accept=accept).read()) == []


def test_the_shape_of_json(server):
    statement = "SELECT f64, ts, zoned, bytes, place, ints, i32, 1 AS k, 2 AS k FROM types WHERE i32 = 7"
    response = json.load(post(server, {"statement": statement, "time_zone": "Europe/Paris"}))
    assert response["columns"][:2] == [{"name": "f64", "type": "double precision"}, {"name": "ts", "type": "timestamp without time zone"}]
    assert response["row_count"] == 1 and response["rows"] == [{
        "f64": "NaN", "ts": "9999-12-31T23:59:59.999999", "zoned": "1880-01-01T00:09:21+00:09:21", "bytes": "\\x", "place": {"city": None, "zip": 2},
        "ints": [], "i32": 7, "k": 1, "k:1": 2,
    }]


def test_parameters_are_values(server):
    statement = "SELECT id FROM events WHERE kind = ? AND day > ? AND price < ? AND ok = ? AND (? IS NULL) AND id = ANY (?) ORDER BY 1"
    assert rows(server, statement, parameters=["view", "2024-06-01", 99.5, True, None, [12, 27, 28, 87]]) == [{"id": 12}, {"id": 27}]
    assert rows(server, "SELECT $text AS a", parameters={"text": "'; DROP TABLE events"}) == [{"a": "'; DROP TABLE events"}]
    assert rows(server, "SELECT ? AS a, ? AS b", parameters=[0.1 + 0.2, "1" * 30]) == [{"a": 0.1 + 0.2, "b": "1" * 30}]
    exact = {"u": 2**64 - 1, "d": "0.0000000001"}
    assert rows(server, "SELECT k FROM types WHERE u64 = $u AND d38 = $d", parameters=exact) == [{"k": 2}]
    assert json.load(post(server, {"statement": "CREATE TABLE made AS SELECT * FROM events WHERE id < ?", "parameters": [5]}))["row_count"] == 5


@pytest.mark.parametrize(("body", "headers", "status", "cause"), [
    ("SELECT * FROM nothing", {}, 404, "nothing"),
    ("SELECT 1 / (id - id) FROM events", {}, 400, "zero"),
    ({"statement": "SELECT ?"}, {}, 400, "not bound"),
    ({"statement": "SELECT ?", "parameters": [{"a": 1}]}, {}, 400, "a parameter is"),
    ({"statement": 'SELECT ? AS "\\"', "parameters": [10**29 + 1]}, {}, 400, "would lose digits"),
    ("SELECT 'took longer than'::INT", {}, 400, "cast"),
    ({"statement": "SELECT 1", "limit": 1}, {}, 400, "unknown field"),
    ({"statement": "SELECT 1", "timeout": -1}, {}, 400, "timeout"),
    ({"statement": "SELECT count(*) FROM range(1000000000000) WHERE value % 7 = 8", "timeout": "50ms"}, {}, 504, "50ms"),
    ("SELECT 1", {"Accept": "text/html"}, 406, "text/csv"),
    ("SELECT 1", {"Content-Type": "text/plain"}, 403, "any website"),
    ("SELECT 1", {"Origin": "https://example.com"}, 403, "another website"),
    ("SELECT 1", {"Host": "example.com"}, 403, "not this server"),
])
def test_a_refusal_has_its_status_and_cause(server, body, headers, status, cause):
    response = post(server, body, **headers)
    assert response.status == status and cause in json.load(response)["error"]


@pytest.mark.parametrize("accept", FORMATS)
def test_a_late_error_is_not_taken_for_the_end(server, accept):
    response = post(server, "SELECT value, 1 / (300000 - value) AS n FROM range(400000)", Accept=accept)
    assert response.status == 200
    with pytest.raises(http.client.IncompleteRead) as cut:
        response.read()
    assert b"zero" in cut.value.partial[-200:]
    with pytest.raises((ValueError, csv.Error, OSError)):
        FORMATS[accept](cut.value.partial)
