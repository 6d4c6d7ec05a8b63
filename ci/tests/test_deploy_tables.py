"""The Helm chart declares tables as the server's configuration does."""

from test_deploy import OPEN, helm, printed_config, render

SALES = {"url": "s3://lake/sales/", "columns": ["id BIGINT", "net DECIMAL(12, 2)"], "partitioned_by": ["day DATE"]}


def test_the_server_takes_declared_tables(tmp_path):
    toml = render({**OPEN, "tables": {"trips": "s3://lake/trips/", "sales": SALES}})["Secret", "flightcache"]["stringData"]["flightcache.toml"]
    config = printed_config(toml, tmp_path, FLIGHTCACHE_GOSSIP="127.0.0.1:50053", FLIGHTCACHE_ADVERTISE="grpc+tcp://node:50051")
    assert config["tables"] == {"trips": "s3://lake/trips/", "sales": SALES}


def test_the_chart_refuses_a_table_without_a_url_or_with_an_unknown_key():
    for table in [{"columns": ["id BIGINT"]}, {**SALES, "partitions": []}, 7]:
        refused = helm({"tables": {"sales": table}})
        assert refused.returncode != 0 and "sales" in refused.stderr
