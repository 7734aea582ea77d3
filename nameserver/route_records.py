"""The data types and errors of the route table."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from dledger.codes import Permission
from dledger.errors import RequestError
from dledger.group_origin import Generation
from dledger.model import TopicConfig

LEADER_ID = 0


class FullRegistrationRequiredError(RequestError):
    """A broker sent only its topic changes, relative to a version that this nameserver lacks.

    The broker must register again with all its topics.
    """


class SupersededRegistrationError(RequestError):
    """A registration arrived after a newer registration of the same replica."""


class FormerGenerationError(RequestError):
    """A registration is from before a restore or a forced switch. `origin` is the current one."""

    def __init__(self, broker_name: str, origin: str) -> None:
        super().__init__(
            f"{broker_name}: registration refused, because the broker group was restored or "
            "switched by force without this replica"
        )
        self.origin = origin


class StaleRegistrationError(RequestError):
    """A registration conflicts with a leader of the same or a higher term."""

    def __init__(self, broker_name: str, term: int, known_term: int, known_address: str) -> None:
        super().__init__(
            f"{broker_name}: registration of term {term} refused; "
            f"{known_address or 'another replica'} registered as leader of term {known_term}"
        )
        self.term = term
        self.known_term = known_term


@dataclass(frozen=True, kw_only=True, slots=True)
class RouteLimits:
    """Limits of the route table.

    Attributes:
        groups_max: Maximum number of broker groups.
        members_max: Maximum number of replicas per broker group.
        topics_max: Maximum number of topics per broker group.
        expiry_ms: A replica that has been silent for this long is removed.
        expiry_min_ms: Shortest expiry that a broker may request.
        expiry_max_ms: Longest expiry that a broker may request.
    """

    groups_max: int = 4096
    members_max: int = 64
    topics_max: int = 200_000
    expiry_ms: int = 120_000
    expiry_min_ms: int = 1_000
    expiry_max_ms: int = 3_600_000


@dataclass(frozen=True, kw_only=True, slots=True)
class DataVersion:
    """The version of a broker's topic table."""

    state_version: int = 0
    timestamp_ms: int = 0
    counter: int = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Registration:
    """The content of a replica's REGISTER_BROKER request.

    Attributes:
        broker_id: 0 for the leader, otherwise the follower's number + 1.
        term: The Raft term in which the replica took this role, or 0 if it sends none.
        generation: The generation of its broker group, which outranks the term.
        shared_address: An address that moves from leader to leader, or "".
        incarnation: The replica's incarnation, which changes on every start, or 0 if it sends none.
        number: The sequence number of this registration within the incarnation.
        connection_id: The request's connection. The replica is removed when it closes.
        expiry_ms: The expiry that the broker requests, or `None`.
        topics: The leader's topics. If `since` is set, only the changed topics.
        data_version: The version of the topic table.
        since: The base version of an incremental registration, otherwise `None`.
        removed: The topics deleted since the base version.
    """

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    ha_address: str = ""
    term: int = 0
    generation: Generation = field(default_factory=Generation)
    shared_address: str = ""
    incarnation: int = 0
    number: int = 0
    connection_id: int
    expiry_ms: int | None = None
    topics: Mapping[str, TopicConfig] = field(default_factory=dict)
    data_version: DataVersion = DataVersion()
    since: DataVersion | None = None
    removed: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True, slots=True)
class RegisterOutcome:
    """The effects of a registration. The leader's addresses are "" if there is no leader."""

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
    """A broker group as returned to clients.

    Attributes:
        addresses: Ordered by broker id.
        generation: The lowest of the listed replicas, so none of them is of an earlier one.
    """

    cluster: str
    broker_name: str
    addresses: Mapping[int, str]
    generation: Generation = field(default_factory=Generation)


@dataclass(frozen=True, kw_only=True, slots=True)
class TopicRoute:
    """The broker groups that have a topic, and the topic's settings in each broker group."""

    groups: tuple[GroupRoute, ...]
    topics: Mapping[str, TopicConfig]


@dataclass(slots=True)
class MemberRow:
    """The route table's record of a replica."""

    broker_id: int
    address: str
    ha_address: str
    term: int
    generation: Generation
    incarnation: int
    number: int
    connection_id: int
    seen_ms: int
    expiry_ms: int
    data_version: DataVersion


@dataclass(slots=True)
class GroupRow:
    """The route table's record of a broker group."""

    cluster: str
    broker_name: str
    members: dict[int, MemberRow] = field(default_factory=dict)  # by broker id
    topics: dict[str, TopicConfig] = field(default_factory=dict)
    topics_version: tuple[int, DataVersion] | None = None
    is_edited: bool = False  # a registered topic was deleted from this nameserver
    generation: Generation = field(default_factory=Generation)  # of `leader_term`
    leader_term: int = 0  # highest leader term registered; reset only if the group is recreated
    term_seen_ms: int = 0  # last contact with a replica that knows `leader_term`
    leader_address: str = ""  # leader of `leader_term`; kept after it is removed
    shared_address: str = ""  # address that moves with the leadership
    is_write_wiped: bool = False

    def by_address(self, address: str) -> MemberRow | None:
        """Return the replica at `address`, or `None`."""
        return next((m for m in self.members.values() if m.address == address), None)

    def view(self, *, own_addresses: bool = True) -> GroupRoute:
        """Return the broker group as clients see it."""
        addresses = {key: self.members[key].address for key in sorted(self.members)}
        if self.shared_address and addresses and not own_addresses:
            # List the shared address as the leader's even during an election, because the next
            # leader will take it over. List the leader's own address as a follower's: consumers
            # must reach every replica, and their connection to the shared address may still lead to
            # the previous leader.
            own = addresses.pop(LEADER_ID, None)
            if own is not None:
                addresses[next(key for key in itertools.count(1) if key not in addresses)] = own
            addresses = {LEADER_ID: self.shared_address, **dict(sorted(addresses.items()))}
        return GroupRoute(
            cluster=self.cluster,
            broker_name=self.broker_name,
            addresses=addresses,
            generation=min(
                (each.generation for each in self.members.values()), default=Generation()
            ),
        )

    def shown(self, config: TopicConfig) -> TopicConfig:
        """Return a topic's settings for clients: without write permission if that was revoked.

        An administrator revokes ("wipes") the write permission of a whole broker group.
        """
        if not self.is_write_wiped:
            return config
        return replace(config, permission=config.permission & ~Permission.WRITE)
