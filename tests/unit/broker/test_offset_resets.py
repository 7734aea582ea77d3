"""Tests for replicated offset resets, which stay pending until a consumer follows."""

import pytest

from broker.replicated.commands import (
    encode_commit_offsets,
    encode_delete_group,
    encode_delete_topic,
    encode_put_topic,
)
from broker.replicated.feature_levels import Level
from broker.replicated.offset_resets import PendingResets, ResetOffsets, ResetsFollowed, is_fenced
from dledger.model import TopicConfig
from dledger.offset_history import EventKind, OffsetEvent
from store.state.feature_tables import OFFSET_EPOCHS, OFFSET_RESETS
from tests.support.state_machine import Machine

KEY = ("g", 1, 0)


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    made.apply(encode_put_topic(TopicConfig(name="t")))
    yield made
    made.store.close()


def pending(machine):
    return PendingResets(machine.store.rows, lambda _key, _offset: None)


def test_a_reset_sets_the_offset_and_is_pending_until_followed(machine):
    assert machine.apply(ResetOffsets("g", "t", [(0, 5), (1, 7)])) == [2]
    assert machine.effects[-1].resets == [(1, 0), (1, 1)]
    assert machine.store.consumer_offset("g", "t", 1) == 7
    found = pending(machine)
    assert (found.target(KEY), found.target(("g", 1, 1)), found.target(("g", 1, 2))) == (5, 7, None)
    commits = [("g", "t", 0, 99), ("g", "t", 1, 7), ("g", "t", 2, 9), ("h", "t", 0, 9)]
    assert machine.apply(encode_commit_offsets(commits)) == [3]
    assert pending(machine).target(KEY) == 5, "a commit that was under way does not undo it"
    assert machine.store.consumer_offset("g", "t", 0) == 5, "nor does it count afterwards"
    assert machine.apply(ResetsFollowed("g", 1, [(0, 6)])) == [0], "another reset meanwhile"
    assert machine.apply(ResetsFollowed("g", 1, [(0, 5)])) == [1]
    assert pending(machine).target(KEY) is None


def test_at_the_second_release_level_a_commit_overwrites_a_reset(tmp_path):
    machine = Machine(tmp_path, level=Level.USERS)
    machine.apply(encode_put_topic(TopicConfig(name="t")), ResetOffsets("g", "t", [(0, 5)]))
    assert machine.apply(encode_commit_offsets([("g", "t", 0, 99)])) == [1]
    machine.store.close()


def test_a_reset_of_an_unknown_topic_has_no_effect(machine):
    assert machine.apply(ResetOffsets("g", "absent", [(0, 5)])) == [0]
    assert machine.store.rows.scan(OFFSET_RESETS, b"") == []


def test_deleting_a_group_or_topic_removes_its_resets(machine):
    machine.apply(encode_put_topic(TopicConfig(name="u")))
    for group in ("g", "gg"):
        for topic in ("t", "u"):
            machine.apply(ResetOffsets(group, topic, [(0, 5)]))
    machine.apply(encode_delete_group("g", delete_offsets=False))
    assert pending(machine).target(KEY) == 5
    machine.apply(encode_delete_group("g"))
    assert pending(machine).target(KEY) is None
    machine.apply(encode_delete_topic("t"))
    found = pending(machine)
    assert (found.target(("gg", 1, 0)), found.target(("gg", 2, 0))) == (None, 5)


def test_pending_resets_survive_a_restart(machine):
    machine.apply(ResetOffsets("g", "t", [(0, 5)]))
    digest = machine.store.digest()
    machine.reopen()
    assert pending(machine).target(KEY) == 5
    assert machine.store.digest() == digest


def test_a_followed_reset_is_hidden_while_its_proposal_is_in_flight(machine):
    machine.apply(ResetOffsets("g", "t", [(0, 5)]))
    asked = []
    found = PendingResets(machine.store.rows, lambda key, offset: asked.append((key, offset)))
    found.record_reached(KEY, 5)
    assert (asked, found.target(KEY)) == ([(KEY, 5)], None)
    found.settled(KEY, 5)
    assert found.target(KEY) == 5, "the proposal failed"
    found.record_reached(KEY, 5)
    machine.apply(ResetOffsets("g", "t", [(0, 3)]))
    found.changed()
    assert found.target(KEY) == 3, "a newer reset counts at once"


def test_a_lookup_after_a_change_does_not_read_all_pending_resets(machine, monkeypatch):
    """A forced switch leaves one for each stored offset, and they end one by one."""
    machine.apply(*(ResetOffsets(f"g{number}", "t", [(0, number)]) for number in range(300)))
    rows, found, counts = machine.store.rows, pending(machine), []
    scan = rows.scan

    def counting_scan(*arguments, **options):
        counts.append(len(scanned := scan(*arguments, **options)))
        return scanned

    machine.apply(ResetsFollowed("g7", 1, [(0, 7)]))
    monkeypatch.setattr(rows, "scan", counting_scan)
    found.changed()
    assert [found.target((group, 1, 0)) for group in ("g7", "g8", "g299")] == [None, 8, 299]
    assert sum(counts) < 100


@pytest.mark.parametrize("key", [("g" * 300, 1, 0), ("\ud800", 1, 0), ("", 1, 0), ("g", 1, -1)])
def test_an_invalid_key_has_no_pending_reset(machine, key):
    machine.apply(*(ResetOffsets(f"g{number}", "t", [(0, 5)]) for number in range(300)))
    assert pending(machine).target(key) is None


def test_each_reset_starts_an_epoch_but_a_skip_does_not(machine):
    rows = machine.store.rows
    skip = OffsetEvent(EventKind.SKIPPED, 1, 5, 6)
    machine.apply(ResetOffsets("g", "t", [(0, 5)]), ResetOffsets("g", "t", [(0, 5)]))
    machine.apply(ResetOffsets("g", "t", [(0, 6)], [(0, skip)]), ResetsFollowed("g", 1, [(0, 6)]))
    assert [is_fenced(rows, KEY, epoch) for epoch in (1, 2, None)] == [True, False, False]
    assert not is_fenced(rows, ("g", 1, 1), 0)
    machine.apply(ResetOffsets("h", "t", [(0, 5)]), encode_delete_group("g"))
    assert len(rows.scan(OFFSET_EPOCHS, b"")) == 2, "h and the newest epoch"
    machine.apply(ResetOffsets("g", "t", [(0, 5)]))
    assert is_fenced(rows, KEY, 2), "a member that has outlived its group"
    machine.apply(encode_delete_topic("t"))
    assert len(rows.scan(OFFSET_EPOCHS, b"")) == 1
