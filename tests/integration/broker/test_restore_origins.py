"""Replicas of different restores neither form a broker group nor stop a working one."""

import asyncio
import contextlib
import dataclasses
import itertools
import shutil

import msgspec
import pytest

from broker.backup.files import BackupError
from broker.backup.restore import restore_replica
from broker.disk.join_marker import Joining, move_aside, write_joining
from broker.pull import handler
from cli.commands.backup import backup as backup_command
from dledger import AsyncAdmin
from dledger.codes import RequestCode
from dledger.errors import ForeignReplicaError, ReplicationError, StoreError
from dledger.remoting.bodies.membership import decode_group_configuration
from nameserver.server import NameserverConfig, NameserverServer
from store.filesystem import OsFileSystem
from store.log.durable_mark import encode_slot
from store.log.members_file import load_members, save_members
from store.log.vote_file import Vote, save_vote
from tests.integration.broker.test_backup import back_up, bodies, send
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    config_for,
    replica_entries,
    serving_leader,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def bounds(store):
    topic = store.topic("t")
    return topic and store.queue_bounds(topic.topic_id, 0)


class Hosts:
    """Three hosts, numbered from 0, that keep their addresses through all restores."""

    def __init__(self, directory):
        entries = self.entries = replica_entries(3)
        self.directory = directory
        self.configs = [config_for(directory, entry["id"], entries) for entry in entries]
        self.brokers = {}
        self._stamps = map(str, itertools.count())

    async def start(self, *numbers):
        for number in numbers:
            self.brokers[number] = InspectableBroker(self.configs[number])
            await self.brokers[number].start()

    async def stop(self, *numbers):
        await asyncio.gather(*[self.brokers.pop(n).stop() for n in numbers or [*self.brokers]])

    def restore(self, backup, *numbers, restored_ms=1_800_000_000_000):
        for number in numbers:
            move_aside(self.configs[number].data_directory, next(self._stamps))
            restore_replica(self.directory / backup, self.configs[number], restored_ms=restored_ms)

    def replace(self, *numbers):
        """Return the hosts of a new plan, in which some replicas have other addresses."""
        new = Hosts(self.directory)
        entries = [(new if n in numbers else self).entries[n] for n in range(3)]
        new.configs = [config_for(self.directory / "new", it["id"], entries) for it in entries]
        return new

    @contextlib.asynccontextmanager
    async def client(self):
        client = TestClient((await serving_leader(self.brokers)).address)
        try:
            yield client
        finally:
            await client.close()

    async def send(self, start, stop):
        """Send messages, and check that all running replicas hold exactly those before `stop`."""
        async with self.client() as client:
            await send(client, start, stop)
            assert await bodies(client) == [b"%d" % number for number in range(stop)]
        await until(lambda: all(bounds(it.store) == (0, stop) for it in self.brokers.values()))

    async def expect_refusal(self, number, reason):
        async with asyncio.timeout(30):
            failure = await self.brokers[number].wait_failed()
        assert isinstance(failure, ForeignReplicaError) and reason in str(failure)
        await self.stop(number)

    async def expect_failed_starts(self, number, reason):
        for _ in range(2):  # the first attempt must leave nothing that lets the second succeed
            with pytest.raises(StoreError, match=reason):
                await self.start(number)
            await self.stop(number)

    async def rebuild(self, number, **changes):
        config, raft = self.configs[number], (await serving_leader(self.brokers)).raft
        name = config.replica_id
        peers = {it.config.replica_id for it in self.brokers.values()} - {name, raft.replica_id}
        await until(lambda: all(raft.peer_progress()[peer]["connected"] for peer in peers))
        await raft.changes.remove(name)
        await raft.changes.add(name, config.replica.address, config.replica.raft_address)
        async with self.client() as client:
            members = decode_group_configuration((await client.call(RequestCode.GET_REPLICAS)).body)
        assert members.origin == raft.identity.origin
        members = msgspec.structs.replace(members, **changes)
        move_aside(config.data_directory, next(self._stamps))
        write_joining(
            config.data_directory, Joining(name, members.member(name).incarnation, members)
        )
        await self.start(number)
        await until(lambda: name in raft.configuration.voters)


