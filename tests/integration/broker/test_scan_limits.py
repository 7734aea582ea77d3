"""Tests of the conditions that end the scan of a pull or pop."""

import asyncio
from importlib import import_module

import pytest

from broker.messages.read_budget import READ_BYTES_MAX
from broker.pop.selection import QueueView
from broker.pull.handler import Selection
from broker.pull.latest_offset import SubscriptionTimeHandlers
from broker.replicated.commands import encode_delete_topic, encode_put_group
from dledger import (
    Admin,
    GroupConfig,
    LiteConsumer,
    Message,
    Producer,
    PullConsumer,
    SimpleConsumer,
)
from dledger.codes import ResponseCode
from dledger.testing import LocalCluster
from store.state.keys import UNIT
from tests.support.brokers import single_broker
from tests.support.pop_client import Popper


def test_a_pull_stops_after_the_message_that_reaches_the_limit():
    selection = Selection(10, count_max=32, size_bytes_max=1024)
    half = READ_BYTES_MAX // 2
    selection.add(b"".join(UNIT.pack(n * half, half, 0) for n in range(9)), None, lambda *_: False)
    assert (selection.next_offset, selection.is_full) == (12, True)


@pytest.mark.parametrize("queues", [1, 4])
def test_a_pop_rejects_each_message_once_in_short_steps(tmp_path, monkeypatch, queues):
    def recorded(view, *arguments, **limits):
        choice = choose(view, *arguments, **limits)
        steps.append(choice.skipped)
        return choice

    async def main():
        async with single_broker(tmp_path) as (_, client):
            for queue_id in range(queues):
                for _ in range(5):
                    await client.send("t", bytes(1000), properties={"n": "0"}, queue_id=queue_id)
            await client.send("t", b"wanted", properties={"n": "5"}, queue_id=queues - 1)
            wanted = {"expression_type": "SQL92", "expression": "n = 5"}
            [(found, _)] = await Popper(client, "t").pop(poll_ms=20_000, **wanted)
            assert found.body == b"wanted"

    steps, choose = [], QueueView.choose
    monkeypatch.setattr(QueueView, "choose", recorded)
    monkeypatch.setattr("broker.messages.read_budget.READ_BYTES_MAX", 2000)
    asyncio.run(main())
    assert (max(steps), sum(steps)) == (2, 5 * queues)


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (encode_delete_topic("t"), ResponseCode.TOPIC_NOT_EXIST),
        (encode_put_group(GroupConfig(name="g", consume_enable=False)), ResponseCode.NO_PERMISSION),
    ],
    ids=["deleted", "paused"],
)
@pytest.mark.virtual_time
async def test_a_pop_is_checked_again_between_its_scans(tmp_path, monkeypatch, command, code):
    def change_first(view, *arguments, **limits):
        monkeypatch.undo()
        monkeypatch.setattr("broker.pop.selection.UNITS_SCANNED_MAX", 1)
        broker.raft.propose(command, lambda *_: None)
        return view.choose(*arguments, **limits)

    async with single_broker(tmp_path) as (broker, client):
        for _ in range(2):
            await client.send("t", b"x", queue_id=0)
        monkeypatch.setattr(QueueView, "choose", change_first)
        response = await Popper(client, "t", group="g").ask(poll_ms=2000, expression="other")
        assert response.code == code


def test_small_messages_in_large_records_come_a_few_at_a_time(monkeypatch):
    with LocalCluster(1, settings={"store": {"tail_cache_bytes": 0}}) as cluster:
        budgets, place = (
            "dledger.testing.server_loader.broker.messages.read_budget",
            {"nameserver": cluster.nameserver},
        )
        monkeypatch.setattr(f"{budgets}.READ_BYTES_MAX", 100_000)
        cluster.create_topic("t", queue_count=1)
        batch = [Message("t", b"!", tags="alert"), *(Message("t", bytes(2000)) for _ in range(30))]
        with Producer(**place) as producer:
            for _ in range(5):
                queue = producer.send_batch(batch)[0].queue
        with PullConsumer("pulling", **place) as puller:
            assert [len(puller.pull(queue, expression="alert")) for _ in range(3)] == [2, 2, 1]
        with SimpleConsumer("popping", subscriptions={"t": "alert"}, **place) as consumer:
            assert [len(consumer.receive()) for _ in range(3)] == [2, 2, 1]


def test_lite_topics_continue_as_soon_as_their_dead_letters_have_capacity(monkeypatch):
    server = "dledger.testing.server_loader.broker"
    monkeypatch.setattr(import_module(f"{server}.messages.read_budget"), "READ_BYTES_MAX", 500)
    monkeypatch.setattr(import_module(f"{server}.lite.delivery"), "RETRY_MS", 3_600_000)
    with LocalCluster(1) as cluster:
        place = {"nameserver": cluster.nameserver}
        with Admin(**place) as admin, Producer(**place) as producer:
            admin.create_topic("t", lite=True)
            admin.create_group(GroupConfig(name="g", retry_max=0))
            with LiteConsumer("g", "t", lite_topics="*", **place) as consumer:
                for name in "abc":
                    producer.send(Message("t", bytes(600)).with_lite_topic(name))
                    assert consumer.receive(invisible_s=20)
                cluster.advance(seconds=21)
                for name in "abc":
                    producer.send(Message("t", b"next").with_lite_topic(name))
                assert [consumer.receive(1)[0].body for _ in "abc"] == [b"next"] * 3


@pytest.mark.virtual_time
async def test_a_pop_ends_if_the_access_rules_change_between_its_scans(tmp_path, monkeypatch):
    def change_first(view, *arguments, **limits):
        monkeypatch.undo()
        monkeypatch.setattr("broker.pop.selection.UNITS_SCANNED_MAX", 1)
        broker._services.pops.polls.on_access_changed()
        return view.choose(*arguments, **limits)

    async with single_broker(tmp_path) as (broker, client):
        for tag in ("other", "other", "wanted"):
            await client.send("t", b"x", properties={"TAGS": tag}, queue_id=0)
        monkeypatch.setattr(QueueView, "choose", change_first)
        pops = [
            await Popper(client, "t").pop(poll_ms=20_000, expression="wanted") for _ in range(2)
        ]
        assert [len(found) for found in pops] == [0, 1]


@pytest.mark.virtual_time
async def test_a_first_pop_ends_if_the_access_rules_change_during_its_lookup(tmp_path, monkeypatch):
    async def change(*_):
        broker._services.pops.polls.on_access_changed()
        await client.send("t", b"secret", queue_id=0)

    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", 1)
        monkeypatch.setattr(SubscriptionTimeHandlers, "latest_start_ms", change)
        assert await Popper(client, "t").pop(poll_ms=20_000, init_mode=1) == []
