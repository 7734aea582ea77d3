"""The part of a log that a forced switch has lost, and the messages in it."""

import asyncio
import errno
import json
from types import SimpleNamespace

import pytest

from broker.config import TimersSection
from broker.disk.join_marker import (
    FormerData,
    Joining,
    begin_rejoining,
    finish_rejoining,
    read_joining,
)
from broker.replicated.command_types import CommandType
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import IdRow, MoveIds
from broker.replicated.messages_command import HEAD, RUN
from broker.replicated.metadata_commands import DeleteQueue
from broker.replicated.move_command import MoveBuilder, MovedMessage
from broker.replicated.pending_outputs import (
    PIECE_BYTES,
    CompleteInput,
    Destination,
    OutputsForwarded,
    attached_outputs,
)
from broker.replicated.timer_commands import deliver_prefix
from broker.sites.export import export
from broker.sites.lost_history import _changes
from broker.sites.lost_messages import LostMessage, LostMessages, first_lost_index
from cli.streams.message_parser import MessageParser
from dledger.dedup import DIGEST_ID_PREFIX
from dledger.errors import Corruption, CorruptRecordError, DiskFullError
from dledger.group_origin import ForcedSwitch, GroupOrigin, LogPosition
from dledger.message import ReceivedMessage, encode_stored
from dledger.raft.membership import Superseded
from dledger.remoting.bodies.dedup import Output, OutputSet
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.remoting.bodies.migration import encode_body
from store.log.record import HEADER_BYTES, LogEntry
from store.state.keys import UNIT
from store.state.timer_rows import timer_key

NO_OP = b"\x01"
NO_ROWS = SimpleNamespace(scan=lambda *_arguments, **_options: [], get=lambda *_arguments: None)
NO_STATE = SimpleNamespace(rows=NO_ROWS, applied_index=0, groups_in=lambda _topic: [])
CONFIG = SimpleNamespace(broker_name="broker-a", timers=TimersSection())


class Log:
    def __init__(self, entries, first_index=1, offset_min=0):
        self._entries = [
            LogEntry(index, term, body, bytes(HEADER_BYTES))
            for index, (term, body) in enumerate(entries, first_index)
        ]
        self.first_index, self.last_index = first_index, self._entries[-1].index
        self.offset_min = offset_min

    def read_entries(self, first, count_max, _bytes_max):
        return self._entries[first - self.first_index :][:count_max]


class DamagedLog(Log):
    def __init__(self, damaged, *arguments, **options):
        super().__init__(*arguments, **options)
        self._damaged = damaged

    def read_entries(self, *arguments):
        entries = super().read_entries(*arguments)
        if any(entry.index == self._damaged for entry in entries):
            raise CorruptRecordError("log", 0, Corruption.BAD_CHECKSUM)
        return entries


def switch(term, index, commit_index, physical_offset=0):
    return ForcedSwitch(1, LogPosition(term, index, commit_index), physical_offset, ())


@pytest.mark.parametrize(
    ("kept", "first_lost"),
    [
        ([(2, 4, 1)], 5),
        ([(2, 9, 3)], 6),  # the kept log has more entries of term 2, which were overwritten here
        ([(3, 7, 3)], 4),  # this log lacks term 3, so only the commit index is sure
        ([(4, 7, 7)], 8),
        ([(1, 4, 4)], 3),  # a power failure lost committed entries here, and term 2 replaced them
        ([(3, 7, 7)], 6),
        ([(4, 7, 7), (1, 2, 2)], 3),
    ],
)
def test_the_lost_entries_begin_after_the_last_one_that_is_surely_kept(kept, first_lost):
    log = Log([(term, NO_OP) for term in (1, 1, 2, 2, 2, 4, 4)])
    assert first_lost_index(log, [switch(*each) for each in kept]) == first_lost


@pytest.mark.parametrize("keeps_all", [False, True])
def test_an_overruled_switch_loses_the_uncommitted_entries_that_it_kept(keeps_all):
    """The old site elected a leader without entry 3. The new one acknowledged a retry of it."""
    log = Log([(term, NO_OP) for term in (1, 1, 1, 2, 2)])
    overruled = ForcedSwitch(1, LogPosition(1, 3, 2), 300, (), unsure_bytes=100)
    later = ForcedSwitch(2, LogPosition(2, 4, 4), 400, (), keeps_all=keeps_all)
    own, successor = GroupOrigin(switches=(overruled,)), GroupOrigin(switches=(later,))
    switches = Superseded(0, None, own, successor).switches
    assert first_lost_index(log, switches) == 3
    assert switches[0].physical_offset == 200
    assert first_lost_index(log, Superseded(0, None, GroupOrigin(), own).switches) == 4


