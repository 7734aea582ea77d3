"""Property test of pop, ack, lease and reset commands against a per-message model."""

import tempfile
from pathlib import Path

from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker.replicated.commands import encode_commit_offsets, encode_put_topic
from broker.replicated.offset_resets import ResetOffsets
from broker.replicated.pop_commands import (
    Ack,
    Acked,
    AckMessages,
    Change,
    ChangeVisibility,
    Part,
    Pick,
    PopMessages,
)
from broker.replicated.pop_leases import (
    EndedLease,
    EndLeases,
    Lease,
    LeasedRun,
    RenewLeases,
    all_leases,
    holder_of,
)
from broker.replicated.pop_table import (
    RunKey,
    offsets_of,
    pack_bits,
    queue_key,
    queue_row,
    run_row,
    runs_by_time,
    runs_of_holder,
    unpack_bits,
    valid_cursor,
)
from dledger.model import TopicConfig
from tests.support.state_machine import Machine

INVISIBLE_MS = 10
LONGEST_MS = 25
HOLDERS = [holder_of(name) for name in ("a", "b")]

steps = st.one_of(
    st.tuples(st.just("pop"), st.integers(1, 15), st.integers(0, 30)),
    st.tuples(st.just("overtaken pop"), st.integers(1, 15), st.integers(0, 99)),
    st.tuples(st.just("again"), st.integers(1, 4), st.integers(0, 3), st.sampled_from(["", "a"])),
    st.tuples(st.just("ack"), st.integers(0, 99), st.integers(1, 3)),
    st.tuples(st.just("change"), st.integers(0, 99), st.integers(0, 30)),
    st.tuples(st.just("hold"), st.integers(0, 99), st.sampled_from(HOLDERS), st.integers(0, 20)),
    st.tuples(st.just("end hold"), st.sampled_from(HOLDERS), st.booleans()),
    st.tuples(st.just("return"), st.integers(0, 99)),
    st.tuples(st.just("wait"), st.integers(1, 15)),
    st.tuples(st.just("commit"), st.integers(0, 20)),
    st.tuples(st.just("reset"), st.integers(0, 20)),
    st.tuples(st.just("reset to where it is")),
    st.tuples(st.just("stale pop")),
    st.tuples(st.just("crash")),
)

# After a commit restarts popping, new handles must differ from earlier handles.
RESTART_IN_THE_SAME_MS = [
    ("commit", 2),
    ("pop", 4, 30),
    ("pop", 2, 0),
    ("commit", 5),
    ("pop", 1, 29),
    ("pop", 2, 0),
]


