"""The page on the admin port, in a real browser: what it shows equals the metrics, and it can be used by keyboard and on a phone."""

import contextlib
import json
import re
import shutil
import threading
import urllib.request
from unittest import mock

import bucket
import pyarrow as pa
import pytest
from conftest import Server
from counted import lake
from doors import Doors, until
from source_states import admin_get, wait_until_checked
from test_scans import parquet
from test_write_rights import User

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
ROWS = 20_000
# Chromium would render its own address bar as web pages, and start a process for each visit.
UNUSED_FEATURES = [
    "WebUIOmniboxPopup", "WebUIOmniboxAimPopup", "WebUIOmniboxFullPopup", "InitialWebUI", "WebUIReloadButton", "PreloadTopChromeWebUI",
    "SpareRendererForSitePerProcess", "BackForwardCache", "RenderDocument", "ProactivelySwapBrowsingInstance",
]
LIGHT_BROWSER = [f"--disable-features={','.join(UNUSED_FEATURES)}", "--disable-site-isolation-trials", "--disable-gpu", "--disable-software-rasterizer"]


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
    for argument in ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--window-size=1280,1600", *LIGHT_BROWSER]:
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

    return WebDriverWait(browser, 20, poll_frequency=0.05).until(lambda _: condition())


def text(browser, selector):
    from selenium.common.exceptions import StaleElementReferenceException

    while True:
        # The page replaces its tiles and legend every five seconds, also between finding an element and reading it.
        with contextlib.suppress(StaleElementReferenceException):
            return browser.find_element("css selector", selector).text


def visit(browser, server, view=""):
    """Loads the page anew, even if only the fragment differs, and waits for its first figures."""
    browser.get("about:blank")
    browser.get(f"{server.admin}/#{view}")
    wait(browser, lambda: "version" in text(browser, "#server"))


def click(browser, label):
    browser.find_element("xpath", f"//*[self::a or self::button or self::summary][text()='{label}']").click()


def verdicts(browser):
    return [text(browser, f"#{question} strong") for question in ["helps", "fits", "wrong"]]


def test_it_shows_what_the_metrics_say(browser, page):
    server, url = page
    visit(browser, server, "cache")
    told = metrics(server)
    count = lambda selector: int(re.search(r"[\d,]+$", text(browser, selector)).group().replace(",", ""))
    assert count("#store-requests") == told["flightcache_store_http_requests_total"] == 3, "the source's check, the footer, and the small row groups"
    assert count("#saved-requests") == told["flightcache_store_requests_saved_total"] == 4 - 3
    saved_bytes = told["flightcache_store_bytes_saved_total"]
    amount, unit = text(browser, "#saved-bytes").split()
    assert float(amount) * 1024 ** ["B", "KiB", "MiB"].index(unit) == pytest.approx(saved_bytes, rel=0.05) and saved_bytes > 0
    read_bytes = told["flightcache_store_bytes_total"]
    assert text(browser, "#store-cost") == f"${12.5 + 2 + read_bytes:,.2f}"
    assert text(browser, "#saved-cost") == f"${4 + told['flightcache_store_bytes_needed_total'] - (12.5 + 2 + read_bytes):,.2f}"
    assert [count("#chunks-memory"), count("#chunks-store")] == [told["flightcache_chunk_hits_total"], told["flightcache_chunk_misses_total"]]
    assert text(browser, "#hit-rate") == f"{100 * saved_bytes / (saved_bytes + told['flightcache_store_bytes_total']):.1f} %"
    assert all(url in text(browser, place) for place in ["#hot-objects", "#hot-columns"]), "names are text, not markup"
    click(browser, "Overview")
    wait(browser, lambda: text(browser, "#helps"))
    assert verdicts(browser) == ["Yes", "Yes", "No"]
    assert text(browser, "#helps b") == f"{100 * saved_bytes / (saved_bytes + told['flightcache_store_bytes_total']):.0f} %"
    assert text(browser, "#hits-summary").startswith(text(browser, "#helps b")), "the chart counts what the headline counts"
    assert browser.find_elements("css selector", "#hits rect")
    click(browser, "Activity")
    wait(browser, lambda: url in text(browser, "#finished"))
    click(browser, "Health")
    wait(browser, lambda: text(browser, "#sources").split() == ["up", "s3://lake/", "freshness", "immutable"])
    assert not [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE" and "favicon" not in entry["message"]]


def test_a_cache_that_costs_more_than_it_saves_says_so(browser, request):
    with bucket.bucket() as store:
        url = bucket.put(store, "t", {"a.parquet": parquet(pa.table({"id": range(ROWS)}))})
        server = Server("--source", "s3://lake/", "--freshness", "always", env=store.env)
        request.addfinalizer(server.stop)
        for _ in range(10):
            server.scan(f"{url}/")
        visit(browser, server)
        assert verdicts(browser)[0] == "Only in bytes" and "more than the cache saved" in text(browser, "#helps")


def test_datasets(browser, page, request):
    server = Server("--scratch-capacity", "64MiB", env={})
    request.addfinalizer(server.stop)
    url = "scratch://<b>trips</b> &amp; " + "long" * 25
    User(server).put(url, ttl="84h")
    visit(browser, server, "health")
    row = text(browser, "#datasets tbody tr")
    assert re.fullmatch(rf"healthy {re.escape(url)} everybody 3 \S+ \w*B \S+ \w*B 1 copy 3 days", row), row
    assert text(browser, "#datasets-summary").endswith("of 64.0 MiB.")
    scratch = server.act("stats")[0]["scratch"]
    scratch["datasets"][0] |= {"health": "degraded", "owner": "user:<i>ann</i>"}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 360, "height": 780, "deviceScaleFactor": 3, "mobile": True})
    script = "latest.stats.scratch = arguments[0]; show(latest); return [document.body.textContent, document.documentElement.scrollWidth]"
    shown, width = browser.execute_script(script, scratch)
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    assert "1 dataset is degraded or unavailable" in shown and "user:<i>ann</i>" in shown and width <= 360
    visit(browser, page[0], "health")
    assert not text(browser, "#scratch")


