"""Each rule of long polling holds for pulls, pops and lite pops."""

import asyncio
import contextlib
import json

import pytest

from dledger.codes import EXT_EXTEND_IF_BLOCKED, EXT_NO_FORWARD, RequestCode, ResponseCode
from dledger.errors import FlowControlError, InvariantError
from dledger.remoting.bodies.lite import SubscriptionChange, encode_subscription_changes
from tests.integration.access.test_access import SECRET, Cluster
from tests.support.brokers import TestClient, broker_group, make_leader, ready_leader, single_broker
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

LONG_MS = 20_000


class Kind:
    """A kind of long poll, by consumer group `g` on topic `t`."""

    def __init__(self, name):
        self.name = name
        self.empty = (
            ResponseCode.PULL_NOT_FOUND if name == "pulls" else ResponseCode.POLLING_TIMEOUT
        )
        self.full = ResponseCode.POLLING_FULL if name == "pops" else FlowControlError.response_code

    def polls(self, broker):
        return getattr(broker._services, self.name).polls

    async def put_topic(self, client, permission=6):
        fields = {"topic": "t", "readQueueNums": 1, "writeQueueNums": 1, "perm": permission}
        if self.name == "lite":
            fields["attributes"] = "+message.type=LITE"
        await done(client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, fields))

    async def prepare(self, client):
        await self.put_topic(client)
        await put_group(client)
        if self.name == "lite":
            change = SubscriptionChange(
                action="PARTIAL_ADD", client_id="c", group="g", topic="t", lite_topics=["a", "b"]
            )
            body = encode_subscription_changes(change)
            await done(client.call(RequestCode.LITE_SUBSCRIPTION_CTL, {}, body))
        assert (await self.poll(client, 0)).code == self.empty

    def send(self, client, lite_topic="a"):
        properties = {"__LITE_TOPIC": lite_topic} if self.name == "lite" else None
        return done(client.send("t", b"news", properties=properties))

    def poll(self, client, wait_ms=LONG_MS, ext=None):
        if self.name == "pulls":
            return client.pull("t", wait_ms=wait_ms, ext=ext)
        fields = {"consumerGroup": "g", "topic": "t", "invisibleTime": 60_000, "pollTime": wait_ms}
        fields |= {"bornTime": 0, **(ext or {})}
        if self.name == "pops":
            fields |= {"queueId": -1, "maxMsgNums": 1, "initMode": 0}
            return client.call(RequestCode.POP_MESSAGE, fields)
        return client.call(RequestCode.POP_LITE_MESSAGE, fields | {"clientId": "c", "maxMsgNum": 1})

    async def waiting(self, broker, client, ext=None):
        """Start a long poll, and return its task once it waits."""
        table = self.polls(broker).table
        count = len(table)
        task = asyncio.create_task(self.poll(client, ext=ext))
        await until(lambda: len(table) > count, "the request waits")
        return task

    @contextlib.asynccontextmanager
    async def broker(self, directory, **changes):
        async with single_broker(directory, **changes) as (broker, client):
            await self.prepare(client)
            yield broker, client


@contextlib.asynccontextmanager
async def connected(address):
    client = TestClient(address)
    try:
        yield client
    finally:
        await client.close()


async def done(call):
    answer = await call
    assert answer.code == 0, answer.remark


def put_group(client, **fields):
    body = json.dumps({"groupName": "g", **fields}).encode()
    return done(client.call(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, {}, body))


def soon(task):
    """Return the response to a long poll, which must not have waited for its deadline."""
    return asyncio.wait_for(task, LONG_MS / 2000)


@pytest.fixture(params=["pulls", "pops", "lite"])
def kind(request):
    return Kind(request.param)


async def test_a_message_wakes_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        waiting = await kind.waiting(broker, client)
        await kind.send(client)
        assert b"news" in bytes((await soon(waiting)).body)
        assert not kind.polls(broker).table


