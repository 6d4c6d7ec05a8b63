"""VARIANT at every door, against DuckDB, which also writes the files. Apache's `shredded_variant` cases are read where they are at hand."""

import csv
import decimal
import io
import json
import os
import pathlib
import urllib.request

import conftest
import duckdb
import psycopg
import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from doors import ERRORS, Doors, cluster, rows_of
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import IcebergV3
from formats.reference import Reference
from formats.store import recording_bucket

APACHE = (data := os.environ.get("FLIGHTCACHE_TEST_PARQUET_TESTING")) and pathlib.Path(data).parent / "shredded_variant"
MARK = {"ARROW:extension:name": "arrow.parquet.variant"}
DOCUMENTS = [
    {"n": 1, "kind": "int", "user": {"id": 7, "Name": "Ann"}, "a": [1, {"b": 2.5}, None], "none": None, "x y": True, "Key": "upper"},
    {"n": 2, "kind": "int", "user": {"id": 8, "Name": "Bob, Jr."}, "a": [], "key": "lower", "day": "2024-01-02"},
    {"n": 2, "kind": "int", "user": {"id": 9}, "a": [3, 4], "day": "2024-03-31"},
    {"n": "seven", "kind": "text", "user": "nobody"},
    {"n": "7", "kind": "text"},
    {"n": 2.5, "kind": "double"},
    {"n": -3, "kind": "int", "user": {"id": None}},
    {"n": True, "kind": "bool"},
    {"n": None},
    {"n": {"z": [1, None]}},
    {"n": [1, "x"]},
    {},
    [5, 6],
    "text",
    None,
]
VALUES = r"""
    true; 1::TINYINT; 0; -300; 9007199254740993; 2.5; -2.5; 0.005; 2.50::DECIMAL(20,2); 0.5::DECIMAL(1,1); 12345678901234567890123.45; 2.5e0; 3.5e0;
    0.1::FLOAT; 1e20; 1e21; 1e-7; 1e-5; 1e16; -0e0; 1.005e0; 1e300; 'nan'::DOUBLE; '-inf'::DOUBLE; '7'; ' 7 '; '+7'; '07'; '2.5'; '1e2'; '0x10'; '1_000';
    '-1.005'; 'true'; 'NO'; '1'; 'y'; '0'; '1__0'; '1_0.5_5'; '0x1_0'; '.5'; '-2.5'; '03:04:05+02'; '2024-01-02 24:00:00'; '2024-01-02 x';
    ''; 'a''b, é'; 'a\x41'; chr(31) || chr(10) || '"'; '2024-01-02'; '2024/1/2'; '2024-01-02 03:04:05.25'; '2024-01-02T03:04:05+02:00';
    '2024-01-02T03:04:05Z'; '2024-03-31 02:30:00'; '2024-10-27 02:30:00'; '03:04:05'; 'f24f9b64-81fa-49d1-b74e-8c09a6e31c56'; DATE '2024-01-02';
    DATE '1900-01-01'; TIMESTAMP '2024-01-02'; TIMESTAMP '1969-12-31 23:04:05.25'; TIMESTAMPTZ '2024-01-02 23:04:05+00'; TIME '03:04:05.1';
    'a\x00\x5C'::BLOB; 'f24f9b64-81fa-49d1-b74e-8c09a6e31c56'::UUID; [1, NULL]; [1]; ['a', '', 'null', 'x,y', ' z', 'it''s', 'a\b'];
    {'b': 'x:y', 'a''c': [DATE '2024-01-02'], 't': TIME '01:00'}; {'b': 2}; NULL
""".split(";")
TYPES = "BOOLEAN TINYINT BIGINT FLOAT DOUBLE DECIMAL(9,2) DECIMAL(38,1) VARCHAR JSON DATE TIMESTAMP(6) BYTEA INT[]".split()


@pytest.fixture(scope="module")
def duck():
    return duckdb.connect(config={"threads": 1})


