"""Tests for ordered delivery: one unacked message per queue, and only under a valid lock."""

from dataclasses import dataclass

from dledger.client.consumer.ordering import OrderedBuffer
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.model import MessageQueue

QUEUE = MessageQueue("t", "broker-a", 0)


@dataclass(eq=False)
class Item:
    window: ProcessQueue
    number: int


def line(held=lambda _queue: True):
    window = ProcessQueue(QUEUE, 0, messages_max=10, bytes_max=1000)
    return OrderedBuffer(held), window, [Item(window, number) for number in range(4)]


def test_messages_are_delivered_one_at_a_time_in_order():
    ordered, window, items = line()
    assert ordered.offer(window, items[:2]) is items[0]
    assert ordered.offer(window, items[2:]) is None
    for here, following in zip(items, [*items[1:], None], strict=True):
        assert ordered.take(here)
        assert ordered.has_unacked(QUEUE)
        assert ordered.finish(here) is following
    assert not ordered.has_unacked(QUEUE)
    more = Item(window, 9)
    assert ordered.offer(window, [more]) is more


def test_a_failed_message_blocks_later_messages():
    ordered, window, items = line()
    assert ordered.offer(window, items) is items[0]
    assert ordered.take(items[0])
    ordered.fail(items[0])
    assert not ordered.has_unacked(QUEUE)
    assert ordered.offer(window, []) is None
    assert ordered.take(items[0])
    assert ordered.finish(items[0]) is items[1]


def test_nothing_is_delivered_without_the_queue_lock():
    held = [True]
    ordered, window, items = line(lambda _queue: held[0])
    ordered.offer(window, items)
    held[0] = False
    assert not ordered.take(items[0])
    assert window.dropped, "so that it is taken over anew, from what is committed"
    held[0] = True
    assert not ordered.take(items[0])


def test_dropping_a_process_queue_keeps_only_the_unacked_message():
    ordered, window, items = line()
    ordered.offer(window, items)
    ordered.take(items[0])
    window.dropped = True
    ordered.forget(window)
    assert ordered.has_unacked(QUEUE)
    assert ordered.finish(items[0]) is None
    assert not ordered.has_unacked(QUEUE)
