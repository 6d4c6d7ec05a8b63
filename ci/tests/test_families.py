"""Reuse changes no result: generated families of statements on a server with reuse, on one without, and in DuckDB."""

import contextlib
import functools
import itertools
import math
import random
import re

import duckdb
import pytest
from conftest import seed
from doors import rows_of
from families import FILE_ROWS, FIRST_FILES, GROUP_ROWS, KINDS, SEASONS, SECONDS_PER_ROW, Statement, family
from formats.delta import Delta
from formats.store import put
from tenants import Team
from writers import by_pyarrow

from oracle.engines import Internal, Refused, comparable, connect, execute

NUMBERS = itertools.count()
COLUMN_ZONE = "Asia/Kolkata"
FIELDS = [{"name": name, "type": kind, "nullable": True, "metadata": {}} for name, kind in [("os", "string"), ("version", "long")]]
# Each column's type in Delta, and its value. `pick` draws by the row's id, and gives NULL beyond its list. Sums of the floats are
# exact.
COLUMNS = {
    "id": ("long", "range"),
    "wall": ("timestamp_ntz", f"TIMESTAMP '$start' + to_seconds(id * {SECONDS_PER_ROW} - if(draw(id, 1, 50) = 0, 4000, 0))"),
    "ts": ("timestamp", "wall AT TIME ZONE 'UTC'"),
    "part": ("string", f"'p' || id // {FILE_ROWS} % 2"),
    "country": ("string", "pick(id, 2, ['de', 'de', 'dk', 'fr', '', 'a country with a long name'])"),
    "kind": ("string", "pick(id, 3, ['buy', 'view', 'view', 'bad'])"),
    "tenant": ("string", "if(kind = 'bad' OR draw(id, 4, 3) = 0, 'globex', 'acme')"),
    "status": ("integer", "pick(id, 5, [200, 200, 304, 404, 500, -1])"),
    "ratio": ("double", "pick(id, 6, ['0', '-0.0', '1.5', '-2', 'NaN', 'Infinity'])::DOUBLE"),
    "flag": ("boolean", "pick(id, 7, [true, false])"),
    "device": ({"type": "struct", "fields": FIELDS}, "if(draw(id, 8, 9) > 0, {'os': pick(id, 9, ['ios', 'linux']), 'version': draw(id, 10, 3)}, NULL)"),
    "rare": ("string", f"['early', NULL, pick(id, 11, ['early', 'late']), 'late', 'id ' || id][id // {GROUP_ROWS} % 5 + 1]"),
    "shop": ("long", "nullif(draw(id, 12, 14), 0)"),
    "amount": ("long", "if(draw(id, 13, 9) > 0 AND status IS DISTINCT FROM 304, draw(id, 14, 1200) - 200, NULL)"),
    "latency": ("double", "draw(id, 15, 8000) / 4"),
    "price": ("decimal(12,2)", "if(kind = 'buy', draw(id, 16, 90000) / 100, NULL)::DECIMAL(12, 2)"),
    "score": ("double", f"if(id // {GROUP_ROWS} % 3 = 1 AND id % 901 = 0, pick(id, 18, ['NaN', '-inf'])::DOUBLE, -(draw(id, 19, 9000) / 4 - id // 99))"),
    "divisor": ("long", "if(kind = 'bad', 0, 1 + draw(id, 20, 9))"),
    "code": ("string", "if(kind = 'bad', 'x', draw(id, 21, 3000)::TEXT)"),
    "big": ("long", f"if(kind = 'bad', {2**62}, id)"),
    "url": ("string", "pick(id, 22, ['/cart/', '/item/', '/HELP/']) || id % 5003"),
    "doc": ("string", "if(draw(id, 23, 9) > 0, json_object('id', id, 'code', code, 'tag', pick(id, 24, ['t1', 't2']), 'inner', {'n': id % 3})::TEXT, NULL)"),
}
MACROS = [
    "draw(id, salt, count) AS (hash(id * 100 + salt) % count::UBIGINT)::BIGINT",
    "pick(id, salt, items) AS items[draw(id, salt, len(items) + 1) + 1]",
    "date_bin(width, t) AS t - to_microseconds(epoch_us(t) % (epoch(width)::BIGINT * 1000000)), (width, t, origin) AS time_bucket(width, t, origin)",
    "has_role(name) AS name = getvariable('user')",
]
SHOPS = "SELECT range % 12 AS shop_id, 'r' || range % 3 AS region, range % 4 AS size FROM range(13)"
VIEWS = {
    "mine": "SELECT * FROM events WHERE has_role(tenant)",
    "masked": "SELECT * REPLACE (CASE WHEN has_role('acme') THEN country END AS country) FROM events",
    "shops": "SELECT * FROM all_shops",
}
# DuckDB has another sketch, median of integers and correlation of one row, and truncates both passes of a repeated hour to the
# second.
NOT_IN_DUCKDB = re.compile(r"approx_distinct|median|corr|date_trunc\('hour', ts\).*St_Johns")