@pytest.fixture(scope="module")
def lake(tmp_path_factory, duck):
    """`docs` is one shredded file, `mixed` has the same rows shredded in three ways, and `values` has each kind of value."""
    lake = tmp_path_factory.mktemp("variants")
    duck.execute("SET TimeZone = 'UTC'; CREATE TABLE texts (id INT, text VARCHAR)")
    duck.executemany("INSERT INTO texts VALUES (?, ?)", [(at, json.dumps(document)) for at, document in enumerate(DOCUMENTS)])
    rows = "SELECT id, text::JSON::VARIANT AS v FROM texts"
    duck.execute(f"COPY ({rows}) TO '{lake}/docs.parquet'")
    assert "v.typed_value.user.typed_value.id.typed_value" in [column.path for column in pq.ParquetFile(lake / "docs.parquet").schema]
    (lake / "mixed").mkdir()
    for part, shredding in enumerate(["STRUCT(n VARCHAR)", "STRUCT(n BIGINT, day VARCHAR)", "BOOLEAN"]):
        duck.execute(f"COPY ({rows} WHERE id % 3 = {part}) TO '{lake}/mixed/{part}.parquet' (SHREDDING {{'v': '{shredding}'}})")
    values = " UNION ALL ".join(f"SELECT {at} AS id, ({value})::VARIANT AS v" for at, value in enumerate(VALUES))
    duck.execute(f"COPY ({values}) TO '{lake}/values.parquet' (SHREDDING {{'v': 'BOOLEAN'}})")
    for name, path in [("docs", "docs.parquet"), ("mixed", "mixed/*.parquet"), ("vals", "values.parquet")]:
        duck.execute(f"CREATE TABLE {name} AS FROM '{lake}/{path}'")
    tables = f'[tables]\ndocs = "file://{lake}/docs.parquet"\nmixed = "file://{lake}/mixed/"\nvals = "file://{lake}/values.parquet"\n'
    (lake / "server.toml").write_text(tables)
    return lake


def flags(lake):
    return "--source", f"file://{lake}/", "--config", lake / "server.toml", "--freshness", "always"


@pytest.fixture(scope="module")
def server(lake):
    outside = ("--source", f"file://{APACHE}/") if APACHE and APACHE.exists() else ()
    server = conftest.Server(*flags(lake), *outside, "--writable", f"file://{lake}/out/", "--postgres", "127.0.0.1:0", env={})
    yield server
    server.stop()


@pytest.fixture(scope="module")
def doors(server):
    doors = Doors(server, conftest.BIN / "flightcache")
    yield doors
    doors.connection.close()


@pytest.fixture(scope="module")
def postgres(server):
    with psycopg.connect(server.postgres, user="analyst", autocommit=True) as connection:
        yield connection


def http(server, statement, **more):
    body = json.dumps({"statement": statement, **more}).encode()
    with urllib.request.urlopen(urllib.request.Request(f"{server.admin}/api/sql", body, {"Content-Type": "application/json"})) as response:
        return json.load(response)


def differences(ask, duck, statements):
    """Each statement is one text, or ours and DuckDB's. Rows are compared as text, so that NaN is itself and -0.0 is not 0.0."""
    found = []
    for statement in statements:
        ours, theirs = (statement, statement) if isinstance(statement, str) else statement
        expected = duck.execute(theirs).fetchall()
        try:
            rows = ask(ours)
        except (*ERRORS, psycopg.Error) as error:
            found.append(f"{ours}\n  {error}")
            continue
        if repr(rows) != repr(expected):
            found.append(f"{ours}\n  {[pair for pair in zip(rows, expected, strict=False) if repr(pair[0]) != repr(pair[1])] or (rows, expected)}")
    return "\n".join(found)


def flight_sql(doors):
    return lambda text: rows_of(doors.execute(text))


def of_each_row(*expressions):
    """DuckDB's arrows take a variant only after a cast to JSON."""
    texts = [f"SELECT id, {expression} AS x FROM {{t}} ORDER BY id" for expression in expressions]
    return [(text, text.replace("v->", "v::JSON->")) for text in texts]


def on(table, statements):
    pairs = [(statement, statement) if isinstance(statement, str) else statement for statement in statements]
    return [tuple(text.replace("{t}", table) for text in pair) for pair in pairs]


