"""Tests that an insert refuses, orders and records what `send` does."""

import bisect
import enum
import inspect
import json
import os
import sys
import types
from collections import Counter
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
import sqlalchemy as sa
from django.utils.safestring import SafeString
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from dledger import AsyncProducer, Message, MessageQueue, Producer, ProducerConfig, opentelemetry
from dledger.client.hooks import EVERYWHERE
from dledger.client.ignored_options import IgnoredOptions
from dledger.codes import TTL_PROPERTY
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    MessageRejectedError,
)
from dledger.message import Property
from dledger.outbox import envelope, new_rows
from dledger.outbox.django import add
from dledger.outbox.hooks import hook_name
from dledger.outbox.rows import new_row
from dledger.outbox.sqlalchemy import Outbox
from tests.support.stored import messages_in
from tests.support.waiting import wait_until

LATER = datetime.now(UTC) + timedelta(days=1)


@pytest.fixture
def database():
    return "sqlite"


def having(name, value, topic="t"):
    return Message(topic, b"", properties={name: value})


REFUSED = {
    "topic": (Message("no such name!", b""), {}),
    "internal topic": (Message("SCHEDULE_TOPIC_XXXX", b""), {}),
    "dead-letter topic": (Message("%DLQ%g", b""), {"dedup_id": "d"}),
    "text": (Message("t", "text"), {}),
    "size": (Message("t", bytes(5 << 20)), {}),
    "keys": (Message("t", b"", keys=["a b"]), {}),
    "tag": (Message("t", b"", tags="a||b"), {}),
    "reserved": (having(Property.REAL_TOPIC, "x"), {}),
    "properties": (having("p", "x" * 32_710), {}),
    "message id": (having(Property.UNIQUE_KEY, "x" * 129), {"dedup_id": "d"}),
    "time to live": (having(TTL_PROPERTY, "soon"), {}),
    "delay property": (having(Property.TIMER_DELAY_MS, "soon"), {}),
    "lite name": (having(Property.LITE_TOPIC, "a b", "parent"), {}),
    "lite with ttl": (Message("parent", b"").with_lite_topic("a").with_ttl(5), {}),
    "shard key": (Message("t", b""), {"shard_key": 42}),
    "key and priority": (Message("t", b""), {"shard_key": "k", "priority": 1}),
    "key and queue": (Message("t", b""), {"shard_key": "k", "queue": 1}),
    "queue": (Message("t", b""), {"queue": -1}),
    "two delays": (Message("t", b""), {"delay": 1, "deliver_at": 1}),
    "id": (Message("t", b""), {"dedup_id": ""}),
    "two ids": (Message("t", b"").with_dedup_id("a"), {"dedup_id": "b"}),
}


@pytest.fixture(scope="module")
def producer(cluster):
    cluster.create_topic("t")
    cluster.create_topic("parent", lite=True)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        yield producer


@pytest.mark.parametrize(("message", "options"), REFUSED.values(), ids=REFUSED)
def test_what_send_refuses_is_refused_in_the_transaction(producer, message, options):
    with pytest.raises(DLedgerError):
        producer.send(message, **options)
    with pytest.raises((InvalidParameterError, MessageRejectedError)):
        Outbox(sa.MetaData()).insert(message, **options)


def stored_fields(message):
    properties = {**message.properties, Property.UNIQUE_KEY: len(message.unique_key)}
    return message.queue_id, message.body, message.flag, sorted(properties.items())


def test_the_outbox_has_every_argument_of_send():
    def options(function):
        parameters = inspect.signature(function).parameters.values()
        return {it.name: it.default for it in parameters if it.kind is it.KEYWORD_ONLY}

    assert options(Outbox.insert) == options(AsyncProducer.send)
    assert options(add).items() >= options(AsyncProducer.send).items()


