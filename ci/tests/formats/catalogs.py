"""Real catalogs on loopback: SeaweedFS's Iceberg REST catalog, and moto's AWS Glue."""

import contextlib
import json
import socket
import subprocess
import sys
import urllib.parse
import urllib.request

import boto3
from access import toml
from conftest import SeaweedFS, free_ports
from doors import until
from pyiceberg.catalog.rest import RestCatalog

from .spark import TABLES

KEYS = {"aws_access_key_id": "testkey", "aws_secret_access_key": "testsecret", "region_name": "us-east-1"}


def catalog_section(**settings):
    return "[[catalog]]\n" + "".join(f"{key} = {toml(value)}\n" for key, value in settings.items())


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class RestService(SeaweedFS):
    """SeaweedFS with the table bucket `warehouse`. Its catalog vends credentials, and `writer` is pyiceberg's client of it."""

    def __init__(self, directory):
        port = free_ports(11)
        # Of two flags with one name, the later wins.
        flags = [f"-s3.port.iceberg={port + 10}", f"-s3.iam.config={TABLES / 'seaweed-iam.json'}", "-s3.iceberg.credentialRole=arn:aws:iam::role/Reader"]
        super().__init__(directory, "127.0.0.1", port, popen=lambda command, **options: subprocess.Popen([*command, *flags], **options))
        self.uri = f"http://127.0.0.1:{port + 10}"
        self.env_without_keys = {name: value for name, value in self.env.items() if "KEY" not in name}

    def create_warehouse(self):
        until(lambda: is_listening(urllib.parse.urlsplit(self.uri).port), "the catalog starts")
        boto3.client("s3tables", endpoint_url=self.endpoint, **KEYS).create_table_bucket(name="warehouse")
        # Without a region, pyiceberg would ask AWS for the bucket's.
        properties = {"credential": "testkey:testsecret", "oauth2-server-uri": f"{self.uri}/v1/oauth/tokens", "s3.region": "us-east-1"}
        self.writer = RestCatalog("writer", uri=self.uri, warehouse="s3://warehouse/", **properties)

    def new_token(self):
        form = urllib.parse.urlencode({"grant_type": "client_credentials", "client_id": "testkey", "client_secret": "testsecret"})
        with urllib.request.urlopen(f"{self.uri}/v1/oauth/tokens", form.encode()) as response:
            return json.load(response)["access_token"]

    def section(self, name, **settings):
        """`[[catalog]]` as TOML. It has OAuth's client credentials unless a token is given."""
        login = {} if "token" in settings else {"client_id": "testkey", "client_secret": "testsecret", "scope": "catalog"}
        return catalog_section(**{"name": name, "kind": "iceberg-rest", "uri": self.uri, "warehouse": "s3://warehouse/"} | login | settings)


@contextlib.contextmanager
def rest_catalog(directory):
    service = RestService(directory)
    try:
        service.create_warehouse()
        yield service
    finally:
        service.process.kill()
        service.process.wait()


@contextlib.contextmanager
def glue():
    """Yields boto3's client of a new Glue."""
    port = free_ports(1)
    process = subprocess.Popen([sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", str(port)], stderr=subprocess.DEVNULL)
    try:
        until(lambda: is_listening(port) or process.poll() is not None, "moto starts")
        yield boto3.client("glue", endpoint_url=f"http://127.0.0.1:{port}", **KEYS)
    finally:
        process.kill()
        process.wait()
