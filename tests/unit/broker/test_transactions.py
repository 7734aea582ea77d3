"""Tests for replicated transaction state: a half message opens it and it ends once."""

import time

import pytest

from broker.messages.half_messages import half_properties, is_half
from broker.replicated.attached_commands import (
    ATTACHED_HEAD,
    HEAD,
    AttachedCommand,
    decode_attached,
    encode_prefix,
    prefix_bytes,
)
from broker.replicated.commands import encode_delete_topic, encode_put_topic
from broker.replicated.group_clock import clock_ms
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from broker.replicated.transaction_table import (
    ENDS_KEPT_MS,
    ChecksSent,
    EndTransactions,
    KeepHalfMessages,
    Outcome,
    attached_end,
    attached_open,
    due_transactions,
    ended_half,
    kept_message,
    open_half,
    transactions_before,
)
from dledger.errors import InvariantError, MessageRejectedError
from dledger.message import decode_properties
from dledger.model import TopicConfig
from tests.support.state_machine import Machine

HALF, REAL = 1, 2


class Log:
    """A helper that encodes commands as a leader does."""

    def __init__(self):
        self.offset = 0
        self.next = {}

    def take(self, topic_id, queue_id, count):
        first = self.next.get((topic_id, queue_id), 0)
        self.next[topic_id, queue_id] = first + count
        return first

    def messages(self, now_ms, *requests):
        builder, attachments = MessagesBuilder(), []
        for topic_id, attached in requests:
            part = Part(topic_id, [EncodedMessage(bytes(100))])
            builder.add(topic_id, 0, part)
            attachments.append((attached, part, topic_id))
        start = prefix_bytes(attachments)
        body = builder.encode(self.offset + start, now_ms, self.take)
        command = encode_prefix(attachments, now_ms) + body
        self.offset += len(command) + 40
        return command


@pytest.fixture
def log():
    return Log()


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    made.apply(*(encode_put_topic(TopicConfig(name=name)) for name in ("half", "real")))
    yield made
    made.store.close()


def opening(log, now_ms=1000, group="pg", immunity_ms=6000):
    return log.messages(now_ms, (HALF, attached_open(group, immunity_ms)))


def committing(log, half_offset, now_ms=2000):
    return log.messages(now_ms, (REAL, attached_end(half_offset, Outcome.COMMITTED)))


def test_a_commit_ends_the_transaction_and_stores_the_message(machine, log):
    machine.apply(opening(log), opening(log, group="other"))
    half = open_half(machine.store.rows, 1)
    assert (half.group, half.stored_ms, half.due_ms, half.checks) == ("other", 1000, 7000, 0)
    unit = machine.store.read_units(HALF, 0, 1, 1)[0]
    assert (half.physical_offset, half.size_bytes) == (unit.physical_offset, unit.size_bytes)
    machine.apply(committing(log, 1))
    assert open_half(machine.store.rows, 1) is None
    assert open_half(machine.store.rows, 0) is not None
    assert ended_half(machine.store.rows, 1).outcome == Outcome.COMMITTED
    assert machine.store.queue_bounds(REAL, 0) == (0, 1)


def test_rolling_back_stores_nothing_and_happens_once(machine, log):
    machine.apply(opening(log))
    ends = EndTransactions(3000, [(0, Outcome.ROLLED_BACK), (7, Outcome.ROLLED_BACK)])
    assert machine.apply(ends, ends) == [[True, False], [False, False]]
    assert ended_half(machine.store.rows, 0).outcome == Outcome.ROLLED_BACK
    assert machine.store.queue_bounds(REAL, 0) == (0, 0)


def test_due_half_messages_are_ordered_and_rescheduled_after_a_check(machine, log):
    machine.apply(*(opening(log, immunity_ms=ms) for ms in (5000, 1000, 3000)))
    rows = machine.store.rows
    assert due_transactions(rows, 1999, 10) == []
    assert [offset for offset, _ in due_transactions(rows, 4000, 10)] == [1, 2]
    assert [offset for offset, _ in due_transactions(rows, 9000, 2)] == [1, 2]
    machine.apply(ChecksSent(50_000, [(1, True), (2, False), (99, True)]))
    assert [offset for offset, _ in due_transactions(rows, 49_999, 10)] == [0]
    assert [open_half(rows, offset).checks for offset in range(3)] == [0, 1, 0]
    assert [offset for offset, _ in due_transactions(rows, 50_000, 10)] == [0, 1, 2]
    machine.apply(committing(log, 1), ChecksSent(60_000, [(1, True)]))
    assert open_half(rows, 1) is None
    assert [offset for offset, _ in due_transactions(rows, 70_000, 10)] == [0, 2]


def test_a_half_message_is_kept_until_its_transaction_ends(machine, log):
    machine.apply(*(opening(log) for _ in range(4)))
    machine.apply(committing(log, 1))
    rows = machine.store.rows
    place = open_half(rows, 3).physical_offset
    assert [offset for offset, _ in transactions_before(rows, place, limit=10)] == [0, 2]
    assert [offset for offset, _ in transactions_before(rows, place + 1, start=1, limit=1)] == [2]
    machine.apply(KeepHalfMessages([(0, b"zero"), (1, b"one"), (2, b"two"), (9, b"nine")]))
    assert [kept_message(rows, n) for n in (0, 1, 2, 3, 9)] == [b"zero", None, b"two", None, None]
    machine.apply(EndTransactions(3000, [(0, Outcome.ROLLED_BACK)]), committing(log, 2))
    assert [kept_message(rows, n) for n in (0, 2)] == [None, None]