@pytest.mark.parametrize(
    "options",
    [{}, {"shard_key": "é" * 255}, {"shard_key": "\n"}, {"priority": 1}, {"deliver_at": LATER}],
    ids=range(5),
)
def test_properties_have_the_limit_of_send(shop, producer, options):
    def is_refused(size):
        try:
            producer.send(having("p", "x" * size, shop.topic), **options)
        except DLedgerError:
            return True
        return False

    end = bisect.bisect_left(range(33_000), True, lo=31_000, key=is_refused)
    with pytest.raises(MessageRejectedError, match="exceed the limit"):
        shop.outbox.insert(having("p", "x" * end, shop.topic), **options)
    shop.commit(shop.outbox.insert(having("p", "x" * (end - 1), shop.topic), **options))
    with shop.relay() as relay:
        assert relay.drain() == 1


@pytest.mark.parametrize("database", ["postgresql", "mariadb", "sqlite"])
def test_what_send_accepts_at_its_limits_is_sent(shop, producer):
    message = Message(shop.topic, b"")
    sends = [
        (Message(shop.topic, bytes(producer.config.message_bytes_max)), {}),
        (Message(shop.topic, memoryview(b"x"), keys=("a", "b"), flag=-(2**31)), {}),
        (message, {"dedup_id": "😀" * 256}),
        (message, {"priority": 2**31 - 1}),
        (message, {"queue": 3}),
        (message, {"delay": 0}),
        (message, {"delay": timedelta(days=45)}),
        (message, {"deliver_at": 0}),
        (message.with_ttl(60), {"deliver_at": datetime.now(UTC), "shard_key": "k"}),
        (Message("parent", b"").with_lite_topic("a"), {"shard_key": ""}),
    ]
    for each, options in sends:
        producer.send(each, **options)
        shop.commit(shop.outbox.insert(each, **options))
    with shop.relay() as relay:
        assert relay.drain() == len(sends)


@pytest.mark.parametrize("database", ["postgresql", "mariadb", "sqlite"])
def test_any_shard_key_selects_the_queue_of_send_and_keeps_the_order(shop, producer):
    shop.cluster.create_topic(topic := f"{shop.topic}-wide", queue_count=13)
    keys = ["", " ", "a\0", "a\tb", "\u00a0", "\udc80", "😀" * 255, "k" * 256, "long" * 10_000]
    for key in keys:
        producer.send(Message(topic, ascii(key).encode()), shard_key=key)
    for key in keys * 2:
        shop.commit(shop.outbox.insert(Message(topic, ascii(key).encode()), shard_key=key))
    assert len({row.shard_key for row in shop.rows()} - {None}) == len(keys)
    with shop.relay() as relay:
        assert relay.drain() == 2 * len(keys)
    stored = Counter(repr(stored_fields(each)) for each in messages_in(shop.cluster, topic))
    assert list(stored.values()) == [3] * len(keys)


@pytest.mark.parametrize(("prefix", "length"), [("%DLQ%", 32), ("%RETRY%", 32), ("plain-", 129)])
def test_a_message_that_cannot_have_a_deduplication_id_is_sent_with_a_warning(
    shop, producer, monkeypatch, caplog, prefix, length
):
    monkeypatch.setattr(new_rows, "_ignored", IgnoredOptions())  # it warns once in a process
    message = having(Property.UNIQUE_KEY, "x" * length, prefix + shop.topic)
    shop.cluster.create_topic(message.topic, queue_count=1)
    producer.send(message)
    shop.commit(shop.outbox.insert(message))
    assert "may send the row twice" in caplog.text
    with shop.relay() as relay:
        assert relay.drain() == 1
    direct, relayed = map(stored_fields, messages_in(shop.cluster, message.topic))
    assert direct == relayed


def test_a_row_that_holds_its_key_back_is_logged_with_the_remedy(shop, caplog):
    shop.commit(shop.insert(b"", shard_key="k", delay=timedelta(days=46)))
    with shop.relay() as relay:
        assert relay.drain() == 0
    assert "`dledger outbox drop`" in caplog.text and "key='k' attempts=1" in caplog.text


