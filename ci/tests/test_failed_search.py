"""A name that a failed search has missed gives that failure as its cause, and corrected credentials need no restart."""

import psycopg
import pytest
from access import digest_of, section
from aws.cloud import ROWS, failure, numbers, parquet, source
from aws.fixtures import cloud_fixture  # noqa: F401
from aws.glue import Glue
from aws.mock import Refusal
from pyarrow.flight import FlightUnauthorizedError as Denied
from tenants import User

QUERY = "SELECT sum(n) FROM trips"
FILE = ".aws/credentials"


def deny(cloud, principal):
    verify = cloud.iam.verify

    def refuse(request, services):
        verify(request, services)
        if request.keys.principal == principal:
            raise Refusal(403, "AccessDenied", "Access Denied")

    cloud.iam.verify = refuse


def test_every_door_gives_the_cause_to_those_who_may_know_it(cloud):
    rights = {"all": ["s3://laek/"], "part": ["s3://laek/shop/"], "none": []}
    roles = [{"name": name, "tokens": {name: digest_of(f"fct_{name}")}, "read": read, "manage": name == "all"} for name, read in rights.items()]
    server = cloud.start(cloud.user.env, source("s3://laek/"), section(roles), flags=("--discover", "--postgres", "127.0.0.1:0"))
    server.directory = cloud.home
    for name in rights:
        user = User(server, f"fct_{name}")
        requests = [{"url": "trips"}, QUERY, "SELECT * FROM shop.orders", "DESCRIBE trips", "SHOW COLUMNS FROM trips", "SHOW CREATE TABLE trips"]
        if name == "all":
            requests += ["REFRESH TABLE trips", f"CREATE VIEW v AS {QUERY}"]
        with user.postgres() as connection, pytest.raises(psycopg.errors.UndefinedTable) as raised:
            connection.execute(QUERY)
        status, body = user.http("/api/sql", QUERY)
        assert status == 404
        printed = [user.command(*words)[2] for words in [("sql", QUERY), ("get", "trips"), ("info", "trips")]]
        for message in [*map(user.refusal, requests), str(raised.value), body, *printed, str(user.act("sources"))]:
            assert message.count("may be missing") == (name != "none"), message
            assert ("NoSuchBucket" in message) == (name == "all"), message


@pytest.mark.parametrize("cause", ["InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "AccessDenied", "is not in the AWS config"])
def test_the_first_query_after_the_file_is_corrected_works(cloud, cause):
    wrong = {
        "InvalidAccessKeyId": cloud.user.options | {"aws_access_key_id": "AKIAWRONG"},
        "SignatureDoesNotMatch": cloud.user.options | {"aws_secret_access_key": cloud.iam.secret()},
        "ExpiredToken": cloud.iam.session("old").options,
        "AccessDenied": cloud.iam.user("stranger").options,
    }
    cloud.iam.expire_sessions()
    deny(cloud, "stranger")
    cloud.s3.buckets["lake"].objects = {"trips.parquet": parquet(ROWS)}
    cloud.configure({"work": wrong[cause]} if cause in wrong else {}, FILE)
    user = User(cloud.start({"AWS_PROFILE": "work"}, flags=("--discover",)), "")
    # These are more searches than unknown names may begin in a row.
    refusals = [user.refusal(QUERY) for _ in range(5)]
    assert all(cause in refusal for refusal in refusals) and not cloud.leaks(*refusals), refusals
    cloud.configure({"work": cloud.user.options}, FILE)
    assert user.rows(QUERY) == [(sum(ROWS),)]
    assert "may be missing" not in user.refusal("SELECT * FROM absent")


def test_a_missing_permission_renews_only_after_the_file_has_changed(cloud):
    deny(cloud, "reader")
    cloud.configure({"base": cloud.user.options, "default": {"role_arn": cloud.sts.trust("reader", "user"), "source_profile": "base"}}, FILE)
    server = cloud.start({})
    assert all("AccessDenied" in failure(server, Denied) for _ in range(3)) and len(cloud.sts.requests) == 1
    cloud.configure({"default": cloud.user.options}, FILE)
    assert numbers(server) == ROWS


def test_glue_takes_a_corrected_file(cloud):
    glue = cloud.enter_context(Glue(cloud.iam))
    cloud.configure({"default": cloud.user.options | {"aws_access_key_id": "AKIAWRONG"}}, FILE)
    user = User(cloud.start({"AWS_REGION": "us-east-1"}, source(), f'[[catalog]]\nname = "aws"\nkind = "glue"\nuri = "{glue.url}"\n'), "")
    assert "InvalidAccessKeyId" in user.refusal("SELECT sum(n) FROM aws.db.t")
    cloud.configure({"default": cloud.user.options}, FILE)
    assert user.rows("SELECT sum(n) FROM aws.db.t") == [(sum(ROWS),)]
