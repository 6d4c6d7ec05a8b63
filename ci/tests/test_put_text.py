"""CSV and JSON as people save them: the right values, a warning where that is a guess, or the line and the cause."""

import csv
import io
import json
import math
import random
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from conftest import seed
from put_command import Writable

PLAIN = "id,name,price\n1,Zoë €,1234.5\n2,b,-0.25\n"
FORMS = {
    "crlf": PLAIN.replace("\n", "\r\n"),
    "cr": PLAIN.replace("\n", "\r"),
    "blank lines": "\n" + PLAIN.replace("\n", "\r\r\n \n") + "\x1a",
    "no last line end": PLAIN.strip(),
    "tabs": PLAIN.replace(",", "\t"),
    "pipes": PLAIN.replace(",", "|"),
    "padded": PLAIN.replace(",", ", "),
    "empty last column": PLAIN.replace("\n", ",\n"),
    "rows end in a delimiter": PLAIN.replace("5\n", "5,\n"),
    "header ends in a delimiter": PLAIN.replace("price", "price,"),
    "sep": "sep=§\r\n" + PLAIN.replace(",", "§"),
    "german": "id;name;price\n1;Zoë €;1.234,50\n2;b;-0,25\n",
    "french": "id;name;price\n1;Zoë €;1\u202f234,5\n2;b;\u22120,25\n",
    "quoted": '"id","name","price"\n"1", "Zoë €" ,"1,234.5"\n"2","b","-2.5E-01"\n',
    **{encoding: f"\ufeff{PLAIN}".encode(encoding) for encoding in ("utf-8", "utf-16-le", "utf-16-be")},
}


@pytest.fixture(scope="module")
def cli(tmp_path_factory):
    cli = Writable(tmp_path_factory.mktemp("put"))
    yield cli
    cli.server.stop()


def typed(values):
    return [(type(value), "NaN" if value != value else value) for value in values]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.quick(every=3)
def test_forms_of_one_table(cli, form):
    table, notes = cli.put(FORMS[form])
    assert (table.to_pydict(), notes) == ({"id": [1, 2], "name": ["Zoë €", "b"], "price": [1234.5, -0.25]}, "")


def test_a_csv_file_may_begin_like_a_json_array(cli):
    assert cli.put(b"[[x]],b\n1,2\n", name="brackets.csv")[0].to_pylist() == [{"[[x]]": 1, "b": 2}]


