"""The queries of TPC-H and of web analytics: each door of the cache answers them as plain DataFusion does that reads the same Parquet."""

import json
import os
import pathlib
import re
import subprocess

import hits
import pytest
from conftest import BIN

DOORS = ("--doors", "provider,rule,flight-sql", "--rounds", "1")
# Each is asked each query, cold or warm, and all have a part in it, however little there is to read. In the end one is killed.
THREE_SERVERS = ("--doors", "flight-sql", "--rounds", "2", "--servers", "3", "--sql-one-node", "1B", "--sql-memory", "128MiB", "--kill")


def generate_tpch(directory, scale):
    generator = pathlib.Path(os.environ["FLIGHTCACHE_VENV"]) / "bin/tpchgen-cli"
    subprocess.run([generator, "parquet", "-s", scale, "-o", directory], check=True, capture_output=True)
    return directory


@pytest.fixture(scope="module")
def tpch(tmp_path_factory):
    return generate_tpch(tmp_path_factory.mktemp("tpch"), "0.1")


@pytest.fixture(scope="module")
def small_tpch(tmp_path_factory):
    return generate_tpch(tmp_path_factory.mktemp("small-tpch"), "0.01")


@pytest.fixture(scope="module")
def clickbench(tmp_path_factory):
    directory = tmp_path_factory.mktemp("clickbench")
    hits.write(directory / "hits.parquet")
    return directory


def ask(suite, data, *options):
    """Cold, then warm; the program fails where answers differ. What it prints."""
    command = [BIN / "flightcache-bench", "sql", "--suite", suite, "--data", data, "--latency", "0ms", *options]
    asked = subprocess.run(command, capture_output=True, text=True)
    assert asked.returncode == 0, asked.stderr[-3000:]
    assert "every side answered" in asked.stdout
    return asked.stdout


# A cache of everything, and of about a tenth of it.
@pytest.mark.slow
@pytest.mark.parametrize("capacity", ["1GiB", "16MiB"])
@pytest.mark.long
def test_tpch(tpch, capacity):
    ask("tpch", tpch, *DOORS, "--capacity", capacity)


@pytest.mark.slow
@pytest.mark.seconds(30)
def test_tpch_through_each_door(small_tpch, tmp_path):
    figures = tmp_path / "figures.json"
    ask("tpch", small_tpch, *DOORS, "--json", figures)
    [suite] = json.loads(figures.read_text())["sql"]
    [provider] = [side for side in suite["sides"] if side["name"] == "provider"]
    moved = [query["warm_bytes"] for query in provider["queries"]]
    # What is aggregated at the data comes as a few states, however many rows there are: of query 1 four groups, of query 6 a sum.
    assert 0 < moved[0] < 20_000 and 0 < moved[5] < 2_000, moved


@pytest.mark.slow
@pytest.mark.parametrize("capacity", ["1GiB", "2MiB"])
@pytest.mark.long
def test_web_analytics(clickbench, capacity):
    ask("clickbench", clickbench, *DOORS, "--capacity", capacity)


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_our_own_queries_are_named_as_such(clickbench, tmp_path):
    figures, page = tmp_path / "figures.json", tmp_path / "report.html"
    told = ask("clickbench", clickbench, *DOORS, "--capacity", "2MiB", "--queries", "1,10,24,31,42", "--json", figures, "--html", page)
    [suite] = json.loads(figures.read_text())["sql"]
    for output in (told, suite["suite"], page.read_text()):
        assert "own queries, not ClickBench" in output


@pytest.mark.slow
@pytest.mark.seconds(5)
def test_a_query_file_takes_their_place(clickbench, tmp_path):
    file = tmp_path / "mine.sql"
    file.write_bytes(b'\xef\xbb\xbf-- Mine.\r\nSELECT max("Age") FROM hits;\r\n\r\nSELECT "OS"\r\nFROM hits LIMIT 3;\r\n')
    told = ask("clickbench", clickbench, "--rounds", "1", "--query-file", file)
    assert f"Query file {file}: 2 queries" in told and "own queries" not in told


