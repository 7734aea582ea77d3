"""Each hold appears with its cause, is explained with a remedy, and ends with its cause."""

import asyncio
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.activity.consumer_activity import Refusal
from broker.append.write_gate import WriteGate
from broker.monitoring import delivery_findings, delivery_holds
from broker.monitoring.viewer import Viewer
from broker.pop import selection
from broker.reading.message_reader import MessageReader
from broker.replicated.bindings import ChangeBindings
from broker.replicated.commands import encode_entry
from broker.replicated.metadata_commands import CommitOffsets, DeleteGroup, PutGroup, PutTopic
from broker.replicated.queue_locks import LockQueues, UnlockQueues
from cli.diagnosis.causes import moment
from cli.diagnosis.group_report import report_of
from cli.diagnosis.pending_messages import PendingMessages
from dledger.attributes import (
    GUARD,
    MESSAGE_TYPE,
    PRIORITY_FACTOR,
    QUOTA_BYTES,
    QUOTA_MESSAGES,
    REFUSE,
    WARN,
)
from dledger.client.admin.backlogs import GroupStanding, Parts
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import DiskFullError, FlowControlError, RepairPendingError
from dledger.findings import CATALOG, Kind
from dledger.message import Property
from dledger.message.binding_rules import BindingRule
from dledger.model import GroupConfig
from dledger.remoting.admin_headers import BacklogHeader
from dledger.remoting.bodies.backlogs import decode_backlog
from tests.support.brokers import TestClient, single_broker
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time
SCENARIOS = []


def scenario(kind, *, pops=True):
    """Register a generator that causes a hold, yields words of its explanation, and ends it."""
    return lambda steps: SCENARIOS.append(pytest.param(kind, pops, steps, id=steps.__name__))


class Rig:
    """A broker at which consumer c of group g lags by three messages in queue 0 of topic t."""

    def __init__(self, broker, client, monkeypatch):
        self.broker, self.client, self.patch = broker, client, monkeypatch
        self.popper = Popper(client, "t")

    async def start(self, pops):
        await self.client.create_topic("t", queues=2)
        await self.set_group()
        kind = "CONSUME_POP" if pops else "CONSUME_PASSIVELY"
        await self.client.heartbeat("c", "g", {"t": "*"}, consume_type=kind)
        for _ in range(3):
            await self.client.send("t", b"x")

    async def submit(self, command):
        await self.broker.raft.submit(encode_entry(command))

    async def set_group(self, **fields):
        await self.submit(PutGroup(GroupConfig(name="g", **fields)))

    async def backlog(self):
        response = await self.client.call(Code.GET_BACKLOG, BacklogHeader(group="g"))
        assert response.code == 0, response.remark
        return decode_backlog(response.body)

    async def holds(self):
        return [hold.kind for hold in (await self.backlog()).queue("t", 0).holds]

    async def why_last(self):
        """Explain the last message, which was never delivered."""
        backlog = await self.backlog()
        status = GroupStanding(
            name="g",
            backlogs=Parts({"b": backlog}),
            config=None,
            connections=None,
            held={},
            retries=Parts({}),
        )
        assert report_of(status).lagging
        return PendingMessages(status).explain("b", backlog.queue("t", 0), 2)

    def fail(self, owner, method, error):
        def refuse(*_args, **_options):
            raise error

        self.patch.setattr(owner, method, refuse)


@scenario(Kind.DISABLED)
async def disabled_group(rig):
    await rig.set_group(consume_enable=False)
    yield "disabled"
    await rig.set_group()


@scenario(Kind.PAUSED)
async def paused_group(rig):
    await rig.set_group(attributes={"paused": "true"})
    yield "the group is paused"
    assert not await rig.popper.pop()
    await rig.set_group()


@scenario(Kind.UNREADABLE)
async def write_only_topic(rig):
    await rig.client.create_topic("t", queues=2, permission=2)
    yield "forbids reading"
    await rig.client.create_topic("t", queues=2)


