"""The console over HTTP: actions do what they preview, and losses and refusals are named."""

import contextlib
import html
import re
import urllib.error
import urllib.request
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest

from cli.main import run
from dledger import Admin, Message, Producer, PushConsumer, SimpleConsumer
from dledger.client.config import PushConsumerConfig, SessionConfig, SimpleConsumerConfig
from dledger.errors import BrokerResponseError
from dledger.model import GroupConfig
from dledger.testing import LocalCluster
from tests.support.browser import served
from tests.support.waiting import wait_until


class Visitor:
    """An HTTP client that keeps its session and the hidden fields of the last form."""

    def __init__(self, address):
        self._address = address
        self._opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        self.source, self.hidden = "", {}

    def open(self, path, form=None):
        """Load a page or submit a form, and return the text."""
        data = None if form is None else urlencode({**self.hidden, **form}).encode()
        request = urllib.request.Request(self._address + path, data, {"Origin": self._address})
        with self._opener.open(request, timeout=60) as response:
            self.source = response.read().decode()
        self.hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', self.source))
        return " ".join(html.unescape(re.sub(r"<[^>]*>", "", self.source)).split())

    def link(self, label):
        """Return the target of a link on the last page, or None."""
        found = re.search(rf'href="([^"#]*)[^"]*">{label}<', self.source)
        return found and html.unescape(found[1])


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as running:
        yield running


@pytest.fixture(scope="module")
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as found:
        yield found


@pytest.fixture
def visitor(cluster):
    with served(cluster.nameserver) as address:
        yield Visitor(address)


def send(cluster, topic, bodies, queue_count=1):
    cluster.create_topic(topic, queue_count=queue_count)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        return [producer.send(Message(topic, body)).offset_message_id for body in bodies]


def test_a_reset_does_only_what_was_previewed(cluster, admin, visitor):
    send(cluster, "resets", [b"x"] * 9)
    admin.reset_offsets("g", "resets", "earliest")
    [queue] = admin.queues("resets")
    visitor.open("/do/reset?group=g&topic=resets")
    assert re.search(r'<select name="to">\s*<option value=""', visitor.source)
    assert "never previewed" in visitor.open("/do/reset", {"to": "latest"})
    assert "No message of resets is skipped" in visitor.open(
        "/do/reset", {"to": "earliest", "preview": 1}
    )
    text = visitor.open("/do/reset", {"to": "latest"})
    assert "changed after the preview" in text
    assert "skips 9 unconsumed messages" in text
    assert admin.committed("g", queue) == 0
    send(cluster, "resets", [b"after the preview"])
    confirmed = dict(visitor.hidden, to="latest")
    assert "were reset in 1 queue" in visitor.open("/do/reset", confirmed)
    assert admin.committed("g", queue) == 9
    assert "already submitted" in visitor.open("/do/reset", confirmed)


def test_a_preview_from_before_a_forced_switch_skips_no_new_message():
    with (
        LocalCluster(1, sites=["east", "west"]) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        served(cluster.nameserver) as address,
    ):
        send(cluster, "t", [b"kept"])
        admin.reset_offsets("g", "t", "earliest")
        cluster.wait_until_replicated()
        cluster.partition(cluster.replicas(site="west"))
        send(cluster, "t", [b"lost"] * 2)
        visitor = Visitor(address)
        visitor.open("/do/reset?group=g&topic=t")
        assert "skips 3 unconsumed" in visitor.open("/do/reset", {"to": "latest", "preview": 1})
        cluster.kill_site("east")
        cluster.heal()
        cluster.switch_site("west", force=True)
        send(cluster, "t", [b"new"] * 3)
        text = visitor.open("/do/reset", {"to": "latest"})
        assert "changed since the preview" in text and "skips 4 unconsumed" in text
        assert admin.committed("g", *admin.queues("t")) == admin.bounds("t")[0].offset_min
        assert "were reset in 1 queue" in visitor.open("/do/reset", {"to": "latest"})


def test_skipping_a_leased_message_repeats_no_other(cluster, visitor):
    ids = send(cluster, "leases", [b"%d" % number for number in range(30)])
    options = {"subscriptions": {"leases": "*"}, "nameserver": cluster.nameserver}
    with SimpleConsumer("pops", consume_from="earliest", **options) as consumer:
        taken = [consumer.receive(1, invisible_s=600)[0] for _ in ids]
        consumer.ack(taken[28])
        assert "its lease ends" in visitor.open(
            f"/message?id={ids[27]}"
        )  # beyond the listed leases
        for number in (27, 0):
            assert "not delivered again" in visitor.open(f"/do/skip?group=pops&id={ids[number]}")
            assert "continues after the message" in visitor.open("/do/skip", {})
        assert consumer.receive(wait_s=0) == []
        consumer.ack(taken[29])  # the other leases are still valid
    assert "skipped by an operator" in visitor.open(f"/message?id={ids[27]}")
    assert "acknowledged by a consumer" in visitor.open(f"/message?id={ids[28]}")


