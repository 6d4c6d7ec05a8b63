"""The S3 bucket `lake` on loopback. It computes most of its objects on demand, so a million of them cost nothing, and it records every request.

It reads as S3 does: ListObjectsV2, GET and HEAD with ranges and conditions. It checks no signature. Objects are written by calls, not over HTTP.
"""

import base64
import bisect
import collections
import contextlib
import email.utils
import hashlib
import heapq
import http.server
import re
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol
from xml.sax.saxutils import escape

PAGE_KEYS = 1_000
CREATED_AT_S = 1_767_225_600
# This character sorts after every other one.
LAST = "\U0010ffff"


@dataclass(frozen=True)
class Object:
    """A listing calls `size`, and only a GET calls `data`."""

    size: Callable[[], int]
    data: Callable[[], bytes]
    etag: str
    modified_at_s: float = CREATED_AT_S


class Series(Protocol):
    """Objects that are numbered in the order of their keys, which all start with `prefix`."""

    prefix: str
    count: int

    def key(self, number: int) -> str: ...
    def object(self, number: int) -> Object: ...


@dataclass(frozen=True)
class Request:
    """`verb` is LIST, GET or HEAD. A listing has its prefix as `key`, and its keys and common prefixes in `listed`. `bytes` counts the response's body."""

    verb: str
    key: str
    status: int
    listed: int
    bytes: int


class Refusal(Exception):
    def __init__(self, status: int, code: str) -> None:
        self.status = status
        self.code = code


