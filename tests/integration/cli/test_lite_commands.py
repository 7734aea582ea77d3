"""Tests of the commands on lite topics and their parents."""

import itertools
import json

import pytest
from msgspec.structs import replace

from cli.main import run
from dledger import Admin, LiteConsumer, Message, Producer, ProducerConfig, SimpleConsumer
from dledger.access.credentials import make_credentials, write_credentials
from dledger.client.admin.users import UserRule
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until

_NUMBERS = itertools.count()


class Shell:
    """Runner of commands. `{parent}` in a line is a topic name of the test's own."""

    def __init__(self, cluster, capture, folder):
        self.cluster, self.parent = cluster, f"chats{next(_NUMBERS)}"
        self.place = {"nameserver": cluster.nameserver}
        self._capture, self._input = capture, folder / "input"

    def __call__(self, line, *, code=0):
        """Return the standard output, or the standard error if `code` is not 0."""
        self._capture.readouterr()
        words = line.format(parent=self.parent).split()
        found = run([*words, "--nameserver", self.cluster.nameserver])
        out, self.err = self._capture.readouterr()
        assert found == code, (out, self.err)
        return self.err if code else out

    def produce(self, options, text, *, code=0):
        self._input.write_text(text)
        return self(f"produce {options} {self._input}", code=code)

    def consume(self, options, group="{parent}"):
        return self(f"consume {{parent}} --group {group} --timeout 0 {options}")

    def settings(self):
        [found] = json.loads(self("topic show {parent} --json"))["groups"].values()
        return found


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield cluster


@pytest.fixture
def shell(cluster, capfd, tmp_path):
    shell = Shell(cluster, capfd, tmp_path)
    shell("topic create {parent} --lite --lite-expiration 2h")
    return shell


def test_a_parent_is_marked_and_its_settings_can_change(shell):
    assert "parent of lite topics, which expire after 2h idle" in shell("topic show {parent}")
    shell("topic create {parent}-plain --queues 1")
    listed = {each["topic"]: each.get("lite") for each in json.loads(shell("topic list --json"))}
    assert (listed[shell.parent], listed[f"{shell.parent}-plain"]) == (True, None)
    [row] = [line for line in shell("topic list").splitlines() if f"{shell.parent} " in line]
    assert row.endswith("yes")

    shell("topic update {parent} --lite-expiration 90min --retention 3d")
    shell("topic create {parent} --permission r")
    with Admin(**shell.place) as admin:
        [config] = admin.topic(shell.parent).values()
        assert config.permission == 4
        admin.update_topic(replace(config, permission=6))
    wanted = {"lite_expiration_ms": 5_400_000, "retention_ms": 259_200_000, "permission": "rw"}
    assert wanted.items() <= shell.settings().items()
    shell("topic update {parent} --lite-expiration off")
    assert shell.settings()["lite_expiration_ms"] is None


@pytest.mark.parametrize(
    "option", ["--queues 2", "--priorities 3", "--ttl 5s", "--dead-letter-expired"]
)
def test_a_parent_refuses_the_settings_of_ordinary_topics(shell, option):
    before, reason = shell.settings(), f"{option.split()[0]} does not apply to a parent"
    assert reason in shell(f"topic update {{parent}} --permission r {option}", code=2)
    assert shell.settings() == before
    assert reason in shell(f"topic create {{parent}}-new --lite {option}", code=2)
    shell("topic show {parent}-new", code=1)


def test_options_that_do_not_fit_are_refused(shell):
    consume = "consume {parent} --group g --lite-topic a"
    for line, reason in [
        ("topic create other --lite-expiration 1h", "create one with --lite"),
        ("topic create other --wait-only-for-subscribers", "create one with --lite"),
        ("topic create other --lite --lite-expiration 90s", "whole minutes"),
        ("topic create other --lite --lite-expiration 31d", "1min to 30d"),
        ("topic create other --lite --lite-expiration 5", "such as 90min"),
        ("topic extend {parent} --broker-group " + _other_group(shell), "one broker group"),
        ("produce {parent} --lite-topic *", "invalid lite topic"),
        ("produce {parent} --lite-topic a --priority 1", "not both"),
        (f"{consume} --lite-topic a.b", "invalid lite topic"),
        (f"{consume} --queue 0", "--queue"),
        (f"{consume} --tags a", "--tags"),
        (f"{consume} --from latest", "--from latest"),
    ]:
        assert reason in shell(line, code=2)
    shell("topic show other", code=1)
    assert "ordered already" in shell("topic order {parent} --queues broker-a:1", code=1)
    assert "must name its lite topic" in shell.produce("{parent}", "x", code=1)