def test_warm_rules(browser, page, request):
    server, url = page
    server.act("warm_rules", {"follow": {"table": url, "name": "<i>panel</i>", "columns": ["id"], "pin": True}})
    request.addfinalizer(lambda: server.act("warm_rules", {"unfollow": "<i>panel</i>"}))
    wait(browser, lambda: server.act("warm_rules")[0][0]["state"] == "warm")
    visit(browser, server, "cache")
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
    visit(browser, troubled)
    assert text(browser, "#wrong strong") == "Yes"
    click(browser, "2 sources are failing or stale")
    wait(browser, lambda: text(browser, "#sources"))
    shown = {item.find_element("css selector", "span").text: item.text for item in browser.find_elements("css selector", "#sources li")}
    assert list(shown) == ["s3://lake/<i>open/", "s3://lake/closed/", "s3://lake/flaky/"]
    up, closed, flaky = shown.values()
    assert up.startswith("up\n") and closed.startswith("failing\n") and "<b>not</b>" in closed and "stale" in flaky.splitlines()[0]
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 360, "height": 780, "deviceScaleFactor": 3, "mobile": True})
    widths = browser.execute_script("return [document.documentElement.scrollWidth, document.getElementById('sources').scrollWidth]")
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    assert max(widths) <= 360
    visit(browser, troubled, "cache")
    assert int(text(browser, "#stale-responses")) == metrics(troubled)["flightcache_stale_responses_total"] == 2
    visit(browser, troubled, "activity")
    wait(browser, lambda: text(browser, "#finished").count("ok, stale") == 2)


@pytest.mark.slow
def test_problems_with_tables(browser):
    objects = {"<b>t/part-0.parquet": parquet(pa.table({"id": [1]})), "<b>t/part-1.csv": b"id", "old/_delta_log/00000000000000000000.json": b"{"}
    with lake("--discover", objects=objects) as troubled:
        troubled.sql("REFRESH TABLE old")
        troubled.sql("FROM information_schema.columns")
        visit(browser, troubled.server)
        assert text(browser, "#wrong").splitlines() == ["Yes", "2 tables could not be read"]
        click(browser, "2 tables could not be read")
        assert sorted(re.findall(r"unreadable\n(.*)\n", wait(browser, lambda: text(browser, "#table-problems")))) == ["s3://lake/<b>t", "s3://lake/old"]


