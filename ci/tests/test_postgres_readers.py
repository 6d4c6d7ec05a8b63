"""ADBC, DuckDB, postgres_fdw, pg_dump and Spark, with their defaults, read from the PostgreSQL port what they read from PostgreSQL."""

import json
import os
import subprocess
import sys
import urllib.parse

import adbc_driver_postgresql.dbapi as adbc
import pandas as pd
import polars as pl
import psycopg
import pytest
from beside_postgres import MOMENT, program, sides  # noqa: F401
from conftest import installed
from jdbc_driver import jar

# ruff: noqa: F811

# `{0}` stands before a table's name.
QUERIES = [
    "SELECT count(*) FROM {0}events",
    "SELECT * FROM {0}events ORDER BY id",
    "SELECT id FROM {0}events WHERE kind = 'view' AND day > '2024-09-01' AND price < 50 AND ok AND n IS NOT NULL ORDER BY 1",
    "SELECT id FROM {0}events WHERE kind IN ('view', '100%') AND kind LIKE 'v%' AND ratio >= 2.5 AND zoned < '2024-12-01 10:00:00' ORDER BY 1 LIMIT 3",
    "SELECT kind, count(*), sum(price), max(day) FROM {0}events WHERE kind IS NOT NULL GROUP BY kind ORDER BY 1",
    "SELECT e.id, c.price FROM {0}events e JOIN {0}clicks c ON c.id = e.n ORDER BY 1",
]
DUCKDB = """
import duckdb, glob, json, os, sys
connection = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
connection.load_extension(glob.glob(os.environ["PYTHONPATH"] + "/**/postgres_scanner.duckdb_extension", recursive=True)[0])
connection.execute("SET enable_progress_bar = false")
connection.execute(f"ATTACH '{sys.argv[1]}' AS lake (TYPE postgres)")
print(json.dumps([connection.sql(sql).select("COLUMNS(*)::VARCHAR").fetchall() for sql in sys.argv[2:]]))
"""
SPARK = """
import json, sys
from pyspark.sql import SparkSession
driver, *ports = sys.argv[1:4]
settings = {"spark.driver.extraClassPath": driver, "spark.ui.enabled": "false", "spark.sql.shuffle.partitions": "1"}
spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
for port in ports:
    source = lambda **options: spark.read.format("jdbc").load(url=f"jdbc:postgresql://127.0.0.1:{port}/flightcache", user="analyst", **options)
    for table in ("events", "clicks"):
        source(dbtable=table).createOrReplaceTempView(table)
    frames = [spark.sql(sql) for sql in sys.argv[4:]] + [
        source(dbtable="events", partitionColumn="day", lowerBound="2024-01-01", upperBound="2027-01-01", numPartitions=3).sort("id"),
        source(query="SELECT k, flag, i16, u64, f32, d38, s, bytes, id, nanos, ints, texts, prices, place FROM types").sort("k"),
    ]
    print(json.dumps([[frame.schema.simpleString(), [str(row) for row in frame.collect()]] for frame in frames]))
"""


def run(*command, env=None, **options):
    done = subprocess.run(command, env=os.environ | (env or {}), capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def port(url):
    return str(urllib.parse.urlsplit(url).port)


@pytest.fixture
def other_database(sides, request):
    """The URL of an empty database of PostgreSQL."""
    name = request.node.name[:50]
    with psycopg.connect(sides.reference, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return sides.reference.removesuffix("flightcache") + name


def test_adbc_pandas_and_polars(sides):
    def call(url):
        with adbc.connect(url) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT * FROM types ORDER BY k")
            types = cursor.fetch_arrow_table()
            cursor.execute("SELECT id FROM events WHERE id < $1 AND kind = $2 AND at > $3 AND ratio > $4 ORDER BY 1", [50, "view", MOMENT, 0.5])
            bound = cursor.fetchall()
            objects = connection.adbc_get_objects(catalog_filter="flightcache", table_name_filter="events").read_all().to_pylist()
            # The driver asks for the columns in no order.
            objects[0]["catalog_db_schemas"][0]["db_schema_tables"][0]["table_columns"].sort(key=lambda column: column["ordinal_position"])
            return {
                "types": [str(types.schema), [str(column) for column in types.columns]],
                "bound": bound,
                "objects": objects,
                "schema": str(connection.adbc_get_table_schema("events")),
                "pandas": [pd.read_sql(sql, connection).to_csv() for sql in ("SELECT * FROM events ORDER BY id", "clicks")],
                "polars": pl.read_database_uri("SELECT * FROM events ORDER BY id", url, engine="adbc").rows(),
            }

    assert sides.agree(call)["bound"]


@pytest.mark.slow
def test_duckdb_attaches(sides):
    queries = ["SHOW ALL TABLES", "SELECT * FROM lake.types ORDER BY k", *(sql.format("lake.") for sql in QUERIES)]
    env = {"PYTHONPATH": str(installed("duckdb-postgres"))}
    assert all(sides.agree(lambda url: json.loads(run(sys.executable, "-c", DUCKDB, url, *queries, env=env))))


def test_postgres_fdw_imports_a_schema_and_pushes_queries_down(sides, other_database):
    def call(url):
        with psycopg.connect(other_database) as connection, connection.transaction(force_rollback=True):
            connection.execute(f"""CREATE EXTENSION postgres_fdw;
                CREATE SERVER lake FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port(url)}', dbname 'flightcache');
                CREATE USER MAPPING FOR analyst SERVER lake OPTIONS (user 'analyst');
                IMPORT FOREIGN SCHEMA public FROM SERVER lake INTO public; ANALYZE events""")
            queries = [
                "SELECT * FROM types ORDER BY k",
                "SELECT table_name, column_name, udt_name FROM information_schema.columns WHERE table_schema = 'public' ORDER BY 1, ordinal_position",
                "SELECT n, (SELECT kind FROM events WHERE id = n) FROM generate_series(1, 3) n",
                *(sql.format("") for sql in QUERIES),
            ]
            return [connection.execute(sql).fetchall() for sql in queries]

    assert all(sides.agree(call))


def test_a_dump_restores_into_postgresql(sides, other_database):
    dump = run(program("pg_dump"), sides.ours)
    assert "CREATE VIEW public.clicks AS\nSELECT id, price FROM events WHERE kind = 'click';" in dump and "REVOKE" not in dump
    run(program("psql"), other_database, "-X", "-v", "ON_ERROR_STOP=1", input=run(program("pg_dump"), sides.ours, "--exclude-table=clicks"))
    commands = ["-c", r"\d types", "-c", "SELECT * FROM types ORDER BY k", "-c", "SELECT * FROM events ORDER BY id"]
    assert run(program("psql"), other_database, "-X", *commands) == run(program("psql"), sides.reference, "-X", *commands)
    inserts = run(program("pg_dump"), sides.ours, "--table=public.ev*", "--data-only", "--inserts")
    assert inserts.count("INSERT INTO public.events") == 100


@pytest.mark.slow
@pytest.mark.long
def test_spark_reads_through_jdbc(sides, tmp_path):
    driver = jar("42.7.15", "postgresql")
    env = {"PYTHONPATH": str(installed("spark")), "SPARK_LOCAL_IP": "127.0.0.1", "JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1"}
    env["SPARK_HOME"] = env["PYTHONPATH"] + "/pyspark"
    arguments = [driver, port(sides.ours), port(sides.reference), *(sql.format("") for sql in QUERIES)]
    found, expected = map(json.loads, run(sys.executable, "-c", SPARK, *arguments, env=env, cwd=tmp_path).splitlines())
    assert found == expected and all(rows for _, rows in expected)
