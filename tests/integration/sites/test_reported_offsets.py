"""After a forced switch, reports and operators' requests use the offsets that clients see."""

import asyncio
import json
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from cli.web.browsing import Filter, scan
from dledger import (
    Admin,
    AsyncAdmin,
    LiteConsumer,
    Message,
    Producer,
    PullConsumer,
    SimpleConsumer,
)
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from dledger.offset_history import EventKind
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east, numbers, read
from tests.support.brokers import TestClient
from tests.support.browser import served
from tests.support.commands import run_command
from tests.support.failed_jobs import fail_jobs
from tests.support.waiting import wait_until

QUEUE = MessageQueue("t", "broker-a", 0)


class Switched(NamedTuple):
    """Topic t and lite topic zoe have kept 0 and 1, have lost 2 to 4, and have got 10 to 14."""

    cluster: LocalCluster
    before: list  # the messages of t, as they were read before the switch
    after: list
    dead_letters: object  # the queue of the group mail, as it was listed before the switch

    @property
    def base(self):
        return self.after[0].queue_offset

    def ask(self, question):
        async def run():
            async with AsyncAdmin(nameserver=self.cluster.nameserver) as admin:
                return await question(admin)

        return asyncio.run(run())

    def call(self, code, fields, body=b""):
        async def run():
            client = TestClient(self.cluster.address(self.cluster.leader()))
            try:
                return await client.call(code, fields, body)
            finally:
                await client.close()

        return asyncio.run(run())

    def run(self, line, code=0):
        return run_command(*line.split(), code=code, nameserver=self.cluster.nameserver)

    def progress(self, group, message=None, topic="t"):
        found = self.ask(lambda admin: admin.waiting().backlog(group, message))
        return found.found["broker-a"].queue(topic, 0)

    def pops(self, group):
        options = {"subscriptions": {"t": "*"}, "consume_from": "earliest"}
        return SimpleConsumer(group, nameserver=self.cluster.nameserver, **options)


def send(cluster, numbers):
    with Producer(nameserver=cluster.nameserver) as producer:
        for number in numbers:
            producer.send(Message("chats", b"%d" % number).with_lite_topic("zoe"))
            result = producer.send(Message("t", b"%d" % number, keys=[f"key-{number}"]))
    return result


@pytest.fixture(scope="module")
def switched():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        cluster.create_topic("chats", lite=True)
        fail_jobs(cluster, "mail", ["a", "b"], state="dead")
        send(cluster, range(2))
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.move_offset("early", QUEUE, 1)
            [dead_letters] = admin.dead_letters().queues("mail")
        cut_off_west(cluster)
        send(cluster, range(2, 5))
        before = read(cluster)
        lose_east(cluster)
        last = send(cluster, range(10, 15))
        after = read(cluster)
        assert numbers(after) == [0, 1, 10, 11, 12, 13, 14]
        assert last.queue_offset == after[-1].queue_offset > before[-1].queue_offset + 10**6
        yield Switched(cluster, before, after, dead_letters)


@pytest.fixture
def admin(switched):
    with Admin(nameserver=switched.cluster.nameserver) as admin:
        yield admin


def test_bounds_and_lag(switched, admin):
    base = switched.base
    [stats] = switched.ask(lambda it: it.waiting().stats("t")).found["broker-a"].offsets.values()
    [bounds], [progress] = admin.bounds("t"), admin.consumer_progress("early")
    assert (stats.offset_min, stats.offset_max) == (base, base + 7)
    assert (bounds.offset_min, bounds.offset_max) == (base, base + 7)
    assert (progress.consumer_offset, progress.broker_offset) == (base + 1, base + 7)
    assert (progress.lag, progress.unacked) == (6, 0)

    groups = switched.ask(lambda it: it.waiting().backlogs()).found["broker-a"].groups
    assert [(it.offset, it.behind) for it in groups if it.group == "early"] == [(base + 1, 6)]
    queue = switched.progress("early")
    assert (queue.offset_origin, queue.offset_min, queue.offset_max) == (base, base, base + 7)
    assert (queue.offset, queue.first, queue.lag) == (base + 1, base + 1, 6)
    assert [(it.kind, it.end) for it in queue.history] == [(EventKind.RESET, base + 1)]


