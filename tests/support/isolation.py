"""Tenant isolation checks: call every broker API as a user from another team.

Team `orders` (user Ann) owns topics, groups, messages, clients and users. Ben has full permissions
on the prefix `bills` only. Every request code and gRPC method is called as Ben with:

* the other team's names,
* Ben's names combined with the other team's offsets and handles,
* nonexistent names,
* no names.

A response must not reveal data of the other team that was not in the request, and the other team's
state must not change.
"""

import contextlib
import json
import zlib

import msgspec

from broker.access.permissions import ANY_USER
from dledger.access.credentials import make_credentials, write_credentials
from dledger.access.signing import sign
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.grpc import definitions_pb2 as pb
from dledger.message import parse_offset_message_id
from dledger.model import GroupConfig, MessageQueue, TopicConfig
from dledger.remoting.bodies.clients import LockBatchBody, encode_lock_batch
from dledger.remoting.bodies.config_tables import encode_group_config, encode_topic_config
from dledger.remoting.bodies.pop import BatchAckEntry, encode_batch_ack
from dledger.remoting.headers import to_ext
from tests.support.brokers import TestClient
from tests.support.grpc_clients import grpc_group

SECRETS = {"ann": "the secret of ann", "ben": "the secret of ben"}
# Strings that must not leak. A response may contain them only if the request did.
HIDDEN = ("hidden body", "hidden-key", "hidden-tag", "hidden-client", "orders-plans", "shop-night")
_REPLY_CODE = int(Code.PUSH_REPLY_MESSAGE_TO_CLIENT)
THEIRS = ("orders", "shop", "ann")
VARIANTS = {
    "their names": {"topic": "orders", "group": "shop", "user": "ann"},
    "his topic, their group": {"topic": "bills", "group": "shop", "user": "ben"},
    "their topic, his group": {"topic": "orders", "group": "bills-g", "user": "ben"},
    "his names, their places": {"topic": "bills", "group": "bills-g", "user": "ben"},
    "names of nothing": {"topic": "nothing", "group": "nobody", "user": "noone"},
    "no names": {},
}
TOPIC_FIELDS = ("topic", "b", "originTopic", "statsKey", "parentTopic")
GROUP_FIELDS = (
    "consumerGroup",
    "group",
    "groupName",
    "srcGroup",
    "destGroup",
)
USER_FIELDS = ("username",)


class SigningClient(TestClient):
    """Client that signs each request as a user, as RocketMQ's clients do."""

    __test__ = False

    def __init__(self, address, name, secret, pushed=None):
        super().__init__(address, pushed)
        self.name, self.secret = name, secret

    async def call(self, code, ext=None, body=b"", timeout_s=10.0):
        fields = {} if ext is None else ext if isinstance(ext, dict) else to_ext(ext)
        texts = {
            name: str(value).lower() if isinstance(value, bool) else str(value)
            for name, value in fields.items()
            if value is not None
        }
        texts["AccessKey"] = self.name
        texts["Signature"] = sign(self.secret, texts, body)
        return await super().call(code, texts, body, timeout_s)


