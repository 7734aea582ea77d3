"""Destructive commands and forms say what they lose, and resets survive typos and can be undone."""

import asyncio
import shlex

import pytest

from cli.web.actions import ACTIONS
from dledger import (
    Admin,
    AsyncAdmin,
    GroupConfig,
    Message,
    Producer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.client.admin.backlogs import Waiting
from dledger.errors import InvalidParameterError
from dledger.testing import LocalCluster
from tests.support.commands import run_command
from tests.support.failed_jobs import fail_jobs
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as running:
        yield running


@pytest.fixture
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as started:
        yield started


@pytest.fixture
def producer(cluster):
    with Producer(nameserver=cluster.nameserver) as started:
        yield started


def notices(cluster, line, code=0, stdin=b""):
    """Run a command without a terminal, and return its standard error."""
    words = shlex.split(line.removeprefix("dledger "))
    return run_command(
        *words, nameserver=cluster.nameserver, code=code, stdin=stdin
    ).stderr.decode()


def declined(cluster, line):
    return notices(cluster, line, 130, b"n\n")


def in_console(cluster, action, *, applies=False, **values):
    """Return the lines of an action's preview, and then its result."""

    async def run():
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            preview = await ACTIONS[action].preview(admin, values)
            done = applies and await ACTIONS[action].apply(admin, {**values, **preview.pinned})
            return [*preview.effects, *filter(None, [done])]

    return asyncio.run(run())


def fill(admin, producer, topic, count=3, **options):
    admin.create_topic(topic, queue_count=2, **options)
    for queue in admin.queues(topic):
        for _ in range(count):
            producer.send(Message(topic, b"x"), queue=queue)
    return admin.queues(topic)


def waiting_for(cluster, topic):
    with Admin(nameserver=cluster.nameserver) as admin:
        return set().union(*admin.retention().waiting_for(topic).values())


def test_the_command_and_the_form_count_all_that_goes_with_a_topic(cluster, admin, producer):
    queues = fill(admin, producer, "reminders")
    admin.set_committed("billing", queues[0], 2)
    for _ in range(37):
        producer.send(Message("reminders", b"please pay"), delay=86_400)
    unknown = lambda *_: TransactionState.UNKNOWN  # noqa: E731
    with TransactionProducer("shop", checker=unknown, nameserver=cluster.nameserver) as opener:
        opener.send(Message("reminders", b"x"), unknown)
    admin.create_topic("reminders", permission=2)  # its route now lists no readable queue
    effects = in_console(cluster, "delete-topic", name="reminders")
    assert effects[1:5] == [
        "Stored messages: 12.",
        "Delayed messages: 37.",
        "Open transactions: 1.",
        "Not consumed by billing: 10.",
    ]
    printed = notices(cluster, "topic delete reminders").splitlines()
    assert printed[: len(effects) + 1] == [
        f"Cluster: DefaultCluster, at {cluster.nameserver}.",
        *effects,
    ]


def test_retries_and_dead_letters_are_counted(cluster):
    cluster.create_topic("mails")
    fail_jobs(cluster, "mails", ["refused"] * 3)
    assert "waiting for a retry by mails: 3." in declined(cluster, "topic delete mails")
    printed = declined(cluster, "consumer delete --group mails")
    assert "Waiting retries, which are deleted: 3." in printed
    assert set(in_console(cluster, "delete-group", group="mails")) <= set(printed.splitlines())
    assert "dropped: 3." in declined(cluster, "job cancel --group mails --all")
    assert "for mails: 3." in declined(cluster, "consumer release --group mails --topic mails")


def test_dead_letters_and_scheduled_retries_of_a_group_are_counted(cluster, admin, producer):
    admin.create_group(GroupConfig(name="push"))
    for topic in ("%DLQ%push", "%RETRY%push"):
        admin.create_topic(topic, queue_count=1)
        producer.send(Message(topic, b"x"))
    producer.send(Message("%RETRY%push", b"x"), delay=3600)
    printed = declined(cluster, "consumer delete --group push")
    assert "Waiting retries, which are deleted: 2." in printed
    assert "not replayed, which stay: 1." in printed
    assert "deleted without a replay: 1." in declined(cluster, "dlq delete push")
    assert "deleted without a replay: 0." in notices(cluster, "dlq delete push --replayed")


def test_a_clone_warns_of_the_retries_that_it_omits(cluster, admin, producer):
    admin.move_offset("old", fill(admin, producer, "parcels")[0], 1)
    clone = "consumer clone --from-group old --to-group new"
    assert "Retries" not in notices(cluster, clone)
    admin.create_topic("%RETRY%old", queue_count=1)
    producer.send(Message("%RETRY%old", b"x"))
    producer.send(Message("%RETRY%old", b"x"), delay=3600)
    assert "which only old receives: 2." in notices(cluster, clone)


def test_a_retry_that_becomes_due_during_the_count_is_not_missed(monkeypatch):
    async def timers_after_an_hour(self, *args, **kwargs):
        await asyncio.to_thread(cluster.advance, hours=1)
        return await timers(self, *args, **kwargs)

    timers = Waiting.timers
    with LocalCluster(replicas=1) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("%RETRY%late", queue_count=1)
        admin.move_offset("late", admin.queues("%RETRY%late")[0], 0)
        with Producer(nameserver=cluster.nameserver) as producer:
            producer.send(Message("%RETRY%late", b"x"), delay=600)
        monkeypatch.setattr(Waiting, "timers", timers_after_an_hour)
        assert "which are deleted: 1." in declined(cluster, "consumer delete --group late")


def test_a_release_warns_that_a_kept_topic_without_a_group_frees_nothing(cluster, admin, producer):
    queue, release = fill(admin, producer, "kept")[0], "consumer release --group only --topic kept"
    admin.move_offset("only", queue, 0)
    assert "frees nothing" not in declined(cluster, release)
    admin.retention().set("kept", keep_until_consumed=True)
    assert "frees nothing" in declined(cluster, release)
    for each in admin.queues("kept"):
        admin.move_offset("other", each, 0)
    assert "frees nothing" not in declined(cluster, release)


def test_a_purge_counts_the_messages_of_its_lite_topic(cluster, admin, producer):
    admin.create_topic("chats", lite=True)
    for name in ("ann", "ann", "bob"):
        producer.send(Message("chats", b"x").with_lite_topic(name))
    assert "Stored messages of ann: 2." in declined(cluster, "topic purge chats --lite-topic ann")
    assert "has no lite topic anm" in notices(cluster, "topic purge chats --lite-topic anm")


def test_a_protected_topic_is_refused_before_any_question(cluster, admin):
    notices(cluster, "topic create vault --protected")
    for line in ("topic delete vault", "topic update vault --retention 1h"):
        printed = notices(cluster, line, 1)
        assert "because it is protected" in printed
        assert "[y/N]" not in printed
    notices(cluster, "topic update vault --no-protected")
    notices(cluster, "topic delete vault")


def test_every_shorter_setting_of_the_brokers_is_counted_or_refused():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Producer(nameserver=cluster.nameserver) as producer,
    ):
        fill(admin, producer, "t")
        assert not notices(cluster, "config set store.retention_hours=30d")
        cluster.advance(days=5)
        admin.create_topic("safe", protected=True, broker_names=["broker-b"])
        assert "safe, because it is" in notices(cluster, "config set store.retention_hours=1", 1)
        assert set(admin.retention().default_ms("t").values()) == {30 * 86_400_000}
        admin.create_topic("safe", protected=False, broker_names=["broker-b"])
        for setting, count in (
            ("bytes=1GiB", "Stored messages in broker-b, which may be deleted sooner: 6."),
            ("hours=default --yes", "Deleted at once: 12."),
            ("bytes=1", "Deleted at once in broker-b: up to the oldest"),
        ):
            printed = notices(cluster, f"config set store.retention_{setting}")
            assert printed.startswith("Cluster: DefaultCluster")
            assert count in printed


