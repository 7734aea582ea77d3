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


def test_a_further_forced_switch_repeats_no_message():
    cursor = bound_now({OLD: 0})

    def read(switched_s, log):
        switched_ms = switched_s and message(switched_s).store_timestamp_ms
        return [each for each in log if cursor.advance(OLD, each, switched_ms)]

    def stored(first_offset, *times_s):
        return [replace(message(s), queue_offset=at) for at, s in enumerate(times_s, first_offset)]

    kept, lost, west, later = stored(0, 1), stored(1, 2, 3), stored(1, 11, 12), stored(3, 21)
    assert read(0, kept) == kept
    assert read(10, kept + west) == west
    assert read(20, kept + west + later) == later
    assert read(30, kept + west + later) == []
    assert read(40, kept + lost) == lost
    assert read(50, kept + lost) == []


def test_a_further_forced_switch_repeats_nothing_in_a_mailbox_that_was_behind_at_the_first():
    cursor = bound_now({OLD: 0})
    kept, *west = (replace(message(s), queue_offset=at) for at, s in enumerate((1, 11, 12)))
    first_ms, second_ms = (message(s).store_timestamp_ms for s in (10, 20))
    assert all(cursor.advance(OLD, each, first_ms) for each in (kept, *west))
    assert not any(cursor.advance(OLD, each, second_ms) for each in west)