@scenario(Kind.DELIVERY_QUOTA)
async def quota_that_has_refused_nothing_yet(rig):
    await rig.set_group(attributes={QUOTA_MESSAGES: "1"})
    assert len(await rig.popper.pop()) == 1
    yield "quota"
    assert "quota" in (await rig.backlog()).refusal.text  # for released tools
    await rig.set_group(attributes={QUOTA_MESSAGES: "1000"})


@scenario(Kind.SUBSCRIPTIONS, pops=False)
async def refused_filter(rig):
    other = TestClient(rig.client.address)
    await other.heartbeat("d", "g", {"t": "*"})
    await rig.set_group(attributes={GUARD: REFUSE})
    await other.heartbeat("d", "g", {"t": "red"}, version=2)
    yield "reads of d are refused"
    assert (await other.pull("t", expression="red")).code == ResponseCode.ILLEGAL_OPERATION
    await rig.set_group(attributes={GUARD: WARN})
    await other.heartbeat("d", "g", {"t": "*"}, version=3)
    assert not await rig.holds()
    await other.close()


@scenario(Kind.SUBSCRIPTIONS)
async def filter_narrower_than_the_groups(rig):
    await rig.client.create_topic("t", queues=2, attributes="+keep.until.consumed=true")
    await rig.client.heartbeat("c", "g", {"t": "red"}, version=2, consume_type="CONSUME_POP")
    assert not await rig.popper.pop(expression="red")
    yield 'dledger consumer filter --group g --topic t "red"'
    await rig.client.heartbeat("c", "g", {"t": "*"}, version=3, consume_type="CONSUME_POP")


@scenario(Kind.PRIORITY)
async def higher_priority(rig):
    topic = rig.broker.store.topic("t")
    await rig.submit(PutTopic(replace(topic, attributes={MESSAGE_TYPE: "PRIORITY"})))
    await rig.client.send("t", b"urgent", queue_id=1, properties={Property.PRIORITY: "1"})
    yield "priority above 0 go first: 1 waiting"
    await rig.set_group(attributes={PRIORITY_FACTOR: "0"})
    assert not await rig.holds()
    await rig.set_group()
    assert (await rig.popper.pop(count=1))[0][0].body == b"urgent"


@scenario(Kind.ORDER)
async def ordered_pop(rig):
    [(_, handle)] = await rig.popper.pop(count=1, order=True, attempt_id="a")
    yield "ordered"
    assert not await rig.popper.pop(order=True, attempt_id="b")
    await rig.popper.ack(handle)


@scenario(Kind.REDELIVERIES)
async def ended_lease(rig):
    await rig.popper.pop(count=1, invisible_ms=1)
    yield "redelivered first"
    await rig.popper.pop(count=1)


@scenario(Kind.REDELIVERIES)
async def due_retry(rig):
    await rig.client.send("%RETRY%g", b"again")
    yield "due retries: 1 waiting"
    await Popper(rig.client, "%RETRY%g").pop()


@scenario(Kind.IN_FLIGHT_LIMIT)
async def too_many_leases(rig):
    rig.patch.setattr(selection, "RUNS_MAX", 1)
    [(_, handle)] = await rig.popper.pop(count=1)
    yield "limit of leases"
    assert not await rig.popper.pop()
    await rig.popper.ack(handle)


@scenario(Kind.QUEUE_LOCK, pops=False)
async def lock_of_a_former_member(rig):
    await rig.submit(LockQueues("g", "{gone}", 0, [("t", 0)]))
    yield "{gone} has left, but its lock"
    await rig.submit(UnlockQueues("g", "{gone}", [("t", 0)]))
    await rig.submit(LockQueues("g", "c", 0, [("t", 0)]))


@scenario(Kind.RESET, pops=False)
async def pending_reset(rig):
    fields = {
        "topic": "t",
        "group": "g",
        "queueId": 0,
        "offset": 1,
        "timestamp": 0,
        "isForce": "true",
    }
    assert (await rig.client.call(Code.INVOKE_BROKER_TO_RESET_OFFSET, fields)).code == 0
    yield "offset was reset"
    await rig.client.pull("t", 1)


