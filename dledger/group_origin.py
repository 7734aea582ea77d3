"""The origin of a broker group: the restore and the forced switches that led to its log. No I/O.

Both start a new *generation* of the broker group, which continues from a part of the former one's
log. The former generation may keep its majority and reach any Raft term, so replicas and
nameservers compare generations before terms.

Each host restores a backup on its own, so the hosts cannot agree on a random group ID, and two
restores can assign the same names and incarnations. Restores of different logs differ in their
restore ID. Repeated restores of one log differ in the data directories of their initial members:
any two majorities share an initial member, and each knows another directory for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

SWITCHES_MAX: Final = 8  # an origin must fit into a Raft hello


class LogPosition(msgspec.Struct, frozen=True, order=True, rename="camel"):
    """The end of a replica's log. Of two logs in one generation, the greater is more up to date.

    Attributes:
        term, index: Those of the last entry.
        commit_index: The highest index known to be committed. It exceeds `index` while the log is
            catching up with a snapshot or with the configuration that added the replica.
    """

    term: int
    index: int
    commit_index: int

    @property
    def is_catching_up(self) -> bool:
        """Whether the replica knows of committed entries that its log lacks."""
        return self.commit_index > self.index

    @property
    def is_usable(self) -> bool:
        """Whether this log has all entries known to be committed, and is not of a new disk."""
        return self.term > 0 and not self.is_catching_up

    def covers(self, other: LogPosition) -> bool:
        """Return whether this log is sure to have every entry that another has committed."""
        if other.is_catching_up:
            return False
        if other.term == self.term:
            return other.index <= self.index
        return other.term < self.term and other.commit_index <= self.commit_index


class ForcedSwitch(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A forced switch, which continued a broker group from the log of one replica.

    Attributes:
        at_ms: The time of the switch, but later than any earlier switch of the same origin.
        kept: The end of that replica's log.
        physical_offset: The physical offset after its last entry.
        directories: The directory IDs that the replica knew. They tell this broker group from one
            that was created again under the same name.
        unsure_bytes: The size of its entries after `kept.commit_index`. The former generation may
            have overwritten these.
        keeps_all: Whether the former generation's log simply goes on, so that `kept` ends nothing.
            Such a switch only outranks the switches that this log has missed.
    """

    at_ms: int
    kept: LogPosition
    physical_offset: int
    directories: tuple[str, ...]
    unsure_bytes: int = 0
    keeps_all: bool = False

    def committed_part(self) -> ForcedSwitch:
        """Return this switch as if it had kept only the entries known to be committed."""
        return replace(
            self,
            kept=replace(self.kept, index=self.kept.commit_index),
            physical_offset=self.physical_offset - self.unsure_bytes,
            unsure_bytes=0,
        )


@dataclass(frozen=True, order=True)
class Generation:
    """The rank of a broker group among those of its name. See `GroupOrigin` for the attributes.

    The comparison operators use only the two times. They suit replicas and nameservers, which tell
    each other the latest `restored_ms`. A client can see two sites that have not, and so needs
    `outranks`.
    """

    restored_ms: int = 0
    switched_ms: int = 0
    restore_id: str = field(default="", compare=False)
    directories: dict[int, str] = field(default_factory=dict, compare=False)

    def outranks(self, other: Generation) -> bool:
        """Return whether this generation has replaced another.

        Within one restore, `restored_ms` shows only which replicas each side has met.
        """
        if self.restore_id == other.restore_id and _agree(self.directories, other.directories):
            return self.switched_ms > other.switched_ms
        return self > other


