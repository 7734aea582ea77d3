"""Property tests: transactions end as their producer decided, across failovers."""

import asyncio
import tempfile
from collections import Counter
from pathlib import Path

from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from dledger.codes import RequestCode
from dledger.message import iter_stored, parse_offset_message_id
from tests.support.scripted_broker import ScriptedBroker, ScriptedClient
from tests.support.virtual_loop import JumpingClock, run_virtual

COMMIT, ROLLBACK = 8, 12
EAGER = {"immunity_s": 0.05, "check_interval_s": 0.05, "check_max": 2, "age_max_s": 10.0}

steps = st.one_of(
    st.tuples(st.just("open"), st.sampled_from([COMMIT, ROLLBACK]), st.integers(1, 4)),
    st.tuples(st.just("end"), st.integers(0, 9), st.integers(1, 4)),
    st.tuples(st.just("wait"), st.sampled_from([1, 10, 30, 60, 200])),
    st.tuples(st.just("silence"), st.booleans()),
    st.tuples(st.just("clock"), st.sampled_from([-(10**9), 10**9])),
    st.tuples(st.just("another leader"), st.integers(0, 3), st.booleans()),
)


class Producer:
    """A producer that decides each transaction once and may send the decision repeatedly."""

    def __init__(self, broker):
        self.broker = broker
        self.client = ScriptedClient(broker)
        self.client.send_oneway = self.on_request
        self.tasks = []
        self.halves = []  # (END_TRANSACTION fields, decision) by number
        self.ended = {}  # number -> decision, once acknowledged
        self.is_silent = False

    def start(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))

    async def open(self, what):
        body = b"%d" % len(self.halves)
        self.halves.append((None, what))
        number = len(self.halves) - 1
        properties = {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": f"U{number}"}
        answer = await self.client.send("t", body, properties=properties, sys_flag=4)
        if answer.code == 0:
            half = {
                "producerGroup": "p",
                "tranStateTableOffset": answer.ext["queueOffset"],
                "commitLogOffset": parse_offset_message_id(answer.ext["msgId"])[2],
            }
            self.halves[number] = (half, what)

    async def end(self, number):
        half, what = self.halves[number]
        if half is not None:
            answer = await self.client.call(
                RequestCode.END_TRANSACTION, {**half, "commitOrRollback": what}
            )
            if answer.code == 0:
                self.ended[number] = what

    def on_request(self, code, ext=None, body=b""):
        if code != RequestCode.CHECK_TRANSACTION_STATE:
            return True
        (message,) = iter_stored(body)
        number = int(message.body)
        assert number not in self.ended, "asked about what was decided"
        if not self.is_silent:
            half = {
                "producerGroup": "p",
                "tranStateTableOffset": ext["tranStateTableOffset"],
                "commitLogOffset": ext["commitLogOffset"],
            }
            self.halves[number] = (half, self.halves[number][1])
            self.start(self.end(number))
        return True

    async def join(self):
        await self.client.heartbeat("c", "g", {}, producers=["p"])


async def bodies(client, topic):
    found, offset = [], 0
    while (answer := await client.pull(topic, offset)).code == 0:
        messages = list(iter_stored(answer.body))
        found += [int(message.body) for message in messages]
        offset = messages[-1].queue_offset + 1
    return Counter(found)


async def play(directory, script):
    clock = JumpingClock(asyncio.get_running_loop())
    broker = ScriptedBroker(directory, clock, commit_s=0.02, transactions=EAGER)
    producer = Producer(broker)
    await producer.client.create_topic("t", queues=1)
    await producer.join()
    for step in script:
        match step:
            case ("open", what, count):
                for _ in range(count):
                    producer.start(producer.open(what))
                await asyncio.sleep(0)
            case ("end", first, count):
                for number in range(first, min(first + count, len(producer.halves))):
                    producer.start(producer.end(number))
                await asyncio.sleep(0)
            case ("wait", ms):
                await asyncio.sleep(ms / 1000)
            case ("silence", is_silent):
                producer.is_silent = is_silent
            case ("clock", ms):
                clock.ahead_ms += ms
            case ("another leader", kept, fresh):
                broker.change_leader(kept=kept, fresh=fresh)
                await producer.join()
    await asyncio.sleep(2)
    await asyncio.gather(*producer.tasks)
    assert not broker.store.rows.scan("transactions", b"h"), "one is never ended"
    seen, given_up = [await bodies(producer.client, topic) for topic in ("t", GIVEN_UP_TOPIC)]
    assert set((seen + given_up).values()) <= {1}, "one is there twice"
    for number, what in producer.ended.items():
        assert (number in seen) == (what == COMMIT)
        assert number not in given_up
    assert all(producer.halves[number][1] == COMMIT for number in seen)
    assert not given_up or ("silence", True) in script, "its producer would have answered"
    await broker.close()


# The broker is abandoning the first transaction when the silent producer ends all four.
LATE = [("silence", True), ("open", COMMIT, 4), ("wait", 250), ("end", 0, 4)]

# A transaction check becomes due while END_TRANSACTION is in flight.
JUST_ENDED = [("open", COMMIT, 1), ("wait", 70), ("end", 0, 1)]

# The clock is far behind when the transactions open, and is then corrected.
CLOCK_CORRECTED = [("clock", -(10**9)), ("open", COMMIT, 2), ("wait", 30), ("clock", 10**9)]


def test_a_partitioned_leader_sends_no_transaction_checks():
    async def script(directory):
        clock = JumpingClock(asyncio.get_running_loop())
        broker = ScriptedBroker(directory, clock, transactions=EAGER)
        producer = Producer(broker)
        await producer.client.create_topic("t", queues=1)
        await producer.join()
        producer.start(producer.open(COMMIT))
        await asyncio.sleep(0.02)
        broker.raft.is_cut_off = True
        await asyncio.sleep(1)
        assert producer.tasks[1:] == [], "it may have ended elsewhere"
        broker.change_leader()
        await producer.join()
        await asyncio.sleep(1)
        assert producer.ended == {0: COMMIT}
        await broker.close()

    with tempfile.TemporaryDirectory() as directory:
        run_virtual(script(Path(directory)))


@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.lists(steps, max_size=30))
@example(script=LATE)
@example(script=JUST_ENDED)
@example(script=CLOCK_CORRECTED)
def test_a_transaction_ends_once_and_as_its_producer_decided(script):
    with tempfile.TemporaryDirectory() as directory:
        run_virtual(play(Path(directory), script))
