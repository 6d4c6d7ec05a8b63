"""Where a server finds AWS credentials, which of them win, and how it renews them."""

import json
import subprocess
import threading

import pytest
from aws.cloud import CLOSED, ROWS, bucket, failure, numbers, source
from aws.credentials import Sts, arn, parameters
from aws.fixtures import cloud_fixture  # noqa: F401
from aws.glue import Glue
from aws.iam import timestamp
from aws.mock import Refusal, Response
from conftest import BIN
from doors import until
from pyarrow.flight import FlightUnauthorizedError as Denied
from pyarrow.flight import FlightUnavailableError as Unavailable
from source_states import wait_until_checked


def reads_as(cloud, env, *sources):
    """The principals that sign a new server's requests for a scan, which has to succeed."""
    assert numbers(cloud.start(env, *sources)) == ROWS
    return cloud.s3.principals()


def as_options(env):
    return {name.lower().removeprefix("aws_"): value for name, value in env.items() if value}


def process_output(cloud):
    """Writes new keys for `credential_process` to print. Returns its command."""
    keys = cloud.iam.session("process")
    document = {"Version": 1, "AccessKeyId": keys.id, "SecretAccessKey": keys.secret, "SessionToken": keys.token, "Expiration": timestamp(keys.expires)}
    return f'cat "{cloud.write("process output.json", json.dumps(document))}"'


# Variables and options of the first release


@pytest.mark.parametrize("token_variable", ["AWS_SESSION_TOKEN", "AWS_TOKEN"])
def test_released_keys_in_variables(cloud, token_variable):
    keys = cloud.iam.session("exported")
    assert reads_as(cloud, keys.env | {"AWS_SESSION_TOKEN": None, token_variable: keys.token}) == {"exported"}


@pytest.mark.parametrize("given_as", ["variables", "options"])
@pytest.mark.parametrize("principal", ["pod", "container", "instance"])
@pytest.mark.quick("*-variables", "pod-options")
def test_released_roles(cloud, principal, given_as):
    env = {}
    if principal == "pod":
        sts = cloud.enter_context(Sts(cloud.iam, cloud.authority))
        cloud.sts = sts
        settings = cloud.web_identity() | {"AWS_ENDPOINT_URL_STS": sts.url, "AWS_ROLE_SESSION_NAME": "node-7"}
        env = {"SSL_CERT_FILE": cloud.authority.ca, "AWS_ENDPOINT_URL_STS": CLOSED}
    else:
        settings = cloud.pod_identity() if principal == "container" else {"AWS_METADATA_ENDPOINT": cloud.instance.url}
    assert (reads_as(cloud, env | settings) if given_as == "variables" else reads_as(cloud, env, source(**as_options(settings)))) == {principal}
    assert {parameters(request)["RoleSessionName"] for request in cloud.sts.requests} == ({"node-7"} if principal == "pod" else set())


def test_released_imdsv1_is_used_only_if_allowed(cloud):
    cloud.instance.version = 1
    env = {"AWS_METADATA_ENDPOINT": cloud.instance.url}
    failure(cloud.start(env), Denied)
    assert {request.method for request in cloud.instance.requests} == {"PUT"}
    assert reads_as(cloud, env | {"AWS_IMDSV1_FALLBACK": "true"}) == {"instance"}


@pytest.mark.parametrize("given_as", ["variable", "option"])
def test_released_anonymous_access(cloud, given_as):
    cloud.s3.buckets["lake"].is_public = True
    env = {"AWS_METADATA_ENDPOINT": cloud.instance.url}
    assert not (reads_as(cloud, env | {"AWS_SKIP_SIGNATURE": "true"}) if given_as == "variable" else reads_as(cloud, env, source(skip_signature="true")))
    assert cloud.instance.requests == []


def test_released_keys_in_variables_win_over_all_roles(cloud):
    assert reads_as(cloud, cloud.user.env | cloud.web_identity() | cloud.pod_identity() | {"AWS_METADATA_ENDPOINT": cloud.instance.url}) == {"user"}
    assert cloud.sts.requests + cloud.container.requests + cloud.instance.requests == []


# The files of the AWS command line


