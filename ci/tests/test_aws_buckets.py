"""Regions, endpoints, requester pays, S3 Express, and the habits of other stores that speak S3's protocol."""

import itertools
import json

import pytest
from aws.cloud import CLOSED, ROWS, bucket, failure, numbers, parquet, source
from aws.fixtures import cloud_fixture  # noqa: F401
from aws.mock import Refusal
from aws.s3 import Bucket, get_object, is_listing
from doors import ERRORS
from pyarrow.flight import FlightUnauthorizedError as Denied
from source_states import wait_until_checked

EXPRESS = "fast--use1-az4--x-s3"

# Regions


@pytest.mark.parametrize("redirect", [301, 307, 400, "body"])
@pytest.mark.quick("301", "body")
def test_buckets_in_two_regions_need_no_setting(cloud, redirect):
    regions = {"paris": "eu-west-3", "tokyo": "ap-northeast-1"}
    cloud.s3.buckets = {name: bucket([len(region)], region=region, redirect=redirect) for name, region in regions.items()}
    server = cloud.start(cloud.user.env, *(source(f"s3://{name}/") for name in regions))
    assert {state["state"] for state in wait_until_checked(server).values()} == {"up"}
    for (name, region), key in itertools.product(regions.items(), ("t/0.parquet", "t/")):
        assert numbers(server, f"s3://{name}/{key}") == [len(region)]
    assert sorted(request.path for request in cloud.s3.requests if request.region == "us-east-1") == ["/paris", "/tokyo"]


def test_a_bucket_that_moves_is_followed(cloud):
    server = cloud.start(cloud.user.env | {"AWS_REGION": "us-east-1"})
    for region in ("us-east-1", "eu-west-3", "us-east-1"):
        cloud.s3.buckets["lake"].region = region
        assert numbers(server) == numbers(server, "s3://lake/t/") == ROWS


@pytest.mark.parametrize("regions", [["eu-west-1", "eu-west-2", "eu-west-3"], ["not a/region"]], ids=["endless", "malformed"])
def test_a_redirect_is_followed_once_at_most(cloud, regions):
    named = itertools.cycle(regions)

    def redirect(request):
        if not is_listing(request):
            raise Refusal(301, "PermanentRedirect", "Use the bucket's endpoint.", {"x-amz-bucket-region": next(named)})

    cloud.s3.intercept = redirect
    server = cloud.start(cloud.user.env)
    wait_until_checked(server)
    assert "PermanentRedirect" in failure(server, ERRORS)
    assert len(cloud.s3.reads()) == min(len(regions), 2)


@pytest.mark.parametrize(
    ("env", "options"),
    [
        ({"AWS_DEFAULT_REGION": "eu-west-3"}, {}),
        ({"AWS_REGION": "eu-west-3", "AWS_DEFAULT_REGION": "us-west-2"}, {}),
        ({"AWS_REGION": "us-west-2"}, {"region": "eu-west-3"}),
    ],
)
def test_released_region_settings_sign_the_first_request(cloud, env, options):
    cloud.s3.buckets["lake"].region = "eu-west-3"
    cloud.configure({"default": {"region": "sa-east-1"}})
    assert numbers(cloud.start(cloud.user.env | env, source(**options))) == ROWS
    assert {request.region for request in cloud.s3.reads()} == {"eu-west-3"}


# Endpoints


def test_released_endpoint_variables(cloud):
    cloud.configure({"default": {"endpoint_url": CLOSED}})
    for env in ({"AWS_ENDPOINT_URL": None, "AWS_ENDPOINT": cloud.s3.url}, {"AWS_ENDPOINT_URL": CLOSED, "AWS_ENDPOINT_URL_S3": cloud.s3.url + "/"}):
        assert numbers(cloud.start(cloud.user.env | env)) == ROWS


def test_released_variables_that_shape_a_request(cloud):
    cloud.s3.virtual_host = "lake"
    env = {"AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true", "AWS_UNSIGNED_PAYLOAD": "true", "AWS_USER_AGENT": "firm/1", "AWS_BUCKET": "ignored"}
    env |= {"AWS_CONNECT_TIMEOUT": "20s", "AWS_TIMEOUT": "1m", "AWS_POOL_IDLE_TIMEOUT": "5s", "AWS_HTTP1_ONLY": "true", "AWS_CHECKSUM_ALGORITHM": "sha256"}
    assert numbers(cloud.start(cloud.user.env | env), "s3://lake/t/") == ROWS
    sent = {(request.path, request.headers["x-amz-content-sha256"], request.headers["user-agent"]) for request in cloud.s3.reads()}
    assert sent == {("/t/0.parquet", "UNSIGNED-PAYLOAD", "firm/1")}


def test_a_sources_endpoint_wins_over_every_variable(cloud):
    own = cloud.new_s3([7])
    spellings = ["endpoint", "endpoint_url", "aws_endpoint", "aws_endpoint_url", "aws_endpoint_url_s3"]
    own.buckets = {f"b{at}": bucket([7]) for at in range(len(spellings))}
    env = cloud.user.env | dict.fromkeys(["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"], cloud.s3.url)
    server = cloud.start(env, source(), *(source(f"s3://b{at}/", **{option: own.url}) for at, option in enumerate(spellings)))
    assert numbers(server) == ROWS
    assert all(numbers(server, f"s3://{name}/t/") == [7] for name in own.buckets)
    assert all(request.path.startswith("/lake") for request in cloud.s3.requests)


