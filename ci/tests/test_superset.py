"""Superset in a real browser: it adds the server as "PostgreSQL", shows PostgreSQL's values, and refreshes a dashboard from reused results.

`FLIGHTCACHE_TEST_PICTURE=docs/reference/superset.png` saves the picture of the manual.
"""

import json
import os
import pathlib
import shutil
import socket
import subprocess
import urllib.parse

import pytest
from beside_postgres import sides  # noqa: F401
from conftest import installed
from test_page import CHROMIUM, DRIVER

# ruff: noqa: F811

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.skipif(not shutil.which("micromamba"), reason="micromamba installs Superset's Python")]

# The policy keeps the browser from loading Superset's telemetry pixel, or anything else from outside.
CONFIG = """
SECRET_KEY = "a key for one test, on the loopback interface"
WTF_CSRF_ENABLED = False
policy = "default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:"
TALISMAN_CONFIG = {"force_https": False, "session_cookie_secure": False, "content_security_policy": policy}
"""
FETCH = """const [path, method, body, done] = arguments;
fetch(path, {method, body, headers: {"Content-Type": "application/json"}}).then(async response => done([response.status, await response.text()]))"""
GRAINS = ["PT1S", "PT5S", "PT30S", "PT1M", "PT5M", "PT10M", "PT15M", "PT30M", "PT1H", "P1D", "P1W", "P1M", "P3M", "P1Y"]
REVENUE = {"expressionType": "SIMPLE", "aggregate": "SUM", "column": {"column_name": "price"}, "label": "Revenue"}
FILTERS = [
    {"expressionType": "SIMPLE", "clause": "WHERE", "subject": subject, "operator": operator, "comparator": value}
    for subject, operator, value in [("at", "TEMPORAL_RANGE", "2024-03-01 : 2025-01-01"), ("kind", "IN", ["view", "click", "buy_now"])]
]
# The rows of the dashboard, with each chart's width in twelfths.
CHARTS = [
    {
        "Revenue": (3, {"viz_type": "big_number_total", "y_axis_format": ",.2f", "subheader": "March to December", "header_font_size": 0.2}),
        "Revenue by week": (9, {"viz_type": "echarts_timeseries_smooth", "x_axis": "at", "time_grain_sqla": "P1W", "show_legend": False}),
    },
    {
        "Revenue by month": (8, {"viz_type": "echarts_timeseries_bar", "x_axis": "at", "time_grain_sqla": "P1M", "groupby": ["kind"], "stack": "Stack"}),
        "Revenue by kind": (4, {"viz_type": "pie", "groupby": ["kind"], "donut": True, "sort_by_metric": True}),
    },
]


@pytest.fixture(scope="module")
def python():
    """A Python 3.12 from conda-forge. Superset's version of pandas has no build for a newer one."""
    prefix = pathlib.Path(os.environ["FLIGHTCACHE_VENV"]).parent / "tools/python-3.12"
    if not (prefix / "bin/pip").exists():
        channel = ["--override-channels", "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", "--quiet", "--yes", "--prefix", prefix, *channel, "python=3.12", "pip"], check=True)
    return prefix / "bin/python"


@pytest.fixture(scope="module")
def superset(python, tmp_path_factory):
    """The URL of a new Superset, with the user `admin`."""
    packages, home = installed("superset", python), tmp_path_factory.mktemp("superset")
    (home / "config.py").write_text(CONFIG)
    env = os.environ | {"PYTHONPATH": str(packages), "SUPERSET_HOME": str(home), "SUPERSET_CONFIG_PATH": str(home / "config.py"), "HOME": str(home)}
    admin = [f"--{name}=admin" for name in ("username", "password", "firstname", "lastname", "email")]
    for command in (["db", "upgrade"], ["fab", "create-admin", *admin], ["init"]):
        subprocess.run([python, packages / "bin/superset", *command], env=env, check=True)
    # Requests wait in the socket's queue until Superset has started.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serve = ["-m", "gunicorn", f"--bind=fd://{listener.fileno()}", "--threads=4", "--timeout=0", "superset.app:create_app()"]
        with subprocess.Popen([python, *serve], env=env, pass_fds=[listener.fileno()]) as process:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            process.terminate()