@pytest.mark.parametrize(("env", "principal"), [({}, "default"), ({"AWS_PROFILE": "work"}, "work")])
def test_keys_of_a_profile_in_the_home_directory(cloud, env, principal):
    cloud.configure({name: cloud.iam.user(name).options for name in ("default", "work")}, ".aws/credentials")
    assert reads_as(cloud, env | {"AWS_CONFIG_FILE": None, "AWS_SHARED_CREDENTIALS_FILE": None}) == {principal}


@pytest.mark.parametrize("profile", ["wrok", "role"])
def test_a_profile_that_does_not_exist_is_named_and_nothing_takes_its_place(cloud, profile):
    cloud.configure({"default": cloud.user.options, "profile role": {"role_arn": arn("reader"), "source_profile": "wrok"}})
    server = cloud.start({"AWS_PROFILE": profile, "AWS_METADATA_ENDPOINT": cloud.instance.url})
    assert "wrok" in failure(server, Denied)
    assert cloud.s3.requests == []


def test_a_profile_gives_region_and_endpoint(cloud):
    store = cloud.new_s3([7])
    store.buckets["lake"].region = "eu-north-1"
    cloud.configure({"default": cloud.user.options | {"region": "eu-north-1", "endpoint_url": store.url}})
    server = cloud.start({"AWS_ENDPOINT_URL": None})
    # A request has no region until the mock has verified it.
    wait_until_checked(server)
    assert numbers(server) == [7]
    assert {request.region for request in store.requests} == {"eu-north-1"}


def test_a_chain_of_roles_by_source_profile(cloud):
    hub = {"role_arn": cloud.sts.trust("hub", "user"), "source_profile": "base"}
    partner = {"role_arn": cloud.sts.trust("partner", "hub", "contract-42"), "source_profile": "hub", "external_id": "contract-42"}
    cloud.configure({"profile base": cloud.user.options, "profile hub": hub, "profile partner": partner})
    assert reads_as(cloud, {"AWS_PROFILE": "partner"}) == {"partner"}


def test_a_profile_assumes_a_role_with_the_instances_credentials(cloud):
    cloud.configure({"default": {"role_arn": cloud.sts.trust("reader", "instance"), "credential_source": "Ec2InstanceMetadata"}})
    assert reads_as(cloud, {"AWS_METADATA_ENDPOINT": cloud.instance.url}) == {"reader"}


def test_a_credential_process_that_fails_is_named(cloud):
    cloud.configure({"default": {"credential_process": "exit 3"}})
    assert "process" in failure(cloud.start({}), Denied)


def test_a_credential_process_that_fails_after_it_has_worked_is_an_outage(cloud):
    cloud.iam.lifetime = 0
    server = cloud.start(renewable(cloud, "process"))
    assert numbers(server) == ROWS
    (cloud.home / "process output.json").unlink()
    until(lambda: not succeeds(server), "the process is not run again")
    assert "credential_process" in failure(server, Unavailable)


@pytest.mark.slow
@pytest.mark.seconds(25)
def test_a_credential_process_that_hangs_is_waited_for_and_not_started_again(cloud):
    released, starts = cloud.home / "released", cloud.home / "starts"
    cloud.callback(released.touch)
    script = f'echo started >> "{starts}"; until [ -e "{released}" ]; do sleep 0.1; done; {process_output(cloud)}'
    cloud.configure({"default": {"credential_process": f"sh {cloud.write('process.sh', script)}"}})
    server = cloud.start({})
    failure(server, Unavailable)
    released.touch()
    until(lambda: succeeds(server), "its output is not used")
    assert starts.read_text() == "started\n"


@pytest.mark.parametrize("has_session", [True, False], ids=["sso-session", "legacy"])
def test_sso_with_a_cached_token(cloud, has_session):
    assert reads_as(cloud, cloud.sso_login(has_session=has_session)) == {"analyst"}
    assert {request.path for request in cloud.sso.requests} == {"/federation/credentials"}


def test_an_expired_sso_token_is_refreshed_and_saved(cloud):
    assert reads_as(cloud, cloud.sso_login(lifetime=-60)) == {"analyst"}
    [cached] = (cloud.home / ".aws/sso/cache").glob("*.json")
    assert cloud.sso.requests[0].path == "/token" and json.loads(cached.read_text())["refreshToken"] == cloud.sso.refresh_token