PATHS = of_each_row(
    *("v.user.id::BIGINT", "{t}.v.user.Name::VARCHAR", "v['x y']::BOOLEAN", 'v."x y"::INT', "v.a[2].b::DOUBLE", "v[2]::INT", "v.Key::TEXT", "v.key::TEXT"),
    *("v.day::DATE", "try_cast(v.n AS INT)", "try_cast(v.a AS INT[])", "v.value::TEXT", "v::VARCHAR", "v.n::JSON::TEXT", "(v.user).id::INT"),
    *("(v->'n')::TEXT", "v->>'n'", "v->'user'->>'Name'", "v->>'$.a[1].b'", "v->'a'->>-1", "(v->'none') IS NULL"),
    *("variant_typeof(v.n)", "variant_typeof(v)", "variant_extract(variant_extract(v, 'a'), 1)::INT", "v.n IS NULL", "v IS NOT NULL"),
    *("v.n = 2", "1 < v.n", "v.n = 2.5e0", "v.n >= 'seven'", "v.n > ''", "v.n <> true", "v.n = id", "v.n < v.user.id"),
    *("v.n IN (1, -3)", "v.n NOT IN (2, '7')", "v.n BETWEEN -3 AND 1.5", "v.kind LIKE 'i%'", "CASE v.n WHEN 2 THEN 'two' ELSE 'other' END"),
    *("CASE WHEN id < 2 THEN v.n ELSE v END::VARCHAR", "coalesce(v.key, v.Key)::TEXT"),
)
FILTERS = ["v.user.id::BIGINT > 7", "v.kind = 'int' AND try_cast(v.n AS INT) > 1", "v.Key IS NOT NULL", "v.user.Name = 'Ann' OR v.a[1] = 3"]
FILTERS += ["v.n IS DISTINCT FROM 2", "v.n > 2", "v.n = 2.5e0"]
GUARDED = [
    "SELECT CASE WHEN v.kind = 'int' THEN @ END FROM {t} ORDER BY id",
    "SELECT sum(@)::BIGINT FROM {t} WHERE v.kind = 'int'",
    "SELECT id FROM {t} WHERE v.kind = 'int' AND @ > 1 ORDER BY id",
    "SELECT CASE WHEN v.kind = 'int' THEN @ > 1 ELSE false END FROM {t} ORDER BY id",
]
QUERIES = [
    *(f"SELECT id FROM {{t}} WHERE {condition} ORDER BY id" for condition in FILTERS),
    # A cast must not see the rows that a filter has dropped. DuckDB does not promise that.
    *((text.replace("@", "v.n::INT"), text.replace("@", "try_cast(v.n AS INT)")) for text in GUARDED),
    "SELECT count(v), count(v.n), count(DISTINCT v.n), min(v.n)::TEXT, max(v.kind)::TEXT FROM {t}",
    "SELECT v.n::TEXT AS x, count(*) FROM {t} GROUP BY v.n ORDER BY v.n",
    "SELECT v.user.id::INT AS x, count(*) FROM {t} GROUP BY v.user HAVING v.user > 'a' ORDER BY 1, 2",
    "SELECT v.kind::TEXT AS kind, max(try_cast(v.n AS DOUBLE)) FROM {t} GROUP BY 1 ORDER BY 1",
    "SELECT id FROM {t} ORDER BY v.n DESC NULLS LAST, id LIMIT 9",
    "SELECT x::TEXT FROM (SELECT DISTINCT v.n AS x FROM {t}) AS d ORDER BY 1",
    "SELECT DISTINCT ON (v.kind) id FROM {t} ORDER BY v.kind, id",
    "SELECT id, count(*) OVER (PARTITION BY v.n), rank() OVER (ORDER BY v.kind), (lag(v) OVER (ORDER BY id))::TEXT FROM {t} ORDER BY id",
    "SELECT a.id, b.id FROM {t} AS a JOIN mixed AS b ON a.v.n = b.v.n ORDER BY 1, 2",
    "SELECT count(*) FROM {t} AS a JOIN mixed AS b USING (v)",
    "SELECT id FROM {t} WHERE v.n IN (SELECT v.n FROM docs WHERE id < 2) ORDER BY 1",
    "SELECT x::TEXT FROM (SELECT v AS x FROM {t} UNION SELECT v.user FROM docs) AS u ORDER BY 1",
    "SELECT count(*) FROM (SELECT v FROM {t} EXCEPT SELECT v FROM docs WHERE id > 3) AS u",
    "SELECT u.Name::TEXT FROM (SELECT id, v.user AS u FROM {t}) AS s ORDER BY id",
    "SELECT x.user.id::INT FROM (SELECT unnest(l) AS x FROM (SELECT array_agg(v) AS l FROM {t}) AS a) AS b ORDER BY 1",
    "SELECT variant_typeof(b.v.n) FROM docs AS a LEFT JOIN {t} AS b ON a.id = b.id + 10 ORDER BY a.id",
]