def test_the_size_limit_is_that_of_the_config():
    outbox = Outbox(sa.MetaData(), config=ProducerConfig(message_bytes_max=10))
    with pytest.raises(MessageRejectedError, match="limit of 10"):
        outbox.insert(Message("t", bytes(11)))


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({"tags": None, "keys": None, "properties": {1: 2}, "flag": True}, {"queue": 1}),
        ({"keys": "k", "properties": {TTL_PROPERTY: "600000"}}, {"shard_key": "k"}),
        ({"properties": {Property.SHARDING_KEY: "k", Property.PRIORITY: "1"}}, {}),
        ({"properties": {"p": "x" * 32_000}}, {"queue": 2}),
    ],
    ids=range(4),
)
def test_the_stored_message_is_that_of_send(shop, producer, fields, options):
    message = Message(shop.topic, bytearray(b"x"), **fields)
    producer.send(message, **options)
    shop.commit(shop.outbox.insert(message, **options))
    with shop.relay() as relay:
        assert relay.run_once() == 1
    direct, relayed = map(stored_fields, messages_in(shop.cluster, shop.topic))
    assert direct == relayed


def test_a_deduplication_id_is_shared_with_send(shop, producer):
    producer.send(Message(shop.topic, b"first"), dedup_id="d")
    shop.commit(shop.insert(b"again", dedup_id="d"))
    with shop.relay() as relay:
        assert relay.run_once() == 1
    assert shop.bodies() == [b"first"]


@pytest.mark.parametrize("order", ["lite topic", "queue"])
def test_rows_stay_in_order_when_a_relay_dies_with_the_first(shop, order):
    shop.cluster.create_topic(topic := f"{shop.topic}-o", lite=order == "lite topic")

    def add(body, shard_key):
        message = Message(topic, body)
        if order == "queue":
            shop.commit(shop.outbox.insert(message, queue=0))
        else:
            shop.commit(shop.outbox.insert(message.with_lite_topic("alice"), shard_key=shard_key))

    add(b"first", None)
    assert len(shop.claim()) == 1
    add(b"second", "k")
    with shop.relay() as relay:
        assert relay.run_once() == 0
        shop.store.retry([1])  # ends the hold
        assert relay.run_once() == 2
    stored = messages_in(shop.cluster, topic)
    assert [message.body for message in stored] == [b"first", b"second"]
    groups = [message.properties.get(Property.SHARDING_KEY) for message in stored]
    assert groups == [None, None if order == "queue" else "k"]


def test_a_message_continues_the_trace_of_its_insert(shop, monkeypatch):
    provider = TracerProvider()
    telemetry = opentelemetry.OpenTelemetry(tracer_provider=provider)
    monkeypatch.setattr(EVERYWHERE, "send", (telemetry.sending,))
    with provider.get_tracer("shop").start_as_current_span("POST") as request:
        shop.commit(shop.insert(b"1", shard_key="k"), shop.insert(b"2", shard_key="k"))
    with shop.relay() as relay:
        assert relay.run_once() == 2
    spans = [
        trace.get_current_span(opentelemetry.context_of(message)).get_span_context()
        for message in messages_in(shop.cluster, shop.topic)
    ]
    assert [span.trace_id for span in spans] == [request.get_span_context().trace_id] * 2


def replace_bodies(work, change):
    work.messages = [msgspec.structs.replace(it, body=change(it.body)) for it in work.messages]


def serialize(work):
    replace_bodies(work, lambda body: json.dumps(body).encode())


def sign(work):
    replace_bodies(work, lambda body: body + b" signed")


def test_each_hook_runs_once(shop, monkeypatch):
    monkeypatch.setattr(EVERYWHERE, "send", (serialize,))
    shop.commit(*[shop.insert([1], shard_key="k")] * 2)
    monkeypatch.setattr(EVERYWHERE, "send", (serialize, sign))
    with shop.relay(hooks=[lambda work: replace_bodies(work, bytes.upper)]) as relay:
        assert relay.run_once() == 2
    assert shop.bodies() == [b"[1] SIGNED"] * 2


def sign_as(module, name):
    def hook(work):
        sign(work)

    hook.__module__, hook.__qualname__ = module, name
    return hook


