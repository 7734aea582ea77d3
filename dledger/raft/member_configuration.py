"""Raft membership configurations: the voters and learners of a broker group. No I/O.

A configuration is stored as a Raft-internal log entry. Only one replica changes at a time, so the
majorities of two consecutive configurations always overlap (Ongaro's dissertation, chapter 4):

    (not a member) --added--> learner --promoted--> voter
    (not a member) --added--> standby <--demoted-- voter
    any member --removed--> (not a member)

An address change does not affect the voters. A learner receives and acknowledges entries, but does
not count towards commits or elections. A standby is like a learner, but is never promoted.

A planned switch changes only `is_standby`, of any number of members. That turns standbys into
learners, and marks voters for demotion. Only a forced switch replaces several voters at once, and
it starts a new generation for that (`dledger.group_origin`).

Each added replica gets an incarnation number that the group never reuses. A replica that has lost
its data has forgotten its vote and its acknowledged entries, so it must not rejoin under the same
incarnation. It is removed and added again as a new member.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from dledger.errors import ChangeRefusedError, InvariantError, RemoteProtocolError
from dledger.raft.interfaces import Buffer

# Entry types below 16 are reserved for Raft. pysyncobj uses 0 to 3; 1 is the no-op.
CONFIGURATION_TYPE = 0x04
MEMBERS_MAX = 9
ADDRESS_BYTES_MAX = 255


class Member(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One replica of a broker group.

    Attributes:
        id: The replica's name. The name of a removed replica may be reused.
        number: Unique within a configuration, from 0. A follower's broker ID is this plus one.
        incarnation: Distinguishes replicas with the same name; 0 for the initial members.
        address: The address for clients.
        raft_address: The address for other replicas.
        is_voter: False for a learner or a standby.
        is_standby: Whether the replica is a standby or, if it is a voter, is to become one.
    """

    id: str
    number: int
    incarnation: int = 0
    address: str = ""
    raft_address: str = ""
    is_voter: bool = True
    is_standby: bool = False