@pytest.mark.parametrize("url", ["s3://lake/t/a.parquet", "s3://lake/t/"])
def test_a_source_that_begins_to_deny_everything_is_failing(url):
    with lake(objects={"t/a.parquet": parquet(pa.table({"id": [1]}))}) as served:
        wait_until_checked(served.server)
        with mock.patch.object(bucket.Handler, "do_GET", lambda handler: handler.respond(403, body=b"<Error><Code>AccessDenied</Code></Error>")):
            with pytest.raises(pa.ArrowException, match="AccessDenied"):
                served.scan(url)
            until(lambda: json.loads(admin_get(served.server, "/api/figures"))["sources"][0]["state"] == "failing", "the source is checked")


def test_a_new_server_that_proves_too_small_and_then_stops(browser, tmp_path):
    (tmp_path / "t.parquet").write_bytes(parquet(pa.table({"id": range(400_000)}), row_group_size=10_000, compression="none", use_dictionary=False))
    (tmp_path / "damaged.parquet").write_bytes(b"PAR1" + b"\xff" * 100 + b"\x50\0\0\0PAR1")
    server = Server("--source", f"file://{tmp_path}/", "--capacity", "1MiB", env={})
    try:
        wait_until_checked(server)
        visit(browser, server)
        browser.execute_script("return query(arguments[0]).then(refresh)", f"FROM 'file://{tmp_path}/t.parquet' LIMIT 0")
        assert verdicts(browser) == ["Too early to tell", "Too early to tell", "No"]
        wait(browser, lambda: "--discover" in text(browser, "#no-tables"))
        for _ in range(4):
            server.scan(f"file://{tmp_path}/t.parquet")
        with pytest.raises(pa.ArrowException):
            server.scan(f"file://{tmp_path}/damaged.parquet")
        visit(browser, server)
        assert verdicts(browser)[1:] == ["No", "Yes"] and "of memory would have spared" in text(browser, "#fits") and "1 request met" in text(browser, "#wrong")
        sql = Doors(server, None).execute
        panel = f"SELECT max(id) FROM 'file://{tmp_path}/t.parquet' WHERE id % 7 = 1"
        for _ in range(60):
            sql(panel)
        visit(browser, server)
        assert verdicts(browser)[:2] == ["Yes", "No"], "hits on one panel make the cache no larger"
        assert text(browser, "#hits-summary").startswith(text(browser, "#helps b")), "the chart counts reused answers too"
    finally:
        server.stop()
    browser.execute_script("return refresh()")
    assert "does not answer" in text(browser, "#wrong")


@pytest.mark.parametrize(
    "intervals, unit, scale, bars, height, summary",
    [
        (3, "bytes per 10 s", ["256 B", "128 B", "0 B"], 4, 59, "100 % of 450 B came from the cache in the last 34.0 s."),
        (360, "bytes per 60 s", ["1.0 KiB", "512 B", "0 B"], 61, 88, "100 % of 52.7 KiB came from the cache in the last 1 h 0 min."),
    ],
)
def test_the_chart_has_a_scale_and_its_true_span(browser, page, intervals, unit, scale, bars, height, summary):
    """150 bytes in each interval of 10 s, and none in the 4 s since the last."""
    samples = [{"at_ms": 10**12 + at * 10_000, "saved_bytes": 7 + at * 150, "store_bytes": 0} for at in range(intervals + 1)]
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
    scans = [request["stats"] for part in server.act("history") for request in part["requests"] if request["text"] == url]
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
    visit(browser, server)
    assert browser.execute_script("return byId('wrong').getBoundingClientRect().bottom") <= 780
    labels = browser.execute_script("return [...document.querySelectorAll('#sizing span:not(.quiet)')].map((label) => label.offsetWidth)")
    assert 6 * max(labels) < browser.execute_script("return byId('sizing').offsetWidth"), "the labels of the six bars do not overlap"
    visit(browser, server, "sql")
    # Errors repeat names, however long.
    name = "long" * 25
    statement = browser.find_element("id", "statement")
    statement.clear()
    statement.send_keys(f"SELECT {name}", Keys.CONTROL, Keys.ENTER)
    wait(browser, lambda: name in text(browser, "#sql-notices"))
    assert browser.execute_script("return document.documentElement.scrollWidth") <= 360
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_another_client_is_cancelled_by_keyboard(browser, page):
    from selenium.webdriver.common.keys import Keys

    server, url = page
    visit(browser, server, "activity")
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
