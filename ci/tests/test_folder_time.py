"""`folder_time` by name, where no setting asks for it. Expected rows follow from how the files are made."""

from datetime import datetime

import bucket
import conftest
import pytest
from doors import ERRORS, Doors, cluster, rows_of
from lakes.parts import Ask
from source_states import wait_until_checked
from tenants import team
from test_few_requests import by_adbc, by_asyncpg, by_http, by_psycopg
from writers import by_pyarrow

CONFIGURATION = """
[[source]]
url = "s3://lake/"

[tables]
taps = "s3://lake/taps/"
members = "s3://lake/members/"
own = "s3://lake/own/"
"""
DAYS = range(1, 6)
HOUR = "folder_time = '2026-05-02 13:00'"
NEWEST = "folder_time = (SELECT max(folder_time) FROM members)"


def day(number, hour=0):
    return datetime(2026, 5, number, hour)


@pytest.fixture(scope="module")
def store():
    with bucket.bucket() as store:
        bucket.put(store, "taps", {f"2026/05/0{d}/{h}/a.parquet": by_pyarrow({"n": [100 * d + h]}) for d in DAYS for h in range(12, 15)})
        bucket.put(store, "members", {f"2026-05-0{d}/members.parquet": by_pyarrow({"id": [1, 2], "v": [d, 10 * d]}) for d in DAYS})
        bucket.put(store, "own", {f"2026-05-0{d}/a.parquet": by_pyarrow({"id": [d], "folder_time": [day(6 - d)]}) for d in DAYS})
        bucket.put(store, "middle", {f"2026-05-0{d}/a.parquet": by_pyarrow({"id": [d]} | ({"folder_time": [day(3, 1)]} if d == 3 else {})) for d in DAYS})
        bucket.put(store, "wide", {f"2026-05-0{d}/a.parquet": by_pyarrow({f"c{n}": [d] for n in range(70)}) for d in DAYS})
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def doors(request, store, tmp_path_factory):
    configuration = tmp_path_factory.mktemp("dated") / "server.toml"
    configuration.write_text(CONFIGURATION)
    with cluster(conftest, request.param, "--config", configuration, "--postgres", "127.0.0.1:0", "--scratch-capacity", "16MiB", env=store.env) as nodes:
        for node in nodes:
            wait_until_checked(node)
        doors = Doors(nodes[0], conftest.BIN / "flightcache")
        doors.nodes = nodes
        doors.execute("CREATE VIEW plain AS SELECT * FROM members")
        doors.execute(f"CREATE VIEW newest AS SELECT * FROM members WHERE {NEWEST}")
        doors.execute("CREATE VIEW dated AS SELECT folder_time, * FROM taps")
        doors.execute("CREATE VIEW aliased AS SELECT v AS folder_time FROM members WHERE folder_time = 50")
        yield doors
        doors.connection.close()


def opened(store, doors, ask, *arguments):
    """The result of a cold request, and how many files it opens."""
    for node in doors.nodes:
        node.act("evict", {"url": "s3://lake/"})
    store.opened.clear()
    return ask(*arguments), len(store.opened)


