"""Tests of the conditions that end the scan of a pull or pop."""

import asyncio

from broker.pop.selection import QueueView
from broker.pull.handler import Selection
from broker.replicated.commands import encode_delete_topic
from broker.runtime.time_slices import REJECTED_BYTES_MAX
from dledger.codes import ResponseCode
from store.state.keys import UNIT
from tests.support.brokers import single_broker
from tests.support.pop_client import Popper


def test_a_pull_stops_after_the_message_that_reaches_the_limit():
    selection = Selection(10, count_max=32, size_bytes_max=1024)
    selection.add(9 * UNIT.pack(0, REJECTED_BYTES_MAX // 2, 0), None, lambda *_: False)
    assert (selection.next_offset, selection.is_full) == (12, True)


def test_a_pop_continues_in_steps_until_it_finds_a_message(tmp_path, monkeypatch):
    def recorded(view, *arguments, **limits):
        choice = choose(view, *arguments, **limits)
        steps.append(choice.skipped)
        return choice

    async def main():
        async with single_broker(tmp_path) as (_, client):
            for number in range(6):
                await client.send("t", bytes(1000), properties={"n": str(number)}, queue_id=0)
            wanted = {"expression_type": "SQL92", "expression": "n = 5"}
            [(found, _)] = await Popper(client, "t").pop(queue_id=0, poll_ms=20_000, **wanted)
            assert found.queue_offset == 5

    steps, choose = [], QueueView.choose
    monkeypatch.setattr(QueueView, "choose", recorded)
    monkeypatch.setattr("broker.pop.selection.REJECTED_BYTES_MAX", 2000)
    asyncio.run(main())
    assert steps == [2, 2, 1]


async def test_a_pop_is_refused_if_its_topic_is_deleted_after_the_scan(tmp_path, monkeypatch):
    def delete_first(view, *arguments, **limits):
        monkeypatch.undo()
        broker.raft.propose(encode_delete_topic("t"), lambda *_: None)
        return view.choose(*arguments, **limits)

    async with single_broker(tmp_path) as (broker, client):
        await client.send("t", b"x", queue_id=0)
        monkeypatch.setattr(QueueView, "choose", delete_first)
        response = await Popper(client, "t").ask(poll_ms=2000)
        assert response.code == ResponseCode.TOPIC_NOT_EXIST