@pytest.mark.parametrize(
    ("inserting", "relaying"),
    [
        (("__main__", "sign"), ("shop", "sign")),
        (("shop", "sign"), ("__main__", "sign")),
        (("shop", "sign"), ("shop", "seal")),
        (("shop", "sign"), ("shop.hooks", "sign")),
    ],
)
def test_a_hook_with_two_names_never_runs_twice(shop, monkeypatch, inserting, relaying):
    monkeypatch.setattr(EVERYWHERE, "send", (sign_as(*inserting),))
    shop.commit(*[shop.insert(b"pay", shard_key="k")] * 2)
    ids = [envelope.decode(row.message).properties[Property.UNIQUE_KEY] for row in shop.rows()]
    monkeypatch.setattr(EVERYWHERE, "send", (sign_as(*relaying),))
    with shop.relay() as relay:
        relay.drain()
    stored = messages_in(shop.cluster, shop.topic)
    assert [(it.body, it.message_id) for it in stored] == [(b"pay signed", each) for each in ids]


def stamp(work):
    work.messages = [msgspec.structs.replace(it, properties={"by": "app"}) for it in work.messages]


def count_sends(work):
    yield


def shout(work):
    replace_bodies(work, bytes.upper)


@pytest.mark.parametrize(
    ("inserting", "relaying", "expected"),
    [
        ((stamp,), (sign,), (b"pay signed", "app")),
        ((stamp, sign), (count_sends,), (b"pay signed", "app")),
        ((count_sends, shout), (shout, sign), (b"PAY signed", None)),
        ((sign,), (shout,), (b"PAY", None)),
    ],
)
def test_each_side_may_have_its_own_global_hook(shop, monkeypatch, inserting, relaying, expected):
    monkeypatch.setattr(EVERYWHERE, "send", inserting)
    shop.commit(shop.insert(b"pay"))
    monkeypatch.setattr(EVERYWHERE, "send", relaying)
    with shop.relay() as relay:
        assert relay.drain() == 1
    [stored] = messages_in(shop.cluster, shop.topic)
    assert (stored.body, stored.properties.get("by")) == expected


@pytest.mark.parametrize(("body", "hooks"), [([1], ()), (b"pay", [shout])])
def test_a_row_without_an_original_is_not_rewritten_twice(shop, monkeypatch, body, hooks):
    monkeypatch.setattr(EVERYWHERE, "send", (sign if hooks else serialize,))
    shop.commit(shop.table.insert().values(new_row(Message(shop.topic, body), hooks=hooks)))
    monkeypatch.setattr(EVERYWHERE, "send", (sign_as("shop", "renamed"),))
    with shop.relay() as relay:
        assert relay.drain() == 0
    assert "may have run at the insert" in shop.store.stuck()[0].error


def test_hooks_of_two_scripts_have_different_names(monkeypatch):
    script = types.ModuleType("__main__")
    script.__file__ = "/srv/shop.py"
    monkeypatch.setitem(sys.modules, "__main__", script)
    assert hook_name(sign_as("__main__", "sign")) == "shop:sign"


@pytest.mark.parametrize("count", [1, 2])
def test_a_message_that_a_relay_hook_builds_keeps_the_ids_of_its_row(shop, count):
    def rebuild(work):
        work.messages[:] = [Message(it.topic, it.body.upper()) for it in work.messages]

    message = Message(shop.topic, b"pay")
    rows = [new_row(message, shard_key="k", dedup_id=f"d{n}") for n in range(count)]
    for _ in range(2):  # as if the relay had died before the delete
        shop.commit(*(shop.table.insert().values(columns) for columns in rows))
        with shop.relay(hooks=[rebuild]) as relay:
            assert relay.drain() == count
    ids = [envelope.decode(row["message"]).properties[Property.UNIQUE_KEY] for row in rows]
    stored = messages_in(shop.cluster, shop.topic)
    assert [(it.body, it.message_id) for it in stored] == [(b"PAY", each) for each in ids]