@pytest.mark.parametrize("table", ["docs", "mixed"])
@pytest.mark.quick("docs")
def test_paths_have_duckdbs_values(doors, duck, table):
    others = of_each_row("v->>'/user/id'", "v->>'$'", "typeof(v.n)", "v.kind || '!'", "to_json(v.a)", "json_array_length(v.a::JSON)")
    others += [("SELECT list_transform([v], x -> x['n']::TEXT) FROM {t} ORDER BY id", "SELECT [v.n::TEXT] FROM {t} ORDER BY id")]
    assert not differences(flight_sql(doors), duck, on(table, PATHS + others + QUERIES))


def test_the_postgres_port_has_them_too(postgres, duck):
    assert not differences(lambda text: postgres.execute(text).fetchall(), duck, on("docs", PATHS + QUERIES))


@pytest.mark.slow
def test_other_nodes_compute_them(lake, duck):
    with cluster(conftest, 2, *flags(lake), env={}) as nodes:
        doors = Doors(nodes[0], None)
        assert not differences(flight_sql(doors), duck, on("mixed", QUERIES))
        doors.connection.close()


def test_each_value_is_cast_and_ordered_as_in_duckdb(doors, duck):
    statements = of_each_row(*(f"try_cast(v AS {to})" for to in TYPES), "variant_typeof(v)", "v->>'$'", "v = DATE '2024-01-02'", "v < 'a'")
    ordered = ["SELECT id, @ > 2, @ <= 2.5, @ = 1.005 FROM vals WHERE # ORDER BY id", "SELECT id FROM vals WHERE # ORDER BY @, id"]
    ordered += ["SELECT count(DISTINCT @) FROM vals WHERE #"]
    # DuckDB puts floats after all other numbers. So it orders the numbers as doubles, and all values but floats as variants.
    for kinds, theirs in [("~ '(U?INT|DEC|FLOAT|DOUBLE).*'", "v::VARCHAR::DOUBLE"), ("NOT IN ('FLOAT', 'DOUBLE')", "v")]:
        texts = [text.replace("#", f"variant_typeof(v) {kinds}") for text in ordered]
        statements += [(text.replace("@", "v"), text.replace("@", theirs)) for text in texts]
    assert not differences(flight_sql(doors), duck, on("vals", statements))


def test_casts_follow_the_time_zone(postgres, duck):
    casts = of_each_row("try_cast(v AS TIMESTAMPTZ) AT TIME ZONE 'UTC'", "try_cast(v AS TIMESTAMP)", "try_cast(v AS DATE)", "v::TEXT", "try_cast(v AS TIME)")
    with duck.cursor() as theirs, postgres.transaction():
        theirs.execute("SET TimeZone = 'Europe/Berlin'")
        postgres.execute("SET LOCAL TIME ZONE 'Europe/Berlin'")
        assert not differences(lambda text: postgres.execute(text).fetchall(), theirs, on("vals", casts))


def test_variant_get_is_sparks(doors):
    calls = "variant_get(v, '$.a[1].b', 'double'), variant_get(v, '$[''user''].Name', 'string'), try_variant_get(v, '$.kind', 'int'), variant_get(v, '$.n')=1"
    assert rows_of(doors.execute(f"SELECT {calls} FROM docs WHERE id = 0")) == [(2.5, "Ann", None, True)]


