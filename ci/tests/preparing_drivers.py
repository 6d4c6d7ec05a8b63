"""Real drivers of PostgreSQL behind one interface. Each keeps one connection, and prepares a statement by its own rules.

Calling a driver runs a statement, and returns each row as a dictionary. A statement has at most the integer parameter `$1`.
"""

import asyncio
import contextlib
import json
import pathlib
import shutil
import subprocess
import urllib.parse

import asyncpg
import psycopg
import pytest
from jdbc_driver import JdbcError, Jvm
from psycopg.rows import dict_row


class Outdated(Exception):
    """The driver has passed on the error that asks for another preparation."""


@contextlib.contextmanager
def by_asyncpg(url, **options):
    with asyncio.Runner() as runner:
        connection = runner.run(asyncpg.connect(url, **options))
        yield lambda sql, *values: [dict(row) for row in runner.run(connection.fetch(sql, *values))]
        runner.run(connection.close())


@contextlib.contextmanager
def by_psycopg(url):
    with psycopg.connect(url, autocommit=True, row_factory=dict_row) as connection:

        def call(sql, *values):
            cursor = connection.execute(sql.replace("$1", "%s"), values, binary=True)
            return cursor.fetchall() if cursor.description else []

        yield call


@contextlib.contextmanager
def by_pgjdbc(url):
    def call(sql, *values):
        try:
            if not sql.startswith("SELECT"):
                return jvm("execute", sql)
            return jvm("labelled", sql.replace("$1", "?"), *(f"int:{value}" for value in values))
        except JdbcError as error:
            raise Outdated if "cached plan" in str(error) else error from None

    jvm = Jvm("42.7.15", "postgresql")
    try:
        jvm("connect", f"jdbc:postgresql://127.0.0.1:{urllib.parse.urlsplit(url).port}/flightcache?user=analyst")
        yield call
    finally:
        jvm.stop()


@contextlib.contextmanager
def by_postgres_js(url, version, directory):
    def call(sql, *values):
        print(json.dumps([sql, values]), file=node.stdin, flush=True)
        response = json.loads(node.stdout.readline())
        if "error" in response:
            raise Outdated if "cached plan" in response["error"] else RuntimeError(response["error"])
        # The driver returns `bigint` and `numeric` as strings. No test has text that looks like a number.
        return [{name: json.loads(value) if str(value)[0].isdigit() and isinstance(value, str) else value for name, value in row.items()}
                for row in response["result"]]

    if shutil.which("npm") is None:
        pytest.skip("there is no npm here")
    shutil.copy(pathlib.Path(__file__).parent / "postgres/calls.js", directory)
    subprocess.run(["npm", "install", "--prefix", directory, "--no-audit", "--no-fund", f"postgres@{version}"], check=True)
    with subprocess.Popen(["node", directory / "calls.js", url], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        yield call
