"""What the route table takes, holds and gives."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from dledger.codes import Permission
from dledger.errors import RequestError
from dledger.model import TopicConfig

LEADER_ID = 0


class ChangesDoNotFitError(RequestError):
    """A registration holds changes since a version that is not the one known here."""


class OvertakenError(RequestError):
    """A registration arrived behind a later one of the same replica."""


class StaleRegistrationError(RequestError):
    """A registration for broker id 0 lost against one of a higher (or the same) term."""

    def __init__(self, broker_name: str, term: int, known_term: int, known_address: str) -> None:
        super().__init__(
            f"{broker_name}: registration of term {term} refused; "
            f"{known_address or 'another replica'} registered as leader of term {known_term}"
        )
        self.term = term
        self.known_term = known_term


@dataclass(frozen=True, kw_only=True, slots=True)
class RouteLimits:
    """Bounds of everything that grows in the table.

    Attributes:
        groups_max: Broker groups.
        members_max: Replicas of one group.
        topics_max: Topics of one group.
        expiry_ms: A replica that has been silent for this long is removed.
        expiry_min_ms: Shortest expiry that a broker may ask for.
        expiry_max_ms: Longest expiry that a broker may ask for.
    """

    groups_max: int = 4096
    members_max: int = 64
    topics_max: int = 200_000
    expiry_ms: int = 120_000
    expiry_min_ms: int = 1_000
    expiry_max_ms: int = 3_600_000


@dataclass(frozen=True, kw_only=True, slots=True)
class DataVersion:
    """Version of a broker's topic table; compared for equality only."""

    state_version: int = 0
    timestamp_ms: int = 0
    counter: int = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Registration:
    """What one broker replica says about itself.

    Attributes:
        broker_id: 0 for the leader, follower number + 1 otherwise.
        term: Raft term in which it took this role; 0 if the broker announces none.
        shared_address: An address that the leader took over from the one before it and that the
            next one will take over; "" if there is none.
        life: Differs with every start of the replica; 0 if the broker announces none.
        number: Counts its registrations in that life.
        connection_id: Connection on which it arrived; its loss removes the address.
        expiry_ms: Expiry that the broker asks for, or `None`.
        topics: Of the leader: all, or those that changed since `since`.
        data_version: Of the topics.
        since: Of the registration before, if this one holds only what has changed.
        removed: Topics that are gone since then.
    """

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    ha_address: str = ""
    term: int = 0
    shared_address: str = ""
    life: int = 0
    number: int = 0
    connection_id: int
    expiry_ms: int | None = None
    topics: Mapping[str, TopicConfig] = field(default_factory=dict)
    data_version: DataVersion = DataVersion()
    since: DataVersion | None = None
    removed: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True, slots=True)
class RegisterOutcome:
    """What a registration changed, and the leader as known afterwards ("" if none)."""

    is_new_member: bool
    is_new_leader: bool
    topics_changed: bool
    leader_address: str
    leader_ha_address: str


@dataclass(frozen=True, kw_only=True, slots=True)
class Member:
    """One registered replica."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str


@dataclass(frozen=True, kw_only=True, slots=True)
class GroupRoute:
    """A broker group as clients see it: `addresses` by broker id, ascending."""

    cluster: str
    broker_name: str
    addresses: Mapping[int, str]


@dataclass(frozen=True, kw_only=True, slots=True)
class TopicRoute:
    """The groups that hold a topic, by broker name, and each group's settings of the topic."""

    groups: tuple[GroupRoute, ...]
    topics: Mapping[str, TopicConfig]


@dataclass(slots=True)
class MemberRow:
    """A replica as the table holds it."""

    broker_id: int
    address: str
    ha_address: str
    term: int
    life: int
    number: int
    connection_id: int
    seen_ms: int
    expiry_ms: int
    data_version: DataVersion


@dataclass(slots=True)
class GroupRow:
    """A broker group as the table holds it."""

    cluster: str
    broker_name: str
    members: dict[int, MemberRow] = field(default_factory=dict)  # by broker id
    topics: dict[str, TopicConfig] = field(default_factory=dict)
    topics_version: tuple[int, DataVersion] | None = None
    is_edited: bool = False  # a topic was deleted here that its leader had announced
    leader_term: int = 0  # highest term ever registered.  Invariant: never falls.
    heard_ms: int = 0  # when a replica that knows of that term was last heard of
    leader_address: str = ""  # who registered with it; stays after the leader is gone
    shared_address: str = ""  # of the newest leader; the next one takes it over
    is_write_wiped: bool = False

    def by_address(self, address: str) -> MemberRow | None:
        """Returns the replica at an address."""
        return next((m for m in self.members.values() if m.address == address), None)

    def view(self, *, own_addresses: bool = True) -> GroupRoute:
        """Returns what clients get to know."""
        addresses = {key: self.members[key].address for key in sorted(self.members)}
        if self.shared_address and addresses and not own_addresses:
            # Also while nobody leads: the next leader will be found there. The leader's own is
            # shown as a follower's: consumers must reach every replica, and may be connected to
            # the leader before at the shared one.
            own = addresses.pop(LEADER_ID, None)
            if own is not None:
                addresses[next(key for key in itertools.count(1) if key not in addresses)] = own
            addresses = {LEADER_ID: self.shared_address, **dict(sorted(addresses.items()))}
        return GroupRoute(cluster=self.cluster, broker_name=self.broker_name, addresses=addresses)

    def shown(self, config: TopicConfig) -> TopicConfig:
        """Returns a topic's settings as clients see them."""
        if not self.is_write_wiped:
            return config
        return replace(config, permission=config.permission & ~Permission.WRITE)
