"""Tests of the broker's pop consumption, using raw requests over sockets."""

import asyncio
import base64
import json

import msgspec
import pytest

from broker.pop import request_state
from broker.pop import selection as pop_choice
from broker.pop.dead_letters import PopDeadLetters
from broker.replicated.command_types import CommandType
from broker.replicated.commands import encode_entry
from broker.replicated.metadata_commands import PutGroup, PutTopic
from dledger import lite
from dledger.codes import RequestCode
from dledger.errors import CommitTimeoutError, DLedgerError, FlowControlError, NotLeaderError
from dledger.message import Property, iter_stored
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.lite import PopLiteHeader
from dledger.remoting.bodies.pop import BatchAckEntry, encode_batch_ack
from dledger.remoting.pop_headers import PeekMessageHeader, PollingInfoHeader
from tests.support.brokers import TestClient, broker_group, serving_leader, single_broker
from tests.support.clocks import FreezableClock
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def bodies(found):
    return [message.body.decode() for message, _ in found]


def with_broker(tmp_path, scenario, *, queues=1, **changes):
    async def run():
        async with single_broker(tmp_path, clock=FreezableClock(), **changes) as (broker, client):
            await client.create_topic("t", queues=queues)
            await scenario(broker, client, Popper(client, "t"))

    asyncio.run(run())


async def send(client, *texts, topic="t", queue_id=0, tag=None):
    for text in texts:
        properties = {"TAGS": tag} if tag else None
        answer = await client.send(topic, text.encode(), queue_id=queue_id, properties=properties)
        assert answer.code == 0, answer.remark


