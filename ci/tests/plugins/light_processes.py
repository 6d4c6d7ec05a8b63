"""A pytest plugin that spares the processes of tests work which no test observes. It changes no setting of Flightcache."""

import os
import pathlib
import re
import ssl
import subprocess
import tempfile

import pytest

VARIABLES = {
    # Otherwise each import of numpy starts threads that spin.
    "OPENBLAS_NUM_THREADS": "1",
    # The ADBC driver, SeaweedFS and Helm are written in Go. Their heaps are small, so by default they collect garbage very often.
    "GOGC": "400",
}
AUTHORITY_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")

# The libraries read these variables when `conftest` imports them, which is before `pytest_configure`.
os.environ.update(VARIABLES | os.environ)


def first_system_authority():
    """Returns the first certificate of the system's bundle as PEM, or `None` if there is no bundle."""
    bundle = ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"
    if not os.path.exists(bundle):
        return None
    found = re.search(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", pathlib.Path(bundle).read_bytes(), re.DOTALL)
    return found and found[0]


def is_our_program(command):
    return isinstance(command, list | tuple) and os.path.basename(command[0]) in ("flightcache", "flightcache-server", "flightcache-bench")


@pytest.fixture(scope="session", autouse=True)
def one_system_authority():
    """Gives our programs one of the system's certificate authorities, unless a test names its own.

    Loading all authorities takes half of a server's start, and none of them has signed a certificate of a test. Other programs,
    such as pip, keep them all.
    """
    authority = first_system_authority()
    inherited = {name: os.environ.get(name) for name in AUTHORITY_VARIABLES}
    start = subprocess.Popen.__init__

    def start_with_one_authority(self, args, *rest, env=None, **options):
        given = os.environ if env is None else env
        if is_our_program(args) and all(given.get(name, value) == value for name, value in inherited.items()):
            env = {name: value for name, value in given.items() if name not in inherited} | {"SSL_CERT_FILE": bundle.name}
        start(self, args, *rest, env=env, **options)

    with tempfile.NamedTemporaryFile(suffix=".pem", buffering=0) as bundle, pytest.MonkeyPatch.context() as patch:
        if authority:
            bundle.write(authority + b"\n")
            patch.setattr(subprocess.Popen, "__init__", start_with_one_authority)
        yield
