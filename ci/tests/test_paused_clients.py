"""A server that stops waits for requests in flight, but not for the idle connections of clients that have paused."""

import contextlib
import signal
import socket
import struct
import subprocess
import urllib.parse

import pytest
from source_states import admin_get
from test_connections import serving
from test_postgres_port import Raw, message, parse

# The types of HTTP/2 frames, two of their flags, and one setting (RFC 9113).
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, END_HEADERS = 1, 4
INITIAL_WINDOW_SIZE = 4
# The gRPC message of a health check whose status is SERVING.
SERVING = b"\0\0\0\0\x02\x08\x01"


@pytest.fixture
def server(tmp_path):
    """A server whose timeouts outlast the test, so that none of them ends a connection."""
    (tmp_path / "server.toml").write_text('drain = "1h"\nhandshake_timeout = "1h"\n')
    with serving(tmp_path, "--config", tmp_path / "server.toml") as server:
        yield server


def connect(url):
    return socket.create_connection(("127.0.0.1", urllib.parse.urlsplit(url).port), timeout=30)


class Http2(contextlib.AbstractContextManager):
    """A client that has begun a health check, and never acknowledges a ping. It accepts only `window_bytes` of the response."""

    def __init__(self, url, window_bytes):
        self.socket = connect(url)
        self.input = self.socket.makefile("rb")
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(SETTINGS, 0, 0, struct.pack("!HI", INITIAL_WINDOW_SIZE, window_bytes))
        headers = {":method": "POST", ":scheme": "http", ":path": "/grpc.health.v1.Health/Check", ":authority": "localhost", "content-type": "application/grpc"}
        self.send(HEADERS, END_HEADERS, 1, b"".join(bytes([0, len(name), *name.encode(), len(value), *value.encode()]) for name, value in headers.items()))
        self.send(DATA, END_STREAM, 1, bytes(5))

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def send(self, kind, flags, stream, body):
        self.socket.sendall(len(body).to_bytes(3) + struct.pack("!BBI", kind, flags, stream) + body)

    def data(self):
        """The body of the next DATA frame, or `None` at the end of the connection."""
        while head := self.input.read(9):
            body = self.input.read(int.from_bytes(head[:3]))
            if head[3] == DATA:
                return body
        return None


def test_idle_connections_are_closed_and_the_end_of_a_response_is_not_lost(server):
    with Http2(server.uri, 1) as reader, Http2(server.uri, 1_000) as idle, connect(server.admin) as admin:
        assert (reader.data(), idle.data()) == (SERVING[:1], SERVING)
        admin.sendall(b"GET /healthz HTTP/1.1\r\nHost: loc")
        # The port accepts connections in their order.
        assert admin_get(server, "/healthz") == "ok\n"
        server.process.send_signal(signal.SIGTERM)
        assert admin.recv(1) == b"" and idle.data() is None
        with pytest.raises(subprocess.TimeoutExpired):
            server.process.wait(0.5)
        reader.send(WINDOW_UPDATE, 0, 1, struct.pack("!I", 1_000))
        assert reader.data() == SERVING[1:]
    assert server.process.wait(30) == 0


@pytest.mark.slow
@pytest.mark.seconds(11)
def test_a_postgres_client_that_sends_no_sync_is_disconnected(server):
    client = Raw(server.postgres)
    client.socket.sendall(parse("SELECT 1") + message("H"))
    assert client.read() == "1"
    server.process.send_signal(signal.SIGTERM)
    assert client.read() == "E 57P01"
    assert server.process.wait(30) == 0