# Requester pays


@pytest.mark.parametrize(("env", "options"), [({"AWS_REQUEST_PAYER": "requester"}, {}), ({"AWS_REQUEST_PAYER": "true"}, {}), ({}, {"request_payer": "true"})])
def test_requester_pays(cloud, env, options):
    cloud.s3.buckets["lake"].requester_pays = True
    assert numbers(cloud.start(cloud.user.env | env, source(**options)), "s3://lake/t/") == ROWS


def test_a_server_does_not_pay_unless_told_to(cloud):
    cloud.s3.buckets["lake"].requester_pays = True
    assert "requester pays" in failure(cloud.start(cloud.user.env), Denied)


# S3 Express


@pytest.fixture
def express(cloud):
    cloud.s3.buckets[EXPRESS] = Bucket({f"t/{name}-{n}.parquet": parquet([n]) for name, n in zip("aaabbb", range(6), strict=True)}, page_size=2)
    return cloud.s3.buckets[EXPRESS]


@pytest.mark.parametrize("options", [{}, {"s3_express": "true"}], ids=["by-name", "by-option"])
def test_s3_express_reads_with_one_session(cloud, express, options):
    server = cloud.start(cloud.iam.session("role").env, source(f"s3://{EXPRESS}/", **options))
    assert server.scan(f"s3://{EXPRESS}/t/")["n"].to_pylist() == list(range(6)), "in the order of their keys"
    assert numbers(server, f"s3://{EXPRESS}/t/b-*.parquet") == [3, 4, 5]
    assert len([request for request in cloud.s3.requests if "session" in request.query]) == 1
    assert {request.status for request in cloud.s3.requests} <= {200, 206, 304, None}


def test_s3_express_replaces_a_session_that_has_expired(cloud, express):
    server = cloud.start(cloud.user.env, source(f"s3://{EXPRESS}/"))
    assert numbers(server, f"s3://{EXPRESS}/t/a-1.parquet") == [1]
    cloud.iam.expire_sessions()
    assert numbers(server, f"s3://{EXPRESS}/t/a-2.parquet") == [2]


def test_s3_express_names_the_permission_for_sessions(cloud, express):
    cloud.s3.intercept = lambda request: cloud.s3.refuse(Refusal(403, "AccessDenied", "Access Denied"))
    assert "s3express:CreateSession" in failure(cloud.start(cloud.user.env, source(f"s3://{EXPRESS}/")), Denied, f"s3://{EXPRESS}/t/")


def test_s3_express_follows_a_delta_log_without_ordered_listings(cloud, express):
    schema = json.dumps({"type": "struct", "fields": [{"name": "n", "type": "long", "nullable": True, "metadata": {}}]})
    metadata = {"id": "t", "format": {"provider": "parquet", "options": {}}, "schemaString": schema, "partitionColumns": [], "configuration": {}}
    first = [{"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}, {"metaData": metadata}]
    server = cloud.start(cloud.user.env, source(f"s3://{EXPRESS}/"))
    for version, (key, data) in enumerate(list(express.objects.items())):
        add = {"path": key.removeprefix("t/"), "size": len(data), "partitionValues": {}, "modificationTime": 0, "dataChange": True}
        actions = [*(first if version == 0 else []), {"add": add}]
        express.objects = express.objects | {f"t/_delta_log/{version:020}.json": "\n".join(map(json.dumps, actions)).encode()}
        if version % 2:
            assert numbers(server, f"s3://{EXPRESS}/t/") == list(range(version + 1))


# Other stores


def test_200_for_a_range_that_covers_the_object(cloud):
    cloud.s3.buckets["lake"].sends_200_for_a_covering_range = True
    assert numbers(cloud.start(cloud.user.env)) == ROWS
    assert cloud.s3.reads()[0].status == 200 and "range" in cloud.s3.reads()[0].headers


def test_200_for_a_part_of_an_object_is_never_taken_for_that_part(cloud):
    many = list(range(200_000))
    cloud.s3.buckets["lake"].objects["t/0.parquet"] = parquet(many, row_group_size=50_000, compression="none")

    def ignore_the_range(request):
        return None if is_listing(request) else get_object(cloud.s3.buckets["lake"], "t/0.parquet", {})

    cloud.s3.intercept = ignore_the_range
    assert "range" in failure(cloud.start(cloud.user.env, flags=["--store-retries", "0"]), ERRORS).lower()


def test_etags_without_quotes_in_listings_are_the_same_version(cloud):
    many = list(range(200_000))
    lake = cloud.s3.buckets["lake"] = bucket(many, quotes_listed_etags=False)
    server = cloud.start(cloud.user.env)
    assert numbers(server, "s3://lake/t/") == many
    before = len(cloud.s3.reads())
    assert numbers(server, "s3://lake/t/") == many and cloud.s3.reads()[before:] == []
    assert numbers(server) == many and [request.status for request in cloud.s3.reads()[before:]] == [304]
    lake.objects["t/0.parquet"] = parquet([7])
    assert numbers(server, "s3://lake/t/") == [7]
