"""Response body of the requests that read or change a broker group's membership."""

from __future__ import annotations

import msgspec
from msgspec import Struct

from dledger.errors import MalformedBodyError
from dledger.group_origin import GroupOrigin


class GroupMember(Struct, frozen=True, kw_only=True, rename="camel"):
    """One replica of a broker group.

    Attributes:
        id: Name of the replica.
        number: Replica number. A follower's broker id is this number plus one.
        incarnation: Distinguishes a rebuilt replica from its predecessor with the same id.
        address: Address for clients.
        raft_address: Address for other replicas.
        is_voter: False while the replica is a learner or a standby.
        is_standby: Whether it is a standby or, if it is a voter, is about to become one.
    """

    id: str
    number: int
    incarnation: int
    address: str
    raft_address: str
    is_voter: bool
    is_standby: bool = False


class GroupConfiguration(Struct, frozen=True, kw_only=True, rename="camel"):
    """Membership of a broker group as of a log entry.

    Attributes:
        index: Index of the entry, or 0 if the membership has never changed.
        term: Term of the entry.
        next_incarnation: Incarnation of the next replica to be added.
        members: Sorted by replica number.
        is_settled: False while another, uncommitted change is in progress.
        origin: The restore and the forced switches of the broker group, or None if not reported.
    """

    index: int
    term: int
    next_incarnation: int
    members: tuple[GroupMember, ...]
    is_settled: bool = True  # absent from responses of the first release
    origin: GroupOrigin | None = None

    def member(self, replica_id: str) -> GroupMember | None:
        """Return the member with this id, or None."""
        return next((member for member in self.members if member.id == replica_id), None)


_decode = msgspec.json.Decoder(GroupConfiguration).decode


def encode_group_configuration(configuration: GroupConfiguration) -> bytes:
    """Encode a broker group's membership."""
    return msgspec.json.encode(configuration)


def decode_group_configuration(body: bytes) -> GroupConfiguration:
    """Decode a broker group's membership.

    Raises:
        MalformedBodyError: The body is malformed.
    """
    try:
        return _decode(body)
    except msgspec.DecodeError as error:
        raise MalformedBodyError(
            f"the body is not a broker group configuration: {error}"
        ) from error
