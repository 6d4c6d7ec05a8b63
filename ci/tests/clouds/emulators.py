"""Buckets in SeaweedFS, moto and Azurite behind one interface. The gateways add what the emulators lack: tokens, and short pages of listings."""

import base64
import contextlib
import hashlib
import hmac
import json
import os
import pathlib
import subprocess
import sys
import threading
import time
import urllib.parse
from xml.etree import ElementTree

import boto3
from conftest import free_ports
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from doors import until
from formats.catalogs import KEYS, is_listening

from .gateway import Gateway, send, xml_error

AZURITE = pathlib.Path(os.environ["FLIGHTCACHE_TEST_AZURITE"])
# In CI a missing Azurite is a failure.
HAS_AZURITE = (AZURITE / "node").exists() or bool(os.environ.get("CI"))
ACCOUNT_KEYS = {account: base64.b64encode(hashlib.sha512(account.encode()).digest()).decode() for account in ("company", "partner")}
PAGE_KEYS = 3


@contextlib.contextmanager
def emulator(command_at, env=None):
    """Starts `command_at(port)`. Yields a function that waits until it listens and returns its address, so that emulators start together."""
    port = free_ports(1)
    process = subprocess.Popen(command_at(str(port)), env=os.environ | (env or {}), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def address():
        until(lambda: is_listening(port) or process.poll() is not None, f"{process.args} listens")
        assert process.poll() is None, f"{process.args} ended"
        return f"127.0.0.1:{port}"

    try:
        yield address
    finally:
        process.kill()
        process.wait()


def moto():
    return emulator(lambda port: [sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", port])


def azurite():
    program = [AZURITE / "node", AZURITE / "node_modules/azurite/dist/src/blob/main.js", "--disableTelemetry", "--inMemoryPersistence", "--silent"]
    accounts = ";".join(f"{account}:{key}" for account, key in ACCOUNT_KEYS.items())
    return emulator(lambda port: [*program, "--blobHost", "127.0.0.1", "--blobPort", port], {"AZURITE_ACCOUNTS": accounts})


class Store(Gateway):
    """The bucket `lake`, which a server reaches through this gateway. Tests write past it.

    - `root` is the bucket's canonical URL without the closing slash, and `spellings` are its other forms.
    - `env` and a source's `options` together let a server read it. A source with `wrong_key` as well is refused.
    - `cloud` is how errors name the store.
    """

    options = {}

    def put_all(self, directory, files):
        for key, data in files.items():
            self.put(f"{directory}/{key}", data)
        return f"{self.root}/{directory}"


class S3Api(Store):
    def __init__(self, upstream):
        super().__init__(upstream)
        self.client = boto3.client("s3", endpoint_url=f"http://{upstream}", **KEYS)

    def put(self, key, data):
        self.client.put_object(Bucket="lake", Key=key, Body=data)
        return f"{self.root}/{key}"

    def get(self, key):
        return self.client.get_object(Bucket="lake", Key=key)["Body"].read()

    def keys(self, prefix):
        return [entry["Key"] for entry in self.client.list_objects_v2(Bucket="lake", Prefix=prefix).get("Contents", [])]

    def unfinished(self, prefix):
        return [upload for upload in self.client.list_multipart_uploads(Bucket="lake").get("Uploads", []) if upload["Key"].startswith(prefix)]

    def delete(self, key):
        self.client.delete_object(Bucket="lake", Key=key)


class S3(S3Api):
    cloud = "S3"
    root = "s3://lake"
    spellings = ["s3a://lake", "s3n://lake"]
    wrong_key = {"access_key_id": "testkey", "secret_access_key": "not-the-secret"}

    def __init__(self, seaweed):
        super().__init__(seaweed.endpoint.removeprefix("http://"))
        self.env = seaweed.env | {"AWS_ENDPOINT_URL": self.endpoint}


class ServiceAccount:
    """A key of a Google service account. `json` is its key file."""

    def __init__(self, name):
        self.key = rsa.generate_private_key(65537, 2048)
        self.email = f"{name}@project.iam.gserviceaccount.com"
        self.pem = self.key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()
        self.json = json.dumps({"type": "service_account", "private_key_id": name, "private_key": self.pem, "client_email": self.email})

    def has_signed(self, token):
        """Whether it is a current self-signed JWT of this account (Google's AIP-4111)."""
        try:
            _, claims, signature = (base64.urlsafe_b64decode(f"{part}==") for part in token.split("."))
            self.key.public_key().verify(signature, token.rpartition(".")[0].encode(), padding.PKCS1v15(), hashes.SHA256())
        except (ValueError, InvalidSignature):
            return False
        claims = json.loads(claims)
        return claims["iss"] == claims["sub"] == self.email and claims["exp"] > time.time() and "scope" in claims


class Gcs(S3Api):
    """moto's S3 has the paths, conditions and listings of GCS's XML API. The gateway admits `account`, `tokens`, and anybody below `public/`."""

    cloud = "GCS"
    root = "gs://lake"
    spellings = ["gcs://lake"]

    def __init__(self, upstream):
        super().__init__(upstream)
        self.client.create_bucket(Bucket="lake")
        self.conditional_write = threading.Lock()
        self.account = ServiceAccount("reader")
        self.tokens = set()
        self.wrong_key = {"service_account_key": ServiceAccount("reader").json}
        self.env = {"GOOGLE_BASE_URL": self.endpoint, "GOOGLE_SERVICE_ACCOUNT_KEY": self.account.json}

    def forward(self, request):
        is_listing = "list-type" in request.query
        key = request.query.get("prefix", "") if is_listing else request.path.removeprefix("/lake/")
        if not request.bearer and not key.startswith("public/"):
            return xml_error(403, "AccessDenied", "Anonymous callers may not read this.")
        if request.bearer and request.bearer not in self.tokens and not self.account.has_signed(request.bearer):
            return xml_error(401, "AuthenticationRequired", "The token is not valid.")
        paging = f"&max-keys={PAGE_KEYS}" if is_listing and "max-keys" not in request.query else ""
        # moto checks no signature, and takes the service from this header.
        signed = {"Authorization": "AWS4-HMAC-SHA256 Credential=testkey/20260101/us-east-1/s3/aws4_request, SignedHeaders=host, Signature=0"}
        headers = {name: value for name, value in request.headers.items() if name.lower() != "authorization"}
        headers = {name.replace("x-goog-meta-", "x-amz-meta-"): value for name, value in headers.items()}
        if headers.pop("x-goog-if-generation-match", None) == "0":
            headers["If-None-Match"] = "*"
        # moto's conditional writes are not atomic.
        with self.conditional_write if headers.get("If-None-Match") == "*" else contextlib.nullcontext():
            response = send(self.upstream, request.method, request.target + paging, headers | signed, request.body or None)
        response.headers = {name.replace("x-amz-meta-", "x-goog-meta-"): value for name, value in response.headers.items()}
        return response


def account_sas(account, permissions="rl", expiry="2099-01-01T00:00:00Z"):
    """A shared access signature for all blobs of an account, as a query."""
    fields = {"sp": permissions, "ss": "b", "srt": "sco", "st": "", "se": expiry, "sip": "", "spr": "", "sv": "2021-08-06", "ses": ""}
    signature = hmac.digest(base64.b64decode(ACCOUNT_KEYS[account]), "\n".join([account, *fields.values(), ""]).encode(), "sha256")
    return urllib.parse.urlencode({name: value for name, value in fields.items() if value} | {"sig": base64.b64encode(signature)})


class Azure(Store):
    """A flat container, read with the account's key. Azurite checks keys and shared access signatures, and the gateway admits `tokens`."""

    cloud = "Azure"
    account = "company"
    root = "az://lake"
    spellings = ["azure://lake", "abfs://lake", "abfss://lake"]
    wrong_key = {"account_key": base64.b64encode(b"not the key").decode()}

    def __init__(self, upstream):
        super().__init__(upstream)
        self.tokens = set()
        self.key = ACCOUNT_KEYS[self.account]
        self.blob_endpoint = f"{self.endpoint}/{self.account}"
        self.env_without_key = {"AZURE_STORAGE_ACCOUNT_NAME": self.account, "AZURE_STORAGE_ENDPOINT": self.blob_endpoint, "AZURE_ALLOW_HTTP": "true"}
        self.env = self.env_without_key | {"AZURE_STORAGE_ACCOUNT_KEY": self.key}
        self.write("PUT", "lake?restype=container&")

    def write(self, method, target, data=b"", headers=None):
        response = send(self.upstream, method, f"/{self.account}/{target}{account_sas(self.account, 'rwdlc')}", headers or {}, data)
        assert response.status in (201, 202), response

    def put(self, key, data, headers=None):
        self.write("PUT", f"lake/{urllib.parse.quote(key)}?", data, {"x-ms-blob-type": "BlockBlob"} | (headers or {}))
        return f"{self.root}/{key}"

    def get(self, key):
        return send(self.upstream, "GET", f"/{self.account}/lake/{urllib.parse.quote(key)}?{account_sas(self.account)}", {}).body

    def keys(self, prefix):
        listing = send(self.upstream, "GET", f"/{self.account}/lake?restype=container&comp=list&prefix={prefix}&{account_sas(self.account)}", {})
        return [name.text for name in ElementTree.fromstring(listing.body).iter("Name")]

    def unfinished(self, prefix):
        """Azure has no uploads to abort."""
        return []

    def delete(self, key):
        self.write("DELETE", f"lake/{urllib.parse.quote(key)}?")

    def forward(self, request):
        target, headers = request.target, dict(request.headers)
        if request.bearer:
            if request.bearer not in self.tokens:
                return xml_error(401, "InvalidAuthenticationInfo", "The token is not valid.")
            target += ("&" if "?" in target else "?") + account_sas(self.account)
            headers = {name: value for name, value in headers.items() if name.lower() != "authorization"}
        # The signature of an account key covers the query. A shared access signature does not.
        if "sig=" in target and request.query.get("comp") == "list" and "maxresults" not in request.query:
            target += f"&maxresults={PAGE_KEYS}"
        return send(self.upstream, request.method, target, headers, request.body or None)


class DataLake(Azure):
    """A container of a second account, read with a shared access signature. As in a hierarchical namespace, each directory is an empty blob."""

    account = "partner"
    root = "abfss://lake@partner.dfs.core.windows.net"
    spellings = ["abfs://lake@partner.dfs.core.windows.net", "wasbs://lake@partner.blob.core.windows.net", "wasb://lake@partner.blob.core.windows.net"]
    wrong_key = {"sas_token": account_sas("company")}

    def __init__(self, upstream):
        super().__init__(upstream)
        self.directories = set()
        self.env = {}
        self.options = {"endpoint": self.blob_endpoint, "allow_http": "true", "sas_token": account_sas(self.account)}

    def put(self, key, data):
        parents = {str(parent) for parent in pathlib.PurePosixPath(key).parents[:-1]}
        for directory in parents - self.directories:
            super().put(directory, b"", {"x-ms-meta-hdi_isfolder": "true"})
        self.directories |= parents
        return super().put(key, data)