@pytest.fixture(scope="module")
def browser():
    if not (CHROMIUM and DRIVER):
        pytest.skip("Chromium and its driver are not installed")
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.binary_location = CHROMIUM
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    for argument in ["--headless=new", "--no-sandbox", "--no-proxy-server", "--hide-scrollbars", "--disable-dev-shm-usage", "--window-size=1280,1000"]:
        options.add_argument(argument)
    with webdriver.Chrome(options=options, service=webdriver.ChromeService(DRIVER)) as browser:
        browser.set_script_timeout(120)
        yield browser


class Page:
    """Superset in the browser. Each action is repeated until its element is ready for it."""

    def __init__(self, browser, url):
        self.browser = browser
        self.url = url

    def open(self, path):
        self.browser.get(self.url + path)

    def wait(self, condition):
        from selenium.common import WebDriverException
        from selenium.webdriver.support.ui import WebDriverWait

        return WebDriverWait(self.browser, 120, ignored_exceptions=[WebDriverException]).until(lambda _: condition())

    def find(self, xpath):
        return self.wait(lambda: self.browser.find_element("xpath", xpath))

    def click(self, text, inside=""):
        xpath = f"{inside}//*[normalize-space(text())='{text}'][not(ancestor-or-self::*[@disabled])]"
        self.wait(lambda: self.browser.find_element("xpath", xpath).click() is None)

    def type(self, attribute, text):
        self.wait(lambda: self.browser.find_element("xpath", f"//input[@{attribute}]").send_keys(text) is None)

    def api(self, path, body=None, method=None):
        status, text = self.browser.execute_async_script(FETCH, f"/api/v1/{path}", method or ("POST" if body else "GET"), body and json.dumps(body))
        assert status < 300, text
        return json.loads(text)


@pytest.fixture(scope="module")
def page(browser, superset):
    page = Page(browser, superset)
    page.open("/login/")
    page.type("id='username'", "admin")
    page.type("id='password'", "admin\n")
    page.wait(lambda: "/welcome" in browser.current_url)
    return page


@pytest.fixture(scope="module")
def ids(page, sides):
    """For the URL of each server, the id of its database. Ours is added through Superset's form."""
    page.open("/databaseview/list/")
    page.click("Database", inside="//button")
    page.click("PostgreSQL")
    fields = {"host": "127.0.0.1", "port": urllib.parse.urlsplit(sides.ours).port, "database": "flightcache", "username": "analyst"}
    for name, value in fields.items():
        page.type(f"name='{name}'", f"{value}\t")
    # The form drops a click while it validates a field.
    page.wait(lambda: page.api("database/")["ids"] or page.browser.find_element("xpath", "//button[.='Connect']").click())
    page.click("Finish", inside="//button")
    [ours] = page.api("database/")["ids"]
    return {sides.ours: ours, sides.reference: page.api("database/", {"database_name": "Reference", "sqlalchemy_uri": sides.reference})["id"]}


def new_dataset(page, database):
    """The id of a dataset of `events`. It replaces the last one, because a Superset on SQLite cannot have two of one name."""
    for id in page.api("dataset/")["ids"]:
        page.api(f"dataset/{id}", method="DELETE")
    return page.api("dataset/", {"database": database, "schema": "public", "table_name": "events"})["id"]


@pytest.mark.parametrize("column", ["at", "zoned", "day"])
def test_each_time_grain(page, sides, ids, column):
    # PostgreSQL refuses to extract minutes and seconds from a date.
    grains = [grain for grain in GRAINS if column != "day" or not grain.startswith("PT")]

    def call(url):
        dataset = new_dataset(page, ids[url])
        assert {grain for grain, _ in page.api(f"dataset/{dataset}")["result"]["time_grain_sqla"]} == set(GRAINS)
        axes = [{"columnType": "BASE_AXIS", "expressionType": "SQL", "sqlExpression": column, "label": column, "timeGrain": grain} for grain in grains]
        filters = [{"col": column, "op": "TEMPORAL_RANGE", "val": "2024-03-01 : 2025-01-01"}, {"col": "kind", "op": "ILIKE", "val": "%I%"}]
        queries = [{"columns": [axis], "metrics": [REVENUE, "count"], "filters": filters, "orderby": [[REVENUE, True]]} for axis in axes]
        results = page.api("chart/data", {"datasource": {"id": dataset, "type": "table"}, "queries": queries})["result"]
        return [(it["query"], it["coltypes"], it["data"]) for it in results]

    assert all(rows for *_, rows in sides.agree(call))


