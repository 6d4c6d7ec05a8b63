"""No secret reaches a log, a response, the page, the metrics or `--print-config`, though services echo all that they get."""

import base64
import urllib.parse

import pytest
from aws.cloud import ROWS, numbers, source
from aws.fixtures import cloud_fixture  # noqa: F401
from aws.mock import Refusal, Response
from doors import ERRORS
from source_states import admin_get, wait_until_checked

FLAGS = ["--log", "trace", "--store-retries", "0"]


def echo(request):
    """All that a request carried. Its credentials come first, so that no cut of the text hides them."""
    fields = request.headers | request.query | dict(urllib.parse.parse_qsl(request.body.decode()))
    names = sorted(fields, key=lambda name: not any(word in name.lower() for word in ("token", "customer-key")))
    return " ".join([*(fields[name] for name in names), request.target, request.body.decode()])


def echoing(mock, status, place):
    def intercept(request):
        if place == "body":
            return Response(status, echo(request).encode())
        text = {"message": echo(request), "encoded": urllib.parse.quote(echo(request), safe=""), "cut": echo(request)[:100]}
        return mock.refuse(Refusal(status, "AccessDenied", text.get(place, "Access Denied"), CanonicalRequest=echo(request)))

    mock.intercept = intercept


def shown(server, *urls):
    """The errors of scans that have to fail, and then all that the admin port shows."""
    wait_until_checked(server)
    texts = []
    for url in urls:
        with pytest.raises(ERRORS) as raised:
            server.scan(url)
        texts.append(str(raised.value))
    return [*texts, *(admin_get(server, path) for path in ("/api/figures", "/metrics", "/readyz"))]


@pytest.mark.parametrize("place", ["message", *(pytest.param(place, marks=pytest.mark.slow) for place in ("encoded", "cut", "details", "body"))])
def test_a_store_that_echoes(cloud, place):
    keys = cloud.iam.session("exported")
    echoing(cloud.s3, 403, place)
    server = cloud.start(keys.env, flags=FLAGS)
    texts = []
    for status in (403, 400, 404, 301, 200, 500):
        echoing(cloud.s3, status, place)
        texts += shown(server, "s3://lake/t/0.parquet", "s3://lake/t/")
    echoing(cloud.s3, 403, place)
    checked = cloud.run(["flightcache", "check"], keys.env)
    assert checked.returncode == 1
    assert keys.token in echo(cloud.s3.requests[-1]) and "TRACE" in cloud.log.read_text()
    assert cloud.leaks(*texts, checked.stdout, checked.stderr) == []


def test_the_key_of_sse_c_is_a_secret(cloud):
    key = base64.b64encode(b"a key of thirty-two bytes, fixed").decode()
    cloud.iam.secret_parts.append(key[:12])
    echoing(cloud.s3, 403, "message")
    server = cloud.start(cloud.user.env, source(server_side_encryption="sse-c", sse_customer_key_base64=key), flags=FLAGS)
    assert cloud.leaks(*shown(server, "s3://lake/t/0.parquet")) == []
    assert cloud.s3.reads()[0].headers["x-amz-server-side-encryption-customer-key"] == key


def provider(cloud, name):
    """The mock that hands out credentials, and the variables and the source that lead to it."""
    if name == "assume-role":
        return cloud.sts, cloud.iam.session("exported").env, source(role_arn=cloud.sts.trust("partner", "exported"))
    if name == "web-identity":
        return cloud.sts, cloud.web_identity(), source()
    if name == "container":
        return cloud.container, cloud.pod_identity(), source()
    if name == "instance":
        return cloud.instance, {"AWS_METADATA_ENDPOINT": cloud.instance.url}, source()
    return cloud.sso, cloud.sso_login(lifetime=3600 if name == "sso" else -60), source()


PROVIDERS = ["assume-role", "web-identity", "container", "sso", "sso-refresh"]


@pytest.mark.parametrize(("status", "place"), [(403, "message"), (200, "body")])
@pytest.mark.parametrize("name", PROVIDERS)
@pytest.mark.quick(every=2)
def test_a_credential_service_that_echoes(cloud, name, status, place):
    mock, env, section = provider(cloud, name)
    echoing(mock, status, place)
    server = cloud.start(env, section, flags=FLAGS)
    assert cloud.leaks(*shown(server, "s3://lake/t/0.parquet")) == []
    assert any(part in echo(mock.requests[0]) for part in cloud.iam.secret_parts)


@pytest.mark.parametrize("name", [*PROVIDERS, "instance"])
def test_credentials_that_work_are_not_logged(cloud, name):
    _, env, section = provider(cloud, name)
    server = cloud.start(env, section, flags=FLAGS)
    assert numbers(server) == ROWS
    assert cloud.leaks(*shown(server)) == []


@pytest.mark.parametrize("script", ["echo {0} >&2; exit 1", "echo {0}", """echo '{{"Version": 1, "SecretAccessKey": "{0}"'"""])
def test_the_output_of_a_credential_process_is_not_shown(cloud, script):
    cloud.configure({"default": {"credential_process": f"sh {cloud.write('process.sh', script.format(cloud.iam.secret()))} {cloud.iam.secret()}"}})
    assert cloud.leaks(*shown(cloud.start({}, flags=FLAGS), "s3://lake/t/0.parquet")) == []


def test_a_malformed_credentials_file_is_not_quoted(cloud):
    cloud.write(".aws/credentials", f"[default]\naws_access_key_id = AKIA\naws_secret_access_key {cloud.iam.secret().rstrip('=')}\n")
    assert cloud.leaks(*shown(cloud.start({}, flags=FLAGS), "s3://lake/t/0.parquet")) == []


def test_a_sources_options_are_not_shown(cloud):
    password = cloud.iam.secret(1).rstrip("=")
    section = source(**cloud.iam.session("own").options, proxy_url=f"http://user:{password}@127.0.0.1:9", proxy_excludes="")
    printed = cloud.run(["flightcache-server", "--print-config"], cloud.user.env, section)
    assert printed.returncode == 0 and "secret_access_key" in printed.stdout
    server = cloud.start(cloud.user.env | {"NO_PROXY": None}, section, flags=FLAGS)
    assert cloud.leaks(printed.stdout, printed.stderr, *shown(server, "s3://lake/t/0.parquet")) == []
