"""Random changes of one table, with the rows that DuckDB reads just after each commit. DuckDB's time travel and filters are no oracle."""

import itertools
import random
from dataclasses import dataclass

# The value of each type in the row `n`. Floats are exact, so that widening changes no value.
VALUES = {
    "SMALLINT": "n % 50 - 9",
    "INTEGER": "n * 1000",
    "BIGINT": "n * 10000000000",
    "FLOAT": "n / 4",
    "DOUBLE": "n / 8",
    "DECIMAL(9, 2)": "n / 4",
    "VARCHAR": "'text ' || n",
    "DATE": "DATE '2026-01-01' + n::INTEGER",
    "BOOLEAN": "n % 3 = 0",
    "INTEGER[]": "[n, NULL]",
}
WIDER = {"SMALLINT": "INTEGER", "INTEGER": "BIGINT", "FLOAT": "DOUBLE"}
DEFAULTS = {"SMALLINT": "7", "INTEGER": "-1", "FLOAT": "0.5", "DECIMAL(9, 2)": "1.25", "VARCHAR": "'new, or not'", "DATE": "'2020-02-29'"}
# The values of the column `part`, and the Hive folder of each.
PARTS = {"a b": "a%20b", "c/d": "c%2Fd", "e": "e"}
# How often each step occurs in one round of a history.
STEPS = {
    **{"insert_few": 3, "insert_many": 3, "delete_few": 2, "delete_many": 2, "update": 1, "transaction": 1, "add_file": 1},
    **{"add_column": 2, "drop_column": 1, "rename_column": 1, "widen_column": 1, "partition": 1, "rename_table": 1},
    **{"flush": 1, "merge": 1, "rewrite": 1, "expire": 1, "change_other_table": 1},
}


@dataclass
class Commit:
    snapshot: int
    table: str
    columns: list
    rows: list
    step: str


