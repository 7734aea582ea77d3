"""Tests for the Celery transport's topic naming, bindings, options and payload encoding."""

import datetime
import time

import pytest

from dledger.celery.options import nameservers, read_options, read_tls
from dledger.celery.payload import due, has_expired, task_id_of, to_message, to_payload
from dledger.celery.routing import Names, expression_of, is_for_replies, is_process_private
from dledger.errors import ConfigError, MessageRejectedError
from dledger.message import ReceivedMessage, validate_group, validate_topic

UUID = "0b2f6a4e-5d0c-4f57-9d0a-3c8a1f0b7c11"
ALL = ("celery", "a.b", "a%2Eb", "a|b", "a@b", "ä", "a b", "", "%RETRY%x", "x" * 300, "x" * 301)


def test_mapped_names_are_distinct_and_valid():
    names = [Names(), Names("shop"), Names("shop", "y"), Names(prefix="shop|")]
    places = [each.queue(name) for each in names for name in ALL]
    places += [each.exchange(name) for each in names for name in ALL]
    assert len(set(places)) == len(places)
    for destination in filter(None, places):
        validate_topic(destination)
        validate_group(destination)
        assert not destination.startswith("%RETRY%")


def test_a_redis_style_database_number_is_ignored():
    assert {Names(host).queue("celery") for host in ("", "/", "0", "/0")} == {"celery"}


def test_topic_exchange_bindings_match_wildcard_patterns():
    names = Names()
    published = names.sent_to("logs", "topic", "a.b.c")
    for pattern, wanted in {
        "a.b.c": True,
        "a.#": True,
        "#": True,
        "#.c": True,
        "a.#.b.c": True,
        "a.*.c": True,
        "a.*": False,
        "*.a.b.c": False,
        "a.b": False,
        "a.b.c.#": True,
    }.items():
        binding = names.bound("q", "logs", "topic", pattern)
        assert binding.destination.topic == published.topic
        assert binding.matches("logs", "a.b.c") is wanted, pattern
        if wanted:
            assert binding.destination.tag in ("", published.tag)


def test_direct_exchanges_match_the_whole_key():
    names = Names()
    binding = names.bound("q", "media", "direct", "video.*")
    assert binding.matches("media", "video.*")
    assert not binding.matches("media", "video.x")
    assert binding.destination == names.sent_to("media", "direct", "video.*")


def test_the_default_binding_needs_no_extra_topic():
    names = Names()
    assert names.bound("celery", "celery", "direct", "celery") is None
    assert names.sent_to("celery", "direct", "celery") == names.own("celery").destination


def test_a_second_queue_on_an_exchange_skips_messages_sent_by_queue_name():
    """Celery binds queues without an exchange to the default queue's exchange."""
    names = Names()
    own, copy = names.own("celery"), names.bound("copy", "celery", "direct", "celery")
    assert copy.destination == own.destination
    assert own.matches("", "celery") and own.matches("celery", "celery")
    assert copy.matches("celery", "celery") and not copy.matches("", "celery")


def test_replies_share_one_topic():
    names = Names()
    destination = names.sent_to("", "direct", UUID)
    assert destination == names.own(UUID).destination
    assert destination.topic == names.own(UUID.replace("0b2f", "0b20")).destination.topic
    assert is_for_replies(UUID)
    assert not is_for_replies(f"tenant-{UUID}")


@pytest.mark.parametrize(
    ("queue", "lonely"),
    [
        (f"celeryev.{UUID}", True),
        (f"bcast.{UUID}", True),
        (f"{UUID}.reply.celery.pidbox", True),
        ("w@host.celery.pidbox", True),
        (f"amq.gen-{UUID}", True),
        ("celery", False),
        (f"{UUID}.orders", False),
    ],
)
def test_per_process_queues_are_recognized_by_name(queue, lonely):
    assert is_process_private(queue) is lonely


def test_the_tag_filter_is_the_union_of_all_bindings():
    names = Names()
    one = names.bound("q", "e", "direct", "a")
    two = names.bound("q", "e", "direct", "b")
    assert expression_of([one, two, one]) == "a || b"
    assert expression_of([one, names.bound("q", "e", "topic", "a.*")]) == "*"


