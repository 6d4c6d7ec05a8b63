"""The page's SQL view, in a real browser, over names and values that contain markup."""

import csv
import json
import re
import types

import pyarrow as pa
import pytest
from access import Authority, new_token, section
from conftest import ROOT, Server
from test_page import browser, click, metrics, text, visit, wait  # noqa: F401
from test_scans import parquet

COLUMN = '<img src=x> "Zone"'
ROWS = 1_500


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page-sql")
    (folder / "t.parquet").write_bytes(parquet(pa.table({"id": range(ROWS), COLUMN: [f"=<i>{at}</i>" for at in range(ROWS)]})))
    (folder / "server.toml").write_text(f'[tables]\norder = "file://{folder}/t.parquet"\n')
    server = Server("--source", f"file://{folder}/", "--config", folder / "server.toml", "--postgres", "127.0.0.1:0", "--scratch-capacity", "16MiB", env={})
    yield server
    server.stop()


@pytest.fixture
def view(browser, lake):  # noqa: F811
    visit(browser, lake, "sql")
    return browser


def start(view, statement):
    from selenium.webdriver.common.keys import Keys

    # Typing the statement would render the page once for each character.
    editor = view.execute_script("return Object.assign(document.getElementById('statement'), {value: arguments[0]})", statement)
    editor.send_keys(Keys.CONTROL, Keys.ENTER)


def cells(view):
    wait(view, lambda: "Running" not in text(view, "#sql-status"))
    return view.execute_script("return [...document.querySelectorAll('#answer th, #answer td')].map((cell) => cell.innerText)")


def run(view, statement):
    start(view, statement)
    return cells(view)


def test_values_are_exact_and_plans_keep_their_lines(view):
    assert run(view, "SELECT 1 + 2, '<b>', 4 AS a, 5 AS a") == ["1 + 2", "'<b>'", "a", "a", "3", "<b>", "4", "5"]
    numbers = ["9007199254740993", "12345678901234567890.123456789"]
    assert run(view, f"SELECT {numbers[0]}, '{numbers[1]}'::DECIMAL(38, 9), NULL, 'NULL', ''")[5:] == [*numbers, "NULL", "NULL", ""]
    assert [null.find_element("xpath", "..").get_property("cellIndex") for null in view.find_elements("css selector", "#answer .null")] == [2]
    nested = "SELECT ['a, b'], ['a', 'b'], [NULL, 'NULL', ''], {'<b>': 18446744073709551615}, MAP {1: 'nan'::DOUBLE}"
    assert run(view, nested)[5:] == ['["a, b"]', '["a","b"]', '[null,"NULL",""]', '{"<b>":18446744073709551615}', '{"1":"NaN"}']
    plan = run(view, 'EXPLAIN SELECT id % 3, count(*) FROM "order" GROUP BY 1 ORDER BY 2')[-1]
    assert "\n  " in plan and not text(view, "#sql-notices")
    assert run(view, "SELECT repeat('x', 300000)")[1].endswith("x…") and "values are cut" in text(view, "#sql-notices")


def test_the_guides_link_chooses_the_dialect_and_a_download_keeps_it(view, lake, tmp_path):
    view.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    view.get(lake.admin + re.search(r"\[SQL view]\(http://127.0.0.1:50052(.*?)\)", (ROOT / "docs/guides/dashboard.md").read_text())[1])
    assert run(view, "SELECT length(to_hex(-1))::int") == ["length", "8"]
    view.find_element("id", "dialect").send_keys("F")
    click(view, "Download CSV")
    wait(view, lambda: (tmp_path / "result.csv").exists() and (tmp_path / "result.csv").read_text() == "length\n8\n")
    view.refresh()
    assert run(view, "SELECT length(to_hex(-1)) AS n") == ["n", "16"]


