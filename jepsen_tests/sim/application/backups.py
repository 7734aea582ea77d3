"""Backup and restore of a simulated cluster, with the code of `dledger backup` and `restore`.

That code works on real files, so logs are copied out of the simulated disks and back into them.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace

from broker.backup import create
from broker.backup.consistent_cut import take_cut, update_to_cut
from broker.backup.create import amend_manifest, back_up_survivor, take_backup
from broker.backup.files import BackupError
from broker.backup.manifest import Manifest
from broker.backup.restore import restore_replica
from broker.disk.join_marker import read_joining
from dledger.client.admin.client import AsyncAdmin
from dledger.remoting.bodies.membership import GroupConfiguration
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.broker_membership import BrokerOperator
from jepsen_tests.sim.file_faults import unwatched
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.regression_controls import patched
from jepsen_tests.sim.world import World


class Backup:
    """One backup directory, which starts empty and is updated from the same replicas.

    Attributes:
        has_trimmed_log: Retention had released part of a log, so earlier times may be out of reach.
    """

    def __init__(self, cluster: SimulatedCluster, admin: AsyncAdmin) -> None:
        self._cluster = cluster
        self._admin = admin
        self._directory = cluster.directory / "backup"
        self.has_trimmed_log = False
        self._sources: dict[str, Host] = {}
        shutil.rmtree(self._directory, ignore_errors=True)

    async def update(self) -> tuple[float, float]:
        """Copy all broker groups up to one instant. Return the earliest and latest time of it.

        Raises:
            DLedgerError: A broker group is unavailable, or its copy has failed.
        """
        cluster, names = self._cluster, sorted(self._cluster.running)
        members = {name: await self._admin.replicas(name) for name in names}
        manifests = {name: self._copy(name, members[name]) for name in names}
        earliest_s = await cluster.take_census()
        cuts = await take_cut(names, self._admin.migration().hold_commits, cluster.clock.wall_ms)
        latest_s = cluster.journal.now()
        if not update_to_cut(manifests, cuts, lambda name: self._copy(name, members[name])):
            raise BackupError("a copy does not reach the cut")
        for name, cut in cuts.items():
            amend_manifest(self._directory / name, manifests[name], cut=cut)
        return earliest_s, latest_s

    def _copy(self, name: str, members: GroupConfiguration) -> Manifest:
        host = self._sources.get(name) or _source(self._cluster.worlds[name])
        self._sources[name], config = host, host.app.config()
        self.has_trimmed_log |= self._cluster.censuses[name].has_trimmed_log
        with _real_log(host):
            taken_ms = self._cluster.clock.wall_ms()
            return take_backup(config, self._directory / name, members, taken_ms=taken_ms)

    def copy_survivor(self, name: str, host: Host) -> None:
        """Copy the whole log of a stopped replica, as `backup --survivor` does."""
        time = SimpleNamespace(time=lambda: host.clock.wall_ms() / 1000)
        with _real_log(host), patched((create, "time", time))():
            back_up_survivor(host.app.config(), self._directory / name)

    def restore(self, name: str, until_ms: int | None) -> int:
        """Replace the data of a stopped broker group. Return the index of its last log entry.

        Raises:
            BackupError: The backup cannot restore that time.
        """
        world, last_index = self._cluster.worlds[name], 0
        for host in world.hosts.values():
            BrokerOperator(world, Random(0)).wipe(host)
            host.disk.heal()  # a fault may have filled the old disk
            config = host.app.config()
            with unwatched():
                restore_replica(
                    self._directory / name,
                    config,
                    until_ms=until_ms,
                    restored_ms=host.clock.wall_ms(),
                )
                _import(host, config.data_directory / "log")
            if (joining := read_joining(config.data_directory)) is not None:
                last_index = joining.configuration.index
        return last_index


def _source(world: World) -> Host:
    """Return the leader, or another replica if the leader's disk has had damage."""
    for host in (world.leader(), *world.hosts.values()):
        if host is not None and not host.damaged and host.name not in world.outside:
            return host
    raise BackupError("no replica is intact")


@contextlib.contextmanager
def _real_log(host: Host) -> Iterator[None]:
    """Provide a copy of a simulated log in the replica's real directory."""
    files, log = host.disk.files, host.app.config().data_directory / "log"
    with unwatched():
        log.mkdir(parents=True)
        try:
            for path in files.paths():
                if path.parent == log:
                    path.write_bytes(files.content(path))
            yield
        finally:
            shutil.rmtree(log)


def _import(host: Host, log: Path) -> None:
    files = host.disk.files
    files.on_call = None  # no fault hits the copy
    files.make_directory(log)
    for path in sorted(log.iterdir()):
        if content := path.read_bytes():
            file = files.create(path, len(content))
            files.write(file, 0, [content])
            files.sync(file)
            files.close(file)
    files.sync_directory(log)
    host.disk.replace(files)
    shutil.rmtree(log)
