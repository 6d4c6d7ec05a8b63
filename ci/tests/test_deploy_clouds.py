"""The chart on the clusters of each cloud: sources and identities, IPv6, and the pod's share of the host's cores."""

import os
import re
import tomllib
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from adbc_driver_flightsql import dbapi
from conftest import ROOT, Server
from test_deploy import KUBERNETES, OPEN, environment, helm, node, printed_config, render

EKS, GKE, AKS, OUTAGES, WRITING = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", (ROOT / "deploy/helm/README.md").read_text(), re.S))


def pod_config(manifests, tmp_path, **pod):
    return printed_config(manifests["Secret", "flightcache"]["stringData"]["flightcache.toml"], tmp_path, **environment(node(manifests)[1], **pod))


@pytest.mark.parametrize("values", [EKS, GKE, AKS], ids=["EKS", "GKE", "AKS"])
def test_sources_and_workload_identity(values, tmp_path):
    role = {"name": "risk", "read": [source["url"] for source in values["sources"]], "claims": {"cognito:groups": ["risk"]}}
    manifests = render({**values, "access": {"issuer": "https://login.example/", "roles": [role]}})
    config = pod_config(manifests, tmp_path)
    assert config["source"] == values["sources"]
    assert role.items() <= config["access"]["role"][0].items()
    assert manifests["ServiceAccount", "flightcache"]["metadata"]["annotations"] == values["serviceAccount"]["annotations"]
    stateful_set = manifests["StatefulSet", "flightcache"]
    kubernetes_validate.validate(stateful_set, KUBERNETES, strict=True)
    assert stateful_set["spec"]["template"]["metadata"]["labels"].get("azure.workload.identity/use") == ("true" if values is AKS else None)
    assert "azure.workload.identity/use" not in stateful_set["spec"]["selector"]["matchLabels"]


def test_another_identity_replaces_the_pods():
    templates = [render({"serviceAccount": values["serviceAccount"]})["StatefulSet", "flightcache"]["spec"]["template"] for values in (EKS, GKE)]
    assert templates[0] != templates[1]


def test_stale_if_error_for_all_sources_and_for_one(tmp_path):
    config = pod_config(render(OUTAGES), tmp_path)
    assert config["stale_if_error"] == "1h"
    assert [source.get("stale_if_error") for source in config["source"]] == [None, "0s"]
    # Pods of an older version read the new file during a rolling update, and refuse keys that they do not know.
    assert "stale_if_error" not in tomllib.loads(render({})["Secret", "flightcache"]["stringData"]["flightcache.toml"])


@pytest.mark.parametrize(("values", "named"), [
    ({"sources": [{"url": "https://lake/"}]}, "url"),
    ({"sources": [{"url": "az://lake/", "options": {"account_key": "hush"}}]}, "account_key"),
    ({"sources": [{"url": "az://lake/", "options": {"connection_string": "hush"}}]}, "connection_string"),
    ({"sources": [{"url": "az://lake/", "options": {"sas_token": "hush"}}]}, "sas_token"),
    ({"sources": [{"url": "gs://lake/", "options": {"service_account_key": "hush"}}]}, "service_account_key"),
    ({"env": {"AZURE_STORAGE_ACCOUNT_KEY": "hush"}}, "AZURE_STORAGE_ACCOUNT_KEY"),
    ({"env": {"GOOGLE_SERVICE_ACCOUNT_KEY": "hush"}}, "GOOGLE_SERVICE_ACCOUNT_KEY"),
    ({"staleIfError": "60"}, "staleIfError"),
    ({"staleIfError": "1h", "settings": {"stale_if_error": "2h"}}, "the same setting"),
    ({"volume": {"claim": "maybe"}}, "claim"),
])
def test_secrets_and_wrong_values_are_refused(values, named):
    refused = helm(values)
    assert refused.returncode != 0 and named in refused.stderr, refused.stderr


def test_the_path_of_a_token_is_no_secret():
    options = {"role_arn": "arn:aws:iam::1:role/lake", "web_identity_token_file": "/var/run/token"}
    toml = render({"sources": [{"url": "s3://lake/", "options": options}]})["Secret", "flightcache"]["stringData"]["flightcache.toml"]
    assert tomllib.loads(toml)["source"][0]["options"] == options


@pytest.mark.parametrize(("pod_ip", "gossip"), [("10.0.0.7", "10.0.0.7:50053"), ("2001:db8::7", "[2001:db8::7]:50053")])
def test_the_same_manifests_fit_ipv4_and_ipv6(pod_ip, gossip, tmp_path):
    config = pod_config(render({}), tmp_path, pod_ip=pod_ip)
    assert (config["listen"], config["admin"], config["gossip"]) == ("[::]:50051", "[::]:50052", gossip)


@pytest.mark.parametrize(("cpu", "cores"), [("2", 2), ("500m", 1), (7.5, 8)])
def test_cores_follow_the_cpu_request(cpu, cores, tmp_path):
    assert pod_config(render({**OPEN, "resources": {"cpu": cpu}}), tmp_path)["cores"] == cores


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="one core cannot be limited")
def test_one_core_means_one_thread_and_one_partition_for_sql(tmp_path):
    server = Server("--source", f"file://{tmp_path}/", env={"FLIGHTCACHE_CORES": "1"})
    try:
        threads = [path.read_text().strip() for path in Path(f"/proc/{server.process.pid}/task").glob("*/comm")]
        assert threads.count("sql") <= 1
        with dbapi.connect(server.uri, autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute("EXPLAIN SELECT value % 7, count(*) FROM generate_series(1, 1000000) GROUP BY 1")
            plan = str(cursor.fetchall())
        assert "AggregateExec: mode=Single" in plan and "RepartitionExec" not in plan
    finally:
        server.stop()