def stored_at(physical_offset):
    numbers = ("queue_id", "flag", "queue_offset", "sys_flag", "reconsume_times")
    times = ("born_timestamp_ms", "store_timestamp_ms", "prepared_transaction_offset")
    return encode_stored(
        **dict.fromkeys(numbers + times, 0),
        topic=b"t",
        physical_offset=physical_offset,
        born_host=bytes(8),
        store_host=bytes(8),
        body=b"%d" % physical_offset,
        properties=b"",
    )


def moved(*physical_offsets):
    command = MoveBuilder()
    for at in physical_offsets:
        command.add(MovedMessage(1, 0, at, 0, stored_at(at)))
    return command.encode(0)


def delivered(original):
    stored = bytes(stored_at(original))
    head = HEAD.pack(CommandType.MESSAGES, 1, 0, 1, 1, 0, 0) + RUN.pack(1, 0, 0, 1)
    return (
        deliver_prefix([timer_key(0, original)])
        + head
        + UNIT.pack(original, len(stored), 0)
        + stored
    )


def test_a_delivery_is_exported_only_if_its_lost_original_was_deleted():
    log = Log([(2, delivered(at)) for at in (99, 100, 500)], first_index=50, offset_min=500)
    lost = LostMessages(log, NO_STATE, [switch(2, 10, 10, physical_offset=100)], CONFIG)
    assert [each.message.body for batch in lost.batches() for each in batch] == [b"100"]


def test_a_moved_message_is_exported_once_if_its_lost_original_was_deleted():
    log = Log([(2, moved(99, 100, 499)), (2, moved(100, 500))], first_index=50, offset_min=500)
    lost = LostMessages(log, NO_STATE, [switch(2, 10, 10, physical_offset=100)], CONFIG)
    assert [each.message.body for batch in lost.batches() for each in batch] == [b"100", b"499"]


@pytest.mark.parametrize(("term", "bodies"), [(2, [b"300"]), (3, [b"100", b"300"])])
def test_a_moved_message_is_exported_if_it_may_have_overwritten_a_kept_entry(term, bodies):
    log = Log([(term, moved(99, 100, 300))], first_index=50, offset_min=500)
    forced = ForcedSwitch(1, LogPosition(2, 12, 10), 300, (), unsure_bytes=200)
    lost = LostMessages(log, NO_STATE, [forced], CONFIG)
    assert [each.message.body for batch in lost.batches() for each in batch] == bodies


def test_a_moved_message_keeps_its_deduplication_id_but_gets_no_imported_one():
    own = IdRow(1, 0, 1000, b"a" * 16, physical_offset=100, sizes=(99,))
    imported = IdRow(1, 0, 1000, b"b" * 16, physical_offset=300, sizes=(99,), broker_name="other")
    ids = encode_entry(MoveIds(0, [own, imported], 11, 50))
    log = Log([(2, moved(100, 300)), (2, ids)], first_index=50, offset_min=500)
    lost = LostMessages(log, NO_STATE, [switch(2, 10, 10, physical_offset=100)], CONFIG)
    found = [each.dedup_id for batch in lost.batches() for each in batch]
    assert found == [DIGEST_ID_PREFIX + own.digests.hex(), ""]


def test_moved_messages_are_exported_in_the_order_of_their_queue():
    log = Log([(2, moved(300, 301)), (2, moved(100, 400))], first_index=50, offset_min=500)
    lost = LostMessages(log, NO_STATE, [switch(2, 10, 10, physical_offset=100)], CONFIG)
    bodies = [each.message.body for batch in lost.batches() for each in batch]
    assert bodies == [b"100", b"300", b"301", b"400"]


@pytest.mark.parametrize("damaged", range(50, 57))
def test_a_damaged_entry_does_not_keep_the_others_from_being_exported(damaged):
    entries = [(2 + (index > 52), moved(index + 100)) for index in range(50, 57)]
    log = DamagedLog(damaged, entries, first_index=50, offset_min=500)
    lost = LostMessages(log, NO_STATE, [switch(2, 51, 51, physical_offset=100)], CONFIG)
    found = [int(each.message.body) - 100 for batch in lost.batches() for each in batch]
    assert found == [index for index in range(52, 57) if index != damaged]
    assert lost.damaged >= {damaged} - {50, 51}


