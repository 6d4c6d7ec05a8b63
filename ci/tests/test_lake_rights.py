"""No form of a URL, and no edited ticket, reads more than a role allows."""

import json

import conftest
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from access import Authority, new_token, section
from adbc_driver_flightsql.dbapi import Error as SqlError
from bucket import bucket, put
from doors import cluster, write
from lakes.parts import at_keys
from source_states import wait_until_checked
from test_access import User

# The role may read the first two. Keys that tickets are edited to have the length of the first.
FILES = at_keys("risk/aa/bb/trips.parquet", "risk/[x].parquet", "risky/a/bb/trips.parquet", "risk.parquet", "hr/pays.parquet", "hr/_delta_log/0.parquet")


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rights")
    authority, (secret, digest) = Authority(directory), new_token()
    with bucket() as store:
        roots = {"s3": put(store, "t", FILES), "file": write(directory / "t", FILES)}
        # Where a directory would be, only a store can have an object too.
        put(store, "t", {"risk": FILES["hr/pays.parquet"]})
        role = {"name": "risk", "read": [f"{root}/risk/" for root in roots.values()], "tokens": {"etl": digest}}
        (directory / "server.toml").write_text(section([role], authority))
        with cluster(conftest, 1, "--source", "s3://lake/", "--source", f"{roots['file']}/", "--config", directory / "server.toml", env=store.env) as [server]:
            wait_until_checked(server, token=secret, ca=authority.ca)
            store.listed.clear()
            user = User(server, authority, secret)
            user.roots = roots | {"s3a": "s3a://lake/t"}
            yield user
    assert all(key.startswith("t/risk/") for key in store.opened | store.listed), (store.opened, store.listed)


@pytest.fixture(params=["s3a", "file", pytest.param("s3", marks=pytest.mark.slow)])
def root(request, user):
    return user.roots[request.param]


def doors(user):
    return [
        user.scan,
        user.info,
        lambda url: user.act("info", url=url),
        lambda url: user.scan(json.dumps({"url": url, "columns": ["id BIGINT"]})),
        lambda url: user.sql(f"SELECT id FROM '{url}'"),
    ]


@pytest.mark.parametrize(("way", "rows"), [("risk", 2), ("risk/", 2), ("risk/aa", 1), ("risk/a*/", 1), ("risk/[x].parquet", 1), ("risk/**", 2)])
@pytest.mark.quick(every=5)
def test_every_form_reads_the_own_prefix(user, root, way, rows):
    assert user.scan(f"{root}/{way}") == user.info(f"{root}/{way}").total_records == rows
    assert user.sql(f"SELECT count(*) FROM '{root}/{way}'") == [(rows,)]


@pytest.mark.parametrize(
    "way",
    [
        "",
        "risky",
        "risky/",
        "ris",
        "risk.parquet",
        "risk?",
        "risk*",
        "risk*/",
        "risk[y]/",
        "risk{,y}",
        "*/",
        "hr",
        "risk/..",
        "risk/../hr",
        "risk/./../hr/",
        "risk/%2e%2e/hr",
        "risk/%2E./hr/",
        "risk%2F..%2Fhr",
        "risk/*/../../hr/",
        "risk//../hr/",
    ],
)
@pytest.mark.quick("s3a-*")
def test_ways_out_are_denied(user, root, way):
    for door in doors(user):
        with pytest.raises((flight.FlightUnauthorizedError, SqlError)) as refusal:
            door(f"{root}/{way}".removesuffix("/" if not way else ""))
        assert "Delta" not in str(refusal.value) and "pays" not in str(refusal.value)


@pytest.mark.parametrize(
    "way", ["risk/..%2Fhr%2Fpays.parquet", "risk/{..,x}/hr/pays.parquet", "risk/[.][.]/hr/", "risk/.*/hr/", "risk/{../hr,x}/*", "risk/..\\hr"]
)
def test_ways_that_only_look_like_ways_out_find_nothing(user, root, way):
    for door in doors(user):
        with pytest.raises((flight.FlightUnauthorizedError, pa.ArrowKeyError, pa.ArrowInvalid, SqlError)):
            door(f"{root}/{way}")


@pytest.mark.parametrize("url", ["s3://lake", "s3a://lake", "s3a://lake/", "s3://lake*", "s3://lakes"])
def test_the_bucket_alone_is_denied(user, url):
    with pytest.raises(flight.FlightUnauthorizedError):
        user.scan(url)


@pytest.mark.parametrize(
    "key",
    [
        "risky/a/bb/trips.parquet",
        "risk/.././hr/pay.parquet",
        "risk/../hr//pays.parquet",
        "risk/%2e%2e/hr/p.parquet",
        "risk/../risky/a/bb/trips",
        "ris?/aa/bb/trips.parquet",
    ],
)
@pytest.mark.parametrize("scan", ["risk/", "risk/aa/bb/trips.parquet"])
def test_an_edited_ticket_is_denied(user, root, scan, key):
    own = b"risk/aa/bb/trips.parquet"
    [ticket] = [endpoint.ticket.ticket for endpoint in user.info(f"{root}/{scan}").endpoints if own in endpoint.ticket.ticket]
    assert user.client.do_get(flight.Ticket(ticket), user.options).read_all().num_rows
    assert len(key) == len(own)
    before, _, after = ticket.rpartition(own)
    for forged in (ticket.replace(own, key.encode()), before + key.encode() + after):
        with pytest.raises(flight.FlightUnauthorizedError):
            user.client.do_get(flight.Ticket(forged), user.options).read_all()
