"""Tests of isolation between two teams and a read-only user, using the Python clients.

The cluster has three replicas. `interop/teams.py` runs the same scenario with RocketMQ's clients.
"""

import asyncio
import contextlib
import threading
import time

import pytest

from dledger import (
    Admin,
    ConsumeFrom,
    GroupConfig,
    Message,
    MessageQueue,
    Producer,
    ProducerConfig,
    PullConsumer,
    PushConsumer,
    PushConsumerConfig,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.access.credentials import Credentials
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import DLedgerError, PermissionDeniedError
from dledger.remoting.client import RemotingClient
from tests.support.users import cluster_with_users
from tests.support.waiting import wait_until

BODY, KEY = b"what only bills may read", "bill-1"
QUEUE = MessageQueue("bills", "broker-a", 0)
# Long enough that a producer closes before its first transaction check, even on a slow machine.
TRANSACTION_CHECKS = {"immunity_s": 3.0, "check_interval_s": 0.5}


def everything(team):
    return (f"Topic:{team}*", "All"), (f"Group:{team}*", "All")


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("teams")
    with cluster_with_users(folder, transactions=TRANSACTION_CHECKS) as found:
        yield found


@pytest.fixture(scope="module")
def orders(rights):
    return rights.user("orders", *everything("orders"))


@pytest.fixture(scope="module")
def bills(rights):
    """Create a team with a topic, a committed offset, a stored and a delayed message."""
    user = rights.user("bills", *everything("bills"))
    with Admin(**user) as admin, Producer("bills-p", **user) as producer:
        admin.create_topic("bills", queue_count=1)
        admin.create_group(GroupConfig(name="bills-g"))
        user["sent"] = producer.send(Message("bills", BODY, keys=[KEY]))
        user["waits"] = producer.send(Message("bills", BODY), delay=3600).recall_handle
        admin.set_committed("bills-g", QUEUE, 1)
    return user


def named(user):
    """Return the user's client connection arguments."""
    return {name: user[name] for name in ("nameserver", "access_key", "secret_key")}


def state(rights):
    """Return the topic and consumer group state of `bills`, as seen by the cluster user."""
    with Admin(**rights.own) as admin:
        return (
            admin.topic("bills"),
            [(each.queue, each.offset_min, each.offset_max) for each in admin.bounds("bills")],
            admin.committed("bills-g", QUEUE),
            [group for group in admin.groups() if group.name == "bills-g"],
        )


def start_responder(consumer, producer, seen):
    def handle(message):
        seen.append(message.body)
        if message.body == b"bad":
            raise ValueError("a handler that fails")
        if message.body == b"question":
            producer.reply(message, b"answer")

    thread = threading.Thread(target=consumer.run, args=(handle,))
    thread.start()
    return thread


def test_a_team_can_use_all_features_on_its_own_resources(rights, orders):
    seen, traced = [], ProducerConfig(trace=True)
    once = PushConsumerConfig(reconsume_max=0, trace=True)
    with (
        Admin(**orders) as admin,
        Producer("orders-p", **orders, config=traced) as producer,
        PushConsumer(
            "orders-g",
            subscriptions={"orders": "*"},
            consume_from="earliest",
            config=once,
            **orders,
        ) as consumer,
    ):
        admin.create_topic("orders", queue_count=2)
        thread = start_responder(consumer, producer, seen)
        sent = producer.send(Message("orders", b"one", keys=["k"]), shard_key="x")
        producer.send_batch([Message("orders", b"two"), Message("orders", b"three")])
        producer.send(Message("orders", b"four"), delay=0.5)
        producer.send(Message("orders", b"bad"))
        producer.recall(producer.send(Message("orders", b"never"), delay=60).recall_handle)
        assert producer.request(Message("orders", b"question"), timeout_s=60).body == b"answer"
        wait_until(lambda: {b"one", b"two", b"three", b"four", b"bad", b"question"} <= set(seen))
        letters = admin.dead_letters()
        wait_until(lambda: any(list(letters.read(queue)) for queue in letters.queues("orders-g")))
        consumer.commit()
        assert admin.message(sent.message_id, "orders").body == b"one"
        assert admin.message(sent.offset_message_id).body == b"one"
        assert [m.body for m in admin.messages_by_key("orders", "k")] == [b"one"]
        assert admin.consumer_connections("orders-g").connections
        assert "orders-g" in admin.topic_consumers("orders")
        consumer.stop()
        thread.join()
        assert sum(each.lag for each in admin.consumer_progress("orders-g", "orders")) == 0
        admin.reset_offsets("orders-g", "orders", ConsumeFrom.EARLIEST)
        admin.move_offset("orders-g", MessageQueue("orders", "broker-a", 0), 0)
        admin.clone_offsets("orders-g", "orders-h", "orders")
        admin.create_topic("orders", queue_count=3)
    with SimpleConsumer("orders-s", subscriptions={"orders": "*"}, **orders) as consumer:
        first, *_ = consumer.receive(wait_s=60)
        consumer.change_invisible_duration(first, 20)
        consumer.ack(first)
    with Admin(**orders) as admin:
        admin.delete_group("orders-s")
        admin.delete_topic("orders")
    assert rights.refusals("orders") == []


def test_transaction_checks_go_only_to_the_owning_team(rights, orders, bills):
    """Both teams use the same producer group name, but only the owner sees the message."""
    shown = {"orders": [], "bills": []}

    @contextlib.contextmanager
    def makers(team, user):
        def check(message):
            shown[team].append(message.body)
            return TransactionState.COMMIT

        with TransactionProducer("makers", checker=check, **named(user)) as producer:
            # A producer registers with a broker by sending to it.
            producer.send(Message(f"{team}-t", b"done"), lambda *_: TransactionState.COMMIT)
            yield producer

    with makers("orders", orders):
        with makers("bills", bills) as producer:
            producer.prepare(Message("bills-t", BODY))
        time.sleep(4.5)  # several check intervals, in which no check may arrive
        assert shown == {"orders": [], "bills": []}
        with makers("bills", bills):
            wait_until(lambda: shown["bills"])
    assert shown["orders"] == []


def sends(user):
    """Yield operations that write to the `bills` topic."""
    with Producer("p", **user) as producer:
        yield lambda: producer.send(Message("bills", b"x"))
        yield lambda: producer.send(Message("bills", b"x"), shard_key="x")
        yield lambda: producer.send(Message("bills", b"x"), delay=1)
        yield lambda: producer.send_batch([Message("bills", b"x")])
        yield lambda: producer.request(Message("bills", b"x"))
    check = {"checker": lambda _: TransactionState.COMMIT}
    with TransactionProducer("p", **check, **user) as producer:
        yield lambda: producer.prepare(Message("bills", b"x"))


def received(user, group, *topics):
    with SimpleConsumer(group, subscriptions=dict.fromkeys(topics, "*"), **user) as consumer:
        return consumer.receive(wait_s=60)


def reads(user, group, sent):
    """Yield operations that read the `bills` topic in the given consumer group."""
    with PullConsumer(group, **user, consume_from="earliest") as consumer:
        yield lambda: consumer.pull(QUEUE, timeout_s=60)
        yield lambda: [consumer.offset_max(QUEUE)]
        yield lambda: [consumer.offset_at(QUEUE, 0)]
        yield lambda: consumer.commit(QUEUE, 0)
    yield lambda: received(user, group, "bills")
    with Admin(**user) as admin:
        yield lambda: admin.messages_by_key("bills", KEY)
        yield lambda: [admin.message(sent.message_id, "bills")]
        yield lambda: [admin.message(sent.offset_message_id)]
        yield lambda: admin.bounds("bills")
        yield lambda: admin.topic("bills")


def changes(user, bills):
    """Yield operations that change resources of `bills` or read its private state."""
    with Admin(**user) as admin, Producer("p", **user) as producer:
        yield lambda: producer.recall(bills["waits"])
        yield lambda: admin.create_topic("bills", queue_count=5)
        yield lambda: admin.create_topic("bills-new")
        yield lambda: admin.delete_topic("bills")
        yield lambda: admin.create_group(GroupConfig(name="bills-g", retry_max=1))
        yield lambda: admin.delete_group("bills-g")
        yield lambda: admin.set_committed("bills-g", QUEUE, 0)
        yield lambda: admin.reset_offsets("bills-g", "bills", ConsumeFrom.EARLIEST)
        yield lambda: admin.clone_offsets("bills-g", "orders-h", "bills")
        yield lambda: admin.committed("bills-g", QUEUE)
        yield lambda: admin.consumer_progress("bills-g")
        yield lambda: admin.consumer_connections("bills-g")


def listed(user):
    """Return the names of the consumer groups and topics that the user can list."""
    names = set()
    with Admin(**user) as admin:
        for ask in (admin.groups, admin.describe_topics):
            with contextlib.suppress(PermissionDeniedError):
                names |= {each.name for each in ask()}
    return names


def refused(attempts):
    """Run all attempts; return the number denied and the outcomes of the others."""
    count, passed = 0, []
    for number, attempt in enumerate(attempts):
        try:
            passed.append((number, attempt()))
        except PermissionDeniedError:
            count += 1
        except DLedgerError as error:
            passed.append((number, error))
    return count, passed


def test_nothing_of_another_team_is_read_counted_or_changed(rights, orders, bills):
    before = state(rights)
    assert refused(sends(orders)) == (6, [])
    assert refused(reads(orders, "orders-g", bills["sent"])) == (10, [])
    assert refused(reads(orders, "bills-g", bills["sent"])) == (10, [])
    assert refused(changes(orders, bills)) == (12, [])
    assert not [name for name in listed(orders) if "bills" in name]
    assert state(rights) == before
    with Producer("p", **named(bills)) as producer:
        producer.recall(bills["waits"])  # the message was still pending


def test_receiving_from_two_topics_fails_if_one_is_denied(orders, bills):
    with Admin(**orders) as admin:
        admin.create_topic("orders-quiet")
    with pytest.raises(PermissionDeniedError, match="Topic:bills"):
        received(orders, "orders-both", "orders-quiet", "bills")


def test_a_read_only_user_can_read_but_not_write(rights, orders, bills):
    rules = (("Topic:orders*", "Sub"), ("Topic:bills*", "Sub"), ("Group:audit*", "Sub"))
    audit = rights.user("audit", *rules)
    before = state(rights)
    assert all(attempt() for attempt in reads(audit, "audit", bills["sent"]))
    assert refused(reads(audit, "bills-g", bills["sent"]))[0] >= 3
    assert refused(sends(audit)) == (6, [])
    assert refused(changes(audit, bills)) == (12, [])
    assert state(rights) == before


def test_followers_enforce_permissions(rights, orders, bills):
    """Send to each replica directly. Followers pass the principal on to the leader."""
    place = {"topic": "bills", "queueId": 0}
    offset = int(bills["sent"].offset_message_id[16:], 16)
    asked = (
        (Code.VIEW_MESSAGE_BY_ID, {"offset": offset, "topic": "orders"}),
        (Code.GET_MAX_OFFSET, place),
        (Code.QUERY_CONSUMER_OFFSET, {"consumerGroup": "bills-g", **place}),
        (Code.GET_CONSUME_STATS, {"consumerGroup": "bills-g"}),
        (Code.QUERY_MESSAGE, {"topic": "bills", "key": KEY, "maxNum": 9,
                              "beginTimestamp": 0, "endTimestamp": 2**62}),
        (Code.SEND_MESSAGE_V2, {"a": "p", "b": "bills", "e": 0, "g": 0, "i": ""}),
    )  # fmt: skip

    async def ask(user):
        who = Credentials(access_key=user["access_key"], secret_key=user["secret_key"])
        async with contextlib.aclosing(LoggedInClient(who)) as client:
            return {
                (address, code): await client.request(address, code, fields, b"x")
                for address in map(rights.cluster.address, rights.cluster.replicas())
                for code, fields in asked
            }

    answers = asyncio.run(ask(orders))
    assert {answer.code for answer in answers.values()} == {ResponseCode.NO_PERMISSION}
    assert not any(BODY in bytes(answer.body) for answer in answers.values())
    answers = asyncio.run(ask(bills))
    assert {answer.code for answer in answers.values()} == {ResponseCode.SUCCESS}
    assert len(answers) == 3 * len(asked)


class LoggedInClient(RemotingClient):
    """A remoting client that logs in with the given credentials."""

    def __init__(self, who):
        super().__init__(credentials=lambda: who)

    async def aclose(self):
        await self.close()
