"""The requests and dollars that servers report, against what their store has seen."""

import collections
import contextlib
import json
import random
import re
import urllib.parse
from unittest import mock

import bucket
import conftest
import pyarrow as pa
import pytest
from access import digest_of, section
from counted import parquet
from doors import ERRORS, cluster, until
from source_states import admin_get, wait_until_checked
from test_sharing import Member

# S3's prices of one request, in dollars.
PRICES = {"read": 0.4e-6, "list": 5e-6, "write": 5e-6, "delete": 0}
ONE = parquet({"n": [1]})
LAKE = {f"shop/{table}/day={day}/a.parquet": ONE for table in ("orders", "parts") for day in range(3)}
ALL = ["s3://lake/"]
ROLES = {"root": {"read": ALL, "manage": True}, "bi": {"read": ALL}, "etl": {"read": ALL, "write": ALL}, "none": {}}


class Billing(bucket.Handler):
    """Counts each request by its verb. The next `failures` get a 503."""

    def serve(self):
        url = urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).removeprefix("/lake/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        verb = "list" if "list-type" in url.query else "delete" if url.query.startswith("delete") else "write" if body or url.query else "read"
        self.server.seen.append(verb)
        with contextlib.suppress(IndexError):
            return self.respond(self.server.failures.pop())
        if verb in ("list", "read"):
            return super().do_GET()
        objects, result = self.server.objects, "<R><UploadId>1</UploadId><ETag>1</ETag></R>"
        if verb == "delete":
            keys = re.findall("<Key>(.*?)</Key>", body.decode())
            result = f"<DeleteResult>{''.join(f'<Deleted><Key>{key}</Key></Deleted>' for key in keys if objects.pop(key))}</DeleteResult>"
        elif self.command == "PUT" and not url.query:
            objects[key] = body
        self.command = "GET"
        return self.respond(200, {"ETag": '"1"'}, result.encode())

    do_GET = do_HEAD = do_PUT = do_POST = serve


class Lake:
    def __init__(self, store, nodes):
        self.store, self.nodes = store, nodes
        self.root, self.bi, self.etl, self.none = (Member(nodes[0], name) for name in ROLES)

    def users(self):
        """Each user's requests, cost, and net savings in both, once they add up to what the store has seen."""
        text = "SELECT user_name, sum(store_requests) r, sum(store_cost) c, sum(saved_requests) sr, sum(saved_cost) sc FROM system.usage GROUP BY 1"
        users = {}

        def is_whole():
            users.update({row.pop("user_name").removeprefix("token:"): tuple(row.values()) for row in self.root.sql(text)})
            return sum(row[0] for row in users.values()) == len(self.store.seen)

        until(is_whole, "each request that the store has seen is charged once")
        assert sum(row[1] for row in users.values()) == pytest.approx(sum(PRICES[verb] for verb in self.store.seen))
        return users

    def charged(self, work):
        """The requests that each user is charged for some work."""
        before = self.users()
        with contextlib.suppress(*ERRORS):
            work()
        return {user: more for user, row in self.users().items() if (more := row[0] - before.get(user, [0])[0])}

    def figures(self):
        return [json.loads(admin_get(node, "/api/figures", "root")) for node in self.nodes]


@contextlib.contextmanager
def billed(directory, *flags, nodes=1):
    (directory / "secret").write_text("a secret of the cluster, long enough to be accepted\n")
    roles = [{"name": name, "tokens": {name: digest_of(name)}, **rights} for name, rights in ROLES.items()]
    (directory / "server.toml").write_text(section(roles, cluster_secret=directory / "secret"))
    flags = ("--source", "s3://lake/", "--writable", "s3://lake/out/", "--config", directory / "server.toml", *flags)
    with mock.patch.object(bucket, "Handler", Billing), mock.patch.dict("os.environ", FLIGHTCACHE_TOKEN="root"), bucket.bucket() as store:
        store.objects.update(LAKE)
        store.seen, store.failures = [], []
        with cluster(conftest, nodes, *flags, env=store.env) as servers:
            for server in servers:
                wait_until_checked(server, "root")
            yield Lake(store, servers)


@pytest.mark.parametrize(("nodes", "freshness"), [(1, "always"), pytest.param(3, "1h", marks=pytest.mark.slow)])
def test_each_request_is_charged_once_to_whoever_caused_it(tmp_path, nodes, freshness):
    with billed(tmp_path, "--freshness", freshness, nodes=nodes) as lake:
        bi, etl, orders = lake.bi, lake.etl, "s3://lake/shop/orders/"
        large = pa.table({"noise": pa.array([random.Random(1).randbytes(9 << 20)])})
        for at in range(3):
            lake.store.objects[f"more/{at}/a.parquet"] = ONE
        work = {
            "a statement": ("bi", lambda: bi.sql(f"SELECT sum(n) FROM '{orders}'")),
            "a scan with retries": ("bi", lambda: (lake.store.failures.extend([429, 429]), bi.get("s3://lake/shop/parts/"))),
            "a missing table": ("bi", lambda: bi.sql("FROM 's3://lake/nothing'")),
            "info": ("bi", lambda: bi.act("info", url="s3://lake/more/0/")),
            "ls": ("bi", lambda: bi.ls("s3://lake/shop")),
            "a definition": ("root", lambda: lake.root.sql("CREATE EXTERNAL TABLE t STORED AS PARQUET LOCATION 's3://lake/more/1/'")),
            "warm": ("root", lambda: lake.root.act("warm", url="s3://lake/more/2/")),
            "a put": ("etl", lambda: etl.put("s3://lake/out/t/", pa.table({"n": [1]}), mode="append")),
            "an insert": ("etl", lambda: etl.sql("INSERT INTO 's3://lake/out/t/' VALUES (2)")),
            "a put in parts": ("etl", lambda: etl.put("s3://lake/out/large.parquet", large, mode="replace")),
            "a delete": ("etl", lambda: etl.act("delete", url="s3://lake/out/t/", recursive=True)),
        }
        assert {name: set(lake.charged(run)) for name, (_, run) in work.items()} == {name: {user} for name, (user, _) in work.items()}
        lake.store.objects["followed/a.parquet"] = ONE
        lake.root.act("warm_rules", follow={"table": "s3://lake/followed/", "every": "1h"})
        until(lambda: "(warm rules)" in lake.users() and lake.root.act("warm_rules")[0][0]["state"] == "warm", "the rule has loaded")
        users, seen, figures = lake.users(), collections.Counter(lake.store.seen), lake.figures()
        assert users["(server)"][0] == nodes and set(seen) == set(PRICES)
        assert users["(warm rules)"][2] == -users["(warm rules)"][0]
        assert sum(node["stats"]["store_requests"] for node in figures) == seen.total()
        assert sum(node["bill"]["listings"] for node in figures) == seen["list"]
        real = next(point for point in figures[0]["sizing"]["points"] if point["scale"] == 1)
        assert (real["store_requests"], real["store_cost"]) == (seen.total(), pytest.approx(sum(row[1] for row in users.values())))
        assert real["saved_cost"] == pytest.approx(sum(row[3] for row in users.values()))


def test_savings_are_net(tmp_path):
    with billed(tmp_path, "--freshness", "always") as lake:
        for _ in range(20):
            lake.bi.get("s3://lake/shop/orders/day=0/a.parquet")
        assert lake.users()["bi"] == pytest.approx((20, 20 * PRICES["read"], 0, 0))
        for _ in range(10):
            lake.etl.get("s3://lake/shop/orders/day=0/")
        requests, cost, saved_requests, saved_cost = lake.users()["etl"]
        assert (saved_requests, saved_cost) == pytest.approx((10 - requests, 10 * PRICES["read"] - cost)) and saved_cost < 0
        # The server's check of its source is a listing too.
        stats = lake.root.act("stats")[0]
        assert (stats["saved_requests"], stats["net_saved_requests"]) == (0, saved_requests - 1)


def test_a_revalidation_in_the_background_is_charged(tmp_path):
    with billed(tmp_path, "--freshness", "400ms") as lake:
        until(lambda: lake.bi.get("s3://lake/shop/orders/") and lake.store.seen.count("list") >= 4, "the table is listed again")
        assert {user for user, row in lake.users().items() if row[0]} == {"bi", "(server)"}


def test_unknown_names_begin_few_searches(tmp_path):
    with billed(tmp_path, "--freshness", "always", "--discover") as lake:
        until(lambda: "(discovery)" in lake.users(), "the first search ends")
        one_search = lake.users()["(discovery)"][0]
        assert lake.charged(lambda: [lake.none.error("FROM missing") + str(lake.none.sql("SHOW TABLES")) for _ in range(5)]) == {}
        assert lake.charged(lambda: [lake.bi.error(f"FROM missing_{at}") for at in range(20)]) == {"(discovery)": 3 * one_search}