@contextlib.contextmanager
def servers(directory, nodes):
    """Servers with reuse, and one without, over the same directory."""
    (directory / "lake").mkdir()
    flags = ("--freshness", "always", "--cores", "2", "--reuse")
    teams = [Team(directory, [], nodes, (*flags, "on"), {}), Team(directory, [], 1, (*flags, "off"), {})]
    try:
        for team in teams:
            team.start()
        yield teams
    finally:
        for node in (node for team in teams for node in team.nodes):
            node.process.kill()
            node.process.wait()


client = functools.cache(lambda node, zone, user: connect(node.uri, zone, f"fct_{user}"))


def differs(found, right):
    if isinstance(found, list | tuple) and isinstance(right, list | tuple):
        return len(found) != len(right) or any(map(differs, found, right, strict=True))
    # Floats without a fraction arrive as integers.
    if {type(found), type(right)} <= {int, float} and (float in (type(found), type(right)) or abs(right) > 2**53):
        return not math.isclose(found, right, rel_tol=1e-9, abs_tol=1e-6)
    return found != right


class Lake:
    """A new table `events` on all three sides: a Delta table, or a directory whose instants are stored with a zone."""

    def __init__(self, teams, start, is_delta):
        self.teams = teams
        self.start = start
        self.url = f"{teams[0].lake}{next(NUMBERS)}"
        types = {name: kind for name, (kind, _) in COLUMNS.items()}
        self.delta = Delta(None, self.url, types, ["part"], ["timestampNtz"]) if is_delta else None
        self.zone = "UTC" if is_delta else COLUMN_ZONE
        self.files = []
        self.counted = set()
        self.duck = duckdb.connect(config={"threads": 1, "default_null_order": "nulls_last_on_asc_first_on_desc"})
        self.duck.execute("".join(f"CREATE MACRO {macro};" for macro in MACROS) + f"CREATE TABLE all_shops AS {SHOPS}")
        self.values = ", ".join(f"{value} AS {name}" for name, (_, value) in COLUMNS.items()).replace("$start", str(start))
        self.duck.execute(f"CREATE TABLE events AS SELECT {self.values} FROM range(0)")
        for _ in range(FIRST_FILES):
            self.append(0)
        put(None, f"{self.url}.parquet", by_pyarrow(self.duck.sql(SHOPS).to_arrow_table()))
        tables = {"events": f"{'DELTA' if is_delta else 'PARQUET'} LOCATION '{self.url}/'", "all_shops": f"PARQUET LOCATION '{self.url}.parquet'"}
        for team in teams:
            team.user("admin").run(*(f"CREATE OR REPLACE EXTERNAL TABLE {name} STORED AS {place}" for name, place in tables.items()))
        for name, query in VIEWS.items():
            self.duck.execute(f"CREATE VIEW {name} AS {query}")
            for team in teams:
                team.user("admin").run(f"DROP VIEW IF EXISTS {name}")
                team.grant(name, query)

    def append(self, _):
        first = len(self.files) * FILE_ROWS
        self.duck.execute(f"SET TimeZone = '{self.zone}'; INSERT INTO events SELECT {self.values} FROM range({first}, {first + FILE_ROWS})")
        rows = self.duck.sql(f"FROM events WHERE id >= {first} ORDER BY id").to_arrow_table()
        self.files.append((self.delta and self.delta.append(rows, row_group_size=GROUP_ROWS), set()))
        if not self.delta:
            put(None, f"{self.url}/part={rows['part'][0]}/{first}.parquet", by_pyarrow(rows.drop_columns("part"), row_group_size=GROUP_ROWS))

    def delete(self, number):
        """Deletes scattered rows of a file, or a run of them that may cover a row group. A directory keeps its rows."""
        if self.delta:
            rng = random.Random(number)
            at = rng.randrange(len(self.files))
            file, deleted = self.files[at]
            positions = rng.choice([range(rng.randrange(3), FILE_ROWS, 3), range(rng.randrange(99), FILE_ROWS, 99), range(rng.randrange(1, 12_000))])
            deleted.update(positions)
            self.delta.delete(file, sorted(deleted))
            first = at * FILE_ROWS
            self.duck.execute(f"DELETE FROM events WHERE id IN (FROM range({first + positions.start}, {first + positions.stop}, {positions.step}))")

    def explain(self, statement):
        """Notes what the server reuses for a statement. The statement itself follows, and reports any error."""
        with contextlib.suppress(Refused, Internal):
            plan = self.ours(self.teams[0], statement, "EXPLAIN ANALYZE ")
            self.counted.update(re.findall(r"(\w+_(?:reused|derived|widened))=[1-9]", str(plan)))

    def ours(self, team, statement, prefix=""):
        """The rows, or the error. Which of several failing rows an error names is left open."""
        try:
            return execute(client(team.nodes[0], statement.zone, statement.user), prefix + statement.sql())
        except Refused as error:
            if not re.search("(?i)overflow|by zero|cast", str(error)):
                raise
            return "a failure on some row"

    def difference(self, statement):
        try:
            on, off = (self.ours(team, statement) for team in self.teams)
        except (Refused, Internal) as error:
            return f"an unexpected error: {error}"
        sides = [("reuse on", on, "reuse off", off)]
        if isinstance(off, list) and not NOT_IN_DUCKDB.search(str(statement)):
            self.duck.execute(f"SET TimeZone = '{statement.zone or self.zone}'; SET VARIABLE user = '{statement.user}'")
            # DuckDB may evaluate an expression before the filter that guards it.
            with contextlib.suppress(duckdb.ConversionException, duckdb.InvalidInputException):
                sides.append(("reuse off", off, "DuckDB", comparable(rows_of(self.duck.sql(statement.sql()).to_arrow_table()))))
        for name, found, other, right in sides:
            if differs(found, right):
                are_rows = isinstance(found, list) and isinstance(right, list)
                found, right = next(pair for pair in itertools.zip_longest(found, right) if differs(*pair)) if are_rows else (found, right)
                return f"{name} differs from {other}: {found!s:.300} instead of {right!s:.300}"
        return None

    def first_difference(self, steps):
        """The steps up to the first statement that differs, and how it does."""
        for at, step in enumerate(steps):
            if not isinstance(step, Statement):
                getattr(self, step[0])(step[1])
            elif difference := self.difference(step):
                return steps[: at + 1], difference
        return None


