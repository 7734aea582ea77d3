"""Tests of the history of joins and leaves, and of the crash loops that it shows."""

import itertools

import pytest

from broker.consumers import member_history
from broker.consumers.client_registry import ClientIdentity, ClientRegistry
from broker.consumers.member_history import MemberHistories
from dledger.member_events import Change, MemberEvent, MemberHistory, crash_loop


def test_each_way_to_leave_is_recorded_once_per_client():
    registry = ClientRegistry(
        expiry_ms=10, groups_max=lambda: 9, members_max=9, wall_ms=itertools.count().__next__
    )
    for connection, client in enumerate("abcb"):
        identity = ClientIdentity(connection, client, "h:1", "GO", 1)
        for _ in range(2):
            registry.register_consumer(identity, "g", kind=("", "", ""), subscriptions=[], now_ms=0)
    registry.connection_lost(1)  # b has a second connection
    registry.unregister(0, "a", consumer_group="g")
    registry.connection_lost(0)
    registry.connection_lost(3)
    registry.expire(100)
    assert [(e.client_id, e.change, e.stayed_ms) for e in registry.histories.of("g").events] == [
        *((client, "joined", None) for client in "abc"),
        ("a", "closed", 3),
        ("b", "disconnected", 3),
        ("c", "expired", 3),
    ]


def test_a_trimmed_history_says_since_when_it_is_complete(monkeypatch):
    monkeypatch.setattr(member_history, "EVENTS_PER_GROUP_MAX", 2)
    monkeypatch.setattr(member_history, "EVENTS_MAX", 3)
    histories = MemberHistories(itertools.count().__next__)
    for group in "aaab":
        histories.record(group, Change.JOINED, "c", "h:1")
    assert (histories.of("a").since_ms, len(histories.of("a").events)) == (1, 2)
    histories.record("b", Change.JOINED, "c", "h:1")
    assert (histories.of("a"), histories.of("b").since_ms) == (MemberHistory(3), 0)
    histories.forget(["b"])
    assert not histories.of("b").events


def run(joined_s, left_s, change=Change.DISCONNECTED):
    return MemberEvent(left_s * 1000, change, "c", "h:1", joined_s * 1000)


LOOP = [run(0, 2), run(10, 12), run(20, 22)]
CASES = {
    "between two runs": (LOOP, 25, True),
    "during a run": ([*LOOP, run(30, 30, Change.JOINED)], 32, True),
    "recovered": ([*LOOP, run(30, 30, Change.JOINED)], 41, False),
    "closed": ([*LOOP, run(30, 31, Change.CLOSED)], 32, False),
    "no longer restarted": (LOOP, 400, False),
    "two crashes": (LOOP[1:], 25, False),
    "one host with three members": ([run(0, 20), run(1, 20), run(2, 20)], 25, False),
    "long runs": ([run(0, 900), run(901, 1800), run(1801, 2700)], 2701, False),
}


@pytest.mark.parametrize(("events", "now_s", "is_loop"), CASES.values(), ids=CASES)
def test_crash_loops(events, now_s, is_loop):
    assert bool(crash_loop(MemberHistory(0, events), now_s * 1000)) is is_loop
