"""Families of statements: each differs from the one before as a viewer's click would, so a server can reuse or derive its results."""

import datetime
from typing import NamedTuple

GROUP_ROWS = 8_192
FILE_ROWS = 2 * GROUP_ROWS
FIRST_FILES = 3
SECONDS_PER_ROW = 9
# The first files span the end of a week, the end of a month, and a change of daylight time in the last zone.
SEASONS = {
    datetime.datetime(2026, 3, 28): [None, "UTC", "Asia/Kolkata", "Europe/Berlin"],
    datetime.datetime(2026, 10, 29): [None, "Asia/Kathmandu", "America/St_Johns"],
}
# The constants that are compared with each column of few values. Some are in no row.
FEW_VALUES = {
    "country": ["'de'", "'dk'", "'fr'", "''", "'a country with a long name'", "'zz'"],
    "kind": ["'buy'", "'view'", "'bad'", "'none'"],
    "status": ["200", "304", "404", "500", "-1", "450"],
    "ratio": ["0.0", "-0.0", "1.5", "-2.0", "'NaN'::DOUBLE", "'Infinity'::DOUBLE"],
    "flag": ["true", "false"],
    "device['os']": ["'ios'", "'linux'", "'none'"],
    "device['version']": ["1", "2", "7"],
    "part": ["'p0'", "'p1'", "'p9'"],
    "rare": ["'early'", "'late'", "'other'"],
}
TEXTS = {"country", "kind", "device['os']", "part", "rare"}
COMPARISONS = [
    *["{c} = {0}"] * 4,
    *(f"{{c}} {operator} {{0}}" for operator in ("<>", "<", "<=", ">", ">=", "IS DISTINCT FROM")),
    *(f"{{c}} {negation}{test}" for negation in ("", "NOT ") for test in ("IN ({0}, {1})", "IN ({0}, {1}, {2}, {3})", "IN ({0}, NULL)", "BETWEEN {0} AND {1}")),
    *("{c} IS NULL", "{c} IS NOT NULL", "({c} = {0} OR {c} IS NULL)", "coalesce({c}, {0}) = {1}", "({c} = {0}) IS NOT TRUE"),
]
TEXT_COMPARISONS = ["{c} LIKE 'd%'", "{c} NOT LIKE '%e%'", "{c} ILIKE '_I%'", "upper({c}) = upper({0})", "length({c}) > 2"]
MANY_VALUES = ["amount > {0}", "amount <> {0}", "latency < {0}", "id % 1000 >= {0}", "score > {0}", "amount < -{0} - 1000", "(amount < {0} OR flag)"]
TIME_KEYS = [
    *(f"date_trunc('{unit}', {{t}})" for unit in ("hour", "hour", "day", "day", "week", "month")),
    *(f"date_bin(INTERVAL '{width}', {{t}})" for width in ("15 minutes", "1 hour", "90 minutes", "6 hours", "1 day")),
    *("CAST({t} AS DATE)", "date_part('hour', {t})", "date_part('dow', {t})", "date_bin(INTERVAL '2 hours', wall, TIMESTAMP '2026-01-01 00:20:00')"),
]
KEYS = [*FEW_VALUES, "status >= 400", "upper(country)", "CASE WHEN flag THEN kind END", "amount % 3"]
AGGREGATES = [
    *["count(*)"] * 3,
    *(f"{function}({column})" for function in ("count", "sum", "avg", "min", "max") for column in ("amount", "latency", "price", "status")),
    *("min(country)", "max(ts)", "count(ratio)", "sum(ratio)", "avg(score)", "bool_or(flag)", "stddev(latency)", "var_pop(amount)", "median(status)"),
    *("count(*) FILTER (WHERE status >= 400)", "sum(amount) FILTER (WHERE flag)", "avg(amount) FILTER (WHERE kind = 'buy')", "sum(amount * 2 + status)"),
    *("count(DISTINCT country)", "count(DISTINCT status)", "sum(DISTINCT status)", "approx_distinct(amount)", "sum(CASE WHEN flag THEN price END)"),
    "corr(amount, latency)",
]
# These fail on the rows whose kind is 'bad', which all belong to the tenant globex.
FAILING = ["sum(1000 % divisor)", "max(CAST(code AS INTEGER))", "sum(big)", "max(big * 4)", "avg(big + big)", "avg(big)", "sum(big::DOUBLE)"]
WITHOUT_BAD = ["kind = 'buy'", "kind = 'view'", "kind <> 'bad'", "kind IN ('buy', 'view')", "kind > 'bad'", "kind IS NULL", "kind = 'none'", "kind <> 'buy'"]
COSTLY = [
    *("(doc ->> 'tag')", "(doc ->> '$.inner.n')", "json_extract_string(doc, '$.inner.n')", "(doc ->> 'missing')"),
    *("regexp_extract(url, '/([a-z]+)/', 1)", "regexp_extract(url, '/([a-z]+)/([0-9])', 2)", "regexp_replace(url, '[0-9]+', '')"),
]
ORDERS = ["score", "score", "latency", "amount", "ts", "price", "url", "ratio", "status", "part", "device['version']", "-latency"]
# Who reads what. `mine` has the rows of the caller's tenant, and `masked` shows countries only to acme.
READERS = [[("admin", "events")]] * 4 + [[("acme", "mine"), ("globex", "mine"), ("admin", "events")], [("acme", "masked"), ("globex", "masked")]]