def test_names_are_browsed_and_inserted(view):
    run(view, 'CREATE VIEW "<b>A""b" AS FROM "order"')
    wait(view, lambda: '<b>A"b' in text(view, "#tables"))
    view.find_element("id", "table-filter").send_keys("public.<B")
    wait(view, lambda: text(view, "#tables").split() == ["public1", '<b>A"b'])
    click(view, '<b>A"b')
    editor = view.find_element("id", "statement")
    editor.clear()
    editor.send_keys("SELECT ")
    view.find_element("xpath", "//*[@id='tables']//button[contains(., 'Zone')]").send_keys("\n")
    view.find_element("xpath", "//*[@id='tables']//button[span='id']").click()
    view.switch_to.active_element.send_keys(" FROM ")
    click(view, "Insert name")
    view.switch_to.active_element.send_keys(" WHERE id = 7")
    click(view, "Run")
    assert cells(view) == [COLUMN, "id", "=<i>7</i>", "7"]
    assert "chunk" in text(view, "#origins")
    wait(view, lambda: run(view, 'SELECT sum(id) FROM "order"') and "reused" in text(view, "#origins"))


def test_a_download_has_all_rows_or_none_and_repeats_no_write(view, tmp_path):
    view.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    assert len(run(view, '/* all */ FROM "order" ORDER BY id')) == 2 * 1_001 and "first 1,000 rows" in text(view, "#sql-notices")
    for label, name in [("Download CSV", "result.csv"), ("JSON", "result.json")]:
        click(view, label)
        wait(view, lambda name=name: (tmp_path / name).exists() and (tmp_path / name).stat().st_size)
    assert list(csv.reader((tmp_path / "result.csv").read_text().splitlines())) == [["id", COLUMN], *([str(at), f"'=<i>{at}</i>"] for at in range(ROWS))]
    assert json.loads((tmp_path / "result.json").read_text())["rows"] == [{"id": at, COLUMN: f"=<i>{at}</i>"} for at in range(ROWS)]
    run(view, "SELECT 1 / (n - 300000) FROM range(400000) t(n)")
    click(view, "Download CSV")
    for _ in range(2):
        wait(view, lambda: "Failed" in text(view, "#sql-status"))
        assert re.findall("No file was saved.*(by zero)", text(view, "#sql-notices")) == ["by zero"]
        click(view, "JSON")
    wait(view, lambda: "Failed" in text(view, "#sql-status"))
    assert len(list(tmp_path.iterdir())) == 2
    run(view, "/* /* */ SELECT */ CREATE TABLE made AS SELECT 1 AS a")
    wait(view, lambda: "made" in text(view, "#tables"))
    assert not view.find_element("id", "download-csv").is_enabled()


@pytest.mark.parametrize(("last", "saved", "is_changed"), [("=1", "'=1", True), ("''=1", "'=1", False), ("12", "12", False)])
def test_the_page_says_when_the_guard_has_changed_a_download(view, tmp_path, last, saved, is_changed):
    view.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    run(view, f"SELECT CASE WHEN n < 20000 THEN 'a' ELSE '{last}' END AS s FROM range(20001) t(n) ORDER BY n")
    click(view, "Download CSV")
    wait(view, lambda: (tmp_path / "result.csv").exists() and (tmp_path / "result.csv").read_text() == "s\n" + "a\n" * 20_000 + f"{saved}\n")
    assert ("added to 1 cell," in text(view, "#sql-notices")) == is_changed


def test_escape_ends_the_statement_on_the_server(view, lake):
    from selenium.webdriver.common.keys import Keys

    wait(view, lambda: text(view, "#tables"))
    start(view, 'SELECT count(*) FROM "order" a, "order" b, "order" c, "order" d WHERE a.id + b.id + c.id + d.id = -1')
    wait(view, lambda: metrics(lake)["flightcache_active_statements"] == 1)
    view.switch_to.active_element.send_keys(Keys.ESCAPE)
    wait(view, lambda: metrics(lake)["flightcache_active_statements"] == 0 and not lake.act("statements")[0])
    assert text(view, "#sql-status").startswith("Cancelled")


