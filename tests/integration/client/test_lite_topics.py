"""Tests for lite topics, through the Python client."""

import asyncio
import contextlib
import datetime
import itertools
import threading

import pytest

from dledger import (
    Admin,
    AsyncLiteConsumer,
    ConsumeFrom,
    GroupConfig,
    LiteConsumer,
    Message,
    Producer,
    SimpleConsumer,
    TopicConfig,
)
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    InvalidParameterError,
    ReceiptHandleError,
)
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until

_NUMBERS = itertools.count()


class Parent:
    """A new parent topic, and a consumer group of the same name."""

    def __init__(self, cluster):
        self.cluster, self.name = cluster, f"parent{next(_NUMBERS)}"
        cluster.create_topic(self.name, lite=True)
        self.admin = Admin(nameserver=cluster.nameserver)
        self.producer = Producer(nameserver=cluster.nameserver)
        self._clients = [self.admin, self.producer]
        self.admin.start()
        self.producer.start()

    def close(self):
        for client in reversed(self._clients):
            client.close()

    def message(self, lite_topic, body):
        return Message(self.name, str(body).encode()).with_lite_topic(lite_topic)

    def send(self, lite_topic, *bodies):
        return [self.producer.send(self.message(lite_topic, body)) for body in bodies]

    def consumer(self, *names, group=None):
        consumer = LiteConsumer(
            group or self.name, self.name, lite_topics=names, nameserver=self.cluster.nameserver
        )
        self._clients.append(consumer)
        consumer.start()
        return consumer

    def set_group(self, attributes=None, **fields):
        self.admin.create_group(GroupConfig(name=self.name, attributes=attributes or {}, **fields))

    def set_topic(self, attributes):
        counts = {"read_queue_count": 1, "write_queue_count": 1}
        self.admin.update_topic(TopicConfig(name=self.name, attributes=attributes, **counts))

    def lag(self):
        return sum(queue.lag for queue in self.admin.consumer_progress(self.name))


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield cluster


@pytest.fixture
def parent(cluster):
    parent = Parent(cluster)
    yield parent
    parent.close()


@pytest.fixture
def own_parent():
    """Return a function that creates a parent in a cluster of its own."""
    made = []

    def make(replicas=1, **limits):
        cluster = LocalCluster(replicas=replicas, settings={"limits": limits})
        made.append(cluster)
        cluster.start()
        made.append(Parent(cluster))
        return made[-1]

    yield make
    for each in reversed(made):
        each.close()


def shown(messages):
    return [f"{message.lite_topic}:{message.body.decode()}" for message in messages]


def drain(consumer, **options):
    found = []
    while messages := consumer.receive(32, wait_s=0, **options):
        assert not any(consumer.ack_all(messages))
        found += messages
    return shown(found)


def test_the_next_message_waits_for_the_acknowledgement_of_its_own_lite_topic_only(parent):
    parent.send("a", 1, 2)
    parent.send("b", 1, 2)
    parent.send("unsubscribed", 1)
    consumer = parent.consumer("a", "b")
    first_a, first_b = consumer.receive()
    assert shown([first_a, first_b]) == ["a:1", "b:1"]
    assert consumer.receive(wait_s=0) == []
    consumer.ack(first_b)
    consumer.ack(first_b)
    assert drain(consumer) == ["b:2"]
    consumer.ack(first_a)
    assert drain(consumer) == ["a:2"]


def test_a_waiting_receive_is_woken_by_a_send_an_ack_and_an_expired_lease(parent):
    consumer = parent.consumer("*")
    threading.Timer(0.1, parent.send, ("new", 1, 2)).start()
    [first] = consumer.receive(invisible_s=0.3)
    [again] = consumer.receive()
    assert (again.body, first.reconsume_times, again.reconsume_times) == (b"1", 0, 1)
    threading.Timer(0.1, consumer.ack, (again,)).start()
    assert shown(consumer.receive()) == ["new:2"]


def test_lite_topics_take_turns_whatever_their_backlogs(parent):
    parent.producer.send_batch([parent.message("big", number) for number in range(500)])
    consumer = parent.consumer("*")
    consumer.ack_all(consumer.receive(1))
    parent.send("small", 1)
    order = []
    for _ in range(2):
        order += consumer.receive(1)
        consumer.ack(order[-1])
    assert sorted(shown(order)) == ["big:1", "small:1"]


def test_a_wildcard_finds_more_lite_topics_than_one_page(parent):
    parent.producer.send_batch([parent.message(f"t{number}", 0) for number in range(700)])
    assert sorted(drain(parent.consumer("*"))) == sorted(f"t{number}:0" for number in range(700))


