"""Which records of a peer may replace damaged ones."""

from __future__ import annotations

import pytest

from broker.repair.rules import Damage, Offer, follow_leader, follow_peer, proven_entries
from store.log.raw_records import RecordId
from store.log.record import decode_records, encode_record

OURS = encode_record(100, 5, 2, b"pay 100")
OTHER_TERM = encode_record(100, 5, 3, b"pay 100")
BEFORE, AFTER = RecordId(50, 4, 2), RecordId(100 + len(OURS), 6, 2)
LAST = Damage(100, BEFORE, None)


def offer(record: bytes, **facts: int) -> Offer:
    entries = decode_records(memoryview(record), 1000)
    return Offer(entries, True, False, 0, 0)._replace(**facts)


def is_proven(damage: Damage, offered: Offer, local: bytes, commit_index: int = 0) -> bool:
    return bool(proven_entries(damage, offered, commit_index, lambda _at, size: local[:size]))


def test_after_any_flipped_bit_only_the_original_is_accepted() -> None:
    for bit in range(8 * len(OURS)):
        local = (int.from_bytes(OURS) ^ 1 << bit).to_bytes(len(OURS))
        assert is_proven(LAST, offer(OURS), local)
        assert not is_proven(LAST, offer(OTHER_TERM), local), bit


def test_a_wiped_record_needs_a_later_entry_or_two_commit_indexes() -> None:
    wiped, damage = bytes(len(OURS)), Damage(100, BEFORE, AFTER._replace(term=3))
    assert not is_proven(damage, offer(OURS), wiped)
    assert is_proven(damage, offer(OURS, has_after=True), wiped)
    assert is_proven(damage, offer(OURS, commit_index=5), wiped, 5)
    assert not is_proven(damage, offer(OURS, commit_index=4), wiped, 5)
    assert not is_proven(damage, offer(OURS, commit_index=5), wiped, 4)


def test_a_later_entry_proves_the_earlier_entries_of_its_term() -> None:
    wiped, damage = bytes(len(OURS)), Damage(100, BEFORE, AFTER._replace(term=3))
    assert is_proven(damage, offer(OTHER_TERM), wiped)
    assert not is_proven(damage, offer(OURS), wiped)


@pytest.mark.parametrize(
    ("damage", "offered", "term", "expected"),
    [
        (LAST, offer(OURS, commit_index=5), 3, offer(OURS).entries),
        (LAST, offer(OURS, commit_index=4), 3, None),  # this log may have had one of term 3
        (LAST, offer(OURS), 2, offer(OURS).entries),
        (LAST, offer(OTHER_TERM), 2, None),
        (LAST, offer(OTHER_TERM, commit_index=5), 2, 100),
        (LAST, offer(OURS, commit_index=5, has_before=False), 2, None),
        (LAST, offer(b"", commit_index=4), 2, None),  # the peer lags
        (Damage(100, BEFORE, AFTER), offer(OTHER_TERM, commit_index=5), 3, None),
    ],
)
def test_any_peer_settles_the_end_with_what_cannot_be_overruled(
    damage, offered, term, expected
) -> None:
    assert follow_peer(damage, offered, term, lambda entry: entry.term <= term) == expected


@pytest.mark.parametrize(
    ("damage", "offered", "expected"),
    [
        (LAST, offer(b""), None),  # a follower
        (LAST, offer(b"", leader_term=1), None),  # a deposed leader
        (LAST, offer(b"", leader_term=2), 100),
        (LAST, offer(OURS, leader_term=2, has_before=False), 100),
        (LAST, offer(OTHER_TERM, leader_term=3), 100),
        (LAST, offer(OURS, leader_term=3), offer(OURS).entries),
        (Damage(100, None, None), offer(b"", leader_term=2), None),
        (Damage(100, BEFORE, AFTER), offer(b"", leader_term=2), AFTER.offset),
        (Damage(100, BEFORE, AFTER), offer(b"", leader_term=2, has_after=True), None),
    ],
)
def test_only_a_current_leader_settles_the_rest(damage, offered, expected) -> None:
    assert follow_leader(damage, offered, 2, lambda entry: entry.term <= 2) == expected