def test_a_parent_that_stops_waiting_for_a_group_is_counted(cluster, admin, producer):
    admin.create_topic("rooms", lite=True, keep_until_consumed=True)
    producer.send(Message("rooms", b"x").with_lite_topic("ann"))
    assert "sooner: 1." in notices(cluster, "topic update rooms --wait-only-for-subscribers")


def test_a_broker_group_that_is_down_makes_counts_unknown():
    with LocalCluster(replicas=1, groups=2) as cluster:
        with (
            Admin(nameserver=cluster.nameserver) as admin,
            Producer(nameserver=cluster.nameserver) as producer,
        ):
            admin.set_committed("g", fill(admin, producer, "t")[0], 0)
        cluster.stop(cluster.replicas("broker-b")[0])
        printed = declined(cluster, "topic delete t")
        assert "Stored messages: at least 6 (unknown in broker-b)." in printed
        assert "Delayed messages: unknown in broker-b." in printed
        for line in ("consumer delete --group g", "consumer release --group g --topic t"):
            printed += declined(cluster, line)
        printed += notices(cluster, "topic update t --retention 1h", 3)
        assert "Deleted at once: unknown in broker-b." in printed
        assert ": 0." not in printed


@pytest.mark.parametrize(
    ("setup", "line"),
    [
        ("team set shop --topics 5", "team delete shop"),
        ("topic create t --queues 1", "consumer reset --group t --topic t --to latest"),
        ("broker-group list", "broker-group forget broker-z"),
    ],
)
def test_other_destructive_commands_name_the_cluster(cluster, setup, line):
    notices(cluster, setup, None)
    assert f"Cluster: DefaultCluster, at {cluster.nameserver}." in notices(cluster, line)


