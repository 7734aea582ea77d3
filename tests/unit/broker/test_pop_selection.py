"""Tests for selecting the messages that a pop takes from a queue."""

from broker.pop import selection as pop_choice
from broker.pop.request_state import is_worth_proposing
from broker.replicated.commands import encode_commit_offsets, encode_delete_group, encode_put_group
from broker.replicated.pop_commands import Ack, AckMessages, Change, ChangeVisibility
from broker.replicated.pop_table import POP, pack_bits
from dledger.model import GroupConfig
from tests.support.pop_queue import PopQueue as State


def offsets(choice):
    return [message.offset for message in choice.messages]


def earlier(choice):
    return [message.earlier for message in choice.messages]


def test_new_messages_come_in_order_and_up_to_the_limits(tmp_path):
    state = State(tmp_path, 100)
    choice, _ = state.pop(count_max=3)
    assert offsets(choice) == [0, 1, 2] and choice.rest == 97
    assert offsets(state.choose(bytes_max=250)) == [3, 4]
    assert offsets(state.choose(bytes_max=1)) == [3], "one message comes whatever its size"
    assert len(state.choose(count_max=1000).messages) == 97


def test_redeliveries_come_before_new_messages(tmp_path):
    state = State(tmp_path, 10)
    state.pop(count_max=2)
    state.pop(now_ms=50, count_max=2)
    assert offsets(state.choose(99)) == [4, 5, 6, 7, 8, 9]
    choice = state.choose(100, count_max=3)
    assert offsets(choice) == [0, 1, 4] and choice.visible_ms == 150
    again, _ = state.pop(100, count_max=2)
    assert offsets(again) == [0, 1]
    again, _ = state.pop(200, count_max=7)
    assert offsets(again) == [0, 1, 2, 3, 4, 5, 6], "of several pops, and what is new"
    assert earlier(again) == [2, 2, 1, 1, 0, 0, 0]
    assert earlier(state.choose(300)) == [3, 3, 2, 2, 1, 1, 1, 0, 0, 0]


def test_a_redelivery_far_behind_the_cursor_is_delivered_alone(tmp_path):
    state = State(tmp_path, 5000)
    state.pop(count_max=1)
    for _ in range(9):
        _, key = state.pop(50, count_max=256, invisible_ms=1000)
        state.machine.apply(AckMessages([Ack("g", "t", 0, key, pack_bits((1 << 256) - 1))]))
    assert offsets(state.choose(100)) == [0]


def test_the_cursor_advances_past_filtered_messages(tmp_path):
    state = State(tmp_path, 30)
    choice, _ = state.pop(codes=frozenset({2}), count_max=4)
    assert offsets(choice) == [2, 5, 8, 11] and choice.part.stop == 14
    none = state.choose(codes=frozenset({9}))
    assert not none.messages and none.skipped == 16 and none.part.stop == 30


def test_a_run_covers_a_bounded_range(tmp_path):
    state = State(tmp_path, 5000)
    choice = state.choose(test=lambda at, _size: at in (0, 50_000, 110_000, 130_000))
    assert offsets(choice) == [0, 500]
    choice = state.choose(codes=frozenset({0}), count_max=1000)
    assert choice.messages[-1].offset < 1024


def test_trimmed_or_filtered_messages_are_not_redelivered(tmp_path):
    state = State(tmp_path, 10)
    state.pop(count_max=6)
    state.bounds = (2, 10)
    choice, _ = state.pop(100, codes=frozenset({0}))
    assert offsets(choice) == [3, 6, 9]
    assert state.consumer_offset("g", "t", 0) == 3
    assert not state.choose(150).messages


def test_a_pop_starts_at_a_newly_committed_offset(tmp_path):
    state = State(tmp_path, 10)
    state.pop(count_max=4)
    for offset, expected in ((7, [7, 8, 9]), (1, list(range(1, 10))), (99, [])):
        state.machine.apply(encode_commit_offsets([("g", "t", 0, offset)]))
        assert offsets(state.choose(0)) == expected


def test_an_ordered_pop_blocks_the_queue_except_for_the_same_attempt(tmp_path):
    state = State(tmp_path, 10)
    _, key = state.pop(order=True, attempt_id="", count_max=3)
    assert not state.choose(50, order=True).messages
    state.machine.apply(AckMessages([Ack("g", "t", 0, key, pack_bits(0b011))]))
    assert not state.choose(50, order=True).messages, "the last one is out still"
    assert offsets(state.choose(100, order=True, count_max=2)) == [2, 3], "and nothing before it"
    state.pop(100, order=True, attempt_id="a", count_max=1)
    assert not state.choose(150, order=True, attempt_id="b").messages
    for _ in range(3):
        again, _ = state.pop(150, order=True, attempt_id="a", count_max=1)
        assert offsets(again) == [2] and earlier(again) == [1], "an attempt counts once"
    again, _ = state.pop(250, order=True, attempt_id="b", count_max=2)
    assert offsets(again) == [2, 3] and earlier(again) == [2, 0]