def test_members_of_a_shared_group_continue_each_other_and_groups_are_independent(parent):
    parent.send("a", 1, 2)
    one, two = parent.consumer("a"), parent.consumer("a")
    [first] = one.receive()
    assert two.receive(wait_s=0) == []
    one.ack(first)
    assert drain(two) == ["a:2"]
    assert drain(parent.consumer("a", group=f"{parent.name}-other")) == ["a:1", "a:2"]


def test_a_batch_is_redelivered_from_its_first_unacknowledged_message(parent):
    parent.send("a", 1, 2, 3, 4)
    consumer = parent.consumer("a")
    batch = consumer.receive(per_topic=3)
    assert shown(batch) == ["a:1", "a:2", "a:3"]
    consumer.ack(batch[0])
    consumer.change_invisible_duration(batch[2], 0)
    assert consumer.receive(wait_s=0) == []
    consumer.change_invisible_duration(batch[1], 0)
    assert drain(consumer, per_topic=3) == ["a:2", "a:3", "a:4"]


def test_a_failing_message_is_dead_lettered_but_a_suspended_one_is_not(parent):
    parent.set_group(retry_max=1)
    parent.send("a", "bad", "good")
    consumer = parent.consumer("a")
    for _ in range(3):
        [message] = consumer.receive()
        assert (message.body, message.reconsume_times) == (b"bad", 0)
        consumer.suspend(message, 0.01)
    for times in range(2):
        [message] = consumer.receive()
        assert (message.body, message.reconsume_times) == (b"bad", times)
        consumer.change_invisible_duration(message, 0)
    assert shown(consumer.receive()) == ["a:good"]
    letters = {f"%DLQ%{parent.name}": "*"}
    with SimpleConsumer(
        "dead", subscriptions=letters, nameserver=parent.cluster.nameserver
    ) as dead:
        assert shown(dead.receive()) == ["a:bad"]


def test_reject_and_ack_and_send_unblock_the_lite_topic(parent):
    parent.send("in", 1, 2, 3)
    consumer = parent.consumer("in")
    consumer.reject(consumer.receive()[0], "no")
    [second] = consumer.receive()
    with pytest.raises(DLedgerError, match="must name its lite topic"):
        consumer.ack_and_send(second, Message(parent.name, b"nameless"))
    consumer.ack_and_send(second, parent.message("out", 2))
    consumer.subscribe("out")
    assert sorted(drain(consumer)) == ["in:3", "out:2"]


def test_a_message_that_another_member_has_processed_cannot_be_rejected(parent):
    parent.send("a", 1)
    slow, other = parent.consumer("a"), parent.consumer("a")
    [stale] = slow.receive(invisible_s=0.05)
    other.ack_all(other.receive())
    with pytest.raises(ReceiptHandleError):
        slow.reject(stale)


def replay_newest(parent, target):
    letters = parent.admin.dead_letters()
    [queue] = wait_until(lambda: [each for each in letters.queues(parent.name) if each.count])
    letters.replay(next(letters.read(queue, queue.offset_max - 1)), target)


@pytest.mark.parametrize("per_topic", [1, 8])
def test_only_its_own_group_gets_a_replayed_dead_letter_and_in_order(parent, per_topic):
    parent.send("a", "bad", "before")
    own, other = parent.consumer("a"), parent.consumer("*", group=f"{parent.name}-other")
    own.reject(*own.receive())
    replay_newest(parent, "group")
    parent.send("a", "after")
    assert drain(own, per_topic=per_topic) == ["a:before", "a:bad", "a:after"]
    replay_newest(parent, "group")
    assert drain(other, per_topic=per_topic) == ["a:bad", "a:before", "a:after"]
    assert parent.admin.lite_topics(parent.name, group=other.group).topics[0].progress.lag == 0
    [again] = own.receive()
    assert (again.topic, again.reconsume_times, again.user_properties) == (parent.name, 0, {})
    own.reject(again)
    replay_newest(parent, "topic")
    assert drain(own) == drain(other) == ["a:bad"]


def test_the_last_messages_exclude_replays_to_other_groups(parent):
    parent.send("a", 1, 2, 3)
    own, other = parent.consumer("a"), parent.consumer(group=f"{parent.name}-other")
    own.reject(*own.receive())
    replay_newest(parent, "group")
    other.subscribe("a", last=2)
    assert drain(other) == ["a:2", "a:3"]


