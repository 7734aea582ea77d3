"""A broker group keeps a long retention that its settings no longer state."""

import asyncio
import contextlib

import pytest

from broker.backup.restore import restore_replica
from broker.replicated.live_settings import stored_settings
from dledger.codes import RequestCode
from dledger.config import change_config
from store.state.feature_tables import SETTINGS
from tests.integration.broker.test_backup import back_up
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    config_for,
    replica_entries,
    serving_leader,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def configs_in(directory):
    entries = replica_entries(3)
    return [config_for(directory, entry["id"], entries) for entry in entries]


@contextlib.asynccontextmanager
async def leader_of(configs, retention=None):
    changes = {"store.retention_hours": retention} if retention else {}
    brokers = {it.replica_id: InspectableBroker(change_config(it, changes)) for it in configs}
    try:
        for broker in brokers.values():
            await broker.start()
        yield await serving_leader(brokers)
    finally:
        await asyncio.gather(*[broker.stop() for broker in brokers.values()])


def hours(broker):
    return broker._services.context.config.store.retention_hours


async def recorded(broker, value):
    await until(lambda: broker.store.rows.get(SETTINGS, b"recorded.retention_hours") == value)


@pytest.mark.parametrize(("stated", "then"), [(168.0, 168.0), (72.0, 72.0), (1.0, 72.0)])
async def test_only_a_stated_value_shortens_the_retention(tmp_path, stated, then):
    configs = configs_in(tmp_path)
    async with leader_of(configs, "30d") as leader:
        await recorded(leader, b"720.0")
    async with leader_of(configs) as leader:
        assert hours(leader) == 720
        assert stored_settings(leader.store.rows) == {}
    async with leader_of(configs, str(stated)) as leader:
        assert hours(leader) == stated
        await recorded(leader, str(then).encode())
    async with leader_of(configs) as leader:
        assert hours(leader) == then


async def test_a_change_at_run_time_overrides_the_record_until_it_is_undone(tmp_path):
    configs = configs_in(tmp_path)
    async with leader_of(configs, "30d") as leader:
        await recorded(leader, b"720.0")
    async with leader_of(configs) as leader:
        client = TestClient(leader.address)
        for value, expected in [(b"1h", 1), (b"default", 720)]:
            body = b"store.retention_hours=" + value
            await client.call(RequestCode.UPDATE_BROKER_CONFIG, body=body)
            assert hours(leader) == expected
        await client.close()


async def test_a_restored_broker_group_has_the_retention_of_the_backup(tmp_path):
    async with leader_of(configs_in(tmp_path / "old"), "30d") as leader:
        await recorded(leader, b"720.0")
        client = TestClient(leader.address)
        await back_up(leader, client, tmp_path / "backup")
        await client.close()
    configs = configs_in(tmp_path / "new")
    for config in configs:
        restore_replica(tmp_path / "backup", config, restored_ms=1_800_000_000_000)
    async with leader_of(configs) as leader:
        assert hours(leader) == 720
