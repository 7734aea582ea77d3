"""Tests for the table of waiting requests: wake-up, expiry and limits."""

import random
from types import SimpleNamespace

import pytest

from broker.scheduling.waiting_requests import BUCKET_MS, WaitingRequest, WaitingTable
from dledger.errors import FlowControlError, InvariantError


def table(count_max=100, per_owner=50):
    return WaitingTable(count_max=count_max, per_connection_max=per_owner)


def pull(owner=1, topic_id=1, queue_id=0, offset=0, deadline_ms=1000):
    request = WaitingRequest(SimpleNamespace(id=owner), None, "g", None)
    request.scope, request.source = topic_id, queue_id
    request.scanned_to, request.deadline_ms = offset, deadline_ms
    return request


def take(polls, requests):
    return list(filter(polls.remove, requests))


def arrived(polls, topic_id, queue_id, end):
    return take(polls, polls.waiting(topic_id, queue_id, end))


def test_an_arrival_wakes_only_pulls_below_the_new_end_of_its_queue():
    polls = table()
    waiting, ahead, other_queue, other_topic = (
        pull(offset=5),
        pull(offset=6),
        pull(queue_id=1),
        pull(topic_id=2),
    )
    for each in (waiting, ahead, other_queue, other_topic):
        polls.add(each)

    assert arrived(polls, 1, 0, 6) == [waiting]
    assert arrived(polls, 1, 0, 6) == []
    assert arrived(polls, 1, 0, 7) == [ahead]
    assert len(polls) == 2


def test_a_woken_pull_can_wait_at_a_later_offset():
    polls = table()
    request = pull(offset=5)
    polls.add(request)
    assert arrived(polls, 1, 0, 8) == [request]
    request.scanned_to = 8
    polls.add(request)
    assert arrived(polls, 1, 0, 8) == []
    assert arrived(polls, 1, 0, 9) == [request]


def test_waiting_twice_raises_invariant_error():
    polls = table()
    request = pull()
    polls.add(request)
    with pytest.raises(InvariantError):
        polls.add(request)


def test_expiry_is_never_early_and_at_most_one_bucket_late():
    polls = table()
    request = pull(deadline_ms=1001)
    polls.add(request)
    due = polls.next_deadline_ms()
    assert 1001 <= due <= 1001 + BUCKET_MS
    assert polls.expire(due - 1) == []
    assert polls.expire(due) == [request]
    assert polls.next_deadline_ms() is None


def test_next_deadline_skips_woken_pulls():
    polls = table()
    polls.add(pull(offset=0, deadline_ms=100))
    polls.add(pull(offset=9, deadline_ms=5000))
    arrived(polls, 1, 0, 1)
    assert polls.next_deadline_ms() == 5000


def test_a_pull_over_a_limit_is_refused_with_the_limits_name():
    polls = table(count_max=3, per_owner=2)
    polls.add(pull(owner=1))
    polls.add(pull(owner=1))
    with pytest.raises(FlowControlError, match="parked_pulls_per_connection_max = 2"):
        polls.add(pull(owner=1))
    polls.add(pull(owner=2))
    with pytest.raises(FlowControlError, match="parked_pulls_max = 3"):
        polls.add(pull(owner=3))
    assert len(polls) == 3


def test_pulls_of_lost_connections_and_deleted_topics_are_dropped():
    polls = table()
    mine, topic_two, rest = pull(owner=1), pull(owner=2, topic_id=2), pull(owner=3)
    for each in (mine, topic_two, rest):
        polls.add(each)
    assert take(polls, polls.of_connection(1)) == [mine]
    assert take(polls, polls.of_connection(1)) == []
    assert polls.sources(2) == [0]
    assert take(polls, polls.waiting(2, 0)) == [topic_two]
    assert take(polls, polls) == [rest]
    assert (len(polls), len(polls._scopes), len(polls._connections)) == (0, 0, 0)


def test_repeated_waiting_and_waking_keeps_the_table_small():
    """A woken pull must not leave its deadline behind."""
    polls = table()
    for number in range(10_000):
        request = pull(offset=number, deadline_ms=15_000 + number)
        polls.add(request)
        assert arrived(polls, 1, 0, number + 1) == [request]
    assert len(polls._bucket_heap) <= 10_000 // BUCKET_MS + 2
    assert len(polls._bucket_heap) == len(polls._buckets)
    assert polls.next_deadline_ms() is None
    assert polls._bucket_heap == []


def test_random_operations_agree_with_a_plain_list():
    seed = 20261122
    rng = random.Random(seed)
    polls, model, now = table(count_max=1000, per_owner=1000), [], 0
    for _ in range(3000):
        action = rng.randrange(5)
        if action <= 1:
            new = pull(
                owner=rng.randrange(4),
                topic_id=rng.randrange(3),
                queue_id=rng.randrange(2),
                offset=rng.randrange(10),
                deadline_ms=now + rng.randrange(400),
            )
            polls.add(new)
            model.append(new)
            continue
        if action == 2:
            key, end = (rng.randrange(3), rng.randrange(2)), rng.randrange(11)
            got = arrived(polls, *key, end)
            gone = [p for p in model if (p.scope, p.source) == key and p.scanned_to < end]
        elif action == 3:
            now += rng.randrange(200)
            got = polls.expire(now)
            gone = [p for p in model if -(-p.deadline_ms // BUCKET_MS) * BUCKET_MS <= now]
        else:
            owner = rng.randrange(4)
            got = take(polls, polls.of_connection(owner))
            gone = [p for p in model if p.connection.id == owner]
        assert set(got) == set(gone), f"seed {seed}"
        model = [p for p in model if p not in gone]
        assert len(polls) == len(model)


def test_one_connection_leaves_room_for_others():
    polls = table(count_max=10)
    for _ in range(8):
        polls.add(pull())
    with pytest.raises(FlowControlError, match="fair share"):
        polls.add(pull())
    polls.add(pull(owner=2))
