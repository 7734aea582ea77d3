"""Property tests for broker-side lease renewal for push consumers across failovers."""

import asyncio
import tempfile
from pathlib import Path
from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st

from broker.grpc.lease_renewal import RECONNECT_GRACE_S, LeaseReporter
from broker.pop.leases import GRACE_MS, SILENCE_MAX_MS
from broker.replicated.pop_leases import LeasedRun, holder_of
from broker.replicated.pop_table import RunKey, queue_key, run_row
from dledger.errors import ConnectionLostError
from tests.support.pop_client import Popper
from tests.support.scripted_broker import ScriptedBroker, ScriptedClient
from tests.support.virtual_loop import LoopClock, run_virtual

HEARTBEAT_S = 10
FIRST_MS = 60_000
# Upper bound until a dead consumer's leases end: the silence timeout, a new leader's grace period
# and one periodic check.
GONE_BY_S = (SILENCE_MAX_MS + GRACE_MS) / 1000 + 15


class Consumer:
    """A push consumer that sends heartbeats to the current leader until it dies."""

    def __init__(self, group, name):
        self.group = group
        self.name = name
        self.popper = Popper(ScriptedClient(group.broker, len(group.consumers) + 1), "t")
        self.connection = None
        self.replica = None
        self.is_dead = False
        self.held = {}  # number -> handle
        self.beats = asyncio.create_task(self.beat())

    async def beat(self):
        while not self.is_dead:
            self.send_heartbeat()
            await asyncio.sleep(HEARTBEAT_S)

    def send_heartbeat(self):
        renewal = self.group.renewal
        if self.replica is not renewal:
            self.replica, self.connection = renewal, object()
        renewal.seen(self.name, self.connection, is_push=True)

    async def pop(self, count):
        self.send_heartbeat()
        renewal = self.replica
        kept = self.group.kept()
        answer = await self.popper.ask(count=count, invisible_ms=FIRST_MS)
        runs = {}
        for message, handle in self.popper.read(answer):
            number = int(message.body)
            assert number not in self.group.done, "it was acknowledged"
            assert number not in kept, f"{kept[number]} lives and keeps it"
            self.held[number] = handle
            run = LeasedRun("g", "t", handle.queue_id, RunKey(handle.start, handle.pop_ms))
            runs[run] = None
        if renewal is self.replica:
            renewal.record_delivered(self.name, SimpleNamespace(unwritten_bytes=0), list(runs))

    async def ack(self, number):
        handle = self.held[number]
        was_kept = self.group.is_leased_to(self, number)
        code = await self.popper.ack(handle)
        assert code in (0, 1, 14, 208)
        if code == 0:
            del self.held[number]
            self.group.done.add(number)
        else:
            assert code != 208 or not was_kept, "its handle is good for as long as it lives"

    def die(self):
        self.is_dead = True
        if self.replica is not None:
            self.replica.connection_lost(self.connection)


class Group:
    """Model of a consumer group: its members and the acked messages."""

    def __init__(self, directory):
        clock = LoopClock(asyncio.get_running_loop())
        self.broker = ScriptedBroker(directory, clock, commit_s=0.01)
        self.consumers = []
        self.done = set()
        self.sent = 0
        self.new_replica()

    def new_replica(self):
        parts = self.broker.parts

        async def request(*_arguments):
            raise ConnectionLostError("nobody leads")

        client = SimpleNamespace(request=request)
        self.renewal = LeaseReporter(parts.context, parts.leases, client)

    def change_leader(self, kept, fresh):
        self.broker.change_leader(kept=kept, fresh=fresh)
        if fresh:
            self.new_replica()

    def join(self, name):
        self.consumers.append(Consumer(self, name))

    async def send(self, count):
        client = self.consumers[0].popper.client
        for _ in range(count):
            await client.send("t", b"%d" % self.sent, queue_id=self.sent % 2)
            self.sent += 1

    def is_leased_to(self, consumer, number):
        """Return whether the replicated state leases the message to the consumer."""
        handle = consumer.held.get(number)
        if handle is None:
            return False
        store = self.broker.store
        queue = queue_key("g", store.topic("t").topic_id, handle.queue_id)
        run = run_row(store.rows, queue, RunKey(handle.start, handle.pop_ms))
        is_out = run is not None and int.from_bytes(run.bits, "little") >> (
            handle.offset - handle.start
        )
        return bool(is_out and is_out & 1 and run.holder == holder_of(consumer.name))

    def kept(self):
        """Return the name of the current lease holder by message number."""
        return {
            number: consumer.name
            for consumer in self.consumers
            for number in consumer.held
            if self.is_leased_to(consumer, number)
        }


