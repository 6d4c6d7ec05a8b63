"""The error for an unknown name has the failure of the server's search, and the class that it has without a failure."""

import flightcache
import pytest
from conftest import servers

DOORS = {
    "sql": lambda cache, name: cache.sql(f"SELECT * FROM {name}").to_arrow(),
    "query": lambda cache, name: cache.query(f"SELECT * FROM {name}").to_arrow(),
    "scan": lambda cache, name: cache.scan(name).to_arrow(),
    "table": lambda cache, name: cache.table(name),
}


@pytest.fixture(scope="module")
def misspelt(s3):
    server = servers.Server("--source", "s3://laek/", "--discover", env=s3.env)
    yield flightcache.connect(server.uri)
    server.stop()


@pytest.mark.parametrize("name", ["absent", "shop.absent"])
@pytest.mark.parametrize("door", DOORS)
def test_an_unknown_name_has_the_failure_of_the_search(cache, misspelt, door, name):
    with pytest.raises(flightcache.errors.Error) as plain:
        DOORS[door](cache, name)
    with pytest.raises(plain.type, match="tables of s3://laek/ may be missing: .*NoSuchBucket"):
        DOORS[door](misspelt, name)
    assert "may be missing" not in str(plain.value)
