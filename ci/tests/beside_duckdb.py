"""The same Parquet tables at our servers and in DuckDB, for tests that take the right rows from DuckDB."""

import contextlib
import decimal

import adbc_driver_flightsql.dbapi as adbc
import conftest
import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
from doors import cluster, rows_of

FILES = 3


def plain(value):
    """A value without what the two engines may differ in: the type of a number, and the last digits of a fraction."""
    if isinstance(value, dict):
        return tuple(map(plain, value.values()))
    if isinstance(value, list | tuple):
        return tuple(map(plain, value))
    if isinstance(value, float | decimal.Decimal):
        if value != value:
            return "not a number"
        number = float(f"{value:.11g}")
        return int(value if value % 1 == 0 else number) if number.is_integer() else number
    return value


class Pair:
    """A connection to our server, and one to DuckDB."""

    def __init__(self, servers, duck):
        self.servers = servers
        self.duck = duck
        self.connection = adbc.connect(servers[0].uri, autocommit=True)

    def table(self, sql):
        with self.connection.cursor() as cursor:
            cursor.adbc_statement.set_sql_query(sql)
            stream, _ = cursor.adbc_statement.execute_query()
            return pa.RecordBatchReader._import_from_c(stream.address).read_all()

    def ours(self, sql):
        return [plain(row) for row in rows_of(self.table(sql))]

    def theirs(self, sql):
        return [plain(row) for row in rows_of(self.duck.sql(sql).to_arrow_table())]

    def check(self, sql, theirs=None, ordered=False):
        """Asserts that both return the same rows. `theirs` is the statement for DuckDB, if it has to be spelled differently."""
        arranged = list if ordered else lambda rows: sorted(rows, key=repr)
        ours, right = arranged(self.ours(sql)), arranged(self.theirs(theirs or sql))
        assert ours == right, f"{sql}\nours:  {ours}\nright: {right}"


@contextlib.contextmanager
def pair(directory, tables, nodes=1, flags=(), row_group_rows=2):
    """Serves each of `tables`, a dict of Arrow tables or of columns, under its name: a few files, with small row groups."""
    duck = duckdb.connect()
    duck.execute("SET default_null_order = 'nulls_last_on_asc_first_on_desc'; SET TimeZone = 'UTC'")
    with cluster(conftest, nodes, "--source", f"file://{directory}/", *flags, env={}) as servers:
        both = Pair(servers, duck)
        with both.connection:
            for name, columns in tables.items():
                rows = pa.table(columns)
                (directory / name).mkdir()
                step = max(4, -(-len(rows) // FILES))
                for start in range(0, max(1, len(rows)), step):
                    pq.write_table(rows.slice(start, step), directory / name / f"{start:08}.parquet", row_group_size=row_group_rows)
                both.table(f"CREATE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION 'file://{directory}/{name}/'")
                # From memory: DuckDB's own pruning of Parquet overlooks NaN.
                duck.from_arrow(rows).create(name)
            yield both