@pytest.mark.parametrize("table", ["docs", "mixed"])
def test_scans_filter_by_paths(server, duck, table):
    for condition in [*FILTERS, "v::JSON->>'kind' = 'text'"]:
        expected = duck.execute(f"SELECT id FROM {table} WHERE {condition} ORDER BY id").fetchall()
        assert sorted(rows_of(server.scan(table, columns=["id"], filter=condition))) == expected, condition


def test_a_path_and_its_cast_are_one_call(doors, postgres):
    doors.execute("CREATE VIEW users AS SELECT v.user AS u FROM docs")
    assert rows_of(doors.execute("SELECT u.Name::TEXT FROM users WHERE u.id::INT = 7")) == [("Ann",)]
    for statement, text in [
        ("SELECT id FROM docs WHERE v.a[1].b::BIGINT > 5", ".a[1].b::BIGINT"),
        ("SELECT v->'user'->>'id' FROM docs", ".user.id::JSON_TEXT"),
        ("SELECT id FROM docs WHERE v.n = 5", ".n::RANKED_NUMBER"),
        ("SELECT variant_get(v.user, '$.id', 'int') FROM docs", ".user.id::INTEGER"),
    ]:
        for plan in (rows_of(doors.execute(f"EXPLAIN {statement}")), postgres.execute(f"EXPLAIN {statement}").fetchall()):
            assert f'_variant(docs.v, Utf8("{text}"))' in str(plan), plan


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("v.n::INT", "'seven' of type VARCHAR cannot be cast to INTEGER"),
        ("v.n + 1", "cast its value first"),
        ("upper(v.kind)", "received VARIANT"),
        pytest.param("v" + "[1]" * 129, "more than 128 steps", id="long"),
        ("sum(v.n)", "cast its value first"),
        ("nullif(v.n, v.kind)", "cast its value first"),
        ("array_agg(DISTINCT v)", "cast its value first"),
        ("max(v) OVER ()", "cast its value first"),
        ("[v] = [v]", "holds a VARIANT"),
        ("v::INTERVAL", "cannot be cast to INTERVAL"),
        ("v[0]", "position from 1"),
        ("v[id]", "must be a constant"),
        ("json_type(v)", "json_type does not take"),
        ("variant_typeof('{}')", "takes a VARIANT"),
        ("variant_get(v, 'n', 'int')", "is called as"),
    ],
)
def test_what_has_no_value_is_refused(doors, expression, message):
    with pytest.raises(ERRORS, match=message):
        doors.execute(f"SELECT {expression} FROM docs")


def test_scans_keep_the_struct_of_files_that_agree(server, lake):
    assert server.scan("docs")["v"].equals(pq.read_table(lake / "docs.parquet")["v"])
    assert [field.name for field in server.scan("mixed").schema.field("v").type] == ["metadata", "value"]
    assert all(server.scan(table).schema.field("v").metadata[b"ARROW:extension:name"] == b"arrow.parquet.variant" for table in ("docs", "mixed"))


@pytest.mark.parametrize("table", ["docs", "mixed"])
def test_clients_get_json(server, doors, postgres, table):
    statement = f"SELECT v, named_struct('s', v) AS s, [v] AS l, CASE WHEN id >= 0 THEN v END AS c FROM {table} ORDER BY id"
    expected = [{"v": document, "s": {"s": document}, "l": [document], "c": document} for document in DOCUMENTS]
    assert http(server, statement)["rows"] == expected
    cursor = postgres.execute(statement)
    assert cursor.fetchall() == [tuple(row.values()) for row in expected] and {column.type_display for column in cursor.description} == {"json"}
    assert postgres.execute("SELECT data_type FROM information_schema.columns WHERE table_name = %s AND column_name = 'v'", [table]).fetchall() == [("json",)]
    assert postgres.execute(f"SELECT json_agg(v ORDER BY id) FROM {table}").fetchall() == [(DOCUMENTS,)]
    assert http(server, f"SELECT id FROM {table} WHERE v.n = ? AND v.user.id::INT > ?", parameters=[2, 8])["rows"] == [{"id": 2}]
    assert postgres.execute(f"SELECT id FROM {table} WHERE v.kind = %s AND v.n = %s", ["int", 1]).fetchall() == [(0,)]
    assert rows_of(doors.execute(f"DESCRIBE {table}"))[1] == ("v", "VARIANT", "YES")
    assert doors.execute(f"SELECT v.user.id::INT, v.a[1] FROM {table} WHERE false").column_names == ["v.user.id", "v.a[1]"]


