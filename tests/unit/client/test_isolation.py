"""Tests for producer queue selection: isolation of slow broker groups, and order topics."""

import pytest

from dledger.client.cluster.routes import parse_order, topic_route
from dledger.client.producer.accumulator import QueueBuffer, TopicAccumulator
from dledger.client.producer.sender import NO_RESPONSE_S, Isolation, isolation_s
from dledger.errors import RemoteProtocolError
from dledger.model import MessageQueue
from dledger.remoting.bodies.routes import BrokerData, QueueData, TopicRouteData


def route(order="", groups=("broker-a", "broker-b")):
    data = TopicRouteData(
        broker_datas=[BrokerData(broker_name=name, addresses={0: "h:1"}) for name in groups],
        queue_datas=[
            QueueData(broker_name=name, read_queue_count=2, write_queue_count=2) for name in groups
        ],
        order_topic_conf=order,
    )
    return topic_route("t", data)


def test_isolation_time_grows_with_latency():
    waits = [isolation_s(took_s) for took_s in (0.0, 0.5, 0.55, 1.0, 2.0, 3.0, 20.0)]
    assert waits == [0, 0, 2, 5, 6, 10, 30]
    assert isolation_s(NO_RESPONSE_S) == 10


def test_isolation_ends_after_its_duration_or_a_fast_response():
    isolation = Isolation()
    assert isolation.is_free("a", 0.0)
    isolation.record("a", 0.6, now_s=10.0)
    assert not isolation.is_free("a", 11.9)
    assert isolation.is_free("b", 11.9)
    assert isolation.is_free("a", 12.0)
    isolation.record("a", 20.0, now_s=20.0)
    isolation.record("a", 0.01, now_s=21.0)
    assert isolation.is_free("a", 21.0)


def test_selection_prefers_healthy_broker_groups_and_falls_back_to_any():
    preferred = []
    lines = TopicAccumulator("t", conditions=preferred)
    lines.use(route())

    def names(*conditions):
        preferred[:] = conditions
        return {buffer.queue.broker_name for buffer in lines.idle_buffers(99)}

    assert names(lambda name: name == "broker-b", lambda name: True) == {"broker-b"}
    assert names(lambda name: False, lambda name: name == "broker-a") == {"broker-a"}
    assert names(lambda name: False, lambda name: False) == {"broker-a", "broker-b"}
    assert names(lambda name: name == "broker-b") == {"broker-b"}
    for buffer in lines.idle_buffers(99):
        buffer.busy = True
    assert names(lambda name: name == "broker-b", lambda name: True) == set()


def test_idle_queues_are_selected_round_robin_up_to_the_limit():
    lines = TopicAccumulator("t")
    lines.use(route())
    every = lines.idle_buffers(99)
    assert len(every) == 4
    assert lines.idle_buffers(3) == every[:3]
    lines.advance_past(every[0])
    every[0].busy = every[2].busy = True
    assert lines.idle_buffers(3) == [every[1], every[3]]
    lines.settled(every[0])
    assert lines.idle_buffers(3) == [every[1], every[3], every[0]]
    assert lines.idle_buffers(1) == [every[1]]


def test_selection_cost_is_independent_of_the_queue_count():
    asked = []

    def is_fit(name):
        asked.append(name)
        return True

    lines = TopicAccumulator("t", conditions=[is_fit])
    count = 10_000
    lines.use(route(f"broker-a:{count};broker-b:{count}"))
    looked_at = 0

    class CountedLane(QueueBuffer):
        @property
        def busy(self):
            nonlocal looked_at
            looked_at += 1
            return False

        @busy.setter
        def busy(self, _):
            pass

    for place, queue in enumerate(lines._publish.queues):
        lines._spread_buffers[place] = CountedLane(queue)
    assert len(lines.idle_buffers(5)) == 5
    assert sorted(asked) == ["broker-a", "broker-b"]
    assert looked_at == 5


def test_a_queue_buffer_with_pinned_messages_is_ready_only_when_idle():
    lines = TopicAccumulator("t")
    lines.use(route())
    queue = lines.choose(None, None)
    first, second = object(), object()
    lines._pin(first, queue)
    [buffer] = lines.take_ready()
    assert lines.take_ready() == []
    buffer.busy = True
    buffer.waiting.clear()  # as if in flight
    lines._pin(second, queue)
    assert lines.take_ready() == []
    lines.put_back(buffer, [first])
    lines.settled(buffer)
    assert lines.take_ready() == [buffer]
    assert list(buffer.waiting) == [first, second]


def test_an_order_topic_keeps_its_queues_whichever_broker_groups_are_up():
    wanted = [("broker-b", 0), ("broker-a", 0), ("broker-a", 1)]
    for groups in (["broker-a", "broker-b"], ["broker-a"], ["broker-a", "broker-b", "broker-c"]):
        found = route("broker-b:1;broker-a:2", groups)
        assert found.publish_queues == tuple(MessageQueue("t", name, n) for name, n in wanted)
        assert len(found.subscribe_queues) == 2 * len(groups)
    assert len(route("").publish_queues) == 4


@pytest.mark.parametrize("text", ["broker-a", "broker-a:x", ":3", "broker-a:-1", "a:1000000"])
def test_a_malformed_order_configuration_is_rejected(text):
    with pytest.raises(RemoteProtocolError, match="order configuration"):
        parse_order(text)
