"""Replicas repair each other's logs. Real sockets and files, with the replicas in threads."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.monitoring import runtime_info
from broker.replicated.commands import encode_trim_log
from broker.replicated.feature_levels import Level
from dledger import Admin, AsyncAdmin, LiteConsumer, Message, Producer, PullConsumer, SimpleConsumer
from dledger.errors import Corruption, CorruptRecordError, DLedgerError, RepairPendingError
from dledger.model import GroupConfig
from dledger.testing import LocalCluster, server_loader
from store.log.commit_log import CommitLog
from store.log.record import HEADER_BYTES, MAGIC_BYTES
from store.state.clean_shutdown import CleanMark, read_mark, write_mark
from store.state.state_store import MARK_FILE
from tests.support.preconditions import require_kept_state
from tests.support.waiting import wait_until
from tests.support.workers import ManualSyncWorker

# The cluster runs its own copies of the server's modules.
raft_setup = import_module(f"{server_loader.__name__}.broker.cluster.raft_setup")
queue_trimmer = import_module(f"{server_loader.__name__}.broker.disk.queue_trimmer")
segment_deleter = import_module(f"{server_loader.__name__}.broker.disk.segment_deleter")
exchange, repairer, scrubber, startup = (
    import_module(f"{server_loader.__name__}.broker.repair.{name}")
    for name in ("exchange", "repairer", "scrubber", "startup")
)
pop, lite, leases, repair_wait = (
    import_module(f"{server_loader.__name__}.broker.{name}")
    for name in ("pop.handler", "lite.delivery", "pop.leases", "scheduling.repair_wait")
)

SETTINGS = {"store": {"segment_bytes": 64 << 10, "tail_cache_bytes": 0}}
BODIES = [b"<%03d>" % number + b"x" * 3000 for number in range(90)]


class Group:
    """A broker group with `BODIES` in several segments."""

    def __init__(self, cluster: LocalCluster, home: Path) -> None:
        self.cluster = cluster
        self.home = home
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for body in BODIES:
                producer.send(Message("t", body))
        for name in cluster.replicas():
            wait_until(lambda name=name: self.find(name, len(BODIES) - 1))

    def log(self, name: str) -> Path:
        [directory] = self.home.glob(f"*/{name}/log")
        return directory

    def find(self, name: str, number: int) -> tuple[Path, int] | None:
        """Return the segment and position of the record with a message, if its body is intact."""
        for path in sorted(self.log(name).glob("[0-9]" * 20)):
            try:
                data = path.read_bytes()
            except FileNotFoundError:  # retention has deleted it since the listing
                continue
            if (at := data.find(BODIES[number])) >= 0:
                return path, data.rindex(MAGIC_BYTES, 0, at)
        return None

    def flip(self, name: str, number: int, byte: int = 1500) -> Path:
        path, start = self.find(name, number)
        overwrite(path, start + byte, bytes([path.read_bytes()[start + byte] ^ 1]))
        return path

    def pull_all(self, offset: int = 0) -> list[bytes]:
        with PullConsumer("g", nameserver=self.cluster.nameserver) as consumer:
            [queue] = consumer.queues("t")
            consumer.seek(queue, offset)
            found: list[bytes] = []
            while batch := consumer.pull(queue, timeout_s=0):
                found += [message.body for message in batch]
            return found

    def info(self, name: str, field: str) -> int:
        with Admin(nameserver=self.cluster.nameserver) as admin:
            return int(admin.broker_runtime_info(self.cluster.address(name))[field])

    def followers(self) -> list[str]:
        leader = self.cluster.leader()
        return [name for name in self.cluster.replicas() if name != leader]

    def is_running(self) -> bool:
        return all(self.cluster.state(name) == "running" for name in self.cluster.replicas())


def overwrite(path: Path, position: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "PASS_PAUSE_S", 3600)
    monkeypatch.setattr(repairer, "GIVE_UP_AFTER_S", 0.3)


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    with LocalCluster(directory=tmp_path, settings=SETTINGS) as cluster:
        yield Group(cluster, tmp_path)


def test_a_pull_waits_for_the_repair(group: Group) -> None:
    leader = group.cluster.leader()
    for number, byte in ((3, 1500), (30, 0), (50, 10), (70, HEADER_BYTES - 1)):
        group.flip(leader, number, byte)
    assert group.pull_all() == BODIES
    assert group.info(leader, "logRepairs") == 4
    assert group.is_running()


def test_a_pop_waits_for_the_repair_with_its_lease(group: Group) -> None:
    group.flip(group.cluster.leader(), 3)
    nameserver = group.cluster.nameserver
    with SimpleConsumer("g", subscriptions={"t": "*"}, nameserver=nameserver) as consumer:
        assert [message.body for message in consumer.receive(8)] == BODIES[:8]


@pytest.mark.parametrize("is_lite", [False, True], ids=["pop", "lite pop"])
def test_a_pop_that_fails_during_a_long_repair_is_no_delivery(
    group: Group, monkeypatch: pytest.MonkeyPatch, is_lite: bool
) -> None:
    cluster, options = group.cluster, {"nameserver": group.cluster.nameserver}
    cluster.create_topic("jobs", queue_count=1, lite=is_lite)
    bodies = [b"job %d" % number for number in range(3)]
    with Admin(**options) as admin, Producer("p", **options) as producer:
        admin.create_group(GroupConfig(name="g", retry_max=0))
        for body in bodies:
            message = Message("jobs", body)
            producer.send(message.with_lite_topic("a") if is_lite else message)
    processor = lite.LiteDelivery if is_lite else pop.PopHandlers
    respond, release_now, released = processor._respond, leases.PopLeases._release, []

    def respond_after_a_release(*arguments: object) -> None:
        if not released:
            raise RepairPendingError("the record is being repaired")
        respond(*arguments)

    async def release(*arguments: object) -> None:
        await release_now(*arguments)
        released.append(arguments)

    monkeypatch.setattr(repair_wait, "WAIT_S", 0.1)
    monkeypatch.setattr(processor, "_respond", respond_after_a_release)
    monkeypatch.setattr(leases.PopLeases, "_release", release)
    if is_lite:
        consumer = LiteConsumer("g", "jobs", lite_topics="a", **options)
    else:
        consumer = SimpleConsumer("g", subscriptions={"jobs": "*"}, **options)
    received = []

    def has_all() -> bool:
        with contextlib.suppress(DLedgerError):
            for message in consumer.receive(8, wait_s=0.2, invisible_s=600):
                received.append((message.body, message.reconsume_times))
                consumer.ack(message)
        return len(received) == len(bodies)

    with consumer:
        wait_until(has_all)
    assert released
    assert received == [(body, 0) for body in bodies]


def test_the_scrub_repairs_records_that_nobody_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "PASS_PAUSE_S", 0.1)
    with LocalCluster(directory=tmp_path, settings=SETTINGS) as cluster:
        group = Group(cluster, tmp_path)
        damaged = list(zip(cluster.replicas(), (10, 11, 89), strict=True))
        for name, number in damaged:
            group.flip(name, number)
        wait_until(lambda: all(group.find(*each) for each in damaged))
        assert group.is_running()


def test_all_replicas_restart_with_different_damage(group: Group) -> None:
    cluster = group.cluster
    names = cluster.replicas()
    for name in names:
        cluster.kill(name)
    for place, name in enumerate(names):
        Path(f"{group.flip(name, 10 + 25 * place, 9)}.index").unlink(missing_ok=True)
        group.flip(name, 87 + place, (1500, 9, HEADER_BYTES - 1)[place])
    cluster.restart()
    cluster.wait_until_serving()
    assert group.pull_all() == BODIES
    assert group.is_running()


def test_a_lost_segment_and_a_zeroed_tail_are_fetched(group: Group) -> None:
    victim = group.followers()[0]
    group.cluster.stop(victim)
    group.find(victim, 40)[0].unlink()
    path, start = group.find(victim, 88)
    overwrite(path, start, bytes(path.stat().st_size - start))
    group.cluster.restart(victim)
    wait_until(lambda: all(group.find(victim, number) for number in range(len(BODIES))))
    group.cluster.wait_until_serving()
    assert group.is_running()


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_two_zeroed_tails_are_fetched_from_the_third_replica(group: Group, restarts: bool) -> None:
    cluster, intact, victims = group.cluster, group.cluster.leader(), group.followers()
    for name in victims:
        cluster.kill(name)
        path, start = group.find(name, 89)
        overwrite(path, start, bytes(path.stat().st_size - start))
    if restarts:
        cluster.restart(intact)
    wait_until(lambda: cluster._host(intact).serving_term is None)
    cluster.restart(*victims)
    cluster.wait_until_serving()
    wait_until(lambda: all(group.find(name, 89) for name in victims))
    assert group.pull_all() == BODIES
    assert group.is_running()


def test_a_damaged_entry_that_was_never_committed_is_discarded(group: Group) -> None:
    victim = group.followers()[0]
    group.cluster.stop(victim)
    log = CommitLog.open(group.log(victim), sync_worker=ManualSyncWorker())
    offset = log.offset_end
    for _ in range(2):  # as a deposed leader leaves them
        log.append(log.last_index + 1, log.last_term, b"\x01 never committed")
    log.close()
    path = max(group.log(victim).glob("[0-9]" * 20))
    overwrite(path, offset - int(path.name) + HEADER_BYTES + 2, b"?")
    leader = group.cluster.kill_leader()
    group.cluster.restart(leader)
    group.cluster.leader()
    group.cluster.restart(victim)
    wait_until(lambda: b"ever committed" not in path.read_bytes())
    group.cluster.wait_until_serving()
    assert group.is_running()


def test_a_leader_with_a_damaged_join_file_says_that_it_lacks_an_entry(group: Group) -> None:
    victim, leader = group.followers()[0], group.cluster.leader()
    (group.log(leader).parent / "join").write_bytes(b"damaged")
    group.cluster.stop(victim)
    log = CommitLog.open(group.log(victim), sync_worker=ManualSyncWorker())
    for body in (b"x" * 9999, b"damaged", b"intact"):
        log.append(log.last_index + 1, log.last_term, b"\x01 never committed: " + body)
    offset = log.offset_of(log.last_index - 1)
    log.close()
    path = max(each for each in group.log(victim).glob("[0-9]" * 20) if int(each.name) <= offset)
    overwrite(path, offset - int(path.name) + HEADER_BYTES + 2, b"?")
    group.cluster.restart(victim)
    wait_until(lambda: group.cluster._host(victim).progress)


def test_a_leader_repairs_what_it_must_replicate(group: Group) -> None:
    cluster, lagging = group.cluster, group.followers()[0]
    cluster.stop(lagging)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"pay 100"))
    path = max(group.log(cluster.leader()).glob("[0-9]" * 20))
    overwrite(path, path.read_bytes().index(b"pay 100"), b"pay 900")
    cluster.restart(lagging)
    files = group.log(lagging)
    wait_until(lambda: any(b"pay 100" in each.read_bytes() for each in files.glob("[0-9]" * 20)))
    assert group.is_running()


def test_a_replica_waits_for_the_only_peer_with_a_copy(group: Group) -> None:
    cluster, leader = group.cluster, group.cluster.leader()
    also_damaged, intact = group.followers()
    cluster.stop(intact)
    group.flip(leader, 3)
    group.flip(also_damaged, 3)
    with pytest.raises(DLedgerError, match="awaits repair"):
        group.pull_all()
    assert cluster.state(leader) == cluster.state(also_damaged) == "running"
    cluster.restart(intact)
    wait_until(lambda: group.find(leader, 3))
    assert group.pull_all() == BODIES


def test_a_start_fails_if_no_peer_has_the_record(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "GIVE_UP_AFTER_S", 0.1)
    victim = group.followers()[0]
    group.cluster.stop(victim)
    for name in group.cluster.replicas():
        group.flip(name, 88)
    with pytest.raises(CorruptRecordError, match="must be rebuilt"):
        group.cluster.restart(victim)
        wait_until(lambda: group.cluster.state(victim) == "down")
        raise group.cluster._host(victim).failure
    assert sum(group.cluster.state(name) == "running" for name in group.cluster.replicas()) == 2


@pytest.mark.parametrize("replicas", [1, 3])
def test_an_upgrade_repairs_a_damaged_log_or_changes_nothing(tmp_path: Path, replicas: int) -> None:
    with LocalCluster(directory=tmp_path, settings=SETTINGS, replicas=replicas) as cluster:
        group, name = Group(cluster, tmp_path), cluster.replicas()[0]
        cluster.stop(name)
        state = group.log(name).with_name("state")
        write_mark(state / MARK_FILE, CleanMark(read_mark(state / MARK_FILE)[0], clean=True))
        group.flip(name, 30)

        def files() -> dict[Path, bytes]:
            return {path: path.read_bytes() for path in state.rglob("*") if path.is_file()}

        before = files()
        if replicas == 1:
            with pytest.raises(DLedgerError, match="physical offset"):
                cluster.restart(name)
            assert files() == before
        else:
            cluster.restart(name)
            assert group.find(name, 30)


def test_released_peers_are_not_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_setup, "NEWEST", Level.TOPIC_POLICIES)
    requests: list[object] = []
    monkeypatch.setattr(exchange.Exchange, "_on_message", lambda *parts: requests.append(parts))
    with LocalCluster(directory=tmp_path, settings=SETTINGS) as cluster:
        group, leader = Group(cluster, tmp_path), cluster.leader()
        group.flip(leader, 3)
        with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
            [queue] = consumer.queues("t")
            consumer.seek(queue, 3)
            with contextlib.suppress(DLedgerError):  # unless the next leader responds
                assert consumer.pull(queue, timeout_s=0)[0].body == BODIES[3]
        wait_until(lambda: cluster.state(leader) == "down")
    assert not requests


def test_the_scrub_rewrites_damaged_vote_and_members_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "PASS_PAUSE_S", 0.1)
    with LocalCluster(directory=tmp_path, settings=SETTINGS) as cluster:
        group = Group(cluster, tmp_path)
        victim = group.followers()[0]
        paths = [group.log(victim) / name for name in ("vote", "members")]
        for path in paths:
            overwrite(path, 4, b"damage")
        wait_until(lambda: not any(b"damage" in path.read_bytes() for path in paths))
        cluster.restart(victim)
        assert group.is_running()


def test_the_status_does_not_need_the_oldest_record(group: Group) -> None:
    leader = group.cluster.leader()
    group.flip(leader, 0)
    assert group.info(leader, "earliestMessageTimeStamp") == -1
    assert (group.info(leader, "logDamagedRecords"), group.info(leader, "logRepairs")) == (0, 0)


def test_the_status_of_a_replica_without_peers_survives_a_damaged_oldest_record() -> None:
    damage = CorruptRecordError("log", 0, next(iter(Corruption)))
    context = Mock(**{"log.peek_entries.side_effect": damage})
    assert runtime_info._earliest_ms(context) == -1


@pytest.mark.parametrize("replicas", [1, 3])
def test_an_irreparable_message_that_nobody_needs_expires(tmp_path: Path, replicas: int) -> None:
    with LocalCluster(replicas, directory=tmp_path, settings=SETTINGS) as cluster:
        group = Group(cluster, tmp_path)
        for name in cluster.replicas():
            group.flip(name, 5)

        def has_expired() -> bool:
            cluster.advance(days=4)
            return not group.find(cluster.leader(), 6)

        wait_until(has_expired)
        assert group.is_running()


@pytest.mark.parametrize(
    ("delay_s", "report"), [(None, "offset 0 in queue 0 of kept"), (40 * 86400, "is damaged")]
)
def test_compaction_waits_at_an_irreparable_message(tmp_path: Path, delay_s, report) -> None:
    with LocalCluster(1, directory=tmp_path, settings=SETTINGS) as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("kept", queue_count=1, keep_until_consumed=True)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("kept", BODIES[0]), delay=delay_s)
        group, name = Group(cluster, tmp_path), cluster.leader()
        segment, health = group.flip(name, 0), cluster._host(name)._broker._tasks.health

        cluster.advance(days=4)

        def is_reported() -> bool:
            cluster.advance(seconds=10)
            return report in str(health.failing())

        wait_until(is_reported)

        async def list_timers():
            async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                return await admin.waiting().timers("kept")

        if delay_s:  # an empty list would let a tool delete the topic
            with pytest.raises(DLedgerError, match="is damaged"):
                asyncio.run(list_timers())
        assert group.is_running() and segment.exists()


def release_without_deleting(group: Group, victim: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Expire all messages. Their segments are deleted, but not yet on the victim."""
    deleter = segment_deleter.SegmentDeleter
    delete_released = deleter.delete_released

    async def delete_elsewhere(self) -> None:
        if self._context.config.replica_id != victim:
            await delete_released(self)

    monkeypatch.setattr(deleter, "delete_released", delete_elsewhere)
    group.cluster.advance(days=4)
    others = [name for name in group.cluster.replicas() if name != victim]
    wait_until(lambda: not any(group.log(name).joinpath("0" * 20).exists() for name in others))
    index = group.info(group.cluster.leader(), "commitIndex")
    wait_until(lambda: group.info(victim, "appliedIndex") >= index)


