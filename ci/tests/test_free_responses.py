"""The bill leaves out the errors that "Billing for Amazon S3 error responses" lists as free, and no others."""

import urllib.parse

import bucket
import pyarrow as pa
import pytest
from doors import ERRORS
from putting import metric, put
from released_samples import serving
from source_states import wait_until_checked

FREE = ["301-PermanentRedirect", "400-ExpiredToken", "400-InvalidArgument", "403-SignatureDoesNotMatch", "405-MethodNotAllowed"]
PRICED = ["400-EntityTooSmall", "403-AccessDenied", "404-NoSuchBucket"]


class Refusing(bucket.Handler):
    """Responds to a request below `STATUS-CODE/` with that error, if the request has the store's `refused_method`."""

    def serve(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        error = next((error for error in FREE + PRICED if error in urllib.parse.unquote(self.path)), None)
        if error and self.command == self.server.refused_method:
            self.server.refused += 1
            status, code = error.split("-")
            self.command = "GET"
            return self.respond(int(status), body=f"<Error><Code>{code}</Code></Error>".encode())
        return super().do_GET()

    do_GET = do_PUT = serve


@pytest.fixture(scope="module")
def lake():
    with bucket.bucket() as store:
        store.RequestHandlerClass = Refusing
        with serving(store, "--writable", "s3://lake/") as server:
            wait_until_checked(server)
            yield store, server


@pytest.mark.parametrize("error", FREE + PRICED)
@pytest.mark.parametrize("verb", ["read", "list", "write"])
def test_an_error_has_a_price_unless_s3_waives_it(lake, verb, error):
    store, server = lake
    request = {
        "read": lambda: server.scan(f"s3://lake/{error}/a.parquet"),
        "list": lambda: server.scan(f"s3://lake/{error}/"),
        "write": lambda: put(server, f"s3://lake/{error}/b.parquet", pa.table({"n": [1]}), mode="replace"),
    }[verb]

    def waived():
        return {each: metric(server, f'store_waived_requests_total{{verb="{each}"}}') for each in ("read", "list", "write")}

    before = waived()
    store.refused = 0
    store.refused_method = "PUT" if verb == "write" else "GET"
    with pytest.raises(ERRORS, match=error[4:]):
        request()
    more = {each: count - before[each] for each, count in waived().items()}
    assert store.refused > 0
    assert (more[verb] > 0, sum(more.values())) == ((True, store.refused) if error in FREE else (False, 0))