@pytest.mark.parametrize(("to", "skipped", "repeated"), [("latest", 4, 0), ("time", 1, 1)])
def test_a_reset_does_not_count_acknowledged_messages_as_skipped(
    cluster, admin, visitor, to, skipped, repeated
):
    name = f"acked-{to}"
    send(cluster, name, [b"unacked", b"acked"])
    cluster.advance(minutes=2)
    ids = send(cluster, name, [b"unacked", b"acked", b"new", b"new"])
    at = datetime.fromtimestamp(admin.message(ids[0]).store_timestamp_ms // 1000, UTC)
    form = {"to": to, "at": at.isoformat()}
    with SimpleConsumer(name, subscriptions={name: "*"}, nameserver=cluster.nameserver) as consumer:
        consumer.ack_all(consumer.receive(4, invisible_s=600)[1::2])
        visitor.open(f"/do/reset?group={name}&topic={name}")
        preview = visitor.open("/do/reset", {**form, "preview": 1})
        assert f"skips {skipped} unconsumed" in preview
        assert ("It gets 1 message again" in preview) == bool(repeated)
        assert "were reset" in visitor.open("/do/reset", form)
    assert f"offset resets skipped {skipped} message" in visitor.open(f"/group?name={name}")


def test_a_replay_is_named_after_its_dead_letter_is_deleted(cluster, visitor, capsys):
    [message_id] = send(cluster, "replays", [b"x"])
    place = ["--nameserver", cluster.nameserver]
    options = {"subscriptions": {"replays": "*"}, "nameserver": cluster.nameserver}
    with PushConsumer("replays", consume_from="earliest", **options) as consumer:
        consumer.poll(30).nack(dead_letter=True)
    wait_until(lambda: "moved to the dead letters" in visitor.open(f"/message?id={message_id}"))
    assert run(["dlq", "replay", "replays", *place]) == 0
    assert run(["dlq", "delete", "replays", "--yes", *place]) == 0
    assert "replayed from the dead letters" in visitor.open(f"/message?id={message_id}")
    assert run(["message", "explain", message_id, *place]) == 0
    assert "(attempts replay)" in " ".join(capsys.readouterr().out.split())


def test_a_quota_is_named(cluster, admin, visitor):
    send(cluster, "limited", [b"x"] * 20)
    admin.create_group(GroupConfig(name="slow", attributes={"quota.messages_per_second": "0.01"}))
    options = {"subscriptions": {"limited": "*"}, "nameserver": cluster.nameserver}
    config = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=2, request_timeout_s=2))
    with SimpleConsumer("slow", consume_from="earliest", config=config, **options) as consumer:

        def shown():
            with contextlib.suppress(BrokerResponseError):
                consumer.ack_all(consumer.receive(wait_s=0))
            return "quota.messages_per_second = 0.01 is used up" in visitor.open("/group?name=slow")

        wait_until(shown)


def test_a_topic_is_browsed_in_pages_without_gaps(cluster, visitor):
    send(cluster, "pages", [b"n=%03d;" % number for number in range(70)], queue_count=3)
    for query, expected in (
        ("", range(70)),
        ("&since=2000-01-01", range(70)),
        ("&text=N%3D01", range(10, 20)),
    ):
        seen, path = [], f"/topic?name=pages{query}"
        while path:
            seen += map(int, re.findall(r"n=(\d+);", visitor.open(path)))
            path = visitor.link("Older") or visitor.link("Newer")
        assert seen == sorted(expected, reverse="since" not in query)
    assert "cannot be shown" in visitor.open("/topic?name=pages&sql=a+>")


def test_topic_settings_are_edited(cluster, admin, visitor):
    send(cluster, "edited", [])
    visitor.open("/do/settings?topic=edited")
    form = {"queues": 3, "permission": 4}
    assert "1 → 3" in visitor.open("/do/settings", {**form, "preview": 1})
    visitor.open("/do/settings", form)
    [config] = admin.topic("edited").values()
    assert (config.write_queue_count, config.permission) == (3, 4)


