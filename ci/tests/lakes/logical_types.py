"""UUID, JSON and encryption."""

from uuid import UUID

import pyarrow as pa
import writers
from writers import by_duckdb

from .parts import Ask, alone, column, drifting, ids, lake, of, refused, sql, values, without_common_type


@lake
def uuids():
    low, high, other = UUID(int=1), UUID("f47ac10b-58cc-4372-a567-0e02b2c3d479"), UUID(int=2**127)
    files = drifting(of(pa.uuid(), low.bytes, None)) | {"1.parquet": by_duckdb(f"SELECT 3 AS id, UUID '{high}' AS v")}
    return (
        files,
        values(low, None, high, kind=pa.uuid()),
        ids(3, where=f"v = '{high}'"),
        ids(3, where=f"'{str(high).upper()}' = v"),
        ids(1, where=f"v <> '{high}'"),
        ids(1, 3, where=f"v IN ('{low}', '{high}', '{other}')"),
        ids(3, where=f"v > '{other}'"),
        ids(3, where=f"CAST(v AS VARCHAR) = '{high}'"),
        refused("nonsense", where="v = 'nonsense'"),
        sql("SELECT v, count(*) FROM {t} GROUP BY v", (low, 1), (None, 1), (high, 1)),
        sql("SELECT v FROM {t} ORDER BY id DESC LIMIT 1", (high,)),
    )


@lake
def nested_uuids():
    one = UUID(int=1)
    files = alone(by_duckdb(f"SELECT 1 AS id, {{'key': UUID '{one}'}} AS v, [UUID '{one}'] AS l"))
    return files, values({"key": one}), values([one], of="l"), ids(1, where=f"v['key'] = '{one}'")


@lake
def uuid_beside_text():
    return without_common_type(of(pa.uuid(), UUID(int=1).bytes), [str(UUID(int=2))], "Utf8")


@lake
def json_documents():
    texts = ['{"kind": "bus"}', None, '{"kind": "tram", "cars": [1, 2, 3]}', "[]"]
    files = {
        "0.parquet": column(of(pa.json_(), *texts[:2])),
        "1.parquet": column(of(pa.json_(), texts[2]), first=3, store_schema=False, use_dictionary=False),
        "2.parquet": by_duckdb("SELECT 4 AS id, '[]'::JSON AS v"),
    }
    return (
        files,
        values(*texts, kind=pa.json_()),
        ids(4, where="v = '[]'"),
        ids(3, where="v LIKE '%tram%'"),
        ids(2, where="v IS NULL"),
        ids(1, 3, where="length(v) > 2"),
        ids(1, where="v ~ 'b.s'"),
        ids(1, 3, where="v NOT IN ('[]', '{}')"),
        Ask([("[]",)], ["v"], "v < '{'"),
    )


@lake
def json_beside_text():
    return drifting(of(pa.json_(), "[1]"), pa.array(["plain"])), values("[1]", "plain", kind=pa.string()), ids(1, where="v LIKE '[%'")


@lake
def encrypted_files():
    files = {f"{name}.parquet": writers.encrypted({"id": [1], "secret": ["x"]}, name == "open") for name in ("open", "closed")}
    return files, refused("encrypted", url="closed.parquet"), refused("encrypted", columns=["secret"], url="open.parquet"), refused("encrypted")
