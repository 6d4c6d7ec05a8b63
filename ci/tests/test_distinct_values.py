"""Functions run once for each distinct value, and formatted times and split texts once for each group. The rows are DuckDB's."""

import adbc_driver_flightsql.dbapi as adbc
import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import pair

ROWS = 120_000
# The clocks of Berlin go back within the two days after this instant.
OCTOBER_24_2026 = 1_792_800_000


def tables():
    chance = np.random.default_rng(2)

    def among(values):
        return pa.array(values).take(chance.integers(0, len(values), ROWS))

    seconds = np.arange(ROWS)
    missing = chance.random(ROWS) < 0.02
    logs = {
        "id": seconds,
        "service": among([0, 1, 2, 3, None]),
        "seen": pa.array((OCTOBER_24_2026 + seconds) * 10**6, pa.timestamp("us", "UTC"), mask=missing),
        "early": pa.array((seconds - ROWS // 2) * 10**9 - 1_000, pa.timestamp("ns"), mask=missing),
        "message": among(["disk full", "user left the room", "full full", "Straße", "17", None]),
        "tags": among([["a", "b"], [], None, ["b", None, "b"]]),
    }
    return {"logs": logs, "services": {"service": [0, 1, 2, 2], "team": ["red", None, "blue", "green"]}}


@pytest.fixture(scope="module", params=[(1, ("--sql-memory", "64MiB")), (3, ())], ids=["one", "three"])
def both(request, tmp_path_factory):
    nodes, flags = request.param
    with pair(tmp_path_factory.mktemp("values"), tables(), nodes, ("--reuse", "off", *flags), row_group_rows=20_000) as both:
        yield both


def analyzed(both, sql):
    both.check(sql)
    return both.ours(f"EXPLAIN ANALYZE {sql}")[-1][-1]


def scan_aggregates(shown):
    return any("DataSourceExec" in line and "aggregate=[" in line for line in shown.splitlines())


@pytest.mark.parametrize("value", [
    "md5(coalesce(message, 'none'))",
    "strftime(date_trunc('month', early), '%Y-%m')",
    "CASE WHEN message = '17' AND id > 5 THEN CAST(message AS INT) END",
])
def test_a_function_above_a_join_runs_by_value(both, value):
    assert "value_shortcut" in analyzed(both, f"SELECT {value}, sum(id + length(team)) FROM logs LEFT JOIN services USING (service) GROUP BY 1")


def test_a_value_that_a_row_has_still_fails(both):
    with pytest.raises(Exception, match="Cannot cast"):
        both.ours("SELECT max(CAST(message AS INT) + length(team)) FROM logs JOIN services USING (service)")


@pytest.mark.parametrize("sql", [
    "SELECT strftime(seen, '%Y-%m-%d %H:00'), count(*), sum(id) FROM logs GROUP BY 1",
    "SELECT strftime(early, '%M %p'), count(*), sum(id) FROM logs GROUP BY 1",
    "SELECT hour, team, count(*) FROM (SELECT strftime(early, '%Y %I') AS hour, team FROM logs JOIN services USING (service)) GROUP BY 1, 2",
])
def test_a_scan_groups_a_formatted_time_by_its_parts(both, sql):
    shown = analyzed(both, sql)
    assert scan_aggregates(shown) and "strftime(CAST(__key_" in shown, shown


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Asia/Kathmandu"])
def test_a_formatted_time_is_grouped_on_the_local_clock(both, zone):
    sql = "SELECT strftime(seen, '%d %H'), count(*) FROM logs GROUP BY 1 ORDER BY 1 NULLS LAST"
    cookies = {"adbc.flight.sql.rpc.with_cookie_middleware": "true"}
    with adbc.connect(both.servers[0].uri, db_kwargs=cookies, autocommit=True) as session, session.cursor() as ours, both.duck.cursor() as theirs:
        for cursor in ours, theirs:
            cursor.execute(f"SET TIME ZONE '{zone}'")
            cursor.fetchall()
            cursor.execute(sql)
        assert ours.fetchall() == theirs.fetchall()


WORDS = "(SELECT id, unnest(string_split(message, ' ')) AS word, service FROM logs)"


@pytest.mark.parametrize(("sql", "groups_first"), [
    (f"SELECT word, count(*) FROM {WORDS} GROUP BY 1", True),
    (f"SELECT service, lower(word), avg(id), count(service) FROM {WORDS} WHERE word <> 'the' GROUP BY 1, 2", True),
    (f"SELECT count(*), sum(id) FROM {WORDS}", True),
    (f"SELECT service, max(word) FROM {WORDS} GROUP BY 1", False),
    ("SELECT tag, count(*), sum(id) FROM (SELECT id, unnest(tags) AS tag FROM logs) GROUP BY 1", False),
])
def test_texts_are_grouped_before_they_are_split(both, sql, groups_first):
    shown = analyzed(both, sql)
    assert "shared_items" in shown
    assert scan_aggregates(shown) == groups_first, shown
