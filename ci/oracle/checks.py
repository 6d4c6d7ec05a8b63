"""Decides whether the server's rows for a statement are right."""

import collections
import dataclasses
import functools
import random
import zlib

from oracle.engines import REFERENCE_ERRORS, Engines, Internal, Refused, Rows
from oracle.expressions import COLUMN
from oracle.grammar import NOT_IN_POSTGRES
from oracle.statements import ALIASED_TABLE, CONDITION, ORDERED, SPLIT, TABLE, Statements
from oracle.tables import COLUMN_ZONE, Table, tables
from oracle.tree import Node

# Consecutive seeds share their tables.
SEEDS_PER_TABLES = 100
# Every statement is compared with the reference. So many in a hundred get each of the other checks too.
SECOND_CHECKS = {"": 57, "other constants": 8, "partition": 5, "no statistics": 5, "no rules": 5, "three nodes": 20}
# Every statement also runs over each of these layouts, with one partition or with several.
OTHER_LAYOUTS = ["sorted", "partitioned", "many files", "deleted rows"]
# The server cannot switch rules off. But no filter, aggregate or sort moves below a limit, and no rule looks into a list: so conditions are
# not split, give no join keys and make no outer join inner, and casts and comparisons of columns are not rewritten.
BARRIERS = {
    TABLE: "(SELECT * FROM {0} LIMIT 99) AS {0}",
    ALIASED_TABLE: "(SELECT * FROM {0} LIMIT 99) AS {1}",
    CONDITION: "list_element(list_value({0}), 1)",
    COLUMN: "list_element(list_value({0}.{1}), 1)",
}

cached_tables = functools.lru_cache(maxsize=1)(tables)


@dataclasses.dataclass(frozen=True)
class Case:
    statement: Node
    tables: dict[str, Table]
    second_check: str
    # The time zone of the session, if there is one. A connection to the PostgreSQL port always has one.
    zone: str | None

    @staticmethod
    def of(seed: int, is_postgres: bool = False) -> Case:
        rng = random.Random(f"statement {seed}")
        check = rng.choices(list(SECOND_CHECKS), list(SECOND_CHECKS.values()))[0]
        zone = rng.choice([COLUMN_ZONE, COLUMN_ZONE, "America/New_York", "UTC", *[None] * (0 if is_postgres else 4)])
        while True:
            statements = Statements(rng, is_postgres, has_zone=zone is not None)
            statement = statements.split_statement() if check == "partition" else statements.statement()
            if not (is_postgres and NOT_IN_POSTGRES.search(statement.sql())):
                return Case(statement, cached_tables(seed // SEEDS_PER_TABLES), check, zone)


@dataclasses.dataclass(frozen=True)
class Verdict:
    # "returned rows", "were empty", "were refused", "differed" or "ended in INTERNAL".
    outcome: str
    # The error's message, or the check that failed.
    cause: str = ""
    # The rows that differ.
    detail: str = ""
    # What was checked, or could not be.
    notes: tuple[str, ...] = ()

    @property
    def is_failure(self) -> bool:
        return self.outcome in ("differed", "ended in INTERNAL")


def agree(statement: Node, ours: Rows, right: Rows) -> bool:
    return ours == right if statement.template == ORDERED else collections.Counter(ours) == collections.Counter(right)


def second_check(engines: Engines, case: Case, ours: Rows, notes: list[str]) -> tuple[Rows, Rows]:
    """Two results of ours that must be equal."""
    sql = case.statement.sql
    if case.second_check == "partition":
        rest = [row for where in (" WHERE NOT {0}", " WHERE {0} IS NULL") for row in engines.ours(sql({SPLIT: where}))]
        return ours + rest, engines.ours(sql({SPLIT: " "}))
    if case.second_check == "no statistics":
        return ours, engines.ours(sql(), layout="no statistics")
    if case.second_check == "no rules":
        return ours, engines.ours(sql(BARRIERS))
    if case.second_check == "other constants":
        # The last of these runs has all rows, on a plan that was made for fewer.
        for least in (4, 3, 2, 1):
            filtered = f"(SELECT * FROM {{0}} WHERE id >= {least})"
            found = engines.ours(sql({TABLE: f"{filtered} AS {{0}}", ALIASED_TABLE: f"{filtered} AS {{1}}"}))
        return found, ours
    if "Stage " in str(engines.ours(f"EXPLAIN {sql()}", place="three nodes")):
        notes.append("ran in stages")
    return engines.ours(sql(), place="three nodes"), ours


def judge(engines: Engines, case: Case) -> Verdict:
    engines.tables = case.tables
    engines.zone = case.zone
    statement = case.statement
    notes: list[str] = []
    step = ""
    try:
        ours = engines.ours(statement.sql())
        try:
            right = engines.theirs(statement.sql(engines.spellings))
            if not agree(statement, ours, right):
                if not agree(statement, ours, engines.theirs(statement.sql(engines.spellings), is_optimized=False)):
                    return Verdict("differed", engines.reference, f"ours:  {ours}\nright: {right}")
                notes.append("agreed with DuckDB only with its optimizer off")
        except REFERENCE_ERRORS as error:
            notes.append(f"{engines.reference} refused: {str(error).splitlines()[0]}")
        for at, layout in enumerate(OTHER_LAYOUTS):
            # Iceberg's instants are in UTC, whereas the others have the zone of their column.
            if layout != "deleted rows" or case.zone or ".tz" not in statement.sql() and " tz" not in statement.sql():
                place = "one partition" if zlib.crc32(statement.sql().encode()) >> at & 1 else "one node"
                step = f"{layout}, {place}: "
                if not agree(statement, found := engines.ours(statement.sql(), layout=layout, place=place), ours):
                    return Verdict("differed", layout, f"{step}{found}\nright: {ours}")
        if case.second_check:
            step = f"{case.second_check}: "
            found, right = second_check(engines, case, ours, notes)
            if not agree(statement, found, right):
                return Verdict("differed", case.second_check, f"ours:  {found}\nright: {right}")
            notes.append(f"passed the check '{case.second_check}'")
    except Refused as error:
        return Verdict("were refused", f"{step}{error}")
    except Internal as error:
        return Verdict("ended in INTERNAL", f"{step}{error}")
    return Verdict("returned rows" if ours else "were empty", notes=tuple(notes))