def test_a_purge_removes_a_large_kept_backlog_and_its_message_in_flight(parent):
    parent.set_topic({"keep.until.consumed": "true"})
    parent.producer.send_batch([parent.message("a", number) for number in range(2100)])
    consumer = parent.consumer("*")
    [purged] = consumer.receive(invisible_s=3600)
    parent.send("b", 1)
    assert parent.admin.purge_lite_topic(parent.name, "a") == 2100
    assert [each.name for each in parent.admin.lite_topics(parent.name).topics] == ["b"]
    parent.send("a", "new")
    assert sorted(drain(consumer)) == ["a:new", "b:1"]
    consumer.ack(purged)
    wait_until(lambda: parent.lag() == 0)
    assert sorted(drain(parent.consumer("*", group=f"{parent.name}-late"))) == ["a:new", "b:1"]


def test_delayed_and_deduplicated_sends_reach_their_lite_topic(parent):
    parent.producer.send(parent.message("a", "late"), delay=0.2)
    for _ in range(2):
        parent.producer.send(parent.message("b", "once"), dedup_id="x")
    assert shown(parent.consumer("a").receive()) == ["a:late"]
    assert drain(parent.consumer("b")) == ["b:once"]


def test_an_exclusive_subscriber_takes_over_after_the_message_in_flight(parent):
    parent.set_group({"lite.sub.model": "Exclusive"})
    parent.send("a", 1, 2)
    old = parent.consumer("a", "b")
    [first] = old.receive()
    new = parent.consumer("a")
    assert new.receive(wait_s=0) == []
    old.ack(first)
    assert old.receive(wait_s=0) == []
    assert old.lite_topics == {"b"}
    assert drain(new) == ["a:2"]
    with pytest.raises(BrokerResponseError, match="no wildcard"):
        new.subscribe("*")


@pytest.mark.parametrize("when", ["exclusive", "unsubscribe"])
def test_a_group_can_start_again_after_a_takeover_or_an_unsubscription(parent, when):
    parent.set_group({"lite.sub.model": "exclusive", f"lite.sub.reset.offset.{when}": "true"})
    parent.send("a", 1, 2)
    old = parent.consumer("a")
    assert drain(old) == ["a:1", "a:2"]
    if when == "unsubscribe":
        old.unsubscribe("a")
    assert drain(parent.consumer("a")) == ["a:1", "a:2"]


def test_one_call_subscribes_to_all_of_many_names_or_to_none(parent):
    parent.set_group({"lite.sub.client.quota": "3"})
    for name in "abcd":
        parent.send(name, 1, 2)
    consumer = parent.consumer()
    for refused in (["a", "b c"], ["a", "b", "c", "d"], None, b"a"):
        with pytest.raises((InvalidParameterError, BrokerResponseError)):
            consumer.subscribe(refused)
    assert (consumer.lite_topics, drain(consumer)) == (set(), [])
    consumer.subscribe(iter("abc"), last=1)
    assert sorted(drain(consumer)) == ["a:2", "b:2", "c:2"]
    consumer.unsubscribe(["a", "b"])
    for name in "abc":
        parent.send(name, 3)
    assert (consumer.lite_topics, drain(consumer)) == ({"c"}, ["c:3"])


def test_offset_options_move_one_lite_topic(parent):
    results = [parent.send(name, number)[0] for number in range(4) for name in "ab"]
    consumer = parent.consumer("b")
    assert len(drain(consumer)) == 4

    def after(**option):
        consumer.subscribe("a", **option)
        return "".join(each[-1] for each in drain(consumer))

    now = datetime.datetime.now(datetime.UTC)
    hour = datetime.timedelta(hours=1)
    assert after(start="latest") == ""
    assert after(last=3) == "123"
    assert after(last=9) == "0123"
    assert after(last=0) == ""
    assert after(start=results[4].queue_offset) == "23"
    assert after(start=ConsumeFrom.EARLIEST) == "0123"
    assert after(start=now - hour) == "0123"
    assert after(start=now + hour) == ""
    assert after() == ""


def test_lag_counts_unconsumed_messages_and_a_reset_rewinds_all_lite_topics(parent):
    parent.send("slow", 1, 2)
    parent.send("quick", 1, 2, 3)
    consumer = parent.consumer("*")
    slow, quick = sorted(consumer.receive(), key=lambda each: each.lite_topic, reverse=True)
    consumer.ack(quick)
    assert drain(consumer) == ["quick:2", "quick:3"]
    wait_until(lambda: parent.lag() == 2)
    consumer.ack(slow)
    assert drain(consumer) == ["slow:2"]
    wait_until(lambda: parent.lag() == 0)
    parent.admin.reset_offsets(parent.name, parent.name, ConsumeFrom.EARLIEST)
    assert len(drain(consumer)) == 5


