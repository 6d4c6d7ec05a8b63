"""No writer changes what a name in a granted view means, or hides a table from its readers."""

import shutil

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import until
from tenants import Failed, team

FILTERED = "SELECT count(*) FROM orders WHERE tenant IN (SELECT tenant FROM {} WHERE login = current_user)"
DISPLACED = "has come to mean"


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    with team(tmp_path_factory.mktemp("locations"), "--discover", "--freshness", "always", "--scratch-capacity", "8MiB") as started:
        yield started


def write(lake, path, tenants):
    """Writes a list that gives these tenants to the user acme."""
    file = lake.directory / "lake" / path
    file.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"login": ["token:acme"] * len(tenants), "tenant": tenants}), file)


def count(lake, table):
    try:
        return lake.user("admin").rows(f"SELECT count(*) FROM {table}")[0][0]
    except Failed:
        return None


def until_listed(lake, table, rows):
    """A list of the tables begins a search."""
    until(lambda: lake.user("admin").rows("SHOW TABLES") and count(lake, table) == rows, f"{table} has {rows} rows")


def assert_refused(lake, view):
    acme = lake.user("acme")
    for refusal in [acme.refusal(f"SELECT * FROM {view}"), acme.refusal({"url": view}), acme.http("/api/sql", f"SELECT * FROM {view}")[1]]:
        assert DISPLACED in refusal and "acl" not in refusal and "/lake/" not in refusal
    assert DISPLACED in lake.user("steward").refusal(f"SELECT * FROM {view}")


@pytest.mark.parametrize(("name", "path", "rival"), [
    ("team_a.acl", "team/a/acl/1.parquet", "team_a/acl/1.parquet"),
    ("sales.acl", "Sales/acl/1.parquet", "sales/acl/1.parquet"),
    ("acl", "acl.parquet", "acl/1.parquet"),
])
def test_a_folder_takes_no_name_over(lake, name, path, rival):
    view = name.removesuffix("acl").replace(".", "_") + "counted"
    write(lake, path, ["acme"])
    until_listed(lake, name, 1)
    lake.grant(view, FILTERED.format(name))
    # The name also lies below a plain view, and below another granted one.
    lake.user("admin").run(f"CREATE VIEW {view}_list AS SELECT * FROM {name}")
    lake.grant(f"{view}_over_plain", FILTERED.format(f"{view}_list"))
    lake.grant(f"{view}_over_granted", f"SELECT * FROM {view}")
    views = [view, f"{view}_over_plain", f"{view}_over_granted"]
    assert [lake.user("acme").rows(f"SELECT * FROM {each}") for each in views] == [[(600,)]] * 3

    write(lake, rival, ["acme", "globex"])
    until_listed(lake, name, 2)
    for each in views:
        assert_refused(lake, each)
    # A view without an owner follows its names.
    assert count(lake, f"{view}_list") == 2

    shutil.rmtree((lake.directory / "lake" / rival).parent)
    until_listed(lake, name, 1)
    assert [lake.user("acme").rows(f"SELECT * FROM {each}") for each in views] == [[(600,)]] * 3


@pytest.mark.parametrize(("folder", "dataset"), [("acl1", "acl1"), ("acl2", '"ACL2"')])
def test_a_dataset_takes_no_name_over_until_a_manager_replaces_the_view(lake, folder, dataset):
    view, query = f"by_{folder[-1]}", FILTERED.format(f"etl.{folder}")
    write(lake, f"etl/{folder}/1.parquet", ["acme"])
    until_listed(lake, f"etl.{folder}", 1)
    for role in ("admin", "steward"):
        lake.roles[role]["read"] = [lake.lake, "scratch://"]
    lake.reload()
    lake.grant(view, query)
    assert lake.user("acme").rows(f"SELECT * FROM {view}") == [(600,)]

    shutil.rmtree(lake.directory / "lake/etl" / folder)
    until(lambda: folder not in repr(lake.user("admin").rows("SHOW TABLES")), "the table goes")
    lake.user("etl").run(f"CREATE TABLE etl.{dataset} AS SELECT 'token:acme' AS login, unnest(['acme', 'globex']) AS tenant")
    write(lake, f"etl/{folder}/1.parquet", ["acme"])
    until_listed(lake, f"etl.{folder}", 2)
    assert_refused(lake, view)

    lake.user("admin").run(f"CREATE OR REPLACE VIEW {view} AS {query}")
    assert lake.user("acme").rows(f"SELECT * FROM {view}") == [(len(lake.orders),)]


def test_a_writers_view_takes_no_name_over_while_its_folder_is_gone(lake):
    write(lake, "etl/acl3/1.parquet", ["acme"])
    until_listed(lake, "etl.acl3", 1)
    lake.grant("by_3", FILTERED.format("etl.acl3"))
    shutil.rmtree(lake.directory / "lake/etl/acl3")
    until(lambda: "acl3" not in repr(lake.user("admin").rows("SHOW TABLES")), "the table goes")
    lake.user("etl").run("CREATE VIEW etl.acl3 AS SELECT 'token:acme' AS login, 'globex' AS tenant")
    assert DISPLACED in lake.user("admin").refusal("SELECT * FROM by_3")
    assert lake.user("acme").refusal("SELECT * FROM by_3")


def test_a_restored_view_keeps_the_locations_of_its_dump(lake, tmp_path):
    admin = lake.user("admin")
    write(lake, "Kept/acl/1.parquet", ["acme"])
    until_listed(lake, "kept.acl", 1)
    lake.grant("restored", FILTERED.format("kept.acl"))
    lines = admin.command("dump")[1].splitlines()
    (tmp_path / "dump.sql").write_text("\n".join(line for line in lines if line.startswith("--") or " restored " in line))
    admin.run("DROP VIEW restored")
    write(lake, "kept/acl/1.parquet", ["acme", "globex"])
    until_listed(lake, "kept.acl", 2)
    assert admin.command("sql", "--file", tmp_path / "dump.sql")[0] == 0
    assert_refused(lake, "restored")
    shutil.rmtree(lake.directory / "lake/kept")
    until_listed(lake, "kept.acl", 1)
    assert lake.user("acme").rows("SELECT * FROM restored") == [(600,)]


def test_a_writers_view_hides_no_table_and_no_managers_view(lake):
    etl, admin = lake.user("etl"), lake.user("admin")
    write(lake, "etl/facts/1.parquet", ["a", "b", "c"])
    until_listed(lake, "etl.facts", 3)
    admin.run('CREATE VIEW etl."Report" AS SELECT * FROM etl.facts', 'ALTER VIEW etl."Report" OWNER TO steward')
    for create in ["VIEW etl.facts", "OR REPLACE VIEW etl.facts", 'VIEW etl."FACTS"', "VIEW etl.report"]:
        assert "already exists" in etl.refusal(f"CREATE {create} AS SELECT 1")
    etl.run("CREATE VIEW IF NOT EXISTS etl.facts AS SELECT 1", "CREATE VIEW etl.own AS SELECT 1", "CREATE OR REPLACE VIEW etl.own AS SELECT 2")
    assert count(lake, "etl.facts") == 3
    admin.run("CREATE VIEW etl.facts AS SELECT 1")
    assert count(lake, "etl.facts") == 1