@scenario(Kind.ROUTING)
async def exchange_with_a_full_queue(rig):
    await rig.submit(ChangeBindings("t", "g", [BindingRule("fanout", "")], [], [0, 0]))
    assert "which this broker group lacks" in (await rig.why_last()).text
    await rig.client.create_topic("g", attributes="+backlog.messages.max=1")
    await rig.client.send("g", b"x")
    yield "g is at its backlog limit"
    rig.fail(WriteGate, "admit_copies", DiskFullError("no room"))
    assert "no room" in (await rig.why_last()).text
    await rig.submit(DeleteGroup("g"))


@scenario(Kind.COPIES)
async def no_room_for_dead_letters(rig):
    await rig.popper.pop(count=1)
    rig.fail(WriteGate, "check_later_copies", DiskFullError("full"))
    yield "wait for disk space"
    rig.patch.undo()


@scenario(Kind.DISK)
async def full_log(rig):
    rig.fail(WriteGate, "check", DiskFullError("full"))
    yield "no room"
    rig.patch.undo()


@scenario(Kind.OVERLOAD)
async def slow_replication(rig):
    rig.fail(WriteGate, "check", FlowControlError("busy"))
    yield "replicated"
    rig.patch.undo()


@scenario(Kind.REPAIR)
async def damaged_message(rig):
    rig.fail(MessageReader, "store_timestamp", RepairPendingError("damaged"))
    yield "waits for its repair"
    rig.patch.undo()


@scenario(Kind.CRASH_LOOP)
async def crashing_consumers(rig):
    async def has_left():
        return len((await rig.backlog()).members) == 1

    for number in range(3):
        other = TestClient(rig.client.address)
        await other.heartbeat(f"d{number}", "g", {"t": "*"})
        await other.close()
        await until(has_left, "the consumer has left")
    assert not (await rig.backlog()).holds[0].is_stuck  # c is still there
    yield "crashed or lost their connection 3 times"
    await rig.client.heartbeat("e", "g", {"t": "*"})  # c is replaced in an orderly way


@pytest.mark.parametrize(("kind", "pops", "steps"), SCENARIOS)
def test_a_hold_lasts_as_long_as_its_cause(tmp_path, kind, pops, steps):
    async def run(patch):
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, patch)

            async def is_free():
                return not await rig.holds()

            await rig.start(pops)
            assert await is_free()
            async for words in steps(rig):
                assert await until(rig.holds, "the hold begins") == [kind]
                why = await rig.why_last()
                assert words in why.to_text(moment)
                assert (why.kind, why.advice) == (kind, CATALOG[kind])
            await until(is_free, "the hold ends")

    with pytest.MonkeyPatch.context() as patch:
        asyncio.run(run(patch))


@pytest.mark.parametrize("hidden", [None, "sees_topic", "sees_group"])
def test_a_finding_needs_the_right_to_see_its_group_and_its_topic(tmp_path, monkeypatch, hidden):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            await rig.popper.pop(count=1)
            await rig.set_group(consume_enable=False)
            return (await client.call(Code.GET_FINDINGS)).body

    if hidden:
        monkeypatch.setattr(Viewer, hidden, lambda _self, _name: False)
    assert (b"consumer group g lags by 3 in t" in asyncio.run(run())) is (hidden is None)


def test_groups_that_were_not_checked_in_time_are_unknown(tmp_path, monkeypatch):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            await Rig(broker, client, monkeypatch).start(pops=True)
            return (await client.call(Code.GET_FINDINGS)).body

    monkeypatch.setattr(delivery_findings, "SCAN_MAX_S", -1)
    assert b"too many consumer groups to check" in asyncio.run(run())


