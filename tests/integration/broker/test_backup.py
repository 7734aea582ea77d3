"""Tests of online backup of a broker group and of restoring it into a new group."""

import asyncio
import contextlib
import os
from functools import partial

import pytest
from msgspec.structs import replace

from broker.backup.create import take_backup
from broker.backup.files import BackupError
from broker.backup.restore import restore_replica
from broker.disk import stores
from broker.replicated import offset_bases
from dledger.codes import RequestCode
from dledger.message import decode_stored_batch
from dledger.remoting.bodies.membership import decode_group_configuration
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.headers import UpdateConsumerOffsetHeader
from store.log.config import StoreConfig
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    broker_group,
    config_for,
    replica_entries,
    serving_leader,
    single_broker,
)
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time

SMALL = {"store": {"segment_bytes": 64 * 1024, "disk_free_min_bytes": 1, "retention_hours": 1e-6}}


async def back_up(broker, client, target, taken_ms=0):
    answer = await client.call(RequestCode.GET_REPLICAS)
    members = decode_group_configuration(answer.body)
    return await asyncio.to_thread(take_backup, broker.config, target, members, taken_ms=taken_ms)


@contextlib.asynccontextmanager
async def restored_group(directory, backup, count=3, **more):
    """Restore a backup into brokers at new addresses; yield them and a client."""
    entries = replica_entries(count)
    configs = [config_for(directory, entry["id"], entries) for entry in entries]
    brokers = {}
    for config in configs:
        await asyncio.to_thread(restore_replica, backup, config, **more)
        brokers[config.replica_id] = InspectableBroker(config)
    for broker in brokers.values():
        await broker.start()
    leader = await serving_leader(brokers)
    client = TestClient(leader.address)
    try:
        yield brokers, client
    finally:
        await client.close()
        await asyncio.gather(*(broker.stop() for broker in brokers.values()))


def base_of(brokers):
    """Return what a restored broker group adds to its offsets."""
    base = max(offset_bases.bases(broker.store.rows)[-1] for broker in brokers.values())
    assert base > 0
    return base


async def bodies(client, topic="t"):
    found, offset = [], 0
    while True:
        answer = await client.pull(topic, offset)
        if answer.code != 0:
            return found
        found += [message.body for message in decode_stored_batch(answer.body, broker_name="")]
        offset = int(answer.ext["nextBeginOffset"])


async def send(client, start, stop, size=0):
    for number in range(start, stop):
        answer = await client.send("t", b"%d" % number + bytes(size))
        assert answer.code == 0, answer.remark


def test_a_restored_group_has_all_acknowledged_data(tmp_path):
    async def run():
        async with single_broker(tmp_path / "old") as (broker, client):
            await client.create_topic("t", 1)
            await send(client, 0, 50)
            header = UpdateConsumerOffsetHeader(
                consumer_group="g", topic="t", queue_id=0, commit_offset=20
            )
            assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, header)).code == 0
            await back_up(broker, client, tmp_path / "backup")
            await send(client, 50, 80)
            await back_up(broker, client, tmp_path / "backup")  # incremental
            async with restored_group(tmp_path / "new", tmp_path / "backup") as (brokers, other):
                assert await bodies(other) == [b"%d" % number for number in range(80)]
                for replica in brokers.values():
                    await until(
                        lambda replica=replica: replica.store.consumer_offset("g", "t", 0) == 20,
                        "each replica has the offset",
                    )
                # The two broker groups are independent from here on.
                await send(other, 80, 90)
                await send(client, 80, 81)
                assert len(await bodies(client)) == 81
                assert len(await bodies(other)) == 90

    asyncio.run(run())


def test_a_backup_includes_unsynced_entries_with_async_flush(tmp_path, monkeypatch):
    monkeypatch.setattr(stores, "StoreConfig", partial(StoreConfig, flush_interval_ms=60_000))
    store = {"flush": "async", "segment_bytes": 1 << 20, "disk_free_min_bytes": 1}

    async def run():
        async with single_broker(tmp_path / "old", store=store) as (broker, client):
            await client.create_topic("t", 1)
            await send(client, 0, 20)
            await back_up(broker, client, tmp_path / "backup")
            assert broker.log.synced_index < broker.log.durable_index
        async with restored_group(tmp_path / "new", tmp_path / "backup", 1) as (_, other):
            assert await bodies(other) == [b"%d" % number for number in range(20)]

    asyncio.run(run())


