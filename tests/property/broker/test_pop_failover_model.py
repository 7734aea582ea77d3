"""Property test of per-message pop guarantees across failovers and clock jumps."""

import asyncio
import json
import tempfile
from pathlib import Path

from hypothesis import example, given, settings
from hypothesis import strategies as st

from dledger.codes import RequestCode
from dledger.message import iter_stored
from tests.support.pop_client import Popper
from tests.support.scripted_broker import ScriptedBroker, ScriptedClient
from tests.support.virtual_loop import JumpingClock, run_virtual

INVISIBLE_MS = 60

steps = st.one_of(
    st.tuples(st.just("send"), st.integers(1, 5)),
    st.tuples(st.just("pop"), st.integers(1, 6), st.sampled_from([0, 200])),
    st.tuples(st.just("ack"), st.integers(0, 30)),
    st.tuples(st.just("keep"), st.integers(0, 30), st.sampled_from([0, 30, 150])),
    st.tuples(st.just("wait"), st.sampled_from([1, 7, 30, 70])),
    st.tuples(st.just("clock"), st.sampled_from([-(10**8), 10**8])),
    st.tuples(st.just("another leader"), st.integers(0, 3), st.booleans()),
)


class Consumers:
    """Model of consumers with exclusive leases on messages identified by number."""

    def __init__(self, broker, order, retries):
        self.broker = broker
        self.order = order
        self.retries = retries
        self.popper = Popper(ScriptedClient(broker), "t")
        self.tasks = []
        self.sent = 0
        self.held = []  # (number, handle)
        self.until = {}  # number -> earliest possible expiry of the newest lease
        self.done = set()

    def start(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))

    def now_ms(self):
        return self.broker.clock.monotonic() * 1000

    async def send(self, number):
        answer = await self.popper.client.send("t", b"%d" % number, queue_id=number % 2)
        assert answer.code in (0, 1, 14), answer.remark

    async def pop(self, count, poll_ms):
        begun_ms = self.now_ms()
        answer = await self.popper.ask(
            count=count, poll_ms=poll_ms, invisible_ms=INVISIBLE_MS, order=self.order
        )
        for message, handle in self.popper.read(answer):
            number = int(message.body)
            assert number not in self.done, "it was acknowledged"
            assert message.reconsume_times <= self.retries
            asked_ms = self.now_ms()
            assert self.until.get(number, 0) <= asked_ms, "somebody holds it"
            self.until[number] = begun_ms + INVISIBLE_MS - 1
            self.held.append((number, handle))

    async def ack(self, number, handle):
        if await self.popper.ack(handle) == 0:
            self.done.add(number)

    async def keep(self, number, handle, invisible_ms):
        # A lease may shrink as soon as the request is sent, but is extended for certain only after
        # the response.
        before, begun_ms = self.until.get(number, 0), self.now_ms()
        self.until[number] = min(before, begun_ms + invisible_ms - 1)
        new = await self.popper.change(handle, invisible_ms)
        if new is not None:
            self.held.append((number, new))
            self.until[number] = max(self.until[number], begun_ms + invisible_ms - 1)


async def dead_letters(client):
    answer = await client.pull("%DLQ%g")
    return [int(message.body) for message in iter_stored(answer.body)] if answer.code == 0 else []


async def play(directory, script, order, retries):
    clock = JumpingClock(asyncio.get_running_loop())
    broker = ScriptedBroker(directory, clock, commit_s=0.01)
    consumers = Consumers(broker, order, retries)
    client = consumers.popper.client
    await client.create_topic("t", queues=2)
    group = json.dumps({"retryMaxTimes": retries, "groupName": "g"}).encode()
    await client.call(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, None, group)
    for step in script:
        match step:
            case ("send", count):
                for _ in range(count):
                    consumers.start(consumers.send(consumers.sent))
                    consumers.sent += 1
            case ("pop", count, poll_ms):
                consumers.start(consumers.pop(count, poll_ms))
            case ("ack", number) if consumers.held:
                consumers.start(consumers.ack(*consumers.held[number % len(consumers.held)]))
            case ("keep", number, ms) if consumers.held:
                consumers.start(consumers.keep(*consumers.held[number % len(consumers.held)], ms))
            case ("wait", ms):
                await asyncio.sleep(ms / 1000)
            case ("clock", ms):
                clock.ahead_ms += ms
            case ("another leader", kept, fresh):
                broker.change_leader(kept=kept, fresh=fresh)
        await asyncio.sleep(0)
    await asyncio.gather(*consumers.tasks)
    # Consume and ack all remaining messages without faults.
    for _ in range(40):
        first = len(consumers.held)
        await consumers.pop(32, 200)
        await asyncio.gather(*(consumers.ack(*held) for held in consumers.held[first:]))
    letters = await dead_letters(client)
    assert len(letters) == len(set(letters)), "it died twice"
    stored = set()
    for queue_id in range(2):
        answer = await client.pull("t", queue_id=queue_id, message_count_max=500)
        stored |= {int(message.body) for message in iter_stored(answer.body)}
    assert stored == consumers.done ^ set(letters), "lost, or both done and dead"
    await broker.close()


# The next step runs while the message is due to be dead-lettered.
OVER = [("send", 1), ("wait", 30), ("pop", 1, 0), ("wait", 70)]


# The message is popped while the clock is ahead. The clock then jumps again.
AHEAD = [("send", 1), ("wait", 30), ("clock", 10**8), ("pop", 1, 0), ("wait", 7)]


@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.lists(steps, max_size=40), st.booleans(), st.integers(0, 1))
@example(script=[*AHEAD, ("clock", -(10**8))], order=False, retries=1)
@example(script=[*AHEAD, ("clock", 10**8), ("pop", 1, 0)], order=False, retries=1)
@example(script=[*OVER, ("keep", 0, 150), ("pop", 1, 0)], order=False, retries=0)
@example(script=[*OVER, ("pop", 1, 0), ("ack", 0)], order=False, retries=0)
@example(script=[*OVER, ("pop", 1, 0), ("pop", 1, 0)], order=False, retries=0)
def test_leases_are_exclusive_and_a_message_is_acked_or_dead_lettered(script, order, retries):
    with tempfile.TemporaryDirectory() as directory:
        run_virtual(play(Path(directory), script, order, retries))
