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


async def test_a_broker_group_that_has_missed_a_new_limit_gets_it(monkeypatch):
    configs = [GroupConfig(name="q", retry_max=count) for count in (9, 0)]
    monkeypatch.setattr(workqueue, "group_config", AsyncMock(side_effect=configs))
    client = workqueue.WorkQueueClient({"nameserver": "127.0.0.1:1"}, "q")
    client.session.require_broker_names = AsyncMock(return_value=["a", "b"])
    client.admin.create_group = AsyncMock()
    await client.limit_deliveries("q", 10)
    client.admin.create_group.assert_awaited_once_with(configs[0])
