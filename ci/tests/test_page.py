"""The page on the admin port, in a real browser: what it shows equals the metrics, and it can be used by keyboard and on a phone."""

import contextlib
import json
import re
import shutil
import threading
import urllib.request

import bucket
import pyarrow as pa
import pytest
from conftest import Server
from source_states import admin_get, wait_until_checked
from test_scans import parquet
from test_write_rights import User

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
    from selenium.common.exceptions import StaleElementReferenceException

    while True:
        # The page replaces its tiles and legend every five seconds, also between finding an element and reading it.
        with contextlib.suppress(StaleElementReferenceException):
            return browser.find_element("css selector", selector).text


def test_it_shows_what_the_metrics_say(browser, page):
    server, url = page
    browser.get(f"{server.admin}/")
    wait(browser, lambda: text(browser, "#store-requests"))
    told = metrics(server)
    count = lambda selector: int(re.search(r"[\d,]+$", text(browser, selector)).group().replace(",", ""))
    assert count("#store-requests") == told["flightcache_store_requests_total"]
    assert count("#saved-requests") == told["flightcache_store_requests_saved_total"] == 3, "a scan reads the small row groups with one request"
    saved_bytes = told["flightcache_store_bytes_saved_total"]
    amount, unit = text(browser, "#saved-bytes").split()
    assert float(amount) * 1024 ** ["B", "KiB", "MiB"].index(unit) == pytest.approx(saved_bytes, rel=0.05) and saved_bytes > 0
    assert text(browser, "#saved-cost") == f"${3 + saved_bytes:.2f}"
    hits, misses = told["flightcache_chunk_hits_total"], told["flightcache_chunk_misses_total"]
    assert text(browser, "#hit-rate") == f"{100 * saved_bytes / (saved_bytes + told['flightcache_store_bytes_total']):.1f} %"
    assert count("#legend li:nth-child(1)") == hits and count("#legend li:nth-child(4)") == misses
    assert all(url in text(browser, place) for place in ["#hot-objects", "#hot-columns", "#slow"]), "names are text, not markup"
    assert browser.find_elements("css selector", "#hits rect")
    assert text(browser, "#sources").split() == ["up", "s3://lake/", "freshness", "immutable"] and not text(browser, "#sources-alert")
    assert not [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE" and "favicon" not in entry["message"]]


def test_datasets(browser, page, request):
    server = Server("--scratch-capacity", "64MiB", env={})
    request.addfinalizer(server.stop)
    url = "scratch://<b>trips</b> &amp; " + "long" * 25
    User(server).put(url, ttl="84h")
    browser.get(f"{server.admin}/")
    row = text(browser, "#datasets tbody tr")
    assert re.fullmatch(rf"healthy {re.escape(url)} everybody 3 \S+ \w*B \S+ \w*B 1 copy 3 days", row), row
    assert text(browser, "#datasets-summary").endswith("of 64.0 MiB.") and not text(browser, "#datasets-alert")
    scratch = server.act("stats")[0]["scratch"]
    scratch["datasets"][0] |= {"health": "degraded", "owner": "user:<i>ann</i>"}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 360, "height": 780, "deviceScaleFactor": 3, "mobile": True})
    shown, width = browser.execute_script("showDatasets(arguments[0], 0); return [document.body.innerText, document.documentElement.scrollWidth]", scratch)
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    assert "1 dataset is degraded or unavailable" in shown and "user:<i>ann</i>" in shown and width <= 360
    browser.get(f"{page[0].admin}/")
    wait(browser, lambda: text(browser, "#sources"))
    assert not text(browser, "#scratch")


def test_warm_rules(browser, page, request):
    server, url = page
    server.act("warm_rules", {"follow": {"table": url, "name": "<i>panel</i>", "columns": ["id"], "pin": True}})
    request.addfinalizer(lambda: server.act("warm_rules", {"unfollow": "<i>panel</i>"}))
    wait(browser, lambda: server.act("warm_rules")[0][0]["state"] == "warm")
    browser.get(f"{server.admin}/")
    row = text(browser, "#warm-rules tbody tr")
    assert re.fullmatch(rf"warm <i>panel</i> id of {re.escape(url)} 30s \S+ m?s( \S+ KiB){{3}}( 0 B){{3}}", row), row


class FailingStore(bucket.Handler):
    """Refuses all below `closed/`, and everything while it `is_down`."""

    def do_GET(self):
        if "closed" in self.path:
            message = "&lt;b&gt;not&lt;/b&gt; for arn:aws:iam::123456789012:role/" + "long" * 20
            return self.respond(403, body=f"<Error><Code>AccessDenied</Code><Message>{message}</Message></Error>".encode())
        if self.server.is_down and "flaky" in self.path:
            return self.respond(500)
        return super().do_GET()

    do_HEAD = do_GET