def test_another_wildcard_subscriber_does_not_lower_the_committed_offset(parent):
    def committed():
        return [queue.consumer_offset for queue in parent.admin.consumer_progress(parent.name)]

    parent.send("a", 1, 2)
    assert len(drain(parent.consumer("*"))) == 2
    wait_until(lambda: committed() == [2])
    parent.consumer("*")
    assert committed() == [2]


def test_only_a_reset_makes_a_new_lite_group_skip_messages(parent):
    parent.send("a", 1)
    place = {"nameserver": parent.cluster.nameserver, "consume_from": "latest"}
    with SimpleConsumer(parent.name, subscriptions={parent.name: "*"}, **place):
        assert parent.lag() == 0
    assert drain(parent.consumer("a")) == ["a:1"]
    other = f"{parent.name}-reset"
    parent.admin.create_group(GroupConfig(name=other))
    parent.admin.reset_offsets(other, parent.name, ConsumeFrom.LATEST)
    assert drain(parent.consumer("a", group=other)) == []


def test_mismatched_messages_topics_and_consumers_are_refused(cluster, parent):
    cluster.create_topic("plain")
    lite = {"__LITE_TOPIC": "a"}
    for message, reason in [
        (Message(parent.name, b"x"), "must name its lite topic"),
        (Message(parent.name, b"x", properties={"__LITE_TOPIC": "a b"}), "invalid lite topic"),
        (parent.message("a", 1).with_ttl(5), "time to live"),
        (Message("plain", b"x", properties=lite), "not a parent"),
        (Message("missing", b"x", properties=lite), "not a parent"),
    ]:
        with pytest.raises(DLedgerError, match=reason):
            parent.producer.send(message)
        with pytest.raises(DLedgerError, match=reason):
            parent.producer.send_batch([message, message])
    with pytest.raises(BrokerResponseError, match="not a parent"):
        LiteConsumer("g", "plain", nameserver=cluster.nameserver).start()
    with pytest.raises(InvalidParameterError, match="not a parent"):
        cluster.create_topic("plain", lite=True)
    with pytest.raises(DLedgerError, match="cannot change"):
        parent.set_topic({"message.type": "FIFO"})
    with pytest.raises(DLedgerError, match="must be Shared or Exclusive"):
        parent.set_group({"lite.sub.model": "both"})
    with pytest.raises(DLedgerError, match="unknown attribute"):
        parent.set_group({"lite.sub.modle": "Exclusive"})
    [other] = set(cluster.groups) - set(parent.admin.topic(parent.name))
    with pytest.raises(DLedgerError, match="one broker group only"):
        cluster.create_topic(parent.name, groups=[other], lite=True)
    parent.consumer("a")
    whole = SimpleConsumer(
        parent.name, subscriptions={parent.name: "*"}, nameserver=cluster.nameserver
    )
    with pytest.raises(BrokerResponseError, match="use a lite consumer"), whole:
        whole.receive(wait_s=0)


def test_a_cancelled_receive_returns_what_the_broker_still_delivers(parent):
    async def run():
        options = {"lite_topics": "a", "nameserver": parent.cluster.nameserver}
        async with AsyncLiteConsumer(parent.name, parent.name, **options) as consumer:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(consumer.receive(invisible_s=600), 0.2)
            await asyncio.to_thread(parent.send, "a", 1)
            return await consumer.receive()

    [message] = asyncio.run(run())
    assert (message.body, message.reconsume_times) == (b"1", 0)


def test_order_and_subscriptions_survive_a_killed_leader(own_parent):
    parent = own_parent(replicas=3)
    parent.send("a", 1, 2)
    parent.send("b", 1)
    consumer = parent.consumer("a")
    [first] = consumer.receive(invisible_s=600)
    parent.cluster.kill_leader()
    assert consumer.receive(wait_s=0) == []
    consumer.ack(first)
    assert shown(consumer.receive()) == ["a:2"]


