"""deploy/monitoring: the dashboard and the alerts name metrics and labels that there are, and the chart installs the alerts."""

import json
import re

import pytest
import yaml
from conftest import ROOT
from test_deploy import CHART, render

MONITORING = ROOT / "deploy/monitoring"
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
README = (MONITORING / "README.md").read_text()
PANELS = DASHBOARD["panels"]
[GROUP] = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
ALERTS = [rule for rule in GROUP["rules"] if "alert" in rule]
# Labels that Prometheus adds to what it reads.
OF_TARGET = {"namespace", "job", "instance"}


def registered():
    """Labels by time series, as server/base/src/telemetry/metrics.rs registers them."""
    text = (ROOT / "server/base/src/telemetry/metrics.rs").read_text()
    registry = re.search(r"^metrics! \{\n(.*?)^\}", text, re.M | re.S)[1]
    series = {}
    for kind, metrics in re.findall(r"^    (\w+) \{\n(.*?)^    \}", registry, re.M | re.S):
        for labels, name in re.findall(r'^ +(?:#\S+ )?\w+(?:\[(.*?)\])?: "(\w+)"', metrics, re.M):
            labels = set(re.findall(r'"(\w+)"', labels))
            series |= {f"{name}_bucket": {"le"}, f"{name}_sum": set(), f"{name}_count": set()} if kind == "histograms" else {name: labels}
    assert len(series) > 50 and series["flightcache_requests_total"] == {"method", "status"}
    return series


SERIES = registered()
CODE = "".join(path.read_text() for folder in ("server/**/src", "flight-proto/src") for path in ROOT.glob(f"{folder}/**/*.rs"))


def labels_of(query):
    """The labels of a query's answer. Fails if the query names a metric, a label or a label's value that there is not."""
    common = None
    for function, name, matchers in re.findall(r"(?:\b(\w+)\()?(?<![\w:])(flightcache_\w+)(?:\{(.*?)\})?", query):
        assert name in SERIES, name
        # What only grows is of use as a rate.
        assert (function in ("rate", "increase")) == name.endswith(("_total", "_bucket", "_sum", "_count")), query
        for label, values in re.findall(r'(\w+) *[!=]~?"(.*?)"', matchers):
            assert label in SERIES[name] | OF_TARGET, (name, label)
            assert label in OF_TARGET or all(f'"{value}"' in CODE for value in values.split("|")), (label, values)
        common = SERIES[name] if common is None else common & SERIES[name]
    grouped = {label for labels in re.findall(r"\b(?:by|on) \((.*?)\)", query) for label in labels.split(", ")}
    assert grouped <= OF_TARGET | (common or set()), query
    return grouped if re.search(r"\b(sum|min|max)\b", query) else OF_TARGET | (common or set())


@pytest.mark.parametrize("query", [
    "rate(flightcache_requests[5m])",
    "rate(flightcache_scan_seconds[5m])",
    "rate(flightcache_connections[5m])",
    "flightcache_requests_total",
    'flightcache_cluster_nodes{status="active"}',
    'flightcache_cluster_nodes{state="activ"}',
    "sum by (state) (flightcache_connections)",
])
def test_a_wrong_name_is_noticed(query):
    assert labels_of('sum by (status) (rate(flightcache_requests_total{method="sql"}[5m]))') == {"status"}
    with pytest.raises(AssertionError):
        labels_of(query)


def test_grafana_can_import_the_dashboard():
    # Grafana 11's version: later ones bring it up to date. An `id` would be that of one Grafana.
    assert DASHBOARD["schemaVersion"] == 39 and DASHBOARD["uid"] and DASHBOARD["title"] and "id" not in DASHBOARD
    [source] = [variable for variable in DASHBOARD["templating"]["list"] if variable["type"] == "datasource"]
    assert (source["name"], source["query"]) == ("datasource", "prometheus")
    for panel in PANELS:
        queries = [target["refId"] for target in panel.get("targets", [])]
        assert len(set(queries)) == len(queries) and bool(queries) == (panel["type"] != "row"), panel["title"]


def test_panels_show_metrics_that_there_are():
    targets = [(panel["title"], target) for panel in PANELS for target in panel.get("targets", [])]
    assert len(targets) > 40
    for title, target in targets:
        assert "flightcache_" in target["expr"], title
        assert set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"])) <= labels_of(target["expr"]), (title, target["legendFormat"])