@pytest.mark.steady_time
def test_every_kind_of_hold_has_a_scenario():
    named = re.findall(r"\bKind\.(\w+)", Path(delivery_holds.__file__).read_text())
    # These need two broker groups: see test_output_obstacles.py and test_team_quotas.py.
    elsewhere = {Kind.OUTPUTS, Kind.NO_GROUP}
    assert {Kind[name] for name in named} == {each.values[0] for each in SCENARIOS} | elsewhere


def test_a_finding_names_a_denied_permission(tmp_path, monkeypatch):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            await rig.popper.pop(count=1)
            context = broker._services.context
            context.activity.refused("g", Refusal(context.clock.wall_ms(), "t", "denied"))
            return (await client.call(Code.GET_FINDINGS)).body

    monkeypatch.setattr(delivery_findings, "LONG_MS", -1)
    assert b"denied" in asyncio.run(run())


def test_findings_examine_one_topic_of_a_group_at_a_time(tmp_path, monkeypatch):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            await client.create_topic("u", queues=1)
            await rig.submit(CommitOffsets([("g", "t", 0, 0), ("g", "u", 0, 0)]))
            await client.call(Code.GET_FINDINGS)

    def of_topic(_backlogs, _group, topic, **_):
        events.append(topic)
        asyncio.get_running_loop().call_soon(events.append, "other work")

    events = []
    monkeypatch.setattr(delivery_findings.Backlogs, "of_topic", of_topic)
    monkeypatch.setattr("broker.scheduling.time_slices.SHARED_SLICE_S", 0)
    asyncio.run(run())
    assert events == ["t", "other work", "u", "other work"]


def test_a_backlog_counts_from_the_offset_at_its_turn(tmp_path, monkeypatch):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            await client.create_topic("a", queues=1)
            await rig.submit(CommitOffsets([("g", "a", 0, 0), ("g", "t", 0, 0)]))
            backlogs = delivery_findings.Backlogs(broker._services.context, None).of_group(
                "g", bool
            )
            assert (await anext(backlogs)).topic == "a"
            await rig.submit(CommitOffsets([("g", "t", 0, 2)]))
            assert (await anext(backlogs)).messages == 1

    asyncio.run(run())


def test_the_probe_for_retention_examines_no_consumer_group(tmp_path, monkeypatch):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            rig.fail(delivery_findings.Backlogs, "of_group", FlowControlError("examined"))
            return (await client.call(Code.GET_RETENTION_RISKS, {"topic": "t"})).code

    assert asyncio.run(run()) == ResponseCode.SUCCESS


@pytest.mark.parametrize("leased", [0, 3], ids=["unread", "all in flight"])
def test_a_quota_is_not_blamed_for_a_queue_that_needs_none(tmp_path, monkeypatch, leased):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            await rig.submit(CommitOffsets([("g", "t", 0, 0)]))
            await rig.set_group(attributes={QUOTA_BYTES: "1000"})
            if leased:
                assert len(await rig.popper.pop(count=leased)) == leased
            await client.create_topic("bulk", queues=1)
            for _ in range(2):
                await client.send("bulk", bytes(100_000))
            assert len(await Popper(client, "bulk").pop()) == 1
            [hold] = (await rig.backlog()).queue("bulk", 0).holds
            assert hold.kind == Kind.DELIVERY_QUOTA
            assert not await rig.holds()
            assert (await rig.why_last()).kind not in (Kind.DELIVERY_QUOTA, Kind.REFUSED)

    asyncio.run(run())


def test_a_finding_blames_no_priority_for_a_leased_message(tmp_path, monkeypatch):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            rig = Rig(broker, client, monkeypatch)
            await rig.start(pops=True)
            await rig.popper.pop(count=1)
            await client.send("t", b"urgent", queue_id=1)
            topic = broker._services.context.store.topic("t")
            await rig.submit(PutTopic(replace(topic, attributes={MESSAGE_TYPE: "PRIORITY"})))
            assert await rig.holds() == [Kind.PRIORITY]  # for the later messages
            return (await client.call(Code.GET_FINDINGS)).body

    monkeypatch.setattr(delivery_findings, "LONG_MS", -1)
    assert b"with 1 in flight" in asyncio.run(run())
