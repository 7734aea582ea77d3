"""Tests for retrying RECALL_MESSAGE, including across a failover."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from dledger.codes import LANGUAGE, RequestCode, ResponseCode
from tests.support.scripted_broker import ScriptedBroker, ScriptedClient
from tests.support.virtual_loop import LoopClock, run_virtual

DUE_MS = 400


async def waiting(broker, client):
    """Send a delayed message and return the request fields that recall it."""
    await client.create_topic("t", queues=1)
    await asyncio.sleep(1)  # wait for the system topics
    properties = {"TIMER_DELAY_MS": str(DUE_MS), "UNIQ_KEY": "U"}
    answer = await client.send("t", b"x", properties=properties)
    assert answer.code == 0, answer.remark
    fields = {"topic": "t", "producerGroup": "p", "recallHandle": answer.ext["recallHandle"]}
    return {**fields, "dlLanguage": LANGUAGE}


def play(script):
    async def run():
        with tempfile.TemporaryDirectory() as directory:
            clock = LoopClock(asyncio.get_running_loop())
            broker = ScriptedBroker(Path(directory), clock, commit_s=0.01)
            client = ScriptedClient(broker)
            await script(broker, client, await waiting(broker, client))
            await asyncio.sleep(1)
            arrived = (await client.pull("t")).code == 0
            await broker.close()
            return arrived

    return run_virtual(run())


@pytest.mark.parametrize("later_ms", [0, DUE_MS], ids=["before its time", "after its time"])
def test_the_next_leader_confirms_a_recall_by_the_previous_leader(later_ms):
    async def script(broker, client, fields):
        recalling = asyncio.create_task(client.call(RequestCode.RECALL_MESSAGE, fields))
        await asyncio.sleep(0.005)
        broker.change_leader(kept=1)
        assert (await recalling).ext["dlOutcome"] == "unknown"
        await asyncio.sleep(later_ms / 1000)
        assert (await client.call(RequestCode.RECALL_MESSAGE, fields)).code == 0
        again = await client.call(RequestCode.RECALL_MESSAGE, fields)
        assert again.code == ResponseCode.QUERY_NOT_FOUND, "that was answered before"

    assert not play(script)


def test_a_recall_lost_in_a_failover_can_be_retried():
    async def script(broker, client, fields):
        recalling = asyncio.create_task(client.call(RequestCode.RECALL_MESSAGE, fields))
        await asyncio.sleep(0.005)
        broker.change_leader(kept=0)
        assert (await recalling).ext["dlOutcome"] == "unknown"
        assert (await client.call(RequestCode.RECALL_MESSAGE, fields)).code == 0

    assert not play(script)


def test_a_duplicate_of_a_recall_in_flight_gets_the_same_outcome():
    async def script(_broker, client, fields):
        both = (client.call(RequestCode.RECALL_MESSAGE, fields) for _ in range(2))
        assert [answer.code for answer in await asyncio.gather(*both)] == [0, 0]

    assert not play(script)


def test_a_delivered_message_cannot_be_recalled():
    async def script(broker, client, fields):
        await asyncio.sleep(2 * DUE_MS / 1000)
        broker.clock.wall_ms = lambda: 0  # a leader whose clock is far behind
        for language in ("JAVA", LANGUAGE):
            ext = {**fields, "dlLanguage": language}
            answer = await client.call(RequestCode.RECALL_MESSAGE, ext)
            assert answer.code == ResponseCode.QUERY_NOT_FOUND

    assert play(script)
