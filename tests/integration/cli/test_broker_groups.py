"""Tests of adding and retiring broker groups, and of `doctor` on broker groups that disagree."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

from broker.migration.export import BATCH_COUNT_MAX
from cli.cluster import LocalCluster as ProcessCluster
from cli.cluster.layout import ClusterSpec
from cli.main import run
from dledger import (
    Admin,
    AsyncAdmin,
    ConsumeFrom,
    Message,
    MessageQueue,
    Producer,
    PushConsumer,
    PushConsumerConfig,
    TransactionProducer,
    TransactionState,
)
from dledger.access.credentials import make_credentials, write_credentials
from dledger.client.admin.users import UserRule
from dledger.codes import REPLAY_GROUP, RequestCode
from dledger.errors import BrokerResponseError, FlowControlError, RequestError, TooLateToRecallError
from dledger.model import GroupConfig
from dledger.remoting.bodies.migration import MoveMessages
from dledger.remoting.bodies.pop import RequestMode
from dledger.testing import LocalCluster
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until

SECRET = "a secret of this test"
RULES = [UserRule(resource="Topic:t", actions=("Pub",))]
OtherGroups = import_module("dledger.testing.server_loader.broker.other_groups").OtherGroups
KeptShare = import_module("dledger.testing.server_loader.broker.append.kept_share").KeptShare
DiskBudget = import_module("dledger.testing.server_loader.broker.disk.disk_budget").DiskBudget
QUICKLY = ("--grace", "0", "--timeout", "0")


class Operator:
    """Runner of commands and admin calls against a cluster."""

    def __init__(self, cluster: LocalCluster, capture: pytest.CaptureFixture[str]) -> None:
        self.cluster = cluster
        self.place = {"nameserver": cluster.nameserver}
        self._capture = capture

    def run(self, line: str, *more: str, code: int = 0) -> str:
        self._capture.readouterr()
        found = run([*line.split(), *more, "--nameserver", self.cluster.nameserver])
        out, err = self._capture.readouterr()
        assert found == code, (out, err)
        return out if "--json" in more else out + err

    def call(self, operation):
        async def main():
            async with AsyncAdmin(**self.place) as admin:
                return await operation(admin)

        return asyncio.run(main())

    def metadata(self, name: str):
        return self.call(lambda admin: admin.migration().metadata(name))

    def timers(self, name: str):
        found = self.call(lambda admin: admin.waiting().timers(count_max=1000)).found[name]
        return sorted((t.topic, t.unique_key, t.deliver_ms, t.tags) for t in found.timers)

    def disagreements(self, code: int = 0) -> str:
        findings = json.loads(self.run("doctor", "--json", code=code))["findings"]
        return "\n".join(
            f["text"] for f in findings if f["check"] == "agreement" and f["level"] != "good"
        )


def use_own_user(path: Path, monkeypatch: pytest.MonkeyPatch) -> dict:
    write_credentials(path, make_credentials())
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(path))
    return {"access": {"credentials": str(path)}}


@pytest.fixture
def one(tmp_path, monkeypatch, capfd) -> Iterator[Operator]:
    """Provide a cluster of one broker group, with the user `shop` and the topic `t`."""
    monkeypatch.setattr("cli.operations.retire.POLL_S", 0.02)
    settings = use_own_user(tmp_path / "own.toml", monkeypatch)
    with LocalCluster(replicas=1, settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.users().create("shop", SECRET)
            admin.users().grant("shop", RULES)
        yield Operator(cluster, capfd)


@pytest.fixture
def two(one: Operator) -> Operator:
    one.run("broker-group add", one.cluster.add_group(1))
    return one


def queue_b(topic: str = "t") -> MessageQueue:
    return MessageQueue(topic, "broker-b", 0)


@pytest.mark.parametrize("command", ["broker-group add", "topic extend --broker-group"])
def test_a_new_broker_group_gets_all_of_the_clusters_state(one: Operator, command: str) -> None:
    one.run("topic create urgent --priorities 3")
    one.run("topic quota t --messages 500")
    one.run("config set store.retention_hours=7d")
    one.run("user rotate shop")  # the first secret stays valid for an hour
    one.run("team set all --prefix t --prefix urgent --topics 1")  # refuses no copy
    one.run("user create former")
    one.run("user update former --disable")
    one.call(lambda a: a.create_group(GroupConfig(name="g", retry_max=2, attributes={"a": "b"})))
    mode = RequestMode(topic="t", group="g", mode="POP", share_queue_count=1)
    one.call(lambda admin: admin.migration().set_request_mode("broker-a", mode))
    assert "a > 1" in one.run("consumer filter --group g --topic t --sql", "a > 1")
    name = one.cluster.add_group(1)
    found = one.disagreements(code=4)
    assert "user shop is missing in broker-b; to copy it: dledger broker-group add" in found
    assert "store.retention_hours differs" in found and "retry_max is 2 in broker-a" in found

    assert "warning" not in one.run(command, name)

    old, new = one.metadata("broker-a"), one.metadata(name)
    assert new.topics["urgent"].attributes == {"message.type": "PRIORITY"}
    assert new.topics["t"].attributes == old.topics["t"].attributes != {}
    assert (new.users, new.groups, new.settings) == (old.users, old.groups, old.settings)
    assert new.users["former"]["status"] == "disabled" and new.request_modes == [mode]
    assert new.filters == {"t": {"g": [("SQL92", "a > 1")]}}
    assert one.disagreements() == ""
    with Producer(**one.place, access_key="shop", secret_key=SECRET) as producer:
        assert producer.send(Message("t", b"x"), queue=queue_b()).queue == queue_b()
    assert "copied" not in one.run(command, name)


@pytest.mark.parametrize("where", ["", "--broker-group broker-b"])
def test_a_topic_created_in_a_further_broker_group_keeps_its_type(two: Operator, where) -> None:
    two.run("topic create urgent --priorities 6 --broker-group broker-a")
    two.run(f"topic create urgent {where}")
    found = two.metadata("broker-b").topics["urgent"]
    assert (found.attributes, found.write_queue_count) == ({"message.type": "PRIORITY"}, 6)


def test_changing_the_queues_of_a_priority_topic_names_the_effect(one: Operator) -> None:
    one.run("topic create ranked --priorities 4")
    assert "priorities 0 to 3" in one.run("topic show ranked")
    assert "now has 2 priorities" in one.run("topic create ranked --queues 2")


def test_doctor_reports_a_change_that_missed_a_broker_group(two: Operator) -> None:
    two.cluster.stop("broker-b-0")
    two.run("user rotate shop", code=3)
    two.run("team set shop", code=3)
    two.run("topic quota t --messages 5", code=3)
    two.cluster.restart("broker-b-0")
    two.cluster.wait_until_serving()
    found = two.disagreements(code=4)
    assert "team shop " in found
    assert "user shop differs: secret is " in found
    assert "topic t differs: " in found and "5 in broker-a but not set in broker-b" in found


def test_doctor_reports_a_nameserver_that_lacks_an_order_topic(tmp_path: Path, capfd) -> None:
    spec = ClusterSpec(replicas=1, nameservers=2, port_base=free_port_base())
    with ProcessCluster(tmp_path / "data", spec) as cluster:
        first = cluster.layout.nameservers[0].address
        assert run(["topic", "order", "t", "--queues", "broker-a:2", "--nameserver", first]) == 0
        assert run(["doctor", "--json", "--nameserver", cluster.nameserver]) == 4
    assert f"t is broker-a:2 in {first} but not set in" in capfd.readouterr().out


def test_only_a_super_user_copies_users(one: Operator, monkeypatch, tmp_path) -> None:
    one.run("user create ops --out", str(tmp_path / "ops.toml"))
    rule = UserRule(resource="Cluster:*", actions=("All",))
    one.call(lambda admin: admin.users().grant("ops", [rule]))
    name = one.cluster.add_group(1)
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(tmp_path / "ops.toml"))
    assert "only permissions that they have" in one.run("broker-group add", name, code=1)


def test_secrets_under_another_key_are_refused(one: Operator, monkeypatch) -> None:
    name, call = one.cluster.add_group(1), OtherGroups.call

    def renamed(self, target, code, body, **options):
        if code == RequestCode.IMPORT_USERS:
            # A secret can be decrypted only under its user's name.
            body = [("other", *rest) for _, *rest in body]
        return call(self, target, code, body, **options)

    monkeypatch.setattr(OtherGroups, "call", renamed)
    assert "the same access.credentials" in one.run("broker-group add", name, code=1)
    assert "other" not in one.metadata(name).users


def test_retiring_moves_timers_retries_dead_letters_and_sole_topics(two: Operator) -> None:
    two.run("topic create sole --broker-group broker-b --queues 2")
    two.run("topic quota sole --messages 500")
    with Producer(**two.place) as producer:
        for body in (b"retry", b"dead"):
            producer.send(Message("t", body), queue=queue_b())
        late = Message("t", b"late", tags="late")
        for _ in range(BATCH_COUNT_MAX + 1):
            producer.submit(late, queue=queue_b(), delay=3600)
        unread = producer.send(Message("sole", b"unread", keys=["k"], properties={"p": "1"}))
    with PushConsumer(
        "g", subscriptions={"t": "*"}, consume_from=ConsumeFrom.EARLIEST, **two.place
    ) as consumer:

        def fail(message):
            if message.body == b"retry":
                message.nack(delay=3600)
            else:
                message.nack(dead_letter=True, reason="broken")
                consumer.stop()

        consumer.run(fail)
    timers = two.timers("broker-b")
    assert len(timers) == BATCH_COUNT_MAX + 2

    result = json.loads(two.run("broker-group retire broker-b", *QUICKLY, "--json"))
    assert result["moved"] == {"delayed": len(timers), "unread": 2}
    again = json.loads(two.run("broker-group retire broker-b", *QUICKLY, "--json"))
    assert again["moved"] == {"delayed": 0, "unread": 0}
    assert "broker-b gets no sends" in two.disagreements()
    two.cluster.stop("broker-b-0")
    assert "warning" not in two.run("broker-group forget broker-b")

    assert two.timers("broker-a") == timers
    sole = two.metadata("broker-a").topics["sole"]
    assert (sole.write_queue_count, sole.permission, len(sole.attributes)) == (2, 6, 1)
    [moved] = two.call(lambda admin: admin.messages_by_key("sole", "k"))
    assert (moved.message_id, moved.properties["p"]) == (unread.message_id, "1")

    async def dead_letters(admin):
        [queue] = await admin.dead_letters().queues("g")
        return [letter async for letter in admin.dead_letters().read(queue)]

    [letter] = two.call(dead_letters)
    assert (letter.message.body, letter.original_topic, letter.reason) == (b"dead", "t", "broken")


def send_to_b(two: Operator, topic: str, count: int = 1, body: bytes = b"x", **options) -> None:
    with Producer(**two.place) as producer:
        for _ in range(count):
            producer.send(Message(topic, body), queue=queue_b(topic), **options)


def retire_b(two: Operator) -> dict[str, int]:
    return json.loads(two.run("broker-group retire broker-b", *QUICKLY, "--json"))["moved"]


def test_dead_letters_that_a_group_has_only_read_are_moved(two: Operator) -> None:
    send_to_b(two, "t")
    with PushConsumer("g", subscriptions={"t": "*"}, consume_from="earliest", **two.place) as g:
        g.run(lambda message: (message.nack(dead_letter=True), g.stop()))
    two.call(lambda admin: admin.set_committed("alerts", queue_b("%DLQ%g"), 1))
    assert retire_b(two) == {"delayed": 0, "unread": 1}


def test_kept_messages_that_only_a_broadcasting_group_reads_are_moved(two, tmp_path) -> None:
    two.run("topic create jobs --queues 1 --keep-until-consumed")
    send_to_b(two, "jobs")
    options = {"consume_from": "earliest", "message_model": "BROADCASTING", **two.place}
    config = PushConsumerConfig(offset_directory=str(tmp_path))
    with PushConsumer("all", subscriptions={"jobs": "*"}, config=config, **options) as consumer:
        assert consumer.poll(30).body == b"x"
        assert retire_b(two) == {"delayed": 0, "unread": 1}


def test_a_move_makes_no_topic_wait_for_a_built_in_group(two: Operator) -> None:
    two.run("topic create jobs --queues 1 --keep-until-consumed")
    send_to_b(two, "jobs")
    assert retire_b(two) == {"delayed": 0, "unread": 1}
    assert REPLAY_GROUP not in two.run("topic show jobs")


@contextmanager
def little_room(two: Operator) -> Iterator[None]:
    """Give each broker group a kept share of 100 kB, which is measured only once."""
    measured = set()

    def limit_kept(self, *_sizes) -> None:
        if (name := self._context.config.broker_name) not in measured:
            self._context.gate.kept = KeptShare(usable_bytes=150_000)
            measured.add(name)

    with mock.patch.object(DiskBudget, "limit_kept", limit_kept):
        two.cluster.advance(seconds=11)
        wait_until(lambda: len(measured) == 2)
        yield


@pytest.mark.parametrize(("count", "options"), [(11, {}), (7, {"delay": 3600})])
def test_a_retirement_whose_data_does_not_fit_is_refused(two: Operator, count, options) -> None:
    two.run("topic create jobs --queues 1 --keep-until-consumed")
    send_to_b(two, "jobs", count, os.urandom(10_000), **options)
    with little_room(two):
        said = two.run("broker-group retire broker-b", *QUICKLY, code=1)
    assert "do not fit into broker-a" in said
    assert two.disagreements() == ""  # it is still in the routes


def test_imports_stop_at_the_kept_share_between_two_measurements(two: Operator) -> None:
    two.run("topic create jobs --queues 1 --keep-until-consumed")
    request = MoveMessages(target="broker-a", topic="jobs", unread=True)
    with little_room(two):
        send_to_b(two, "jobs", 6, os.urandom(10_000))
        assert two.call(lambda admin: admin.migration().move("broker-b", request)) == 6
        send_to_b(two, "jobs", 6, os.urandom(10_000))
        with pytest.raises(BrokerResponseError, match="kept share"):
            two.call(lambda admin: admin.migration().move("broker-b", request))


@pytest.mark.parametrize("limit", ["--backlog-messages 3", "--backlog-bytes 35000"])
def test_moved_dead_letters_push_no_others_over_the_limit(two: Operator, limit) -> None:
    two.run(f"topic create %DLQ%g --queues 1 {limit}")
    request = MoveMessages(target="broker-a", topic="%DLQ%g", unread=True)
    send_to_b(two, "%DLQ%g", 3, os.urandom(10_000))
    assert two.call(lambda admin: admin.migration().move("broker-b", request)) == 3
    send_to_b(two, "%DLQ%g", 1, os.urandom(10_000))
    with pytest.raises(BrokerResponseError, match="backlog limit of %DLQ%g"):
        two.call(lambda admin: admin.migration().move("broker-b", request))


def test_a_moved_message_can_be_recalled(two: Operator) -> None:
    with Producer(**two.place) as producer:
        first, second = (
            producer.send(Message("t", b"late"), queue=queue_b(), delay=3600).recall_handle
            for _ in range(2)
        )
        two.run("broker-group retire broker-b", *QUICKLY)
        producer.recall(first)
        with pytest.raises(TooLateToRecallError):
            producer.recall(first)
    assert len(two.timers("broker-a")) == 1
    two.cluster.stop("broker-b-0")
    two.run("broker-group forget broker-b")
    with Producer(**two.place) as producer:
        producer.recall(second)
    assert two.timers("broker-a") == []


def test_an_interrupted_move_is_repeated_without_duplicates(two: Operator, monkeypatch) -> None:
    with Producer(**two.place) as producer:
        producer.send(Message("t", b"late"), queue=queue_b(), delay=3600)
    timers, call = two.timers("broker-b"), OtherGroups.call
    failures = [FlowControlError("busy"), RequestError("interrupted")]

    async def unconfirmed(self, target, code, body, **options):
        response = await call(self, target, code, body, **options)
        if code is RequestCode.IMPORT_MESSAGES and failures:
            raise failures.pop(0)
        return response

    monkeypatch.setattr(OtherGroups, "call", unconfirmed)
    assert "must keep running" in two.run("broker-group retire broker-b", *QUICKLY, code=3)
    assert two.timers("broker-b") == timers
    two.run("broker-group retire broker-b", *QUICKLY)
    assert (two.timers("broker-a"), two.timers("broker-b")) == (timers, [])


def test_retiring_waits_for_consumers_and_transactions_and_can_be_undone(two: Operator) -> None:
    two.call(lambda admin: admin.set_committed("away", MessageQueue("t", "broker-a", 0), 0))
    with Producer(**two.place) as producer:
        for name in ("broker-a", "broker-b"):
            producer.send(Message("t", b"x"), queue=MessageQueue("t", name, 0))
    said = two.run("broker-group retire broker-b", *QUICKLY, code=3)
    assert "1 message of t that consumer group away has not consumed" in said
    skip = "consumer reset --group away --topic t --to latest --broker-group broker-b"
    assert skip in said
    two.run("broker-group add broker-b")
    assert two.disagreements() == ""
    two.run(skip)
    assert sum(each.lag for each in two.call(lambda a: a.consumer_progress("away"))) == 1

    def retire_meanwhile(_message, _half):
        outcomes.append(two.run("broker-group retire broker-b", *QUICKLY, code=3))
        return TransactionState.COMMIT

    outcomes: list[str] = []
    unknown = {"checker": lambda _message: TransactionState.UNKNOWN}
    with TransactionProducer("p", **unknown, **two.place) as producer:
        producer.send(Message("t", b"x"), retire_meanwhile, queue=queue_b())
    assert "it still has 1 open transactions" in outcomes[0]


def test_a_retirement_that_would_make_sends_fail_is_refused(two: Operator) -> None:
    assert "no broker group broker-z" in two.run("broker-group retire broker-z", code=2)
    assert "--to must be one of" in two.run("broker-group retire broker-b --to broker-b", code=2)
    two.run("topic order t --queues broker-b:1")
    assert "order topics t are pinned" in two.run("broker-group retire broker-b", code=1)
    two.run("topic order t --none")
    two.run("topic create t --permission r --broker-group broker-a")
    assert "writable only in broker-b" in two.run("broker-group retire broker-b", code=1)
    assert two.disagreements() == ""
    two.run("broker-group retire broker-a", *QUICKLY)
    assert "is the last broker group" in two.run("broker-group retire broker-b", code=2)


def test_a_topic_that_becomes_read_only_gives_up_its_delayed_messages(two: Operator) -> None:
    two.run("topic create other --queues 1")
    with Producer(**two.place) as producer:
        producer.send(Message("other", b"x"), queue=queue_b("other"), delay=60)
        producer.send(Message("t", b"x"), queue=queue_b(), delay=3600)
    said = two.run("topic create t --permission r --broker-group broker-b")
    assert "moved 1 delayed" in said and "broker-b has 1 more delayed" in said
    assert [timer[0] for timer in two.timers("broker-a")] == ["t"]
    two.cluster.stop("broker-b-0")
    assert "broker-b was not retired" in two.run("broker-group forget broker-b")


def test_a_single_replica_has_no_successor_to_lead(one: Operator) -> None:
    said = one.run("broker-group transfer-leader broker-a", code=1)
    assert "broker-a-0 is the only voting replica" in said