def test_only_unacked_messages_are_redelivered(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a", "b", "c")
        broker._clock.hold()
        found = await popper.pop(invisible_ms=200)
        assert bodies(found) == ["a", "b", "c"]
        assert await popper.pop() == []
        assert await popper.ack(found[1][1]) == 0
        waiting = asyncio.create_task(popper.pop(poll_ms=20_000))
        await until(lambda: pops_waiting(client, 1), "the pop waits")
        broker._clock.advance(0.2)
        again = await waiting
        assert bodies(again) == ["a", "c"]
        assert [message.reconsume_times for message, _ in again] == [1, 1]
        assert await popper.ack(found[0][1]) == 208, "a stale handle is refused"
        assert await popper.ack(found[1][1]) == 0, "a repeated one is not"
        for _, handle in again:
            assert await popper.ack(handle) == 0
        assert broker.store.consumer_offset("g", "t", 0) == 3

    with_broker(tmp_path, scenario)


async def pops_waiting(client, count):
    header = PollingInfoHeader(consumer_group="g", topic="t", queue_id=-1)
    answer = await client.call(RequestCode.POLLING_INFO, header)
    return answer.ext["pollingNum"] == str(count)


def test_a_waiting_pop_returns_when_a_message_arrives(tmp_path):
    async def scenario(broker, client, popper):
        waiting = asyncio.create_task(popper.pop(poll_ms=20_000))
        await until(lambda: pops_waiting(client, 1), "the pop waits")
        await send(client, "x", queue_id=1)
        assert bodies(await waiting) == ["x"]
        assert await popper.pop(poll_ms=200) == []

    with_broker(tmp_path, scenario, queues=2)


def test_a_waiting_pop_is_dropped_on_disconnect(tmp_path):
    async def scenario(broker, client, popper):
        other = TestClient(client.address)
        waiting = asyncio.create_task(Popper(other, "t").pop(poll_ms=60_000))
        await until(lambda: pops_waiting(client, 1), "the pop waits")
        await other.close()
        await until(lambda: pops_waiting(client, 0), "the pop is forgotten before its time", 30)
        with pytest.raises(DLedgerError):
            await waiting

    with_broker(tmp_path, scenario)


def test_waiting_pops_share_incoming_messages(tmp_path):
    async def scenario(broker, client, popper):
        tasks = [asyncio.create_task(popper.pop(poll_ms=20_000, count=1)) for _ in range(8)]
        await asyncio.sleep(0)
        await send(client, *(str(n) for n in range(8)))
        found = [body for task in tasks for body in bodies(await task)]
        assert sorted(found) == [str(n) for n in range(8)]

    with_broker(tmp_path, scenario, queues=2)


def test_dead_lettering_an_acked_message_requires_confirmed_leadership(tmp_path, monkeypatch):
    async def scenario(broker, client, popper):
        await send(client, "x")
        ((_, handle),) = await popper.pop()
        assert await popper.ack(handle) == 0
        place = {"consumerGroup": "g", "topic": "t", "queueId": 0, "offset": handle.offset}
        ext = {**place, "extraInfo": handle.encode()}
        assert (await client.call(RequestCode.BURY_POPPED, ext)).code == 0

        async def cut_off():
            raise CommitTimeoutError("no majority answers")

        monkeypatch.setattr(broker.raft, "read_barrier", cut_off)
        assert (await client.call(RequestCode.BURY_POPPED, ext)).code != 0

    with_broker(tmp_path, scenario)


def test_a_message_goes_to_the_waiting_pop_whose_filter_matches(tmp_path):
    async def scenario(broker, client, popper):
        tasks = {}
        for count, tag in enumerate("abc", 1):
            tasks[tag] = asyncio.create_task(popper.pop(poll_ms=20_000, expression=tag))
            await until(lambda count=count: pops_waiting(client, count), "the pop waits")
        for tag in "cba":
            await send(client, tag, tag=tag)
            assert bodies(await tasks[tag]) == [tag]

    with_broker(tmp_path, scenario)


def test_a_pop_is_retried_after_a_not_leader_error(tmp_path, monkeypatch):
    async def scenario(broker, client, popper):
        await send(client, "x")
        propose, refused = broker.raft.propose, []

        def refuse_once(command, callback):
            if refused or command[0] != CommandType.POP_BATCH:
                propose(command, callback)
            else:
                refused.append(command)
                asyncio.get_running_loop().call_soon(callback, None, NotLeaderError(None, 2))

        monkeypatch.setattr(broker.raft, "propose", refuse_once)
        assert bodies(await popper.pop()) == ["x"]
        assert len(refused) == 1

    with_broker(tmp_path, scenario)


def test_concurrent_pops_all_get_a_message_and_share_entries(tmp_path):
    async def scenario(broker, client, popper):
        sent = [str(number) for number in range(80)]
        for body in sent:
            await send(client, body)
        await popper.pop(count=1, invisible_ms=1)  # one redelivery, and the group exists
        before = broker.raft.applied_index
        await asyncio.sleep(0.01)
        popped = await asyncio.gather(*(popper.pop(count=1) for _ in sent))
        assert sorted(body for each in popped for body in bodies(each)) == sorted(sent)
        assert broker.raft.applied_index - before < 10

    with_broker(tmp_path, scenario)


def test_concurrent_pops_share_their_groups_quota(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, *map(str, range(100)))
        group = {"groupName": "g", "attributes": {"quota.messages_per_second": "10"}}
        code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        assert (await client.call(code, None, json.dumps(group).encode())).code == 0
        broker._clock.hold()
        responses = await asyncio.gather(*(popper.ask(count=16) for _ in range(8)))
        assert 10 <= sum(len(popper.read(each)) for each in responses) <= 11

    with_broker(tmp_path, scenario)


def test_concurrent_lite_pops_share_their_groups_quota(tmp_path):
    async def scenario(broker, client, _popper):
        counts = {"read_queue_count": 1, "write_queue_count": 1}
        topic = TopicConfig(name="p", attributes={"message.type": lite.TYPE}, **counts)
        attributes = {"quota.messages_per_second": "10", lite.ALWAYS_WILDCARD: "true"}
        for command in PutTopic(topic), PutGroup(GroupConfig(name="g", attributes=attributes)):
            await broker.raft.submit(encode_entry(command))
        header = PopLiteHeader(
            client_id="c", consumer_group="g", topic="p", message_count_max=16, invisible_ms=60_000
        )
        await client.call(RequestCode.POP_LITE_MESSAGE, header)
        for number in range(40):
            await client.send("p", b"x", properties={Property.LITE_TOPIC: str(number)})
        broker._clock.hold()
        pops = [client.call(RequestCode.POP_LITE_MESSAGE, header) for _ in range(4)]
        responses = await asyncio.gather(*pops)
        assert 10 <= sum(len(list(iter_stored(each.body))) for each in responses) <= 11

    with_broker(tmp_path, scenario)


def test_concurrent_pops_share_many_redeliveries(tmp_path):
    async def scenario(broker, client, popper):
        sent = [str(number) for number in range(150)]
        for body in sent:
            await send(client, body)
        broker._clock.hold()
        for invisible_ms in (1000, 60_000):
            pops = (popper.pop(count=1, invisible_ms=invisible_ms) for _ in sent)
            popped = await asyncio.gather(*pops)
            assert sorted(body for each in popped for body in bodies(each)) == sorted(sent)
            broker._clock.advance(2)

    with_broker(tmp_path, scenario)


def test_pops_that_continue_a_refused_selection_select_again(tmp_path, monkeypatch):
    async def scenario(broker, client, popper):
        for body in "abc":
            await send(client, body)
        propose, held = broker.raft.propose, []

        def hold_first(command, callback):
            if held or command[0] != CommandType.POP_BATCH:
                propose(command, callback)
            else:
                held.append(callback)

        monkeypatch.setattr(broker.raft, "propose", hold_first)
        pops = [asyncio.create_task(popper.pop(count=1))]
        await until(lambda: held, "the first pop is proposed")
        pops += [asyncio.create_task(popper.pop(count=1)) for _ in range(2)]
        await pops_waiting(client, 0)  # follows the pops on their connection
        held[0](None, NotLeaderError(None, 2))
        assert sorted(bodies(each) for each in await asyncio.gather(*pops)) == [["a"], ["b"], ["c"]]

    with_broker(tmp_path, scenario)


def test_a_shorter_poll_times_out_before_an_earlier_longer_one(tmp_path):
    async def scenario(broker, client, popper):
        patient = asyncio.create_task(popper.pop(poll_ms=60_000))
        await until(lambda: pops_waiting(client, 1), "the pop waits")
        assert await popper.pop(poll_ms=200) == []
        assert not patient.done()
        await send(client, "x")
        assert bodies(await patient) == ["x"]

    with_broker(tmp_path, scenario)


def test_concurrent_messages_wake_all_waiting_pops(tmp_path):
    async def scenario(broker, client, popper):
        tasks = [asyncio.create_task(popper.pop(poll_ms=20_000, count=1)) for _ in range(3)]
        await until(lambda: pops_waiting(client, 3), "the pops wait")
        await asyncio.gather(*(client.send("t", b"%d" % n) for n in range(3)))
        found = [body for task in tasks for body in bodies(await task)]
        assert sorted(found) == ["0", "1", "2"]

    with_broker(tmp_path, scenario)


def test_a_pop_response_reports_the_backlog_and_invisible_time(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, *"abcde")
        answer = await popper.ask(count=2, invisible_ms=50_000)
        assert (answer.ext["restNum"], answer.ext["invisibleTime"]) == ("3", "50000")

    with_broker(tmp_path, scenario)


def test_a_pop_spans_queues_and_groups_are_independent(tmp_path):
    async def scenario(broker, client, popper):
        for queue_id in range(4):
            await send(client, f"{queue_id}", queue_id=queue_id)
        answer = await popper.ask()
        assert sorted(bodies(popper.read(answer))) == ["0", "1", "2", "3"]
        assert answer.ext["msgOffsetInfo"].count(";") == 3
        assert answer.ext["reviveQid"] == "0"
        other = Popper(client, "t", group="h")
        assert len(await other.pop(count=3)) == 3
        assert len(await other.pop(queue_id=0)) <= 1

    with_broker(tmp_path, scenario, queues=4)


def test_pops_apply_tag_and_sql_filters(tmp_path):
    async def scenario(broker, client, popper):
        for number in range(6):
            await send(client, f"{number}", tag="even" if number % 2 == 0 else "odd")
        found = await popper.pop(expression="odd", count=2)
        assert bodies(found) == ["1", "3"]
        found += await popper.pop(expression="odd")
        assert bodies(found) == ["1", "3", "5"]
        for _, handle in found:
            assert await popper.ack(handle) == 0
        sql = Popper(client, "t", group="s")
        found = await sql.pop(expression="TAGS = 'even'", expression_type="SQL92")
        assert bodies(found) == ["0", "2", "4"]
        answer = await sql.ask(expression="TAGS = = 1", expression_type="SQL92")
        assert answer.code == 23

    with_broker(tmp_path, scenario)


def test_changing_the_invisible_time_extends_or_ends_the_lease(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a", "b")
        broker._clock.hold()
        (_, first), (_, second) = await popper.pop(invisible_ms=300)
        longer = await popper.change(first, 60_000)
        assert await popper.change(second, 0)
        again = await popper.pop()
        assert bodies(again) == ["b"] and again[0][0].reconsume_times == 1
        assert await popper.change(second, 0) is None, "its handle is stale"
        assert await popper.ack(again[0][1]) == 0
        broker._clock.advance(59)
        assert await popper.pop() == [], "the first is out for a minute"
        assert await popper.ack(longer) == 0
        assert broker.store.consumer_offset("g", "t", 0) == 2

    with_broker(tmp_path, scenario)


def test_batch_acks_advance_the_offset_and_report_stale_handles(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, *"abcdefghij")
        found = await popper.pop(invisible_ms=60_000)
        handle = found[0][1]
        entry = BatchAckEntry(
            group="g",
            topic="t",
            start=handle.start,
            queue_id=0,
            pop_ms=handle.pop_ms,
            bits=base64.b64encode(b"\xff\x01").decode(),
        )
        answer = await client.call(
            RequestCode.BATCH_ACK_MESSAGE, None, encode_batch_ack("broker-a", [entry])
        )
        assert answer.code == 0
        assert broker.store.consumer_offset("g", "t", 0) == 9
        stale = BatchAckEntry(group="g", topic="t", start=40, queue_id=0, pop_ms=1, bits=entry.bits)
        answer = await client.call(
            RequestCode.BATCH_ACK_MESSAGE, None, encode_batch_ack("broker-a", [stale])
        )
        assert (answer.code, answer.ext["dlOutcome"]) == (208, "refused")
        last = msgspec.structs.replace(entry, bits=base64.b64encode(b"\0\2").decode())
        answer = await client.call(
            RequestCode.BATCH_ACK_MESSAGE, None, encode_batch_ack("broker-a", [last, stale])
        )
        assert (answer.code, answer.ext["dlOutcome"]) == (208, "unknown"), "one is acknowledged"
        assert broker.store.consumer_offset("g", "t", 0) == 10

    with_broker(tmp_path, scenario)


def test_an_ordered_pop_is_blocked_by_unacked_messages(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a", "b", "c")
        found = await popper.pop(count=2, order=True, attempt_id="1")
        assert bodies(found) == ["a", "b"] and found[0][1].revive_queue == 999
        assert await popper.pop(order=True, attempt_id="2") == []
        same = await popper.ask(count=2, order=True, attempt_id="1")
        assert "orderCountInfo" not in same.ext, "it is not given out once more"
        found = popper.read(same)
        assert bodies(found) == ["a", "b"]
        waiting = asyncio.create_task(popper.pop(order=True, attempt_id="3", poll_ms=10_000))
        assert await popper.ack(found[0][1]) == 0
        assert await popper.ack(found[1][1]) == 0
        assert bodies(await waiting) == ["c"]

    with_broker(tmp_path, scenario)


def test_a_message_is_dead_lettered_after_too_many_deliveries(tmp_path):
    async def scenario(broker, client, popper):
        await retry_at_most(client, 2)
        await send(client, "bad", tag="T")
        for times in range(3):
            ((message, handle),) = await popper.pop(poll_ms=5000)
            assert message.reconsume_times == times
            assert await popper.change(handle, 0)
        assert await popper.pop() == []

        async def letters():
            return (await client.pull("%DLQ%g")).body

        (letter,) = iter_stored(await until(letters, "a dead letter"))
        assert letter.body == b"bad"
        assert letter.properties["DLQ_ORIGIN_TOPIC"] == "t"
        assert letter.reconsume_times == 3
        await until(lambda: broker.store.consumer_offset("g", "t", 0) == 1, "it is over")
        assert await popper.pop(poll_ms=300) == []

    with_broker(tmp_path, scenario)


async def retry_at_most(client, times):
    group = json.dumps({"retryMaxTimes": times, "groupName": "g"}).encode()
    await client.call(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, None, group)


def test_failed_dead_lettering_does_not_block_other_messages(tmp_path, monkeypatch):
    monkeypatch.setattr(pop_choice, "RUNS_SEEN_MAX", 2)

    def refuse(*_arguments):
        raise FlowControlError("no room")

    monkeypatch.setattr(PopDeadLetters, "_store", refuse)

    async def scenario(broker, client, popper):
        await retry_at_most(client, 1)
        await send(client, *"abc")
        handles = [(await popper.pop(count=1))[0][1] for _ in range(3)]
        for number in range(2):
            assert await popper.change(handles[number], 0)
            ((_, handles[number]),) = await popper.pop(count=1)
        for handle in handles:
            assert await popper.change(handle, 0)
        # The first two messages have exceeded the redelivery limit.
        assert bodies(await popper.pop(poll_ms=5000)) == ["c"]

    with_broker(tmp_path, scenario)


def test_a_message_with_a_renewal_in_flight_is_not_dead_lettered(tmp_path):
    async def scenario(broker, client, popper):
        await retry_at_most(client, 0)
        await send(client, "a")
        broker._clock.hold()
        ((_, handle),) = await popper.pop(invisible_ms=100)
        context = broker._services.context
        held = context.raft = HeldRaft(raft := context.raft)
        keeping = asyncio.create_task(popper.change(handle, 60_000))
        await until(lambda: held.proposals, "the change is under way")
        other = TestClient(client.address)
        broker._clock.advance(0.1)  # the lease expires
        assert await Popper(other, "t").pop() == []
        context.raft = raft
        held.release()
        assert await popper.ack(await keeping) == 0
        assert broker.store.topic("%DLQ%g") is None
        await other.close()

    with_broker(tmp_path, scenario)


class HeldRaft:
    """A Raft proxy that delays proposals until `release` is called."""

    def __init__(self, raft):
        self._raft = raft
        self.proposals = []

    def __getattr__(self, name):
        return getattr(self._raft, name)

    def propose(self, command, callback, on_committed=None):
        self.proposals.append((command, callback))

    def release(self):
        for command, callback in self.proposals:
            self._raft.propose(command, callback)


def test_a_dead_letter_omits_its_history_if_properties_are_full(tmp_path):
    async def scenario(broker, client, popper):
        await retry_at_most(client, 0)
        properties = {f"p{number}": "x" * 8000 for number in range(4)}
        answer = await client.send("t", b"fat", properties={**properties, "q": "x" * 500})
        assert answer.code == 0, answer.remark
        ((_, handle),) = await popper.pop()
        assert await popper.change(handle, 0)
        assert await popper.pop() == []
        await until(lambda: broker.store.consumer_offset("g", "t", 0) == 1, "it is over")
        (letter,) = iter_stored((await client.pull("%DLQ%g")).body)
        assert letter.body == b"fat" and letter.properties["p3"] == "x" * 8000
        assert letter.properties["DLQ_ORIGIN_TOPIC"] == "t"
        assert "DL_RETRY_HISTORY" not in letter.properties

    with_broker(tmp_path, scenario)


def test_a_group_switches_between_pull_and_pop(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, *"abcdef")
        commit = {"consumerGroup": "g", "topic": "t", "queueId": "0"}
        await client.heartbeat("c", "g", {"t": "*"})
        code = RequestCode.UPDATE_CONSUMER_OFFSET
        assert (await client.call(code, {**commit, "commitOffset": "2"})).code == 0
        found = await popper.pop(count=3)
        assert bodies(found) == ["c", "d", "e"]
        assert await popper.ack(found[0][1]) == 0
        answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, commit)
        assert answer.ext["offset"] == "3", "pulling goes on with what is not acknowledged"
        assert (await client.call(code, {**commit, "commitOffset": "5"})).code == 0
        assert bodies(await popper.pop()) == ["f"]

    with_broker(tmp_path, scenario)


def test_init_mode_selects_the_initial_offset(tmp_path):
    async def scenario(broker, client, popper):
        broker._clock.hold()
        await send(client, "old")
        broker._clock.advance(1)  # a message of the subscription's millisecond counts as new
        newest = Popper(client, "t", group="n")
        assert await newest.pop(init_mode=1) == []
        await send(client, "new")
        assert bodies(await newest.pop(init_mode=1)) == ["new"]
        assert bodies(await popper.pop(init_mode=0)) == ["old", "new"]

    with_broker(tmp_path, scenario, young_queue_bytes=0)


def test_notification_and_peek_do_not_consume_messages(tmp_path):
    async def scenario(broker, client, popper):
        assert not await popper.has_messages()
        waiting = asyncio.create_task(popper.has_messages(poll_ms=20_000))
        await send(client, "a")
        assert await waiting
        header = PeekMessageHeader(consumer_group="g", topic="t", queue_id=0, message_count_max=32)
        for _ in range(2):
            answer = await client.call(RequestCode.PEEK_MESSAGE, header)
            assert [message.body for message in iter_stored(answer.body)] == [b"a"]
        assert bodies(await popper.pop()) == ["a"]
        assert not await popper.has_messages()

    with_broker(tmp_path, scenario)


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"topic": "no"}, 17),
        ({"queueId": "7"}, 29),
        ({"invisibleTime": "0"}, 29),
        ({"maxMsgNums": "0"}, 29),
        ({"consumerGroup": "a b"}, 29),
        ({"exp": "||"}, 23),
    ],
)
def test_invalid_pops_are_rejected(tmp_path, change, code):
    async def scenario(broker, client, popper):
        answer = await popper.ask(ext=change)
        assert answer.code == code, answer.remark

    with_broker(tmp_path, scenario)