class Statement(NamedTuple):
    """Its rows have one order: by `order` if it has any, and otherwise by `keys`, which are also its first columns."""

    user: str
    zone: str | None
    source: str
    conditions: tuple[str, ...]
    keys: tuple[str, ...]
    columns: tuple[str, ...]
    order: str = ""

    def sql(self):
        positions = ", ".join(str(at + 1) for at in range(len(self.keys)))
        columns = ", ".join(f"{column} AS c{at}" for at, column in enumerate(self.keys + self.columns))
        clauses = {"SELECT": columns, "FROM": self.source, "WHERE": " AND ".join(self.conditions), "GROUP BY": positions, "ORDER BY": self.order or positions}
        return " ".join(f"{word} {text}" for word, text in clauses.items() if text)

    def __str__(self):
        return f"{self.sql()}; -- as {self.user}, in the zone {self.zone}"


def some(rng, items, least, most):
    return tuple(rng.sample(items, rng.randint(least, min(most, len(items)))))


def comparison(rng, column):
    forms = COMPARISONS + TEXT_COMPARISONS * (column in TEXTS) + ["{c}", "NOT {c}"] * 4 * (column == "flag")
    return rng.choice(forms).format(*rng.choices(FEW_VALUES[column], k=4), c=column)


def filters(rng, start, time):
    """Endless conditions on the same columns: changing ones on those of few values, a window that slides, and one on many values."""
    columns = some(rng, list(FEW_VALUES), 1, rng.choice([1, 1, 2, 3]))
    many = rng.choice([None, None, None, *some(rng, MANY_VALUES, 1, 1)])
    bound = rng.randrange(1_000)
    first = start + datetime.timedelta(seconds=rng.randrange(86_400))
    length = rng.choice([None, 3, 4, 30])
    while True:
        conditions = [comparison(rng, column) for column in columns if rng.random() < 0.9]
        if len(conditions) > 1 and rng.random() < 0.25:
            conditions[:2] = [f"({conditions[0]} OR {conditions[1]})"]
        bound = bound if rng.random() < 0.8 else rng.randrange(1_000)
        first += datetime.timedelta(seconds=rng.randrange(7_200))
        window = [f"{time} >= TIMESTAMP '{first}'", f"{time} < TIMESTAMP '{first + datetime.timedelta(days=length)}'"] if length else []
        yield (*conditions, *window, *([many.format(bound)] if many else []))


def clicks(rng, first, conditions, time, keys=KEYS, aggregates=AGGREGATES):
    """The same aggregates under changing filters, and at times fewer of them."""
    keys = some(rng, [*keys, *(key.format(t=time) for key in some(rng, TIME_KEYS, 4, 4))], 0, 2)
    columns = some(rng, aggregates, 1, 4)
    for each in conditions:
        statement = first._replace(conditions=each, keys=keys, columns=columns)
        yield statement if rng.random() < 0.75 else statement._replace(keys=some(rng, keys, 0, 2), columns=some(rng, columns, 1, 4))


def drills(rng, first, conditions, time):
    """Other buckets, fewer keys, and some of the aggregates or their parts, mostly under one filter."""
    keys = some(rng, KEYS, 1, 2)
    columns = some(rng, AGGREGATES, 2, 5)
    finest = rng.choice([f"date_trunc('hour', {time})", f"date_bin(INTERVAL '15 minutes', {time})", f"date_trunc('day', {time})"])
    first = first._replace(conditions=next(conditions)[rng.randrange(2) :])
    yield first._replace(keys=(finest, *keys), columns=columns)
    columns += tuple(column.replace(old, new) for column in columns for old, new in [("avg", "sum"), ("avg", "count"), ("sum", "avg")] if old in column)
    for each in conditions:
        statement = first._replace(keys=some(rng, [rng.choice(TIME_KEYS).format(t=time), *keys], 0, 3), columns=some(rng, columns, 1, 4))
        on_keys = statement.conditions + tuple(comparison(rng, key) for key in keys if key in FEW_VALUES)
        yield statement._replace(conditions=rng.choice([statement.conditions] * 3 + [on_keys, on_keys, each]))