@pytest.mark.parametrize(
    "where", ["--to latest", "--to 3 --queue 1 --broker-group broker-b", "--to earliest"]
)
def test_a_reset_prints_the_command_that_undoes_it(cluster, admin, producer, where):
    before = dict(zip(fill(admin, producer, "journal"), (1, 0, 3, 2), strict=True))
    for queue, offset in before.items():
        admin.move_offset("indexer", queue, offset)
    printed = notices(cluster, f"consumer reset --group indexer --topic journal {where}")
    assert "cannot restore" not in printed
    assert {queue: admin.committed("indexer", queue) for queue in before} != before
    notices(cluster, printed.splitlines()[-1])
    assert {queue: admin.committed("indexer", queue) for queue in before} == before


def test_a_reset_counts_the_progress_that_an_undo_loses(cluster, admin, producer):
    admin.create_topic("chores", queue_count=1, broker_names=["broker-a"])
    for _ in range(5):
        producer.send(Message("chores", b"x"))
    options = {"consume_from": "earliest", "nameserver": cluster.nameserver}
    with SimpleConsumer("maids", subscriptions={"chores": "*"}, **options) as consumer:
        _, *done = consumer.receive(5)
        consumer.ack_all(done)
        shown = in_console(cluster, "reset", group="maids", topic="chores", to="latest")
        printed = notices(cluster, "consumer reset --group maids --topic chores --to latest")
    limits = (
        "An undo cannot restore the acks of 4 messages, which it delivers again; "
        "the attempts and waiting time of 1 message."
    )
    assert limits in shown
    assert limits in printed


def test_an_undo_restores_what_retention_has_left():
    with (
        LocalCluster(replicas=1) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Producer(nameserver=cluster.nameserver) as producer,
    ):
        queues = fill(admin, producer, "kept", keep_until_consumed=True, retention_s=3600)
        admin.reset_offsets("billing", "kept", "earliest")
        cluster.advance(hours=3)
        fill(admin, producer, "kept", 1, keep_until_consumed=True, retention_s=3600)
        printed = notices(cluster, "consumer reset --group billing --topic kept --to latest")
        assert "cannot restore 6 skipped messages that retention may delete at once." in printed
        cluster.advance(seconds=10)
        wait_until(lambda: [each.offset_min for each in admin.bounds("kept")] == [3, 3])
        assert "retention has deleted 6 messages" in notices(cluster, printed.splitlines()[-1])
        assert [admin.committed("billing", queue) for queue in queues] == [3, 3]


def test_a_clone_and_the_form_print_their_undo_too(cluster, admin, producer):
    queues = fill(admin, producer, "events")
    for queue in queues:
        admin.move_offset("ahead", queue, 3)
        admin.move_offset("behind", queue, 1)
    printed = notices(cluster, "consumer clone --from-group ahead --to-group behind")
    assert "behind skips 8 unconsumed messages of events." in printed
    notices(cluster, printed.splitlines()[-1])
    done = in_console(cluster, "reset", applies=True, group="behind", topic="events", to="latest")
    notices(cluster, done[-1].partition("To undo it: ")[2])
    assert [admin.committed("behind", queue) for queue in queues] == [1] * 4
    printed = notices(cluster, "consumer clone --from-group ahead --to-group behnid")
    assert "behnid does not exist. Did you mean behind? It is created" in printed


@pytest.mark.parametrize(
    ("topic", "options"),
    [("orders", {"keep_until_consumed": True}), ("limited", {"backlog_messages_max": 99})],
)
def test_no_topic_waits_for_a_misspelled_group(cluster, admin, producer, topic, options):
    queues = fill(admin, producer, topic, **options)
    admin.create_group(GroupConfig(name="shipping"))
    admin.set_committed("shipping", queues[0], 1)
    reset = f"consumer reset --group shiping --topic {topic}"
    for line in (
        f"{reset} --to earliest",
        f"{reset} --to latest --broker-group broker-a",
        f"{reset} --to broker-b:1=2",
        "consumer clone --from-group shipping --to-group shiping",
    ):
        printed = " ".join(notices(cluster, line, 1).split())
        assert "Consumer group shiping does not exist. Did you mean shipping?" in printed
        assert "--create" in printed
    with pytest.raises(InvalidParameterError, match=r"does not exist.*--create"):
        in_console(cluster, "reset", applies=True, group="shiping", topic=topic, to="latest")
    assert waiting_for(cluster, topic) == {"shipping"}
    assert admin.committed("shiping", queues[0]) is None