def test_the_history_outlasts_the_page_and_has_no_token(view, lake):
    for statement in ["SELECT '<u>'", f"SELECT '{new_token()[0]}'"]:
        run(view, statement)
    visit(view, lake, "sql")
    click(view, "History")
    wait(view, lambda: "<u>" in text(view, "#history"))
    view.find_element("css selector", "#history button").click()
    assert view.find_element("id", "statement").get_property("value") == "SELECT '<u>'"


@pytest.mark.parametrize(
    ("condition", "is_kept"),
    [("'Design' = 'signal'", True), ("'assigned' > 'tokens'", True), ("password = 'x'", False), ("sig='x'", False), ("'a?sig=x' = ''", False)],
)
def test_the_history_and_a_reload_keep_all_but_secrets(view, condition, is_kept):
    statement = f"SELECT 1 WHERE {condition}"
    view.find_element("id", "dialect").send_keys("P")
    run(view, statement)
    assert ("history omits" in text(view, "#sql-notices")) != is_kept
    view.find_element("id", "dialect").send_keys("\ue011")
    view.refresh()
    assert view.find_element("id", "statement").get_property("value") == statement * is_kept
    click(view, "History")
    wait(view, lambda: text(view, "#history"))
    assert (statement in text(view, "#history")) == is_kept
    if is_kept:
        view.find_element("css selector", "#history button").click()
        assert view.find_element("id", "dialect").get_property("value") == "postgres"


def test_failures_are_one_click_away_and_fit_a_phone(view, lake):
    run(view, "SELECT no_such_column")
    view.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": True})
    start(view, 'SELECT count(*) FROM "order" a, "order" b, "order" c, "order" d WHERE a.id + b.id + c.id + d.id = -2')
    wait(view, lambda: metrics(lake)["flightcache_active_statements"] == 1)
    view.execute_script("location.hash = '#failures'")
    wait(view, lambda: "no_such_column" in text(view, "#finished") and "= -2" in text(view, "#statements"))
    assert "information_schema" not in text(view, "#finished")
    selected = "getSelection().selectAllChildren(document.querySelector('#finished td')); await refresh(); return String(getSelection())"
    assert view.execute_script(selected).strip() == text(view, "#finished td")
    assert view.execute_script("return document.querySelector('#statements button').getBoundingClientRect().right") <= 390
    view.execute_script("document.querySelector('#statements button').click()")
    view.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    wait(view, lambda: metrics(lake)["flightcache_active_statements"] == 0)


def test_the_connections_that_it_shows_work(view, lake):
    import psycopg

    click(view, "Connect psql, JDBC or Python")
    psql, jdbc, _, python = (recipe.text for recipe in view.find_elements("css selector", "#connect pre"))
    with psycopg.connect(psql.split('"')[1]) as connection:
        assert connection.execute('SELECT count(*) FROM "order"').fetchone() == (ROWS,) and jdbc == "jdbc:" + psql.split('"')[1]
    exec(python, names := {})
    with names["db"] as db, db.cursor() as cursor:
        cursor.execute('SELECT count(*) FROM "order"')
        assert cursor.fetchone() == (ROWS,)


def test_with_tls_and_a_token(view, tmp_path, request):
    token, digest = new_token()
    (tmp_path / "server.toml").write_text(section([{"name": "ann", "tokens": {"ann": digest}, "read": [f"file://{tmp_path}/"]}], Authority(tmp_path)))
    server = Server("--source", f"file://{tmp_path}/", "--config", tmp_path / "server.toml", env={})
    request.addfinalizer(server.stop)
    view.execute_cdp_cmd("Security.setIgnoreCertificateErrors", {"ignore": True})
    visit(view, types.SimpleNamespace(admin=server.admin.replace("://", f"://me:{token}@")), "sql")
    assert run(view, "SELECT 1 AS a") == ["a", "1"] and view.execute_script("return localStorage.length") == 0
    click(view, "Connect psql, JDBC or Python")
    shown = text(view, "#connect")
    assert all(part in shown for part in [server.uri, "useEncryption=true", "token as the password", "--postgres"]) and token not in shown