def test_the_command_line_shows_json(doors):
    statement = "SELECT v, [v.n] AS l FROM docs WHERE id < 3 ORDER BY id"
    assert list(map(json.loads, doors.run("sql", statement, "--format", "json").splitlines())) == [{"v": each, "l": [each["n"]]} for each in DOCUMENTS[:3]]
    cells = csv.DictReader(io.StringIO(doors.run("get", "docs", "--format", "csv").decode()))
    assert [json.loads(row["v"] or "null") for row in cells] == DOCUMENTS
    shown = doors.run("sql", "SELECT v.user FROM docs WHERE id = 0").decode()
    assert '{"Name":"Ann","id":7}' in shown and "VARIANT" in shown


def test_what_is_written_is_a_variant_to_duckdb(server, doors, duck, lake):
    out = lake / "out"
    doors.execute(f"COPY docs TO 'file://{out}/copy.parquet'")
    doors.run("put", lake / "docs.parquet", f"file://{out}/put.parquet")
    doors.run("get", "mixed", "-o", lake / "got.parquet")
    # Each append is shredded otherwise than the table before it.
    doors.execute(f"COPY (SELECT * FROM docs WHERE id % 3 = 2) TO 'file://{out}/appended/' OPTIONS (MODE append)")
    doors.execute(f"COPY (SELECT * FROM 'file://{lake}/mixed/1.parquet') TO 'file://{out}/appended/' OPTIONS (MODE append)")
    doors.execute(f"INSERT INTO 'file://{out}/appended/' SELECT * FROM 'file://{lake}/mixed/0.parquet'")
    for path in (out / "copy.parquet", out / "put.parquet", lake / "got.parquet", out / "appended/*.parquet"):
        assert [json.loads(text or "null") for (text,) in duck.execute(f"SELECT v::JSON FROM '{path}' ORDER BY id").fetchall()] == DOCUMENTS, path
        assert [row["v"] for row in http(server, f"SELECT v FROM 'file://{path}' ORDER BY id")["rows"]] == DOCUMENTS, path


def seven_and_text(typed):
    """The integer 7 in `typed_value`, and the string "a" in `value`."""
    kind = pa.struct([pa.field("metadata", pa.binary(), False), ("value", pa.binary()), ("typed_value", typed)])
    return pa.array([{"metadata": b"\x01\x00\x00", "typed_value": 7}, {"metadata": b"\x01\x00\x00", "value": b"\x05a"}, None], kind)


def test_variants_in_structs_and_lists(server, doors, lake):
    (lake / "nested").mkdir()
    for name, typed in [("a", pa.int64()), ("b", pa.int8())]:
        values = seven_and_text(typed)
        field = pa.field("v", values.type, metadata=MARK)
        lists = pa.ListArray.from_arrays([0, 3, 3, 3], values, pa.list_(field.with_name("element")))
        alike = pa.array([{"metadata": b"m", "value": b"v"}] * 3)
        pq.write_table(pa.table({"s": pa.StructArray.from_arrays([values], fields=[field]), "l": lists, "alike": alike}), lake / f"nested/{name}.parquet")
    doors.execute(f"COPY (SELECT * FROM 'file://{lake}/nested/a.parquet') TO 'file://{lake}/out/nested.parquet'")
    assert str(pq.ParquetFile(lake / "out/nested.parquet").schema).count("(Variant(1))") == 2
    for path in ("nested/a.parquet", "nested/", "out/nested.parquet"):
        statement = f"SELECT s, l, l[2] AS item, l[1]::INT AS first, alike.value AS bytes FROM 'file://{lake}/{path}' WHERE s.v = 7 LIMIT 1"
        assert http(server, statement)["rows"] == [{"s": {"v": 7}, "l": [7, "a", None], "item": "a", "first": 7, "bytes": "\\x76"}], path