def test_a_filtered_redelivery_does_not_block_an_ordered_queue(tmp_path):
    state = State(tmp_path, 5)
    state.pop(order=True, count_max=1)
    choice = state.choose(100, order=True, codes=frozenset({1}))
    assert offsets(choice) == [1, 4]


def test_messages_at_the_delivery_limit_are_reported_not_delivered(tmp_path):
    state = State(tmp_path, 3)
    state.pop(count_max=2)
    choice = state.choose(100, is_exhausted=lambda message: message.offset == 0)
    assert offsets(choice) == [1, 2]
    assert [(dead.offset, dead.deliveries) for dead in choice.dead] == [(0, 1)]


def test_a_filter_reads_only_the_redeliveries_that_a_pop_can_use(tmp_path):
    state, read = State(tmp_path, 9), []
    state.pop(count_max=9)
    choice = state.choose(
        100,
        count_max=1,
        is_exhausted=lambda message: message.offset < 3,
        test=lambda at, _size: read.append(at) or len(read) > 1,
    )
    assert (len(choice.dead), len(choice.part.dropped), offsets(choice), len(read)) == (
        3,
        1,
        [4],
        2,
    )


def test_a_scan_finds_only_a_few_large_dead_letters(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.pop.selection.READ_BYTES_MAX", 1)
    state = State(tmp_path, 4)
    state.pop(count_max=3)
    choice = state.choose(100, is_exhausted=lambda _: True)
    assert (len(choice.dead), offsets(choice)) == (1, [3])


def test_thousands_of_extended_leases_do_not_block_new_messages(tmp_path):
    state = State(tmp_path, 3000)
    for _ in range(10):
        choice, key = state.pop(count_max=256)
        changes = [Change("g", "t", 0, key, offset, 60_000) for offset in offsets(choice)]
        state.machine.apply(ChangeVisibility(1, changes))
    assert offsets(state.choose(50, count_max=2)) == [2560, 2561]


def test_too_many_unacked_runs_block_new_messages(tmp_path, monkeypatch):
    monkeypatch.setattr(pop_choice, "RUNS_MAX", 2)
    state = State(tmp_path, 10)
    state.pop(count_max=1)
    _, key = state.pop(count_max=1)
    full = state.choose(50)
    assert full.is_full and not full.messages and full.visible_ms == 100
    state.machine.apply(AckMessages([Ack("g", "t", 0, key, b"\1")]))
    assert state.choose(50, count_max=1).messages


def test_the_cost_does_not_depend_on_the_backlog(tmp_path):
    state = State(tmp_path, 10_000_000)
    state.pop(count_max=16)
    assert state.read_max == 16


def test_an_ordered_pop_never_passes_a_leased_or_dead_message(tmp_path):
    state = State(tmp_path, 5)
    _, key = state.pop(order=True, count_max=3)
    longer = Change("g", "t", 0, key, 0, 500)
    state.machine.apply(ChangeVisibility(0, [longer]))
    assert not state.choose(100, order=True).messages, "the first is out still"
    assert offsets(state.choose(500, order=True)) == [0, 1, 2, 3, 4]
    dead = state.choose(500, order=True, is_exhausted=lambda message: message.offset == 0)
    assert not dead.messages and [entry.offset for entry in dead.dead] == [0]


def test_a_partial_redelivery_keeps_the_order(tmp_path):
    state = State(tmp_path, 5)
    state.pop(order=True, count_max=3)
    again, _ = state.pop(100, order=True, count_max=1)
    assert offsets(again) == [0]
    assert not state.choose(150, order=True).messages
    assert offsets(state.choose(200, order=True)) == [0, 1, 2, 3, 4]


def test_an_unfinished_scan_advances_the_cursor(tmp_path, monkeypatch):
    monkeypatch.setattr(pop_choice, "UNITS_SCANNED_MAX", 6)
    state = State(tmp_path, 10)
    state.pop(count_max=1)
    choice = state.choose(codes=frozenset({77}))
    assert not choice.messages
    assert choice.is_unfinished and is_worth_proposing(choice, skipped_min=1 << 30)
    assert choice.part.stop == 7


def test_deleting_a_group_removes_its_pop_state(tmp_path):
    def rows():
        return list(state.rows.scan(POP, b"", limit=100))

    state = State(tmp_path, 10)
    state.group = "gg"
    state.pop(count_max=2)
    before = rows()
    state.group = "g"
    state.machine.apply(encode_put_group(GroupConfig(name="g")))
    state.pop(count_max=3)
    assert len(rows()) > len(before) > 0
    state.machine.apply(encode_delete_group("g"))
    assert rows() == before