def test_the_requests_of_rocketmq_tools(switched):
    base = switched.base
    table = json.loads(bytes(switched.call(RequestCode.GET_ALL_CONSUMER_OFFSET, {}).body))
    assert table["offsetTable"]["t@early"] == {"0": base + 1}
    for index in (1, base + 1):
        fields = {"topic": "t", "queueId": 0, "index": index, "count": 1}
        found = json.loads(bytes(switched.call(RequestCode.QUERY_CONSUME_QUEUE, fields).body))
        assert (found["minQueueIndex"], found["maxQueueIndex"]) == (base, base + 7)
        assert found["queueData"][0]["physicOffset"] == switched.after[1].physical_offset


def test_message_lookups(switched, admin):
    kept, offset = switched.before[1], switched.base + 1
    assert admin.message(kept.offset_message_id).queue_offset == offset
    assert [it.queue_offset for it in admin.messages_by_key("t", "key-1")] == [offset]
    found = switched.ask(lambda it: it.waiting().find("key-1")).found["broker-a"]
    assert [it.queue_offset for it in found] == [offset]
    assert b"at %d" % offset in switched.run(f"message get {kept.offset_message_id}").stdout


def test_an_earlier_offset_finds_only_its_kept_message(switched):
    def body_at(offset):
        found = switched.ask(lambda admin: admin.waiting().message_at(QUEUE, offset))
        return found and int(found.body)

    assert [*map(body_at, range(5))] == [0, 1, None, None, None]
    assert [body_at(switched.base + n) for n in (1, 2, 7)] == [1, 10, None]
    assert switched.progress("early", switched.before[1]).checked == switched.base + 1
    assert switched.progress("early", switched.before[2]).checked is None

    async def older_page(admin):
        return await scan(admin, await admin.bounds("t"), Filter(), cursor="4")

    assert numbers(switched.ask(older_page).messages) == [1, 0]


def test_the_console(switched):
    with served(switched.cluster.nameserver) as address:

        def text(path):
            with urlopen(address.rstrip("/") + path) as response:
                return response.read().decode()

        page = text("/message?topic=t&broker=broker-a&queue=0&offset=1")
        assert "key-1" in page
        assert f"{switched.base + 1:,}" in page
        assert f"offset={switched.base + 1}" in text("/group?name=early")


@pytest.mark.parametrize(
    ("to", "position", "effect"),
    [
        ("1 --queue 0", 1, b"gets 2 messages again"),
        ("broker-a:0=4", 2, b"gets 1 message again"),  # that of a lost message
        ("broker-a:0={end}", 7, b"skips 4 unconsumed messages"),
        ("earliest", 0, b"gets 3 messages again"),
    ],
)
def test_resets(switched, admin, to, position, effect):
    base = switched.base
    assert admin.move_offset("moved", QUEUE, base + 3) == base + 3
    to = to.format(end=base + 7)
    done = switched.run(f"consumer reset --group moved --topic t --json --to {to}")
    assert json.loads(done.stdout)["queues"][0]["consumer_offset"] == base + position
    assert admin.committed("moved", QUEUE) == base + position
    assert effect in done.stderr
    assert b"broker-a:0=%d" % (base + 3) in done.stderr  # the command that undoes it


def test_a_reset_outside_the_queue_is_refused(switched, admin):
    base = switched.base
    with pytest.raises(DLedgerError, match=f"expected {base} to {base + 7}"):
        admin.move_offset("refused", QUEUE, base + 8)
    with pytest.raises(DLedgerError, match="another site"):
        admin.move_offset("refused", QUEUE, base + 10**9)


def test_a_skip_passes_a_kept_message_but_none_for_a_lost_one(switched, admin):
    base, [_, kept, lost, *_] = switched.base, switched.before
    with PullConsumer("skips", nameserver=switched.cluster.nameserver) as consumer:
        consumer.commit(QUEUE, base + 1)
    switched.ask(lambda it: it.interventions().skip("skips", kept))
    assert admin.committed("skips", QUEUE) == base + 2
    with pytest.raises(DLedgerError, match="has lost the message"):
        switched.ask(lambda it: it.interventions().skip("skips", lost))
    switched.run(f"message skip {switched.after[2].offset_message_id} --group skips")
    assert admin.committed("skips", QUEUE) == base + 3


