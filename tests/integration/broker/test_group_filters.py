"""A consumer group skips a message only if its replicated filter rejects it."""

import asyncio
import contextlib
import json
from types import SimpleNamespace

import pytest

from broker.filters.filter_usage import IN_USE_S
from broker.filters.group_filter import FILTERS_MAX
from broker.replicated import filter_table
from dledger.codes import EXT_LANGUAGE, EXT_WITHHELD, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DiskFullError
from dledger.grpc import definitions_pb2 as pb
from dledger.message import iter_stored
from dledger.remoting.bodies.clients import (
    ConsumerData,
    HeartbeatData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.topic_groups import Filters
from dledger.remoting.headers import DeleteGroupHeader
from tests.support.brokers import TestClient, broker_group, make_leader, ready_leader, single_broker
from tests.support.grpc_consumer import grpc_consumer
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

NAMES = {"group": "g", "topic": "t"}
KEPT = "+keep.until.consumed=true"


@contextlib.asynccontextmanager
async def member(broker, expression, topic="t", *, unregisters=False, **options):
    """Yield the client of a member, and wait until it has disconnected or unregistered."""
    context = broker._services.context
    client, client_id = TestClient(context.address), f"{topic}-{expression}"
    try:
        await client.heartbeat(client_id, "g", {topic: expression}, **options)
        yield client
        if unregisters:
            await client.call(Code.UNREGISTER_CLIENT, {"clientID": client_id, "consumerGroup": "g"})
    finally:
        await client.close()
    await until(lambda: client_id not in context.clients.client_ids("g"))


async def send(client, *tags):
    for tag in tags:
        await client.send("t", tag.encode(), properties={"TAGS": tag})


async def pulled(client, expression, offset=0, **more):
    response = await client.pull("t", offset, expression=expression, **more)
    assert "nextBeginOffset" in response.ext, response.remark
    bodies = [message.body.decode() for message in iter_stored(response.body)]
    return bodies, int(response.ext["nextBeginOffset"])


async def popped(client, expression, **more):
    messages = await Popper(client, "t").pop(expression=expression, **more)
    return [message.body.decode() for message, _ in messages]


async def group_filter(client):
    response = await client.call(Code.GET_GROUP_FILTER, NAMES)
    return [text for _, text in decode_body(response.body, Filters)]


async def set_filter(client, expression, type_="TAG"):
    return await client.call(Code.SET_GROUP_FILTER, NAMES, encode_body([(type_, expression)]))


@pytest.mark.parametrize(
    ("type_", "narrow", "wide", "owed"),
    [
        ("TAG", "Aa", "Aa || sms", "sms"),
        ("TAG", "Aa", "Aa || BB", "BB"),  # these tags have the same hash
        ("SQL92", "TAGS = 'Aa'", "TAGS IN ('Aa', 'sms')", "sms"),
    ],
)
async def test_reads_stop_at_a_message_for_a_member_that_is_offline(
    tmp_path, type_, narrow, wide, owed
):
    kind = {"expression_type": type_}
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        async with member(broker, narrow, **kind) as old:
            async with member(broker, wide, **kind):
                pass
            await send(client, "Aa", "fax", owed, "Aa")
            assert await pulled(old, narrow, **kind) == (["Aa"], 2)
            refused = await old.pull("t", 2, expression=narrow, **kind)
            assert refused.code == ResponseCode.ILLEGAL_OPERATION
            assert "dledger consumer filter --group g --topic t" in refused.remark
            assert await popped(old, narrow, **kind) == ["Aa"]
            empty = await Popper(old, "t").ask(expression=narrow, **kind)
            assert empty.ext[EXT_WITHHELD] == refused.remark

            waiting = asyncio.ensure_future(popped(old, narrow, poll_ms=50_000, **kind))
            await until(lambda: broker._services.context.long_poll_count)
            assert await popped(client, wide, count=1, **kind) == [owed]
            assert await waiting == ["Aa"]


async def test_a_client_that_filters_tags_itself_gets_no_message_of_other_members(tmp_path):
    """It would drop the message, and commit its offset."""
    outdated = {"sys_flag": 0, "sub_version": 2, "ext": {EXT_LANGUAGE: "JAVA"}}
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        await send(client, "mail", "sms")
        async with member(broker, "mail") as old:
            assert await pulled(old, "", **outdated) == (["mail", "sms"], 2)
            async with member(broker, "mail || sms"):
                assert await pulled(old, "", **outdated) == (["mail"], 1)


async def test_a_redelivery_waits_for_a_member_that_wants_it(tmp_path):
    async with single_broker(tmp_path, grpc_port=0) as (broker, client):
        await client.create_topic("t", queues=1)
        await send(client, "sms", "mail")
        assert await popped(client, "mail || sms", invisible_ms=1) == ["sms", "mail"]
        assert await popped(client, "mail", poll_ms=50_000) == ["mail"]
        async with grpc_consumer(broker.grpc_port) as consumer:
            assert not await consumer.receive(expression="mail")
        [(message, _)] = await Popper(client, "t").pop(expression="mail || sms")
        assert (message.body, message.reconsume_times) == (b"sms", 1)


@pytest.mark.parametrize(
    ("attributes", "versions", "expected"),
    [
        ("", ["mail", "sms"], ["sms"]),
        ("", ["*", "sms"], ["sms"]),
        ("", ["mail", "sms || mail", "mail"], ["mail"]),  # a rollback
        (KEPT, ["mail", "sms"], ["mail", "sms"]),
    ],
)
async def test_the_only_member_restarts_with_other_filters(
    tmp_path, attributes, versions, expected
):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1, attributes=attributes)
        for expression in versions:
            async with member(broker, expression, unregisters=True) as each:
                await popped(each, expression)
        assert await group_filter(client) == expected


