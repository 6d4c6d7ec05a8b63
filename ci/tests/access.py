"""What servers that ask who is there are started with: certificates, tokens, and the section `[access]`."""

import hashlib
import json
import secrets
import subprocess

KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc")


class Authority:
    """A certificate authority for the tests. What it signs is in its directory, as NAME.crt and NAME.key."""

    def __init__(self, directory):
        self.directory = directory
        self.ca = directory / "ca.crt"
        self.make("ca", "test CA", "-addext", "keyUsage=keyCertSign")
        self.certificate, self.key = self.sign("server", "DNS:localhost,IP:127.0.0.1")

    def make(self, name, subject, *options):
        certificate, key = (self.directory / f"{name}.{kind}" for kind in ("crt", "key"))
        command = ["openssl", "req", "-x509", *KEY, "-days", "2", "-subj", f"/CN={subject}", *options, "-out", certificate, "-keyout", key]
        subprocess.run(command, check=True, capture_output=True)
        return certificate, key

    def sign(self, name, alternative_names):
        """The files of a certificate for such names, and of its key."""
        signed = ("-CA", self.ca, "-CAkey", self.directory / "ca.key", "-addext", "basicConstraints=CA:FALSE")
        return self.make(name, name, *signed, "-addext", f"subjectAltName={alternative_names}")


def new_token():
    """A secret, and what the server has of it."""
    secret = "fct_" + secrets.token_urlsafe(32)
    return secret, digest_of(secret)


def digest_of(secret):
    return "sha256:" + hashlib.sha256(secret.encode()).hexdigest()


def section(roles, authority=None, **settings):
    """`[access]` as TOML: roles, with TLS if there is an authority."""
    if authority:
        settings |= {"certificate": authority.certificate, "key": authority.key, "ca": authority.ca}
    tables = [("[access]", settings), *(("[[access.role]]", role) for role in roles)]
    return "".join(f"{header}\n" + "".join(f"{key} = {toml(value)}\n" for key, value in table.items()) for header, table in tables)


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)} = {toml(value)}" for key, value in value.items()) + "}"
    return json.dumps(value, default=str)
