"""What is revoked stays revoked: under races, after outages, and beside released nodes. `names/records/model.rs` has the random cases."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import ROOT, Server
from doors import until
from tenants import VISIBLE_ROWS, Team, User, write_lake

QUERY = "SELECT id FROM orders WHERE tenant = 'acme'"
COUNT = "SELECT count(*) FROM recorded"


@pytest.fixture
def pair(tmp_path):
    """Two nodes with data directories, which have not started yet."""
    pair = Team(tmp_path, write_lake(tmp_path / "lake", 1, 2), 2, (), {})
    pair.flags = [(*flags, "--data-directory", tmp_path / str(at)) for at, flags in enumerate(pair.flags)]
    yield pair
    kill(pair)


def kill(team):
    while team.nodes:
        node = team.nodes.pop()
        node.process.kill()
        node.process.wait()


def start(team, *nodes):
    """Kills all nodes, and starts these."""
    kill(team)
    flags = team.flags
    team.flags = [flags[at] for at in nodes]
    team.start()
    team.flags = flags


def grants(team, node=0):
    return [row[2:] for row in team.user("admin", node).rows("SHOW GRANTS") if row[1] == "recorded"]


def settles(team, owner, *readers):
    expected = [(owner, "OWNER"), *((role, "SELECT") for role in readers)]
    until(lambda: all(grants(team, at) == expected for at in range(len(team.nodes))), f"all nodes have {expected}")


def test_a_revoke_and_a_concurrent_grant_both_hold(pair):
    pair.start()
    pair.grant("recorded", QUERY, "acme")
    first, second = pair.user("admin", 0), pair.user("admin", 1)
    with ThreadPoolExecutor(2) as pool:
        for _ in range(8):
            list(pool.map(User.run, (first, second), ("REVOKE SELECT ON recorded FROM acme", "GRANT SELECT ON recorded TO etl")))
            for at in range(2):
                assert "not found" in pair.user("acme", at).refusal(COUNT)
            settles(pair, "steward", "etl")
            second.run("GRANT SELECT ON recorded TO acme", "REVOKE SELECT ON recorded FROM etl")
            assert pair.user("acme", 0).rows(COUNT) == [(VISIBLE_ROWS,)]


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_a_node_that_missed_a_revoke_brings_nothing_back(pair):
    pair.start()
    pair.grant("recorded", QUERY, "acme")
    start(pair, 0)
    pair.user("admin").run("REVOKE SELECT ON recorded FROM acme", "ALTER VIEW recorded OWNER TO admin")
    start(pair, 1)
    pair.user("admin").run(f"CREATE OR REPLACE VIEW recorded AS {QUERY} AND id = 0", "GRANT SELECT ON recorded TO acme, etl")
    start(pair, 1, 0)
    settles(pair, "admin", "etl")
    for at in range(2):
        assert "not found" in pair.user("acme", at).refusal(COUNT)
        assert pair.user("etl", at).rows(COUNT) == [(1,)]


def records(path):
    return json.loads(path.read_text().splitlines()[1])["tables"]


@pytest.mark.parametrize("sample", ["grants-1", "ledger-1"])
def test_a_sample_opens_and_a_released_record_brings_nothing_back(tmp_path, sample):
    data = tmp_path / "data"
    data.mkdir()
    shutil.copy(ROOT / f"ci/released/{sample}/tables.jsonl", data)
    alone = Team(tmp_path, write_lake(tmp_path / "lake", 1, 2), 1, ("--data-directory", data), {})
    try:
        alone.start()
        assert alone.user("guest").rows(COUNT) == [(VISIBLE_ROWS,)]
        alone.user("admin").run("REVOKE SELECT ON recorded FROM guest")
        kill(alone)

        # A released node that has missed the revocation sends its record, and its clock is far ahead. Without `[access]`, the test can be that node.
        stale = records(ROOT / "ci/released/grants-1/tables.jsonl")[0] | {"at": 2**50}
        alone.nodes.append(Server("--source", alone.lake, "--data-directory", data, env={}))
        alone.nodes[0].act("tables", {"tables": [stale]})
        start(alone, 0)
        assert grants(alone) == [("steward", "OWNER")] and "not found" in alone.user("guest").refusal(COUNT)
    finally:
        kill(alone)

    # That node then gets a later record in its own format.
    stored = {record["name"]: record for record in records(data / "tables.jsonl")}
    assert stored["recorded"]["at"] > stale["at"]
    assert json.loads(stored["recorded"]["url"])["grants"] == {"version": 1, "owner": "steward", "readers": []}
    assert json.loads(stored["grants://recorded"]["url"])["grants"] == 1, "record a sample of the new version, and keep reading the old ones"