class Teams:
    """A broker with two active teams, and the offsets and handles of team `orders`."""

    def __init__(self, broker, credentials):
        self.broker = broker
        self.root = SigningClient(broker.address, "root", credentials.secret_key)
        self.told = []  # requests pushed to Ben
        self.asked = []  # requests pushed to Ann
        self.ann = SigningClient(broker.address, "ann", SECRETS["ann"], self.asked)
        self.ben = SigningClient(broker.address, "ben", SECRETS["ben"], self.told)
        self.places = {}

    async def close(self):
        for client in (self.root, self.ann, self.ben):
            await client.close()

    async def create_user(self, name, prefix, group):
        body = json.dumps({"username": name, "password": SECRETS[name]}).encode()
        await done(self.root, Code.AUTH_CREATE_USER, {"username": name}, body)
        entries = [
            {"resource": resource, "actions": ["All"], "decision": "Allow"}
            for resource in (f"Topic:{prefix}*", f"Group:{group}*")
        ]
        subject = f"User:{name}"
        policies = [{"policyType": "Custom", "entries": entries}]
        body = json.dumps({"subject": subject, "policies": policies}).encode()
        await done(self.root, Code.AUTH_CREATE_ACL, {"subject": subject}, body)

    async def settle(self):
        """Create the users, topics, consumers and messages of both teams."""
        await self.create_user("ann", "orders", "shop")
        await self.create_user("ben", "bills", "bills")
        for topic in ("orders", "orders-plans"):
            await self.ann.create_topic(topic, queues=1)
        await self.ben.create_topic("bills", queues=1)
        for client, topic, group in ((self.ann, "orders", "shop"), (self.ben, "bills", "bills-g")):
            client_id = "hidden-client" if client is self.ann else "ben"
            await client.heartbeat(client_id, group, {topic: "hidden-tag"}, producers=("p",))
        await self.ann.heartbeat("hidden-client-2", "shop-night", {"orders-plans": "*"})
        named = {"KEYS": "hidden-key", "TAGS": "hidden-tag", "UNIQ_KEY": "0123456789ABCDEF" * 2}
        sent = await self.ann.send("orders", b"hidden body", properties=named)
        _, _, offset = parse_offset_message_id(sent.ext["msgId"])
        half = await self.ann.send(
            "orders", b"hidden body", properties={**named, "TRAN_MSG": "true"}, sys_flag=4
        )
        _, _, half_place = parse_offset_message_id(half.ext["msgId"])
        later = {**named, "TIMER_DELIVER_MS": str(4_000_000_000_000), "UNIQ_KEY": "A" * 32}
        later["TIMER_DELAY_SEC"] = "86400"
        del later["TIMER_DELIVER_MS"]
        waiting = await self.ann.send("orders", b"hidden body", properties=later)
        fields = {"consumerGroup": "shop", "topic": "orders", "queueId": 0}
        popped = await done(
            self.ann, Code.POP_MESSAGE, {**fields, "maxMsgNums": 1, "invisibleTime": 3_600_000}
        )
        handle = f"0 {popped.ext['popTime']} 3600000 0 0 broker-a 0 0"
        await done(self.ann, Code.UPDATE_CONSUMER_OFFSET, {**fields, "commitOffset": 1})
        self.places = {
            "offset": offset,
            "commitLogOffset": half_place,
            "tranStateTableOffset": half.ext["queueOffset"],
            "msgId": sent.ext["msgId"],
            "originMsgId": sent.ext["msgId"],
            "extraInfo": handle,
            "recallHandle": waiting.ext.get("recallHandle", "x"),
        }

    async def state(self):
        """Return the full state of team `orders`, as seen by the administrator."""
        found = {}
        for code, fields in (
            (Code.GET_TOPIC_CONFIG, {"topic": "orders"}),
            (Code.GET_TOPIC_CONFIG, {"topic": "orders-plans"}),
            (Code.GET_SUBSCRIPTION_GROUP_CONFIG, {"group": "shop"}),
            (Code.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "shop"}),
            (Code.AUTH_GET_USER, {"username": "ann"}),
            (Code.AUTH_GET_ACL, {"subject": "User:ann"}),
            (Code.AUTH_GET_ACL, {"subject": "User:ben"}),
            (Code.GET_BROKER_CONFIG, {}),
        ):
            found[code, *fields.values()] = (await done(self.root, code, fields)).body
        store = self.broker.store
        found["offsets"] = store.consumer_offsets("shop")
        for name in ("orders", "%RETRY%shop", "%DLQ%shop", "RMQ_SYS_TRANS_OP_HALF_TOPIC"):
            topic = store.topic(name)
            found[name] = topic and store.queue_bounds(topic.topic_id, 0)
        found["timers"] = len(store.timers.find(b"A" * 32))
        found["copies"] = len(store.timers.find(b"0123456789ABCDEF" * 2))
        found["answers"] = [code for code, _ in self.asked if code == _REPLY_CODE]
        return found


async def done(client, code, fields=None, body=b""):
    """Send a request and assert that it succeeds."""
    answer = await client.call(code, fields or {}, body)
    assert answer.code == 0, (code, answer.remark)
    return answer


@contextlib.asynccontextmanager
async def two_teams(directory, **changes):
    """Yield `Teams` for a broker with access control and gRPC enabled."""
    credentials = make_credentials("root")
    path = directory / "credentials.toml"
    write_credentials(path, credentials)
    access = {"credentials": str(path)}
    async with grpc_group(directory, 1, access=access, **changes) as (_, leader):
        teams = Teams(leader, credentials)
        try:
            await teams.settle()
            yield teams
        finally:
            await teams.close()


# --- requests -----------------------------------------------------------------------------------


