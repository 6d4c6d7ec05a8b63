"""What lakes are made of: files, questions, and the registry."""

import functools
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

import pyarrow as pa
from writers import by_pyarrow

NAN, INF = float("nan"), float("inf")
MORNING = datetime(2024, 2, 29, 8, 15)
FIRST_DAY, LAST_DAY = datetime(1, 1, 1), datetime(9999, 12, 31, 23, 59, 59, 999_999)


@dataclass
class Ask:
    """A scan, or a statement about the table `{t}`. Its answer is `rows` in any order, or an error with all the words of `refusal`."""

    rows: list | None = None
    columns: list | None = None
    filter: str | None = None
    sql: str | None = None
    refusal: tuple = ()
    # Below the lake's directory; `None` is the directory itself, without its slash.
    url: str | None = ""
    types: dict = field(default_factory=dict)


def ids(*expected, where=None, url=""):
    return Ask([(number,) for number in expected], ["id"], where, url=url)


def values(*expected, of="v", kind=None, url=""):
    """The values of a column in the rows with the ids 1, 2, ..."""
    return Ask(list(enumerate(expected, 1)), ["id", of], url=url, types={of: kind} if kind else {})


def sql(statement, *rows, url=""):
    return Ask(list(rows), sql=statement, url=url)


def extremes(least, greatest, of="v"):
    return sql(f"SELECT min({of}), max({of}) FROM {{t}}", (least, greatest))


def refused(*words, columns=("id",), where=None, url=""):
    return Ask(columns=columns and list(columns), filter=where, refusal=words, url=url)


def row(number, **columns):
    return by_pyarrow({"id": [number], **columns})


def at_keys(*keys):
    """A file at each key, with the ids 1, 2, ..."""
    return {key: row(number) for number, key in enumerate(keys, 1)}


def in_partitions(*texts):
    return at_keys(*(f"k={text}/part.parquet" for text in texts))


def column(array, write=by_pyarrow, first=1, **options):
    return write({"id": range(first, first + len(array)), "v": array}, **options)


def alone(file):
    return {"0.parquet": file}


def drifting(*arrays, write=by_pyarrow):
    """A file for each array of the column `v`. The ids count on from file to file."""
    return {f"{at}.parquet": column(array, write, 1 + sum(map(len, arrays[:at]))) for at, array in enumerate(arrays)}


def of(kind, *items):
    return pa.array(items, kind)


def decimals(precision, scale, *texts):
    return pa.array(map(Decimal, texts), (pa.decimal128 if precision <= 38 else pa.decimal256)(precision, scale))


MAKERS = {}


def lake(make):
    """Registers a function that returns a lake's files by key, and then its questions."""
    MAKERS[make.__name__] = functools.cache(make)
    return make


def files_of(name):
    return MAKERS[name]()[0]


def asks_of(name):
    return MAKERS[name]()[1:]


def without_common_type(old, new, *words):
    words = (*words, "0.parquet", "1.parquet")
    return (
        drifting(old, new),
        ids(1, 2),
        ids(2, where="id = 2"),
        sql("SELECT count(*) FROM {t}", (2,)),
        sql("SELECT id FROM (SELECT * FROM {t})", (1,), (2,)),
        refused(*words, columns=["v"]),
        refused(*words, columns=None),
        refused(*words, where="v IS NULL"),
        Ask(sql="SELECT count(v) FROM {t}", refusal=words),
    )