class Configuration(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The members of a broker group, in effect from a given log entry.

    Attributes:
        members: The members, sorted by number.
        next_incarnation: The incarnation of the next replica to be added.
        index: The entry's index; 0 for the initial configuration.
        term: The entry's term.
    """

    members: tuple[Member, ...]
    next_incarnation: int = 1
    index: int = 0
    term: int = 0

    @property
    def voters(self) -> tuple[str, ...]:
        """The IDs of the voters."""
        return tuple([member.id for member in self.members if member.is_voter])

    @property
    def learners(self) -> tuple[str, ...]:
        """The IDs of the learners."""
        return tuple([it.id for it in self.members if not (it.is_voter or it.is_standby)])

    @property
    def standbys(self) -> tuple[str, ...]:
        """The IDs of the standbys."""
        return tuple([it.id for it in self.members if it.is_standby and not it.is_voter])

    @property
    def leaving_voters(self) -> tuple[str, ...]:
        """The IDs of the voters that a planned switch has yet to demote."""
        return tuple([it.id for it in self.members if it.is_standby and it.is_voter])

    @property
    def majority(self) -> int:
        """The number of voters that form a quorum."""
        return len(self.voters) // 2 + 1

    def member(self, replica_id: str | None) -> Member | None:
        """Return the member with the given ID, or None."""
        for member in self.members:
            if member.id == replica_id:
                return member
        return None

    def has(self, replica_id: str, incarnation: int) -> bool:
        """Return whether the replica is a member with the given incarnation number."""
        member = self.member(replica_id)
        return member is not None and member.incarnation == incarnation

    def was_removed(self, replica_id: str, incarnation: int) -> bool:
        """Return whether this incarnation was once a member and has been removed.

        An incarnation that is newer than this configuration does not count as removed.
        """
        return incarnation < self.next_incarnation and not self.has(replica_id, incarnation)

    # --- Single-member changes ------------------------------------------------------------------

    def with_learner(
        self, replica_id: str, address: str, raft_address: str, *, is_standby: bool = False
    ) -> Configuration:
        """Return a copy with a new learner or standby.

        Raises:
            ChangeRefusedError: The name or an address is taken, or the group is full.
        """
        if self.member(replica_id) is not None:
            raise ChangeRefusedError(f"{replica_id} is already a replica of the broker group")
        if len(self.members) >= MEMBERS_MAX:
            raise ChangeRefusedError(
                f"cannot add a replica: a broker group has at most {MEMBERS_MAX} replicas"
            )
        for member in self.members:
            taken = {address, raft_address} & {member.address, member.raft_address} - {""}
            if taken:
                raise ChangeRefusedError(f"{member.id} already has the address {taken.pop()}")
        numbers = {member.number for member in self.members}
        learner = Member(
            id=replica_id,
            number=next(number for number in range(MEMBERS_MAX) if number not in numbers),
            incarnation=self.next_incarnation,
            address=address,
            raft_address=raft_address,
            is_voter=False,
            is_standby=is_standby,
        )
        return self._with((*self.members, learner), self.next_incarnation + 1)

    def with_promoted(self, replica_id: str) -> Configuration:
        """Return a copy in which a learner is promoted to voter.

        Raises:
            ChangeRefusedError: The replica is not a learner.
        """
        member = self.member(replica_id)
        if member is None or member.is_voter:
            raise ChangeRefusedError(
                f"cannot promote: {replica_id} is not a learner of the broker group"
            )
        return self.with_changed(msgspec.structs.replace(member, is_voter=True))

    def with_demoted(self, replica_id: str) -> Configuration:
        """Return a copy in which a voter is a standby."""
        [member] = (member for member in self.members if member.id == replica_id)
        return self.with_changed(msgspec.structs.replace(member, is_voter=False, is_standby=True))

    def with_active(
        self, active: Collection[str], *, voters: Collection[str] | None = None
    ) -> Configuration:
        """Return a copy in which all members but the active ones are, or are to become, standbys.

        Args:
            active: The members that are to vote.
            voters: In a forced switch, those of them that replace the voters at once.

        Raises:
            ChangeRefusedError: There is no active replica, or one of them is not a member.
        """
        names = [member.id for member in self.members]
        if unknown := sorted({*active} - {*names}):
            raise ChangeRefusedError(
                f"{', '.join(unknown)} is not a replica of the broker group; it has "
                f"{', '.join(names)}"
            )
        if not active:
            raise ChangeRefusedError("a switch needs at least one replica that is to vote")
        members = [
            msgspec.structs.replace(
                member,
                is_voter=member.is_voter if voters is None else member.id in voters,
                is_standby=member.id not in active,
            )
            for member in self.members
        ]
        return self._with(members, self.next_incarnation)

    def with_changed(self, changed: Member) -> Configuration:
        """Return a copy in which `changed` replaces the member with the same ID."""
        others = tuple(other for other in self.members if other.id != changed.id)
        return self._with((*others, changed), self.next_incarnation)

    def without(self, replica_id: str) -> Configuration:
        """Return a copy without the given replica.

        Raises:
            ChangeRefusedError: The replica is not a member, or is the only voter.
        """
        if self.member(replica_id) is None:
            raise ChangeRefusedError(
                f"{replica_id} is not a replica of the broker group; it has "
                + ", ".join(member.id for member in self.members)
            )
        others = tuple(other for other in self.members if other.id != replica_id)
        if not any(other.is_voter for other in others):
            raise ChangeRefusedError(
                f"cannot remove {replica_id}: it is the only voter of the broker group"
            )
        return self._with(others, self.next_incarnation)

    def _with(self, members: Sequence[Member], next_incarnation: int) -> Configuration:
        ordered = tuple(sorted(members, key=lambda member: member.number))
        return Configuration(members=ordered, next_incarnation=next_incarnation)

    def with_index(self, index: int, term: int) -> Configuration:
        """Return a copy with the index and term of its log entry."""
        return msgspec.structs.replace(self, index=index, term=term)


def bootstrap(members: Sequence[Member]) -> Configuration:
    """Return the initial configuration of a Raft group."""
    return Configuration(members=tuple(members))


def encode_entry(configuration: Configuration) -> bytes:
    """Encode a configuration as an entry body, without index and term."""
    content = (configuration.members, configuration.next_incarnation)
    return bytes([CONFIGURATION_TYPE]) + msgspec.msgpack.encode(content)


def decode_entry(body: Buffer, index: int, term: int) -> Configuration:
    """Decode the configuration in a log entry.

    Raises:
        InvariantError: The body is malformed although its checksums were valid.
    """
    try:
        members, next_incarnation = _decode_content(memoryview(body)[1:])
    except msgspec.DecodeError as error:
        raise InvariantError(f"entry {index} is not a valid configuration: {error}") from error
    return Configuration(members=members, next_incarnation=next_incarnation, index=index, term=term)


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration with its index and term, for a message or a file."""
    return msgspec.msgpack.encode(configuration)


def decode_configuration(data: Buffer) -> Configuration:
    """Decode the output of `encode_configuration`.

    Raises:
        RemoteProtocolError: The data is malformed.
    """
    try:
        return _decode_configuration(data)
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"malformed Raft membership configuration: {error}") from error


_decode_configuration = msgspec.msgpack.Decoder(Configuration).decode
_decode_content = msgspec.msgpack.Decoder(tuple[tuple[Member, ...], int]).decode
