"""A mailbox gets each message once when its topic moves to another broker group."""

import time

import pytest
from msgspec.structs import replace

from dledger import MessageQueue
from dledger.celery.topic_cursor import RECENT_MAX, TopicCursor
from dledger.message import Property, ReceivedMessage

OLD, NEW = MessageQueue("t", "broker-a", 0), MessageQueue("t", "broker-b", 0)


def message(sent_s, due_s=None):
    """Return a message with times that count from now."""
    now_ms = int(time.time() * 1000)
    properties = {Property.UNIQUE_KEY: str(sent_s)}
    if due_s is not None:
        properties[Property.TIMER_OUT_MS] = str(now_ms + 1000 * due_s)
    times = dict.fromkeys(("born_timestamp_ms", "store_timestamp_ms"), now_ms + 1000 * sent_s)
    return ReceivedMessage(topic="t", body=b"", properties=properties, **times)


def bound_now(positions):
    cursor = TopicCursor(positions, now_s=100)
    for queue in (OLD, NEW):
        cursor.set_clock(queue.broker_name, int(time.time() * 1000), now_s=100)
    return cursor


def moved(original):
    return replace(original, prepared_transaction_offset=-1)


def test_the_clock_of_a_sender_drops_no_original():
    cursor = bound_now({OLD: 7})
    cursor.add_queues([OLD, NEW])
    assert cursor.positions == {OLD: 7, NEW: 0}
    assert cursor.admit(OLD, message(-90))
    assert cursor.admit(NEW, replace(message(5), born_timestamp_ms=1))
    assert not cursor.admit(NEW, message(-80)), "it was stored before the binding"


@pytest.mark.parametrize("queues", [[OLD], [OLD, NEW], [NEW]])
def test_only_copies_that_became_due_after_the_binding_are_delivered(queues):
    cursor = bound_now(dict.fromkeys(queues, 7))
    cursor.add_queues([NEW])
    messages = message(-90), message(-80, due_s=-70), message(-60, due_s=5), message(5)
    assert [cursor.admit(NEW, moved(each)) for each in messages] == [False, False, True, True]


def test_copies_of_messages_that_were_read_are_skipped():
    cursor = bound_now({OLD: 0})
    *read, unread = [message(second) for second in range(1, 2 * RECENT_MAX)]
    assert all(cursor.admit(OLD, each) for each in read)
    cursor.add_queues([NEW])
    assert [each for each in [*read, unread] if cursor.admit(NEW, moved(each))] == [unread]


def test_an_original_is_skipped_after_its_copy():
    cursor, original = bound_now({OLD: 0, NEW: 0}), message(1)
    assert cursor.admit(NEW, moved(original))
    assert not cursor.admit(OLD, original)


def test_only_the_excess_of_a_burst_is_delivered_again():
    cursor = bound_now({OLD: 0, NEW: 0})
    burst = [
        replace(message(1), properties={Property.UNIQUE_KEY: str(n)}) for n in range(RECENT_MAX + 2)
    ]
    assert all(cursor.admit(OLD, each) for each in burst)
    assert [each for each in burst if cursor.admit(NEW, moved(each))] == burst[:2]


@pytest.mark.parametrize("skew_s", [-600, 600])
def test_a_binding_is_dated_by_the_clock_of_each_broker_group(skew_s):
    cursor = bound_now({OLD: 0})
    before, after, now = (message(skew_s + since_s) for since_s in (-5, 5, 60))
    cursor.add_queues([NEW])
    cursor.set_clock(NEW.broker_name, now.store_timestamp_ms, now_s=160)
    assert not cursor.admit(NEW, before)
    assert cursor.admit(NEW, after)


def test_a_return_to_the_oldest_message_repeats_none():
    cursor = bound_now({OLD: 0})

    def read(generation, log):
        """Read a whole log, and return the indexes of the delivered messages."""
        base = generation * 10**7
        stored = [replace(each, queue_offset=base + at) for at, each in enumerate(log)]
        return [
            at
            for at, each in enumerate(stored)
            if cursor.advance(OLD, each) and cursor.admit(OLD, each)
        ]

    kept, lost, west, later = (message(since_s) for since_s in (1, 2, 11, 21))
    assert read(0, [kept]) == [0]
    assert read(1, [kept, west]) == [1]
    assert read(2, [kept, west, later]) == [2]
    assert read(3, [kept, lost]) == [1]
    assert read(4, [kept, lost]) == []