@contextlib.asynccontextmanager
async def backed_up(tmp_path):
    """Yield stopped hosts. The backup `early` has one message, and `late` has two."""
    hosts = Hosts(tmp_path)
    try:
        await hosts.start(0, 1, 2)
        async with hosts.client() as client:
            await client.create_topic("t", 1)
            for number, name in enumerate(("early", "late")):
                await hosts.send(number, number + 1)
                await back_up(hosts.brokers[0], client, tmp_path / name)
        await hosts.stop()
        yield hosts
    finally:
        await hosts.stop()


@pytest.mark.parametrize(
    ("former", "reason"),
    [(None, "missed a restore"), ("early", "different backups"), ("late", "restored again")],
)
async def test_a_host_that_missed_a_restore_stops_only_itself(tmp_path, former, reason):
    async with backed_up(tmp_path) as hosts:
        if former:
            hosts.restore(former, 0, 1, 2)
        await hosts.start(0, 1, 2)
        await hosts.send(1 if former == "early" else 2, 5)
        await hosts.stop(0)
        await hosts.rebuild(0)  # uses an incarnation that the next restore may assign again
        await hosts.send(5, 6)
        await hosts.stop()
        hosts.restore("late", 0, 1)
        await hosts.start(2, 0, 1)
        await hosts.expect_refusal(2, reason)
        await hosts.send(2, 3)
        await hosts.rebuild(2)
        await hosts.send(3, 4)


async def test_a_refused_replica_keeps_its_data_and_can_serve_later(tmp_path):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("early", 0, 1)
        hosts.restore("late", 2)
        await hosts.start(2, 0, 1)
        await hosts.expect_refusal(2, "different backups")
        await hosts.stop()
        hosts.restore("late", 0)
        await hosts.start(0, 2)
        await hosts.send(2, 3)


async def test_a_replica_may_be_restored_late_but_not_twice(tmp_path):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0, 1)
        await hosts.start(0, 1)
        await hosts.send(2, 3)
        hosts.restore("late", 2)
        await hosts.start(2)
        await hosts.send(3, 4)
        await hosts.stop(2)
        hosts.restore("late", 2)
        await hosts.start(2)
        await hosts.expect_refusal(2, "restored again")


async def test_replicas_that_never_met_are_told_apart_by_a_third(tmp_path):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0, 2)
        await hosts.start(0, 2)
        await hosts.send(2, 5)
        await hosts.stop()
        hosts.restore("late", 0, 1)
        await hosts.start(0, 1)
        await hosts.send(2, 3)
        await hosts.stop(0)
        await hosts.start(2)
        one, two = (hosts.brokers[number].raft for number in (1, 2))
        for own, peer in ((one, two), (two, one)):
            with pytest.raises(ReplicationError, match="restored again"):
                own.admit(peer.identity)


async def test_an_origin_that_version_0_2_has_dropped_is_learned_again(tmp_path):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0, 1, 2)
        await hosts.start(0, 1, 2)
        await until(
            lambda: all(
                len(it.raft.identity.origin.directories) == 3 for it in hosts.brokers.values()
            )
        )
        origin = hosts.brokers[0].raft.identity.origin
        await hosts.stop(2)
        log = hosts.configs[2].data_directory / "log"
        fields = msgspec.msgpack.decode(load_members(OsFileSystem(), log))
        save_members(OsFileSystem(), log, msgspec.msgpack.encode(fields[:-1]))
        await hosts.start(2)
        await hosts.send(2, 3)
        await hosts.stop(1)
        await hosts.rebuild(1, origin=None)
        assert [it.raft.identity.origin for it in hosts.brokers.values()] == [origin] * 3