def test_damage_that_the_peers_have_deleted_stops_no_replica(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    victim = group.followers()[0]
    release_without_deleting(group, victim, monkeypatch)
    group.flip(victim, 0)
    host = group.cluster._host(victim)

    async def count_failures_after_a_read() -> int:
        log = host._broker.log
        with pytest.raises(RepairPendingError):
            log.read_entries(log.first_index, 100, 1 << 20)
        return host._broker._tasks.health.failure_counts["log-repair"]

    wait_until(lambda: host._loop.run(count_failures_after_a_read()) >= 12)
    group.cluster.kill(victim)
    group.cluster.restart(victim)
    assert group.find(victim, 1), "the start did not need the damaged segment"
    assert group.is_running()


def test_a_start_deletes_damage_that_the_peers_have_deleted(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    require_kept_state()
    monkeypatch.setattr(startup, "GIVE_UP_AFTER_S", 0.1)
    victim = group.followers()[0]
    release_without_deleting(group, victim, monkeypatch)
    group.cluster.kill(victim)
    damaged, _ = group.find(victim, 30)
    overwrite(damaged, 0, b"?")  # without an index file, a start reads the first record
    Path(f"{damaged}.index").unlink(missing_ok=True)
    group.cluster.restart(victim)
    wait_until(lambda: not damaged.exists())
    group.cluster.kill_leader()
    with Producer("p", nameserver=group.cluster.nameserver) as producer:
        producer.send(Message("t", b"needs the victim's vote"))


@pytest.mark.parametrize(
    "fault",
    ["flipped bit", "lost file", "start", "start after a truncation", "start without a peer"],
)
def test_damage_in_the_released_head_of_a_retained_segment_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    require_kept_state()
    monkeypatch.setattr(startup, "GIVE_UP_AFTER_S", 0.1)
    monkeypatch.setattr(scrubber, "PASS_PAUSE_S", 0.1)
    with LocalCluster(directory=tmp_path, settings={"store": {"tail_cache_bytes": 0}}) as cluster:
        group, kept = Group(cluster, tmp_path), [b"kept %d" % number for number in range(5)]
        victim, other = group.followers()
        leader = cluster.leader()

        async def roll(name: str) -> None:
            cluster._host(name)._broker.log.roll()

        async def release() -> None:
            broker = cluster._host(leader)._broker
            queue, end = (broker.store.topic("t").topic_id, 0), broker.log.oldest_segment().end
            await queue_trimmer.trim_queues(
                broker._services.context, broker.raft.submit, [(queue, len(BODIES))], ""
            )
            await broker.raft.submit(encode_trim_log(end))
            await broker._retention.run_once()

        # Only the victim has expired and retained messages in one segment.
        for name in (other, leader):
            cluster._host(name)._loop.run(roll(name))
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for body in kept:
                producer.send(Message("t", body))
        cluster._host(leader)._loop.run(release())
        wait_until(lambda: cluster.advance(seconds=1) or not group.find(other, 3))
        wait_until(lambda: cluster.advance(seconds=1) or not group.find(leader, 3))
        path, _ = group.find(victim, 3)
        if fault in ("lost file", "start after a truncation"):
            cluster._host(victim)._loop.run(roll(victim))
            with Producer("p", nameserver=cluster.nameserver) as producer:
                producer.send(Message("t", b"last"))
            kept.append(b"last")
            wait_until(Path(f"{path}.index").exists)
        if fault.startswith("start"):
            cluster.stop(victim)
        if fault == "lost file":
            path.unlink()
        elif fault == "start after a truncation":
            os.truncate(path, 10_000)
        else:
            group.flip(victim, 3)
        if fault == "start without a peer":
            cluster.stop(other)
        if fault.startswith("start"):
            cluster.restart(victim)
            cluster.restart()
            broker = cluster._host(victim)._broker
            snapshots = wait_until(lambda: broker._services, "the repair is done").stores.snapshots
            wait_until(
                lambda: (
                    snapshots.newest
                    and snapshots.newest.applied_index + 1 >= broker.log.first_index
                )
            )
        wait_until(lambda: cluster._host(victim)._broker.log.offset_min > 0 and not path.exists())
        wait_until(lambda: not group.info(victim, "logDamagedRecords"))
        cluster.restart(victim)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.transfer_leader("broker-a", victim)
        cluster.wait_until_serving()
        assert (cluster.leader(), group.pull_all(len(BODIES))) == (victim, kept)
        assert group.is_running()


def test_a_read_during_the_start_waits_for_the_repair(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    victim, errors = group.followers()[0], []
    broker_class = type(group.cluster._host(victim)._broker)
    assemble = broker_class._assemble

    def read(log) -> None:
        try:
            log.read_entries(log.first_index, 100, 1 << 20)
        except DLedgerError as error:
            errors.append(type(error).__name__)

    def assemble_and_read(broker, stores):
        asyncio.get_running_loop().call_soon(read, stores.log)
        return assemble(broker, stores)

    group.cluster.stop(victim)
    group.flip(victim, 3)
    monkeypatch.setattr(broker_class, "_assemble", assemble_and_read)
    group.cluster.restart(victim)
    assert errors == ["RepairPendingError"]
    wait_until(lambda: group.find(victim, 3))


def test_a_damaged_committed_entry_is_not_given_up_while_its_other_holder_is_down(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "GIVE_UP_AFTER_S", 0.1)
    cluster, holder = group.cluster, group.cluster.leader()
    damaged, lagging = group.followers()
    cluster.stop(lagging)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"pay 100"))
    cluster.kill(holder)
    cluster.stop(damaged)
    path = max(group.log(damaged).glob("[0-9]" * 20))
    overwrite(path, path.read_bytes().index(b"pay 100"), b"pay 900")
    cluster.restart(lagging, damaged)
    with pytest.raises(TimeoutError):  # a leader would lack the entry
        cluster.leader(timeout_s=1)
    cluster.restart(holder)
    cluster.wait_until_serving()
    wait_until(lambda: b"pay 100" in path.read_bytes())
    assert group.pull_all() == [*BODIES, b"pay 100"]


@pytest.mark.parametrize("failing", [2, 3], ids=["in the apply", "in the response"])
def test_a_lite_pop_waits_for_the_rebuild_of_an_index_file(
    monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    state_store, index_file = (
        import_module(f"{server_loader.__name__}.store.state.{name}")
        for name in ("state_store", "index_file")
    )
    read_units, calls = state_store.StateStore.read_unit_bytes, []
    delivery = import_module(f"{server_loader.__name__}.broker.lite.delivery").LiteDelivery
    propose = delivery._propose

    def propose_without_cached_names(self, pop, consumers, *arguments, **options):
        consumers.names.clear()  # so the apply reads the message too
        propose(self, pop, consumers, *arguments, **options)

    monkeypatch.setattr(delivery, "_propose", propose_without_cached_names)

    def fail_after_the_selection(*arguments: object) -> object:
        calls.append(arguments)
        if len(calls) == failing:
            raise index_file.IndexRebuildingError("the index file is being rebuilt")
        return read_units(*arguments)

    with LocalCluster(replicas=1) as cluster:
        cluster.create_topic("t", lite=True)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"hello").with_lite_topic("a"))
        with LiteConsumer("g", "t", lite_topics="a", nameserver=cluster.nameserver) as consumer:
            monkeypatch.setattr(state_store.StateStore, "read_unit_bytes", fail_after_the_selection)
            assert [message.body for message in consumer.receive(wait_s=3)] == [b"hello"]
        assert len(calls) >= failing


def test_one_of_two_voters_keeps_running_without_a_needed_record(group: Group) -> None:
    victim, lost = group.followers()
    group.cluster.kill(lost)
    with Admin(nameserver=group.cluster.nameserver) as admin:
        admin.remove_replica("broker-a", lost)
    for name in (victim, group.cluster.leader()):
        group.flip(name, 0)
    host = group.cluster._host(victim)

    async def read() -> None:
        log = host._broker.log
        with pytest.raises(RepairPendingError):
            log.read_entries(log.first_index, 100, 1 << 20)

    failures = host._broker._tasks.health.failure_counts
    host._loop.run(read())
    wait_until(lambda: host.failure or failures["log-repair"] >= 6)
    assert host.failure is None
