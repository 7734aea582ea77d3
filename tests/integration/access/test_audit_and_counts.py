"""Tests that message actions are audited and that counts cover only permitted topics."""

import asyncio
import dataclasses
import re

import msgspec
import pytest

from cli.web.actions import SEND
from dledger import Admin, Message, Producer, ReplayTarget
from dledger.attributes import ATTRIBUTES, TTL_MS
from dledger.client.admin.client import AsyncAdmin
from dledger.codes import RequestCode
from dledger.errors import BrokerResponseError
from dledger.message.binding_rules import BindingRule
from dledger.model import ConsumeFrom, GroupConfig, MessageQueue
from dledger.remoting.bodies.pop import BindingChange
from tests.support.users import cluster_with_users


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    with cluster_with_users(tmp_path_factory.mktemp("audit"), replicas=1) as running:
        running.user("ann", ("Topic:orders", "All"), ("Group:shop*", "All"))
        running.user("monitor", ("Cluster:*", "Get"), ("Topic:*", "Get"))

        async def create():
            async with AsyncAdmin(**running.own) as admin:
                for topic in ("orders", "bills"):
                    await admin.create_topic(topic, queue_count=1)

        asyncio.run(create())
        yield running


@pytest.mark.parametrize("is_cluster_user", [False, True])
def test_each_message_action_is_audited_under_its_name(rights, is_cluster_user):
    who = rights.own if is_cluster_user else rights.known["ann"]
    group = f"shop-{who['access_key']}"
    with Producer("p", **who) as producer:
        sent = [producer.send(Message("orders", b"private body")) for _ in range(2)]

    async def intervene():
        async with AsyncAdmin(**who) as admin:
            first, second = [await admin.message(each.offset_message_id) for each in sent]
            await admin.create_group(GroupConfig(name=group))
            queue = MessageQueue("orders", first.broker_name, 0)
            await admin.move_offset(group, queue, first.queue_offset)
            rights.audit.clear()
            await admin.interventions().skip(group, first)
            await admin.interventions().give_up(group, second)
            await admin.interventions().retry(group, first)
            letters = admin.dead_letters()
            async with asyncio.timeout(30):
                while not (queues := await letters.queues(group)):
                    await asyncio.sleep(0.05)
            async for letter in letters.read(queues[0]):
                for _ in range(3):
                    await letters.replay(letter, ReplayTarget.TOPIC)
            form = {"topic": "orders", "body": "private body, edited"}
            await SEND.apply(admin, {**form, "id": first.offset_message_id})
            await SEND.apply(admin, form)
            await admin.reset_offsets(group, "orders", ConsumeFrom.LATEST)
            return first, second

    first, second = asyncio.run(intervene())
    lines = [line for line in rights.audit if f"allowed: user={who['access_key']} " in line]
    found = [match[1] for line in lines if (match := re.search(r"(operation=.*) needs=", line))]
    one, two = first.offset_message_id, second.offset_message_id
    assert found == [
        f"operation=skip message={one} queue=0 offset={first.queue_offset + 1} timestamp=0",
        f"operation=give-up message={two}",
        f"operation=give-up message={two} queue=0 offset={second.queue_offset + 1} timestamp=0",
        f"operation=retry message={one}",
        f"operation=replay message={lines[4].partition('message=')[2].split()[0]}",
        f"operation=resend message={one}",
        "operation=send",
        "operation=reset timestamp=-1",
    ]
    assert "private" not in str(rights.audit)


def test_a_team_counts_only_its_own_timers(rights):
    with Producer("p", **rights.own) as producer:
        for topic in ("orders", "orders", "bills", "bills", "bills"):
            producer.send(Message(topic, b"later"), delay=3600)

    async def total(name, **arguments):
        async with AsyncAdmin(**rights.known[name]) as admin:
            (timers,) = (await admin.waiting().timers(**arguments)).found.values()
            return timers.total

    assert asyncio.run(total("ann")) == 2
    assert asyncio.run(total("ann", count_max=1)) == 2
    assert asyncio.run(total("ann", topic="orders")) == 2
    assert asyncio.run(total("ann", unique_key="unknown")) == 0
    assert asyncio.run(total("monitor")) == 5


def test_changed_attributes_are_audited_with_their_values(rights):
    with Admin(**rights.known["ann"]) as admin:
        admin.create_topic("orders", dedup_window_s=60)
        admin.create_group(GroupConfig(name="shop-audited"))
        rights.audit.clear()
        admin.create_topic("orders", dedup_window_s=0, backlog_messages_max=5000)
        attributes = {"priority.factor": "80", "own.note": "secret"}
        admin.create_group(GroupConfig(name="shop-audited", attributes=attributes))
    changes = [line for line in rights.audit if line.startswith("changed: user=ann ")]
    assert [line.split(" ", 3)[3] for line in changes] == [
        "set backlog.messages.max=5000 of topic orders",
        "unset dedup.window.ms of topic orders",
        "set own.note=(hidden) of group shop-audited",
        "set priority.factor=80 of group shop-audited",
    ]


