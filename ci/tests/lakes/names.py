"""Names of columns in different letter cases."""

import pyarrow as pa
from writers import by_pyarrow

from .parts import Ask, alone, ids, lake, of, row, sql, values


@lake
def names_in_two_cases():
    files = {"0.parquet": row(1, airport_fee=[1.25]), "1.parquet": row(2, Airport_fee=[1.75]), "2.parquet": row(3, AIRPORT_FEE=of(pa.int32(), 2))}
    return files, values(1.25, 1.75, 2.0, of="airport_fee"), ids(2, 3, where="Airport_Fee > 1.5"), Ask([(1, 1.25), (2, 1.75), (3, 2.0)])


@lake
def two_names_in_one_file():
    files = {"0.parquet": row(1, v=[1], V=[2]), "1.parquet": row(2, V=[4], v=[3])}
    return files, values(1, 3), values(2, 4, of="V"), ids(2, where='"V" = 4'), sql("SELECT v FROM {t}", (1,), (3,))


@lake
def unquoted_names():
    files = alone(by_pyarrow({"id": [1, 2, 3], "VendorID": [7, 7, 8], "PULocationID": [1, 1, 2], "Trip": [{"Miles": miles} for miles in (1, 2, 3)]}))
    return (
        files,
        ids(3, where="VendorID = 8"),
        ids(3, where="vendorid = 8"),
        ids(3, where='"VendorID" = 8'),
        sql("SELECT VendorID, count(*) FROM {t} GROUP BY VendorID HAVING max(PULocationID) < 2 ORDER BY VENDORID", (7, 2)),
        sql("SELECT a.VendorID FROM {t} a JOIN {t} b ON a.id = b.PULocationID WHERE b.vendorId = 8", (7,)),
        sql("SELECT count(*) FROM {t} a JOIN {t} b USING (VendorID)", (5,)),
        sql("WITH w AS (SELECT * FROM {t}) SELECT sum(VendorID) OVER (PARTITION BY PULocationID) FROM w", (14,), (14,), (8,)),
        sql("SELECT VendorID AS Vendor FROM {t} WHERE id IN (SELECT PULocationID FROM {t}) ORDER BY Vendor", (7,), (7,)),
        sql("SELECT * EXCLUDE (VendorID, Trip) FROM {t} WHERE id = 3", (3, 2)),
        sql("SELECT Trip.Miles FROM {t} WHERE id = 3", (3,)),
        Ask(sql='SELECT "vendorid" FROM {t}', refusal=("vendorid",)),
    )


@lake
def ambiguous_name():
    return alone(row(1, Fee=[1], FEE=[2])), Ask(sql="SELECT fee FROM {t}", refusal=("Fee", "FEE")), values(2, of="FEE")