def test_a_reset_in_an_ordinary_topic_does_not_confirm_a_group(cluster, admin, producer):
    queues = fill(admin, producer, "clicks")
    fill(admin, producer, "invoices", keep_until_consumed=True)
    reset = "consumer reset --group biling --to earliest --topic"
    assert "warning: Consumer group biling does not exist" in notices(cluster, f"{reset} clicks")
    notices(cluster, "consumer pause --group biling")  # scripts rely on the group's creation
    assert "has never consumed" in notices(cluster, f"{reset} invoices", 1)
    assert waiting_for(cluster, "invoices") == set()

    admin.create_group(GroupConfig(name="declared"))
    notices(cluster, "consume clicks --group running --from earliest --count 12")
    assert admin.committed("running", queues[0]) == 3
    notices(cluster, "consumer reset --group running --topic clicks --to earliest")
    for group in ("declared", "running"):
        notices(cluster, f"consumer reset --group {group} --topic invoices --to earliest")
    assert waiting_for(cluster, "invoices") == {"declared", "running"}


def test_a_kept_topic_waits_for_every_new_group_that_gets_offsets(cluster, admin, producer, caplog):
    fill(admin, producer, "audits", keep_until_consumed=True)
    reset = "consumer reset --group first --topic audits --to earliest"
    assert "warning" not in notices(cluster, f"{reset} --create")
    assert "warning" not in notices(cluster, reset)
    notices(cluster, "consumer clone --from-group first --to-group second --create")
    admin.create_topic("more-audits", keep_until_consumed=True)
    notices(cluster, reset.replace("audits", "more-audits"))  # one confirmation is enough
    admin.reset_offsets("third", "audits", "earliest")
    assert "its name is a mistake: group=third topic=audits" in caplog.text
    assert waiting_for(cluster, "audits") == {"first", "second", "third"}
    notices(cluster, "consume audits --group first --from latest --count 12")


def test_a_new_group_can_free_a_kept_topic_that_has_none(cluster, admin, producer):
    fill(admin, producer, "unread", keep_until_consumed=True)
    reset = "consumer reset --group nobody --topic unread --to latest"
    assert "--create" in notices(cluster, reset, 1)
    notices(cluster, f"{reset} --create")
    assert waiting_for(cluster, "unread") == {"nobody"}


@pytest.mark.parametrize(
    "line",
    [
        "consumer pause --group wokrers",
        "consumer resume --group wokrers",
        "consumer retries --group wokrers --max 3",
        "consumer quota --group wokrers --messages 5",
        "consumer guard --group wokrers warn",
        "consumer filter --group wokrers --topic names red",
        "consumer filter --group workers --topic naems red",
        "consumer delete --group wokrers",
        "consumer clone --from-group wokrers --to-group other",
        "consumer reset --group workers --topic naems --to latest",
        "consumer release --group wokrers --topic names --yes",
        "consumer release --group workers --topic naems --yes",
        "consumer progress --group workers --topic naems",
        "message retry {id} --group wokrers",
        "message skip {id} --group wokrers",
        "message give-up {id} --group wokrers",
        "job cancel {id} --group wokrers",
        "job retry --all --group wokrers",
        "job cancel --all --group workers --topic naems --yes",
        "dlq replay wokrers",
        "dlq delete wokrers",
        "topic update naems --retention 1h",
        "topic quota naems --messages 5",
        "topic delete naems",
        "topic purge naems --lite-topic a",
        "topic order naems",
    ],
)
def test_a_misspelled_name_is_reported_and_creates_nothing(cluster, admin, producer, line):
    admin.create_topic("names", keep_until_consumed=True)
    admin.create_group(GroupConfig(name="workers"))
    admin.set_committed("workers", admin.queues("names")[0], 0)
    sent = producer.send(Message("names", b"x"))
    printed = notices(cluster, line.format(id=sent.offset_message_id), None)
    assert "wokrers" in printed or "naems" in printed
    assert waiting_for(cluster, "names") == {"workers"}
    names = [*admin.topics(), *(group.name for group in admin.groups())]
    assert not [name for name in names if "wokrers" in name or "naems" in name]
