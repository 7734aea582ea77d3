"""The lite sweeper visits only what has changed, and proposes what a full pass would."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from broker.lite import findings, sweeper
from broker.replicated import commands, pop_table
from broker.replicated.lite_commands import ChangeSubscriptions, PopLite, SweepLite
from broker.replicated.lite_table import LiteTable
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from broker.replicated.offset_resets import ResetOffsets
from broker.replicated.pop_commands import Ack, AckMessages
from broker.replicated.pop_leases import holder_of
from broker.replicated.state_machine import BrokerStateMachine
from broker.replicated.topic_groups import ReleaseTopic
from broker.task_health import TaskHealth
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.errors import DiskFullError
from dledger.lite import EXPIRATION, WAIT_ONLY_FOR_SUBSCRIBERS
from dledger.message import Property
from dledger.message.records import encode_stored
from dledger.model import TopicConfig
from tests.support.state_machine import Machine
from tests.support.virtual_loop import run_virtual

CLIENT = "client"
HOUR_MS = 3_600_000


def stored(lite_topic):
    numbers = "queue_id flag queue_offset physical_offset sys_flag born_timestamp_ms"
    numbers += " store_timestamp_ms reconsume_times prepared_transaction_offset"
    return encode_stored(
        topic=b"parent",
        born_host=bytes(8),
        store_host=bytes(8),
        body=b"",
        properties=f"{Property.LITE_TOPIC}\x01{lite_topic}\x02".encode(),
        **dict.fromkeys(numbers.split(), 0),
    )


class Leader:
    """A sweeper and a state machine with the topics `parent` and `other`."""

    def __init__(self, path):
        self.machine = Machine(path)
        self.store = self.machine.store
        self.now_ms, self.visited, self.proposed, self.is_disk_full = 1, [], [], False
        self.context = SimpleNamespace(
            store=self.store,
            unrecorded_subscriptions={},
            clock=SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time()),
            raft=SimpleNamespace(term=1, is_serving=True, submit=self._submit),
            group_clock=SimpleNamespace(now_ms=lambda: self.now_ms),
            config=SimpleNamespace(limits=SimpleNamespace(lite_topics_max=10_000)),
            clients=SimpleNamespace(groups_of_topic=lambda *_, **__: ()),
            gate=SimpleNamespace(kept_and_owed=SimpleNamespace(is_full=False)),
            tasks=SimpleNamespace(health=TaskHealth()),
        )
        subscriptions = SimpleNamespace(expire=lambda _: asyncio.sleep(0), is_active=None)
        delivery = SimpleNamespace(forget_idle=lambda _: None, make_ready=lambda *_: None)
        self.sweeper = sweeper.LiteSweeper(self.context, subscriptions, delivery)
        self.machine.machine = BrokerStateMachine(self.store, self.sweeper.on_applied)
        self.apply = self.machine.apply
        self.configure()
        self.apply(commands.encode_put_topic(TopicConfig(name="other")))
        self.topic_id = self.store.topic("parent").topic_id
        self.table = LiteTable(self.store.rows, self.topic_id)

    async def _submit(self, body):
        await asyncio.sleep(0.001)
        if self.is_disk_full:
            raise DiskFullError("full")
        self.proposed.append(commands.decode_entry(body))
        return self.apply(body)[0]

    def configure(self, attributes=None):
        counts = {"read_queue_count": 1, "write_queue_count": 1}
        attributes = {"message.type": "LITE", **(attributes or {})}
        config = TopicConfig(name="parent", attributes=attributes, **counts)
        self.apply(commands.encode_put_topic(config))

    def send(self, *names, topic="parent"):
        topic_id, builder = self.store.topic(topic).topic_id, MessagesBuilder()
        builder.add(topic_id, 0, Part(topic_id, [EncodedMessage(stored(name)) for name in names]))
        _, high = self.store.queue_bounds(topic_id, 0)
        at = 1_000_000 * (self.store.applied_index + 1)
        self.apply(bytes(builder.encode(at, self.now_ms, lambda *_: high)))

    def subscribe(self, group, **changes):
        self.apply(ChangeSubscriptions(self.topic_id, group, CLIENT, self.now_ms, **changes))

    def pop(self, group, *names, count=1, follows_all=False):
        times, counts = (self.now_ms, self.now_ms, 1000), [(name, count) for name in names]
        self.apply(PopLite(self.topic_id, group, holder_of(CLIENT), *times, counts, follows_all))

    def ack(self, group):
        keys = pop_table.first_runs(self.store.rows, self.table.queue_key(group), 1000)
        self.apply(AckMessages([Ack(group, "parent", 0, key, b"\1") for key in keys]))

    def reset(self, group, offset):
        self.apply(ResetOffsets(group, "parent", [(0, offset)]))

    def trim(self, offset):
        self.apply(commands.encode_trim_queues([(self.topic_id, 0, offset)]))

    def begin_term(self):
        self.context.raft.term += 1

    def offset_and_lag(self, group):
        _, high = self.store.queue_bounds(self.topic_id, 0)
        lag = high - self.table.group(group).settled
        return self.store.consumer_offset(group, "parent", 0), lag

    async def sweep(self):
        """Make the pass that follows a write, and return the lite topics that it has visited."""
        self.visited.clear()
        self.proposed.clear()
        await self.sweeper.sweep(is_full=False)
        return self.visited

    def progress_by_full_pass(self):
        unknown = findings.Findings(findings.Usage())
        full = sweeper._Pass(self.context, self.store.topic("parent"), unknown)
        full.visit_page(self.table.topics(limit=10_000))
        return full.progress()


@pytest.fixture
def leader(tmp_path, monkeypatch):
    leader, visit = Leader(tmp_path), sweeper._Pass._visit

    def record(self, name, *arguments):
        leader.visited.append(name)
        return visit(self, name, *arguments)

    monkeypatch.setattr(sweeper._Pass, "_visit", record)
    yield leader
    leader.store.close(clean=False)


def settle(leader, *names):
    """Give each lite topic a message for group `g`, and sweep until nothing is left to do."""
    leader.send(*names)
    leader.subscribe("g", added=["*"])
    for _ in range(3):
        run_virtual(leader.sweep())


def test_a_write_to_another_topic_causes_no_pass(leader, monkeypatch):
    settle(leader, "a", "b")
    monkeypatch.delattr(sweeper._Pass, "begin")
    leader.send("a", topic="other")
    assert run_virtual(leader.sweep()) == leader.proposed == []


@pytest.mark.parametrize("is_consumed", [False, True])
def test_an_active_lite_topic_causes_no_visits_to_idle_ones(leader, is_consumed):
    idle = [f"idle{number}" for number in range(1000)]
    settle(leader, *idle)
    if is_consumed:
        leader.pop("g", *idle)
        leader.ack("g")
        run_virtual(leader.sweep())
    leader.send("active", "active")
    assert run_virtual(leader.sweep()) == ["active"]
    assert leader.offset_and_lag("g") == ((1000, 2) if is_consumed else (0, 1002))
    leader.pop("g", "active")
    leader.ack("g")
    assert run_virtual(leader.sweep()) == ["active"]
    assert leader.offset_and_lag("g") == ((1001, 1) if is_consumed else (0, 1001))
    assert leader.sweeper._usage.entries == (1 if is_consumed else 1001)


@pytest.mark.parametrize(
    "change",
    [
        Leader.begin_term,
        lambda leader: leader.sweeper.on_stopped_serving(),
        lambda leader: leader.reset("g", 1),
        lambda leader: leader.subscribe("g", added=["unused"]),
        lambda leader: leader.subscribe("g", removed=["*"]),
        lambda leader: leader.pop("new", follows_all=True),
        lambda leader: leader.apply(ReleaseTopic("parent", "g")),
        lambda leader: leader.configure({KEEP_UNTIL_CONSUMED: "true"}),
        lambda leader: leader.trim(1),
    ],
)
def test_other_changes_cause_a_full_pass(leader, change):
    settle(leader, "a", "b")
    change(leader)
    assert run_virtual(leader.sweep()) == ["a", "b"]


def test_a_visit_to_a_delivered_lite_topic_scans_no_rows(leader, monkeypatch):
    settle(leader, "a", "a")
    leader.trim(1)
    run_virtual(leader.sweep())
    leader.pop("g", "a")
    known = leader.sweeper._findings[leader.topic_id]
    sweep = sweeper._Pass(leader.context, leader.store.topic("parent"), known)
    [[(name, row)]] = sweep.begin(9)
    with monkeypatch.context() as patched:
        patched.setattr(type(leader.store.rows), "scan", None)
        assert sweep._visit(name, row, 2) == 0


def test_a_failed_pass_is_followed_by_a_full_one(leader):
    settle(leader, "a", "b")
    leader.pop("g", "a")
    leader.is_disk_full = True
    assert run_virtual(leader.sweep()) == ["a"]
    leader.is_disk_full = False
    assert run_virtual(leader.sweep()) == ["a", "b"]


def expire_soon(leader):
    leader.configure({EXPIRATION: "1"})
    settle(leader, "old")
    leader.pop("g", "old")
    leader.ack("g")
    run_virtual(leader.sweep())


def test_the_periodic_full_pass_expires_idle_lite_topics(leader):
    async def main():
        running = asyncio.create_task(leader.sweeper.run())
        await asyncio.sleep(sweeper.FULL_INTERVAL_S + 1.5)
        leader.now_ms += HOUR_MS
        leader.visited.clear()
        for _ in range(int(sweeper.FULL_INTERVAL_S) + 2):
            leader.send("a", topic="other")
            await asyncio.sleep(1)
        running.cancel()

    expire_soon(leader)
    run_virtual(main())
    assert leader.visited == ["old"]
    assert leader.table.topic("old") is None


def test_a_lite_topic_with_a_message_in_flight_does_not_expire(leader):
    expire_soon(leader)
    leader.send("old")
    leader.pop("g", "old")
    leader.now_ms += HOUR_MS
    run_virtual(leader.sweeper.sweep())
    assert leader.table.topic("old") is not None
    leader.ack("g")
    run_virtual(leader.sweeper.sweep())
    assert leader.table.topic("old") is None


def test_a_parent_near_its_limit_expires_lite_topics_with_the_next_pass(leader):
    expire_soon(leader)
    leader.context.config.limits.lite_topics_max = 2
    leader.now_ms += HOUR_MS
    leader.send("new")
    run_virtual(leader.sweep())
    assert leader.table.topic("old") is None


def test_findings_that_do_not_fit_are_given_up(leader, monkeypatch):
    monkeypatch.setattr(findings, "ENTRIES_MAX", 3)
    settle(leader, "a", "b")
    leader.send("c", "d")
    assert leader.sweeper._usage.entries == 0
    for _ in range(2):
        assert run_virtual(leader.sweep()) == ["a", "b", "c", "d"]
        assert leader.sweeper._usage.entries == 0
        leader.send("a")
    leader.pop("g", "a", "b", "c", count=9)
    run_virtual(leader.sweep())
    leader.send("d")
    assert run_virtual(leader.sweep()) == ["d"]


def test_the_findings_of_a_deleted_parent_are_dropped(leader):
    settle(leader, "a")
    leader.apply(commands.encode_delete_topic("parent"))
    run_virtual(leader.sweep())
    assert (leader.sweeper._findings, leader.sweeper._usage.entries) == ({}, 0)


def change_at_random(leader, draw):
    group, names = draw.choice("ghi"), draw.sample("abcdefgh", draw.randint(1, 3))
    low, high = leader.store.queue_bounds(leader.topic_id, 0)
    offset = draw.randint(low, high)
    attributes = {KEEP_UNTIL_CONSUMED: draw.choice(["true", "false"]), EXPIRATION: "1"}
    changes = [
        (30, lambda: leader.send(*names)),
        (2, lambda: leader.send("not a name")),
        (60, lambda: leader.pop(group, *names, count=draw.randint(1, 5))),
        (40, lambda: leader.ack(group)),
        (4, lambda: leader.subscribe(group, added=names)),
        (2, lambda: leader.subscribe(group, removed=names)),
        (1, lambda: leader.subscribe(group, added=names[:1], removed=names[1:2])),
        (1, lambda: leader.subscribe(group, seeks=[(names[0], offset)])),
        (0.3, lambda: leader.subscribe(group, added=["*"])),
        (0.3, lambda: leader.pop(group, *names, follows_all=True)),
        (1, lambda: leader.reset(group, offset)),
        (0.5, lambda: leader.apply(ReleaseTopic("parent", group))),
        (0.5, lambda: leader.apply(commands.encode_delete_group(group))),
        (1, lambda: leader.configure(attributes)),
        (1, lambda: leader.trim(offset)),
        (0.5, leader.begin_term),
        (2, lambda: setattr(leader, "now_ms", leader.now_ms + HOUR_MS)),
    ]
    weights, actions = zip(*changes, strict=True)
    draw.choices(actions, weights)[0]()


@pytest.mark.parametrize("seed", range(20))
def test_a_pass_proposes_what_a_full_pass_would(leader, monkeypatch, seed):
    async def main():
        for _ in range(100):
            disturbed = asyncio.create_task(leader.sweeper.sweep(is_full=draw.random() < 0.05))
            for _ in range(draw.randint(0, 4)):
                change_at_random(leader, draw)
                await asyncio.sleep(draw.choice([0, 0.001, 0.1]))
            await disturbed
            expected = leader.progress_by_full_pass()
            await leader.sweep()
            sweeps = [each for each in leader.proposed if isinstance(each, SweepLite)]
            assert [found for each in sweeps for found in each.groups] == expected
            low, _ = leader.store.queue_bounds(leader.topic_id, 0)
            for name, _ in leader.table.topics(limit=99):
                assert leader.table.messages(name, 0, 1)[0][0] >= low
            assert 0 <= leader.sweeper._usage.entries <= findings.ENTRIES_MAX

    draw = random.Random(seed)
    monkeypatch.setattr(sweeper, "PAGE", 2)
    monkeypatch.setattr(findings, "ENTRIES_MAX", 1000 if seed % 4 else 8)
    leader.send("a")
    run_virtual(main())
    leader.sweeper.on_stopped_serving()
    assert leader.sweeper._usage.entries == 0


def test_an_expiry_ends_the_deliveries_of_a_group_that_is_no_longer_awaited(leader):
    settle(leader, "a")
    leader.pop("g", "a")
    leader.apply(ReleaseTopic("parent", "g"))
    leader.apply(SweepLite(leader.topic_id, [("a", 1)]))
    leader.subscribe("g", added=["*"])
    run_virtual(leader.sweep())
    assert leader.table.topic("a") is None
    assert leader.offset_and_lag("g") == (1, 0)


@pytest.mark.parametrize("change", ["subscription", "pop", "reset"])
def test_an_expiry_spares_what_a_group_has_come_to_need_since_its_proposal(leader, change):
    settle(leader, "a")
    leader.pop("g", "a")
    leader.ack("g")
    run_virtual(leader.sweep())
    {
        "subscription": lambda: leader.subscribe("new", added=["a"]),
        "pop": lambda: leader.pop("new", "a", follows_all=True),
        "reset": lambda: leader.reset("g", 0),
    }[change]()
    leader.apply(SweepLite(leader.topic_id, [("a", 1)]))
    assert leader.table.offsets("a", 0, 9) == [0]


@pytest.mark.parametrize("is_in_flight", [True, False])
def test_a_repeated_purge_spares_newer_messages_and_corrects_the_lag(leader, is_in_flight):
    settle(leader, "a", "a", "b")
    if is_in_flight:
        leader.pop("g", "a")
    purge = SweepLite(leader.topic_id, [("a", 3)], is_purge=True)
    leader.apply(purge)
    run_virtual(leader.sweep())
    assert leader.offset_and_lag("g") == (2, 1)
    leader.send("a")
    leader.apply(purge)
    assert leader.table.offsets("a", 0, 9) == [3]


@pytest.mark.parametrize(("origin", "count"), [("parent", 0), ("other", 1), ("", 1)])
def test_a_forwarded_copy_of_a_replayed_message_is_for_all_groups(leader, origin, count):
    settle(leader, f"a\x02{Property.ONLY_FOR_GROUP}\x01x\x02{Property.RETRY_TOPIC}\x01{origin}")
    leader.pop("g", "a")
    run_virtual(leader.sweep())
    assert leader.offset_and_lag("g") == (1 - count, 0)


def test_a_rewind_calls_off_an_expiry_that_was_already_proposed(leader):
    async def rewind_first(body):
        if commands.decode_entry(body).removals:
            leader.subscribe("g", seeks=[("a", 0)])
        return await leader._submit(body)

    leader.configure({EXPIRATION: "1"})
    settle(leader, "a", "b")
    leader.pop("g", "a", "b")
    leader.ack("g")
    leader.now_ms += HOUR_MS
    leader.context.raft.submit = rewind_first
    run_virtual(leader.sweep())
    assert [leader.table.offsets(name, 0, 9) for name in "ab"] == [[0], []]


@pytest.mark.parametrize("error", [0, -1])
def test_the_lag_is_exact_despite_traffic_during_a_pass(leader, monkeypatch, error):
    async def main():
        sweeping = asyncio.create_task(leader.sweep())
        await asyncio.sleep(0.01)
        assert leader.visited == ["a"]
        leader.pop("g", "a", "b")
        leader.send("a", "b", "b", "c")
        await sweeping

    settle(leader, "a", "b", "b")
    row = leader.table.group("g")
    wrong = sweeper.GroupProgress("g", row.generation, row.sweeps, row.rewinds, 0, error)
    leader.apply(SweepLite(leader.topic_id, groups=[wrong]))
    monkeypatch.setattr(sweeper, "PAGE", 1)
    leader.begin_term()
    run_virtual(main())
    assert leader.offset_and_lag("g") == (0, 5)


FOR_SUBSCRIBERS = {KEEP_UNTIL_CONSUMED: "true", WAIT_ONLY_FOR_SUBSCRIBERS: "true"}


@pytest.mark.parametrize(
    ("other", "own", "is_awaited"),
    [("a", "b", False), ("*", "b", False), ("a", "a", True), ("a", "*", True), ("c", "b", True)],
)
def test_a_lite_topic_waits_for_its_subscribers_or_else_for_all(leader, other, own, is_awaited):
    leader.configure(FOR_SUBSCRIBERS)
    leader.subscribe("other", added=[other])
    leader.subscribe("g", added=[own])
    leader.send("a")
    run_virtual(leader.sweep())
    assert leader.offset_and_lag("g") == ((0, 1) if is_awaited else (1, 0))
    assert leader.offset_and_lag("other") == (0, 1)


def test_an_expiry_waits_only_for_subscribers(leader):
    leader.configure({**FOR_SUBSCRIBERS, EXPIRATION: "1"})
    leader.subscribe("other", added=["b"])
    settle(leader, "a", "b")
    leader.pop("g", "a", "b")
    leader.ack("g")
    leader.now_ms += HOUR_MS
    run_virtual(leader.sweep())
    assert [leader.table.offsets(name, 0, 9) for name in "ab"] == [[], [1]]


def test_offsets_are_not_trusted_until_a_pass_has_seen_that_all_groups_count_again(leader):
    leader.configure(FOR_SUBSCRIBERS)
    leader.subscribe("other", added=["b"])
    settle(leader, "a")
    assert leader.sweeper._known_coverage(leader.topic_id)
    leader.configure({KEEP_UNTIL_CONSUMED: "true"})
    assert leader.sweeper._known_coverage(leader.topic_id) is None
    run_virtual(leader.sweep())
    assert leader.offset_and_lag("other") == (0, 1)
