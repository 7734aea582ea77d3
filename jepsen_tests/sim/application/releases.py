"""The release that is installed on each replica of a broker group.

A replica of an older release runs the present code, but announces that release's feature level.
The rule `older-release`: it never meets a level or a command that the release does not know.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from broker.cluster import raft_setup
from broker.config import BrokerConfig
from broker.replicated.command_types import CommandType
from broker.replicated.feature_levels import NEWEST
from dledger.raft.node import RaftNode
from jepsen_tests.sim.regression_controls import patched
from jepsen_tests.sim.world import World

# The codes in `broker/replicated/command_types.py` of the releases 46f6c5da and 19a7b61f.
_AT_LEVEL_3: Final = bytes.fromhex(
    "101112131415 2021 303132333435363738 4041424344 50515253545556 6061 70717273 808182"
)
_COMMANDS: Final = {
    3: _AT_LEVEL_3,
    4: _AT_LEVEL_3 + bytes.fromhex("1617 22 57 62636465 74 83 9091"),
}


class Releases:
    """The releases of one broker group.

    Attributes:
        levels: The highest feature level of each replica's release.
    """

    def __init__(self, world: World, level: int) -> None:
        self._world = world
        self.levels = dict.fromkeys(world.hosts, level or int(NEWEST))
        if level:
            world.watchers.append(self._check_level)

    def make_raft(
        self, config: BrokerConfig, log: Any, machine: Any, *parts: Any, **options: Any
    ) -> RaftNode:
        """Replace `raft_setup.make_raft`."""
        level = self.levels[config.replica_id]
        if level < NEWEST:
            machine = _OlderMachine(machine, self._world, config.replica_id, level)
        with patched((raft_setup, "NEWEST", level))():
            return raft_setup.make_raft(config, log, machine, *parts, **options)

    def reached_level(self) -> int:
        """Return the broker group's feature level, or 0 without a leader."""
        leader = self._world.leader()
        return 0 if leader is None else int(leader.app.broker.store.level)

    def _check_level(self) -> None:
        name = min(self.levels, key=self.levels.__getitem__)
        if (level := self.reached_level()) > self.levels[name]:
            text = f"the level is {level}, but {name} supports only {self.levels[name]}"
            self._world.oracle.violated("older-release", text)
            self._world.watchers.remove(self._check_level)


class _OlderMachine:
    """A wrapper of a state machine that reports the commands of later releases."""

    def __init__(self, machine: Any, world: World, replica_id: str, level: int) -> None:
        self._machine = machine
        self._world = world
        self._replica_id = replica_id
        self._level = level

    @property
    def applied_index(self) -> int:
        return int(self._machine.applied_index)

    def apply(self, entries: Sequence[Any]) -> Any:
        for code in (entry.body[0] for entry in entries):
            if code in CommandType and code not in _COMMANDS[self._level]:
                text = (
                    f"{self._replica_id} has level {self._level}, but got {CommandType(code).name}"
                )
                self._world.oracle.violated("older-release", text)
        return self._machine.apply(entries)
