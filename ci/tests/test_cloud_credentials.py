"""The usual credentials of Google Cloud Storage and Azure, and that no log or response shows them."""

import contextlib
import json
import re
import subprocess
import urllib.parse

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from clouds import emulators, identity
from clouds.emulators import account_sas
from clouds.gateway import xml_error
from conftest import BIN, Server
from doors import until
from source_states import source_states, wait_until_checked
from test_stores import ids, ids_of, needs_azurite, source


@pytest.fixture(scope="module")
def gcs():
    with emulators.moto() as moto, emulators.Gcs(moto()) as store:
        store.put_all("t", {"a.parquet": ids(1)})
        yield store


@pytest.fixture(scope="module")
def azure():
    with emulators.azurite() as azurite, emulators.Azure(azurite()) as store:
        store.put_all("t", {"a.parquet": ids(1)})
        yield store


class Login:
    """One way to log in to `store`: by the server's variables `env`, or by its source's `options`. Tokens come from `issuer`."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.stack = stack
        self.store = None
        self.issuer = None
        self.env = {}
        self.options = {}
        # The home is the test's own, so that the server looks for gcloud's file.
        self.home = {"HOME": str(directory)}

    def file(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return str(path)

    def issued_by(self, kind):
        self.issuer = self.stack.enter_context(kind(self.store))
        return self.issuer

    def flags(self, prefix=""):
        return ["--config", self.file("server.toml", source(f"{self.store.root}/{prefix}", self.options, freshness="always"))]

    def start(self, *flags, prefix=""):
        log = self.stack.enter_context(open(self.directory / "log", "w"))
        server = Server(*self.flags(prefix), "--log", "debug", *flags, env=self.home | self.env, log=log)
        self.stack.callback(server.process.wait)
        self.stack.callback(server.process.kill)
        wait_until_checked(server)
        return server

    def run(self, *flags):
        command = [BIN / "flightcache-server", *self.flags(), "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", *flags]
        return subprocess.run(command, env=self.home | self.env, capture_output=True, text=True, timeout=60)

    def secrets(self):
        """Parts of all that is configured or was sent as a credential. They are short, so that a truncated or encoded copy has them."""
        sent = [request.bearer or request.query.get("sig") or request.headers.get("Authorization", "").partition(":")[2] for request in self.store.requests]
        own = self.store.account.pem.splitlines()[5] if self.store.cloud == "GCS" else self.store.key
        whole = [secret for secret in [*sent, own, urllib.parse.parse_qs(account_sas("company"))["sig"][0]] if secret]
        return {"hush", *(part for secret in whole for part in (secret[:16], secret[-16:], urllib.parse.quote(secret[:16], safe="")))}

    def assert_no_secret_in(self, text):
        assert [line for line in text.splitlines() if any(secret in line for secret in self.secrets())] == []


def connection_string(store, **credential):
    fields = {"DefaultEndpointsProtocol": "http", "AccountName": store.account, **credential, "BlobEndpoint": store.blob_endpoint}
    return "".join(f"{name}={value};" for name, value in fields.items())


def google(login, way):
    key = login.store.account.json
    login.env = {"GOOGLE_BASE_URL": login.store.endpoint}
    match way:
        case "service account file":
            login.env["GOOGLE_SERVICE_ACCOUNT"] = login.file("key.json", key)
        case "service account key of the source":
            login.env = {"GOOGLE_SERVICE_ACCOUNT": login.file("other.json", login.store.wrong_key["service_account_key"])}
            login.options = {"service_account_key": key, "base_url": login.store.endpoint}
        case "application default credentials":
            login.env["GOOGLE_APPLICATION_CREDENTIALS"] = login.file("key.json", key)
        case "gcloud's file":
            login.file(".config/gcloud/application_default_credentials.json", key)
        case "metadata server":
            login.env |= dict.fromkeys(["GCE_METADATA_HOST", "GCE_METADATA_IP"], login.issued_by(identity.GoogleMetadata).host)
        case _:
            assert way == "none"


def microsoft(login, way):
    store = login.store
    login.env = dict(store.env_without_key)
    application = {"AZURE_TENANT_ID": identity.TENANT, "AZURE_CLIENT_ID": identity.CLIENT}
    wrong_key = {"AZURE_STORAGE_ACCOUNT_KEY": store.wrong_key["account_key"]}
    match way:
        case "account key":
            login.env["AZURE_STORAGE_ACCOUNT_KEY"] = store.key
        case "account key of the source":
            login.env = wrong_key | {"AZURE_STORAGE_ACCOUNT_NAME": "other"}
            login.options = {"account_name": store.account, "account_key": store.key, "endpoint": store.blob_endpoint, "allow_http": "true"}
        case "SAS":
            login.env["AZURE_STORAGE_SAS_TOKEN"] = f"?{account_sas(store.account)}"
        case "SAS of the source":
            login.env |= wrong_key
            login.options = {"sas_key": account_sas(store.account)}
        case "connection string":
            login.env = {"AZURE_STORAGE_CONNECTION_STRING": connection_string(store, AccountKey=store.key), "AZURE_ALLOW_HTTP": "true"}
        case "connection string of the source":
            login.env = wrong_key
            login.options = {"connection_string": connection_string(store, SharedAccessSignature=account_sas(store.account)), "allow_http": "true"}
        case "client secret":
            login.env |= application | {"AZURE_AUTHORITY_HOST": login.issued_by(identity.Entra).endpoint, "AZURE_CLIENT_SECRET": identity.CLIENT_SECRET}
        case "workload identity":
            login.env |= application | {"AZURE_AUTHORITY_HOST": f"{login.issued_by(identity.Entra).endpoint}/"}
            login.env["AZURE_FEDERATED_TOKEN_FILE"] = login.file("token", identity.FEDERATED_TOKEN)
        case "managed identity":
            login.env |= {"IDENTITY_ENDPOINT": f"{login.issued_by(identity.ManagedIdentity).endpoint}/msi/token", "IDENTITY_HEADER": identity.IDENTITY_HEADER}
        case _:
            assert way == "none"


@pytest.fixture
def login(request, tmp_path):
    cloud, way = request.param.split(": ")
    with contextlib.ExitStack() as stack:
        login = Login(tmp_path, stack)
        login.store = request.getfixturevalue(cloud)
        login.store.requests.clear()
        login.store.intercept = lambda request: None
        (google if cloud == "gcs" else microsoft)(login, way)
        yield login


def logins(*names):
    return pytest.mark.parametrize("login", [pytest.param(name, marks=[needs_azurite] if "azure" in name else []) for name in names], indirect=True)


ISSUED = ["gcs: metadata server", "azure: client secret", "azure: workload identity", "azure: managed identity"]
OF_THE_SOURCE = ["gcs: service account key of the source", *(f"azure: {way} of the source" for way in ("account key", "SAS", "connection string"))]
OF_THE_SERVER = [
    *(f"gcs: {way}" for way in ("service account file", "application default credentials", "gcloud's file")),
    *(f"azure: {way}" for way in ("account key", "SAS", "connection string")),
]


def read(login, server, end="/"):
    return ids_of(server.scan(f"{login.store.root}/t{end}"))


def failure(login, server, end="/"):
    with pytest.raises((flight.FlightError, pa.ArrowException, OSError)) as raised:
        read(login, server, end)
    return raised.value


def all_output(login, server, errors):
    states = json.dumps(source_states(server))
    server.stop()
    log = (login.directory / "log").read_text()
    assert "request failed" in log
    return "\n".join([*map(str, errors), states, log])


@logins(*ISSUED, *OF_THE_SOURCE, *OF_THE_SERVER)
@pytest.mark.quick("gcs: metadata server", "gcs: service account file", "azure: client secret", "azure: account key", "azure: SAS")
def test_it_reads_and_a_store_that_echoes_reveals_no_secret(login):
    server = login.start("--store-retries", "0")
    assert read(login, server) == read(login, server, "/a.parquet") == [1]
    assert not login.issuer or len(login.issuer.requests) == 1
    errors = []
    for status in [400, 403, 404, 500]:
        login.store.intercept = lambda request, status=status: xml_error(status, "Echo", request.echo)
        errors += [failure(login, server), failure(login, server, "/a.parquet")]
    assert isinstance(errors[2], flight.FlightUnauthorizedError) and f"{login.store.cloud} says Echo (403)" in str(errors[2])
    assert any(secret in login.store.requests[-1].echo for secret in login.secrets())
    login.assert_no_secret_in(all_output(login, server, errors))


@logins("azure: SAS")
def test_a_store_that_hangs_up_reveals_no_signature(login):
    """The signature is part of the URL, which the errors of HTTP clients quote."""
    server = login.start("--store-retries", "0")

    def hang_up(request):
        raise ConnectionError

    login.store.intercept = hang_up
    errors = [failure(login, server), failure(login, server, "/a.parquet")]
    assert all(isinstance(error, flight.FlightUnavailableError) for error in errors), errors
    login.assert_no_secret_in(all_output(login, server, errors))


@logins(*OF_THE_SOURCE)
def test_the_printed_configuration_has_no_secret(login):
    done = login.run("--print-config")
    assert done.returncode == 0 and "********" in done.stdout, done.stderr
    login.assert_no_secret_in(done.stdout)


@logins(*ISSUED)
@pytest.mark.quick("gcs: *", "azure: workload identity")
def test_a_token_is_renewed_before_it_expires(login):
    # Less than the margin before expiry.
    login.issuer.lifetime_s = 120
    server = login.start()
    assert read(login, server) == [1]
    if "AZURE_FEDERATED_TOKEN_FILE" in login.env:
        login.issuer.federated_token = "rotated"
        login.file("token", "rotated")
    first_tokens = set(login.store.tokens)
    until(lambda: read(login, server) == [1] and login.store.requests[-1].bearer not in first_tokens, "the server has a new token")


@logins(*ISSUED)
@pytest.mark.quick("gcs: *", "azure: managed identity")
def test_a_refusal_of_a_token_is_denied_and_passes(login):
    login.issuer.refusal = 400
    server = login.start()
    error = failure(login, server)
    assert isinstance(error, flight.FlightUnauthorizedError), error
    assert login.store.requests == []
    login.issuer.refusal = None
    assert read(login, server) == [1]
    login.assert_no_secret_in(all_output(login, server, [error]))


@logins("gcs: metadata server", "azure: client secret")
def test_an_outage_of_the_token_service_is_unavailable(login):
    login.issuer.refusal = 503
    server = login.start("--store-retries", "0")
    error = failure(login, server)
    assert isinstance(error, flight.FlightUnavailableError), error
    login.assert_no_secret_in(all_output(login, server, [error]))


@logins("azure: managed identity")
def test_a_source_chooses_a_user_assigned_identity(login):
    login.options = {"client_id": identity.CLIENT}
    assert read(login, login.start()) == [1]
    assert [request.query["client_id"] for request in login.issuer.requests] == [identity.CLIENT]


@logins("azure: none")
@pytest.mark.parametrize("limits", [{"expiry": "2020-01-01T00:00:00Z"}, {"permissions": "r"}], ids=["expired", "without the right to list"])
def test_an_insufficient_sas_is_denied(login, limits):
    login.options = {"sas_token": account_sas(login.store.account, **limits)}
    error = failure(login, login.start())
    assert isinstance(error, flight.FlightUnauthorizedError) and "Azure says Auth" in str(error), error


@logins("azure: SAS")
def test_an_endpoint_without_tls_is_refused_unless_it_is_allowed(login):
    login.env["AZURE_ALLOW_HTTP"] = ""
    assert "AZURE_ALLOW_HTTP=true" in str(failure(login, login.start()))
    assert login.store.requests == []


@logins("gcs: none", "azure: none")
def test_a_server_without_credentials_names_its_clouds_variables(login):
    error = failure(login, login.start())
    assert isinstance(error, flight.FlightUnauthorizedError), error
    assert ("GOOGLE_" if login.store.cloud == "GCS" else "AZURE_") in str(error) and "AWS_" not in str(error)


@logins("gcs: none")
def test_a_public_bucket_needs_no_credentials(login):
    url = login.store.put_all("public", {"a.parquet": ids(2)})
    login.options = {"skip_signature": "true"}
    login.file(".config/gcloud/application_default_credentials.json", "no credentials")
    assert ids_of(login.start(prefix="public/").scan(f"{url}/")) == [2]
    assert not any(request.bearer for request in login.store.requests)


@pytest.mark.parametrize(
    ("login", "options", "cause"),
    [
        ("gcs: none", {"service_account": "/no/such/key.json"}, "/no/such/key.json"),
        ("gcs: none", {"service_account_key": '"hush"'}, "gs://lake/"),
        ("gcs: none", {"account_key": "hush"}, "account_key"),
        pytest.param("azure: none", {"account_key": "hush!"}, "(?i)key", marks=needs_azurite),
        pytest.param("azure: none", {"connection_string": "hush"}, "connection.string", marks=needs_azurite),
        pytest.param("azure: none", {"client_secret": "hush"}, "tenant_id", marks=needs_azurite),
    ],
    indirect=["login"],
)
def test_a_mistake_in_the_options_ends_the_start_and_shows_no_value(login, options, cause):
    login.options = options
    done = login.run()
    assert done.returncode != 0 and re.search(cause, done.stderr), done.stderr
    login.assert_no_secret_in(done.stderr)
