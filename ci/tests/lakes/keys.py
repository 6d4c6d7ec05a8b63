"""Which files a URL stands for."""

from .parts import at_keys, ids, lake, refused, row, sql, values


@lake
def extensions():
    taken = [
        "a.parquet",
        "b.PARQUET",
        "c.parq",
        "d.Pq",
        "e.zstd.parquet",
        "f.parquet.gz",
        "g.parquet.snappy",
        "000000_0",
        "000000_0_copy_1",
        "20240229_081500_00042_x7k2p_bucket-00003",
        "6f4b1c2e9d-a1_1183_data.0.parq",
        "v1.2/000001_0",
        "part.0001",
        "part-00003-7be1.c000",
    ]
    # Parquet inside, so that reading one of them shows.
    others = {key: row(99) for key in ("a.parquet.crc", "a.parquet.tmp", "a.csv", "a.json.gz", "a.parquet.bak", "a.orc")}
    foreign = {"README": b"Rides, by day.\n", "manifest": b"s3://lake/a.parquet\n" * 9, "x": b"1"}
    return at_keys(*taken) | others | foreign, ids(*range(1, 15)), sql("SELECT count(*) FROM {t}", (14,)), ids(*range(1, 15), url=None)


@lake
def foreign_file_comes_first():
    return {"000": b"no Parquet at all, just text"} | at_keys("001", "002"), ids(1, 2), ids(1, 2, url="*"), ids(2, where="id > 1"), refused("000", url="000")


@lake
def cut_off_file_without_extension():
    return at_keys("000000_0") | {"000001_0": row(2)[:-20]}, refused("000001_0")


@lake
def text_named_parquet():
    return at_keys("a.parquet") | {"b.parquet": b"id\n2\n3\n4\n5\n6\n7\n"}, refused("b.parquet")


@lake
def nothing_but_other_files():
    return {"a.csv": b"id\n1\n", "_SUCCESS": b""}, refused("no Parquet", "left out")


@lake
def hidden_files():
    files = at_keys("a.parquet", "d/b.parquet", "_temporary/0/c.parquet", ".hive-staging_1/-ext-1/000000_0", "d/_e.parquet", "d/.f.parquet")
    files |= {"_metadata": row(99), "_common_metadata": row(99), "_SUCCESS": b"", "_committed_17": b"{}", "d_$folder$": b""}
    return (
        files,
        ids(1, 2),
        ids(1, 2, url="**/*.parquet"),
        ids(1, 2, url="**"),
        ids(1, url="*.parquet"),
        ids(2, url="*/*.parquet"),
        ids(2, url="*/"),
        ids(3, url="_temporary/"),
        ids(3, url="_temp*/*/*.parquet"),
        ids(5, url="d/_*.parquet"),
        ids(6, url="d/.f.parquet"),
        ids(2, url="d/??parquet"),
    )


@lake
def partition_named_with_an_underscore():
    return at_keys("_day=1/a.parquet", "_day=2/a.parquet"), values(1, 2, of="_day"), ids(1, 2, url="*/*.parquet")


@lake
def directory_named_like_a_file():
    files = at_keys("x.parquet/part-0.snappy.parquet", "x.parquet/k=1/part-1.snappy.parquet", "x.parquet2/a.parquet", "x.parquet.old/a.parquet")
    files["x.parquet/_SUCCESS"] = b""
    return files, ids(1, 2, url="x.parquet"), ids(2, where="k = 1", url="x.parquet"), ids(1, 2, url="*.parquet"), refused("x.par", url="x.par")


@lake
def globs():
    files = at_keys("y=2023/m=12/a.parquet", "y=2024/m=01/a.parquet", "y=2024/m=02/000000_0", "y=2024/m=11/b.parquet")
    return (
        files | {"y=2024/m=01/notes.txt": b"notes"},
        ids(2, 3, url="y=2024/m=0*/"),
        ids(2, 3, url="y=2024/m=0?"),
        ids(1, 4, url="*/m=1[12]/"),
        ids(1, 2, url="y={2023,2024}/*/a.parquet"),
        ids(2, 3, 4, url="y=*4"),
        ids(3, where="m = 2", url="y=2024/*/"),
        ids(2, url="**/m=01/"),
    )


@lake
def wildcard_characters():
    files = at_keys(
        "a[1].parquet",
        "a1.parquet",
        "b?.parquet",
        "bx.parquet",
        "{c,d}.parquet",
        "c.parquet",
        "e*.parquet",
        "ex.parquet",
        "f[.parquet",
        "g{.parquet",
        "[eu]/a.parquet",
        "e/a.parquet",
        "h\\i.parquet",
    )
    exact = [ids(number, url=key) for number, key in enumerate(files, 1) if number in (1, 3, 5, 7, 9, 10)]
    return files, ids(*range(1, 14)), *exact, ids(11, url="[eu]/"), ids(11, url="[eu]"), ids(2, url="a[0-9].parquet"), ids(1, 2, url="a*")


@lake
def percent_signs():
    files = at_keys("a%2Fb.parquet", "a/b.parquet", "c%20d.parquet", "c d.parquet", "100%.parquet", "e%252F.parquet", "f+g&h=i#j.parquet", "日本/ü.parquet")
    return files, ids(*range(1, 9)), *(ids(number, url=key) for number, key in enumerate(files, 1))


def other_format(name, *keys):
    files = {f"t/{key}": b"{}" for key in keys} | at_keys("t/data/k=1/live.parquet", "t/data/k=1/dead.parquet")
    return files, refused(name, url="t/"), refused(name, url="t"), refused(name), ids(1, 2, url="t/data/*/*.parquet"), ids(1, url="t/data/k=1/live.parquet")


@lake
def format_with_a_log():
    return *other_format("Delta", "_delta_log/00000000000000000010.checkpoint.parquet", "_delta_log/_last_checkpoint"), ids(1, 2, url="t/**/*.parquet")


@lake
def format_with_manifests():
    return other_format("Iceberg", "metadata/v3.metadata.json", "metadata/version-hint.text", "metadata/snap-1.avro")


@lake
def format_with_a_timeline():
    return other_format("Hudi", ".hoodie/hoodie.properties", ".hoodie/20240229081500.commit")


@lake
def ordinary_directory_named_metadata():
    return at_keys("metadata/a.parquet", "data/a.parquet") | {"metadata/schema.json": b"{}"}, ids(1, 2)


@lake
def star_over_directories_and_a_readme():
    return at_keys("k=1/a.parquet", "k=2/a.parquet") | {"README.md": b"Trips by k"}, ids(1, 2, url="*")