steps = st.one_of(
    st.tuples(st.just("send"), st.integers(1, 5)),
    st.tuples(st.just("pop"), st.integers(0, 1), st.integers(1, 6)),
    st.tuples(st.just("ack"), st.integers(0, 1), st.integers(0, 9)),
    st.tuples(st.just("die"), st.integers(0, 1)),
    st.tuples(st.just("wait"), st.sampled_from([0.005, 1, 3, 12, 50, 200])),
    st.tuples(st.just("another leader"), st.integers(0, 3), st.booleans()),
)


async def play(directory, script):
    group = Group(directory)
    await ScriptedClient(group.broker).create_topic("t", queues=2)
    group.join("a0")
    group.join("b0")
    for step in script:
        match step:
            case ("send", count):
                await group.send(count)
            case ("pop", who, count):
                await group.consumers[-1 - who].pop(count)
            case ("ack", who, number):
                held = sorted(group.consumers[-1 - who].held)
                if held:
                    await group.consumers[-1 - who].ack(held[number % len(held)])
            case ("die", who):
                group.consumers.pop(-1 - who).die()
                group.join(f"{len(group.done)}-{step}-{asyncio.get_running_loop().time()}")
            case ("wait", seconds):
                await asyncio.sleep(seconds)
            case ("another leader", kept, fresh):
                group.change_leader(kept, fresh)
    # After all consumers die, a new consumer soon receives every unacked message.
    for consumer in group.consumers:
        consumer.die()
    await asyncio.sleep(GONE_BY_S + FIRST_MS / 1000)
    group.join("last")
    await asyncio.sleep(0)
    left = set(range(group.sent)) - group.done
    last = group.consumers[-1]
    for _ in range(20):
        await last.pop(32)
        for number in list(last.held):
            await last.ack(number)
    assert left <= group.done, "nobody gets it"
    last.die()
    await group.broker.close()


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.lists(steps, max_size=30))
def test_a_live_consumer_keeps_its_leases_and_a_dead_one_loses_them(script):
    with tempfile.TemporaryDirectory() as directory:
        run_virtual(play(Path(directory), script))


async def slow_listener(directory):
    """Process one message for ten minutes while the leader changes every 25 s."""
    group = Group(directory)
    await ScriptedClient(group.broker).create_topic("t", queues=2)
    group.join("slow")
    group.join("other")
    await group.send(1)
    slow, other = group.consumers
    await slow.pop(1)
    await asyncio.sleep(5)
    for _ in range(24):
        group.change_leader(0, fresh=True)
        for _ in range(5):
            await asyncio.sleep(5)
            await other.pop(1)
    assert not other.held
    await slow.ack(0)
    assert group.done == {0}

    await group.send(1)
    await slow.pop(1)
    await asyncio.sleep(5)
    group.change_leader(0, fresh=True)
    await asyncio.sleep(HEARTBEAT_S + 2)
    slow.die()
    await asyncio.sleep(RECONNECT_GRACE_S + 2)
    await other.pop(1)
    assert list(other.held) == [1], "it comes again soon"
    other.die()
    await group.broker.close()


def test_a_slow_listener_keeps_its_lease_across_many_failovers(tmp_path):
    run_virtual(slow_listener(tmp_path))
