"""An HTTP server on loopback, and one that stands in front of an emulator."""

import contextlib
import http.client
import http.server
import threading
import urllib.parse
from dataclasses import dataclass, field
from xml.sax.saxutils import escape


@dataclass
class Request:
    method: str
    target: str
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def path(self):
        return urllib.parse.unquote(urllib.parse.urlsplit(self.target).path)

    @property
    def query(self):
        return dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(self.target).query))

    @property
    def form(self):
        return dict(urllib.parse.parse_qsl(self.body.decode()))

    @property
    def bearer(self):
        scheme, _, token = self.headers.get("Authorization", "").partition(" ")
        return token if scheme == "Bearer" else None

    @property
    def echo(self):
        """All that the request carried, with its credentials first, both as sent and decoded."""
        own = [self.headers.get(name, "") for name in ("Authorization", "X-Identity-Header")]
        return " ".join([*own, self.query.get("sig", ""), self.target, *self.form.values(), self.body.decode()])


@dataclass
class Response:
    status: int
    body: bytes = b""
    headers: dict = field(default_factory=dict)


def xml_error(status, code, message):
    body = f'<?xml version="1.0" encoding="utf-8"?><Error><Code>{code}</Code><Message>{escape(message)}</Message></Error>'
    return Response(status, body.encode(), {"content-type": "application/xml", "x-ms-error-code": code})


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        request = Request(self.command, self.path, self.headers, self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.server.requests.append(request)
        response = self.server.respond(request)
        self.send_response_only(response.status)
        for name, value in ({"content-length": len(response.body)} | response.headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    do_HEAD = do_POST = do_PUT = do_DELETE = do_GET


class Service(http.server.ThreadingHTTPServer):
    """Serves from the moment it is made. A subclass has `respond(request)`. `requests` has all requests in order."""

    request_queue_size = 512

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests = []
        self.host = f"127.0.0.1:{self.server_port}"
        self.endpoint = f"http://{self.host}"
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, client_address):
        """Servers that are killed reset their connections."""


def send(host, method, target, headers, body=None):
    with contextlib.closing(http.client.HTTPConnection(host, timeout=60)) as connection:
        connection.request(method, target, body, headers)
        response = connection.getresponse()
        kept = {name.lower(): value for name, value in response.getheaders() if name.lower() not in ("connection", "keep-alive", "transfer-encoding")}
        return Response(response.status, response.read(), kept)


class Gateway(Service):
    """Forwards requests unchanged, `Host` included, since signatures cover it. `intercept(request)` may return a response instead."""

    def __init__(self, upstream):
        self.upstream = upstream
        self.intercept = lambda request: None
        super().__init__()

    def respond(self, request):
        return self.intercept(request) or self.forward(request)

    def forward(self, request):
        return send(self.upstream, request.method, request.target, dict(request.headers), request.body or None)