@pytest.mark.parametrize("text, flags, values, warning", [
    ("a\n007\n12\n", "", ["007", "12"], ""),
    ("a\n+41446681800\n", "", ["+41446681800"], ""),
    ("a\n192.168.100.200\n", "", ["192.168.100.200"], ""),
    (f"a\n{2**63 - 1}\n{-2**63}\n+5\n", "", [2**63 - 1, -2**63, 5], ""),
    (f"a\n{2**64 + 1}\n", "", [Decimal(2**64 + 1)], ""),
    (f"a\n{2**53 + 1}\n0.5\n", "", [Decimal(2**53 + 1), Decimal("0.5")], ""),
    (f"a\n{10**40 + 1}\n", "", [str(10**40 + 1)], ""),
    ("a\n12E3\n7310\n", "", ["12E3", "7310"], ""),
    ("a\n4812e07\n1.5\n", "", ["4812e07", "1.5"], ""),
    ("a\n1E5\n7\n", "", ["1E5", "7"], ""),
    ("a\n1e21\n0.5\n", "", [1e21, 0.5], ""),
    ("a\n1.1\n1.10\n", "", ["1.1", "1.10"], 'line 3: "1.10"'),
    ("a\n1.9\n1.10\n", "", [1.9, 1.1], 'line 3: "1.10"'),
    ("a\n1.10\n2.25\n3\n", "", [1.1, 2.25, 3.0], ""),
    ("a\n9999-12-31 23:59:59.9999999\n", "", ["9999-12-31 23:59:59.9999999"], "line 2"),
    ("a\n9999-12-31 23:59:59.9999990\n", "", [datetime(9999, 12, 31, 23, 59, 59, 999_999)], ""),
    ("a\n01.02.2026\n01/13/2026\n", "", [date(2026, 2, 1), date(2026, 1, 13)], ""),
    ("a\n01.02.2026\n", "--date-order mdy", [date(2026, 1, 2)], ""),
    ("a,b\n01/02/2026,01/13/2026\n", "", [date(2026, 1, 2)], ""),
    ("a\n2026-07-01 12:00\n", "--type a=timestamptz --time-zone Europe/Zurich", [datetime(2026, 7, 1, 10, tzinfo=UTC)], ""),
    ("a,b,c\n1\n2,x,y\n", "--short-rows", [1, 2], ""),
    ("Anna,unknown,3\nTom,5,4\n", "", ["Tom"], "line 1 is read as the header"),
    ("Anna,DE\nTom,DE\n", "", ["Tom"], "line 1 is read as the header"),
    ("SKU-001,red\nSKU-002,blue\n", "", ["SKU-002"], "line 1 is read as the header"),
    ("Anna,-\nTom,5\n", "", ["Tom"], "line 1 is read as the header"),
    ("NA,Namibia\nDE,Germany\n", "", ["DE"], "line 1 is read as the header"),
    ("a\n+1\n+41\n", "", ["+1", "+41"], ""),
    ("region,NA,EU\nx,1,2\n", "", ["x"], "line 1 is read as the header"),
    *[(f"a\n{text}\n".encode(name), f"--encoding {name}", [text], "") for name, text in [
        ("cp1250", "Łódź"), ("cp1251", "Москва"), ("iso-8859-15", "€"), ("mac_roman", "Größe"), ("cp932", "東京ソ"), ("gbk", "北京"), ("cp949", "서울"),
    ]],
    ('{"a": 1}\n{"b": "NaN", "a": NaN}\n{"a": -Infinity, "b": "-1"}', "", [1.0, math.nan, -math.inf], ""),
    ('{"a": 1}\n{"a": 1e400}', "", ["1", "1e400"], ""),
    ("a\n12E999\n", "", ["12E999"], ""),
    (f"a\n{0.1:.18e}\n{0.1 + 0.2}\n5e-324\n.5\n-Infinity\nnan\n", "", [0.1, 0.1 + 0.2, 5e-324, 0.5, -math.inf, math.nan], ""),
    ("a\n1,5\n2,25\n", "", [1.5, 2.25], ""),
    ("a,b\n1.234,x\n", "", [1.234], ""),
    ("a\tb\n1.234\tx\n", "", [1.234], "decimal point"),
    ("a;b\n1.234;0,5\n", "", [1234], "thousands"),
    ("a;b\n1,234;x\n", "--decimal comma", [1.234], ""),
    ('a,b\n"1,5",x\n', "", [1.5], "decimal comma"),
    ("a;b\n1.5;x\n2,5;y\n", "", ["1.5", "2,5"], 'line 3: "2,5"'),
    ("a\n1\nNA\n", "", [1, None], "read as NULL"),
    ('a,b\nDE,1\nNA,2\n,3\n"",4\n x ,5\n5" disk,6\n', "", ["DE", "NA", None, "", " x ", '5" disk'], ""),
    ("a\n1\n-\n", "--null -", [1, None], ""),
    ("a\nTRUE\nfalse\n", "", [True, False], ""),
    ("a\n2026-01-02\n2026/1/3\n04.01.2026\n", "", [date(2026, 1, day) for day in (2, 3, 4)], ""),
    ("a\n1/2/2026\n1/13/2026 12:30 AM\n", "", [datetime(2026, 1, 2), datetime(2026, 1, 13, 0, 30)], ""),
    ("a\n01/02/2026\n", "--date-order dmy", [date(2026, 2, 1)], ""),
    ("a\n2026-01-02T03:00:00.5+01:00\n2026-01-02 00:00:00.5-02\n", "", [datetime(2026, 1, 2, 2, 0, 0, 500_000, UTC)] * 2, ""),
    ("a\n2026-01-02 03:00Z\n2026-01-02 03:00\n", "", ["2026-01-02 03:00Z", "2026-01-02 03:00"], "without offsets"),
    ("a\n2026-02-28\n2026-02-30\n", "", ["2026-02-28", "2026-02-30"], "no date"),
    ("a\n1.10\n", "--all-text", ["1.10"], ""),
    ("a\n1.100\n-5e-2\n1e2\n", "--type a=decimal(5,2)", [Decimal("1.1"), Decimal("-0.05"), Decimal(100)], ""),
    ("a\n9:30\n", "--type a=time", [time(9, 30)], ""),
    ("a,b\n1,2\n,\n", "", [1], "empty rows"),
    ("a\n1\n\n2\n", "--keep-empty-rows", [1, None, 2], ""),
    ("a,b\nx,2\nTotal,2\n", "", ["x", "Total"], "totals"),
    (",b\n0,x\n", "", [0], ""),
    ("a,b\n", "", [], ""),
    ("1,x\n2,y\n", "--no-header", [1, 2], ""),
    ("2025,2026\n1,2\n", "--header", [1], ""),
    ("Report\na;b\n1;2\n", "--skip-lines 1", [1], ""),
    ('a\n"x, y\n', "--format tsv --no-quotes", ['"x, y'], ""),
    ("a\nGröße – 5 €\n".encode("cp1252"), "--encoding windows-1252", ["Größe – 5 €"], ""),
    ("a\nŁódź\n".encode("utf-16-be"), "--encoding utf-16be", ["Łódź"], ""),
    ('\ufeff{"a": 1}\r\n\r\n{"b": 0}\r\n{"a": 2.5}'.encode("utf-16-le"), "", [1.0, None, 2.5], ""),
    (f'{{"a": null}}\n{{"-1\\"2\\\\": "3", "a": {2**70 + 1}}}', "", [None, Decimal(2**70 + 1)], ""),
    ('{"a": [{"x": 1}, null]}\n{"a": []}\n{}\n{"a": [{"y": {}}]}', "", [[{"x": 1, "y": None}, None], [], None, [{"x": None, "y": "{}"}]], ""),
    ('{"a": 1.0}\n{"a": "x"}\n{"a": {"b": ["\\""]}}', "--type a=text", ["1.0", "x", '{"b":["\\""]}'], ""),
])
@pytest.mark.quick(every=3)
def test_the_first_column(cli, text, flags, values, warning):
    table, notes = cli.put(text, *flags.split())
    assert typed(table[0].to_pylist()) == typed(values)
    assert warning in notes and bool(notes) == bool(warning)