@pytest.mark.parametrize(("offset_min", "ids"), [(100, []), (500, ["other", "large"])])
def test_outputs_that_follow_the_state_are_exported_unless_they_were_forwarded(offset_min, ids):
    def completed(topic, dedup_id, body=b""):
        outputs = OutputSet("g", b"mark", 1000, [Output(topic, 0, dedup_id, 0, 0, "", body)])
        pieces = attached_outputs(Destination("broker-b", topic), encode_body(outputs))
        return encode_entry(CompleteInput(0, pieces))

    large = bytes(2 * PIECE_BYTES)
    bodies = [completed("u", "other"), completed("t", "forwarded"), completed("t", "large", large)]
    bodies.append(encode_entry(OutputsForwarded(Destination("broker-b", "t"), 2)))
    log = Log([(2, body) for body in bodies], first_index=50, offset_min=offset_min)
    lost = LostMessages(log, NO_STATE, [switch(2, 10, 10, physical_offset=100)], CONFIG)
    found = [each for batch in lost.batches() for each in batch]
    assert [each.dedup_id for each in found] == ids
    assert all(each.message.body == large for each in found[1:])


def test_a_crash_while_the_former_data_is_moved_aside_does_not_lose_the_new_identity(tmp_path):
    configuration = GroupConfiguration(index=9, term=3, next_incarnation=8, members=())
    joining = Joining("broker-a-0", 7, configuration)
    former = FormerData("1", 7)
    for name in ("old-1/log", "state"):  # the log was moved before the crash
        (tmp_path / name).mkdir(parents=True)
    begin_rejoining(tmp_path, joining, former)
    assert finish_rejoining(tmp_path) == tmp_path / "old-1"
    assert finish_rejoining(tmp_path) is None
    assert read_joining(tmp_path) == Joining("broker-a-0", 7, configuration, former=former)
    assert {path.name for path in tmp_path.iterdir()} == {"old-1", "join"}
    assert {path.name for path in (tmp_path / "old-1").iterdir()} == {"log", "state"}


def lines_of(directory, *changes):
    """Export messages that have the same message ID, and return the lines."""
    fields = {"topic": "t", "body": b"", "properties": {"UNIQ_KEY": "AB"}}
    batch = [LostMessage(ReceivedMessage(**fields, **each)) for each in changes]
    asyncio.run(
        export(
            SimpleNamespace(damaged=set(), changes=[], batches=lambda: [batch]),
            directory / "exported",
            0,
        )
    )
    return (directory / "exported" / "t.jsonl").read_bytes().splitlines()


def test_only_a_commit_and_its_half_message_share_a_deduplication_id(tmp_path):
    lines = lines_of(
        tmp_path,
        {"physical_offset": 100},
        {"physical_offset": 200},
        {"physical_offset": 300, "prepared_transaction_offset": 200},
    )
    first, half, commit = (json.loads(line)["dedup_id"] for line in lines)
    assert first != half == commit


def test_an_exported_message_keeps_its_flag(tmp_path):
    [line] = lines_of(tmp_path, {"flag": -7})
    assert MessageParser(topic="t", is_json=True).read(line).message.flag == -7


def test_topics_with_the_longest_names_get_files_of_their_own(tmp_path):
    topics = ["%RETRY%".ljust(254, "g") + last for last in "12"]
    batch = [LostMessage(ReceivedMessage(topic=topic, body=b"")) for topic in topics]
    asyncio.run(
        export(
            SimpleNamespace(damaged=set(), changes=[], batches=lambda: [batch]),
            tmp_path / "exported",
            0,
        )
    )
    files = (tmp_path / "exported" / "failed").iterdir()
    assert sorted(json.loads(path.read_text())["topic"] for path in files) == topics


def test_an_export_that_fills_the_disk_frees_it_again(tmp_path):
    def batches():
        yield [LostMessage(ReceivedMessage(topic="t", body=b""))]
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(DiskFullError) as caught:
        asyncio.run(export(SimpleNamespace(batches=batches), tmp_path / "exported", 0))
    assert not list(tmp_path.iterdir())
    assert str(tmp_path / "exporting") in str(caught.value)


@pytest.mark.parametrize(("group_only", "kind"), [(False, "task queue"), (True, "consumer group")])
def test_a_lost_deletion_names_what_it_has_deleted(group_only, kind):
    [change] = _changes(encode_entry(DeleteQueue("q", if_empty=False, group_only=group_only)))
    assert change.text == f"deleted {kind} q"