def _other_group(shell):
    with Admin(**shell.place) as admin:
        [name] = set(shell.cluster.groups) - set(admin.topic(shell.parent))
    return name


def test_consume_continues_in_order_and_names_the_lite_topic_if_it_reads_several(shell):
    numbers = "".join(f"{number}\n" for number in range(600))
    shell.produce("{parent} --lite-topic a", numbers)
    shell.produce("{parent} --lite-topic b", "x\n")
    shell.produce("{parent} --lite-topic c", "y\n")
    first = shell.consume("--lite-topic a --count 1")
    assert shell.err.startswith("1 message in")
    assert first + shell.consume("--lite-topic a") == numbers
    assert shell.consume("--lite-topic a --lite-topic b") == "b\tx\n"
    assert shell.consume("--lite-topic *") == "c\ty\n"


def test_messages_that_could_not_be_written_are_delivered_again_at_once(shell, monkeypatch):
    def fail(_data):
        raise OSError(28, "No space left on device")

    shell.produce("{parent} --lite-topic a", "1\n2\n")
    with monkeypatch.context() as patch:
        patch.setattr("cli.commands.consume.write_out", fail)
        shell("consume {parent} --group {parent} --lite-topic a", code=1)
    with LiteConsumer(shell.parent, shell.parent, lite_topics="a", **shell.place) as consumer:
        [message] = consumer.receive(wait_s=15)  # the lease was for 30 s
    assert (message.body, message.reconsume_times) == (b"1", 0)


def test_json_output_keeps_the_lite_topic_when_it_is_produced_again(shell):
    shell.produce(
        "{parent} --format json --lite-topic a", '{"body":"1"}\n{"body":"2","lite_topic":"b"}'
    )
    lines = shell.consume("--lite-topic * --format json")
    shell.produce("{parent} --format json", lines)
    assert sorted(shell.consume("--lite-topic *").splitlines()) == ["a\t1", "b\t2"]
    bad = '{"body":"1","lite_topic":"a b"}'
    assert "invalid lite topic" in shell.produce("{parent} --format json", bad, code=1)


def dead_letter(shell):
    """Send a message to the lite topic `a`, reject it, and return it."""
    shell.produce("{parent} --lite-topic a", "bad\n")
    with LiteConsumer(shell.parent, shell.parent, lite_topics="a", **shell.place) as consumer:
        [message] = consumer.receive()
        consumer.reject(message)
    wait_until(lambda: shell.parent in shell("dlq list"))
    return message


def test_a_dead_letter_returns_to_its_lite_topic_and_never_to_an_unread_retry_topic(shell):
    message = dead_letter(shell)
    retry = f"message retry {message.offset_message_id} --group {{parent}}"
    assert "no retry topic" in shell(retry, code=1)
    assert "replayed 1 " in shell("dlq replay {parent}")
    assert shell.consume("--lite-topic * --count 1 --timeout 15") == "a\tbad\n"


def test_purge_empties_one_lite_topic(shell):
    shell.produce("{parent} --lite-topic a", "1\n2\n")
    shell.produce("{parent} --lite-topic b", "3\n")
    assert "invalid lite topic" in shell("topic purge {parent} --lite-topic * --yes", code=2)
    assert "purged 2 messages of a" in shell("topic purge {parent} --lite-topic a --yes")
    assert json.loads(shell("topic purge {parent} --lite-topic a --yes --json"))["purged"] == 0
    assert shell.consume("--lite-topic *") == "b\t3\n"


def test_a_dead_letter_of_a_former_parent_enters_no_unread_retry_topic(shell):
    dead_letter(shell)
    with Admin(**shell.place) as admin:  # it once had push consumers
        admin.move_offset(shell.parent, admin.queues(f"%RETRY%{shell.parent}")[0], 0)
    shell("topic delete {parent} --yes")
    assert "--to topic" in shell("dlq replay {parent}", code=1)
    shell("topic create {parent} --lite")
    assert "--to topic" in shell("dlq replay {parent}", code=1)
    assert "replayed 1 " in shell("dlq replay {parent} --to topic")


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_group_that_reads_the_whole_parent_gets_its_replayed_dead_letters(
    shell, is_created_again
):
    shell.produce("{parent} --lite-topic a", "bad\n")
    with SimpleConsumer(shell.parent, subscriptions={shell.parent: "*"}, **shell.place) as whole:
        whole.reject(whole.receive()[0])
        wait_until(lambda: shell.parent in shell("dlq list"))
        if is_created_again:
            shell("topic delete {parent} --yes")
            shell("topic create {parent} --lite")
            whole.receive(wait_s=0)
        shell("dlq replay {parent}")
        assert [(each.lite_topic, each.body) for each in whole.receive()] == [("a", b"bad")]