@pytest.mark.parametrize("text, flags, line, cause", [
    ('a,b\n"x\ny",2\n3\n', "", 4, "is 1, and 2 in line 1"),
    ("a;b\r\n1;2;3\r\n", "", 2, "is 3, and 2"),
    ('a,b\n1,"x\n2,y\n', "", 2, "not closed"),
    ('a,b\n1,"x\n2,"y"\n', "", 2, "closes it in line 3"),
    ("a,b,a \n1,2,3\n", "", 1, 'two columns are called "a"'),
    ("a,b\n1,2\n\ufeffa,b\n", "", 3, "repeats the header"),
    ("1,x\n2,y\n", "", 1, "--no-header"),
    *[(f"{first}\n{second}\n", "", 1, "--no-header") for first, second in [
        ("007,Anna", "008,Tom"), ("Anna,NA,3", "Tom,5,4"), ("Anna,NULL", "Tom,5"), ("9:30,Anna", "9:45,Tom"), ("1.2.3,Anna", "1.2.4,Tom"),
    ]],
    ("a,b,c\n1,Smith, John,\n2,Doe,x\n", "", 3, "is 3, and 4 in the first row"),
    ("a,b\n1,2,\n3,4,5\n", "", 3, "is 3, and 2"),
    ("a,b\n1\n", "", 2, "--short-rows"),
    *[(f"a,b\n{other},01/02/2026\n", "", 2, "--date-order") for other in ("31.12.2026", "31-12-2026")],
    ("a\n31.12.2026\n01/02/2026\n", "", 3, "--date-order"),
    ("a\nŁódź\n".encode("cp1250"), "", 2, "--encoding"),
    ('{"a": 1}'.encode("utf-16-le"), "", 1, "--encoding"),
    (b"a\n\x82\n", "--encoding shift_jis", 2, "Shift_JIS"),
    ("Report\n\na;b\n1;2\n", "", 3, "--skip-lines"),
    ("Report,,\na,b,c\n1,2,3\n", "", 1, "--skip-lines"),
    ("a;b\n5;x\n1.234;y\n", "", 3, "--decimal"),
    ('a,b\n"1,234",y\n', "", 2, "--decimal"),
    ("a\n01/02/2026\n", "", 2, "--date-order"),
    ("a;b,c\n1;2,5\n", "", None, "--delimiter"),
    ("a\né\n".encode() + b"\xe9\n", "", 3, "UTF-8"),
    (b"a\n\xe9\n" + "é\n".encode(), "", 2, "UTF-8"),
    ("a\nМосква\n".encode("cp1251"), "", 2, "UTF-8"),
    (b"ab\x00\x01\x02", "", 1, "no text"),
    ("a\n1\n", "--type b=int", None, '"b"'),
    *[(f"a\n{value}\n", f"--type a={name}", 2, "does not fit") for value, name in [
        ("1.5", "int"), ("128", "Int8"), ("1e39", "Float32"), ("0.125", "decimal(5,2)"), ("1000", "decimal(5,2)"), ("2026-01-02 03:00", "date"),
        ("2026-01-02 03:00+01", "timestamp"), ("2026-01-02 03:00:00.0000001", "timestamp"), ("9999-01-01", "Timestamp(ns)"), ("2", "bool"),
    ]],
    *[(f"a\n{time}\n", f"--type a=timestamptz --time-zone {zone}", 2, "clocks change") for time, zone in [
        ("2026-03-29 02:30", "Europe/Zurich"), ("2026-10-25 02:30", "Europe/Zurich"), ("2018-11-04", "America/Sao_Paulo"),
    ]],
    ('{"a": 1}\n{"a": "1"}', "", 2, "--type"),
    ('{"a": 1, "a": 2}', "", 1, "twice"),
    pytest.param("{" + "".join(f'"k{at}": 1, ' for at in range(40)) + '"k\\u0030": 2}', "", 1, '"k0" is there twice', id="many keys"),
    ('[{"a": 1,\n"b": 2,\n"a": 3}]', "", 3, "twice"),
    ('{"a": 1}\n{"a": 2', "", 2, "ends within"),
    ('{"a": 1} {"a": 2}', "", 1, "invalid JSON"),
    ('{"a": Nan}', "", 1, "Nan"),
    ('{\n"rows": [{"a": 1}]\n}', "", 1, "jq"),
    ('[{"a": 1}, 2]', "", 1, "item 2 of the array: it is 2"),
    ('[{"a": 1},\n{"a": 1.5}]', "--type a=int", 2, "item 2 of the array"),
    ('[{"a": 1},\n{\n"a": x}]', "", 3, "item 2 of the array: invalid JSON"),
    ('[{"a": 1} {"a": 2}]', "", 1, "invalid JSON"),
    ('[{"a": 1},\n{"a": 2}', "", 2, "cut off"),
    ('[{"a": 1}]\n{"a": 2}', "", 2, "follows the end"),
    pytest.param('{"a":' * 100 + "1" + "}" * 100, "", 1, "nested", id="deep"),
    pytest.param("a\n" + "x" * (17 << 20), "", 2, "16 MiB", id="long"),
])
@pytest.mark.quick(every=3)
def test_refusals(cli, text, flags, line, cause):
    error = cli.refusal(text, *flags.split())
    assert cause in error and (line is None or f"line {line}: " in error)


