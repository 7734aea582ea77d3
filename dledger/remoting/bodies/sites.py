"""Bodies of the requests that switch a broker group to another site. All are msgpack."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from dledger.group_origin import GroupOrigin, LogPosition
from dledger.remoting.bodies.membership import GroupConfiguration

# A replica takes part in a forced switch only after this time without a leader.
LEADERLESS_MIN_S: Final = 3.0


class ReplicaState(Struct, frozen=True, kw_only=True):
    """Response of GET_REPLICA_STATE: what one replica knows, even without a leader.

    Attributes:
        configuration: The latest configuration in its log, which may be uncommitted.
        origin: The origin of its broker group.
        position: The end of its log.
        is_serving: Whether it is the leader.
        leader_address: The address of the leader that it follows, or "".
        leaderless_s: How long it has been running in its generation without a leader.
        last_time_ms: The time of its last entry that has one. None if unknown, or if the replica
            cannot take part in a forced switch yet.
        deletes_early: Whether it can take part in a forced switch, but its disk is so short that it
            would then delete messages before their retention ends.
        is_damaged: Whether records of its log await repair.
        has_bases: Whether its feature level gives a new generation offsets of its own.
    """

    broker_name: str
    replica_id: str
    configuration: GroupConfiguration
    origin: GroupOrigin
    position: LogPosition
    is_serving: bool
    leader_address: str
    leaderless_s: float
    last_time_ms: int | None = None
    deletes_early: bool = False
    is_damaged: bool = False
    has_bases: bool = False


class SwitchSite(Struct, frozen=True):
    """Request of SWITCH_SITE: the replicas that are to vote."""

    active: list[str]


class ForceSwitch(Struct, frozen=True):
    """Request of FORCE_SWITCH.

    Attributes:
        active: The replicas that are to vote.
        voters: Those of them that respond, and whose logs the receiver's log covers.
        position: The end of the receiver's log. If that has changed, the request is refused.
    """

    active: list[str]
    voters: list[str]
    position: LogPosition


class SupersedeSwitch(Struct, frozen=True):
    """Request of SUPERSEDE_SWITCH.

    Attributes:
        switched_ms: That of the leader's origin. If it has changed, the request is refused.
        since_ms: The time from which a missed switch may have assigned the queue offsets too.
    """

    switched_ms: int
    since_ms: int


class KeptLog(Struct, frozen=True):
    """Response of FORCE_SWITCH: the end of the log from which the broker group continues.

    Attributes:
        replica_id: The replica that has this log.
        index: The index of its last entry.
        time_ms: The time of its last entry that has one, or None if that is unknown.
    """

    replica_id: str
    index: int
    time_ms: int | None


class RejoinReplica(Struct, frozen=True):
    """Request of REJOIN_REPLICA, from a replica that a forced switch has superseded.

    Attributes:
        incarnation: The incarnation that it had.
        switched_ms: The time of that switch. A leader that has missed it refuses the request.
        replaces: The incarnation that the new generation has for it. Once that is replaced, a
            delayed copy of the request is refused.
    """

    broker_name: str
    replica_id: str
    incarnation: int
    address: str
    raft_address: str
    switched_ms: int
    replaces: int
