"""All text that users save is read alike: with any line end, with a byte order mark, and in UTF-16 with its mark."""

import json
import ssl
import subprocess
import urllib.request

import pytest
from access import Authority, new_token, section
from conftest import BIN, Server, free_ports
from doors import until

FORMS = [("\r", "utf-8"), ("\r\n", "utf-8-sig"), ("\r\n", "utf-16"), ("\n", "utf-16")]
SCRIPT = "-- Größe; first\n\\format csv\nSELECT count(*) AS n FROM range(5) AS t(id) -- all?\nWHERE id < 2;\nSELECT 'é' AS s\n"


def flightcache(*words, **more):
    done = subprocess.run([BIN / "flightcache", *words], capture_output=True, **more)
    return done.returncode, done.stdout.decode(), done.stderr.decode()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = Server("--source", tmp_path_factory.mktemp("lake"), env={})
    yield server
    server.stop()


@pytest.mark.parametrize(("line_end", "encoding"), FORMS)
def test_scripts(server, tmp_path, line_end, encoding):
    saved = SCRIPT.replace("\n", line_end).encode(encoding)
    (tmp_path / "script.sql").write_bytes(saved)
    sql = ("--server", server.uri, "sql")
    assert flightcache(*sql, "--file", tmp_path / "script.sql") == flightcache(*sql, input=saved) == (0, "n\n2\ns\né\n", "")


def test_joined_scripts_and_line_ends_within_quotes(server):
    script = "\ufeffSELECT 1 AS n; -- one\r\n\ufeffSELECT length('a\r\nb\ufeff') AS n, ascii('\r') AS cr;\r"
    assert flightcache("--server", server.uri, "sql", "--format", "csv", input=script.encode()) == (0, "n\n1\nn,cr\n5,13\n", "")


@pytest.mark.parametrize(("encoding", "cause"), [("cp1252", "line 2: the text is not UTF-8"), ("utf-32", "as UTF-8"), ("utf-16-le", "as UTF-8")])
def test_nothing_of_a_script_in_another_encoding_runs(server, encoding, cause):
    code, output, errors = flightcache("--server", server.uri, "sql", input="SELECT 1;\rSELECT 'é';".encode(encoding))
    assert (code, output) == (1, "") and cause in errors


@pytest.mark.parametrize(("line_end", "encoding"), FORMS)
def test_settings_secrets_certificates_and_bodies(tmp_path, line_end, encoding):
    """One node has the plain files, and the other the saved ones. They form a cluster only if they read the same secret."""
    def saved(path):
        path.with_suffix(f"{path.suffix}.saved").write_bytes(path.read_text().replace("\n", line_end).encode(encoding))
        return path.with_suffix(f"{path.suffix}.saved")

    authority = Authority(tmp_path)
    certificate, key = authority.sign("etl", "URI:spiffe://corp/etl")
    secret, digest = new_token()
    (tmp_path / "token").write_text(f"{secret}\n")
    (tmp_path / "secret").write_text(f"{'a' * 32}\n{'b' * 32}\n")
    roles = [{"name": "all", "read": [f"file://{tmp_path}/"], "manage": True, "tokens": {"me": digest}, "certificates": ["spiffe://corp/etl"]}]
    files = {"certificate": authority.certificate, "key": authority.key, "ca": authority.ca, "cluster_secret": tmp_path / "secret"}
    (tmp_path / "plain.toml").write_text(section(roles, **files))
    (tmp_path / "other.toml").write_text(section(roles, **{name: saved(path) for name, path in files.items()}))
    port = free_ports(2)
    flags = ("--source", tmp_path, "--cluster", f"saved-{port}", "--seed", f"127.0.0.1:{port}", "--gossip-interval", "50ms")
    servers = []
    try:
        for at, config in enumerate([tmp_path / "plain.toml", saved(tmp_path / "other.toml")]):
            servers.append(Server(*flags, "--gossip", f"127.0.0.1:{port + at}", "--config", config, env={}))
        client = ("--server", servers[1].uri, "--ca", saved(authority.ca))
        assert flightcache(*client, "--certificate", saved(certificate), "--key", saved(key), "sql", "SELECT 1")[::2] == (0, "")
        client += ("--token-file", saved(tmp_path / "token"))
        until(lambda: servers[0].uri.split("//")[1] in flightcache(*client, "slots")[1], "the nodes know each other")
        statement = f"SELECT{line_end}'é' AS s"
        for body in [statement, json.dumps({"statement": statement}, ensure_ascii=False)]:
            request = urllib.request.Request(f"{servers[1].admin}/api/sql", body.encode(encoding), {"Authorization": f"Bearer {secret}"})
            with urllib.request.urlopen(request, context=ssl._create_unverified_context()) as response:
                assert json.load(response)["rows"] == [{"s": "é"}]
    finally:
        for server in servers:
            server.stop()
