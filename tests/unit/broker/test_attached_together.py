"""The attached commands of an entry have the same effect together as one by one."""

import random

import pytest

from broker.replicated import state_machine
from broker.replicated.attached_offsets import attached_offset
from broker.replicated.dedup_table import IdRow, attached_ids
from broker.replicated.pending_outputs import CompleteInput
from broker.replicated.pop_commands import (
    Ack,
    Change,
    ChangeVisibility,
    attached_ack,
    attached_final_ack,
)
from broker.replicated.pop_table import pack_bits
from store.state.feature_tables import DEDUP_IDS, POP
from store.state.write_batch import ConsumerOffset
from tests.support.pop_queue import PopQueue

COUNT = 60


def states(path, seed, attach):
    """Yield the state after each of several entries with acknowledgements, ids and an offset."""
    path.mkdir()
    queue, choices, runs = PopQueue(path, COUNT), random.Random(seed), {}
    while len(runs) < COUNT:
        choice, key = queue.pop(count_max=choices.choice([1, 5, 20]))
        runs.update((message.offset, key) for message in choice.messages)
    changes = [Change("g", "t", 0, runs[at], at, 500) for at in choices.sample(range(COUNT), 8)]
    queue.machine.apply(ChangeVisibility(1, changes))
    for number in range(5):
        commands = []
        for offset in choices.choices(range(COUNT), k=30):
            ack = Ack("g", "t", 0, runs[offset], pack_bits(1 << offset - runs[offset].start))
            topic_id, window_ms = queue.topic.topic_id + offset % 2, 10 ** choices.randint(3, 5)
            row = IdRow(topic_id, 0, window_ms, choices.randbytes(16))
            commands += [attached_ids(row), attach(ack)]
        if number == 4:
            commands.insert(30, attached_offset(ConsumerOffset("g", "t", 0, COUNT)))
        queue.machine.apply(CompleteInput(2, commands))
        yield [queue.rows.scan(table, b"", limit=1000) for table in (POP, DEDUP_IDS)]
        yield queue.consumer_offset("g", "t", 0)


@pytest.mark.parametrize("attach", [attached_ack, attached_final_ack])
@pytest.mark.parametrize("seed", range(3))
def test_together_equals_one_by_one(tmp_path, monkeypatch, seed, attach):
    def one_by_one(batch, commands, effects):
        for each in commands:
            apply_attached(batch, [each], effects)

    apply_attached = state_machine.apply_attached
    together = list(states(tmp_path / "together", seed, attach))
    monkeypatch.setattr(state_machine, "apply_attached", one_by_one)
    assert all(together[0]) and together == list(states(tmp_path / "singly", seed, attach))