@pytest.mark.parametrize(("wait_ms", "longest_s"), [(100, 60.0), (LONG_MS, 0.1)])
async def test_it_ends_at_its_deadline_or_the_longest_wait(tmp_path, kind, wait_ms, longest_s):
    async with kind.broker(tmp_path, timing={"suspend_max_s": longest_s}) as (broker, client):
        clock = broker._services.context.clock
        start_s = clock.monotonic()
        assert (await soon(kind.poll(client, wait_ms))).code == kind.empty
        assert clock.monotonic() - start_s >= 0.099


@pytest.mark.parametrize("limit", ["parked_pulls_max", "parked_pulls_per_connection_max"])
async def test_the_limits_refuse_it(tmp_path, kind, limit):
    limits = {limit: 2, "inflight_per_connection_max": 1}
    async with kind.broker(tmp_path, limits=limits) as (broker, client):
        waiting = [await kind.waiting(broker, client) for _ in range(2)]
        refused = await soon(kind.poll(client))
        assert refused.code == kind.full
        assert f"{limit} = 2" in refused.remark
        async with connected(client.address) as other:
            answer = await kind.poll(other, 200)
        assert answer.code == (kind.full if limit == "parked_pulls_max" else kind.empty)
        for task in waiting:
            task.cancel()


async def test_a_closed_connection_drops_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        async with connected(client.address) as other:
            (await kind.waiting(broker, other)).cancel()
        await until(lambda: not kind.polls(broker).table, "the request is dropped")


async def test_it_takes_no_message_while_its_connection_is_closing(tmp_path, kind, monkeypatch):
    async with (
        kind.broker(tmp_path) as (broker, client),
        connected(client.address) as other,
    ):
        waiting = await kind.waiting(broker, other)
        (request,) = kind.polls(broker).table
        with monkeypatch.context() as patch:
            patch.setattr(request.connection, "_closing", True)
            await kind.send(client)
            await until(lambda: not kind.polls(broker).table, "the request is dropped")
        assert b"news" in bytes((await kind.poll(client, 1000)).body)
        waiting.cancel()


async def test_its_caller_can_withdraw_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        withdrawn, kept = [await kind.waiting(broker, client) for _ in range(2)]
        first, _ = kind.polls(broker).table
        kind.polls(broker).withdraw(first.connection, first.command)
        await kind.send(client)
        assert (await soon(kept)).code == 0
        assert not withdrawn.done()
        withdrawn.cancel()
        first.connection.reply(first.command)  # or the shutdown would wait for it