def fields_of(code, names, places):
    """Return the header fields of all request types combined, using the given names."""
    numbers = {
        "queueId": 0, "e": 0, "queueOffset": 0, "commitOffset": 0, "maxMsgNums": 32, "maxNum": 32,
        "sysFlag": 4, "subscription": "*", "delayLevel": 0, "invisibleTime": 10_000, "pollTime": 0,
        "bornTime": 0, "timestamp": 0, "commitOrRollback": 8, "key": "hidden-key", "index": 0,
        "count": 10, "bornTimestamp": 0, "producerGroup": "p", "a": "p",
        "g": 0, "statsName": "TOPIC_PUT_NUMS", "initMode": 0,
        "clientId": "hidden-client", "clientID": "ben", "replicaId": "broker-a-9", "graceMs": 0,
        "address": "127.0.0.1:1", "raftAddress": "127.0.0.1:2", "readQueueNums": 2, "perm": 6,
        "writeQueueNums": 2, "dlCode": int(Code.PUSH_REPLY_MESSAGE_TO_CLIENT), "dlGroup": "p",
        "dlClientId": "hidden-client", "filter": "", "resource": "Topic:orders*",
        "liteTopic": "a", "maxMsgNum": 32,
    }  # fmt: skip
    answered = "REPLY_TO_CLIENT\x01hidden-client\x02CORRELATION_ID\x011\x02"
    fields = {**numbers, **places, "properties": answered, "i": answered}
    if code in (
        Code.ACK_MESSAGE,
        Code.CHANGE_MESSAGE_INVISIBLETIME,
        Code.BURY_POPPED,
        Code.RELEASE_POPPED,
    ):
        fields["offset"] = 0  # a queue offset for these requests
    if code in (Code.SEND_REPLY_MESSAGE, Code.SEND_REPLY_MESSAGE_V2):
        names = {**names, "topic": "DefaultCluster_REPLY_TOPIC"}
    for kind, wanted in (("topic", TOPIC_FIELDS), ("group", GROUP_FIELDS), ("user", USER_FIELDS)):
        if kind in names:
            fields |= dict.fromkeys(wanted, names[kind])
    if "user" in names:
        fields["subject"] = f"User:{names['user']}"
    return fields


def body_of(code, names, places):
    """Return the body for a request code, using the given names."""
    topic, group, user = (names.get(kind, "") for kind in ("topic", "group", "user"))
    queue = MessageQueue(topic, "broker-a", 0)
    subscription = {"topic": topic, "subString": "*", "expressionType": "TAG", "subVersion": 9}
    member = {"groupName": group, "subscriptionDataSet": [subscription]}
    ack = BatchAckEntry(group=group, topic=topic, start=0, queue_id=0, pop_ms=1, bits="AQ==")
    rule = {"resource": "Topic:orders*", "actions": ["All"], "decision": "Allow"}
    policies = [{"policyType": "Custom", "entries": [rule]}]
    config = encode_topic_config(TopicConfig(name=topic, read_queue_count=9, write_queue_count=9))
    settings = encode_group_config(GroupConfig(name=group, retry_max=1))
    lock = encode_lock_batch(LockBatchBody(consumer_group=group, client_id="ben", queues=[queue]))
    asked = {"topic": topic, "consumerGroup": group, "clientId": "ben", "strategyName": "AVG"}
    known = {"username": user, "password": "another secret", "userType": "Super"}
    lite = {"action": "PARTIAL_ADD", "clientId": "ben", "group": group, "topic": topic}
    bodies = {
        Code.HEART_BEAT: {"clientID": "ben", "consumerDataSet": [member], "producerDataSet": []},
        Code.CHECK_CLIENT_CONFIG: {
            "clientId": "ben",
            "group": group,
            "subscriptionData": subscription,
        },
        Code.BATCH_ACK_MESSAGE: encode_batch_ack("broker-a", [ack]),
        Code.CHANGE_LEASES: [[0, 0, 1, 0, 10_000, False]],
        Code.QUERY_ASSIGNMENT: asked,
        Code.SET_MESSAGE_REQUEST_MODE: {**asked, "mode": "POP", "popShareQueueNum": 0},
        Code.UPDATE_AND_CREATE_TOPICS: b'{"topicConfigList":[%b]}' % config,
        Code.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP: settings,
        Code.UPDATE_AND_CREATE_SUBSCRIPTION_GROUPS: b'{"groupConfigList":[%b]}' % settings,
        Code.DELETE_TOPIC_IN_BROKER_LIST: {"topicList": [topic]},
        Code.DELETE_SUBSCRIPTION_GROUP_LIST: {"groupNameList": [group], "cleanOffset": True},
        Code.LOCK_BATCH_MQ: lock,
        Code.UNLOCK_BATCH_MQ: lock,
        Code.AUTH_CREATE_USER: known,
        Code.AUTH_UPDATE_USER: known,
        Code.AUTH_CREATE_ACL: {"subject": f"User:{user}", "policies": policies},
        Code.AUTH_UPDATE_ACL: {"subject": f"User:{user}", "policies": policies},
        Code.LITE_SUBSCRIPTION_CTL: {"subscriptionSet": [lite]},
        Code.UPDATE_BROKER_CONFIG: b"log_level=ERROR",
        Code.KEEP_POPPED: msgspec.msgpack.encode(["broker-a-9", [], [["hidden-client", True]], []]),
    }  # fmt: skip
    body = bodies.get(code, b"")
    return body if isinstance(body, bytes) else json.dumps(body).encode()