# Each statement, its rows, and how many files it may open. The first and the last file of a table tell its columns.
STATEMENTS = [
    (f"SELECT * FROM members WHERE {NEWEST} ORDER BY id", [(1, 5), (2, 50)], 2),
    (f"SELECT sum(v) FROM members WHERE {NEWEST}", [(55,)], 2),
    (f"SELECT * FROM taps WHERE {HOUR}", [(213,)], 3),
    (f"SELECT FOLDER_TIME, * FROM 's3://lake/taps/' WHERE {HOUR}", [(day(2, 13), 213)], 3),
    (f"SELECT t.*, t.folder_time FROM read_parquet('s3://lake/taps/') t WHERE t.{HOUR}", [(213, day(2, 13))], 3),
    (f"SELECT public.taps.folder_time FROM public.taps WHERE {HOUR}", [(day(2, 13),)], 3),
    (f"SELECT * FROM 's3://lake/taps/2026/05/02/13/a.parquet' WHERE {HOUR}", [(213,)], 1),
    ("SELECT * FROM 's3://lake/wide/' WHERE folder_time = '2026-05-02'", [(2,) * 70], 3),
    ("SELECT max(folder_time) AS folder_time FROM taps", [(day(5, 14),)], 2),
    ("SELECT * FROM taps ORDER BY folder_time DESC LIMIT 1", [(514,)], 15),
    ("SELECT date_trunc('day', folder_time) AS folder_time, sum(n) FROM taps WHERE folder_time < '2026-05-02' GROUP BY 1", [(day(1), 339)], 4),
    ("SELECT folder_time, sum(v) FROM members GROUP BY folder_time HAVING folder_time > '2026-05-04' ORDER BY folder_time", [(day(5), 55)], 5),
    ("SELECT * FROM members a JOIN members b USING (folder_time, id) WHERE folder_time = '2026-05-02' AND id = 1", [(1, 2, 2)], 3),
    ("WITH n AS (SELECT min(folder_time) AS folder_time FROM members) SELECT * FROM n JOIN members USING (folder_time) WHERE id = 1", [(day(1), 1, 1)], 5),
    ("SELECT count(*) FROM members a NATURAL JOIN taps b WHERE b.folder_time = '2026-05-02 13:00'", [(10,)], 20),
    ("SELECT * FROM members m JOIN own o ON m.folder_time = o.folder_time WHERE m.v = 10", [(2, 10, 5, day(1))], 10),
    ("SELECT id, v FROM members m WHERE v = 20 AND EXISTS (SELECT 1 FROM own o WHERE o.folder_time = m.folder_time)", [(2, 20)], 10),
    (f"SELECT * FROM taps WHERE {HOUR} UNION ALL SELECT 1 ORDER BY 1", [(1,), (213,)], 3),
    (f"SELECT folder_time FROM taps WHERE {HOUR} UNION SELECT folder_time FROM members WHERE v = 1 ORDER BY 1", [(day(1),), (day(2, 13),)], 8),
    (f"WITH w AS (SELECT * FROM taps WHERE {HOUR}) SELECT * FROM (SELECT DISTINCT * FROM w) d", [(213,)], 3),
    ("SELECT * FROM newest ORDER BY id", [(1, 5), (2, 50)], 2),
    (f"SELECT n FROM dated WHERE {HOUR}", [(213,)], 3),
    (f"SELECT * FROM plain, aliased, taps WHERE v = 1 AND taps.{HOUR}", [(1, 1, 50, 213)], 8),
    # The name means something else.
    ("SELECT v AS folder_time FROM members WHERE folder_time = 50", [(50,)], 5),
    ("SELECT id FROM own WHERE folder_time = '2026-05-02'", [(4,)], 5),
    ("SELECT folder_time FROM members JOIN own USING (id) WHERE v = 1", [(day(5),)], 10),
    ("SELECT (SELECT count(*) FROM members WHERE folder_time = '2026-05-02') FROM own WHERE id = 4", [(10,)], 10),
    ("SELECT id, folder_time FROM 's3://lake/middle/' WHERE folder_time >= '2026-05-03'", [(3, day(3, 1))], 5),
]


@pytest.mark.parametrize(("text", "rows", "files"), STATEMENTS[:3] + [pytest.param(*case, marks=pytest.mark.slow) for case in STATEMENTS[3:]])
def test_a_statement_finds_it_by_name_alone(store, doors, text, rows, files):
    found, count = opened(store, doors, lambda: (rows_of(doors.execute(text)), rows_of(doors.execute(text))))
    assert found == (rows, rows) and count <= files
    assert by_psycopg(doors, text) == rows


@pytest.mark.parametrize("source", ["plain", "(SELECT * FROM members) m", "(SELECT * FROM 's3://lake/wide/') w", "newest"])
def test_a_star_does_not_pass_it_on(doors, source):
    with pytest.raises(ERRORS, match="folder_time"):
        doors.execute(f"SELECT folder_time FROM {source}")


@pytest.mark.slow
@pytest.mark.parametrize("door", [by_adbc, by_psycopg, by_asyncpg, by_http])
def test_a_parameter_chooses_the_folder(store, doors, door):
    for number in (2, 3):
        assert opened(store, doors, door, doors, "SELECT * FROM taps WHERE folder_time = $1", day(number, 13)) == ([(100 * number + 13,)], 3)