def test_a_row_that_a_relay_hook_removes_is_not_deleted(shop):
    def remove(work):
        work.messages = [it for it in work.messages if it.body != b"bad"]

    shop.commit(*(shop.insert(body, shard_key="k") for body in (b"good", b"bad")))
    with shop.relay(hooks=[remove]) as relay:
        assert relay.drain() == 1
    assert [row.id for row in shop.store.stuck()] == [2]


def test_a_hook_that_raises_in_the_relay_fails_only_its_row(shop):
    def refuse(work):
        if any(message.body == b"bad" for message in work.messages):
            raise KeyError("refused")

    shop.commit(*(shop.insert(body, shard_key="k") for body in (b"good", b"bad")))
    with shop.relaying(hooks=[refuse]):
        wait_until(lambda: [row.error for row in shop.rows()] == ["KeyError: 'refused'"])
    assert shop.bodies() == [b"good"]


def test_a_row_keeps_its_message_id_when_it_is_stored_twice(shop):
    columns = new_row(Message(shop.topic, b"x"))
    shop.commit(*[shop.table.insert().values(columns)] * 2)  # as after the window has ended
    with shop.relay() as relay:
        assert relay.run_once() == 2
    assert len({message.message_id for message in messages_in(shop.cluster, shop.topic)}) == 1


def test_a_forked_process_has_message_ids_of_its_own(monkeypatch):
    def prefix():
        stored = envelope.decode(new_row(Message("t", b""))["message"])
        return stored.properties[Property.UNIQUE_KEY][:20]

    parent, pid = prefix(), os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: pid + 1)
    assert prefix() != parent


def test_strings_and_numbers_of_a_subclass_are_accepted(shop):
    text = SafeString
    properties = {text("name"): text("value")}
    message = Message(text(shop.topic), b"", text("tag"), [text("key")], properties)
    shop.commit(
        shop.outbox.insert(message, shard_key=text("k"), dedup_id=text("d")),
        shop.outbox.insert(message, queue=MessageQueue(message.topic, text("broker-a"), 0)),
        shop.outbox.insert(message, queue=enum.IntEnum("Lane", "FAST").FAST),
    )
    with shop.relay() as relay:
        assert relay.drain() == 3
    for stored in messages_in(shop.cluster, shop.topic):
        assert (stored.tags, stored.keys, stored.properties["name"]) == ("tag", ["key"], "value")


@pytest.mark.parametrize("more", [{}, {"n": 1}])
def test_a_string_enum_is_stored_as_its_value(shop, more):
    Word = enum.Enum("Word", {"TOPIC": shop.topic, "A": "a", "B": "b", "C": "c"}, type=str)
    message = Message(Word.TOPIC, b"", Word.A, [Word.B], {Word.A: Word.C, **more})
    tagged, with_id = Message(Word.TOPIC, b"", Word.A), message.with_dedup_id(Word.B)
    with Producer("p", nameserver=shop.cluster.nameserver) as producer:
        for each in (message, tagged, tagged, Message(shop.topic, b"", "a"), with_id):
            producer.send(each, shard_key=Word.C)
        producer.send(message, shard_key="c", dedup_id="b")  # a duplicate
    shop.commit(*(shop.outbox.insert(each, shard_key=Word.C) for each in (message, with_id)))
    with shop.relay() as relay:
        assert relay.drain() == 2
    stored = messages_in(shop.cluster, shop.topic)
    assert {(it.tags, it.properties[Property.SHARDING_KEY]) for it in stored} == {("a", "c")}
    full, bare = (["b"], "c"), ([], None)
    assert [(it.keys, it.properties.get("a")) for it in stored] == [full, *[bare] * 3, full, full]


@pytest.mark.parametrize("error", [InvalidParameterError, FlowControlError])
def test_the_row_that_a_relay_hook_refuses_is_the_one_that_fails(shop, error):
    def check(work):
        if any(message.body == b"bad" for message in work.messages):
            raise error("the body breaks the schema")

    shop.commit(*(shop.insert(body, shard_key="k") for body in (b"good", b"good", b"bad")))
    with shop.relay(hooks=[check]) as relay:
        assert relay.drain() == 2
    assert [row.id for row in shop.store.stuck()] == [3]