def pass_time(broker, monkeypatch, seconds):
    """Move only the clock by which filters are in use."""
    filters = broker._services.context.filters
    now_s = filters._clock.monotonic() + seconds
    monkeypatch.setattr(filters, "_clock", SimpleNamespace(monotonic=lambda: now_s))


@pytest.mark.parametrize(("attributes", "expected"), [("", ["mail"]), (KEPT, ["*"])])
async def test_an_unused_filter_is_dropped_unless_the_topic_is_kept(
    tmp_path, monkeypatch, attributes, expected
):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1, attributes=attributes)
        await send(client, "sms", "mail")
        async with member(broker, "mail") as old:
            async with member(broker, "*", unregisters=True):
                pass
            for step in range(3):  # a forwarded pull has no member either
                pass_time(broker, monkeypatch, 0.6 * IN_USE_S)
                if step == 0:
                    await pulled(client, "*")
                await old.pull("t", 0, expression="mail")
                broker._services.clients.expire()
                assert await group_filter(client) == (["*"] if step < 2 else expected)
            assert await popped(old, "mail") == ([] if attributes else ["mail"])


@pytest.mark.parametrize(("attributes", "expected"), [("", []), (KEPT, ["*"])])
async def test_an_unused_filter_that_stops_a_pull_consumer_is_dropped_unless_the_topic_is_kept(
    tmp_path, monkeypatch, attributes, expected
):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1, attributes=attributes)
        await send(client, "sms", "mail")
        async with member(broker, "*", unregisters=True):
            pass
        for is_held, filters in ((True, ["*"]), (False, ["*"]), (True, expected)):
            if is_held:
                refused = await client.pull("t", 0, expression="mail")
                assert refused.code == ResponseCode.ILLEGAL_OPERATION
            broker._services.clients.expire()
            await send(client, "fax")  # follows any change in the log
            assert await group_filter(client) == filters
            pass_time(broker, monkeypatch, 2 * IN_USE_S)
        if not attributes:
            assert (await pulled(client, "mail"))[0] == ["mail"]
            assert not filter_table.topics_of(broker.store.rows, "g")


