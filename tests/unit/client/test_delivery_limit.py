"""The lookup of a task queue's delivery limit in several broker groups."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from dledger import GroupConfig
from dledger.client import workqueue
from tests.support.virtual_loop import run_virtual


@pytest.mark.parametrize(
    ("config", "limit"), [(GroupConfig(name="q", retry_max=1), 2), (None, None)]
)
def test_any_broker_group_with_the_consumer_group_gives_the_limit(monkeypatch, config, limit):
    async def group_config(_session, broker_name, _queue):
        await asyncio.sleep(60 if broker_name == "a" else 0)
        return config

    async def main():
        client = workqueue.WorkQueueClient({"nameserver": "127.0.0.1:1"}, "q")
        client.session.require_broker_names = AsyncMock(return_value=["a", "b"])
        assert await client.fetch_delivery_limit("q") == limit

    monkeypatch.setattr(workqueue, "group_config", group_config)
    run_virtual(main())


@pytest.mark.parametrize("outdated", [None, GroupConfig(name="q", consume_enable=False)])
async def test_a_broker_group_that_has_missed_a_limit_gets_only_that(monkeypatch, outdated):
    async def extend_groups(name, changed):
        [configs[name]] = changed

    configs = {"a": outdated, "b": GroupConfig(name="q", retry_max=9)}
    lookup = AsyncMock(side_effect=lambda _session, name, _queue: configs[name])
    monkeypatch.setattr(workqueue, "group_config", lookup)
    client = workqueue.WorkQueueClient({"nameserver": "127.0.0.1:1"}, "q")
    client.session.require_broker_names = AsyncMock(return_value=["a", "b"])
    client.admin.topology = lambda: AsyncMock(extend_groups=extend_groups)
    await client.limit_deliveries("q", 10)
    found = [(each.retry_max, each.consume_enable) for each in configs.values()]
    assert found == [(9, outdated is None), (9, True)]