@pytest.mark.parametrize("encoding, indent", [("utf-8", None), ("utf-8-sig", 2), ("utf-16", 0), ("cp932", None)])
def test_a_json_array_is_read_in_parts(cli, encoding, indent):
    # In Shift JIS, the second bytes of these characters are a backslash, a bracket and a brace.
    rows = [{"n": n, "text": 'ソゾマ,"]}\\' * (n % 9), "in": [{"x": [n, None]}]} for n in range(2000)]
    pages = "".join(json.dumps(page, indent=indent, ensure_ascii=False) for page in (rows, [], rows[:1]))
    assert cli.put(pages.encode(encoding), "--encoding", encoding)[0].to_pylist() == rows + rows[:1]


@pytest.mark.parametrize("text", ["b\n1152921504606847000\n0.5\n", '{"b": 1152921504606847000}\n{"b": 0.5}\n'], ids=["csv", "json"])
def test_an_integer_that_a_float_would_round_makes_a_decimal(cli, text):
    # The nearest float is 2^60, which is smaller by 24, and whose shortest text has the same digits.
    assert cli.put(text)[0]["b"].to_pylist() == [Decimal(1152921504606847000), Decimal("0.5")]


def test_json_of_many_batches_has_all_rows_in_order_and_the_types_of_the_last(cli):
    rows = [{"n": at, "text": "é\n" + "x" * 900} for at in range(7000)]
    # With these keys, each batch of text makes several record batches.
    rows.append({"text": "", "n": 0.5} | {f"k{at}": at for at in range(200)})
    table, _ = cli.put("".join(json.dumps(row) + "\n" for row in rows))
    assert table.select(["n", "text"]).to_pylist() == [{"n": row["n"], "text": row["text"]} for row in rows]
    assert table["k199"].to_pylist() == [None] * 7000 + [199]
    assert "line 7001: " in cli.refusal("".join(json.dumps(row) + "\n" for row in [*rows[:-1], {"n": "x"}]) + "{")