async def test_a_stray_that_removed_an_unmet_replica_does_not_stop_its_namesake(tmp_path, caplog):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0, 2)
        await hosts.start(0, 2)
        await hosts.rebuild(1)
        await hosts.send(2, 5)
        await hosts.stop()
        hosts.restore("late", 0, 1)
        caplog.clear()
        await hosts.start(2, 1)
        refusals = [f"cannot establish a Raft connection: replica=broker-a-{n}" for n in (1, 2)]
        one = hosts.brokers[1]
        await until(lambda: one.failure or all(text in caplog.text for text in refusals))
        assert one.failure is None and len(one.raft.identity.origin.directories) == 1
        await hosts.start(0)
        await hosts.expect_refusal(2, "restored again")
        await hosts.send(2, 3)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_replica_without_a_recent_leader_serves_no_pulls(
    tmp_path, monkeypatch, is_restarted
):
    monkeypatch.setattr(handler, "LEADERLESS_S", 3600 if is_restarted else 0.1)
    async with backed_up(tmp_path) as hosts:
        await hosts.start(0, 1, 2)
        await hosts.send(2, 3)
        number, stray = next(it for it in hosts.brokers.items() if not it[1].raft.is_serving)
        if is_restarted:
            await until(lambda: stray.store.applied_index == stray.raft.durable_index)
            await hosts.stop(number)
            await hosts.stop()
            await hosts.start(number)
        else:
            await hosts.stop(*{0, 1, 2} - {number})
            await until(lambda: stray.raft.leaderless_s > 0.1)
        async with contextlib.AsyncExitStack() as stack:
            client = TestClient(hosts.brokers[number].address)
            stack.push_async_callback(client.close)
            assert await bodies(client) == []


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.steady_time
async def test_a_running_survivors_former_directory_is_refused(tmp_path, monkeypatch, is_restored):
    async with backed_up(tmp_path) as hosts:
        stale = dataclasses.replace(hosts.configs[0], data_directory=tmp_path / "stale")
        shutil.copytree(hosts.configs[0].data_directory, stale.data_directory)
        if is_restored:
            hosts.restore("early", 0)
        else:
            await hosts.start(0, 1, 2)
            await hosts.send(2, 3)
            await hosts.stop()
        await hosts.start(0)
        monkeypatch.setattr("cli.commands.backup._configs", lambda *_: [stale])
        with pytest.raises(BackupError, match="of the running"):
            await asyncio.to_thread(backup_command, tmp_path / "rescue", survivor=stale.replica_id)


async def test_a_restored_replica_with_only_its_join_file_does_not_start(tmp_path):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0, 1, 2)
        await hosts.start(0, 1)
        await hosts.send(2, 3)
        await hosts.stop()
        for name in ("log", "state", "snapshots"):
            shutil.rmtree(hosts.configs[0].data_directory / name)
        await hosts.expect_failed_starts(0, "must be rebuilt")
        await hosts.start(2, 1)
        await hosts.rebuild(0)
        await hosts.send(3, 4)


async def test_a_former_majority_stops_when_it_reaches_the_restored_group(tmp_path):
    async with backed_up(tmp_path) as hosts, contextlib.AsyncExitStack() as stack:
        await hosts.start(0, 1, 2)
        await hosts.send(2, 3)
        await hosts.stop(0)
        await hosts.send(3, 4)
        new = hosts.replace(1, 2)
        stack.push_async_callback(new.stop)
        new.restore("late", 0, 1, 2)
        await new.start(0, 1, 2)
        for number in (1, 2):
            await hosts.expect_refusal(number, "missed a restore")
        await new.send(2, 3)


@contextlib.asynccontextmanager
async def nameserver_for(directory, *all_hosts):
    """Yield a function that restarts a nameserver of some hosts, and one that reads its route."""
    config = NameserverConfig(port=0, data_directory=directory / "nameserver")
    servers = [NameserverServer(config)]
    await servers[0].start()
    config = dataclasses.replace(config, port=servers[0].port)
    address = f"127.0.0.1:{config.port}"
    for hosts in all_hosts:
        hosts.configs = [dataclasses.replace(it, nameservers=[address]) for it in hosts.configs]

    async def restart():
        await servers.pop().stop(0)
        servers.append(NameserverServer(config))
        await servers[0].start()

    async def routed():
        async with AsyncAdmin(nameserver=address) as admin:
            group = (await admin.cluster()).brokers.get("broker-a")
        return group.addresses if group else {}

    try:
        yield restart, routed
    finally:
        await servers[0].stop(0)


async def until_routed(routed, hosts):
    wanted = {broker.address for broker in hosts.brokers.values()}
    async with asyncio.timeout(30):
        while {*(found := await routed()).values()} != wanted or 0 not in found:
            await asyncio.sleep(0.05)


