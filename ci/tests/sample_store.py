"""An S3 store on loopback for the released samples. Its ETags are MD5 sums, as in the store that the samples were made from."""

import contextlib
import functools
import hashlib
import http.server
import threading


@functools.lru_cache(maxsize=8)
def etag_of(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        key = self.path.removeprefix("/lake/")
        data = self.server.objects.get(key)
        if data is None:
            return self.respond(404)
        etag = etag_of(bytes(data))
        headers = {"ETag": etag, "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if self.headers.get("If-Match", etag) != etag:
            return self.respond(412)
        if self.headers.get("If-None-Match") == etag:
            return self.respond(304, headers)
        status = 200
        if "Range" in self.headers:
            first, last = self.headers["Range"].removeprefix("bytes=").split("-")
            start = int(first) if first else max(0, len(data) - int(last))
            end = min(int(last) + 1, len(data)) if first and last else len(data)
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(data)}"
            status, data = 206, data[start:end]
        if self.command == "GET":
            self.server.reads.append(key)
        self.respond(status, headers, data)

    do_HEAD = do_GET

    def respond(self, status, headers=None, body=b""):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def sample_store(objects):
    """Serves `objects`, bytes by key, as the bucket `lake`. `reads` lists the key of each response with data; `env` is for a server."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as store:
        store.objects = objects
        store.reads = []
        store.env = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{store.server_port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "testkey",
            "AWS_SECRET_ACCESS_KEY": "testsecret",
        }
        threading.Thread(target=store.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()
