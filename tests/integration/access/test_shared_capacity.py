"""Tests that implicit permissions and the permission to view take no capacity from other teams."""

import pytest

from dledger import Admin, AsyncAdmin, GroupConfig, Message, Producer
from dledger.client.admin.users import UserRule
from dledger.codes import DEDUP_ID_PROPERTY, EXT_DELAYED, EXT_OUTPUT, REPLAY_GROUP
from dledger.codes import RequestCode as Code
from dledger.errors import BrokerResponseError, DLedgerError
from dledger.message import encode_batch_element
from dledger.message.trace import TRACE_TOPIC
from dledger.model import ConsumeFrom
from tests.support.users import cluster_with_users

NEEDS_PUB = f"needs Pub on Topic:{TRACE_TOPIC}"
NEEDS_SUB = "needs Sub or Create or Update on Topic:"


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    with cluster_with_users(tmp_path_factory.mktemp("capacity"), replicas=1) as running:
        running.user("guest")
        running.user("red", ("Topic:*", "Get", "Pub"), ("Group:*", "Get"), ("Group:red*", "All"))
        yield running


async def request(who, code, ext, body=b"x"):
    async with AsyncAdmin(**who) as admin:
        [name] = (await admin.cluster()).brokers
        return await admin._session.call_leader(name, code, ext, body)


def trace_header(**fields):
    return {"a": "_INNER_TRACE_PRODUCER", "b": TRACE_TOPIC, "e": 0, "g": 1, **fields}


@pytest.mark.parametrize("queue_id", [0, -1])
async def test_any_user_may_send_traces(rights, queue_id):
    header = trace_header(e=queue_id, i="KEYS\x01a DELAY\x02UNIQ_KEY\x01AB\x02WAIT\x01true\x02")
    await request(rights.known["guest"], Code.SEND_MESSAGE_V2, header, b"Pub\x01DELAY\x01")


@pytest.mark.parametrize(
    "fields",
    [
        *({"i": f"{name}\x013"} for name in ("DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS")),
        {"i": "TIMER_DELIVER_MS\x019999999999999"},
        {"i": f"{DEDUP_ID_PROPERTY}\x01a"},
        {"i": "TRAN_MSG\x01true"},
        {"f": 4},
        {"e": -1, EXT_OUTPUT: "true"},
        {"m": "true", EXT_DELAYED: "true"},
    ],
)
async def test_the_implicit_permission_covers_only_plain_messages(rights, fields):
    with pytest.raises(BrokerResponseError, match=NEEDS_PUB):
        await request(rights.known["guest"], Code.SEND_MESSAGE_V2, trace_header(**fields))


@pytest.mark.parametrize("code", [Code.SEND_BATCH_MESSAGE, Code.SEND_MESSAGE_V2])
async def test_each_message_of_a_batch_of_traces_must_be_plain(rights, code):
    who, header = rights.known["guest"], trace_header(m="true")
    await request(who, code, header, encode_batch_element(b"DELAY\x01", b"", 0))
    body = encode_batch_element(b"x", f"{DEDUP_ID_PROPERTY}\x01a".encode(), 0)
    with pytest.raises(BrokerResponseError, match=NEEDS_PUB):
        await request(who, code, header, body)


@pytest.mark.parametrize("options", [{"dedup_id": "a"}, {"delay": 9999}])
def test_ids_and_delays_in_the_trace_topic_need_pub(rights, options):
    with Producer("p", **rights.known["guest"]) as producer:
        producer.send(Message(TRACE_TOPIC, b"x"))
        with pytest.raises(DLedgerError, match=NEEDS_PUB):
            producer.send(Message(TRACE_TOPIC, b"x"), **options)
    with Producer("p", **rights.known["red"]) as producer:
        producer.send(Message(TRACE_TOPIC, b"x"), **options)


def test_a_deny_rule_overrides_the_implicit_permissions(rights):
    who = rights.user("denied", ("Topic:*", "Sub"))
    resources = (f"Topic:{TRACE_TOPIC}", "Pub"), ("Group:*", "All")
    rules = [UserRule(resource=name, actions=(action,), allow=False) for name, action in resources]
    rights.manage(lambda users: users.grant("denied", rules))
    with Producer("p", **who) as producer, pytest.raises(DLedgerError, match=NEEDS_PUB):
        producer.send(Message(TRACE_TOPIC, b"x"))
    with Admin(**who) as admin, pytest.raises(BrokerResponseError, match="Group:TOOLS_CONSUMER"):
        admin.set_committed("TOOLS_CONSUMER", admin.queues(TRACE_TOPIC)[0], 0)