@pytest.mark.slow
def test_a_cached_statement_sees_a_new_folder_and_opens_no_other(store, doors):
    for last in (5, 6):
        url = bucket.put(store, f"growing{len(doors.nodes)}", {f"2026-05-0{d}/a.parquet": by_pyarrow({"v": [d]}) for d in range(1, last + 1)})
        text = f"SELECT * FROM '{url}/' WHERE folder_time = (SELECT max(folder_time) FROM '{url}/')"
        assert opened(store, doors, by_http, doors, text) == ([(last,)], 2)


def test_it_is_a_timestamp_without_a_zone(doors):
    assert by_psycopg(doors, "SELECT pg_typeof(folder_time) FROM members LIMIT 1") == [("timestamp without time zone",)]


@pytest.mark.slow
def test_a_written_table_has_it_as_a_column_of_its_own(doors):
    doors.execute(f"CREATE TABLE kept AS SELECT folder_time, * FROM taps WHERE {HOUR}")
    doors.execute("INSERT INTO kept SELECT folder_time, * FROM taps WHERE folder_time = '2026-05-03 12:00'")
    assert rows_of(doors.execute("SELECT * FROM kept ORDER BY n")) == [(day(2, 13), 213), (day(3, 12), 312)]


@pytest.mark.parametrize("door", [Doors.do_get, *(pytest.param(door, marks=pytest.mark.slow) for door in (Doors.endpoints, Doors.command_line))])
def test_a_scan_finds_it_by_name_alone(store, doors, door):
    for url, columns, condition, rows, files in [
        ("taps", None, HOUR, [(213,)], 3),
        ("s3://lake/taps/", ["folder_time", "n"], HOUR, [(day(2, 13), 213)], 3),
        ("s3://lake/taps/2026/05/02/13/a.parquet", ["folder_time"], None, [(day(2, 13),)], 1),
        ("own", None, "folder_time = '2026-05-02'", [(4, day(2))], 5),
        ("members", None, "v = 50 AND 'folder_time' <> ''", [(2, 50)], 5),
    ]:
        table, count = opened(store, doors, door, doors, url, Ask(columns=columns, filter=condition))
        assert (rows_of(table), count) == (rows, files)


@pytest.mark.slow
def test_warming_loads_the_folder_that_it_names(store, doors):
    assert opened(store, doors, doors.run, "warm", "taps", "--filter", HOUR)[1] == 3


def test_options_are_shown_as_they_were_given(doors):
    create = "CREATE EXTERNAL TABLE chosen STORED AS PARQUET LOCATION 's3://lake/members/' OPTIONS ({})"
    for options, message in [("folder_time 1", "true or false"), ("exclude 'tmp'", "a list")]:
        with pytest.raises(ERRORS, match=message):
            doors.execute(create.format(options))
    text = create.format("""folder_time true, exclude '["tmp","o''k"]'""")
    doors.execute(text)
    assert text in rows_of(doors.execute("SHOW CREATE TABLE chosen"))[0]
    assert text in "".join(part["text"] for part in doors.server.act("dump"))
    assert rows_of(doors.execute("SELECT * FROM chosen WHERE v = 50")) == [(2, 50, day(5))]
    columns = "SELECT table_name FROM information_schema.columns WHERE column_name = 'folder_time' AND table_name IN ('chosen', 'members', 'newest')"
    assert rows_of(doors.execute(columns)) == [("chosen",)]


@pytest.mark.slow
def test_a_granted_view_shows_it_only_if_its_query_selects_it(tmp_path):
    with team(tmp_path) as lake:
        for number in DAYS:
            path = tmp_path / f"lake/copies/2026-05-0{number}"
            path.mkdir(parents=True)
            (path / "a.parquet").write_bytes(by_pyarrow({"v": [number]}))
        table = f"'{lake.lake}copies/'"
        lake.grant("last", f"SELECT * FROM {table} WHERE folder_time = (SELECT max(folder_time) FROM {table})")
        lake.grant("times", f"SELECT folder_time FROM {table} WHERE v = 2")
        acme = lake.user("acme")
        assert [acme.rows("SELECT * FROM last, times") for _ in range(2)] == [[(5, day(2))]] * 2
        assert "folder_time" in acme.refusal("SELECT folder_time FROM last")