def failures(rng, first, conditions, time):
    """Aggregates, keys or conditions that fail on rows which most of the filters drop."""
    failing = some(rng, FAILING, 0, 3)
    has_condition = not failing and rng.random() < 0.5
    for statement in clicks(rng, first, conditions, time, keys=["divisor", "divisor", "kind", "flag"]):
        where = (rng.choice(WITHOUT_BAD), *statement.conditions[1:], *[f"1000 % divisor > {rng.randrange(5)}"] * has_condition)
        keys = tuple(rng.choice([key, "1000 % divisor"]) if key == "divisor" else key for key in statement.keys)
        yield statement._replace(conditions=where, keys=keys, columns=(*some(rng, failing, bool(failing), 3), statement.columns[0]))


def joins(rng, first, conditions, time):
    first = first._replace(source=f"{first.source} {rng.choice(['JOIN', 'JOIN', 'LEFT JOIN'])} shops ON shop = shop_id")
    for statement in clicks(rng, first, conditions, time, keys=["region", "region", "size", "kind"], aggregates=[*AGGREGATES, "sum(size)"]):
        yield statement._replace(conditions=statement.conditions + some(rng, ["region = 'r1'", "size > 1", "size IS NULL"], 0, rng.randrange(2)))


def top_rows(rng, first, conditions, _):
    """One sort key with changing limits, directions and columns. Without `id` there are ties, so only the key is selected."""
    key = rng.choice(ORDERS)
    directions = some(rng, [f"{way}{nulls}" for way in ("ASC", "DESC") for nulls in ("", " NULLS FIRST", " NULLS LAST")], 1, 2)
    ties = some(rng, ["", ", id", ", id DESC", ", country, id"], 1, 2)
    where = next(conditions)[rng.randrange(2) :]
    while True:
        where = where if rng.random() < 0.7 else next(conditions)
        tie = rng.choice(ties)
        columns = (key, *(some(rng, ["id", "url", "doc", "ts", "device", "part", "amount + 1"], 1, 3) if tie else ()))
        order = f"{key} {rng.choice(directions)}{tie} LIMIT {rng.choice([1, 5, 10, 10, 20, 100, 700])}{rng.choice(['', '', ' OFFSET 3', ' OFFSET 40'])}"
        yield first._replace(conditions=where, columns=columns, order=order)


def costly_values(rng, first, conditions, _):
    """JSON paths and regular expressions as keys, arguments, conditions and columns, under filters that states cannot serve."""
    values = some(rng, COSTLY, 1, 2)
    for each in conditions:
        value = rng.choice(values)
        each = (*each, f"amount <> {rng.randrange(1_000)}")
        yield rng.choice([
            first._replace(conditions=each, keys=(value,), columns=("count(*)", "sum(amount)")),
            first._replace(conditions=each, columns=(f"count({value})", f"max({value})")),
            first._replace(conditions=(*each, f"{value} {rng.choice(['=', '<>', '>'])} {rng.choice(['1', 'cart', 't2'])!r}"), columns=("count(*)",)),
            first._replace(conditions=(*each, "id % 97 = 0"), columns=("id", value), order="id"),
            first._replace(conditions=(*each, rng.choice(WITHOUT_BAD)), columns=("sum(CAST(doc ->> 'code' AS INTEGER))",)),
        ])


KINDS = [clicks, drills, failures, joins, top_rows, costly_values]


def family(rng, kind, start, length):
    """`length` statements, and steps between them: `("append", seed)`, `("delete", seed)` and `("explain", statement)`."""
    zones = some(rng, SEASONS[start], 1, 2)
    readers = rng.choice(READERS)
    time = rng.choice(["ts", "ts", "wall"])
    statements = kind(rng, Statement("", None, "{}", (), (), ()), filters(rng, start, time), time)
    for at, statement in zip(range(length), statements, strict=False):
        user, table = rng.choice(readers)
        statement = statement._replace(user=user, zone=rng.choice(zones), source=statement.source.format(table))
        if at >= length - 3 and user == "admin":
            yield "explain", statement
        yield statement
        if rng.random() < 0.1:
            yield rng.choice(["append", "delete", "delete"]), rng.randrange(1_000)
