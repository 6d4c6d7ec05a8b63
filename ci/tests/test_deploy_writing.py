"""The chart's values for writable prefixes and scratch datasets."""

import kubernetes_validate
import pytest
from test_deploy import KUBERNETES, helm, node, render
from test_deploy_clouds import WRITING, pod_config

CLAIMED = {"capacity": "16GiB", "storageClass": "gp3"}


def test_the_server_takes_the_values(tmp_path):
    config = pod_config(render(WRITING), tmp_path)
    assert (config["writable"], config["scratch_capacity"]) == (["s3://lake/out/"], "16.0 GiB")
    assert config["access"]["role"][0]["write"] == ["s3://lake/out/", "scratch://"]
    assert "source" not in pod_config(render({"sources": [], "scratch": {"capacity": "1GiB"}}), tmp_path)


@pytest.mark.parametrize("values", [WRITING, {"scratch": CLAIMED, "volume": {"claim": True}}])
def test_shards_have_one_volume_larger_than_the_quota(values):
    manifests = render(values)
    nodes = manifests["StatefulSet", "flightcache"]
    kubernetes_validate.validate(nodes, KUBERNETES, strict=True)
    pod, container = node(manifests)
    [name] = [mount["name"] for mount in container["volumeMounts"] if mount["mountPath"] == "/var/lib/flightcache/scratch"]
    local = [volume["emptyDir"]["sizeLimit"] for volume in pod["volumes"] if volume["name"] == name]
    claims = [claim["spec"] for claim in nodes["spec"]["volumeClaimTemplates"] if claim["metadata"]["name"] == name]
    [size] = local + [claim["resources"]["requests"]["storage"] for claim in claims]
    assert int(size.removesuffix("Mi")) > 16 << 10 and bool(local) == (values is WRITING)


def test_values_without_the_keys_turn_nothing_on():
    assert node(render({"scratch": None, "writable": None})) == node(render({}))


@pytest.mark.parametrize("values, named", [
    ({"sources": []}, "sources"),
    ({"scratch": CLAIMED}, "volume.storageClass"),
    ({"settings": {"scratch_capacity": "1GiB"}}, "scratch_capacity"),
    ({"writable": ["scratch://"]}, "writable"),
])
def test_mistakes_are_refused(values, named):
    done = helm(values)
    assert done.returncode != 0 and named in done.stderr, done.stderr