class GroupOrigin(msgspec.Struct, frozen=True, rename="camel"):
    """The restore that created a broker group, and its forced switches since.

    Attributes:
        restore_id: A digest of the restored log and members. Empty if the broker group began with
            an empty log, or was restored by version 0.2 or older.
        directories: The known directory IDs of the restored replicas, by incarnation.
        restored_ms: The latest known time at which one of these replicas was restored.
        restored_term: The term of the last restored entry.
        switches: The latest `SWITCHES_MAX` forced switches, oldest first.
    """

    restore_id: str = ""
    directories: dict[int, str] = {}
    restored_ms: int = 0
    restored_term: int = 0
    switches: tuple[ForcedSwitch, ...] = ()

    def __hash__(self) -> int:
        return hash(self.restore_id)  # keeps the result of `Admin.replicas` hashable

    @property
    def switched_ms(self) -> int:
        """The time of the latest forced switch, or 0."""
        return self.switches[-1].at_ms if self.switches else 0

    @property
    def generation(self) -> Generation:
        """The rank among broker groups of the same name. The greatest one prevails."""
        return Generation(self.restored_ms, self.switched_ms, self.restore_id, self.directories)

    @property
    def kept_ends(self) -> list[LogPosition]:
        """The end of the log at each forced switch that chose new voters, newest first."""
        return [switch.kept for switch in reversed(self.switches) if not switch.keeps_all]

    @property
    def kept_term(self) -> int:
        """The last term before the latest forced switch that chose new voters, or -1."""
        return next((end.term for end in self.kept_ends), -1)

    def is_ahead_of(self, other: GroupOrigin) -> bool:
        """Return whether a replica of another origin has missed a switch, a restore or its time."""
        has_replaced = not self.is_ambiguous(other) and self.generation.outranks(other.generation)
        return has_replaced or self.generation > other.generation

    def can_continue_from(self, position: LogPosition) -> bool:
        """Return whether a forced switch can continue from a log of this origin.

        A restored replica must have followed a leader. Otherwise the former voters may not know it,
        and their later `restored_ms` would outrank the switch.
        """
        return position.is_usable and position.term > self.restored_term

    def with_switch(self, switch: ForcedSwitch) -> GroupOrigin:
        """Return the origin after a forced switch."""
        switch = replace(switch, at_ms=max(switch.at_ms, self.switched_ms + 1))
        earlier = (it for it in self.switches if not it.keeps_all)  # only their rank mattered
        return replace(self, switches=(*earlier, switch)[-SWITCHES_MAX:])

    def has_switched_from(self, own: GroupOrigin, directories: Set[str]) -> bool:
        """Return whether a replica of the same broker group has missed one of these switches.

        Args:
            own: The replica's origin.
            directories: Its own directory ID, and those of the peers that it has met.
        """
        # A replica that has joined since a switch may have met none of the earlier replicas.
        known = {*directories}.union(*(each.directories for each in own.switches))
        is_known = any(not known.isdisjoint(each.directories) for each in self.switches)
        return is_known and self.switched_ms > own.switched_ms and not self.conflict(own)

    def switches_apart(self, earlier: GroupOrigin) -> list[ForcedSwitch]:
        """Return the forced switches at which the logs of two origins part: only one has each.

        If the earlier one may have missed a forgotten switch, that counts as having kept nothing.
        """
        dropped_ms = self.switches[0].at_ms if len(self.switches) == SWITCHES_MAX else 0
        apart = {it for it in {*self.switches} ^ {*earlier.switches} if it.at_ms >= dropped_ms}
        if earlier.switched_ms < dropped_ms:
            apart.add(ForcedSwitch(0, LogPosition(0, 0, 0), 0, ()))
        return sorted((it for it in apart if not it.keeps_all), key=lambda it: it.at_ms)

    def for_new_directory(self, incarnation: int, directory_id: str) -> GroupOrigin:
        """Return the origin to store at a replica's first start."""
        # A replica that joins later has received the directories from its leader.
        is_restored = self.restore_id and not self.directories
        return replace(self, directories={incarnation: directory_id}) if is_restored else self

    def conflict(self, other: GroupOrigin) -> str | None:
        """Return why two replicas cannot belong to one broker group, or None."""
        if bool(self.restore_id) != bool(other.restore_id):
            return "one of them has missed a restore, or has lost its data since"
        if self.restore_id != other.restore_id:
            return "they were restored from different backups, or with different times or replicas"
        if not _agree(self.directories, other.directories):
            return "the backup was restored again, but not on all hosts"
        return None

    def is_ambiguous(self, other: GroupOrigin) -> bool:
        """Return whether no directory shows that two restored replicas are of the same restore."""
        is_restored = bool(self.restore_id and other.restore_id)
        return is_restored and self.directories.keys().isdisjoint(other.directories)

    def merged(self, other: GroupOrigin) -> GroupOrigin:
        """Return this origin with what another replica knows about the same restore."""
        return replace(
            self,
            restore_id=self.restore_id or other.restore_id,
            directories=self.directories | other.directories,
            restored_ms=max(self.restored_ms, other.restored_ms),
            restored_term=max(self.restored_term, other.restored_term),
        )


def _agree(directories: Mapping[int, str], others: Mapping[int, str]) -> bool:
    return all(others.get(key, own) == own for key, own in directories.items())


def encode_origin(origin: GroupOrigin) -> str:
    """Encode an origin as one line of JSON."""
    return msgspec.json.encode(origin).decode()


def decode_origin(text: str | None) -> GroupOrigin | None:
    """Decode the output of `encode_origin`. Return None if the text is missing or malformed."""
    try:
        return msgspec.json.decode(text, type=GroupOrigin) if text else None
    except msgspec.DecodeError:
        return None


def encode_generations(generations: Mapping[str, Generation]) -> str:
    """Encode the generations of broker groups, given by name."""
    return msgspec.json.encode(generations).decode()


def decode_generations(text: str | None) -> dict[str, Generation]:
    """Decode the output of `encode_generations`. Return none if it is missing or malformed."""
    try:
        return msgspec.json.decode(text, type=dict[str, Generation]) if text else {}
    except msgspec.DecodeError:
        return {}