def test_a_declared_variant_may_be_a_plain_struct_in_its_file(doors, lake):
    pq.write_table(pa.table({"v": seven_and_text(pa.int64())}), lake / "plain.parquet")
    doors.execute(f"CREATE EXTERNAL TABLE declared (v VARIANT) STORED AS PARQUET LOCATION 'file://{lake}/plain.parquet'")
    assert rows_of(doors.execute("SELECT v::TEXT FROM declared")) == [("7",), ("a",), (None,)]


def test_damaged_bytes_are_data_loss(server, doors, lake):
    values = pa.array([{"metadata": b"\x01\x00\x00", "value": b"\x50\x01"}])
    pq.write_table(pa.Table.from_arrays([values], schema=pa.schema([pa.field("v", values.type, metadata=MARK)])), lake / "short.parquet")
    with pytest.raises(ERRORS, match="(?s)VARIANT is damaged.*DataLoss"):
        doors.execute(f"SELECT try_cast(v AS TEXT) FROM 'file://{lake}/short.parquet'")
    with pytest.raises((flight.FlightError, pa.ArrowException), match="VARIANT is damaged"):
        server.scan(f"file://{lake}/short.parquet", filter="v.a IS NULL")


def test_iceberg_and_delta_tables_are_unshredded():
    with recording_bucket() as store:
        columns = {"id": "long", "v": "variant"}
        features = ["variantType", "variantShredding"]
        writers = {"iceberg": IcebergV3(store, "s3://lake/iceberg", columns), "delta": Delta(store, "s3://lake/delta", columns, features=features)}
        for writer in writers.values():
            writer.append({"id": [1, 2, 3], "v": seven_and_text(pa.int64())})
            writer.append({"id": [4, 5, 6], "v": seven_and_text(pa.int8())})
        with serving(1, "--source", "s3://lake/", env=store.env) as clients:
            for name in writers:
                table = Reference(f"s3://lake/{name}/")
                assert clients.sql(f"SELECT v::TEXT FROM {table.sql} ORDER BY id") == [("7",), ("a",), (None,)] * 2
                clients.expect(table, [({"metadata": b"\x01\x00\x00", "value": b"\x0c\x07"},)], columns=["v"], filter="v = 7 AND id > 3")


def apache_cases():
    """The cases in the folder `shredded_variant` of parquet-testing, as parameters of a test."""
    if not APACHE or not APACHE.exists():
        reason = "FLIGHTCACHE_TEST_PARQUET_TESTING does not name a folder beside `shredded_variant` of Apache's parquet-testing"
        return [pytest.param(None, id="parquet-testing", marks=pytest.mark.skip(reason=reason))]
    return [pytest.param(case, id=case["parquet_file"]) for case in json.loads((APACHE / "cases.json").read_text()) if "parquet_file" in case]


@pytest.mark.parametrize("case", apache_cases())
@pytest.mark.quick(every=5)
def test_apaches_case(doors, duck, case):
    """DuckDB decodes the expected bytes. A case that the specification calls invalid has the shredded value."""

    def parsed(text):
        return text and json.loads(text, parse_float=decimal.Decimal)

    def decoded(encoded):
        return encoded and parsed(duck.execute("SELECT variant_bytes_to_variant(?)::JSON", [encoded]).fetchall()[0][0])

    statement = f"SELECT var::JSON, variant_get(var, '$') FROM 'file://{APACHE}/{case['parquet_file']}' ORDER BY id"
    if "error_message" in case:
        with pytest.raises(ERRORS, match="VARIANT (is damaged|cannot hold)"):
            doors.execute(statement)
        return
    expected = [decoded(name and (APACHE / name).read_bytes()) for name in case.get("variant_files") or [case["variant_file"]]]
    rows = rows_of(doors.execute(statement))
    assert [parsed(text) for text, _ in rows] == expected
    assert [decoded(variant and variant["metadata"] + variant["value"]) for _, variant in rows] == expected
