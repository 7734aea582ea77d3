"""Tests for topic generations: queue offsets continue when a topic is re-created."""

import msgspec
import pytest

from broker.replicated import topic_generations
from broker.replicated.commands import (
    encode_commit_offsets,
    encode_delete_group,
    encode_delete_topic,
    encode_put_topic,
)
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from dledger.model import TopicConfig
from store.state.feature_tables import TOPIC_GENERATIONS
from tests.support.state_machine import Machine


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    yield made
    made.store.close()


def topic(name="t", queues=2, **changes):
    config = TopicConfig(name=name, read_queue_count=queues, write_queue_count=queues, **changes)
    return encode_put_topic(config)


def messages(machine, queue_id, count, name="t"):
    """Encode a command that appends messages to a queue, as a leader would."""
    topic_id = machine.store.topic(name).topic_id
    builder = MessagesBuilder()
    builder.add(topic_id, queue_id, Part(topic_id, [EncodedMessage(bytes(100), 1, b"")] * count))
    first = machine.store.queue_bounds(topic_id, queue_id)[1]
    return bytes(builder.encode(4096, 123, lambda *_: first))


def bounds(machine, queue_count=2, name="t"):
    topic_id = machine.store.topic(name).topic_id
    return [machine.store.queue_bounds(topic_id, number) for number in range(queue_count)]


def test_queues_of_a_recreated_topic_start_after_the_old_offsets(machine):
    machine.apply(topic())
    machine.apply(messages(machine, 0, 33))
    machine.apply(encode_delete_topic("t"), topic())
    assert bounds(machine) == [(64, 64), (0, 0)], "queue 1 never held a message"
    machine.apply(messages(machine, 0, 40))
    machine.reopen()
    assert bounds(machine) == [(64, 104), (0, 0)]
    units = machine.store.read_units(machine.store.topic("t").topic_id, 0, 64, 99)
    assert len(units) == 40
    machine.apply(encode_delete_topic("t"), topic())
    assert bounds(machine) == [(128, 128), (0, 0)], "also the third time"


def test_a_queue_added_back_later_also_starts_after_its_old_offsets(machine):
    machine.apply(topic())
    machine.apply(messages(machine, 1, 1))
    machine.apply(encode_delete_topic("t"), topic(queues=1), topic(queues=2))
    assert bounds(machine) == [(0, 0), (32, 32)]
    assert topic_generations.first_offset(machine.store.rows, "t", 1) == 32
    assert topic_generations.first_offset(machine.store.rows, "t", 2) == 0


def test_consumer_groups_of_the_previous_generation_are_recorded(machine):
    machine.apply(topic())
    machine.apply(messages(machine, 0, 5))
    machine.apply(encode_commit_offsets([("g", "t", 0, 5), ("h", "t", 0, 5)]))
    machine.apply(encode_delete_topic("t"), encode_delete_group("h"), topic())
    assert topic_generations.generation_of(machine.store.rows, "t").groups == ["g"]
    assert machine.store.consumer_offsets("g") == {}
    machine.apply(encode_delete_topic("t"))
    assert topic_generations.generation_of(machine.store.rows, "t").groups == [], (
        "only of the last life"
    )


def test_at_level_0_a_recreated_topic_starts_at_offset_zero(tmp_path):
    machine = Machine(tmp_path, level=0)
    machine.apply(topic())
    machine.apply(messages(machine, 0, 5))
    machine.apply(encode_delete_topic("t"), topic())
    assert bounds(machine) == [(0, 0), (0, 0)]
    machine.store.close()


def test_the_oldest_deleted_topic_is_evicted_at_the_limit(machine, monkeypatch):
    monkeypatch.setattr(topic_generations, "GENERATIONS_MAX", 2)
    for name in ("c", "b", "a"):
        machine.apply(topic(name))
        machine.apply(messages(machine, 0, 1, name))
        machine.apply(encode_delete_topic(name))
    machine.apply(topic("a"), topic("b"), topic("c"))
    assert [bounds(machine, 1, name) for name in "abc"] == [[(32, 32)], [(32, 32)], [(0, 0)]]


def test_deleted_topics_are_evicted_before_recreated_topics(machine, monkeypatch):
    monkeypatch.setattr(topic_generations, "GENERATIONS_MAX", 2)
    names = ("back", "gone", "last")
    for name in names:
        machine.apply(topic(name))
        machine.apply(messages(machine, 0, 1, name))
    machine.apply(encode_delete_topic("back"), topic("back"))
    machine.apply(encode_delete_topic("gone"), encode_delete_topic("last"))
    starts = [topic_generations.first_offset(machine.store.rows, name, 0) for name in names]
    assert starts == [32, 0, 32]


@pytest.mark.parametrize(("level", "field_count"), [(4, 3), (5, 5)])
def test_only_the_newest_level_records_the_settings_of_a_deleted_topic(
    tmp_path, level, field_count
):
    machine = Machine(tmp_path, level=level)
    machine.apply(topic(attributes={"retention.ms": "-1", "exchange.awaits": "broker-b"}))
    machine.apply(messages(machine, 0, 1))
    machine.apply(encode_delete_topic("t", 77))
    row = msgspec.msgpack.decode(machine.store.rows.get(TOPIC_GENERATIONS, b"t"))
    assert len(row) == field_count
    assert all(settings["attributes"] == {"retention.ms": "-1"} for settings in row[3:4])
    machine.store.close()
