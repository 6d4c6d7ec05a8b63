"""The page on the admin port, in a real browser: what it shows equals the metrics, and it can be used by keyboard and on a phone."""

import re
import shutil
import threading
import urllib.request

import pyarrow as pa
import pytest
from conftest import Server
from test_scans import parquet

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
ROWS = 20_000


@pytest.fixture(scope="module")
def page(s3, tmp_path_factory):
    url = s3.put("page/<b>trips</b>.parquet", parquet(pa.table({"id": pa.array(range(ROWS)), "zone": [f"<i>{i % 7}</i>" for i in range(ROWS)]}), row_group_size=5_000))
    config = tmp_path_factory.mktemp("page") / "server.toml"
    # A dollar for each request, and one for each byte.
    config.write_text("[prices]\nmillion_requests = 1e6\ngigabyte = 1e9\n")
    server = Server("--source", "s3://lake/", "--capacity", "256MiB", "--freshness", "immutable", "--config", config, env=s3.env)
    for _ in range(4):
        server.scan(url, columns=["id"])
    server.act("evict", {"url": "s3://lake/none.parquet"})
    yield server, url
    server.stop()


@pytest.fixture(scope="module")
def browser():
    if not (CHROMIUM and DRIVER):
        pytest.skip("Chromium and its driver are not installed")
    from selenium import webdriver
    from selenium.webdriver.chrome.service import Service

    options = webdriver.ChromeOptions()
    options.binary_location = CHROMIUM
    for argument in ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--window-size=1280,1600"]:
        options.add_argument(argument)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    browser = webdriver.Chrome(options=options, service=Service(DRIVER))
    browser.implicitly_wait(20)
    yield browser
    browser.quit()


def metrics(server):
    text = urllib.request.urlopen(f"{server.admin}/metrics").read().decode()
    return {name: float(value) for name, value in re.findall(r"^(flightcache_\w+) (\S+)$", text, re.MULTILINE)}


def wait(browser, condition):
    from selenium.webdriver.support.ui import WebDriverWait

    return WebDriverWait(browser, 20).until(lambda _: condition())


def text(browser, selector):
    return browser.find_element("css selector", selector).text


def test_it_shows_what_the_metrics_say(browser, page):
    server, url = page
    browser.get(f"{server.admin}/")
    wait(browser, lambda: text(browser, "#store-requests"))
    told = metrics(server)
    count = lambda selector: int(re.search(r"[\d,]+$", text(browser, selector)).group().replace(",", ""))
    assert count("#store-requests") == told["flightcache_store_requests_total"]
    assert count("#saved-requests") == told["flightcache_store_requests_saved_total"] == 12
    saved_bytes = told["flightcache_store_bytes_saved_total"]
    amount, unit = text(browser, "#saved-bytes").split()
    assert float(amount) * 1024 ** ["B", "KiB", "MiB"].index(unit) == pytest.approx(saved_bytes, rel=0.05) and saved_bytes > 0
    assert text(browser, "#saved-cost") == f"${12 + saved_bytes:.2f}"
    hits, misses = told["flightcache_chunk_hits_total"], told["flightcache_chunk_misses_total"]
    assert text(browser, "#hit-rate") == f"{100 * hits / (hits + misses):.1f} %"
    assert count("#legend li:nth-child(1)") == hits and count("#legend li:nth-child(4)") == misses
    assert all(url in text(browser, place) for place in ["#hot-objects", "#hot-columns", "#slow"]), "names are text, not markup"
    assert browser.find_elements("css selector", "#hits rect")
    assert not [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE" and "favicon" not in entry["message"]]


def test_light_and_dark(browser, page):
    browser.get(f"{page[0].admin}/")
    for scheme in ("dark", "light"):
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]})
        red = browser.execute_script("return parseInt(getComputedStyle(document.body).color.slice(4))")
        assert (red > 128) == (scheme == "dark")


def test_a_phone_shows_all_of_it(browser, page):
    from selenium.webdriver.common.keys import Keys

    server, _ = page
    # Windows of a desktop are no narrower than 500.
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 360, "height": 780, "deviceScaleFactor": 3, "mobile": True})
    browser.get(f"{server.admin}/")
    wait(browser, lambda: text(browser, "#store-requests"))
    # Errors repeat names, however long.
    name = "long" * 25
    statement = browser.find_element("id", "statement")
    statement.clear()
    statement.send_keys(f"SELECT {name}", Keys.CONTROL, Keys.ENTER)
    wait(browser, lambda: name in text(browser, "#sql-status"))
    assert browser.execute_script("return document.documentElement.scrollWidth") <= 360
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_sql_is_asked_and_cancelled_by_keyboard(browser, page):
    from selenium.webdriver.common.keys import Keys

    server, url = page
    browser.get(f"{server.admin}/")
    statement = browser.find_element("id", "statement")
    statement.clear()
    statement.send_keys(f"SELECT zone, count(*) AS n FROM '{url}' GROUP BY zone ORDER BY zone LIMIT 2", Keys.CONTROL, Keys.ENTER)
    wait(browser, lambda: "2 rows" in text(browser, "#sql-status"))
    cells = [cell.text for cell in browser.find_elements("css selector", "#answer td")]
    assert cells == ["<i>0</i>", "2858", "<i>1</i>", "2857"]
    slow = f"SELECT count(*) FROM '{url}' a, '{url}' b, '{url}' c WHERE a.id + b.id + c.id = -1"
    ended = []

    def ask():
        import adbc_driver_flightsql.dbapi as dbapi

        with dbapi.connect(server.uri) as connection, connection.cursor() as cursor:
            try:
                cursor.execute(slow)
                cursor.fetchall()
            except Exception as error:
                ended.append(str(error))

    asking = threading.Thread(target=ask)
    asking.start()
    button = browser.find_element("css selector", "#statements button")
    assert slow in text(browser, "#statements")
    button.send_keys(Keys.ENTER)
    asking.join(timeout=60)
    assert ended and "cancel" in ended[0].lower()
    wait(browser, lambda: text(browser, "#statements") == "None.")