def test_only_consumed_lite_topics_expire_and_free_the_limit(own_parent):
    parent = own_parent(lite_topics_max=3)
    parent.set_topic({"lite.topic.expiration": "10"})
    for name in ("done", "behind", "unwanted"):
        parent.send(name, 1, 2)
    consumer = parent.consumer("done")
    assert len(drain(consumer)) == 2
    consumer.subscribe("behind")
    consumer.ack_all(consumer.receive())
    parent.cluster.advance(minutes=9)
    with pytest.raises(BrokerResponseError, match="lite_topics_max = 3"):
        parent.send("fourth", 1)
    parent.cluster.advance(minutes=4)
    parent.send("fourth", 1)
    assert sorted(drain(parent.consumer("*"))) == [
        "behind:2",
        "fourth:1",
        "unwanted:1",
        "unwanted:2",
    ]


def test_groups_with_different_lite_topics_do_not_exhaust_the_limit(own_parent, caplog):
    parent = own_parent(lite_topics_max=4)
    parent.set_topic({"lite.topic.expiration": "10"})
    for name in "abcd":
        parent.send(name, 1)
        assert drain(parent.consumer(name, group=f"reads-{name}")) == [f"{name}:1"]
    parent.cluster.advance(minutes=13)
    # "e" crowds the parent again, and the next pass would expire "b".
    parent.set_topic({"lite.topic.expiration": "60"})
    parent.send("e", 1)
    assert sorted(drain(parent.consumer("*"))) == ["b:1", "c:1", "d:1", "e:1"]
    assert "close to limits.lite_topics_max" in caplog.text


def test_a_crowded_parent_expires_what_only_a_wildcard_group_has_read(own_parent):
    parent = own_parent(lite_topics_max=4)
    parent.set_topic({"lite.topic.expiration": "10"})
    for name in "abcd":
        parent.send(name, 1)
    assert len(drain(parent.consumer("*"))) == 4
    assert drain(parent.consumer("other", group="gateway")) == []
    parent.cluster.advance(minutes=13)
    parent.send("e", 1)


def test_retention_removes_lite_topics_and_unblocks_them(own_parent):
    parent = own_parent(lite_topics_max=2)
    parent.set_topic({"retention.ms": "3600000"})
    parent.send("held", 1)
    parent.send("gone", 1)
    parent.consumer("held").receive(invisible_s=86_400)
    parent.cluster.advance(days=9)  # the job is abandoned
    parent.send("held", 2)
    parent.send("new", 1)
    assert sorted(drain(parent.consumer("*"))) == ["held:2", "new:1"]


def test_a_topic_that_is_kept_until_consumed_keeps_unconsumed_lite_topics(own_parent):
    parent = own_parent()
    parent.set_topic({"retention.ms": "3600000", "keep.until.consumed": "true"})
    parent.send("done", 1)
    parent.send("unwanted", 1)
    assert drain(parent.consumer("done")) == ["done:1"]
    for _ in range(2):
        parent.cluster.advance(hours=2)
    assert drain(parent.consumer("*", group="later")) == ["unwanted:1"]


def test_subscriptions_are_limited(parent):
    parent.set_group({"lite.sub.client.quota": "2"})
    consumer = parent.consumer("a", "b")
    with pytest.raises(BrokerResponseError, match="may have 2 subscriptions"):
        consumer.subscribe("c")
    consumer.unsubscribe("a")
    consumer.subscribe("c")
    assert consumer.lite_topics == {"b", "c"}


def test_a_deleted_parent_or_group_leaves_no_positions(cluster, parent):
    parent.send("a", 1)
    consumer = parent.consumer("a")
    assert drain(consumer) == ["a:1"]
    consumer.close()
    parent.admin.delete_group(parent.name)
    assert drain(parent.consumer("a")) == ["a:1"]
    cluster.delete_topic(parent.name)
    cluster.create_topic(parent.name, lite=True)
    parent.send("a", 2)
    assert drain(parent.consumer("a")) == ["a:2"]


async def receive_concurrently(parent, count):
    """Return the results of one `receive` by each of eight consumers."""
    options = {"lite_topics": "*", "nameserver": parent.cluster.nameserver}
    async with contextlib.AsyncExitStack() as stack:
        consumers = [
            await stack.enter_async_context(AsyncLiteConsumer(parent.name, parent.name, **options))
            for _ in range(8)
        ]
        receives = [consumer.receive(count, wait_s=0) for consumer in consumers]
        return await asyncio.gather(*receives)


def test_concurrent_pops_get_the_first_messages_of_different_lite_topics(parent):
    for name in "abcdef":
        parent.send(name, 1, 2)
    received = itertools.chain(*asyncio.run(receive_concurrently(parent, 1)))
    assert sorted(shown(received)) == [f"{name}:1" for name in "abcdef"]