@pytest.mark.parametrize("table", ["events", "clicks", "types"])
def test_sql_lab_lists_describes_and_previews(page, sides, ids, table):
    def call(url):
        database = ids[url]
        described = page.api(f"database/{database}/table_metadata/?name={table}&schema=public")
        preview = page.api("sqllab/execute/", {"database_id": database, "schema": "public", "sql": described["selectStar"], "queryLimit": 100})
        return {
            "schemas": sorted(page.api(f"database/{database}/schemas/")["result"]),
            "tables": page.api(f"database/{database}/tables/?q=(schema_name:public)")["result"],
            "described": described,
            "columns": preview["columns"],
            "rows": sorted(preview["data"], key=str),
        }

    assert sides.agree(call)["rows"]


def save_dashboard(page, dataset):
    """Returns the ids of the dashboard and its charts."""
    dashboard = page.api("dashboard/", {"dashboard_title": "Events", "published": True})["id"]
    layout = {"ROOT_ID": {"type": "ROOT", "children": ["GRID_ID"]}, "GRID_ID": {"type": "GRID", "children": [f"ROW-{at}" for at in range(len(CHARTS))]}}
    charts = []
    for at, row in enumerate(CHARTS):
        layout[f"ROW-{at}"] = {"type": "ROW", "children": [], "meta": {"background": "BACKGROUND_TRANSPARENT"}}
        for name, (width, form) in row.items():
            chart = {"slice_name": name, "viz_type": form["viz_type"], "datasource_id": dataset, "datasource_type": "table", "dashboards": [dashboard]}
            metric = {"metrics": [REVENUE]} if "x_axis" in form else {"metric": REVENUE}
            id = page.api("chart/", chart | {"params": json.dumps(form | metric | {"datasource": f"{dataset}__table", "adhoc_filters": FILTERS})})["id"]
            layout[f"CHART-{id}"] = {"type": "CHART", "children": [], "meta": {"chartId": id, "width": width, "height": 42}}
            layout[f"ROW-{at}"]["children"].append(f"CHART-{id}")
            charts.append(id)
    positions = {key: part | {"id": key} for key, part in layout.items()} | {"DASHBOARD_VERSION_KEY": "v2"}
    page.api(f"dashboard/{dashboard}", {"position_json": json.dumps(positions)}, "PUT")
    return dashboard, charts


def test_a_refreshed_dashboard_has_postgresqls_values_from_reused_answers(page, sides, ids):
    def reused():
        return sides.server.act("stats")[0]["answers_reused"]

    def refresh(url):
        dashboard, charts = save_dashboard(page, new_dataset(page, ids[url]))
        page.open(f"/superset/dashboard/{dashboard}/")
        page.wait(lambda: len(page.browser.find_elements("css selector", ".chart-container canvas, .header-line")) == len(charts))
        page.browser.execute_script("""const plain = fetch; window.results = [];
            window.fetch = async (...call) => {
                const response = await plain(...call);
                if (response.url.includes("/chart/data")) results.push(await response.clone().json());
                return response;
            }""")
        before = reused()
        page.find("//button[@aria-label='Menu actions trigger']").click()
        page.click("Refresh dashboard")
        page.wait(lambda: page.browser.execute_script("return results.length") == len(charts))
        assert reused() - before == (len(charts) if url == sides.ours else 0)
        results = [body["result"][0] for body in page.browser.execute_script("return results")]
        return page.wait(lambda: page.find("//*[contains(@class, 'header-line')]").text), {it["query"]: sorted(it["data"], key=str) for it in results}

    total, results = sides.agree(refresh)
    # The events 1 to 95 lie in the time range.
    assert total == f"{sum(n * 1.35 for n in range(1, 96) if n % 5 in (1, 2, 3)):,.2f}" and all(results.values())
    if picture := os.environ.get("FLIGHTCACHE_TEST_PICTURE"):
        page.open(page.browser.current_url.removeprefix(page.url))
        # A chart is complete when its animation no longer changes the page.
        shots = [None]
        page.wait(lambda: len(page.browser.find_elements("css selector", ".chart-container canvas, .header-line")) == len(results))
        page.wait(lambda: shots.append(page.browser.get_screenshot_as_png()) or shots[-1] == shots[-2])
        pathlib.Path(picture).write_bytes(shots[-1])
