"""Tests for client backoff, queue selection, nameserver warnings and enum arguments."""

from __future__ import annotations

import asyncio
import logging

import pytest

from dledger import AsyncAdmin, AsyncPushConsumer, ConsumeFrom, PushConsumer, TransactionState
from dledger.client.admin.dead_letters import ReplayTarget
from dledger.client.config import AdminConfig, SessionConfig, one_of
from dledger.client.producer.producer import AsyncProducer
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ConfigError, SendFailedError
from dledger.message import Message
from dledger.model import MessageModel
from tests.support.fake_broker import HOST
from tests.support.fake_cluster import FakeCluster
from tests.support.scripted_producer import producer_config, run_producer

pytestmark = pytest.mark.virtual_time

FULL = ResponseCode.SERVICE_NOT_AVAILABLE  # no leader hint, as with a full disk
TWO_GROUPS = ("broker-a", "broker-b")


def test_sends_to_a_broker_with_a_full_disk_back_off() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        cluster.group.refused["t"] = FULL
        with pytest.raises(SendFailedError) as failed:
            await producer.send(Message("t", b"x"))
        assert failed.value.definite
        assert 3 <= failed.value.attempts <= 10

    run_producer(scenario, producer_config(send_timeout_s=1.0))


def test_sends_back_off_when_all_broker_groups_are_full() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        for group in cluster.groups.values():
            group.refused["t"] = FULL
        with pytest.raises(SendFailedError) as failed:
            await producer.send(Message("t", b"x"))
        assert 3 <= failed.value.attempts <= 10

    run_producer(scenario, producer_config(send_timeout_s=1.0), group_names=TWO_GROUPS)


def test_a_full_broker_group_is_avoided_while_another_accepts_sends() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        full, other = cluster.groups.values()
        full.refused["t"] = FULL
        results = [await producer.send(Message("t", b"%d" % number)) for number in range(40)]
        assert {result.queue.broker_name for result in results} == {other.name}
        asked = [code for replica in full.replicas for code in replica.requests]
        assert asked.count(RequestCode.SEND_MESSAGE_V2) <= 1

    run_producer(scenario, group_names=TWO_GROUPS)


def test_admin_requests_to_an_unavailable_leader_back_off() -> None:
    async def main() -> None:
        session = SessionConfig(operation_timeout_s=1.0)
        async with FakeCluster() as cluster:
            leader = cluster.group.replicas[0]
            asked = 0

            def refuse(connection, command) -> None:  # type: ignore[no-untyped-def]
                nonlocal asked
                asked += 1
                connection.reply(command, FULL, {}, "no room")

            leader._on_update_and_create_topic = refuse  # type: ignore[attr-defined]
            config = AdminConfig(session=session)
            async with AsyncAdmin(nameserver=cluster.nameserver, config=config) as admin:
                with pytest.raises(BrokerResponseError, match="no room"):
                    await admin.create_topic("new")
            assert 3 <= asked <= 10

    asyncio.run(main())


def test_one_shot_producers_spread_messages_over_all_queues() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            cluster.create_topic("t", queues=4)
            queues: set[int] = set()
            for _ in range(100):  # misses a queue about once in 10^12 runs
                async with AsyncProducer(nameserver=cluster.nameserver) as producer:
                    queues.add((await producer.send(Message("t", b"x"))).queue.queue_id)
                if len(queues) == 4:
                    return
            raise AssertionError(f"only {queues}")

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["consumer", "producer"])
def test_a_client_logs_nameserver_loss_and_recovery(
    caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    def logged_messages() -> list[str]:
        return [r.getMessage() for r in caplog.records if r.name.endswith("nameservers")]

    async def until(count: int) -> None:
        async with asyncio.timeout(30):
            while len(logged_messages()) < count:
                await asyncio.sleep(0.01)

    async def main() -> None:
        cluster = FakeCluster()
        client: AsyncProducer | AsyncPushConsumer
        if kind == "consumer":
            client = AsyncPushConsumer("g", subscriptions={"t": "*"}, nameserver=cluster.nameserver)
        else:
            client = AsyncProducer("g", nameserver=cluster.nameserver)
        async with client:
            await until(1)
            async with cluster:
                with pytest.raises(BrokerResponseError):
                    await client._session.request_nameserver(RequestCode.GET_KV_CONFIG)
                await until(2)
                await client.close()  # before the nameserver stops again

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    first, second = logged_messages()
    assert first.startswith(f"no nameserver responds, trying again: addresses={HOST}:")
    assert second.startswith("a nameserver is responding again")


@pytest.mark.steady_time
def test_enum_arguments_accept_case_insensitive_names() -> None:
    for given in (ConsumeFrom.EARLIEST, "earliest", "Earliest", " CONSUME_FROM_FIRST_OFFSET "):
        assert one_of(ConsumeFrom, given, "consume_from") is ConsumeFrom.EARLIEST
    assert one_of(MessageModel, "broadcasting", "x") is MessageModel.BROADCASTING
    assert one_of(TransactionState, "commit", "x") is TransactionState.COMMIT
    assert one_of(ReplayTarget, "group", "x") is ReplayTarget.GROUP
    for wrong in ("first", None, 0):
        with pytest.raises(ConfigError, match="'latest', 'earliest', 'timestamp'"):
            one_of(ConsumeFrom, wrong, "consume_from")  # type: ignore[type-var]


@pytest.mark.steady_time
def test_a_consumer_validates_enum_arguments_on_construction() -> None:
    def make(**choices: str) -> PushConsumer:
        return PushConsumer("g", subscriptions={"t": "*"}, nameserver=f"{HOST}:1", **choices)

    make(consume_from="earliest", message_model="broadcasting")
    for name in ("consume_from", "message_model"):
        with pytest.raises(ConfigError, match=name):
            make(**{name: "sometimes"})