def test_a_lone_surrogate_does_not_break_a_page(cluster, visitor):
    task = rb'{"properties": {}, "headers": {"task": "\ud83d"}}'
    [message_id] = send(cluster, "surrogates", [task])
    assert r"\ud83d" in visitor.open(f"/message?id={message_id}")
    assert r"\ud83d" in visitor.open("/topic?name=surrogates")


def test_messages_that_retention_deleted_are_not_called_consumed(cluster, admin, visitor):
    send(cluster, "lost", [b"x"] * 50)
    admin.reset_offsets("late", "lost", "earliest")
    admin.retention().set("lost", retention_s=60)
    cluster.advance(hours=1)
    wait_until(lambda: admin.bounds("lost")[0].offset_min == 50)
    config = PushConsumerConfig(commit_interval_s=0.1)
    with PushConsumer(
        "late", subscriptions={"lost": "*"}, nameserver=cluster.nameserver, config=config
    ):
        wait_until(lambda: admin.committed("late", admin.queues("lost")[0]) == 50)
    cluster.kill_leader()
    cluster.restart()
    cluster.wait_until_serving()

    def shown():
        with contextlib.suppress(urllib.error.HTTPError):  # until the console has polled again
            return "retention deleted 50 messages of lost" in visitor.open("/group?name=late")

    wait_until(shown)


def test_a_preview_names_the_cluster_and_counts_delayed_messages(cluster, visitor):
    cluster.create_topic("reminders")
    with Producer(nameserver=cluster.nameserver) as producer:
        for _ in range(37):
            producer.send(Message("reminders", b"please pay"), delay=86_400)
    shown = visitor.open("/do/delete-topic?name=reminders")
    assert "Delayed messages: 37." in shown
    assert f"Cluster: DefaultCluster, at {cluster.nameserver}." in shown


def test_a_change_names_the_broker_group_that_it_misses():
    with LocalCluster(1, groups=2) as cluster, served(cluster.nameserver) as address:
        cluster.create_topic("t")
        cluster.stop("broker-b-0")
        visitor, path = Visitor(address), "/do/delete-topic?name=t"
        assert "neither counted here nor changed: broker group broker-b" in visitor.open(path)
        assert "deleted, but not in broker-b" in visitor.open(path, {"confirm": "t"})
        wait_until(lambda: "broker-b" in visitor.open("/"))
        with pytest.raises(urllib.error.HTTPError) as refused:
            visitor.open("/topic?name=t")
        with refused.value as response:
            assert "It may be in broker group broker-b" in response.read().decode()


def test_a_resent_message_keeps_its_queue_and_shard_key(cluster, admin, visitor):
    cluster.create_topic("resent", queue_count=8)
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = producer.send(Message("resent", b"x", keys=["k"]), shard_key="order-1")
    path = f"/do/send?id={sent.offset_message_id}"
    form = {"topic": "resent", "key": "k", "body": "x"}
    visitor.open(path)
    visitor.open(path, {**form, "preview": "1"})
    assert "was sent" in visitor.open(path, form)
    found = [
        (m.queue_id, m.properties["__SHARDINGKEY"]) for m in admin.messages_by_key("resent", "k")
    ]
    assert found == [(sent.queue.queue_id, "order-1")] * 2


def test_a_resent_message_keeps_its_lite_topic_below_a_parent_only(cluster, admin, visitor):
    cluster.create_topic("parent", lite=True)
    cluster.create_topic("ordinary")
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = producer.send(Message("parent", b"x", keys=["k"]).with_lite_topic("a"))
    path = f"/do/send?id={sent.offset_message_id}"
    for topic, names in (("parent", ["a", "a"]), ("ordinary", [""])):
        form = {"topic": topic, "key": "k", "body": "x"}
        visitor.open(path)
        preview = visitor.open(path, {**form, "preview": "1"})
        assert ("--lite-topic a" in preview) == (topic == "parent")
        assert "was sent" in visitor.open(path, form)
        assert [message.lite_topic for message in admin.messages_by_key(topic, "k")] == names


def test_explain_names_the_due_time_of_a_delayed_message(cluster, capsys):
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = producer.send(Message("later", b"x"), delay=3600)
    place = ["--nameserver", cluster.nameserver]
    assert run(["message", "explain", sent.message_id, "--topic", "later", *place]) == 1
    assert "is delayed: it enters topic later at" in capsys.readouterr().err
    assert run(["message", "explain", sent.offset_message_id, *place]) == 0
    assert "the waiting copy of a delayed" in capsys.readouterr().out