def test_an_attribute_needs_the_permission_in_its_row(rights, monkeypatch):
    rights.user("maker", ("Topic:made", "Create"), ("Topic:made", "Get"))
    row = dataclasses.replace(ATTRIBUTES[TTL_MS], actions=("Update",))
    monkeypatch.setitem(ATTRIBUTES, TTL_MS, row)
    with Admin(**rights.known["maker"]) as admin:
        admin.create_topic("made", retention_s=3600)
        with pytest.raises(BrokerResponseError, match="needs Update on"):
            admin.create_topic("made", ttl_s=5)
        assert [each.attributes for each in admin.topic("made").values()] == [
            {"retention.ms": "3600000"}
        ]


def test_the_attributes_of_a_dead_letter_topic_need_a_permission_on_its_group(rights):
    with Admin(**rights.known["ann"]) as admin:
        admin.create_topic("%DLQ%shop", backlog_messages_max=7)
        [policy] = admin.retention().get("%DLQ%shop").values()
    assert policy.backlog_messages_max == 7


def changes(rights):
    """Return the descriptions of the changes since the previous call."""
    found = [line.split(" ", 3)[3] for line in rights.audit if line.startswith("changed: ")]
    rights.audit.clear()
    return found


def test_changes_are_audited_with_old_values_and_counts(rights):
    with Admin(**rights.own) as admin, Producer("p", **rights.own) as producer:
        rights.audit.clear()
        admin.create_topic("t", queue_count=1)
        assert changes(rights)[0].startswith("created topic t: read_queue_count=1 ")
        admin.create_topic("rooms", lite=True)
        admin.create_group(GroupConfig(name="g", retry_max=3))
        for _ in range(3):
            producer.send(Message("t", b"x"))
            producer.send(Message("rooms", b"x").with_lite_topic("one"))
        rights.audit.clear()
        [queue] = admin.queues("t")
        admin.set_committed("g", queue, 1)
        admin.move_offset("g", queue, 3)
        admin.retention().release("t", "g")
        admin.create_group(GroupConfig(name="g", retry_max=5))
        admin.delete_group("g")
        admin.create_topic("t", permission=4)
        admin.delete_topic("t")
        admin.purge_lite_topic("rooms", "one")
    assert changes(rights) == [
        "committed an offset of group g in topic t: queue=0 offset=1",
        "moved the offsets of group g in topic t: queue0=1->3",
        "released topic t from group g",
        "updated group g: retry_max=3->5",
        "deleted group g: with_offsets=True",
        "updated topic t: permission=6->4",
        "deleted topic t: messages=3",
        "purged lite topic one of topic rooms: count=3",
    ]


def test_each_cancellation_is_audited_but_a_producers_recalls_are_summarized(rights):
    async def cancel(results):
        async with AsyncAdmin(**rights.own) as admin:
            for each in results:
                await admin.interventions().cancel("bills", each.message_id)

    with Producer("p", **rights.own) as producer:
        sent = [producer.send(Message("bills", b"x"), delay=3600) for _ in range(4)]
        rights.audit.clear()
        asyncio.run(cancel(sent[:2]))
        for each in sent[2:]:
            producer.recall(each.recall_handle)
    expected = [f"cancelled delayed message {each.message_id} of topic bills" for each in sent]
    assert changes(rights) == expected[:3]


async def test_bindings_are_audited_when_they_change(rights):
    rules = [BindingRule("topic", "paid.#")]
    async with AsyncAdmin(**rights.own) as admin:
        for topic in ("events", "mail"):
            await admin.create_topic(topic, queue_count=1)
        [name] = await admin.topic("mail")
        rights.audit.clear()
        for change in ({"add": rules}, {"add": rules}, {}, {"remove": rules}):
            ext = {"topic": "events", "consumerGroup": "mail"}
            body = msgspec.json.encode(BindingChange(**change))
            await admin._session.call_leader(name, RequestCode.CHANGE_BINDINGS, ext, body)
    assert changes(rights) == [
        f"{verb} a binding of queue mail to topic events: type=topic routing_key=paid.#"
        for verb in ("added", "removed")
    ]


def test_a_long_grant_is_audited_completely_and_without_the_secret(rights):
    rules = [(f"Topic:{'x' * 50}{number}", "Pub") for number in range(60)]
    rights.audit.clear()
    secret = rights.user("many", *rules)["secret_key"]
    assert secret not in str(rights.audit)
    text = "".join(each.removeprefix("... ") for each in changes(rights))
    assert text.endswith("; ".join(f"Pub on {resource}" for resource, _ in rules))
