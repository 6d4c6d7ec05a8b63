"""Makes a failing case smaller, one greedy step at a time, for as long as it fails in the same way."""

import dataclasses
import re
from collections.abc import Iterator

import pyarrow as pa

from oracle.checks import Case, Verdict, judge
from oracle.engines import TABLE_NAME, Engines
from oracle.grammar import constant
from oracle.tables import VALUES
from oracle.tree import ABSENT, Node


def gist(message: str) -> str:
    """A message without the names and numbers of one statement."""
    return re.sub(r"\b\w+\.\w+|\d+|\"\S*\"", "_", message)[:130]


def size(tree: Node) -> int:
    return sum(1 for part in tree.walk() if part != ABSENT)


def replacements(part: Node, is_root: bool) -> list[Node]:
    """Smaller nodes for the place of `part`: none at all, a constant, or one from inside it. The smallest come first."""
    found = [inner for inner in part.walk() if inner.type == part.type != "" or (is_root and inner.type.startswith("query"))]
    if part.type == "clause":
        found = [ABSENT]
    elif part.type in VALUES:
        found.append(constant(part.type, VALUES[part.type][0]))
    return sorted((each for each in dict.fromkeys(found) if size(each) < size(part)), key=size)


def smaller_cases(case: Case) -> Iterator[tuple[object, Case]]:
    """Each with the change that made it."""
    yield "check", dataclasses.replace(case, second_check="")
    for part in case.statement.walk():
        for new in replacements(part, part is case.statement):
            yield (part, new), dataclasses.replace(case, statement=case.statement.replace(part, new))
    for name in sorted(set(TABLE_NAME.findall(case.statement.sql()))):
        table = case.tables[name]
        for at, id in enumerate(table.rows["id"].to_pylist()):
            # DuckDB takes no slices of nested columns.
            rows = table.rows.filter(pa.array([other != at for other in range(len(table.rows))]))
            yield (name, id), dataclasses.replace(case, tables=case.tables | {name: dataclasses.replace(table, rows=rows)})


def is_valid(engines: Engines, case: Case) -> bool:
    """A replacement can leave a column without its table. The reference finds that out at a fraction of our cost."""
    engines.tables = case.tables
    engines.zone = case.zone
    return engines.accepts(case.statement.sql(engines.spellings))


def shrink(engines: Engines, case: Case, verdict: Verdict) -> tuple[Case, Verdict]:
    # A change that was useless once is tried again only in the second round.
    for _ in range(2):
        tried: set[object] = set()
        while step := next(((change, smaller) for change, smaller in smaller_cases(case) if change not in tried), None):
            change, smaller = step
            tried.add(change)
            if is_valid(engines, smaller):
                found = judge(engines, smaller)
                if (found.outcome, gist(found.cause)) == (verdict.outcome, gist(verdict.cause)):
                    case = smaller
                    verdict = found
    return case, verdict


def describe(case: Case, verdict: Verdict) -> str:
    """The statement, the columns that it names, and what went wrong."""
    sql = case.statement.sql()
    lines = [f"{verdict.outcome} ({verdict.cause})", f"SET TimeZone = '{case.zone}'; {sql}" if case.zone else sql]
    words = set(re.findall(r"\w+", sql))
    for name in sorted(set(TABLE_NAME.findall(sql))):
        table = case.tables[name]
        fields = [field for field in table.rows.schema if field.name in words | {"id"}]
        columns = [f"{field.name}{'' if field.nullable else ' NOT NULL'} [{', '.join(map(str, table.rows[field.name].to_pylist()))}]" for field in fields]
        pages = f", with indexed pages of {table.page_rows}" if table.page_rows else ""
        lines.append(f"{name}, in files of {table.file_rows} rows and row groups of {table.row_group_rows}{pages}: {'; '.join(columns)}")
    return "\n".join([*lines, verdict.detail]).strip()