@pytest.mark.parametrize(
    "suite, data, options, least",
    [
        ("tpch", "small_tpch", ("--queries", "1,3,5,10,13,18"), 5),
        pytest.param("tpch", "tpch", (), 20, marks=pytest.mark.long),
        pytest.param("clickbench", "clickbench", (), 20, marks=pytest.mark.long),
    ],
    ids=["some", "tpch", "web_analytics"],
)
@pytest.mark.slow
@pytest.mark.seconds(40)
def test_three_servers(suite, data, options, least, request):
    told = ask(suite, request.getfixturevalue(data), *THREE_SERVERS, *options)
    [parts] = re.findall(r"its servers ran (\[.*\]) parts", told)
    assert min(json.loads(parts)) > least and "a server was killed" in told, told


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_server_programs_against_duckdb(small_tpch, tmp_path):
    figures = tmp_path / "figures.json"
    programs = ("--server-program", f"serve={BIN / 'flightcache'}", "--server-program", f"server={BIN / 'flightcache-server'}")
    sides = ("--reference", "duckdb-files", "--doors", "duckdb-tables", *programs)
    # With the default of a minute, the last round of a slow run would revalidate.
    told = ask("tpch", small_tpch, *sides, "--freshness", "ttl=1h", "--queries", "1,3", "--rounds", "1", "--json", figures)
    assert "as DuckDB did" in told and "DuckDB, own tables: DuckDB " in told and "Servers reuse no results" in told
    report = json.loads(figures.read_text())
    [suite] = report["sql"]
    assert [side["name"] for side in suite["sides"]] == ["DuckDB, local Parquet", "DuckDB, own tables", "serve", "server"]
    for side in suite["sides"][2:]:
        assert all(query["cold_store_requests"] > 0 and query["last_store_requests"] == 0 for query in side["queries"])
    assert [line.startswith("Warm, serve takes ") for line in report["headlines"]] == [True] * 3


@pytest.mark.slow
@pytest.mark.seconds(20)
@pytest.mark.parametrize(("suite", "queries"), [("events", 43), ("h2o", 15)])
def test_generated_suites_against_duckdb(suite, queries, tmp_path):
    subprocess.run([BIN / "flightcache-bench", "generate", tmp_path, "--suite", suite, "--rows", "10000"], check=True, capture_output=True)
    told = ask(suite, tmp_path, "--reference", "duckdb-tables", "--doors", "flight-sql", "--rounds", "1", "--connections", "2")
    assert f"every side answered the {queries} queries as DuckDB did\n" in told
    assert len(re.findall(r"answers [0-9.]+ statements a second with 2 connections, and [0-9.]+ with one", told)) == 2


@pytest.mark.slow
@pytest.mark.seconds(3)
def test_a_query_that_a_peer_cannot_run_is_shown_as_such(small_tpch, tmp_path):
    file = tmp_path / "queries.sql"
    file.write_text("SELECT count(*) AS n FROM nation; SELECT arrow_typeof(max(n_nationkey)) AS t FROM nation")
    told = ask("tpch", small_tpch, "--doors", "flight-sql,duckdb-files", "--query-file", file, "--rounds", "1")
    assert "Query 2, DuckDB, local Parquet: " in told and "over the 1 queries that both ran" in told


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_the_dashboard_has_the_results_of_duckdb(tmp_path):
    small = ("--rows", "40000", "--refreshes", "1", "--viewers", "0", "--unrepeated-rounds", "0", "--latency", "0s", "--freshness", "always")
    command = [BIN / "flightcache-bench", "dashboard", "--data", tmp_path, "--sides", "duckdb-tables,reuse-on", *small]
    asked = subprocess.run([*command, "--server-program", BIN / "flightcache-server"], capture_output=True, text=True)
    assert asked.returncode == 0, asked.stderr[-3000:]
    assert "times as fast as with DuckDB, own tables" in asked.stdout