class MockStore(http.server.ThreadingHTTPServer):
    """`env` points a server at the store. `requests` may be cleared, and `delay_s`, which precedes each response, may be changed."""

    request_queue_size = 1_024

    def __init__(self, delay_s: float = 0) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.delay_s = delay_s
        self.requests: list[Request] = []
        self.series: list[Series] = []
        # These hide the objects of a series. A deleted object is None.
        self.written: dict[str, Object | None] = {}
        self.written_keys: list[str] = []
        self.lock = threading.RLock()
        self.address = f"127.0.0.1:{self.server_port}"
        self.env = {"AWS_ENDPOINT_URL": f"http://{self.address}", "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1"}
        self.env |= {"AWS_ACCESS_KEY_ID": "testkey", "AWS_SECRET_ACCESS_KEY": "testsecret"}

    def put(self, key: str, data: bytes) -> None:
        self.set(key, Object(lambda: len(data), lambda: data, hashlib.md5(data).hexdigest(), time.time()))

    def delete(self, key: str) -> None:
        self.set(key, None)

    def set(self, key: str, value: Object | None) -> None:
        with self.lock:
            if key not in self.written:
                bisect.insort(self.written_keys, key)
            self.written[key] = value

    def get(self, key: str) -> Object | None:
        with self.lock:
            return next((found for name, found in self.objects(key, key) if name == key), None) if key not in self.written else self.written[key]

    def objects(self, prefix: str, start: str) -> Iterator[tuple[str, Object]]:
        """The objects with this prefix, in order, from the key `start` on."""
        start = max(prefix, start)

        def computed(series: Series) -> Iterator[tuple[str, Object | None]]:
            for number in range(bisect.bisect_left(range(series.count), start, key=series.key), series.count):
                if (key := series.key(number)) not in self.written:
                    yield key, series.object(number)

        keys = (self.written_keys[at] for at in range(bisect.bisect_left(self.written_keys, start), len(self.written_keys)))
        sources = [computed(series) for series in self.series if series.prefix.startswith(prefix) or prefix.startswith(series.prefix)]
        for key, found in heapq.merge(((key, self.written[key]) for key in keys), *sources, key=lambda entry: entry[0]):
            if not key.startswith(prefix):
                return
            if found:
                yield key, found

    def page(self, prefix: str, delimiter: str, after: str, limit: int) -> list[tuple[str, Object | None]]:
        """Up to `limit` keys and common prefixes that sort after `after`. A common prefix has no object."""
        entries: list[tuple[str, Object | None]] = []
        with self.lock:
            objects = self.objects(prefix, after + "\0" if after else "")
            while len(entries) < limit and (entry := next(objects, None)):
                end = entry[0].find(delimiter, len(prefix)) if delimiter else -1
                if end < 0:
                    entries.append(entry)
                    continue
                common = entry[0][: end + len(delimiter)]
                if common > after:
                    entries.append((common, None))
                objects = self.objects(prefix, common + LAST)
        return entries

    def take_counts(self) -> collections.Counter[str]:
        """Clears `requests`, and returns their sums: `LIST`, `GET`, `HEAD`, `requests`, `listed` and `bytes`."""
        counts: collections.Counter[str] = collections.Counter()
        taken = self.requests[:]
        del self.requests[: len(taken)]
        for request in taken:
            counts.update({request.verb: 1, "requests": 1, "listed": request.listed, "bytes": request.bytes})
        return counts


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MockStore

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        bucket, _, key = urllib.parse.unquote(url.path)[1:].partition("/")
        is_listing = not key and self.command == "GET"
        headers: dict[str, str] = {}
        status, listed, body = 200, 0, b""
        try:
            if bucket != "lake":
                raise Refusal(404, "NoSuchBucket")
            if is_listing:
                listed, body = self.listing(query)
            elif key:
                status, headers, body = self.read(key)
        except Refusal as refusal:
            status, body = refusal.status, f"<Error><Code>{refusal.code}</Code></Error>".encode()
        sent = body if self.command == "GET" else b""
        self.server.requests.append(Request("LIST" if is_listing else self.command, query.get("prefix", key), status, listed, len(sent)))
        time.sleep(self.server.delay_s)
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(body))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(sent)

    do_HEAD = do_GET

    def listing(self, query: dict[str, str]) -> tuple[int, bytes]:
        token = query.get("continuation-token")
        try:
            limit = min(int(query.get("max-keys", PAGE_KEYS)), PAGE_KEYS)
            after = base64.b16decode(token).decode() if token else query.get("start-after", "")
        except ValueError as error:
            raise Refusal(400, "InvalidArgument") from error
        if limit < 0 or query.get("list-type") != "2":
            raise Refusal(400, "InvalidArgument")
        entries = self.server.page(query.get("prefix", ""), query.get("delimiter", ""), after, limit + 1)
        is_truncated = 0 < limit < len(entries)
        del entries[limit:]
        is_encoded = query.get("encoding-type") == "url"
        text: Callable[[str], str] = (lambda name: urllib.parse.quote_plus(name, safe="/")) if is_encoded else escape
        parts = [f"<Name>lake</Name><Prefix>{text(query.get('prefix', ''))}</Prefix>"]
        parts += [f"<NextContinuationToken>{base64.b16encode(entries[-1][0].encode()).decode()}</NextContinuationToken>"] if is_truncated else []
        parts += [f"<KeyCount>{len(entries)}</KeyCount><MaxKeys>{limit}</MaxKeys><IsTruncated>{str(is_truncated).lower()}</IsTruncated>"]
        parts += ["<EncodingType>url</EncodingType>"] if is_encoded else []
        parts += [
            f"<Contents><Key>{text(key)}</Key><LastModified>{time.strftime('%Y-%m-%dT%H:%M:%S.000Z', time.gmtime(found.modified_at_s))}</LastModified>"
            f"<ETag>&quot;{found.etag}&quot;</ETag><Size>{found.size()}</Size><StorageClass>STANDARD</StorageClass></Contents>"
            for key, found in entries if found
        ]
        parts += [f"<CommonPrefixes><Prefix>{text(key)}</Prefix></CommonPrefixes>" for key, found in entries if not found]
        return len(entries), f'<?xml version="1.0" encoding="UTF-8"?>\n<ListBucketResult>{"".join(parts)}</ListBucketResult>'.encode()

    def read(self, key: str) -> tuple[int, dict[str, str], bytes]:
        found = self.server.get(key)
        if not found:
            raise Refusal(404, "NoSuchKey")
        headers = {"ETag": f'"{found.etag}"', "Last-Modified": email.utils.formatdate(found.modified_at_s, usegmt=True), "Accept-Ranges": "bytes"}

        def matches(tags: str) -> bool:
            return any(tag.strip(' "') in ("*", found.etag) for tag in tags.split(","))

        if not matches(self.headers.get("If-Match", "*")):
            raise Refusal(412, "PreconditionFailed")
        if matches(self.headers.get("If-None-Match", "")):
            return 304, headers, b""
        size = found.size()
        status, start, end = 200, 0, size
        # S3 ignores a range that is malformed, reversed or one of several.
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)|bytes=-(\d+)", self.headers.get("Range", ""))
        if wanted and not (wanted[2] and int(wanted[2]) < int(wanted[1])):
            start = int(wanted[1]) if wanted[1] else max(0, size - int(wanted[3]))
            end = min(int(wanted[2]) + 1, size) if wanted[2] else size
            if start >= size:
                raise Refusal(416, "InvalidRange")
            status = 206
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
        return status, headers | {"Content-Length": str(end - start)}, found.data()[start:end] if self.command == "GET" else b""

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextlib.contextmanager
def mock_store(delay_s: float = 0) -> Iterator[MockStore]:
    with MockStore(delay_s) as store:
        threading.Thread(target=store.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()