async def test_requests_are_served_in_the_order_of_their_arrival(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        first, second, third = [await kind.waiting(broker, client) for _ in range(3)]
        await kind.send(client, "a")
        assert (await soon(first)).code == 0
        await kind.send(client, "b")
        assert (await soon(second)).code == 0
        third.cancel()


async def test_a_shutdown_answers_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        waiting = await kind.waiting(broker, client)
        await broker.stop()
        assert (await soon(waiting)).code == kind.empty


@pytest.mark.parametrize("may_forward", [True, False])
async def test_it_goes_to_the_next_leader_if_it_needs_one(tmp_path, kind, may_forward):
    async with broker_group(tmp_path) as brokers:
        old = await ready_leader(brokers)
        async with connected(old.address) as client:
            await kind.prepare(client)
            waiting = await kind.waiting(old, client, None if may_forward else {EXT_NO_FORWARD: 1})
            await make_leader(brokers, next(name for name in brokers if brokers[name] is not old))
            await until(lambda: not old.raft.is_serving, "the old leader follows")
            assert len(kind.polls(old).table) == (kind.name == "pulls")
            await kind.send(client)
            is_served = may_forward or kind.name == "pulls"
            expected = 0 if is_served else ResponseCode.SERVICE_NOT_AVAILABLE
            assert (await soon(waiting)).code == expected


async def test_the_deletion_of_its_topic_refuses_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        waiting = await kind.waiting(broker, client)
        await done(client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"}))
        answer = await soon(waiting)
        assert (answer.code, answer.remark) == (ResponseCode.TOPIC_NOT_EXIST, "topic t was deleted")


@pytest.mark.parametrize("closed", ["topic", "group"])
async def test_closing_its_topic_or_its_group_refuses_it(tmp_path, kind, closed):
    async with kind.broker(tmp_path) as (broker, client):
        waiting = await kind.waiting(broker, client)
        await kind.put_topic(client, permission=4)
        await put_group(client, retryMaxTimes=3)
        await until(lambda: kind.polls(broker).table, "other changes leave it waiting")
        if closed == "topic":
            await kind.put_topic(client, permission=2)
        else:
            await put_group(client, consumeEnable=False)
        assert (await soon(waiting)).code == ResponseCode.NO_PERMISSION


async def test_it_gets_no_message_that_is_applied_with_its_users_removal(
    tmp_path, kind, monkeypatch
):
    async with Cluster(tmp_path) as cluster:
        await kind.prepare(cluster.root)
        await cluster.create_user()
        await cluster.grant(("Topic:t", "Sub"), ("Group:g", "Sub"))
        ann = cluster.signing("ann", SECRET)
        waiting = await kind.waiting(cluster.broker, ann)
        # As if one batch of entries, or a snapshot, brought both: the request is not woken yet.
        monkeypatch.setattr(kind.polls(cluster.broker), "wake", lambda *_: None)
        await kind.send(cluster.root)
        await cluster.admin(RequestCode.AUTH_UPDATE_USER, {"userStatus": "disable"}, username="ann")
        answer = await soon(waiting)
        assert (answer.code, answer.body) == (kind.empty, b"")
        assert (await kind.poll(ann)).code == ResponseCode.NO_PERMISSION


async def test_a_snapshot_answers_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        waiting = await kind.waiting(broker, client)
        broker._on_replaced()
        assert (await soon(waiting)).code == kind.empty


@pytest.mark.parametrize("error", [KeyError("a bug"), InvariantError("a broken rule")])
async def test_a_failure_is_answered_and_spares_the_others(tmp_path, kind, monkeypatch, error):
    async with kind.broker(tmp_path) as (broker, client):
        failing, spared = [await kind.waiting(broker, client) for _ in range(2)]
        polls, fatal = kind.polls(broker), []
        serve = polls._serve

        def fail_once(_request):
            polls._serve = serve
            raise error

        monkeypatch.setattr(polls, "_serve", fail_once)
        monkeypatch.setattr(broker._services.context, "on_fatal", fatal.append)
        await kind.send(client)
        assert (await soon(failing)).code == ResponseCode.SYSTEM_ERROR
        assert (await soon(spared)).code == 0
        assert fatal == ([error] if isinstance(error, InvariantError) else [])


async def test_the_statistics_count_it(tmp_path, kind):
    async with kind.broker(tmp_path) as (broker, client):
        missed = broker._services.context.statistics.missed
        count = missed.messages.amount
        await kind.poll(client, 1)
        assert missed.messages.amount == count + 1
        waiting = await kind.waiting(broker, client)
        info = await client.call(RequestCode.GET_BROKER_RUNTIME_INFO)
        assert json.loads(info.body)["table"]["parkedPulls"] == "1"
        waiting.cancel()


@pytest.mark.parametrize("name", ["pops", "lite"])
async def test_the_lease_of_a_blocked_worker_lasts_until_it_disconnects(tmp_path, name):
    kind = Kind(name)
    async with kind.broker(tmp_path) as (broker, client):
        await kind.send(client)
        async with connected(client.address) as worker:
            await done(kind.poll(worker, ext={"invisibleTime": 1000, EXT_EXTEND_IF_BLOCKED: 1}))
            assert (await kind.poll(client, 1500)).code == kind.empty
            waiting = await kind.waiting(broker, client)
        assert b"news" in bytes((await soon(waiting)).body)