def test_a_deleted_topic_ends_waiting_pops_and_their_state(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a")
        ((_, handle),) = await popper.pop()
        waiting = asyncio.create_task(popper.ask(poll_ms=20_000))
        await until(lambda: broker._services.pops.polls.table, "the pop waits")
        answer = await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
        assert answer.code == 0
        assert (await waiting).code == 17
        assert await popper.ack(handle) == 17
        assert broker.store.rows.scan("pop", b"") == []

    with_broker(tmp_path, scenario)


def test_a_reset_applies_to_pops_immediately(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a", "b")
        for _, handle in await popper.pop():
            assert await popper.ack(handle) == 0
        answer = await client.call(
            RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
            {"group": "g", "topic": "t", "timestamp": "0", "queueId": "0", "offset": "1"},
        )
        assert answer.code == 0, answer.remark
        assert bodies(await popper.pop()) == ["b"]
        await until(
            lambda: not broker.store.rows.scan("offset_resets", b""), "the reset is followed"
        )

    with_broker(tmp_path, scenario)


def test_a_reset_wakes_a_waiting_pop(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a")
        [(_, handle)] = await popper.pop()
        assert await popper.ack(handle) == 0
        waiting = asyncio.create_task(popper.pop(poll_ms=20_000))
        await until(lambda: pops_waiting(client, 1), "the pop waits")
        reset = {"group": "g", "topic": "t", "timestamp": "0", "queueId": "0", "offset": "0"}
        await client.call(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)
        assert bodies(await waiting) == ["a"]

    with_broker(tmp_path, scenario)


def test_a_reset_to_the_committed_offset_redelivers_acked_messages(tmp_path):
    async def scenario(broker, client, popper):
        await send(client, "a", "b", "c")
        found = await popper.pop()
        for _, handle in found[1:]:
            assert await popper.ack(handle) == 0
        assert broker.store.consumer_offset("g", "t", 0) == 0
        answer = await client.call(
            RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
            {"group": "g", "topic": "t", "timestamp": "-1", "queueId": "0", "offset": "0"},
        )
        assert answer.code == 0, answer.remark
        assert bodies(await popper.pop()) == ["a", "b", "c"]
        assert await popper.ack(found[0][1]) == 208

    with_broker(tmp_path, scenario)


@pytest.mark.parametrize(
    "wish",
    [{"expression": "new"}, {"expression": "TAGS = 'new'", "expression_type": "SQL92"}],
    ids=["tag", "SQL"],
)
def test_a_filtered_pop_finds_a_match_beyond_the_scan_limit(tmp_path, monkeypatch, wish):
    monkeypatch.setattr(pop_choice, "UNITS_SCANNED_MAX", 2)
    monkeypatch.setattr(request_state, "SKIPPED_PER_ENTRY_MIN", 2)

    async def scenario(broker, client, popper):
        await send(client, *"abcdefg", tag="old")
        await send(client, "x", tag="new")
        assert await popper.has_messages(**wish), "there may be some"
        assert bodies(await popper.pop(**wish)) == ["x"]
        assert not await popper.has_messages(**wish)
        await send(client, *"abcdefg", tag="old")
        waiting = asyncio.create_task(popper.pop(poll_ms=20_000, **wish))
        await send(client, "y", tag="new")
        assert bodies(await waiting) == ["y"]

    with_broker(tmp_path, scenario)


def test_a_waiting_pop_sees_newly_added_queues(tmp_path):
    async def scenario(broker, client, popper):
        waiting = asyncio.create_task(popper.pop(poll_ms=20_000))
        await until(lambda: broker._services.pops.polls.table, "the pop waits")
        other = TestClient(client.address)
        await other.create_topic("t", queues=4)
        await send(other, "x", queue_id=3)
        assert bodies(await waiting) == ["x"]
        await other.close()

    with_broker(tmp_path, scenario)


def test_an_ack_frees_capacity_for_a_waiting_pop(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(pop_choice, "RUNS_MAX", 1)

    async def scenario(broker, client, popper):
        await send(client, "a", "b")
        ((_, handle),) = await popper.pop(count=1)
        waiting = asyncio.create_task(popper.pop(poll_ms=20_000))
        await until(lambda: broker._services.pops._full, "the pop waits")
        assert "a queue delivers no new messages" in caplog.text
        assert await popper.ack(handle) == 0
        assert bodies(await waiting) == ["b"]

    with_broker(tmp_path, scenario)


def test_followers_forward_pops_and_leases_survive_leader_transfer(tmp_path):
    async def run():
        async with broker_group(tmp_path) as brokers:
            leader = await serving_leader(brokers)
            client = TestClient(leader.address)
            await until(lambda: leader.store.topic("TBW102"), "system topics exist")
            await client.create_topic("t", queues=1)
            await send(client, "a", "b", "c")
            others = [broker for broker in brokers.values() if broker is not leader]
            elsewhere = TestClient(others[0].address)
            popper = Popper(elsewhere, "t")
            found = await popper.pop(invisible_ms=8000)
            assert bodies(found) == ["a", "b", "c"]
            assert await popper.ack(found[0][1]) == 0
            waiting = asyncio.create_task(popper.ask(poll_ms=2000))
            await leader.raft.transfer_leadership()
            await until(lambda: not leader.raft.is_serving, "another replica leads")
            # The pop waiting at the old leader moves to the new leader or returns empty.
            assert (await waiting).code in (0, 210)
            assert await popper.ack(found[1][1]) == 0
            again = await popper.pop(poll_ms=10_000)
            while not again:
                again = await popper.pop(poll_ms=10_000)
            assert bodies(again) == ["c"]
            assert await popper.ack(again[0][1]) == 0

            def are_equal():
                return len({broker.store.digest() for broker in brokers.values()}) == 1

            await until(are_equal, "all replicas have the same state")
            for each in (client, elsewhere):
                await each.close()

    asyncio.run(run())
