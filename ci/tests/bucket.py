"""The bucket `lake` in memory, for what SeaweedFS lacks: keys with `//`, archived objects, and an exact record of requests."""

import contextlib
import hashlib
import urllib.parse
from xml.sax.saxutils import escape

import sample_store

PAGE = 1_000
ARCHIVED = b"<Error><Code>InvalidObjectState</Code><Message>The operation is not valid for the object's storage class</Message></Error>"


class Handler(sample_store.Handler):
    disable_nagle_algorithm = True

    def do_GET(self):
        url = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        if "list-type" in query:
            return self.list(query.get("prefix", ""), query.get("continuation-token", query.get("start-after", "")), "delimiter" in query)
        self.path = urllib.parse.unquote(url.path)
        key = self.path.removeprefix("/lake/")
        self.server.opened.add(key)
        if key in self.server.archived and self.command == "GET":
            return self.respond(403, body=ARCHIVED)
        if self.server.objects.get(key) == b"" and "Range" in self.headers:
            return self.respond(416, body=b"<Error><Code>InvalidRange</Code></Error>")
        return super().do_GET()

    do_HEAD = do_GET

    def list(self, prefix, after, has_delimiter):
        self.server.listed.add(prefix)
        objects = dict(self.server.objects)
        directories = {key: key[: key.index("/", len(prefix)) + 1] for key in objects if has_delimiter and "/" in key[len(prefix) :]}
        keys = sorted({name for key in objects if key.startswith(prefix) and (name := directories.get(key, key)) > after})
        entries = [
            f"<CommonPrefixes><Prefix>{escape(key)}</Prefix></CommonPrefixes>" if has_delimiter and key.endswith("/") and key != prefix else
            f"<Contents><Key>{escape(key)}</Key><Size>{len(objects[key])}</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
            f'<ETag>"{hashlib.md5(objects[key]).hexdigest()}"</ETag></Contents>'
            for key in keys[:PAGE]
        ]
        if len(keys) > PAGE:
            entries.append(f"<IsTruncated>true</IsTruncated><NextContinuationToken>{escape(keys[PAGE - 1])}</NextContinuationToken>")
        self.respond(200, body=f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode())


@contextlib.contextmanager
def bucket():
    """`objects` has the bytes by key, and `archived` the keys that cannot be read. `opened` collects the requested keys, `listed` the prefixes."""
    with sample_store.sample_store({}) as store:
        store.RequestHandlerClass = Handler
        store.socket.listen(512)
        store.archived, store.opened, store.listed = set(), set(), set()
        yield store


def put(store, directory, files):
    store.objects.update({f"{directory}/{key}": data for key, data in files.items()})
    return f"s3://lake/{directory}"
