"""No statement takes the server down, outlives its end, or keeps another user waiting."""

import collections
import concurrent.futures
import random
import time

import pytest
from conftest import seed
from guarded import CANCELLED, EXHAUSTED, ROWS, GuardedServer, Refused, until
from hostile import CPU_HOGS, MEMORY_HOGS, Generator

# Nothing but a timeout or a cancellation ends these.
ENDLESS = ["analysis", "regexp"]


@pytest.fixture(scope="module")
def patient(tmp_path_factory):
    """Its statements have an hour."""
    with GuardedServer(tmp_path_factory.mktemp("patient")) as server:
        yield server


@pytest.fixture(scope="module")
def impatient(tmp_path_factory):
    with GuardedServer(tmp_path_factory.mktemp("impatient"), "--sql-timeout", "2s") as server:
        yield server


def outcome_beside_others(server, sql):
    """The outcome of a statement, and the longest that `select 1` of another user took meanwhile. Each of those must be answered."""
    running, longest = server.start(sql), 0
    while True:
        began = time.monotonic()
        try:
            assert server.other.rows("select 1 as one") == [{"one": 1}]
        except Refused as refused:
            server.check_health(sql, may_be_stuck=True)
            pytest.fail(f"another user got '{refused}' beside: {sql[:2_000]}")
        longest = max(longest, time.monotonic() - began)
        if concurrent.futures.wait([running], timeout=0.1).done:
            return running.result(), longest


# One call of `repeat` fills 370 MB. On a busy host that takes over a second, so the server lowers its priority, and it may not end for minutes.
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name == "repeat")) for name in MEMORY_HOGS])
@pytest.mark.quick("window")
@pytest.mark.seconds(5)
def test_what_needs_too_much_memory_is_refused(patient, name):
    error, _ = outcome_beside_others(patient, MEMORY_HOGS[name])
    patient.check_health(name)
    assert error and error.status == EXHAUSTED, error


@pytest.mark.parametrize("name", ENDLESS)
def test_busy_statements_are_listed_block_nobody_and_can_be_cancelled(patient, name):
    # Slow planning is listed too, and leaves the list before its statement runs. So only the step that never ends is started here.
    endless = [CPU_HOGS[name] if name == "analysis" else patient.analyst.plan(CPU_HOGS[name]) for _ in range(2)]
    running = [patient.start(statement) for statement in endless]
    until(lambda: len(patient.analyst.statements()) == 2, "both are listed")
    assert patient.other.rows("select count(distinct b) as n from t") == [{"n": 7}]
    assert patient.other.scan("t") == ROWS
    listed = patient.analyst.statements()
    assert [statement["sql"][:30] for statement in listed] == [CPU_HOGS[name][:30]] * 2
    assert not any(statement.done() for statement in running)
    for statement in listed:
        patient.analyst.statements(cancel=statement["id"])
    assert [statement.result().status for statement in running] == [CANCELLED] * 2
    patient.check_health(name)


@pytest.mark.parametrize("name", ENDLESS)
def test_a_busy_statement_ends_with_its_client(patient, name):
    assert patient.start(CPU_HOGS[name], timeout=1).result().status in ("deadline", CANCELLED)
    patient.check_health(name)


@pytest.mark.parametrize("name", ENDLESS)
@pytest.mark.quick("regexp")
@pytest.mark.seconds(2)
def test_a_busy_statement_times_out(impatient, name):
    error = impatient.start(CPU_HOGS[name]).result()
    assert error and error.status == EXHAUSTED and "took longer than" in str(error), error
    impatient.check_health(name)


def test_exponential_planning_ends_and_blocks_nobody(impatient):
    second = impatient.start(CPU_HOGS["optimizer"])
    error, _ = outcome_beside_others(impatient, CPU_HOGS["optimizer"])
    assert error.status == second.result().status == EXHAUSTED, error
    impatient.check_health("optimizer")


@pytest.mark.slow
@pytest.mark.parametrize("name", [*MEMORY_HOGS, *CPU_HOGS])
@pytest.mark.seconds(5)
def test_another_user_is_answered_within_a_second(impatient, name):
    _, longest = outcome_beside_others(impatient, (MEMORY_HOGS | CPU_HOGS)[name])
    impatient.check_health(name)
    assert longest < 1


# The server's list lacks the functions that stand only in place of a table.
UNLISTED = [(name, "TABLE") for name in ("unnest", "read_parquet", "flightcache_values")]


def functions(server):
    """The names and kinds of all functions."""
    listed = server.other.rows("select distinct routine_name, function_type from information_schema.routines order by 1, 2")
    assert len(listed) > 300 and {function["function_type"] for function in listed} >= {"SCALAR", "AGGREGATE", "WINDOW"}
    return [(function["routine_name"], function["function_type"]) for function in listed] + UNLISTED


def hostile_calls(server, chosen, count):
    """So many statements for each function, and as many again if it may also stand in place of a table."""

    def error_of(sql):
        try:
            server.analyst.plan(sql)
        except Refused as refused:
            return str(refused)
        return None

    as_tables = [(name, "TABLE") for name, kind in chosen if kind == "SCALAR" and "table function" not in str(error_of(f"select * from {name}(1)"))]
    generator = Generator(seed(32), lambda sql: error_of(sql) is None)
    return [sql for name, kind in chosen + as_tables for sql in generator.statements(name, kind, count)]


def check_survival(directories, statements):
    """Any answer will do, and any error that the server itself sends."""
    statements = collections.deque(statements)
    while statements:
        with GuardedServer(directories.mktemp("hostile"), "--sql-timeout", "2s") as server:
            while statements:
                sql = statements.popleft()
                error, _ = outcome_beside_others(server, sql)
                server.check_health(sql, may_be_stuck=True)
                assert not error or error.status not in ("deadline", "unavailable"), f"{error}: {sql[:2_000]}"
                # A user with many stuck statements is refused further ones, which would then show nothing.
                if server.jobs() > 4:
                    break


@pytest.mark.slow
@pytest.mark.seconds(8)
def test_hostile_calls_of_some_functions(patient, tmp_path_factory):
    chosen = random.Random(seed(32)).sample(functions(patient), 3) + [("generate_series", "TABLE"), ("array_agg", "AGGREGATE")]
    check_survival(tmp_path_factory, hostile_calls(patient, chosen, 1))


PARTS = 32


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.long
def test_hostile_calls_of_all_functions(patient, tmp_path_factory, part):
    check_survival(tmp_path_factory, hostile_calls(patient, functions(patient)[part::PARTS], 4))