def test_a_word_that_is_null_in_some_columns_only(cli):
    text = "delay,tail,note,wait\nNULL,N1,x,1\nNA,NA,None,NA\n2,N2,y,3\n"
    table, notes = cli.put(text)
    assert table["tail"][1].as_py() == "NA" and notes.count("stays text") == 1
    assert """NA is NULL in "delay", "wait", but stays text in "tail". --null 'NA'""" in notes
    table, notes = cli.put(text, "--null", "NA")
    assert table["tail"][1].as_py() is None and "stays text" not in notes


@pytest.mark.slow
@pytest.mark.seconds(4)
def test_the_last_row_counts_for_the_types(cli):
    rows = 90_000
    table, notes = cli.put("a;b;c\n" + "1;1.000;7\n" * rows + "x;0,5;07\n")
    assert table.to_pydict() == {"a": ["1"] * rows + ["x"], "b": [1000.0] * rows + [0.5], "c": ["7"] * rows + ["07"]}
    assert f"line {rows + 2}:" in notes


@pytest.mark.parametrize("delimiter", ",;\t|")
@pytest.mark.quick(",")
def test_random_text_from_pythons_writer(cli, delimiter):
    rng = random.Random(seed(5))
    rows = [["".join(rng.choices(',;\t|"\r\n \\é😀', k=rng.randint(1, 9))) for _ in range(3)] + ["x"] for _ in range(3000)]
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerows([list("abcd"), *rows])
    assert [list(row.values()) for row in cli.put(out.getvalue())[0].to_pylist()] == rows


def create(cli, url, table):
    writer, _ = cli.server.client.do_put(flight.FlightDescriptor.for_path(url), table.schema)
    with writer:
        writer.write_table(table)
        writer.write_metadata(b"commit")


