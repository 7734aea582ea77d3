"""Tests that a broker group raises its feature level only when all replicas support it."""

import asyncio

import pytest

from broker.cluster import raft_setup
from broker.replicated import feature_levels
from broker.replicated.commands import encode_commit_offsets, encode_entry
from broker.replicated.feature_levels import OLDEST_SERVED
from broker.replicated.topic_groups import ReleaseTopic
from dledger.codes import EXT_REFUSAL
from dledger.codes import RequestCode as Code
from dledger.errors import PeerRefusedError, StoreError
from dledger.message import Property
from dledger.remoting.bodies.migration import encode_body
from dledger.teams import TeamChange
from tests.integration.access.test_lite_isolation import create_parent, subscribe
from tests.support.brokers import broker_group, ready_leader, serving_leader, single_broker
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_fully_upgraded_group_reaches_the_newest_feature_level(tmp_path):
    async with broker_group(tmp_path) as brokers:
        await until(
            lambda: {b.store.level for b in brokers.values()} == {feature_levels.NEWEST},
            "the level is raised everywhere",
        )


def run_at_levels(monkeypatch, levels):
    """Make replicas announce the levels of other releases, which admit any peer."""
    real = raft_setup.RaftNode

    def node(**arguments):
        if (level := levels.get(arguments["replica_id"])) is not None:
            arguments |= {"level": level, "level_min": 0}
        return real(**arguments)

    monkeypatch.setattr(raft_setup, "RaftNode", node)


async def test_one_older_replica_holds_the_feature_level_back(tmp_path, monkeypatch):
    run_at_levels(monkeypatch, {"broker-a-0": OLDEST_SERVED})
    async with broker_group(tmp_path) as brokers:
        leader = await serving_leader(brokers)
        await until(lambda: all(leader.raft.levels.values()), "both have said hello")
        await asyncio.sleep(3 * raft_setup.LEVEL_CHECK_S)
        assert {b.store.level for b in brokers.values()} == {OLDEST_SERVED}


async def test_a_leader_raises_the_level_before_it_serves(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.server.raise_level", lambda *_: asyncio.Event().wait())
    async with broker_group(tmp_path, 1) as brokers:
        assert (await serving_leader(brokers)).store.level == feature_levels.NEWEST


@pytest.mark.parametrize("level", range(OLDEST_SERVED))
async def test_a_replica_of_an_old_release_cannot_stop_an_upgraded_group(tmp_path, level):
    async with broker_group(tmp_path) as brokers:
        leader = await ready_leader(brokers)
        peer = next(each for each in brokers.values() if each is not leader).raft.identity
        with pytest.raises(PeerRefusedError, match=r"stop all replicas .* upgrade them all, then"):
            leader.raft.admit(peer._replace(level=level))
        assert leader.raft.is_serving


@pytest.mark.steady_time
def test_an_unsupported_feature_level_raises_an_error():
    feature_levels.check_level(feature_levels.NEWEST)
    with pytest.raises(StoreError, match="a newer program has written here"):
        feature_levels.check_level(feature_levels.NEWEST + 1)


@pytest.fixture
def at_older_level(older_release, monkeypatch):
    monkeypatch.setattr("tests.support.brokers.NEWEST", older_release)


@pytest.mark.usefixtures("at_older_level")
async def test_a_command_of_a_higher_level_is_not_proposed(tmp_path):
    async with single_broker(tmp_path) as (broker, _):
        with pytest.raises(feature_levels.LevelTooLowError, match="RELEASE_TOPIC requires"):
            await broker.raft.submit(encode_entry(ReleaseTopic("t", "g")))


@pytest.mark.usefixtures("at_older_level")
async def test_a_clone_at_a_lower_level_omits_the_retries_of_its_source(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        for topic in ("t", "%RETRY%blue"):
            await client.create_topic(topic, queues=1)
            await broker.raft.submit(encode_commit_offsets([("blue", topic, 0, 0)]))
        groups = {"srcGroup": "blue", "destGroup": "green", "offline": "true"}
        assert (await client.call(Code.CLONE_GROUP_OFFSET, groups)).code == 0
        assert broker.store.consumer_offsets("green") == {("t", 0): 0}


@pytest.mark.usefixtures("at_older_level")
async def test_a_lower_level_neither_purges_a_lite_topic_nor_replays_to_one_group(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await create_parent(client, "p")
        await subscribe(client, "p", "g", "a")
        await until(lambda: broker.store.group("g"))
        purge = await client.call(
            Code.PURGE_LITE_TOPIC, {"topic": "p", "liteTopic": "a", "offset": 1}
        )
        assert "purging a lite topic requires" in purge.remark
        properties = {Property.LITE_TOPIC: "a", Property.RETRY_TOPIC: "p"}
        replay = await client.send("%RETRY%g", b"x", properties=properties)
        assert "--to topic" in replay.remark and EXT_REFUSAL not in replay.ext


@pytest.mark.usefixtures("at_older_level")
async def test_a_team_is_refused_while_a_replica_would_ignore_it(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.teams.handlers._LEVEL_POLL_S", 0)
    async with single_broker(tmp_path) as (_, client):
        response = await client.call(Code.SET_TEAM, {}, encode_body(TeamChange("shop")))
        assert "a team requires feature level 4" in response.remark