async def test_a_former_majority_gets_no_route_even_while_the_restored_group_is_down(tmp_path):
    async with backed_up(tmp_path) as hosts, contextlib.AsyncExitStack() as stack:
        new = hosts.replace(0, 1, 2)
        restart, routed = await stack.enter_async_context(nameserver_for(tmp_path, hosts, new))
        stack.push_async_callback(new.stop)
        for number, own_ms in enumerate((0, 10**14, 5)):  # the hosts' clocks need not agree
            new.restore("late", number, restored_ms=own_ms)
        await new.start(0, 1, 2)
        await until_routed(routed, new)
        await new.stop()
        await restart()
        for config in hosts.configs:
            save_vote(OsFileSystem(), config.data_directory / "log", Vote(1_000_000, None))
        await hosts.start(0, 1, 2)
        for number in range(3):
            await hosts.expect_refusal(number, "missed a restore")
        assert await routed() == {}
        await new.start(0, 1, 2)
        await until_routed(routed, new)
        await new.send(2, 3)


async def test_a_restored_leader_takes_the_route_from_a_running_former_majority(tmp_path):
    async with backed_up(tmp_path) as hosts, contextlib.AsyncExitStack() as stack:
        new = hosts.replace(0, 1, 2)
        _, routed = await stack.enter_async_context(nameserver_for(tmp_path, hosts, new))
        stack.push_async_callback(new.stop)
        for config in hosts.configs:
            save_vote(OsFileSystem(), config.data_directory / "log", Vote(1_000_000, None))
        rarely = dataclasses.replace(hosts.configs[0].timing, register_interval_s=3600)
        hosts.configs = [dataclasses.replace(it, timing=rarely) for it in hosts.configs]
        await hosts.start(0, 1, 2)
        await until_routed(routed, hosts)
        former = await serving_leader(hosts.brokers)
        new.restore("late", 0, 1, 2)
        await new.start(0, 1, 2)
        await until_routed(routed, new)
        assert "missed a restore" in str(await until(lambda: former.failure))


async def test_a_former_leader_does_not_stop_the_restored_group(tmp_path, caplog):
    async with backed_up(tmp_path) as hosts, contextlib.AsyncExitStack() as stack:
        new = hosts.replace(1, 2)
        stack.push_async_callback(new.stop)
        new.restore("late", 0, 1, 2)
        await new.start(0, 1, 2)
        await new.send(2, 3)
        await new.stop()
        await hosts.start(0, 1)
        await hosts.send(2, 4)
        caplog.clear()
        await new.start(1)
        await until(lambda: "cannot establish a Raft connection: replica=broker-a-0" in caplog.text)
        await new.start(2)
        assert new.brokers[1].failure is None
        await new.send(3, 4)


async def test_a_replica_with_only_its_members_file_does_not_start(tmp_path):
    async with backed_up(tmp_path) as hosts:
        directory = hosts.configs[0].data_directory
        await hosts.start(0, 1, 2)
        await until(lambda: any(directory.glob("log/needs-*")))
        await hosts.stop()
        members = load_members(OsFileSystem(), directory / "log")
        shutil.rmtree(directory)
        (directory / "log").mkdir(parents=True)
        save_members(OsFileSystem(), directory / "log", members)
        await hosts.expect_failed_starts(0, "must be rebuilt")