def test_panels_follow_the_variables():
    variables = {variable["name"]: variable for variable in DASHBOARD["templating"]["list"]}
    assert set(variables) == {"datasource", *OF_TARGET}
    for name in OF_TARGET:
        [metric, label] = re.fullmatch(r"label_values\((\w+).*, (\w+)\)", variables[name]["query"]["query"]).groups()
        assert metric in SERIES and label == name
    selector = ", ".join(f'{name}=~"${name}"' for name in ("namespace", "job", "instance"))
    for panel in PANELS:
        for part in [panel, *panel.get("targets", [])] if panel["type"] != "row" else []:
            assert part["datasource"] == {"type": "prometheus", "uid": "${datasource}"}, panel["title"]
        for target in panel.get("targets", []):
            assert target["expr"].count("flightcache_") == target["expr"].count("{" + selector), panel["title"]


def test_panels_do_not_overlap():
    taken = {}
    for panel in PANELS:
        at = panel["gridPos"]
        assert at["x"] + at["w"] <= 24, panel["title"]
        for cell in [(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])]:
            assert cell not in taken, (panel["title"], taken[cell])
            taken[cell] = panel["title"]
    assert len({panel["id"] for panel in PANELS}) == len(PANELS)


def test_alerts_name_metrics_that_there_are_and_say_what_to_do():
    recorded = {rule["record"] for rule in GROUP["rules"] if "record" in rule}
    assert len({alert["alert"] for alert in ALERTS}) == len(ALERTS) == len(GROUP["rules"]) - len(recorded)
    for rule in GROUP["rules"]:
        labels = labels_of(rule["expr"])
        assert set(re.findall(r"\b\w+:\w+:\w+\b", rule["expr"])) <= recorded
        if "alert" in rule:
            assert set(rule) == {"alert", "expr", "for", "labels", "annotations"} and re.fullmatch(r"\d+[mh]", rule["for"]), rule
            assert rule["labels"]["severity"] in ("critical", "warning") and set(rule["annotations"]) == {"summary", "description"}, rule
            text = " ".join(rule["annotations"].values())
            assert set(re.findall(r"\$labels\.(\w+)", text)) <= labels, rule["alert"]
            assert set(re.findall(r"\bflightcache_\w+", text)) <= set(SERIES), rule["alert"]


@pytest.mark.parametrize("metric", [
    "config_reload_failed", "cluster_nodes_differing", "certificate_expiry_timestamp_seconds", "sources_failing", "stale_responses_total", "store_throttled_total",
])
def test_outages_and_failed_reloads_have_an_alert_and_a_panel(metric):
    assert any(f"flightcache_{metric}" in alert["expr"] for alert in ALERTS)
    assert any(f"flightcache_{metric}" in target["expr"] for panel in PANELS for target in panel.get("targets", []))


@pytest.mark.parametrize(("name", "metrics"), [("Failing", {"failing"}), ("Behind", {"behind_seconds", "interval_seconds", "failing"})])
def test_each_warm_rule_has_alerts_of_its_own(name, metrics):
    [alert] = [alert for alert in ALERTS if alert["alert"] == f"FlightcacheWarmRule{name}"]
    assert set(re.findall(r"flightcache_warm_(\w+)", alert["expr"])) == metrics
    assert labels_of(alert["expr"]) == {"namespace", "job", "rule"}


def test_the_page_lists_the_alerts():
    listed = re.findall(r"^\| `(\w+)` \|.*\| (\w+) \| (\w+) \|$", README, re.M)
    assert listed == [(alert["alert"].removeprefix("Flightcache"), alert["for"], alert["labels"]["severity"]) for alert in ALERTS]


def test_the_chart_installs_the_same_alerts():
    assert (MONITORING / "alerts.yaml").samefile(CHART / "alerts.yaml")
    assert ("PrometheusRule", "flightcache") not in render({})
    [values] = [block for block in re.findall(r"```yaml\n(.*?)```", README, re.S) if "prometheusRule" in block]
    manifests = render(yaml.safe_load(values))
    manifest = manifests["PrometheusRule", "flightcache"]
    assert ("ServiceMonitor", "flightcache") in manifests
    assert manifest["apiVersion"] == "monitoring.coreos.com/v1" and manifest["metadata"]["labels"]["release"] == "prometheus"
    assert manifest["spec"] == {"groups": [GROUP]}


def test_links_lead_somewhere():
    for link in re.findall(r"\]\(([^)]+)\)", README):
        assert (MONITORING / link).exists(), link