def consumed_queue(rights, topic, group, **options):
    """Create a topic with two messages, of which a group has consumed one."""
    with Admin(**rights.own) as admin, Producer("p", **rights.own) as producer:
        admin.create_topic(topic, queue_count=1, **options)
        producer.send_batch([Message(topic, b"x")] * 2)
        [queue] = admin.queues(topic)
        admin.set_committed(group, queue, 1)
    return queue


def test_a_viewer_cannot_make_a_topic_wait_for_a_group(rights):
    queue = consumed_queue(rights, "jobs", "blue")
    with Admin(**rights.known["red"]) as admin:
        attributes = {"subscribed.topics": '{"jobs":1}', "lite.bind.topic": "jobs"}
        admin.create_group(GroupConfig(name="red", attributes=attributes))
        for attempt in (
            lambda: admin.move_offset("red", queue, 0),
            lambda: admin.reset_offsets("red", "jobs", ConsumeFrom.LATEST),
            lambda: admin.clone_offsets("blue", "red"),
            lambda: admin.clone_offsets("blue", "red", "jobs"),
            lambda: admin.set_committed("red", queue, 0),
        ):
            with pytest.raises(BrokerResponseError, match=r"needs Sub .*on Topic:jobs"):
                attempt()
        assert admin.retention().waiting_for("jobs") == {queue.broker_name: ["blue"]}
    with (
        Admin(**rights.user("blind", ("Group:*", "All"))) as admin,
        pytest.raises(BrokerResponseError, match=NEEDS_SUB + r"\*"),
    ):
        admin.clone_offsets("blue", "red")
    with Admin(**rights.user("manager", ("*", "Update", "Get"))) as admin:
        admin.move_offset("red", queue, 0)


_CONSUMER = b'{"groupName":"red","subscriptionDataSet":[{"topic":"t","subString":"*"}]}'


@pytest.mark.parametrize(
    ("code", "body"),
    [
        *((code, b"") for code in (Code.PULL_MESSAGE, Code.POP_MESSAGE, Code.POP_LITE_MESSAGE)),
        (Code.CHANGE_BINDINGS, b"{}"),
        (Code.ACK_AND_SEND, b""),
        (Code.HEART_BEAT, b'{"clientID":"c","consumerDataSet":[%s]}' % _CONSUMER),
        (
            Code.LITE_SUBSCRIPTION_CTL,
            b'{"subscriptionSet":[{"action":"PARTIAL_ADD","clientId":"c","group":"red","topic":"t"}]}',
        ),
    ],
)
async def test_the_requests_of_consumers_need_sub(rights, code, body):
    with pytest.raises(BrokerResponseError, match="needs Sub on Topic:t "):
        await request(rights.known["red"], code, {"consumerGroup": "red", "topic": "t"}, body)


def test_a_viewer_may_move_a_subscribed_group_unless_that_pins_messages(rights):
    free = consumed_queue(rights, "free", "red-old")
    limited = consumed_queue(rights, "limited", "red-old", backlog_messages_max=5)
    with Admin(**rights.known["red"]) as admin:
        admin.move_offset("red-old", free, 0)
        admin.move_offset("red-old", limited, 2)
        admin.retention().release("free", "red-old")
        for queue in (limited, free):
            with pytest.raises(BrokerResponseError, match=NEEDS_SUB):
                admin.move_offset("red-old", queue, 1)


def test_a_wide_deny_rule_leaves_a_user_its_own_dead_letters(rights):
    who = rights.user("green", ("Group:green", "All"))
    rule = UserRule(resource="Group:*", actions=("All",), allow=False)
    rights.manage(lambda users: users.grant("green", [rule]))
    own, other = (consumed_queue(rights, f"%DLQ%{each}", REPLAY_GROUP) for each in ("green", "tan"))
    with Admin(**who) as admin:
        admin.set_committed(REPLAY_GROUP, own, 2)
        with pytest.raises(BrokerResponseError, match="Group:tan"):
            admin.set_committed(REPLAY_GROUP, other, 2)