def shrink(new_lake, steps, difference):
    """Leaves out runs of steps, each half as long as the one before, while a new lake still shows a difference."""
    length = len(steps)
    while length:
        for end in range(len(steps) - 1, 0, -length):
            if end < len(steps):
                steps, difference = new_lake().first_difference(steps[: max(0, end - length)] + steps[end:]) or (steps, difference)
        length //= 2
    return "\n".join([*map(str, steps), difference])


def check(teams, number, length):
    """Runs one family of each kind over one lake. Returns the counters of reuse that `EXPLAIN ANALYZE` showed."""
    rng = random.Random(number)
    start = rng.choice(list(SEASONS))
    steps = [step for kind in rng.sample(KINDS, len(KINDS)) for step in family(rng, kind, start, length)]
    new_lake = functools.partial(Lake, teams, start, is_delta=number % 2 == 0)
    lake = new_lake()
    found = lake.first_difference(steps)
    assert not found, f"seed {number}:\n{shrink(new_lake, *found)}"
    return lake.counted


def test_every_kind_of_reuse_happens_and_changes_no_result(tmp_path):
    with servers(tmp_path, 1) as teams:
        # Few seeds show all counters. After a change of the generator, look for another one.
        counted = check(teams, 30, length=7)
    assert counted >= {"states_reused", "states_derived", "states_widened", "top_rows_reused", "values_reused"}


@pytest.mark.slow
@pytest.mark.seconds(100)
@pytest.mark.parametrize(("nodes", "first"), [(1, 0), (1, 4), (3, 8)])
def test_reuse_changes_no_result_of_longer_families(tmp_path, nodes, first):
    with servers(tmp_path, nodes) as teams:
        for number in range(first, first + 3):
            check(teams, seed(number), length=10)
        on, off = (team.user("admin").act("stats")[0]["states_reused"] for team in teams)
    assert on > 0 and off == 0