async def test_a_full_disk_only_puts_off_the_drop_of_a_filter(tmp_path, monkeypatch):
    def no_space(*_):
        raise DiskFullError("no space for state")

    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        async with member(broker, "mail") as old:
            async with member(broker, "*", unregisters=True):
                pass
            pass_time(broker, monkeypatch, 2 * IN_USE_S)
            await pulled(old, "mail")
            with monkeypatch.context() as full:
                full.setattr(type(broker._services.context.raft), "propose", no_space)
                broker._services.clients.expire()
            assert await group_filter(client) == ["*"]
            broker._services.clients.expire()
            assert await group_filter(client) == ["mail"]


async def start_refusal(client, expression):
    subscription = {"topic": "t", "subString": expression}
    check = {"clientId": f"t-{expression}", "group": "g", "subscriptionData": subscription}
    return (await client.call(Code.CHECK_CLIENT_CONFIG, None, json.dumps(check).encode())).remark


async def test_a_client_before_0_4_cannot_widen_the_filter_of_online_members(tmp_path):
    everything = ConsumerData(
        group="g", subscriptions=[SubscriptionData(topic="t", expression="*")]
    )
    heartbeat = encode_heartbeat(HeartbeatData(client_id="t-*", consumers=[everything]))
    async with single_broker(tmp_path) as (broker, old):
        await old.create_topic("t", queues=1, attributes=KEPT)
        async with member(broker, "paid"):
            await old.call(Code.HEART_BEAT, None, heartbeat)
            assert "dledger 0.4" in await start_refusal(old, "*")
            await old.call(Code.UNREGISTER_CLIENT, {"clientID": "t-*", "consumerGroup": "g"})
            assert await group_filter(old) == ["paid"]
        await old.call(Code.HEART_BEAT, None, heartbeat)
        assert not await start_refusal(old, "*")
        assert await group_filter(old) == ["*"]


async def test_the_filter_of_a_member_that_is_refused_after_its_heartbeat_is_not_recorded(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1, attributes=KEPT)
        async with member(broker, "paid") as service:
            async with member(broker, "refund", unregisters=True) as stray:
                assert "would narrow" in await start_refusal(stray, "refund")
            await send(client, "refund", "paid", "fax")
            async with member(broker, "fax", unregisters=True) as unchecked:
                assert await pulled(service, "paid") == (["paid"], 2)
                assert await pulled(unchecked, "fax", 2) == (["fax"], 3)
            assert await group_filter(client) == ["paid", "fax"]


async def test_the_leader_knows_whether_a_grpc_member_at_a_follower_has_left(tmp_path, monkeypatch):
    async with broker_group(tmp_path, grpc_port=0) as brokers:
        leader = await ready_leader(brokers)
        follower = next(each for each in brokers.values() if each is not leader)
        async with (
            member(leader, "*", topic="other") as client,
            member(follower, "*", topic="other") as relay,
            grpc_consumer(follower.grpc_port, "wide") as wide,
        ):
            await client.create_topic("t", queues=1)
            await until(lambda: follower.store.topic("t"))
            assert not await wide.receive(expression="mail || sms")
            pass_time(leader, monkeypatch, 2 * IN_USE_S)
            await wide.one(pb.HeartbeatRequest(group=pb.Resource(name="g")))
            await group_filter(relay)  # follows the heartbeat
            async with member(leader, "mail", unregisters=True):
                assert await group_filter(client) == ["mail || sms"]
            await wide.one(pb.NotifyClientTerminationRequest(group=pb.Resource(name="g")))
            async with grpc_consumer(follower.grpc_port, "new") as new:
                assert not await new.receive(expression="fax")
            assert await group_filter(client) == ["fax"]