def test_an_sso_session_that_is_over_asks_for_a_login_and_takes_it(cloud):
    server = cloud.start(cloud.sso_login(lifetime=-60, has_session=False))
    assert "aws sso login" in failure(server, Denied)
    cloud.sso_login(has_session=False)
    until(lambda: succeeds(server), "the new token is not read")


@pytest.mark.parametrize("lifetime", [3600, -60], ids=["access-token", "refresh-token"])
def test_a_revoked_sso_session_asks_for_a_login(cloud, lifetime):
    env = cloud.sso_login(lifetime)
    cloud.sso.access_token = cloud.sso.refresh_token = "revoked"
    assert "aws sso login" in failure(cloud.start(env), Denied)


def succeeds(server):
    try:
        return numbers(server) == ROWS
    except (Denied, Unavailable):
        return False


def test_container_credentials_with_a_token_in_a_variable(cloud):
    env = cloud.pod_identity() | {"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": None, "AWS_CONTAINER_AUTHORIZATION_TOKEN": cloud.container.token}
    assert reads_as(cloud, env) == {"container"}


# A source's own credentials


def test_each_source_has_its_own_credentials(cloud):
    cloud.configure({"profile work": cloud.iam.user("work").options})
    options = {
        "exported": {},
        "own": cloud.iam.user("own").options,
        "own-session": cloud.iam.session("own-session").options,
        "work": {"profile": "work"},
        "partner": {"role_arn": cloud.sts.trust("partner", "exported", "contract-42"), "external_id": "contract-42", "role_session_name": "cache"},
        "by-profile": {"role_arn": cloud.sts.trust("by-profile", "work"), "profile": "work"},
        "by-keys": {"role_arn": cloud.sts.trust("by-keys", "user"), **cloud.user.options},
        "pod": as_options(cloud.web_identity()),
    }
    cloud.s3.buckets = {name: bucket([at]) for at, name in enumerate(options)}
    server = cloud.start(cloud.iam.session("exported").env, *(source(f"s3://{name}/", **own) for name, own in options.items()))
    wait_until_checked(server)
    for at, name in enumerate(options):
        assert numbers(server, f"s3://{name}/t/0.parquet") == [at]
        assert cloud.s3.principals(f"{name}/") == {name}
    assert all(request.keys for request in cloud.s3.requests), "a token was sent with another key"
    assert {asked["RoleSessionName"] for asked in map(parameters, cloud.sts.requests) if asked["RoleArn"] == arn("partner")} == {"cache"}


@pytest.mark.parametrize(("given", "missing"), [("access_key_id", "secret_access_key"), ("secret_access_key", "access_key_id")])
def test_half_a_key_is_not_completed_from_another_pair(cloud, given, missing):
    message = cloud.refusal_at_start(cloud.user.env, source(**{given: "half-of-a-key"}))
    assert missing in message and "s3://lake/" in message and "half-of-a-key" not in message


def test_released_key_id_in_a_source_with_its_secret_in_a_variable(cloud):
    assert reads_as(cloud, {"AWS_SECRET_ACCESS_KEY": cloud.user.secret}, source(access_key_id=cloud.user.id)) == {"user"}


@pytest.mark.parametrize("trusted", ["token", "pod"])
def test_a_sources_role_trusts_the_pods_token_or_the_pods_role(cloud, trusted):
    env = cloud.web_identity()
    role = cloud.sts.trust("partner", (cloud.home / "pod.jwt").read_text() if trusted == "token" else "pod")
    assert reads_as(cloud, env, source(role_arn=role)) == {"partner"}


def test_an_external_id_without_a_role_is_refused_at_the_start(cloud):
    assert "role_arn" in cloud.refusal_at_start(cloud.user.env, source(external_id="contract-42"))


def test_a_role_that_cannot_be_assumed_is_denied_with_the_cause(cloud):
    role = cloud.sts.trust("partner", "user", "contract-42")
    message = failure(cloud.start(cloud.user.env, source(role_arn=role, external_id="contract-43")), Denied)
    assert "AccessDenied" in message and role in message
    assert cloud.s3.requests == [], "the source was read without its role"


