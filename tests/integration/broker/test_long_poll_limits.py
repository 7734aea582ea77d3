"""Tests of the broker's per-connection limits with many concurrent long polls."""

import asyncio

import pytest

from dledger.codes import RequestCode
from tests.support.brokers import TestClient, single_broker
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

POP = {
    "consumerGroup": "g",
    "topic": "t",
    "queueId": "-1",
    "maxMsgNums": "1",
    "invisibleTime": "60000",
    "pollTime": "20000",
    "bornTime": "0",
    "initMode": "0",
}


async def test_long_polls_do_not_block_a_send(tmp_path):
    limits = {"inflight_per_connection_max": 2, "parked_pulls_per_connection_max": 3}
    async with single_broker(tmp_path, limits=limits) as (broker, client):
        await client.create_topic("t", 1)
        pulls_waiting = broker._services.pulls.polls.table
        pulls = [asyncio.ensure_future(client.pull("t", 0, wait_ms=20_000)) for _ in range(3)]
        await until(lambda: len(pulls_waiting) == 3, "the pulls wait")
        pops = [asyncio.ensure_future(client.call(RequestCode.POP_MESSAGE, POP)) for _ in range(3)]
        pops_waiting = broker._services.pops.polls.table
        await until(lambda: len(pops_waiting) == 3, "the pops wait")
        assert (await client.send("t", b"x")).code == 0
        assert [answer.code for answer in await asyncio.gather(*pulls)] == [0, 0, 0]
        done, waiting = await asyncio.wait(pops, return_when=asyncio.FIRST_COMPLETED)
        assert ({task.result().code for task in done}, len(waiting)) == ({0}, 2)
        for task in waiting:
            task.cancel()


def test_long_polls_may_exceed_the_in_flight_limit_of_a_connection(tmp_path):
    """A push consumer has one long poll per queue and can have more than 4096 queues."""
    count = 4200

    async def run():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", 2)
            pulls = [
                asyncio.ensure_future(client.pull("t", 0, wait_ms=50_000)) for _ in range(count)
            ]
            polls = broker._services.pulls.polls.table
            await until(lambda: len(polls) == count, "all of them wait", 30.0)
            assert (await client.send("t", b"x", queue_id=1)).code == 0
            for task in pulls:
                task.cancel()

    asyncio.run(run())


def test_a_large_message_reaches_all_long_polls_on_one_connection(tmp_path):
    groups, size = 25, 3_900_000  # more than 64 MiB in all

    async def run():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", 1)
            reader = TestClient(client.address)
            pulls = [
                asyncio.ensure_future(reader.pull("t", 0, group=f"g{n}", wait_ms=30_000))
                for n in range(groups)
            ]
            polls = broker._services.pulls.polls.table
            await until(lambda: len(polls) == groups, "the pulls wait")
            assert (await client.send("t", bytes(size))).code == 0
            answers = await asyncio.gather(*pulls)
            assert {(answer.code, len(answer.body) > size) for answer in answers} == {(0, True)}
            await reader.close()

    asyncio.run(run())
