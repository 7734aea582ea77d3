"""Retries move from broker-a to the 5.x consumers of a topic that only broker-b has."""

import asyncio
from contextlib import asynccontextmanager
from importlib import import_module
from unittest import mock

import pytest

from dledger import AsyncAdmin, MessageQueue
from dledger.codes import RequestCode
from dledger.errors import BrokerResponseError, DiskFullError
from dledger.message import Property, encode_properties
from dledger.model import GroupConfig
from dledger.remoting.bodies.migration import MoveRetries, decode_body, encode_body
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import SendMessageHeaderV2, to_ext
from dledger.testing import AsyncLocalCluster
from tests.support.foreign_client import call_as
from tests.support.grpc_consumer import grpc_consumer
from tests.support.waiting import until

imports = import_module("dledger.testing.server_loader.broker.migration.imports")


class Retries:
    """The retries of the consumer group g. The body of each is the name of its topic."""

    def __init__(self, cluster, admin):
        self.cluster, self.admin = cluster, admin

    async def store(self, *topics):
        for topic in topics:
            header = SendMessageHeaderV2(
                producer_group="p",
                topic="%RETRY%g",
                queue_id=0,
                sys_flag=0,
                born_timestamp_ms=1,
                flag=0,
                properties=encode_properties({Property.RETRY_TOPIC: topic}).decode(),
            )
            await self._call(RequestCode.SEND_MESSAGE_V2, to_ext(header), topic.encode())

    async def move(self, *members):
        """Request moves until none is left, and return the number of retries in broker-b."""
        body = encode_body(MoveRetries(target="broker-b", subscriptions={"g": list(members)}))
        request = RequestCode.MOVE_RETRIES, {"brokerName": "broker-a"}, body
        for _ in range(10):
            if not decode_body(await self._call(*request), int):
                return await self.count("broker-b")
        pytest.fail("the moves do not end")

    async def count(self, broker_name):
        if "%RETRY%g" not in await self.admin.topology().topics(broker_name):
            return 0
        return await self.admin.offset_max(MessageQueue("%RETRY%g", broker_name, 0))

    @asynccontextmanager
    async def member(self, number, topic):
        port = int(self.cluster.grpc.split(";")[number].rpartition(":")[2])
        async with grpc_consumer(port, topic) as consumer:
            consumer.topic = topic
            yield consumer

    async def _call(self, *request):
        address = (await self.admin.cluster()).brokers["broker-a"].addresses[0]
        response = await call_as(address, *request, language="JAVA")
        if response.code:
            raise response_error(response, address)
        return response.body


@asynccontextmanager
async def two_groups():
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await cluster.create_topic("here", queue_count=1, groups=["broker-a"])
        await cluster.create_topic("t", queue_count=1, groups=["broker-b"])
        await admin.topology().extend_groups("broker-a", [GroupConfig(name="g")])
        yield Retries(cluster, admin)


async def test_a_full_kept_share_holds_up_no_retry(monkeypatch):
    def check_room(self, *_sizes):
        if self._context.config.broker_name == "broker-a":
            raise DiskFullError("the kept share is full")

    monkeypatch.setattr(imports.ImportHandlers, "_check_room", check_room)
    async with two_groups() as retries:
        await retries.store("here", "t")
        async with retries.member(1, "t") as member:
            assert [each.body for each in await until(member.receive)] == [b"t"]


async def test_a_refusal_to_store_retries_again_duplicates_none():
    async with two_groups() as retries:
        await retries.store("t", "here", "t")
        with mock.patch.object(imports, "check_room_for_copy", side_effect=DiskFullError("full")):
            with pytest.raises(BrokerResponseError, match="full"):
                await retries.move(["t"])
            assert await retries.count("broker-b") == 1
            assert await retries.move(["t"]) == 2
        assert await retries.count("broker-a") == 3
        async with retries.member(0, "here") as member:
            [retry] = await member.receive()
            assert (retry.body, retry.system_properties.delivery_attempt) == (b"here", 1)


async def test_a_member_does_not_get_the_retries_that_are_being_stored_again(monkeypatch):
    store_again, begun, allowed = imports.ImportHandlers.store_again, [], []

    async def slowly(*arguments):
        begun.append(True)
        await until(lambda: allowed)
        await store_again(*arguments)

    monkeypatch.setattr(imports.ImportHandlers, "store_again", slowly)
    async with two_groups() as retries, retries.member(0, "here") as member:
        await retries.store("here", "here", "t")
        moving = asyncio.create_task(retries.move(["t"]))
        await until(lambda: begun)
        during = await member.receive()
        allowed.append(True)
        assert await moving == 0, "the member has passed over it, and that lease counts"
        assert [each.body for each in during + await member.receive()] == [b"here"] * 2


async def test_a_retry_moves_before_passing_over_has_used_up_its_last_attempt():
    async with two_groups() as retries, retries.member(0, "here") as member:
        await retries.admin.create_group(GroupConfig(name="g", retry_max=0))
        await retries.store("t")
        assert await member.receive() == []
        assert await retries.move(["t"]) == 1


async def test_a_retry_stays_only_for_a_member_that_would_receive_it():
    async with two_groups() as retries:
        await retries.store("t")
        assert await retries.move(["t"], ["t", "here"]) == 0
        assert await retries.move(["t"], ["here"]) == 1


async def test_a_move_keeps_the_leases_and_acknowledgements_of_other_retries():
    async with two_groups() as retries, retries.member(0, "here") as member:
        await retries.store("here", "here")
        slow, quick = await member.receive()
        done = await member.ack(quick)
        await retries.store("t")
        assert await retries.move(["t"]) == 1
        assert await member.receive() == []
        assert await member.ack(slow) == done
        assert await retries.admin.committed("g", MessageQueue("%RETRY%g", "broker-a", 0)) == 3


@pytest.mark.parametrize("is_leased_again", [False, True])
async def test_a_retry_that_another_member_passes_over_moves(is_leased_again):
    async with two_groups() as retries, retries.member(0, "here") as member:
        await retries.store("t")
        assert await member.receive() == []
        assert await retries.move(["t"]) == 0, "its first lease counts"
        await retries.cluster.advance(seconds=61)
        if is_leased_again:
            assert await member.receive() == []
        assert await retries.move(["t"]) == 1


async def test_the_reader_of_a_dead_letter_topic_that_is_not_kept_gets_its_retry():
    async with two_groups() as retries:
        await retries.admin.create_topic(
            "%DLQ%x", queue_count=1, broker_names=["broker-b"], keep_until_consumed=False
        )
        await retries.store("%DLQ%x")
        async with retries.member(1, "%DLQ%x") as member:
            assert [each.body for each in await until(member.receive)] == [b"%DLQ%x"]


async def test_a_retired_broker_group_refuses_a_retry_that_it_has_asked_for():
    async with two_groups() as retries:
        await retries.store("t")
        await retries.admin.migration().set_retired("broker-b", True)
        with pytest.raises(BrokerResponseError, match="was retired"):
            await retries.move(["t"])
        await retries.admin.migration().set_retired("broker-b", False)
        assert await retries.move(["t"]) == 1


async def test_a_kept_retry_moves_only_once_the_target_keeps_retries():
    async with two_groups() as retries:
        await retries.admin.create_topic(
            "%RETRY%g", queue_count=1, broker_names=["broker-b"], keep_until_consumed=False
        )
        await retries.store("t")
        with pytest.raises(BrokerResponseError, match="give up the messages sooner"):
            await retries.move(["t"])
        await retries.admin.create_topic("%RETRY%g", keep_until_consumed=True)
        assert await retries.move(["t"]) == 1