class Model:
    """Model of the unacked messages of one consumer group in one queue."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.now_ms = 1000
        self.cursor = -1
        self.out: dict[int, tuple[RunKey, int, int]] = {}  # offset -> (handle, expiry, deliveries)
        self.handles: list[tuple[int, RunKey]] = []
        self.queue = queue_key("g", 1, 0)
        self.attempt = ""
        self.holder_of: dict[RunKey, bytes] = {}
        self.holds: dict[bytes, int] = {}  # holder -> lease expiry

    @property
    def rows(self):
        return self.machine.store.rows

    def stored(self) -> int:
        offset = self.machine.store.consumer_offset("g", "t", 0)
        return -1 if offset is None else offset

    def seen(self) -> int:
        return valid_cursor(queue_row(self.rows, self.queue), self.stored())

    def part(self, **changes) -> Part:
        begin = max(0, self.stored())
        fields = {
            "topic": "t",
            "queue_id": 0,
            "seen_cursor": self.seen(),
            "seen_offset": self.stored(),
            "begin": begin,
            "stop": 0,
            "start": 0,
            "bits": b"",
        }
        return Part(**{**fields, **changes})

    def send(self, part: Part, attempt: str = ""):
        command = PopMessages("g", self.now_ms, INVISIBLE_MS, attempt, [part])
        (popped,) = self.machine.apply(command)
        return popped

    def give(self, start: int, pop_ms: int, offsets: list[int], attempt: str = "") -> None:
        key = RunKey(start, pop_ms)
        repeated = bool(attempt) and attempt == self.attempt
        self.attempt = attempt
        for offset in offsets:
            assert (offset, key) not in self.handles, "a handle was given out twice"
            self.handles.append((offset, key))
            deliveries = self.out[offset][2] + (not repeated) if offset in self.out else 1
            self.out[offset] = (key, self.now_ms + INVISIBLE_MS, deliveries)

    def pop(self, bits: int, skip: int, overtaking: int | None = None) -> None:
        part = self.part()
        cursor = part.begin if part.seen_cursor < 0 else part.seen_cursor
        if part.seen_cursor < 0:
            self.out.clear()
            self.attempt = ""
        start = cursor + (bits & -bits).bit_length() - 1
        taken = bits >> (bits & -bits).bit_length() - 1
        stop = cursor + bits.bit_length() + skip
        part = self.part(start=start, bits=pack_bits(taken), stop=stop)
        if overtaking is not None:
            self.ack(overtaking, 3)
        popped = self.send(part)
        assert popped.accepted == (True,)
        self.cursor = stop
        self.give(start, popped.pop_ms, offsets_of(start, taken))

    def again(self, count: int, new: int, attempt: str) -> None:
        if self.seen() < 0:
            return
        expired = [
            key for until, key in runs_by_time(self.rows, self.queue, 99) if until <= self.now_ms
        ]
        picks, offsets = [], []
        for key in expired[:2]:
            run = run_row(self.rows, self.queue, key)
            chosen = offsets_of(key.start, unpack_bits(run.bits))[:count]
            offsets += chosen
            bits = sum(1 << offset - key.start for offset in chosen)
            picks.append(Pick(key, pack_bits(bits)))
        if not picks:
            return
        assert all(self.out[offset][1] <= self.now_ms for offset in offsets)
        offsets += range(self.cursor, self.cursor + new)
        self.cursor += new
        start = min(offsets)
        bits = sum(1 << offset - start for offset in offsets)
        part = self.part(start=start, bits=pack_bits(bits), taken=picks, stop=self.cursor)
        popped = self.send(part, attempt)
        assert popped.accepted == (True,)
        self.give(start, popped.pop_ms, offsets, attempt)

    def ack(self, number: int, count: int) -> None:
        if not self.handles:
            return
        _, key = self.handles[number % len(self.handles)]
        offsets = [offset for offset, handle in self.handles if handle == key][:count]
        bits = sum(1 << offset - key.start for offset in offsets)
        ack = Ack("g", "t", 0, key, pack_bits(bits))
        before = self.seen()
        stored = self.stored()
        ((result,),) = self.machine.apply(AckMessages([ack]))
        assert before >= 0 or self.stored() == stored, "a reset was overwritten"
        if before < 0:
            return
        held = [offset for offset in offsets if self.out.get(offset, (None,))[0] == key]
        others = [offset for offset in offsets if offset in self.out and offset not in held]
        unknown = [offset for offset in offsets if offset >= self.cursor]
        if others or unknown:
            assert result == Acked.STALE
        else:
            assert result == (Acked.DONE if held else Acked.BEFORE)
        for offset in held:
            del self.out[offset]

    def change(self, number: int, invisible_ms: int) -> None:
        if not self.handles or self.seen() < 0:
            return
        offset, key = self.handles[number % len(self.handles)]
        change = Change("g", "t", 0, key, offset, invisible_ms)
        ((pop_ms,),) = self.machine.apply(ChangeVisibility(self.now_ms, [change]))
        if self.out.get(offset, (None,))[0] != key:
            assert pop_ms == 0
            return
        new = RunKey(offset, pop_ms)
        assert (offset, new) not in self.handles
        self.handles.append((offset, new))
        self.out[offset] = (new, self.now_ms + invisible_ms, self.out[offset][2])

    def hold(self, number: int, holder: bytes, ms: int) -> None:
        runs = []
        if self.handles:
            runs = [LeasedRun("g", "t", 0, self.handles[number % len(self.handles)][1])]
        until_ms = self.now_ms + ms
        command = RenewLeases(LONGEST_MS, [Lease(holder, "r", until_ms, runs)])
        ((taken,),) = self.machine.apply(command)
        keys = {key for key, _, _ in self.out.values()} & {run.key for run in runs}
        assert taken == len(keys)
        for key in keys:
            self.holder_of[key] = holder
            self.move(key, lambda until, least=key.pop_ms + LONGEST_MS: max(until, least))
        if keys or holder in self.holds:
            self.holds[holder] = max(until_ms, self.holds.get(holder, 0))

    def end_hold(self, holder: bytes, prolonged: bool) -> None:
        until_ms = self.holds.get(holder, 0)
        ended = EndedLease(holder, until_ms - 1 if prolonged and until_ms else until_ms)
        ((*topics,),) = self.machine.apply(EndLeases(self.now_ms, [ended]))
        if prolonged:
            assert not topics
            return
        self.holds.pop(holder, None)
        held = {key for key, _, _ in self.out.values() if self.holder_of.get(key) == holder}
        assert topics == [1] * bool(held)
        self.show(held)

    def give_back(self, number: int) -> None:
        if self.handles:
            _, key = self.handles[number % len(self.handles)]
            self.machine.apply(EndLeases(self.now_ms, [], [LeasedRun("g", "t", 0, key)]))
            self.show({key})

    def show(self, keys: set[RunKey]) -> None:
        for key in keys:
            self.holder_of.pop(key, None)
            self.move(key, lambda _until: self.now_ms)

    def move(self, key: RunKey, time) -> None:
        for offset, (run, until_ms, deliveries) in self.out.items():
            if run == key:
                self.out[offset] = (run, time(until_ms), deliveries)

    def check_holds(self) -> None:
        assert {holder: row.until_ms for holder, row in all_leases(self.rows)} == self.holds
        out = {key for key, _, _ in self.out.values()}
        for holder in HOLDERS:
            held = {key for _, key in runs_of_holder(self.rows, holder, limit=99)}
            assert held == {key for key in out if self.holder_of.get(key) == holder}
            assert not held or holder in self.holds, "nobody would end it"

    def check(self) -> None:
        self.check_holds()
        row = queue_row(self.rows, self.queue)
        if self.seen() < 0:
            return
        held = {}
        runs = runs_by_time(self.rows, self.queue, 999)
        for until_ms, key in runs:
            run = run_row(self.rows, self.queue, key)
            assert run.until_ms == until_ms and run.bits
            for deliveries, bits in run.delivery_counts():
                for offset in offsets_of(key.start, bits):
                    assert offset not in held, "a message is out twice"
                    held[offset] = (key, until_ms, deliveries)
        assert held == self.out
        assert row.run_count == len(runs)
        assert row.cursor == self.cursor
        assert row.floor == self.stored() <= min(held, default=row.cursor)
        if len(runs) <= 2:
            assert row.floor == min(held, default=row.cursor)


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.lists(steps, max_size=40))
@example(
    [("commit", 2), ("pop", 4, 30), ("pop", 2, 0), ("commit", 5), ("pop", 1, 29), ("pop", 2, 0)]
)
def test_unacked_messages_match_the_model(script):  # noqa: C901 - a case for each kind
    with tempfile.TemporaryDirectory() as directory:
        machine = Machine(Path(directory))
        machine.apply(encode_put_topic(TopicConfig(name="t")))
        model = Model(machine)
        for step in script:
            match step:
                case ("pop", bits, skip):
                    model.pop(bits, skip)
                case ("overtaken pop", bits, number):
                    model.pop(bits, 0, overtaking=number)
                case ("again", count, new, attempt):
                    model.again(count, new, attempt)
                case ("ack", number, count):
                    model.ack(number, count)
                case ("change", number, invisible_ms):
                    model.change(number, invisible_ms)
                case ("hold", number, holder, ms):
                    model.hold(number, holder, ms)
                case ("end hold", holder, prolonged):
                    model.end_hold(holder, prolonged)
                case ("return", number):
                    model.give_back(number)
                case ("wait", ms):
                    model.now_ms += ms
                case ("commit", offset):
                    machine.apply(encode_commit_offsets([("g", "t", 0, offset)]))
                case ("reset", offset):
                    machine.apply(ResetOffsets("g", "t", [(0, offset)]))
                    assert model.seen() < 0
                case ("reset to where it is",):
                    machine.apply(ResetOffsets("g", "t", [(0, max(0, model.stored()))]))
                    assert model.seen() < 0
                case ("stale pop",):
                    part = model.part(seen_cursor=model.seen() + 1, stop=500, bits=b"\1")
                    before = machine.store.rows.scan("pop", b"")
                    assert model.send(part).accepted == (False,)
                    assert machine.store.rows.scan("pop", b"") == before
                case ("crash",):
                    machine.reopen()
            model.check()
        machine.store.close()
