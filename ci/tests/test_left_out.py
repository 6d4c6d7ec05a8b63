"""Data files that are not Parquet are named through every door, and errors suggest what was meant."""

import json
import urllib.request

import psycopg
import pytest
from doors import write
from lakes.parts import row
from tenants import team

QUIET = ["README", "README.md", "_SUCCESS", ".a.csv", "a.parquet.crc", "manifest.json", "_old/a.csv"]
DUCKLAKE = "ducklake-01971c2e-8f3a-7b52-9d41-3c5e7a90b6f2"


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def lake(request, tmp_path_factory):
    with team(tmp_path_factory.mktemp("left_out"), "--capacity", "1PiB", nodes=request.param) as started:
        texts = [f"years/{name}" for name in ["0", "2013.csv", "2014é.CSV.gz", "k=1/a.orc", "z.ndjson.bz2", *QUIET]]
        texts += [f"quiet/{name}" for name in QUIET] + ["texts/é'$(x).csv"]
        files = dict.fromkeys(["years/a.parquet", "quiet/a.parquet", f"duck/t/k=1/{DUCKLAKE}.parquet"], row(1)) | {"cut": row(1)[:-9], "a.tsv": b"a"}
        write(started.directory / "lake", files | dict.fromkeys(texts, b"id\n2\n3\n4\n5\n"))
        yield started


def warnings(user, sql):
    """The warnings of a statement at each door."""
    notices = []
    with user.postgres() as connection:
        connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        connection.execute(sql, prepare=True)
    headers = {"Authorization": f"Bearer {user.secret}", "Content-Type": "application/sql"}
    with urllib.request.urlopen(urllib.request.Request(f"{user.server.admin}/api/sql", sql.encode(), headers)) as response:
        over_http = [warning["message"] for warning in json.load(response).get("warnings", [])]
    return [notices, over_http, [line.removeprefix("warning: ") for line in user.command("sql", sql)[2].splitlines()]]


def test_every_door_names_the_files(lake):
    url = f"{lake.lake}years/"
    said = f"rows of {url} are left out: 0, 2013.csv, 2014é.CSV.gz and 2 more are not Parquet. Load such a file with: flightcache put {url}0 scratch://name"
    for user in [lake.user("admin", node) for node in range(len(lake.nodes))] * 2:
        assert warnings(user, f"SELECT sum(id) FROM '{url}'") == [[said]] * 3
        assert user.command("get", url)[2] == f"warning: {said}\n"
    assert warnings(user, f"SELECT sum(id) FROM '{lake.lake}quiet/'") == [[]] * 3
    assert warnings(user, f"SELECT sum(id) FROM '{url}*.parquet'") == [[]] * 3


def test_a_granted_view_names_no_file(lake):
    lake.grant("yearly", f"SELECT id FROM '{lake.lake}years/'")
    acme = lake.user("acme")
    for [said] in [*warnings(acme, "SELECT * FROM yearly"), acme.command("get", "yearly")[2].splitlines()]:
        assert "left out" in said and "csv" not in said and "years" not in said


def test_another_stated_format_is_a_warning(lake):
    create = f"CREATE OR REPLACE EXTERNAL TABLE stated STORED AS {{}} LOCATION '{lake.lake}quiet/'"
    assert warnings(lake.user("admin"), create.format("DELTA")) == [[f"STORED AS DELTA is ignored: {lake.lake}quiet/ is read as PARQUET"]] * 3
    assert warnings(lake.user("admin"), create.format("parquet")) == [[]] * 3


def test_a_capacity_above_the_memory_is_a_warning(lake):
    assert "but this host or container has" in (lake.directory / "log").read_text()


@pytest.mark.parametrize("sql, state, said", [
    ("FROM '{}years/2013.csv'", "0A000", "2013.csv is not Parquet. Load such a file with: flightcache put {}years/2013.csv scratch://name"),
    ("FROM '{}years/*.csv'", "0A000", "2013.csv is not Parquet"),
    ("FROM '{}years/k=1/a.orc'", "0A000", "a.orc is not Parquet. Convert"),
    ("FROM '{}a.tsv'", "0A000", "a.tsv is not Parquet"),
    ("FROM '{}cut'", "XX001", "footer"),
    ("FROM '{}texts'", "42P01", r"""is not Parquet. Load such a file with: flightcache put '{}texts/é'\''$(x).csv' scratch://name"""),
    ("FROM '{}duck/'", "0A000", "{}duck/t/ is a DuckLake table"),
    ("FROM {}years/", "42601", "Did you mean '{}years/'?"),
    ("FROM {}years/*.parquet", "42601", "Did you mean '{}years/*.parquet'?"),
    ("FROM 'years/'", "42P01", "Did you mean '{}years/'?"),
    ("FROM 'lake/members.parquet'", "42P01", "Did you mean '{}members.parquet'?"),
    ("FROM odrers", "42P01", "Did you mean orders?"),
    ("FROM etl.orders", "42P01", "Did you mean orders?"),
    ("SELECT cuont(*) FROM orders", "42883", "Did you mean 'count'?"),
    ("SELECT rnak() OVER ()", "42883", "Did you mean 'rank'?"),
    ("FROM read_parqet('a')", "42883", "Did you mean 'read_parquet'?"),
])
def test_errors_say_what_to_do(lake, sql, state, said):
    admin = lake.user("admin")
    sql = sql.format(lake.lake)
    with admin.postgres() as connection, pytest.raises(psycopg.Error) as error:
        connection.execute(sql)
    assert error.value.sqlstate == state
    assert all(said.format(lake.lake) in message for message in (str(error.value), admin.refusal(sql)))


def test_suggestions_need_the_right_to_read(lake):
    for name, meant in [("odrers", "orders"), ("years/", f"'{lake.lake}years/'")]:
        assert f"Did you mean {meant}?" in lake.user("admin").refusal({"url": name})
        assert all("Did you mean" not in lake.user("guest").refusal(asked) for asked in ({"url": name}, f"FROM '{name}'"))
    assert lake.user("admin").rows(f"SELECT id FROM '{lake.lake}duck/t/**/*.parquet'") == [(1,)]