def test_a_token_file_that_is_missing_is_named(cloud):
    env = cloud.web_identity() | {"AWS_WEB_IDENTITY_TOKEN_FILE": cloud.home / "not-mounted"}
    assert "not-mounted" in failure(cloud.start(env), Denied)


@pytest.mark.parametrize("fault", ["refuses", "503"])
def test_an_outage_of_sts_is_unavailable(cloud, fault):
    cloud.sts.intercept = lambda request: Response(503)
    env = cloud.web_identity() | ({"AWS_ENDPOINT_URL_STS": CLOSED} if fault == "refuses" else {})
    failure(cloud.start(env, flags=["--store-retries", "0"]), Unavailable)


# Renewal


def renewable(cloud, principal):
    """Replaces the token or the output that a provider reads from a file. Returns the provider's variables."""
    if principal == "process":
        cloud.configure({"default": {"credential_process": process_output(cloud)}})
        return {}
    if principal == "instance":
        return {"AWS_METADATA_ENDPOINT": cloud.instance.url}
    return {"pod": cloud.web_identity, "container": cloud.pod_identity, "analyst": cloud.sso_login}[principal]()


@pytest.mark.parametrize("principal", ["pod", "container", "instance", "analyst", "process"])
def test_expired_token_renews_the_credentials_without_failing_the_request(cloud, principal):
    server = cloud.start(renewable(cloud, principal))
    wait_until_checked(server)
    assert numbers(server) == numbers(server) == ROWS
    assert len({request.keys for request in cloud.s3.reads()}) == 1, "credentials are cached"
    cloud.iam.expire_sessions()
    renewable(cloud, principal)
    before = len(cloud.s3.reads())
    assert numbers(server) == ROWS
    assert [request.status for request in cloud.s3.reads()[before:]] == [400, 304]
    assert cloud.s3.principals() == {principal}


def test_expired_keys_in_variables_are_denied(cloud):
    server = cloud.start(cloud.iam.session("exported").env)
    cloud.iam.expire_sessions()
    assert "ExpiredToken" in failure(server, Denied)
    assert len(cloud.s3.reads()) <= 2


def test_credentials_are_renewed_by_their_expiry_without_a_refusal(cloud):
    cloud.iam.lifetime = 2
    server = cloud.start(cloud.web_identity())
    until(lambda: numbers(server) == ROWS and len({request.keys for request in cloud.s3.reads()}) > 1, "the first keys are still in use")


@pytest.mark.slow
@pytest.mark.seconds(25)
@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_renewal_begins_before_expiry_and_holds_up_no_request(cloud, fault):
    cloud.iam.lifetime = 30
    server = cloud.start(cloud.web_identity())
    assert numbers(server) == ROWS
    is_asked, recovered = threading.Event(), threading.Event()
    cloud.callback(recovered.set)

    def outage(request):
        is_asked.set()
        if not recovered.wait(None if fault == "hangs" else 0):
            raise Refusal(503, "ServiceUnavailable", "Try again.")

    cloud.sts.intercept = outage
    until(lambda: numbers(server) == ROWS and is_asked.is_set(), "no renewal")
    assert numbers(server) == ROWS
    [first] = {request.keys for request in cloud.s3.reads()}
    recovered.set()
    until(lambda: numbers(server) == ROWS and cloud.s3.reads()[-1].keys is not first, "the new keys are not used")


# Catalogs


def test_glue_is_signed_with_a_profiles_role_and_region(cloud):
    glue = cloud.enter_context(Glue(cloud.iam))
    reader = {"role_arn": cloud.sts.trust("reader", "user"), "source_profile": "base", "region": "eu-west-1"}
    cloud.configure({"profile base": cloud.user.options, "profile reader": reader})
    server = cloud.start({"AWS_PROFILE": "reader"}, source(), f'[[catalog]]\nname = "aws"\nkind = "glue"\nuri = "{glue.url}"\n')
    command = [BIN / "flightcache", "--server", server.uri, "sql", "SELECT sum(n) AS total FROM aws.db.t", "--format", "csv"]
    assert subprocess.check_output(command, text=True).split() == ["total", str(sum(ROWS))]
    assert {(request.keys.principal, request.region) for request in glue.requests} == {("reader", "eu-west-1")}
