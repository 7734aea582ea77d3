"""Tests that the queues of a push consumer share a delivery quota."""

import asyncio
from collections import Counter
from unittest.mock import AsyncMock, Mock

from broker.capacity.quotas import PullQuotaExceededError, Quotas
from dledger import GroupConfig, MessageQueue, PushConsumerConfig
from dledger.client.consumer.assigned_queues import AssignedQueues
from dledger.client.consumer.pull_requests import Puller
from dledger.client.results import PullResult
from dledger.errors import BrokerResponseError
from dledger.model import PullStatus
from dledger.teams import Quota, Team, TeamDirectory
from tests.support.virtual_loop import run_virtual


def deliveries(monkeypatch, queue_count, lagging):
    """Count by queue for 300 s at 20 a second. Queues that do not lag have rare messages."""
    quotas = Quotas(TeamDirectory([Team("shop", ("shop",), {Quota.DELIVERY_MESSAGES: 20})]))
    group, delivered = GroupConfig(name="shop"), Counter()

    async def pull(_, queue, offset, *args, **options):
        await asyncio.sleep(0.001)
        now_s = asyncio.get_running_loop().time()
        try:
            quotas.check_pull(group, now_s)
        except PullQuotaExceededError as error:
            raise BrokerResponseError(error.response_code, str(error)) from None
        count, _ = quotas.trim_pull(group, 32, 1, now_s)
        if queue.queue_id >= lagging:
            await asyncio.sleep(5 + queue.queue_id / 10)
            count, now_s = 1, asyncio.get_running_loop().time()
        quotas.pulled(group, count, 0, now_s)
        delivered[queue.queue_id] += count
        return PullResult(PullStatus.FOUND, [], offset + count, 0, 10_000)

    async def main():
        queues = AssignedQueues(
            Mock(client_id="c"),
            "shop",
            {"t": Mock()},
            Mock(begin=AsyncMock(return_value=(0, 0, None))),
            PushConsumerConfig(),
            Mock(),
            retry_topic="",
            locks=None,
            ordered_buffer=None,
            isolation=None,
            changed=Mock(),
        )
        for queue_id in range(queue_count):
            await queues.assign(MessageQueue("t", "broker-a", queue_id))
        await asyncio.sleep(300)
        await queues.stop_reading()

    monkeypatch.setattr(Puller, "pull", pull)
    run_virtual(main())
    return delivered


def test_queues_without_lag_leave_no_part_of_the_rate_unused(monkeypatch):
    assert deliveries(monkeypatch, 64, lagging=1).total() > 0.9 * 300 * 20


def test_every_queue_gets_a_part_of_the_rate(monkeypatch):
    delivered = deliveries(monkeypatch, 8, lagging=8)
    assert delivered.total() > 0.9 * 300 * 20
    assert min(delivered[queue_id] for queue_id in range(8)) > 500  # an equal part is 750
