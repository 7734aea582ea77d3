"""A restore to a point in time has every message that was kept then, or is refused."""

import asyncio
import shutil
from unittest import mock

import msgspec
import pytest

from broker.backup.generations import generations
from broker.backup.manifest import read_manifest, write_manifest
from broker.backup.point_in_time import OutOfReachError
from broker.replicated.commands import encode_delete_topic
from dledger.codes import ResponseCode
from store.log.raw_records import identify
from tests.integration.broker.test_backup import back_up, restored_group
from tests.integration.broker.test_compaction import DAY, HOUR, bodies, running, stored
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def moment(group):
    """Send a message, and return a time after it and before all later messages."""
    await group.send("ordinary", 1)
    until_ms = stored(group.leader, "ordinary")[-1].store_timestamp_ms
    await until(lambda: group.leader._clock.wall_ms() > until_ms)
    await group.send("ordinary", 1)
    return until_ms


async def snapshot_and_back_up(group, backup, taken_ms=0):
    snapshots, applied = group.leader._services.stores.snapshots, group.leader.store.applied_index
    await group.send("ordinary", 1)
    await until(lambda: snapshots.newest and snapshots.newest.applied_index > applied)
    return await back_up(group.leader, group.client, backup, taken_ms)


def drop_first_segment(backup):
    """Shorten the log as released versions did, which ignored the snapshots' messages."""
    manifest = read_manifest(backup)
    first, *rest = sorted(manifest.segments)
    (backup / "log" / first).unlink()
    segments = {name: manifest.segments[name] for name in rest}
    write_manifest(backup, msgspec.structs.replace(manifest, segments=segments, snapshots={}))


async def test_a_backlog_that_was_consumed_later_is_restored(tmp_path):
    backup = tmp_path / "backup"
    async with running(tmp_path / "old") as group:
        await group.leader.raft.submit(encode_delete_topic("busy"))  # so that nothing is moved
        await group.send("work", 3)
        await group.skip(2 * DAY)
        await snapshot_and_back_up(group, backup)
        await group.skip(DAY // 2)
        await snapshot_and_back_up(group, backup)
        until_ms = await moment(group)
        await group.commit(3)
        for _ in range(2):
            await back_up(group.leader, group.client, backup)
            await group.skip(DAY)
            await snapshot_and_back_up(group, backup)
        assert bodies(group.leader, "work") == []
    async with restored_group(tmp_path / "new", backup, count=1, until_ms=until_ms) as (found, _):
        [broker] = found.values()
        assert bodies(broker, "work") == group.sent["work"]


@pytest.mark.parametrize("topic", ["work", "quiet", "delayed", "ordinary"])
async def test_a_backup_that_lacks_kept_messages_is_refused(tmp_path, topic):
    backup = tmp_path / "backup"
    async with running(tmp_path / "old") as group:
        await group.leader.raft.submit(encode_delete_topic("busy"))
        if topic == "delayed":
            await group.client.send("ordinary", b"later", properties={"TIMER_DELAY_SEC": "9999"})
        else:
            await group.send(topic, 3)
        await group.skip(1)  # which ends the segment
        await snapshot_and_back_up(group, backup)
        until_ms = await moment(group)
        await back_up(group.leader, group.client, backup)
    drop_first_segment(backup)
    restoring = restored_group(tmp_path / "new", backup, count=1, until_ms=until_ms)
    if topic != "ordinary":
        with pytest.raises(OutOfReachError, match=f"lacks.*{topic}"):
            await restoring.__aenter__()
        assert not list((tmp_path / "new").glob("*/log"))
        return
    async with restoring as (found, client):
        [broker] = found.values()
        assert bodies(broker, "ordinary") == group.sent["ordinary"][3:-1]
        assert (await client.pull("ordinary", 3)).code == ResponseCode.SUCCESS


async def test_a_short_retention_does_not_shorten_the_reach_of_a_backup(tmp_path):
    backup, moments, counts = tmp_path / "backup", [], []
    async with running(tmp_path / "old") as group:
        for _ in range(3):
            await snapshot_and_back_up(group, backup)
            moments.append(await moment(group))
            counts.append(len(group.sent["ordinary"]) - 1)
            manifest = await back_up(group.leader, group.client, backup)
            await group.send("busy", 15, 10_000)
            in_gap_ms = await moment(group)
            await group.skip(2 * HOUR)
            await until(lambda end=manifest.log_end: group.leader.log.offset_min > end)
        await snapshot_and_back_up(group, backup)
        assert len(generations(backup)) == 4
        shutil.copytree(backup, tmp_path / "copy")
        manifest = await back_up(group.leader, group.client, backup, taken_ms=4 * DAY)
        assert len(generations(backup)) == 4, "a jump of the wall clock deletes nothing"
        await group.skip(4 * DAY)
        await until(lambda: group.leader.log.offset_min > manifest.log_end)
        await snapshot_and_back_up(group, backup, taken_ms=4 * DAY)
        assert len(generations(backup)) == 2, "the others are older than the retention"
    for until_ms, count in zip(moments, counts, strict=True):
        directory = tmp_path / f"new-{count}"
        async with restored_group(directory, tmp_path / "copy", 1, until_ms=until_ms) as (found, _):
            [broker] = found.values()
            assert bodies(broker, "ordinary") == group.sent["ordinary"][:count]
    with pytest.raises(OutOfReachError, match="more often"):
        await restored_group(
            tmp_path / "gap", tmp_path / "copy", 1, until_ms=in_gap_ms
        ).__aenter__()


async def test_a_time_after_an_archived_generation_is_refused(tmp_path):
    backup = tmp_path / "backup"
    async with running(tmp_path / "old") as group:
        await group.send("work", 3)
        await group.commit(1)  # the generation's last entry is not a message
        manifest = await back_up(group.leader, group.client, backup)
        await group.send("work", 3)
        until_ms = await moment(group)
        await group.send("busy", 15, 10_000)
        await group.skip(2 * HOUR)
        await until(lambda: group.leader.log.offset_min > manifest.log_end)
        await snapshot_and_back_up(group, backup)
    assert len(generations(backup)) == 2
    with pytest.raises(OutOfReachError, match="more often"):
        await restored_group(tmp_path / "new", backup, 1, until_ms=until_ms).__aenter__()


@pytest.mark.steady_time
async def test_a_log_that_begins_inside_a_held_segment_starts_a_new_generation(
    tmp_path, monkeypatch
):
    # The head that this test removes was not released, which retention would notice.
    monkeypatch.setattr("broker.disk.retention.confirm_log_start", mock.AsyncMock())
    backup = tmp_path / "backup"
    async with running(tmp_path / "old") as group:
        await group.leader.raft.submit(encode_delete_topic("busy"))  # so that nothing is moved
        await group.send("work", 3)
        await snapshot_and_back_up(group, backup)
        until_ms = await moment(group)
        await group.skip(1)  # which ends the segment
        before = await snapshot_and_back_up(group, backup)
        log = group.leader.log
        first = identify(log.read_entries(log.first_index + 1, 1, 1)[0].record)
        (await log.detach_head(first, asyncio.to_thread)).run()
        after = await back_up(group.leader, group.client, backup)
        assert after.first_index > before.first_index and len(generations(backup)) == 2
    async with restored_group(tmp_path / "new", backup, count=1, until_ms=until_ms) as (found, _):
        [restored] = found.values()
        assert bodies(restored, "work") == group.sent["work"]
