"""Property test of delayed messages across failovers and clock jumps."""

import asyncio
import tempfile
from collections import Counter
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from dledger.codes import LANGUAGE, RequestCode, ResponseCode
from dledger.message import iter_stored
from tests.support.scripted_broker import ScriptedBroker, ScriptedClient
from tests.support.virtual_loop import JumpingClock, run_virtual

steps = st.one_of(
    st.tuples(st.just("send"), st.sampled_from([1, 20, 50, 300]), st.integers(1, 4)),
    st.tuples(st.just("recall"), st.integers(0, 9)),
    st.tuples(st.just("wait"), st.sampled_from([1, 7, 30, 100])),
    st.tuples(st.just("clock"), st.sampled_from([-400, -20, 20, 400])),
    st.tuples(st.just("full disk"), st.booleans()),
    st.tuples(st.just("queues"), st.integers(1, 4)),
    st.tuples(st.just("another leader"), st.integers(0, 3), st.booleans()),
)


class Senders:
    """Model of the sent messages, their due times and their recalls."""

    def __init__(self, broker):
        self.broker = broker
        self.client = ScriptedClient(broker)
        self.tasks = []
        self.due_ms = []  # indexed by message number
        self.handles = {}  # number -> recall handle, for acknowledged sends
        self.recalled = {}  # number -> whether a recall succeeded

    def start(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))

    async def send(self, delay_ms):
        number = len(self.due_ms)
        self.due_ms.append(self.broker.clock.wall_ms() + delay_ms)
        properties = {"TIMER_DELAY_MS": str(delay_ms), "UNIQ_KEY": f"U{number}"}
        answer = await self.client.send("t", b"%d" % number, properties=properties, queue_id=3)
        if answer.code == 0:
            self.handles[number] = answer.ext["recallHandle"]

    async def recall(self, number):
        if number in self.handles:
            self.recalled.setdefault(number, False)
            fields = {"topic": "t", "producerGroup": "p", "recallHandle": self.handles[number]}
            fields["dlLanguage"] = LANGUAGE
            while True:  # retry until the outcome is known, as clients do
                answer = await self.client.call(RequestCode.RECALL_MESSAGE, fields)
                if answer.code in (0, ResponseCode.QUERY_NOT_FOUND):
                    break
                await asyncio.sleep(0.02)
            self.recalled[number] |= answer.code == 0

    async def arrived(self):
        found = []
        for queue_id in range(4):
            offset = 0
            while (answer := await self.client.pull("t", offset, queue_id=queue_id)).code == 0:
                messages = list(iter_stored(answer.body))
                found += messages
                offset = messages[-1].queue_offset + 1
        return found


async def play(directory, script):
    clock = JumpingClock(asyncio.get_running_loop())
    broker = ScriptedBroker(directory, clock, commit_s=0.01)
    senders = Senders(broker)
    await senders.client.create_topic("t", queues=4)
    gate = broker.parts.context.gate
    for step in script:
        match step:
            case ("send", delay_ms, count):
                for _ in range(count):
                    senders.start(senders.send(delay_ms))
                await asyncio.sleep(0)
            case ("recall", number):
                senders.start(senders.recall(number))
                await asyncio.sleep(0)
            case ("wait", ms):
                await asyncio.sleep(ms / 1000)
            case ("clock", ms):
                if ms < 0:
                    # A due message may be in flight and get its timestamp after the clock has gone
                    # back.
                    now_ms = clock.wall_ms()
                    senders.due_ms = [due if due >= now_ms else 0 for due in senders.due_ms]
                clock.ahead_ms += ms
            case ("full disk", is_full):
                gate.observe_disk(0 if is_full else 1 << 40)
                if is_full:
                    await asyncio.sleep(0.05)  # let accepted writes finish
                    before = broker.log.offset_end
                    await asyncio.sleep(0.2)
                    assert broker.log.offset_end == before, "timers fill the disk"
            case ("queues", count) if not gate.is_disk_full:
                senders.start(senders.client.create_topic("t", queues=count))
                await asyncio.sleep(0)
            case ("another leader", kept, fresh):
                broker.change_leader(kept=kept, fresh=fresh)
                gate = broker.parts.context.gate
    gate.observe_disk(1 << 40)
    await asyncio.sleep(10)
    await asyncio.gather(*senders.tasks, return_exceptions=True)
    assert broker.store.timers.count() == 0
    # A delivery may have been in flight when its queue was removed, so restore all queues.
    await senders.client.create_topic("t", queues=4)
    arrived = await senders.arrived()
    counts = Counter(int(message.body) for message in arrived)
    assert set(counts.values()) <= {1}, "one came twice"
    for message in arrived:
        number = int(message.body)
        assert message.store_timestamp_ms > senders.due_ms[number], "one came early"
        assert not senders.recalled.get(number), "one came though it was recalled"
    for number in senders.handles:
        assert number in counts or senders.recalled.get(number), "one never came"
    await broker.close()


@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.lists(steps, max_size=30))
def test_each_message_is_recalled_or_delivered_once_and_not_early(script):
    with tempfile.TemporaryDirectory() as directory:
        run_virtual(play(Path(directory), script))