async def test_a_start_repairs_the_entry_of_the_last_membership_change(tmp_path):
    async with backed_up(tmp_path) as hosts:
        config = hosts.configs[0]
        await hosts.start(0, 1)
        await hosts.rebuild(2)
        await hosts.send(2, 3)
        log = hosts.brokers[0].log
        async with hosts.client() as client:
            await client.create_topic("filler", 1)
            while log.offset_end < 3 * config.store.segment_bytes:
                await client.send("filler", b"x" * (config.store.segment_bytes // 16))
        await hosts.stop(0)
        segment = config.data_directory / "log" / ("0" * 20)
        intact = segment.read_bytes()
        damaged = bytearray(intact)
        damaged[intact.rindex(config.replica.raft_address.encode())] ^= 1
        segment.write_bytes(damaged)
        await hosts.start(0)
        assert segment.read_bytes() == intact


async def test_a_replica_with_its_vote_but_no_log_does_not_start(tmp_path):
    async with backed_up(tmp_path) as hosts:
        directory = hosts.configs[0].data_directory
        await hosts.start(0, 1, 2)
        await until(lambda: any(directory.glob("log/needs-*")))
        await hosts.stop()
        shutil.rmtree(directory / "state")
        for path in directory.glob("log/0*"):
            path.unlink()
        (directory / "log" / "durable.mark").write_bytes(encode_slot(1, 0))
        await hosts.expect_failed_starts(0, "has lost its log")


async def test_the_first_entry_is_synced_even_with_async_flush(tmp_path):
    hosts = Hosts(tmp_path)
    config = hosts.configs[0]
    store = dataclasses.replace(config.store, flush="async")
    hosts.configs[0] = dataclasses.replace(config, store=store)
    try:
        await hosts.start(0)
        assert hosts.brokers[0].log.synced_index == 1
    finally:
        await hosts.stop()


def has_refused(caplog, peer, own):
    return f"replicas broker-a-{peer} and broker-a-{own} do not belong" in caplog.text


async def test_a_former_host_does_not_fence_a_recreated_group(tmp_path, caplog):
    async with backed_up(tmp_path) as hosts:
        await hosts.start(1, 2)
        await hosts.rebuild(0)
        await until(lambda: len(hosts.brokers[0].raft.identity.met) == 2)
        await hosts.stop()
        new = hosts.replace(0)
        try:
            await new.start(0, 1, 2)
            async with new.client() as client:
                await client.create_topic("t", 1)
            await new.send(0, 1)
            await hosts.start(0)
            await until(lambda: has_refused(caplog, 0, 1) and has_refused(caplog, 0, 2))
            await new.send(1, 2)
        finally:
            await new.stop()


async def test_a_replica_without_its_volume_does_not_fence_an_intact_one(tmp_path, caplog):
    async with backed_up(tmp_path) as hosts:
        empty = hosts.replace()
        try:
            await empty.start(0, 1)
            await until(lambda: empty.brokers[1].raft.identity.met)
            await empty.stop(0)
            await hosts.start(0)
            await until(lambda: has_refused(caplog, 0, 1))
        finally:
            await empty.stop()
        await hosts.start(1)
        await hosts.send(2, 3)


async def test_a_group_without_its_volumes_does_not_fence_an_intact_replica(tmp_path):
    async with backed_up(tmp_path) as hosts:
        empty = hosts.replace()
        try:
            await empty.start(0, 1, 2)
            await until(lambda: all(len(b.raft.identity.met) == 2 for b in empty.brokers.values()))
            await until(lambda: all(b.log.last_term for b in empty.brokers.values()))
            await empty.stop(0)
            await hosts.start(0)
            await hosts.expect_refusal(0, "the right volume")
        finally:
            await empty.stop()
        await hosts.start(0, 1)
        await hosts.send(2, 3)


async def test_a_replica_without_its_newest_segment_and_mark_does_not_start(tmp_path):
    async with backed_up(tmp_path) as hosts:
        config = hosts.configs[0]
        log = config.data_directory / "log"
        await hosts.start(0, 1)
        async with hosts.client() as client:
            for _ in range(20):
                await client.send("t", b"x" * (config.store.segment_bytes // 16))
        await hosts.stop()
        max(log.glob("0*[0-9]")).unlink()
        (log / "durable.mark").unlink()
        shutil.rmtree(config.data_directory / "state")
        await hosts.expect_failed_starts(0, "has lost durable.mark")


async def test_a_damaged_join_file_has_no_effect_after_the_first_start(tmp_path):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0, 1)
        await hosts.start(0, 1)
        await hosts.stop(0)
        (hosts.configs[0].data_directory / "join").write_bytes(b"damaged")
        await hosts.start(0)
        await hosts.send(2, 3)


async def test_a_rebuilt_replica_with_only_its_join_file_does_not_start(tmp_path):
    async with backed_up(tmp_path) as hosts:
        await hosts.start(1, 2)
        await hosts.rebuild(0)
        await hosts.stop()
        for name in ("log", "state"):
            shutil.rmtree(hosts.configs[0].data_directory / name)
        with pytest.raises(StoreError, match="must be rebuilt"):
            await hosts.start(0)


@pytest.mark.parametrize(
    ("lost", "reason"), [("join", "lost its join file"), ("log", "ends with 0")]
)
async def test_a_restore_that_has_lost_files_does_not_start(tmp_path, lost, reason):
    async with backed_up(tmp_path) as hosts:
        hosts.restore("late", 0)
        (hosts.configs[0].data_directory / lost).rename(tmp_path / lost)
        with pytest.raises(StoreError, match=reason):
            await hosts.start(0)