@pytest.fixture(scope="module")
def troubled():
    """A server with a source that is up, one that fails, and one that has served two stale responses."""
    with bucket.bucket() as store:
        store.RequestHandlerClass, store.is_down = FailingStore, False
        url = bucket.put(store, "flaky", {"t.parquet": parquet(pa.table({"id": [1]}))}) + "/t.parquet"
        sources = [word for name in ("<i>open", "closed", "flaky") for word in ("--source", f"s3://lake/{name}/")]
        server = Server(*sources, "--freshness", "always", "--stale-if-error", "1h", "--store-retries", "0", env=store.env)
        wait_until_checked(server)
        server.scan(url)
        store.is_down = True
        assert [server.scan(url).num_rows for _ in range(2)] == [1, 1]
        yield server
        server.stop()


def test_sources_and_stale_responses(browser, troubled):
    browser.get(f"{troubled.admin}/")
    wait(browser, lambda: text(browser, "#sources"))
    shown = {item.find_element("css selector", "span").text: item.text for item in browser.find_elements("css selector", "#sources li")}
    assert list(shown) == ["s3://lake/<i>open/", "s3://lake/closed/", "s3://lake/flaky/"]
    up, closed, flaky = shown.values()
    assert up.startswith("up\n") and closed.startswith("failing\n") and "<b>not</b>" in closed and "stale" in flaky.splitlines()[0]
    assert text(browser, "#sources-alert") == "2 sources are failing or stale"
    assert int(text(browser, "#stale-responses")) == metrics(troubled)["flightcache_stale_responses_total"] == 2
    assert text(browser, "#slow").count("ok, stale") == 2
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 360, "height": 780, "deviceScaleFactor": 3, "mobile": True})
    widths = browser.execute_script("return [document.documentElement.scrollWidth, document.getElementById('sources').scrollWidth]")
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    assert max(widths) <= 360


@pytest.mark.parametrize(
    "intervals, unit, scale, bars, height, summary",
    [
        (3, "chunks per 10 s", ["200", "100", "0"], 4, 75, "450 chunks in the last 34.0 s."),
        (360, "chunks per 60 s", ["1,000", "500", "0"], 61, 90, "54,000 chunks in the last 1 h 0 min."),
    ],
)
def test_the_chart_has_a_scale_and_its_true_span(browser, page, intervals, unit, scale, bars, height, summary):
    """150 chunks in each interval of 10 s, and none in the 4 s since the last."""
    samples = [{"at_ms": 10**12 + at * 10_000, "memory": 7 + at * 150, "disk": 0, "servers": 0, "store": 0} for at in range(intervals + 1)]
    samples.append(samples[-1] | {"at_ms": samples[-1]["at_ms"] + 4_000})
    browser.get(f"{page[0].admin}/")
    # In one script, so that no refresh comes between.
    shown = browser.execute_script(
        """const [samples] = arguments;
        showHits(samples);
        const all = (selector) => [...document.querySelectorAll(selector)];
        const texts = (selector) => all(selector).map((element) => element.textContent);
        return {
          texts: ["#hits-unit", "#hits-scale span", "#hits-summary"].map(texts),
          times: texts("#hits-times span"),
          ends: [samples[0], samples.at(-1)].map((sample) => new Date(sample.at_ms).toLocaleTimeString()),
          heights: all("#hits rect.memory").map((rect) => Math.round(rect.height.baseVal.value)),
          width: byId("hits").viewBox.baseVal.width,
        };""",
        samples,
    )
    assert shown["texts"] == [[unit], scale, [summary]] and shown["times"] == shown["ends"]
    assert shown["heights"] == [height] * (bars - 1) + [0] and shown["width"] == bars


def test_decoding_is_not_filter_time(page):
    server, url = page
    slow = json.loads(admin_get(server, "/api/figures"))["slow"]
    scans = [request["stats"] for request in slow if request["text"] == url]
    assert sum(stats["decode_us"] for stats in scans) > 0 and [stats["filter_us"] for stats in scans] == [0] * 4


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


def test_columns_are_headed_with_what_was_typed(browser, page):
    browser.get(f"{page[0].admin}/")
    statement = browser.find_element("id", "statement")
    statement.clear()
    statement.send_keys("SELECT 1 + 2, '<b>', 4 AS a, 5 AS a")
    browser.find_element("css selector", "#sql button[type=submit]").click()
    cells = [cell.text for cell in browser.find_elements("css selector", "#answer th, #answer td")]
    assert cells == ["1 + 2", "'<b>'", "a", "a", "3", "<b>", "4", "5"]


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

    wait(browser, lambda: metrics(server)["flightcache_active_statements"] == 0)
    asking = threading.Thread(target=ask)
    asking.start()
    # The page may still list the statement above, or slow planning under another id. The gauge counts only a statement that runs.
    wait(browser, lambda: metrics(server)["flightcache_active_statements"] == 1)
    [running] = wait(browser, lambda: server.act("statements")[0])
    button = browser.find_element("css selector", f"#statements button#cancel-{running['id']}")
    assert slow in text(browser, "#statements")
    button.send_keys(Keys.ENTER)
    asking.join(timeout=60)
    assert ended and "cancel" in ended[0].lower()
    wait(browser, lambda: text(browser, "#statements") == "None.")