def test_a_parent_stays_in_its_broker_group_until_it_is_moved_by_hand(capfd, tmp_path, monkeypatch):
    monkeypatch.setattr("cli.operations.retire.POLL_S", 0.02)
    retire = "broker-group retire broker-a --grace 0 --timeout 0"
    with LocalCluster(replicas=1) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        shell = Shell(cluster, capfd, tmp_path)
        shell("topic create {parent} --lite")
        shell("topic create plain")
        dead_letter(shell)
        shell("broker-group add " + cluster.add_group(1))
        shell("broker-group add " + cluster.add_group(1))
        assert (len(admin.topic(shell.parent)), len(admin.topic("plain"))) == (1, 3)
        findings = json.loads(shell("doctor --json"))["findings"]
        assert {each["level"] for each in findings if each["check"] == "agreement"} == {"good"}

        refusal = shell(retire, code=1)
        assert f"topic create {shell.parent} --lite --broker-group broker-b" in refusal
        assert admin.topic("plain")["broker-a"].permission == 6
        shell.produce("{parent} --lite-topic a", "still routed\n")

        shell("topic delete {parent} --yes")
        shell("topic create {parent} --lite --broker-group broker-c")
        shell(retire)  # moves the dead letter to broker-b
        shell("dlq replay {parent} --to topic")
        assert shell.consume("--lite-topic * --count 1 --timeout 15") == "a\tbad\n"


@pytest.mark.patient_time
def test_quotas_apply_to_the_parent_and_to_the_consumer_group(shell):
    shell.produce("{parent} --lite-topic a", "x\n" * 20)
    assert shell.consume("--lite-topic a --count 1") == "x\n"
    shell("consumer quota --group {parent} --messages 2")
    shell("topic quota {parent} --messages 1")
    with LiteConsumer(shell.parent, shell.parent, lite_topics="a", **shell.place) as consumer:
        assert len(consumer.receive(per_topic=16)) == 2
    with pytest.raises(DLedgerError, match="quota"):
        send_impatiently(shell, 30)


def test_a_one_way_message_without_a_lite_topic_is_not_stored(shell):
    with Producer(**shell.place) as producer:
        producer.send_oneway(Message(shell.parent, b"nameless"))
        assert producer.send(Message(shell.parent, b"x").with_lite_topic("a")).queue_offset == 0


def send_impatiently(shell, count):
    with Producer(config=ProducerConfig(send_timeout_s=0.5), **shell.place) as producer:
        for number in range(count):
            producer.send(Message(shell.parent, b"x").with_lite_topic(f"t{number}"))


@pytest.mark.patient_time
def test_a_backlog_limit_holds_until_the_lite_topics_are_consumed(shell):
    shell("topic update {parent} --backlog-messages 3")
    assert shell.consume("--lite-topic *") == ""
    shell.produce("{parent} --lite-topic a", "1\n2\n3\n")
    with pytest.raises(DLedgerError, match="backlog"):
        send_impatiently(shell, 1)
    assert shell.consume("--lite-topic a") == "1\n2\n3\n"
    shell.produce("{parent} --lite-topic b", "4\n")


def test_a_lite_consumer_needs_sub_on_the_group_and_on_the_parent(tmp_path, monkeypatch):
    write_credentials(own := tmp_path / "own.toml", make_credentials())
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(own))
    with (
        LocalCluster(replicas=1, settings={"access": {"credentials": str(own)}}) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Producer(nameserver=cluster.nameserver) as producer,
    ):
        cluster.create_topic("chats", lite=True)
        producer.send(Message("chats", b"x").with_lite_topic("a"))
        needed = ["Group:g", "Topic:chats"]

        def consumer(user, resources):
            admin.users().create(user, secret := "a secret of this test")
            admin.users().grant(user, [UserRule(resource=r, actions=("Sub",)) for r in resources])
            login = {"access_key": user, "secret_key": secret, "nameserver": cluster.nameserver}
            return LiteConsumer("g", "chats", lite_topics="*", **login)

        for number, missing in enumerate(needed):
            with pytest.raises(DLedgerError, match=f"needs Sub on {missing}"):
                consumer(f"partial{number}", set(needed) - {missing}).start()
            with consumer(f"revoked{number}", needed) as subscribed:
                admin.users().revoke(f"revoked{number}", missing)
                with pytest.raises(DLedgerError, match=f"needs Sub on {missing}"):
                    subscribed.receive(wait_s=0)
        with consumer("allowed", needed) as allowed:
            assert [message.body for message in allowed.receive()] == [b"x"]