async def test_an_outdated_heartbeat_does_not_undo_the_filter_of_a_pop(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        async with member(broker, "mail", consume_type="CONSUME_POP") as only:
            await popped(only, "mail || sms")
            await only.heartbeat("t-mail", "g", {"t": "mail"}, consume_type="CONSUME_POP")
            assert await group_filter(client) == ["mail || sms"]


async def test_an_operator_narrows_the_filter_once_the_wider_members_have_left(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        await send(client, "sms", "mail")
        async with member(broker, "mail") as old:
            async with member(broker, "*"):
                assert "stop those consumers" in (await set_filter(client, "mail")).remark
            assert (await set_filter(client, "a >", "SQL92")).code != 0
            assert (await set_filter(client, "mail || sms")).code == 0
            await old.heartbeat("t-mail", "g", {"t": "mail"})
            assert await group_filter(client) == ["mail || sms"]
            waiting = asyncio.ensure_future(popped(old, "mail", poll_ms=50_000))
            await until(lambda: broker._services.context.long_poll_count)
            assert (await set_filter(client, "mail")).code == 0
            assert await waiting == ["mail"]


async def test_broadcasting_members_and_invalid_filters_change_nothing(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        await send(client, "sms", "mail")
        async with (
            member(broker, "sms"),
            member(broker, "a >", expression_type="SQL92"),
            member(broker, "mail", message_model="BROADCASTING") as listener,
        ):
            assert await pulled(listener, "mail") == (["mail"], 2)
            assert await group_filter(client) == ["sms"]


async def test_the_number_of_filters_is_limited(tmp_path):
    async with single_broker(tmp_path) as (_, client):
        await client.create_topic("t", queues=1)
        for number in range(FILTERS_MAX):
            await popped(client, f"tag{number}")
        refused = await Popper(client, "t").ask(expression="other")
        assert f"has {FILTERS_MAX} other filters" in refused.remark
        await popped(client, "*")
        assert await group_filter(client) == ["*"]


async def test_a_filter_ends_with_its_topic_its_group_or_a_release(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        for code, header in (
            (Code.RELEASE_TOPIC, NAMES),
            (Code.DELETE_SUBSCRIPTION_GROUP, DeleteGroupHeader(group="g", clean_offset=False)),
            (Code.DELETE_TOPIC_IN_BROKER, {"topic": "t"}),
        ):
            await client.create_topic("t", queues=1)
            async with member(broker, "sms"):
                await until(lambda: filter_table.topics_of(broker.store.rows, "g"))
            assert (await client.call(code, header)).code == 0
            assert not await group_filter(client)
            assert not filter_table.topics_of(broker.store.rows, "g")


async def test_followers_and_a_new_leader_know_the_filter(tmp_path):
    async with broker_group(tmp_path) as brokers:
        leader = await ready_leader(brokers)
        name, follower = next(each for each in brokers.items() if each[1] is not leader)
        async with member(leader, "sms") as client:  # before the topic exists
            await client.create_topic("t", queues=1)
            await send(client, "mail", "sms", "fax")
        topic_id = leader.store.topic("t").topic_id
        await until(lambda: follower.store.queue_bounds(topic_id, 0)[1] == 3)
        async with member(follower, "mail") as old, member(follower, "fax"):
            assert await pulled(old, "mail") == (["mail"], 1)
            await make_leader(brokers, name)
            assert await group_filter(old) == ["sms", "mail", "fax"]
            assert await popped(old, "mail") == ["mail"]
            assert await popped(old, "sms") == ["sms"]


async def test_the_online_members_count_at_a_lower_level(tmp_path, older_release, monkeypatch):
    monkeypatch.setattr("tests.support.brokers.NEWEST", older_release)
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        await send(client, "mail", "sms")
        async with member(broker, "mail") as old, member(broker, "mail || sms"):
            assert await pulled(old, "mail") == (["mail"], 1)
            assert await popped(old, "mail") == ["mail"]
            assert await popped(client, "mail || sms") == ["sms"]
        async with member(broker, "mail") as first, member(broker, "sms") as second:
            assert not await start_refusal(first, "mail")
            assert "would narrow" in await start_refusal(second, "sms")
        assert "requires feature level 5" in (await set_filter(client, "mail")).remark
