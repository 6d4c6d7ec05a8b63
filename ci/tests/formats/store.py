"""The bucket `lake` in memory, with a record of every request in order."""

import contextlib
import pathlib
import re
import urllib.parse

import bucket


class Handler(bucket.Handler):
    def do_GET(self):
        url = urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).removeprefix("/lake/")
        query = dict(urllib.parse.parse_qsl(url.query))
        self.server.requests.append(f"LIST {query.get('prefix', '')}" if "list-type" in query else f"{self.command} {key}")
        start = re.match(r"bytes=(\d+)-", self.headers.get("Range", ""))
        if start and key in self.server.objects and int(start[1]) >= len(self.server.objects[key]):
            return self.respond(416, body=b"<Error><Code>InvalidRange</Code></Error>")
        return super().do_GET()

    do_HEAD = do_GET


@contextlib.contextmanager
def recording_bucket(objects=()):
    """A `bucket.bucket()`. Its `requests` are texts such as `GET t/a.parquet` and `LIST t/`."""
    with bucket.bucket() as store:
        store.RequestHandlerClass = Handler
        store.requests = []
        store.objects.update(objects)
        yield store


def key_of(url):
    """The key of an object in `store.objects`. For another bucket than `lake` it is `/BUCKET/KEY`."""
    return re.sub("^s3[an]?:/", "", url).removeprefix("/lake/")


def put(store, url, data):
    """Writes a local file or an object."""
    if url.startswith("file:"):
        path = pathlib.Path(url.removeprefix("file:"))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    else:
        store.objects[key_of(url)] = data


def drop(store, url):
    """Deletes all objects of a directory."""
    for key in [key for key in store.objects if key.startswith(f"{key_of(url)}/")]:
        del store.objects[key]


def is_data_file(request):
    return request.endswith(".parquet") and "_delta_log" not in request


def data_files_opened(store):
    return {key for key in store.opened if is_data_file(key)}