def test_an_append_takes_the_types_of_the_table(cli):
    schema = pa.schema([pa.field("n", pa.int16(), nullable=False), ("zip", pa.string()), ("price", pa.decimal128(6, 2)), ("day", pa.date32())])
    create(cli, "scratch://typed", schema.empty_table())
    append = ("put", "-", "scratch://typed", "--mode", "append")
    cli.run(*append, stdin="zip;n;day;price\n8001;1;;2,5\n")
    cli.run(*append, "--no-header", stdin="1,8001,2.5,\n")
    cli.run(*append, stdin='{"price": 2.5, "n": 1, "zip": "8001"}')
    assert 'line 2: "40000"' in cli.run(*append, stdin='{"n": 1}\n{"n": 40000}', status=1)[1]
    assert '"n"' in cli.run(*append, stdin='{"zip": "1"}', status=1)[1]
    assert "other" in cli.run(*append, stdin='{"n": 1, "other": 1}', status=1)[1]
    assert cli.server.scan("scratch://typed").to_pylist() == [{"n": 1, "zip": "8001", "price": Decimal("2.5"), "day": None}] * 3


@pytest.mark.parametrize("kind, text, flag, value", [
    (pa.int64(), "00420", "--type a=int", 420),
    (pa.int32(), "+4144668", "--type A=int", 4144668),
    (pa.int64(), "1E5", "--type a=int", 100_000),
    (pa.float64(), str(2**53 + 1), "--type a=float", 2.0**53),
    (pa.float32(), "16777217", "--type a=Float32", 2.0**24),
    (pa.timestamp("us", "UTC"), "2026-01-01 05:00:00", "--time-zone -02:00", datetime(2026, 1, 1, 7, tzinfo=UTC)),
])
def test_an_append_loses_something_only_with_a_flag(cli, kind, text, flag, value):
    url = f"scratch://strict{next(cli.numbers)}"
    create(cli, url, pa.schema({"a": kind, "left_out": pa.string()}).empty_table())
    append = ("put", "-", url, "--mode", "append")
    for rows, line in [(f"A\n{text}\n", 2), (f'{{"A": "{text}"}}', 1)]:
        error = cli.run(*append, stdin=rows, status=1)[1]
        assert f"line {line}: " in error and flag.split()[0] in error
        cli.run(*append, *flag.split(), stdin=rows)
    assert cli.server.scan(url).to_pylist() == [{"a": value, "left_out": None}] * 2


def test_an_append_suggests_no_flag_for_a_number_out_of_range(cli):
    create(cli, "scratch://floats", pa.table({"a": [0.5]}))
    assert "does not fit" in cli.run("put", "-", "scratch://floats", "--mode", "append", stdin='{"a": 1e400}', status=1)[1]


def test_a_new_partition_takes_the_types_of_its_table(cli):
    for partition, rows in [("y=1/m=1", "zip,x\n007,0.5\n"), ("y=2/m=1", "zip,x\n8001,2\n"), ("y=2/m=2", '{"x": 3}'), ("y=2/m=2", '{"x": 3}')]:
        _, notes = cli.run("put", "-", f"{cli.root}parts/{partition}/", "--mode", "append", stdin=rows)
        assert notes.replace("Utf8View", "Utf8") == 'columns: "zip" Utf8, "x" Float64\n'
    assert [pq.ParquetFile(file).read().to_pylist() for file in cli.out.glob("parts/y=2/m=1/*")] == [[{"zip": "8001", "x": 2.0}]]


def test_what_get_prints_as_json_can_be_appended(cli):
    table = pa.table({
        "at": pa.array([datetime(2026, 7, 1, tzinfo=UTC), None], pa.timestamp("ms", "Europe/Zurich")),
        "tags": pa.array([[("k", 1)], None], pa.map_(pa.string(), pa.int8())),
        "vector": pa.array([[0.1, 2], None], pa.list_(pa.float32(), 2)),
        "in": [{"days": [date(2026, 1, 2)]}, None],
    })
    create(cli, "scratch://nested", table)
    cli.run("put", "-", "scratch://nested", "--mode", "append", stdin=cli.run("get", "scratch://nested", "--format", "json")[0])
    assert cli.server.scan("scratch://nested").to_pylist() == table.to_pylist() * 2
