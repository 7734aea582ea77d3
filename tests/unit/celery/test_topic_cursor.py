"""A mailbox gets each message once when its topic moves to another broker group."""

import time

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


def test_a_new_queue_delivers_what_became_due_after_the_binding():
    cursor = TopicCursor({OLD: 7})
    cursor.add_queues([OLD, NEW])
    assert cursor.positions == {OLD: 7, NEW: 0}
    messages = message(-90), message(-80, due_s=-70), message(-60, due_s=5), message(5)
    assert [cursor.admit(NEW, each) for each in messages] == [False, False, True, True]


def test_copies_of_messages_that_were_read_are_skipped():
    cursor = TopicCursor({OLD: 0})
    *read, unread = [message(second) for second in range(1, 2 * RECENT_MAX)]
    assert all(cursor.admit(OLD, each) for each in read)
    cursor.add_queues([NEW])
    assert [each for each in [*read, unread] if cursor.admit(NEW, each)] == [unread]
    assert not cursor.admit(OLD, unread)