class History:
    """A table with the fixed columns `id` and `part`. Its other columns and the fields of its struct `s` change."""

    def __init__(self, lake, seed):
        self.lake = lake
        self.random = random.Random(seed)
        self.numbers = itertools.count()
        self.table = "t"
        self.next_id = 0
        self.commits = []
        lake.create("other")

    def play(self, rounds):
        """Yields the newest `Commit` after each step. Each round has all steps, and the table is replaced once in the last."""
        steps = [self.random.sample(list(STEPS), sum(STEPS.values()), counts=STEPS.values()) for _ in range(rounds)]
        steps[-1][-3:-3] = ["replace", "insert_many"]
        for step in ["replace", "insert_many", "insert_few", *itertools.chain(*steps)]:
            getattr(self, step)()
            commit = Commit(self.lake.snapshot(), self.table, *self.lake.query(f"FROM {self.table}"), step)
            if not self.commits or commit.snapshot > self.commits[-1].snapshot:
                self.commits.append(commit)
            yield commit

    def replace(self):
        # The type of each column that may change, by its path.
        self.types = {"a": "SMALLINT", "b": "FLOAT", "s.x": "INTEGER", "s.y": "VARCHAR"}
        self.is_partitioned = False
        self.lake.run(f"CREATE OR REPLACE TABLE {self.table} (id BIGINT, part VARCHAR, a SMALLINT, b FLOAT, s STRUCT(x INTEGER, y VARCHAR))")

    def new_rows(self, count):
        """Returns a query for rows with new ids. Each column that may change has some NULLs."""
        values = {path: f"CASE WHEN n % {self.random.randint(3, 9)} > 0 THEN {VALUES[kind]} END::{kind}" for path, kind in self.types.items()}
        fields = ", ".join(f"{path[2:]}: {value}" for path, value in values.items() if "." in path)
        columns = "".join(f", {value} AS {path}" for path, value in values.items() if "." not in path)
        self.next_id += count
        source = f"range({self.next_id - count}, {self.next_id}) AS numbers(n)"
        return f"SELECT n AS id, {list(PARTS)}[n % 4] AS part, CASE WHEN n % 11 > 0 THEN {{{fields}}} END AS s{columns} FROM {source}"

    def insertion(self, count):
        return f"INSERT INTO {self.table} BY NAME {self.new_rows(count)}"

    def some_rows(self, count):
        """Returns a condition for at most `count` of the table's rows."""
        ids = sorted(row[0] for row in self.commits[-1].rows)
        return f"id IN ({', '.join(map(str, [-1, *self.random.sample(ids, min(count, len(ids) // 2))]))})"

    def insert_few(self):
        self.lake.run(self.insertion(self.random.randint(1, 10)))

    def insert_many(self):
        self.lake.run(self.insertion(self.random.randint(30, 60)))

    def delete_few(self):
        self.lake.run(f"DELETE FROM {self.table} WHERE {self.some_rows(self.random.randint(1, 4))}")

    def delete_many(self):
        self.lake.run(f"DELETE FROM {self.table} WHERE {self.some_rows(40)}")

    def update(self):
        self.lake.run(f"UPDATE {self.table} SET part = 'updated' WHERE {self.some_rows(self.random.choice([2, 25]))}")

    def transaction(self):
        """Also deletes rows that the transaction itself has inserted."""
        insertions = [self.insertion(count) for count in self.random.sample([3, 5, 30], 2)]
        deletion = f"DELETE FROM {self.table} WHERE {self.some_rows(3)} OR id = {self.next_id - 2}"
        self.lake.run("BEGIN", *insertions, deletion, "INSERT INTO other VALUES (1, 'one')", "COMMIT")

    def add_file(self):
        """Adds a file that lacks one column, has the others in another order, and takes `part` from its folder."""
        if self.is_partitioned:
            self.partition()
        missing = [path for path in self.types if "." not in path][:1]
        path = self.lake.data / f"added/part={self.random.choice(list(PARTS.values()))}/{next(self.numbers)}.parquet"
        self.lake.add_file(self.table, path, f"SELECT * EXCLUDE ({', '.join(['part', *missing])}) FROM ({self.new_rows(20)})", "allow_missing => true")

    def alter(self, change):
        self.lake.run(f"ALTER TABLE {self.table} {change}")

    def new_name(self, prefix):
        """Returns a path that no column has. A dropped or renamed column may have had it."""
        return next(path for letter in "abxycdefghijklmnopqr" if (path := prefix + letter) not in self.types)

    def add_column(self):
        path = self.new_name(self.random.choice(["", "s."]))
        # DuckDB cannot read a date in an inlined struct.
        kind = self.types[path] = self.random.choice([kind for kind in VALUES if kind != "DATE" or "." not in path])
        self.alter(f"ADD COLUMN {path} {kind}" + (f" DEFAULT {DEFAULTS[kind]}" if kind in DEFAULTS and self.random.random() < 0.7 else ""))

    def drop_column(self):
        fields = [path for path in self.types if "." in path]
        # A struct needs one field.
        if paths := [path for path in self.types if path != fields[0]]:
            self.alter(f"DROP COLUMN {(path := self.random.choice(paths))}")
            del self.types[path]

    def rename_column(self):
        old = self.random.choice(list(self.types))
        new = self.new_name(old[:-1])
        self.types = {new if path == old else path: kind for path, kind in self.types.items()}
        self.alter(f"RENAME COLUMN {old} TO {new[-1]}")

    def widen_column(self):
        if not (paths := [path for path, kind in self.types.items() if kind in WIDER]):
            return
        path = self.random.choice(paths)
        self.types[path] = WIDER[self.types[path]]
        fields = ", ".join(f"{path[2:]} {kind}" for path, kind in self.types.items() if "." in path)
        self.alter(f"ALTER s TYPE STRUCT({fields})" if "." in path else f"ALTER {path} TYPE {self.types[path]}")

    def partition(self):
        self.is_partitioned = not self.is_partitioned
        self.alter(f"SET PARTITIONED BY ({self.random.choice(['part', 'bucket(3, id)'])})" if self.is_partitioned else "RESET PARTITIONED BY")

    def rename_table(self):
        self.alter(f"RENAME TO {(name := f't{next(self.numbers)}')}")
        self.table = name

    def flush(self):
        self.lake.call("flush_inlined_data")

    def merge(self):
        self.lake.call("merge_adjacent_files")

    def rewrite(self):
        # Without a flush, DuckDB may fail.
        self.flush()
        self.lake.call("rewrite_data_files", "delete_threshold => 0.05")

    def expire(self):
        self.lake.expire(*self.random.sample(sorted(self.lake.snapshots())[:-1], 3))

    def change_other_table(self):
        self.lake.insert("other", 0, self.random.choice([2, 20]))
