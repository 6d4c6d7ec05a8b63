"""Scans compute costly calls as columns, and cache their values. The right rows are DuckDB's."""

import itertools
import json
import re

import pyarrow as pa
import pytest
from beside_duckdb import pair
from doors import ERRORS
from tenants import team

ROWS, GROUPS = 6_000, 6
IDS = range(ROWS)
NUMBERS = itertools.count()
PLANS = ["free", "pro", 'a "quoted" é', None]
PAYLOADS = [None if n % 11 == 0 else json.dumps({"id": n, "user": {"age": n % 70}} | ({"plan": PLANS[n % 4]} if n % 7 else {})) for n in IDS]
URLS = [f"https://host{n % 5}.org/{n}" if n % 9 else None for n in IDS]
TABLE = {"id": IDS, "k": [n % 10 for n in IDS], "payload": PAYLOADS, "url": pa.array(URLS, pa.string_view()), "s": [{"url": url} for url in URLS]}
TABLE["few"] = [[f"a{n % 3}", None][n % 5 == 0] for n in IDS]
STATEMENTS = [
    "SELECT payload ->> 'plan', count(*) FROM t WHERE k = {k} GROUP BY 1",
    "SELECT k, sum((payload -> 'user' ->> 'age')::INT), max(regexp_extract(s.url, '[0-9]+$')) FROM t WHERE k > {k} GROUP BY 1",
    "SELECT id, url, regexp_replace(url, 'host.', ''), payload ->> '$.id' FROM t WHERE k = {k}",
    "SELECT id, payload ->> 'user' FROM t WHERE id IN ({k}, 4321)",
    "SELECT id FROM t WHERE (payload ->> 'plan') IS NULL AND regexp_matches(url, 't[{k}4].org') OR id = 1",
    "SELECT id, regexp_extract(few, '[12]') FROM t WHERE k <> {k} AND regexp_matches(few, '[01]') AND (payload ->> 'plan') <> 'pro'",
    "SELECT sum(60 // k) FROM t WHERE regexp_matches(url, '[1-9]$') AND 60 // k > {k}",
]


@pytest.fixture(scope="module", params=["on", "off"])
def both(request, tmp_path_factory):
    with pair(tmp_path_factory.mktemp("values"), {"t": TABLE}, 1, ("--reuse", request.param), ROWS // GROUPS) as both:
        both.is_on = request.param == "on"
        yield both


def counters(both, sql):
    """The values that a statement reused, and the chunks that it read."""
    plan = "\n".join(both.table(f"EXPLAIN ANALYZE {sql}")["plan"].to_pylist())
    return tuple(sum(map(int, re.findall(rf"{name}=(\d+)", plan))) for name in ("values_reused", "chunks_(?:hit|missed)"))


@pytest.mark.parametrize("statement", STATEMENTS)
def test_rows_are_right_before_and_after_values_are_cached(both, statement):
    for k in range(3):
        both.check(statement.format(k=k))


@pytest.mark.parametrize("statement", ["{e}, count(*) FROM t WHERE {c} GROUP BY 1", "max({e}) FROM t WHERE {c}", "{e} FROM t WHERE {c}"])
def test_the_third_filter_reads_no_chunk_of_the_text(both, statement):
    call = f"regexp_extract(url, 'host(.)|{next(NUMBERS)}', 1)"
    # No other test has these filters, so no mask is cached.
    seen = [counters(both, "SELECT " + statement.format(e=call, c=f"(id + {next(NUMBERS)}) % 10 = 0")) for _ in range(3)]
    assert seen == [(0, 2 * GROUPS), (0, 2 * GROUPS), (GROUPS, GROUPS) if both.is_on else (0, 2 * GROUPS)]


def test_a_filter_of_all_rows_caches_its_values_at_once(both):
    seen = [counters(both, f"SELECT count(*) FROM t WHERE (payload ->> '$.plan') = '{plan}'") for plan in ("pro", "free")]
    assert seen == [(0, GROUPS), (GROUPS, 0) if both.is_on else (0, GROUPS)]


def test_each_owner_caches_the_values_of_its_row_groups(tmp_path):
    with pair(tmp_path, {"t": TABLE}, 2, row_group_rows=ROWS // GROUPS) as both:
        for plan in ("pro", "free"):
            both.check(f"SELECT k, count(*) FROM t WHERE (payload ->> 'plan') = '{plan}' GROUP BY 1")
        assert sum(server.act("stats")[0]["values_reused"] for server in both.servers) == GROUPS


def test_quick_matches_and_paths_agree_with_duckdb(tmp_path):
    texts = ["https://a.org/news/12", "x?utm=a.b&c=é", "aab", "", None, "utm=", "http://a\n/b/"]
    documents = ['{"a":{"b":1.50},"c":null}', '{"c":"","c":2}', None, '{"a": {"b": "é and more"}, "c": true}', '{"c": [1], "a": {"b": "x\\ty"}}', "{}"]
    patterns = [r"^https?://[^/]+/([a-z]+)/", r"utm=([^&]*)", r"(\d{2})$", r"(a*)ab", r"(.*)\.", r"(\w+)"]
    calls = [f"regexp_extract(s, '{pattern}', {group})" for pattern in patterns for group in (0, 1)] + ["j ->> '$.a.b'", "j -> '$.a.b'", "j ->> 'c'"]
    columns = {"s": texts * 6 * 300, "j": documents * 7 * 300}
    # Concatenating keeps the scan from calling once for each value of a dictionary.
    with pair(tmp_path, {"t": columns}, row_group_rows=ROWS) as both:
        both.check(f"SELECT DISTINCT {', '.join(calls)} FROM (SELECT s || '' AS s, j || '' AS j FROM t)")


def test_an_invalid_pattern_fails_only_if_a_row_reaches_it(both):
    sql = "SELECT count(CASE WHEN k * 2 = {} THEN regexp_extract(url, '(') END) FROM t"
    assert both.ours(sql.format(1)) == [(0,)]
    with pytest.raises(ERRORS, match="unclosed group"):
        both.ours(sql.format(2))


def test_replacements_that_grow_stay_under_their_condition(both):
    # Each row that has a digit would take 100 MB.
    grown = "url"
    for pattern in ["[0-9]", "z", "z", "z"]:
        grown = f"regexp_replace({grown}, '{pattern}', '{'z' * 100}', 'g')"
    both.check(f"SELECT count(CASE WHEN k * 2 = 1 THEN length({grown}) END) FROM t", "SELECT 0")


def test_a_caller_computes_no_values_for_rows_that_a_view_hides(tmp_path):
    with team(tmp_path) as started:
        started.grant("cards", "SELECT day, card FROM orders WHERE tenant = 'acme'")
        for user, table, is_reused in [("acme", "cards", False), ("admin", "orders", True)]:
            for day in range(3):
                started.user(user).rows(f"SELECT max(regexp_extract(card, '[0-9]+$')) FROM {table} WHERE day >= {day}")
            assert (started.user("admin").act("stats")[0]["values_reused"] > 0) == is_reused
