"""A restored survivor's queues have no gaps, and keep the messages around them."""

from contextlib import closing

import pytest

from broker.backup import queue_gaps
from broker.backup.completeness import complete
from broker.backup.create import amend_manifest
from broker.backup.manifest import Cut
from broker.backup.replay import replaying
from broker.backup.restore import restore_replica
from broker.cluster.raft_setup import restore_commands
from broker.reading.numbering import Numbering
from broker.replicated import id_ranges, lite_commands, topic_groups
from broker.replicated.commands import (
    encode_commit_offsets,
    encode_entry,
    encode_put_topic,
    encode_raise_level,
)
from broker.replicated.feature_levels import NEWEST, Level
from broker.replicated.lite_table import LiteTable
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from broker.replicated.move_command import MoveBuilder, MovedMessage
from broker.replicated.state_machine import BrokerStateMachine
from dledger.message import Property, decode_stored, encode_properties, encode_stored
from dledger.model import TopicConfig
from store.log.commit_log import CommitLog
from store.state.state_store import StateStore
from tests.unit.broker.test_backup_files import LOG_CONFIG, Replica, segments

OFFSETS = {"before": 1, "within": 3, "after": 5, "done": 6}


def stored(offset):
    return encode_stored(
        topic=b"t",
        queue_id=0,
        flag=0,
        queue_offset=offset,
        physical_offset=0,
        sys_flag=0,
        born_timestamp_ms=0,
        born_host=bytes(8),
        store_timestamp_ms=0,
        store_host=bytes(8),
        reconsume_times=0,
        prepared_transaction_offset=0,
        body=b"%d" % offset,
        properties=encode_properties({Property.LITE_TOPIC: "ab"[offset % 2]}),
    )


def survivor_with(directory, offsets, level):
    """Return a replica whose state has six messages, and whose log has copies of some."""
    replica, sent, moved = Replica(directory), MessagesBuilder(), MoveBuilder()
    sent.add(1, 0, Part(1, [EncodedMessage(stored(offset)) for offset in range(6)]))
    for offset in offsets:
        moved.add(MovedMessage(1, 0, offset, 0, stored(offset)))
    replica.append(1)
    with closing(CommitLog.open(replica.log, LOG_CONFIG)) as log:
        log.append(
            2,
            1,
            encode_put_topic(TopicConfig(name="t", attributes={"keep.until.consumed": "true"})),
        )
        log.append(3, 1, sent.encode(log.offset_end + log.record_header_bytes, 1, lambda *_: 0))
        log.append(4, 1, encode_commit_offsets((name, "t", 0, at) for name, at in OFFSETS.items()))
        log.roll()
        log.append(5, 1, moved.encode(log.offset_end + log.record_header_bytes))
        with closing(StateStore.open(replica.directory / "state")) as store:
            BrokerStateMachine(store).apply(log.read_entries(2, 3, 1 << 20))
            with store.write() as batch:
                id_ranges.add(batch.rows, 3, 1, id_ranges.Ids(1, 1 << 50, 6, 100))
                batch.raise_level(level)
                if level >= Level.DATA_IN_LOG:
                    topic_groups.seed(batch)
                batch.set_applied(5, 1)
    segments(replica.log)[0].unlink()
    replica.snapshot(5, is_trimmed=False)
    return replica


def restored(tmp_path, offsets, level=Level.BASE):
    backup, new = tmp_path / "backup", Replica(tmp_path / "new")
    manifest = survivor_with(tmp_path / "old", offsets, level).back_up(backup)
    amend_manifest(backup, manifest, cut=Cut(0, manifest.last_index, []))
    restore_replica(backup, new.config)
    return new


def test_consumer_groups_continue_across_a_gap(tmp_path, monkeypatch):
    monkeypatch.setattr(queue_gaps, "COMMAND_BYTES", 3 * len(stored(0)))
    new = restored(tmp_path, [0, 1, 4, 5])
    left = {}
    with replaying(new.directory, new.config) as replay:
        for entries in replay.unapplied():
            replay.apply(entries)
        for name in OFFSETS:
            units = replay.store.read_units(1, 0, replay.store.consumer_offset(name, "t", 0), 9)
            left[name] = [int(decode_stored(bytes(replay.log.read(*it[:2]))).body) for it in units]
        assert replay.store.queue_bounds(1, 0) == (6, 10)
    assert left == {"before": [1, 4, 5], "within": [4, 5], "after": [5], "done": []}


@pytest.mark.parametrize("level", [Level.TOPIC_POLICIES, Level.DATA_IN_LOG, NEWEST])
def test_the_offset_of_a_lost_message_names_no_copy(tmp_path, level):
    new = restored(tmp_path, [0, 1, 4, 5], level)
    with replaying(new.directory, new.config) as replay:
        for command in restore_commands(NEWEST, 1_800_000_000_000):
            replay.append(command)
        for entries in replay.unapplied():
            replay.apply(entries)
        numbering = Numbering(replay.store)
        assert replay.store.queue_bounds(1, 0) == (6, 10)
        assert numbering.of_message(1, 0, 7) is None
        assert numbering.position(1, 0, 7) == 6
        assert numbering.of_message(1, 0, numbering.outward(7)) == 7
        assert replay.store.consumer_offset("within", "t", 0) == 8


def test_a_later_restore_misses_nothing_that_the_survivor_had_lost(tmp_path):
    new = restored(tmp_path, [4, 5])
    complete(new.directory, new.config)


def test_purged_messages_stay_out_of_their_lite_topic(tmp_path, monkeypatch):
    replica = Replica(tmp_path)
    replica.append(1)
    topic = TopicConfig(
        name="t", read_queue_count=1, write_queue_count=1, attributes={"message.type": "LITE"}
    )
    with replaying(replica.directory, replica.config) as replay:
        replay.append(encode_raise_level(Level.DATA_IN_LOG))
        replay.append(encode_put_topic(topic))
        queue_gaps._append(replay, (1, 0), 0, [EncodedMessage(stored(n)) for n in range(6)], 1)
        replay.append(encode_entry(lite_commands.SweepLite(1, [("a", 1)], is_purge=True)))
        replay.apply(*replay.unapplied())
        for module in (queue_gaps, lite_commands):
            monkeypatch.setattr(module, "DELETIONS_PER_COMMAND_MAX", 2, raising=False)
        queue_gaps._renumber(replay, topic, (1, 0), [range(2), range(4, 6)], 2)
        replay.apply(*replay.unapplied())
        table = LiteTable(replay.store.rows, 1)
        assert [table.offsets(name, 6, 9) for name in "ab"] == [[8], [7, 9]]