def leaks(answer, *, said):
    """Return the other team's strings that occur in the response but not in the request."""
    return [word for word in (*HIDDEN, *THEIRS) if word not in said and word in answer]


def may_succeed(method):
    """Return whether a request is open to any user or filters its result by permission."""
    texts = [touch.text for touch in method.requires]
    return method.requires == (ANY_USER,) or any("the user may see" in text for text in texts)


async def walk_requests(teams, answers, variants=tuple(VARIANTS)):
    """Send every request as Ben in each variant and return the isolation violations.

    Args:
        teams: The populated broker.
        answers: Request handlers by request code.
        variants: Keys of `VARIANTS` to try.
    """
    faults = []
    for code, method in sorted(answers.items()):
        if code == Code.AUTHENTICATE:
            continue
        for variant in variants:
            names = VARIANTS[variant]
            if teams.broker.store.topic("bills") is None:  # deleted by an earlier request
                await teams.ben.create_topic("bills", queues=1)
            fields = fields_of(code, names, teams.places)
            body = body_of(code, names, teams.places)
            before = await teams.state()
            answer = await teams.ben.call(code, fields, body, timeout_s=5.0)
            told, teams.told[:] = str(teams.told), []
            text = f"{answer.ext} {answer.remark} {_text(answer.body)} {told}"
            said = f"{fields} {body.decode('latin-1')}"
            if found := leaks(text, said=said):
                faults.append((code.name, variant, f"tells {found}"))
            is_theirs = variant == "their names" and not may_succeed(method)
            if is_theirs and answer.code == ResponseCode.SUCCESS:
                faults.append((code.name, variant, "succeeds"))
            after = await teams.state()
            if changed := [key for key in before if before[key] != after[key]]:
                faults.append((code.name, variant, f"changes {changed}"))
    return faults


def _text(body):
    """Return a body as text, followed by its decompressed form if it is compressed."""
    with contextlib.suppress(zlib.error):
        body = body + zlib.decompress(body)
    return bytes(body).decode("latin-1")


# --- calls of 5.x clients -----------------------------------------------------------------------


def call_of(method, names, places):
    """Return a gRPC request with the given names in every resource field."""
    request = getattr(pb, f"{method}Request")()
    _fill(request, names, places, depth=0)
    return request


def _fill(message, names, places, depth):
    texts = {
        "transaction_id": f"{places['tranStateTableOffset']}-{places['commitLogOffset']}",
        "receipt_handle": places["extraInfo"],
        "recall_handle": places["recallHandle"],
        "message_id": "0123456789ABCDEF" * 2,
    }
    for field in message.DESCRIPTOR.fields:
        if field.message_type is not None and field.message_type.name == "Resource":
            name = names.get("group" if field.name == "group" else "topic", "")
            target = getattr(message, field.name)
            if hasattr(target, "add"):  # repeated field
                target.add(name=name)
            else:
                target.name = name
        elif field.name in texts:
            setattr(message, field.name, texts[field.name])
        elif field.name == "resolution":
            message.resolution = 1
        elif field.name in ("invisible_duration", "long_polling_timeout"):
            getattr(message, field.name).nanos = 50_000_000
        elif field.message_type is not None and depth < 2 and field.name in _INNER:
            target = getattr(message, field.name)
            inner = target.add() if hasattr(target, "add") else target
            _fill(inner, names, places, depth + 1)


_INNER = ("messages", "entries", "message_queue", "system_properties")


async def walk_calls(teams, client, methods):
    """Make every gRPC call as Ben in each variant and return the isolation violations."""
    faults = []
    for method in methods:
        for variant, names in VARIANTS.items():
            request = call_of(method, names, teams.places)
            before = await teams.state()
            given = {field.name: value for field, value in request.ListFields()}
            answers = await client.answers(method, 5.0, **given)
            if found := leaks(str(answers), said=str(request)):
                faults.append((method, variant, f"tells {found}"))
            after = await teams.state()
            if changed := [key for key in before if before[key] != after[key]]:
                faults.append((method, variant, f"changes {changed}"))
    return faults