def test_jobs(switched, admin):
    def running():
        return [it.offset for it in admin.jobs().report("jobs", "running").found["broker-a"].jobs]

    with switched.pops("jobs") as consumer:
        offsets = [it.queue_offset for it in consumer.receive(3, invisible_s=600)]
        assert running() == offsets == [it.queue_offset for it in switched.after[:3]]
        [run] = switched.progress("jobs").out
        assert all(map(run.holds, offsets))

        change = json.dumps({"action": "cancel", "topic": "t", "offsets": [2]}).encode()
        refusal = switched.call(RequestCode.CHANGE_JOBS, {"group": "jobs"}, change)
        assert "has lost the message at offset 2" in refusal.remark
        assert admin.jobs().cancel("jobs", switched.before[0])
        assert admin.jobs().cancel("jobs", switched.after[1])
        assert running() == offsets[2:]


def test_dead_letters(switched, admin):
    dead, earlier = admin.dead_letters(), switched.dead_letters
    with pytest.raises(DLedgerError, match="predates a forced switch"):
        dead.delete(earlier, earlier.offset_max)
    [queue] = dead.queues("mail")
    assert [it.message.queue_offset for it in dead.read(queue)] == [
        switched.base + n for n in (0, 1)
    ]
    switched.run("dlq delete mail --count 1 --yes")
    assert dead.replay_all("mail") == 1
    [queue] = dead.queues("mail")
    assert (queue.offset_min, queue.count, queue.waiting) == (switched.base + 1, 1, 0)


def test_lite_topics(switched, admin):
    base = switched.base
    with LiteConsumer("readers", "chats", nameserver=switched.cluster.nameserver) as consumer:
        consumer.subscribe("zoe", start="earliest")
        [first] = consumer.receive(per_topic=1, wait_s=10)
        status = admin.lite_topic("chats", "zoe")
        [ranked] = admin.lagging_lite_topics("chats", "readers").lags
        [state] = switched.progress("readers", topic="chats").lite
    assert first.queue_offset == status.lags[0].oldest_offset == ranked.oldest_offset == base
    assert (state.offset, state.blocker, status.end_offset) == (base, base, base + 7)
    for start, position in ((0, 0), (1, 1), (4, 2), (base + 4, 4)):
        assert admin.lite_messages("chats", "zoe", start=start)[0].queue_offset == base + position

    fields = {"topic": "chats", "liteTopic": "zoe", "offset": 5}
    assert switched.call(RequestCode.PURGE_LITE_TOPIC, fields).code == ResponseCode.SUCCESS
    assert numbers(admin.lite_messages("chats", "zoe")) == [10, 11, 12, 13, 14]
    assert admin.purge_lite_topic("chats", "zoe") == 5


def test_a_delayed_message(switched):
    with Producer(nameserver=switched.cluster.nameserver) as producer:
        sent = producer.send(Message("t", b"later").with_delay(3600))
    timer, message = switched.ask(lambda it: it.waiting().delayed("t", sent.message_id))
    viewed = switched.ask(lambda admin: admin.message(timer.offset_message_id))
    assert message.queue_offset == viewed.queue_offset >= switched.base


def test_a_binding_is_restored_from_the_reported_offsets(switched):
    cluster, rule = switched.cluster, ["direct", "key", "exchange"]
    cluster.create_topic("exchange", queue_count=1)
    cluster.create_topic("bound", queue_count=1)

    def change(**body):
        fields = {"consumerGroup": "bound", "topic": "exchange"}
        response = switched.call(RequestCode.CHANGE_BINDINGS, fields, json.dumps(body).encode())
        return json.loads(bytes(response.body))["offsets"]

    def publish(number):
        info = {"exchange": "exchange", "routing_key": "key"}
        envelope = {"body": number, "properties": {"delivery_info": info}}
        with Producer(nameserver=cluster.nameserver) as producer:
            return producer.send(Message("exchange", json.dumps(envelope).encode())).queue_offset

    def routed():
        return [json.loads(it.body)["body"] for it in read(cluster, "bound")]

    change(add=[rule, ["direct", "other", "exchange"]])
    offset = publish(0)
    wait_until(lambda: change() == [offset + 1])
    since = change(remove=[rule])
    publish(1)
    wait_until(lambda: change() == [offset + 2])
    assert routed() == [0]
    change(add=[rule], since=since)
    wait_until(lambda: 1 in routed())
