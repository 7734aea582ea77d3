"""Disk and clock faults."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from jepsen_tests.sim.file_faults import unwatched
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.old_format import write_old_format
from jepsen_tests.sim.trace import DISKS
from store.state.lmdb_env import DATA_FILE
from store.state.state_store import INDEX_DIRECTORY

if TYPE_CHECKING:
    from jepsen_tests.sim.world import World

WRONG_HOURS = 80  # the error of a clock in the fault wrong-days


class MachineFaults:
    """The disk and clock faults of `Nemesis`."""

    _world: World
    _random: Random

    def _fault(self, kind: str, what: str, *, seconds: float = 0.0, until: str = "") -> None:
        self._world.trace.fault(kind, what, seconds=seconds, ends_with=until)

    def _slow_disk(self, host: Host) -> None:
        host.disk.extra_sync_s = self._random.choice((0.05, 0.2, 0.8))
        self._fault("slow-disk", f"{host.name} {host.disk.extra_sync_s} s", until=DISKS)

    def _stall(self, host: Host) -> None:
        """Stall the disks of all followers, but not the leader's disk."""
        world = self._world
        leader = world.leader() or host
        seconds = self._random.choice((0.3, 0.8, 1.5))
        self._fault("stall", f"all disks but that of {leader.name}", seconds=seconds)
        disks = [other.disk for other in world.hosts.values() if other is not leader]

        def last(extra_s: float) -> None:
            for disk in disks:
                disk.extra_sync_s = extra_s

        last(seconds)
        world.loop.call_later(seconds, last, 0.0)

    def _fail_sync(self, host: Host) -> None:
        self._fault("fail-sync", host.name)
        host.disk.fail_syncs = self._random.choice((1, 1, 3))

    def _disk_full(self, host: Host) -> None:
        """Fill the disk after a random number of operations."""
        if host.is_running:
            host.disk.fill_in = self._random.choice((1, 1, 4, 15, 60))
            host.disk.is_state_full = self._random.random() < 0.5
            self._fault("disk-full", f"{host.name} at write {host.disk.fill_in}", until=DISKS)

    def _crash_sealing(self, host: Host) -> None:
        """Crash a process while, or just after, it next writes an index file."""
        self._crash_during(host, "sealing", lambda _, path: path.parent.name == INDEX_DIRECTORY)

    def _crash_deleting(self, host: Host) -> None:
        """Crash a process while it next deletes segments or index files."""
        self._crash_during(
            host, "deleting", lambda call, path: call.endswith("remove") and path.stem.isdigit()
        )

    def _crash_during(self, host: Host, work: str, begins: Callable[[str, Path], bool]) -> None:
        if host.is_running:
            operations = self._random.randrange(1, 5)
            power = self._random.random() < 0.5 and self._world.plan.flush == "sync"
            self._fault(f"crash-{work}", f"{host.name} at operation {operations}, {power=}")
            self._world.crash_at(host, operations, power=power)
            host.disk.crash_from = begins

    def _upgrade(self, host: Host) -> None:
        """Restart a replica on a state in the old format, and often crash during the migration."""
        world = self._world
        if not host.is_running or host.app.node is None:
            return
        if host.app.broker.opened.store.timers.first_position() is not None:
            return  # the old format has no timers that refer to the log
        operations = self._random.choice((0, self._random.randrange(1, 20)))
        self._fault("upgrade", f"{host.name}, crash at operation {operations}", until=host.name)
        state = host.app.broker.config.data_directory / "state"
        world.kill(host)
        with unwatched():
            write_old_format(state / DATA_FILE)
            shutil.rmtree(state / INDEX_DIRECTORY)
        if operations:
            world.crash_at(host, operations, power=False)
        world.restart_later(host, 0.1)

    def _clock_jump(self, host: Host) -> None:
        jump_ms = self._random.choice((-300_000, -5_000, -50, 50, 5_000, 300_000))
        self._fault("clock-jump", f"{host.name} {jump_ms} ms")
        host.clock.offset_ms += jump_ms
        self._world.clocks_moved_s += abs(jump_ms) / 1000

    def _wrong_days(self, host: Host) -> None:
        """Restart a process with its clock days off, and correct the clock later."""
        if not host.is_on or host.clock.offset_ms:
            return
        days_ms = self._random.choice((-1, -1, 1)) * WRONG_HOURS * 3_600_000
        seconds = self._random.choice((0.7, 2.0, 4.0))
        self._fault("wrong-days", f"{host.name} {days_ms} ms for {seconds} s", seconds=seconds)
        self._world.kill(host)
        host.clock.offset_ms = days_ms
        self._world.restart_later(host, 0.1)

        def set_right() -> None:
            host.clock.offset_ms -= days_ms  # it may have jumped meanwhile

        self._world.loop.call_later(seconds, set_right)

    def _may_damage(self, host: Host) -> bool:
        """Damage hits at most a minority of each site, and none while a replica is rebuilt."""
        world, hosts = self._world, list(self._world.hosts.values())
        first, second = hosts[: world.plan.replicas], hosts[world.plan.replicas :]
        site = first if host in first else second
        damaged = [other for other in site if other.damaged]
        is_minority = host.damaged or 2 * (len(damaged) + 1) < len(site)
        return bool(is_minority) and not world.outside

    def _bit_rot(self, host: Host) -> None:
        """Corrupt the log of a running process, preferably the leader's, in several places."""
        host = self._world.leader() or host
        for _ in range(self._random.choice((1, 8)) if self._may_damage(host) else 0):
            if where := host.flip_bit(self._random):
                self._fault("bit-rot", f"{host.name} {where}")

    def _bit_flip(self, host: Host) -> None:
        """Kill a process and corrupt its log."""
        world = self._world
        if not self._may_damage(host):
            return
        if host.is_running:
            world.kill(host)
            world.restart_later(host, 0.3)
        where = host.flip_bit(self._random)
        if where:
            self._fault("bit-flip", f"{host.name} {where}")
