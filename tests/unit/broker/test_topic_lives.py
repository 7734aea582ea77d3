"""Where consumers stand in a topic that is created again, and in queues that come later."""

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
from tests.support.machine import Machine


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    yield made
    made.store.close()


def topic(name="t", queues=2, **changes):
    config = TopicConfig(name=name, read_queue_count=queues, write_queue_count=queues, **changes)
    return encode_put_topic(config)


def messages(machine, queue_id, count, name="t"):
    """A command that stores messages at the end of a queue, as a leader makes it."""
    topic_id = machine.store.topic(name).topic_id
    builder = MessagesBuilder()
    builder.add(topic_id, queue_id, Part(topic_id, [EncodedMessage(bytes(100), 1, b"")] * count))
    first = machine.store.queue_bounds(topic_id, queue_id)[1]
    return bytes(builder.encode(4096, 123, lambda *_: first))


def bounds(machine, queue_count=2, name="t"):
    topic_id = machine.store.topic(name).topic_id
    return [machine.store.queue_bounds(topic_id, number) for number in range(queue_count)]


def test_queues_of_a_topic_created_again_begin_behind_the_old_ones(machine):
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


def test_a_queue_that_comes_back_later_begins_behind_the_old_one_too(machine):
    machine.apply(topic())
    machine.apply(messages(machine, 1, 1))
    machine.apply(encode_delete_topic("t"), topic(queues=1), topic(queues=2))
    assert bounds(machine) == [(0, 0), (32, 32)]
    assert topic_generations.first_offset(machine.store.rows, "t", 1) == 32
    assert topic_generations.first_offset(machine.store.rows, "t", 2) == 0


def test_the_groups_of_the_old_life_are_remembered(machine):
    machine.apply(topic())
    machine.apply(messages(machine, 0, 5))
    machine.apply(encode_commit_offsets([("g", "t", 0, 5), ("h", "t", 0, 5)]))
    machine.apply(encode_delete_topic("t"), encode_delete_group("h"), topic())
    assert topic_generations.lives_of(machine.store.rows, "t").groups == ["g"]
    assert machine.store.consumer_offsets("g") == {}
    machine.apply(encode_delete_topic("t"))
    assert topic_generations.lives_of(machine.store.rows, "t").groups == [], "only of the last life"


def test_before_all_replicas_know_of_it_everything_is_as_it_was(tmp_path):
    machine = Machine(tmp_path, level=0)
    machine.apply(topic())
    machine.apply(messages(machine, 0, 5))
    machine.apply(encode_delete_topic("t"), topic())
    assert bounds(machine) == [(0, 0), (0, 0)]
    machine.store.close()


def test_the_oldest_of_too_many_deleted_topics_is_forgotten(machine, monkeypatch):
    monkeypatch.setattr(topic_generations, "LIVES_MAX", 2)
    for name in ("c", "b", "a"):
        machine.apply(topic(name))
        machine.apply(messages(machine, 0, 1, name))
        machine.apply(encode_delete_topic(name))
    machine.apply(topic("a"), topic("b"), topic("c"))
    assert [bounds(machine, 1, name) for name in "abc"] == [[(32, 32)], [(32, 32)], [(0, 0)]]


def test_topics_that_are_gone_for_long_are_forgotten_before_those_that_came_back(
    machine, monkeypatch
):
    monkeypatch.setattr(topic_generations, "LIVES_MAX", 2)
    names = ("back", "gone", "last")
    for name in names:
        machine.apply(topic(name))
        machine.apply(messages(machine, 0, 1, name))
    machine.apply(encode_delete_topic("back"), topic("back"))
    machine.apply(encode_delete_topic("gone"), encode_delete_topic("last"))
    starts = [topic_generations.first_offset(machine.store.rows, name, 0) for name in names]
    assert starts == [32, 0, 32]