def test_a_group_with_a_truncated_log_head_is_restored(tmp_path):
    """The snapshot covers the segments that retention deleted."""

    async def run():
        async with single_broker(
            tmp_path / "old",
            timing={"retention_check_s": 0.05},
            **{**SMALL, "store": {**SMALL["store"], "snapshot_interval_s": 0.1}},
        ) as (broker, client):
            await client.create_topic("t", 1)
            await send(client, 0, 60, size=4096)
            await until(lambda: broker.log.first_index > 1, "the log has lost its beginning")
            await send(client, 60, 61)  # goes to the active segment, which is kept
            manifest = await back_up(broker, client, tmp_path / "backup")
            assert manifest.first_index > 1
            held = await client.pull("t", 60)
            assert held.code == 0
        async with restored_group(tmp_path / "new", tmp_path / "backup", 1) as (brokers, other):
            again = await other.pull("t", 60)
            [message] = decode_stored_batch(held.body, broker_name="")
            renumbered = replace(message, queue_offset=base_of(brokers) + 60)
            assert decode_stored_batch(again.body, broker_name="") == [renumbered]

    asyncio.run(run())


def test_a_group_is_restored_to_a_point_in_time(tmp_path):
    async def run():
        async with single_broker(tmp_path / "old") as (broker, client):
            await client.create_topic("t", 1)
            await send(client, 0, 10)
            moment = await stored_ms(client, 9)
            await asyncio.sleep(0.02)
            await send(client, 10, 20)
            await back_up(broker, client, tmp_path / "backup")
        async with restored_group(tmp_path / "new", tmp_path / "backup", until_ms=moment) as (
            _,
            other,
        ):
            assert await bodies(other) == [b"%d" % number for number in range(10)]
        with pytest.raises(BackupError, match="go back"):
            (entry,) = replica_entries(1)
            config = config_for(tmp_path / "early", entry["id"], [entry])
            restore_replica(tmp_path / "backup", config, until_ms=1)

    asyncio.run(run())


async def stored_ms(client, offset):
    (message, *_) = decode_stored_batch((await client.pull("t", offset)).body, broker_name="")
    return message.store_timestamp_ms


def test_invalid_backups_and_non_empty_targets_are_rejected(tmp_path):
    async def run():
        async with single_broker(tmp_path / "old") as (broker, client):
            await client.create_topic("t", 1)
            with pytest.raises(BackupError, match="holds no backup"):
                restore_replica(tmp_path, broker.config)
            (tmp_path / "photos").mkdir()
            (tmp_path / "photos" / "cat").write_text("")
            with pytest.raises(BackupError, match="something other"):
                await back_up(broker, client, tmp_path / "photos")
            await back_up(broker, client, tmp_path / "backup")
            with pytest.raises(BackupError, match="already holds data"):
                restore_replica(tmp_path / "backup", broker.config)
            log = tmp_path / "backup" / "log"
            (segment,) = [path for path in log.iterdir() if path.name.isdigit()]
            content = bytearray(segment.read_bytes())
            content[len(content) // 2] ^= 1
            segment.write_bytes(content)
            (entry,) = replica_entries(1)
            config = config_for(tmp_path / "new", entry["id"], [entry])
            with pytest.raises(BackupError, match="damaged"):
                restore_replica(tmp_path / "backup", config)

    asyncio.run(run())


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
def test_files_restored_by_root_belong_to_the_directory_owner(tmp_path):
    backup, home, entries = tmp_path / "backup", tmp_path / "home", replica_entries(1)
    home.mkdir()
    os.chown(home, 12_345, 12_346)

    async def run():
        async with single_broker(tmp_path / "old") as (broker, client):
            await client.create_topic("t", queues=1)
            assert (await client.send("t", b"1")).code == 0
            await back_up(broker, client, backup)

    asyncio.run(run())
    restore_replica(backup, config_for(home, "broker-a-0", entries))
    found = [home / "broker-a-0", *(home / "broker-a-0").rglob("*")]
    assert len(found) > 5
    assert {(path.stat().st_uid, path.stat().st_mode & 0o077) for path in found} == {(12_345, 0)}


@pytest.mark.parametrize("count", [1, 3])
async def test_a_leader_acknowledges_nothing_while_it_holds_back_commits(tmp_path, count):
    async with broker_group(tmp_path, count) as brokers:
        leader = await serving_leader(brokers)
        client = TestClient(leader.address)
        await client.create_topic("t", 1)
        held = await leader.raft.hold_commits(3600)
        sending = asyncio.create_task(send(client, 0, 1))
        await until(lambda: sum(b.log.durable_index > held for b in brokers.values()) == count)
        await leader.raft.read_barrier()
        assert not sending.done()
        assert (await client.call(RequestCode.HOLD_COMMITS, {"holdMs": 1001})).code != 0
        released = await client.call(RequestCode.HOLD_COMMITS, {"holdMs": 0})
        assert decode_body(released.body, int) == held
        await sending
        assert (await client.call(RequestCode.HOLD_COMMITS, {"holdMs": 20})).code == 0
        await send(client, 1, 2)  # the hold ends by itself
        await client.close()
