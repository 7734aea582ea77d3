"""Deduplication ids in the log: compaction, catch-up, backups, damage, upgrades and limits."""

import asyncio
from unittest import mock

import pytest
from msgspec.structs import replace

from broker.append.appender import Attached
from broker.dedup import limit, log_rows
from broker.dedup.admission import Lookup
from broker.dedup.peers import PeerUnavailableError
from broker.dedup.table import ENTRIES_PER_ITERATION, IDS_PER_STEP, Prefetched, digests_of
from broker.disk import compaction, id_indexer, state_repair
from broker.replicated import dedup_table, id_ranges
from broker.replicated.commands import (
    encode_delete_topic,
    encode_entry,
    encode_put_topic,
    encode_raise_level,
)
from broker.replicated.feature_levels import NEWEST
from dledger.attributes import DEDUP_WINDOW_MS
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.errors import FlowControlError
from dledger.message import encode_batch_element, encode_properties
from dledger.model import TopicConfig
from dledger.remoting.headers import SendMessageHeaderV2
from store.state import id_index
from tests.integration.broker.test_backup import back_up, base_of, restored_group
from tests.integration.broker.test_delayed_bodies import DAY_S, SEGMENT, running
from tests.integration.broker.test_delays import crash
from tests.support.brokers import InspectableBroker, make_leader
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def small_files(monkeypatch):
    monkeypatch.setattr(id_index, "BUFFER_IDS", 16)
    monkeypatch.setattr(id_indexer, "SMALL_FILE_IDS", 0)
    monkeypatch.setattr(id_indexer, "INTERVAL_S", 0.02)
    monkeypatch.setattr(id_ranges, "RANGE_BYTES_MIN", 2000)
    monkeypatch.setattr(compaction, "COMMAND_BYTES", 700)


async def set_window(group, days, topic="t"):
    attributes = {DEDUP_WINDOW_MS: str(days * DAY_S * 1000)}
    config = replace(group.leader.store.topic(topic), attributes=attributes)
    await group.leader.raft.submit(encode_put_topic(config))


async def send(client, names, topic="t"):
    """Send a message for each id, and return the queue offsets in the responses."""
    offsets = []
    async with asyncio.timeout(60):
        for name in names:
            properties = {DEDUP_ID_PROPERTY: str(name)}
            while (answer := await client.send(topic, bytes(500), properties=properties)).code:
                assert "still being loaded" in answer.remark
                await asyncio.sleep(0.01)
            offsets.append(int(answer.ext["queueOffset"]))
    return offsets


async def restart(group, broker):
    back = group.brokers[broker.config.replica_id] = InspectableBroker(
        broker.config, clock=group.clock
    )
    await back.start()
    return back


def id_count(broker):
    return dedup_table.id_count(broker.store.rows)


def is_written(broker):
    """Return whether all parts are files and no merge is due. The first file never grows."""
    ids = broker.store.ids
    is_due = id_indexer.next_merge(ids.parts[1:], lambda *_: True, lambda _: False, 1 << 30)
    return ids.parts == ids.files != [] and not is_due


def flip_bits(broker):
    for file in broker.store.ids.files:
        data = file.path.read_bytes()
        file.path.write_bytes(data[:128] + bytes(byte ^ 1 for byte in data[128:]))


async def test_ids_outlive_their_segments_until_their_window_ends(tmp_path):
    async with running(tmp_path) as group:
        await send(group.client, range(100), "busy")  # with the default window of one day
        await set_window(group, 10)
        first = await send(group.client, range(200))
        for _ in range(2):
            await group.turn_log_over()
            await group.everywhere(lambda broker: id_count(broker) == 200, "each counts once")
        await group.everywhere(lambda broker: broker.log.size_bytes < 2 * SEGMENT, "a small log")
        assert await send(group.client, range(200)) == first

        await crash(group.brokers, group.leader)
        await group.connect()
        assert await send(group.client, range(200)) == first
        await group.skip(3)
        await group.everywhere(lambda broker: not id_count(broker), "all have expired")
        await group.everywhere(lambda broker: not broker.store.ids.files, "the files are deleted")
        left = group.leader.store.rows.scan("dedup_ids", b"")
        assert {key[:1] for key, _ in left} == {b"c", b"h", b"p"}
        assert await send(group.client, [7, 7]) == [200, 200]