def test_options_of_other_transports_are_accepted():
    redis = {"visibility_timeout": 43200, "fanout_prefix": True, "global_keyprefix": "shop-"}
    options = read_options(redis)
    assert (options.lease_s, options.queue_name_prefix) == (60, "shop-")
    assert read_options({"visibility_timeout": "5"}).lease_s == 5
    assert read_options({}).is_confirmed
    assert not read_options({"confirm_publish": False}).is_confirmed


@pytest.mark.parametrize(
    "given",
    [
        {"visibility_timeout": "long"},
        {"visibility_timeout": 0.5},
        {"delivery_limit": 0},
        {"read_ahead": "no"},
    ],
)
def test_an_invalid_option_is_rejected_by_name(given):
    with pytest.raises(ConfigError, match=next(iter(given))):
        read_options(given)


def test_hosts_and_tls_options_are_parsed():
    hosts = [("a", None), ("b", 1), ("a", 9876), (None, None), ("::1", 5)]
    assert nameservers(hosts) == ("a:9876", "b:1", "localhost:9876", "[::1]:5")
    assert read_tls(None) is None
    assert read_tls(True).verify
    found = read_tls({"ssl_certfile": "c.pem", "keyfile": "k.pem", "ssl_cert_reqs": "CERT_NONE"})
    assert (found.certificate, found.key, found.verify) == ("c.pem", "k.pem", False)
    with pytest.raises(ConfigError, match="ca_cert"):
        read_tls({"ca_cert": "x"})


def payload(body=b"\x00\xff\n", **headers):
    properties = {"delivery_info": {"routing_key": "q"}, "delivery_tag": "1"}
    return {"body": body, "headers": headers, "properties": properties, "content-type": "x"}


def received(message, **more):
    return ReceivedMessage(topic=message.topic, body=message.body, **more)


def test_a_payload_round_trips():
    given = payload(id="1 2", task="shop.pay", when=datetime.date(2026, 1, 1))
    message, deliver_at = to_message(given, Names().own("q").destination)
    assert (message.topic, message.tags, list(message.keys), deliver_at) == (
        "q",
        "shop%2Epay",
        ["12"],
        None,
    )
    found = to_payload(received(message, reconsume_times=1))
    assert found["properties"]["delivery_info"].pop("redelivered") is True
    assert found["body"] == given["body"]
    assert found["content-type"] == "x"


@pytest.mark.parametrize("body", [b"", b"{}", b"no json\n", b'{"properties": 1}\n', b"\xff\n"])
def test_a_body_in_a_foreign_format_is_rejected(body):
    with pytest.raises(ValueError, match=r".*"):
        to_payload(ReceivedMessage(topic="q", body=body))


def test_a_task_with_an_eta_waits_in_the_broker():
    due_s = time.time() + 3600
    eta = datetime.datetime.fromtimestamp(due_s, datetime.UTC)
    for text in (eta.isoformat(), eta.replace(tzinfo=None).isoformat(), eta):
        message, deliver_at = to_message(payload(id="i", eta=text), Names().own("q").destination)
        assert deliver_at == pytest.approx(due_s, abs=0.001)
        assert "i" in message.properties.values()  # the task ID is the key for recall
    past = "2020-01-01T00:00:00Z"
    assert to_message(payload(id="i", eta=past), Names().own("q").destination)[1] is None
    with pytest.raises(MessageRejectedError, match="soon"):
        due({"eta": "soon"})


def test_messages_expire():
    message = ReceivedMessage(topic="q", body=b"", born_timestamp_ms=int(time.time() * 1000) - 5000)
    assert has_expired({"properties": {"expiration": "4000"}}, message)
    assert not has_expired({"properties": {"expiration": "60000"}}, message)
    assert not has_expired({"properties": {}}, message)


def test_a_task_is_identified_by_its_id_and_not_by_a_custom_correlation_id():
    properties = {"correlation_id": "order-7"}
    assert task_id_of({"headers": {"id": "a"}, "properties": properties}) == "a"
    assert task_id_of({"headers": None, "properties": properties}) == "order-7"
