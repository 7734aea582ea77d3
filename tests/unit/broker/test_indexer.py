"""Sealing, deleting and rebuilding the message index."""

import os
from random import Random
from types import SimpleNamespace

import pytest

from broker.disk import indexer
from broker.disk.indexer import Indexer, rebuild_file, recover_index
from broker.replicated.commands import encode_put_topic
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from dledger.model import TopicConfig
from dledger.runtime import start_progress
from jepsen_tests.bit_flips import flip_bit
from store.state import index_buffer, keys, message_index
from store.state.index_file import IndexRebuildingError
from store.state.state_store import StateStore
from tests.support.state_machine import ListLog, Machine, content, find_by_key
from tests.support.workers import InlineMaintenance

COUNT = 50


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A state with 50 messages, one per entry, in four index files and a buffer."""
    monkeypatch.setattr(index_buffer, "ENTRIES_MAX", 10)
    monkeypatch.setattr(indexer, "ENTRIES_PER_READ", 4)
    made = Machine(tmp_path)
    made.apply(encode_put_topic(TopicConfig(name="t")))
    for number in range(COUNT):
        builder = MessagesBuilder()
        builder.add(1, 0, Part(1, [EncodedMessage(bytes(100), 0, b"id-%d" % number)]))
        made.apply(builder.encode(1000 * number, 1000 * number, lambda *_, n=number: n))
    made.store.index.seal()
    made.store.flush()
    assert len(files(made)) == 4
    yield made
    made.store.close()


def files(machine):
    return sorted(machine.store.index.directory.iterdir())


def indexed(store):
    found = [find_by_key(store, 1, f"id-{number}", unique=True) for number in range(COUNT)]
    assert all(len(offsets) == 1 for offsets in found)
    return content(store), found


def service(machine, log, free_bytes=1 << 30):
    log.subscribe_durable = lambda _callback: None
    fs = SimpleNamespace(free_bytes=lambda _path: free_bytes)
    return Indexer(log, machine.store, InlineMaintenance(), fs, 1000)


def test_a_restart_reads_only_the_entries_after_the_last_file(machine):
    before, sealed = indexed(machine.store), machine.store.index.files[-1].last_index
    machine.store.close(clean=False)
    machine.store = StateStore.open(machine.path, boot_id=lambda: "b")
    unreadable = [entry._replace(body=b"") for entry in machine.log[:sealed]]
    recover_index(ListLog(unreadable + machine.log[sealed:]), machine.store)
    assert indexed(machine.store) == before


def test_a_rebuild_reports_its_progress_up_to_the_total(machine, monkeypatch, caplog):
    monkeypatch.setattr(indexer, "PROGRESS_S", 0)
    machine.store.index.close()
    files(machine)[1].unlink()
    machine.reopen()
    reports = [found for line in caplog.messages if (found := start_progress.parse_progress(line))]
    assert 0 < reports[0].done < reports[-1].done == reports[-1].total < COUNT


@pytest.mark.parametrize("damage", ["deleted", "empty", "garbage", "truncated"])
@pytest.mark.parametrize("numbers", [[0], [1], [3], [0, 2], [0, 1, 2, 3]])
def test_lost_index_files_are_rebuilt_from_the_log(machine, numbers, damage):
    before, paths = indexed(machine.store), files(machine)
    machine.store.index.close()
    for number in numbers:
        path = paths[number]
        left = {"empty": b"", "garbage": b"\x55" * 20_000, "truncated": path.read_bytes()[:8192]}
        path.unlink()
        if damage != "deleted":
            path.write_bytes(left[damage])
    machine.reopen()
    assert indexed(machine.store) == before


def test_a_damaged_unit_is_never_returned(machine):
    before, path = indexed(machine.store), files(machine)[1]
    unit = machine.store.read_unit_bytes(1, 0, 12, 1)
    machine.store.index.close()
    path.write_bytes(path.read_bytes().replace(unit, bytes(keys.UNIT_BYTES)))
    with pytest.raises(IndexRebuildingError):
        machine.store.read_units(1, 0, 12, 1)
    machine.reopen()
    assert indexed(machine.store) == before


async def rebuild(machine, log):
    index = machine.store.index
    [damaged] = [file for file in index.readers if file.is_damaged]
    await rebuild_file(log, index, damaged, InlineMaintenance())


@pytest.mark.parametrize("is_open", [False, True])
async def test_no_flipped_bit_changes_what_is_read(machine, is_open):
    before, path, random = indexed(machine.store), files(machine)[1], Random(1)
    for _ in range(60):
        if not is_open:
            machine.store.index.close()
        flip_bit(path, random)
        try:
            assert indexed(machine.store) == before
        except IndexRebuildingError:
            await rebuild(machine, ListLog(machine.log))
            assert indexed(machine.store) == before
    assert machine.store.index.rebuilt_count > 30


async def test_a_file_is_rebuilt_from_the_entries_that_the_log_still_has(machine):
    index, queue = machine.store.index, (1, 0)
    units = index.read(queue, 0, COUNT)
    index.readers[0].set_damaged("test")
    await rebuild(machine, ListLog(machine.log[6:]))  # without four messages
    assert next(index.extents(queue, 0, COUNT)).first == 4
    assert index.read(queue, 4, COUNT) == units[4 * keys.UNIT_BYTES :]


def test_the_files_of_a_release_without_page_checksums_are_rebuilt(machine):
    before = indexed(machine.store)
    machine.store.index.close()
    for path in files(machine):
        os.truncate(path, path.stat().st_size // 4096 * 4096)
    machine.reopen()
    assert indexed(machine.store) == before
    assert all(path.stat().st_size % 4096 for path in files(machine))


def test_a_file_from_another_history_is_rebuilt(machine):
    log = [entry._replace(term=2) if entry.index > 30 else entry for entry in machine.log]
    machine.reopen(log)
    assert all(each.last_term == 2 for each in machine.store.index.files if each.last_index > 30)
    indexed(machine.store)


async def test_a_file_is_deleted_with_the_last_of_its_entries(machine):
    last_index = machine.store.index.files[1].last_index
    await service(machine, ListLog(machine.log[last_index - 1 :])).run_once()
    assert len(files(machine)) == 3
    assert machine.store.read_units(1, 0, last_index - 3, 1)  # the message in that entry
    await service(machine, ListLog(machine.log[last_index:])).run_once()
    assert len(files(machine)) == 2


async def test_a_buffer_stays_in_memory_while_the_disk_is_nearly_full(machine):
    before = indexed(machine.store)
    machine.store.index.roll(machine.store.applied_index + 1)
    await service(machine, ListLog(machine.log), free_bytes=1001).run_once()
    assert (len(files(machine)), indexed(machine.store)) == (4, before)
    await service(machine, ListLog(machine.log)).run_once()
    assert (len(files(machine)), indexed(machine.store)) == (5, before)


def test_duplicates_are_looked_up_only_among_recent_messages(machine, monkeypatch):
    def recent():
        return [n for n in range(COUNT) if machine.store.find_recent(1, f"id-{n}")]

    assert recent() == list(range(COUNT))
    monkeypatch.setattr(message_index, "RECENT_BYTES", 0)
    assert recent() == list(range(COUNT)), "all are within two minutes"
    monkeypatch.setattr(message_index, "RECENT_MS", 10_000)
    assert recent() == list(range(31, COUNT))