@pytest.mark.parametrize(("topic_count", "is_batch"), [(1, False), (1, True), (10, True)])
async def test_scattered_duplicates_are_read_over_many_iterations(
    tmp_path, monkeypatch, topic_count, is_batch
):
    async with running(tmp_path, count=1) as group:
        topics, names, reads = [f"t{n}" for n in range(topic_count)], range(100 // topic_count), [0]
        for topic in topics:
            await group.leader.raft.submit(encode_put_topic(TopicConfig(name=topic)))
            await send(group.client, names, topic)
        rows_of, loop = log_rows.rows_of, asyncio.get_running_loop()

        def counted(*arguments):
            if not reads[-1]:
                loop.call_soon(reads.append, 0)
            reads[-1] += 1
            return rows_of(*arguments)

        monkeypatch.setattr(log_rows, "rows_of", counted)
        if is_batch:
            body = b"".join(
                encode_batch_element(b"again", encode_properties({DEDUP_ID_PROPERTY: str(name)}))
                for name in names
            )
            sending = (group.client.send(topic, body, batch=True) for topic in topics)
            assert not any(answer.code for answer in await asyncio.gather(*sending))
        else:
            again = await asyncio.gather(*(send(group.client, [name], "t0") for name in names))
            assert again == [[name] for name in names]
        assert await send(group.client, ["new"], "t0") == [len(names)]
        assert sum(reads) >= 98
        assert max(reads) <= 2 * ENTRIES_PER_ITERATION


async def test_lookups_of_duplicates_are_served_in_order_and_continue_after_a_timeout(
    tmp_path, monkeypatch
):
    async with running(tmp_path, count=1) as group:
        await send(group.client, range(100))
        admission = group.leader._services.sends.deduplicated._admission
        reads, rows_of = [], log_rows.rows_of
        digests = digests_of("t", [b"%d" % name for name in range(100)])

        def recorded(entry, state):
            reads.append(entry.index)
            return rows_of(entry, state)

        monkeypatch.setattr(log_rows, "rows_of", recorded)
        with monkeypatch.context() as overloaded:
            overloaded.setattr("broker.dedup.admission.TIMEOUT_S", 0)
            with pytest.raises(FlowControlError, match="too many duplicates"):
                await admission.report(digests)
        assert 0 < len(reads) <= 2 * ENTRIES_PER_ITERATION
        reports = await asyncio.gather(*map(admission.report, (digests[:50], digests[50:])))
        assert [len(each.stored) for each in reports] == [50, 50]
        assert reads == sorted(set(reads))


async def test_scattered_duplicates_get_their_own_results_from_within_batches(tmp_path):
    async with running(tmp_path, count=1) as group:
        for batch in range(20):
            body = b"".join(
                encode_batch_element(
                    bytes(n), encode_properties({DEDUP_ID_PROPERTY: f"{batch}-{n}"})
                )
                for n in range(1, 6)
            )
            assert not (await group.client.send("t", body, batch=True)).code
        await group.leader.raft.apply_barrier()
        table = group.leader._services.sends.deduplicated._admission._table
        digests = digests_of("t", [b"%d-%d" % (batch, 1 + batch % 5) for batch in range(20)])
        direct = table.find(digests, Prefetched())
        assert [direct[each].queue_offset for each in digests] == [5 * n + n % 5 for n in range(20)]
        for _ in range(2):
            assert table.find(digests, await table.prefetch(digests)) == direct


async def test_a_large_batch_of_duplicates_is_looked_up_in_steps(tmp_path, monkeypatch):
    async with running(tmp_path, count=1) as group:
        ids = [b"%d" % n for n in range(8 * IDS_PER_STEP)]
        properties = (encode_properties({DEDUP_ID_PROPERTY: each.decode()}) for each in ids)
        body = b"".join(encode_batch_element(b"", each) for each in properties)
        assert not (await group.client.send("t", body, batch=True)).code
        await group.leader.raft.apply_barrier()
        admission = group.leader._services.sends.deduplicated._admission
        stored_sends, counts = admission._table.stored_sends, [0]

        def counted(topic, row, numbers):
            if not counts[-1]:
                asyncio.get_running_loop().call_soon(counts.append, 0)
            counts[-1] += len(numbers)
            return stored_sends(topic, row, numbers)

        monkeypatch.setattr(admission._table, "stored_sends", counted)
        digests, results = digests_of("t", [*ids, b"new"]), []
        sends = [mock.Mock(topic=group.leader.store.topic("t"), digests=digests)]
        admission.look_up(Lookup(sends, digests, results.append, pytest.fail))
        await until(lambda: results, "the lookup has ended")
        assert [results[0][each].queue_offset for each in digests[:-1]] == [*range(len(ids))]
        assert digests[-1] not in results[0]
        assert max(counts) <= len(ids) // 2


@pytest.mark.steady_time
def test_many_lookups_in_one_entry_use_a_table_with_the_same_results():
    a, b, c = digests_of("t", [b"a", b"b", b"c"])
    early, late = (
        log_rows.LoggedRow(dedup_table.IdRow(1, 0, expires_ms, digests), is_copy=True)
        for expires_ms, digests in ((1, a + b), (2, b))
    )
    rows = log_rows.EntryRows([late, early])
    for _ in range(log_rows.SEARCHES_MAX):
        assert [rows.get(each) for each in (a, b, c, a[8:] + b[:8])] == [early, late, None, None]
    assert "_by_digest" in vars(rows)


async def test_a_silent_peer_fails_all_waiting_lookups_at_once(tmp_path, monkeypatch):
    async with running(tmp_path, count=1) as group:
        admission = group.leader._services.sends.deduplicated._admission
        claim = mock.AsyncMock(side_effect=PeerUnavailableError(FlowControlError("silent")))
        monkeypatch.setattr(admission, "_claim", claim)
        topic, errors = group.leader.store.topic("t"), []
        for request in range(10):
            digests = digests_of("t", [b"%d-%d" % (request, n) for n in range(1024)])
            sends = [mock.Mock(topic=topic, digests=digests)]
            admission.look_up(Lookup(sends, digests, pytest.fail, errors.append))
        await until(lambda: len(errors) == 10, "all have failed")
        assert claim.await_count == 1


async def test_buffers_are_written_and_their_files_merged(tmp_path):
    async with running(tmp_path, count=1) as group:
        first, ids = await send(group.client, range(512)), group.leader.store.ids
        await until(lambda: is_written(group.leader), "the buffers are written")
        assert len(ids.files) <= 6
        assert sorted(ids.directory.iterdir()) == [file.path for file in ids.files]
        assert await send(group.client, range(512)) == first


async def test_a_move_that_was_interrupted_continues_at_the_next_leader(tmp_path, monkeypatch):
    async with running(tmp_path) as group:
        await set_window(group, 20)
        first, leader = await send(group.client, range(200)), group.leader
        submit, held = leader.raft.submit, asyncio.Event()

        async def hold_within_a_range(command):
            oldest = id_ranges.ranges(leader.store.rows)[0]
            if oldest.first_index > oldest.number:
                held.set()
                await asyncio.Future()
            return await submit(command)

        monkeypatch.setattr(leader.raft, "submit", hold_within_a_range)
        turning = asyncio.ensure_future(group.turn_log_over())
        await until(held.is_set, "part of a range is moved")
        turning.cancel()
        assert id_count(leader) == 200
        await crash(group.brokers, leader)
        await group.connect()
        await group.turn_log_over()
        assert id_count(group.leader) == 200
        assert await send(group.client, range(200)) == first


async def test_a_replica_that_caught_up_by_snapshot_knows_all_ids(tmp_path):
    async with running(tmp_path) as group:
        await set_window(group, 10)
        first = await send(group.client, range(50))
        absent = next(broker for broker in group.brokers.values() if broker is not group.leader)
        await crash(group.brokers, absent)
        first += await send(group.client, range(50, 100))
        await group.turn_log_over()
        first += await send(group.client, range(100, 150))
        back = await restart(group, absent)
        await until(lambda: back.store.digest() == group.leader.store.digest(), "it has caught up")
        await make_leader(group.brokers, back.config.replica_id)
        await group.connect()
        assert await send(group.client, range(150)) == first


@pytest.mark.parametrize("lost", ["nothing", "state/data.mdb", "state/ids/*"])
async def test_a_restart_finds_all_ids_and_keeps_intact_files(tmp_path, lost):
    async with running(tmp_path, count=1) as group:
        first, broker = await send(group.client, range(100)), group.leader
        await until(lambda: is_written(broker), "the buffers are written")
        await crash(group.brokers, broker)
        for path in broker.config.data_directory.glob(lost):
            path.unlink()
        back = await restart(group, broker)
        await group.connect()
        assert await send(group.client, range(100)) == first
        assert (id_count(back), back.store.ids.id_count) == (100, 100)


async def test_entries_without_ids_before_a_restart_do_not_become_a_gap(tmp_path, monkeypatch):
    async with running(tmp_path, count=1) as group:
        await send(group.client, range(16))
        await until(lambda: is_written(group.leader), "the buffer is written")
        await group.client.send("busy", b"no id")
        await crash(group.brokers, group.leader)
        monkeypatch.setattr(id_indexer, "BUFFERED_IDS_MAX", 0)  # a gap would stay
        back = await restart(group, group.leader)
        await group.connect()
        await send(group.client, range(16, 32))
        await until(lambda: is_written(back), "the next buffer is written")
        assert back._services.ids.first_gap() is None


@pytest.mark.parametrize("is_point_in_time", [False, True])
async def test_a_restored_group_knows_the_moved_ids(tmp_path, is_point_in_time):
    async with running(tmp_path / "old", count=1) as group:
        await set_window(group, 40)
        first = await send(group.client, range(50))
        await group.turn_log_over()
        await group.client.send("busy", b"before")
        await back_up(group.leader, group.client, tmp_path / "backup")
        until_ms = group.clock.wall_ms() if is_point_in_time else None
        group.clock.skipped_ms += 1000
        assert await send(group.client, ["a", "b"]) == [50, 51]
        await back_up(group.leader, group.client, tmp_path / "backup")
    restoring = restored_group(tmp_path / "new", tmp_path / "backup", count=1, until_ms=until_ms)
    async with restoring as (brokers, client):
        base = base_of(brokers)
        assert await send(client, range(50)) == [base + offset for offset in first]
        assert await send(client, ["b"]) == [base + (50 if is_point_in_time else 51)]


@pytest.mark.parametrize("found_by", ["a lookup", "a merge", "the scrub"])
async def test_a_damaged_file_is_rebuilt_and_admits_no_duplicate(tmp_path, monkeypatch, found_by):
    if found_by == "the scrub":
        monkeypatch.setattr(state_repair, "PAUSE_MIN_S", 0.05)
    async with running(tmp_path) as group:
        first, damaged = await send(group.client, range(64)), group.leader
        if found_by != "a lookup":
            damaged = next(broker for broker in group.brokers.values() if broker is not damaged)
        await until(lambda: id_count(damaged) == 64 and is_written(damaged), "all are written")
        flip_bits(damaged)
        if found_by != "the scrub":
            first += await send(group.client, range(64, 200))
        await until(lambda: damaged.store.ids.rebuilt_count, "the damage is found")
        await make_leader(group.brokers, damaged.config.replica_id)
        await group.connect()
        assert await send(group.client, range(len(first))) == first


async def test_a_leader_that_rebuilds_its_index_hands_over(tmp_path, monkeypatch):
    monkeypatch.setattr(id_indexer, "TRANSFER_AFTER_S", 0.1)
    async with running(tmp_path) as group:
        first, damaged = await send(group.client, range(64)), group.leader
        await until(lambda: is_written(damaged), "the buffers are written")
        monkeypatch.setattr(id_indexer, "BUFFERED_IDS_MAX", 0)  # the rebuild does not advance
        flip_bits(damaged)
        answer = await group.client.send("t", b"", properties={DEDUP_ID_PROPERTY: "0"})
        assert "still being loaded" in answer.remark
        await until(lambda: not damaged.raft.is_serving, "it has handed over")
        await group.connect()
        assert await send(group.client, range(64)) == first


async def test_ids_of_the_previous_level_count_until_they_expire(tmp_path, older_release):
    async with running(tmp_path, older_release) as group:
        await set_window(group, 10)
        first = await send(group.client, range(40))
        assert limit.id_limit(group.leader._services.context).id_count == 20_000_000
        await group.turn_log_over()
        await group.leader.raft.submit(encode_raise_level(NEWEST))
        first += await send(group.client, range(40, 80))
        await group.turn_log_over()
        assert await send(group.client, range(80)) == first
        await group.skip(3)
        await until(lambda: id_count(group.leader) == 40, "the older ids have expired")
        assert await send(group.client, [0, 0, 40]) == [80, 80, 40]


async def test_ids_of_the_previous_level_leave_the_share_of_the_disk_to_new_ones(
    tmp_path, older_release, monkeypatch
):
    async with running(tmp_path, older_release) as group:
        await send(group.client, range(40))
        await group.leader.raft.submit(encode_raise_level(NEWEST))
        monkeypatch.setattr(limit, "_fitting_count", lambda *_: 22)
        monkeypatch.setattr(limit, "IMPORT_SHARE_MAX", 1)
        assert limit.expected_import_room(group.leader._services.context) == 22
        assert await send(group.client, range(40, 50)) == list(range(40, 50))  # 4/5 of 62
        await group.leader.raft.apply_barrier()
        answer = await group.client.send("t", b"", properties={DEDUP_ID_PROPERTY: "new"})
        assert "of the disk" in answer.remark


async def test_a_deleted_topic_frees_its_ids_and_the_log(tmp_path):
    async with running(tmp_path, count=1) as group:
        await set_window(group, 40)
        await send(group.client, range(100))
        await send(group.client, range(5), "busy")
        await group.leader.raft.submit(encode_delete_topic("t"))
        assert id_count(group.leader) == 5
        await group.turn_log_over()
        assert not id_ranges.ranges(group.leader.store.rows)


async def test_an_id_is_void_if_its_entry_stored_nothing(tmp_path):
    """The id of one topic is attached to a message whose topic is deleted just before."""
    async with running(tmp_path, count=1) as group:
        leader, (digest,) = group.leader, digests_of("t", [b"x"])
        context, carrier = leader._services.context, leader.store.topic("busy")
        await send(group.client, ["before"])
        row = dedup_table.IdRow(leader.store.topic("t").topic_id, 0, 60_000, digest)
        header = SendMessageHeaderV2(
            producer_group="p", topic="busy", queue_id=0, born_timestamp_ms=1
        )
        encoded = leader._services.encoder.encode(
            header, b"", topic="busy", queue_id=0, born_host=bytes(8), is_batch=False
        )
        done = asyncio.get_running_loop().create_future()
        attached = [dedup_table.attached_ids(row)]
        context.raft.propose(encode_delete_topic("busy"), lambda *_: None)
        context.appender.append_together(
            [Attached(carrier, 0, encoded.messages, lambda *a: done.set_result(a), attached, None)]
        )
        await done
        await send(group.client, ["after"])
        await crash(group.brokers, leader)  # the index is built from the log again
        await restart(group, leader)
        await group.connect()
        assert await send(group.client, ["x"]) == [2]


async def test_duplicates_in_one_entry_decode_it_once(tmp_path, monkeypatch):
    async with running(tmp_path, count=1) as group:
        await send(group.client, ["first"])
        leader, digests = group.leader, digests_of("t", [b"%d" % number for number in range(50)])
        now_ms = leader._services.context.group_clock.now_ms()
        row = dedup_table.IdRow(leader.store.topic("t").topic_id, 0, now_ms + 60_000, b"", 7)
        rows = [replace(row, digests=digest, unique_keys=b"key") for digest in digests]
        await leader.raft.submit(encode_entry(dedup_table.PutIds(now_ms, rows)))
        decoded = mock.Mock(wraps=log_rows.decode_entry)
        monkeypatch.setattr(log_rows, "decode_entry", decoded)
        assert await send(group.client, range(50)) == [7] * 50
        assert decoded.call_count == 1


async def test_ids_take_at_most_their_share_of_the_disk(tmp_path, monkeypatch):
    async with running(tmp_path, count=1) as group:
        await send(group.client, range(20))
        monkeypatch.setattr(limit, "DISK_SHARE_MAX", 1e-12)
        answer = await group.client.send("t", b"", properties={DEDUP_ID_PROPERTY: "new"})
        assert "of the disk, is reached; add disk space" in answer.remark
        assert "add disk space" in answer.remark
        assert await send(group.client, [3]) == [3]
        assert (await group.client.send("t", b"")).code == 0