def test_a_commit_to_a_deleted_topic_leaves_the_transaction_open(machine, log):
    machine.apply(opening(log))
    command = committing(log, 0)
    machine.apply(encode_delete_topic("real"), command)
    assert open_half(machine.store.rows, 0) is not None, "its message was not stored"


def test_outcomes_are_removed_after_an_hour(machine, log):
    for number in range(30):
        machine.apply(opening(log))
        machine.apply(EndTransactions(5000, [(number, Outcome.ROLLED_BACK)]))
    for number in range(30, 34):
        machine.apply(opening(log))
        machine.apply(EndTransactions(5000 + ENDS_KEPT_MS, [(number, Outcome.ROLLED_BACK)]))
    assert [ended_half(machine.store.rows, n) is None for n in (0, 29, 30, 33)] == [
        True,
        True,
        False,
        False,
    ]


def test_any_restart_gives_the_same_state(machine, log, tmp_path_factory):
    commands = [opening(log) for _ in range(4)]
    commands.append(committing(log, 2))
    commands.append(ChecksSent(9000, [(0, True), (1, True)]))
    commands.append(EndTransactions(9500, [(1, Outcome.GIVEN_UP)]))
    commands.append(
        log.messages(
            9900, (REAL, attached_end(0, Outcome.COMMITTED)), (HALF, attached_open("pg", 0))
        )
    )
    machine.apply(*commands)
    other = Machine(tmp_path_factory.mktemp("other"))
    other.apply(*(encode_put_topic(TopicConfig(name=name)) for name in ("half", "real")))
    for command in commands:
        other.apply(command)
        other.reopen()
    assert other.store.digest() == machine.store.digest()
    other.store.close()


@pytest.mark.parametrize("cut", [1, 7, 8, 20, 8 + ATTACHED_HEAD.size + 5])
def test_malformed_commands_are_never_skipped(log, cut):
    command = opening(log)
    decode_attached(command)
    with pytest.raises(InvariantError):
        decode_attached(command[:cut])
    with pytest.raises(InvariantError):
        decode_attached(b"\x32\x02" + command[2:])


def test_attached_commands_with_a_wrong_total_size_are_rejected(log):
    command = opening(log)
    type_, version, count, size = HEAD.unpack_from(command)
    for other in (size - 1, size + 1):
        with pytest.raises(InvariantError):
            decode_attached(HEAD.pack(type_, version, count, other) + command[HEAD.size :])


def test_transactions_advance_the_group_clock(machine, log):
    machine.apply(opening(log, now_ms=5000))
    assert clock_ms(machine.store.rows) == 5000


def test_an_attached_command_reports_its_size_and_round_trips(log):
    attached = AttachedCommand(1, b"abc")
    assert attached.size_bytes == ATTACHED_HEAD.size + 3
    (read,), messages = decode_attached(opening(log, group="g"))
    assert read.payload == b"\x00\x00\x17\x70g"
    assert messages[0] == 0x10


def test_a_half_message_is_recognized_by_flag_or_property():
    assert is_half(4, "")
    assert is_half(0, "TRAN_MSG\x01true\x02")
    assert not is_half(0, "TRAN_MSG\x01false\x02")
    assert not is_half(0, "x\x01TRAN_MSG\x02")
    assert not is_half(8, "")


def test_half_message_properties_are_completed_and_validated():
    raw, group, immunity = half_properties(
        "REAL_TOPIC\x01evil\x02a\x011\x02", topic="t", queue_id=3, producer_group="pg"
    )
    assert decode_properties(raw.encode()) == {
        "REAL_TOPIC": "t",
        "REAL_QID": "3",
        "TRAN_MSG": "true",
        "PGROUP": "pg",
        "a": "1",
    }
    assert (group, immunity) == ("pg", None)
    name = "CHECK_IMMUNITY_TIME_IN_SECONDS"
    for text, seconds in (("10", 10), ("-1", None)):
        raw = f"PGROUP\x01own\x02{name}\x01{text}\x02"
        assert half_properties(raw, topic="t", queue_id=0, producer_group="pg")[1:] == (
            "own",
            seconds,
        )
    for text in ("x", "-2", "nan", "1e99"):
        with pytest.raises(MessageRejectedError):
            half_properties(f"{name}\x01{text}\x02", topic="t", queue_id=0, producer_group="p")


@pytest.mark.parametrize(
    "delay", ["DELAY\x013", "TIMER_DELAY_SEC\x015", "TIMER_DELAY_MS\x015", "TIMER_DELIVER_MS\x019"]
)
def test_a_half_message_cannot_be_delayed(delay):
    with pytest.raises(MessageRejectedError, match="cannot be delayed"):
        half_properties(f"a\x011\x02{delay}\x02", topic="t", queue_id=0, producer_group="p")
    level_none = "DELAY\x010\x02"  # a client's encoding of "no delay"
    assert half_properties(level_none, topic="t", queue_id=0, producer_group="p")[1] == "p"


def test_the_cost_per_commit_does_not_grow_with_the_batch_size(tmp_path):
    def cost(count):
        machine, log = Machine(tmp_path / f"{len(list(tmp_path.iterdir()))}"), Log()
        machine.apply(*(encode_put_topic(TopicConfig(name=name)) for name in ("half", "real")))
        machine.apply(*(opening(log) for _ in range(count)))
        commits = [committing(log, number) for number in range(count)]
        began = time.process_time()
        machine.apply(*commits)
        took = time.process_time() - began
        assert not due_transactions(machine.store.rows, 1 << 50, 1)
        machine.store.close()
        return took / count

    # Quadratic cost would make each commit ten times as slow, in every attempt.
    assert any(cost(3000) < 4 * cost(300) for _ in range(5))
