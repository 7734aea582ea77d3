"""The route table: registered broker groups, their leaders and their topics. No I/O.

A replica is removed when it unregisters, when its latest connection closes, or after 120 s of
silence (the nameserver's `expiry_seconds`, unless the broker requests another expiry). A broker
group is removed with its last replica.

Because dledger brokers elect their leader, five rules differ from Apache RocketMQ's nameserver:

* Broker id 0 belongs to the registration with the highest Raft term. A deposed leader that is
  still running, or that returns, cannot take the route back (RocketMQ #1464).
* A leader of a greater generation (`dledger.group_origin`) removes the replicas of earlier ones,
  whatever their terms. The handlers refuse their further registrations.
* A lower term also wins once all replicas that know the higher term have gone
  silent. The broker group is then assumed to have been recreated.
* A broker group without a leader keeps its last known topics while any replica is registered, so
  that consumers still find the followers during an election.
* A wiped write permission is recorded per broker group and masks the registered permissions. It
  survives re-registration, failover and the absence of all replicas. Adding the permission back
  restores the registered permissions.

A replica reconnects when a request times out. A registration from the old connection can then
arrive after a newer registration, and is refused.

Brokers that send no term (Apache RocketMQ's) follow RocketMQ's rule: the last registration wins
unless its state version is lower.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from dledger.errors import FlowControlError, TopicNotFoundError
from dledger.model import TopicConfig
from dledger.net.addresses import split_address
from nameserver.route_records import (
    LEADER_ID,
    DataVersion,
    FullRegistrationRequiredError,
    GroupRoute,
    GroupRow,
    Member,
    MemberRow,
    RegisterOutcome,
    Registration,
    RouteLimits,
    StaleRegistrationError,
    SupersededRegistrationError,
    TopicRoute,
)

# A live replica registers several times within `expiry_ms / SILENCE_DIVISOR`.
SILENCE_DIVISOR = 4


class RouteTable:
    """The registered broker groups and their topics.

    Callers pass the time as `now_ms`, from a monotonic clock. Not thread-safe.
    """

    def __init__(self, limits: RouteLimits | None = None) -> None:
        self._limits = limits or RouteLimits()
        self._groups: dict[str, GroupRow] = {}
        self._write_wiped: set[str] = set()  # kept when a broker group is removed

    def __repr__(self) -> str:
        members = sum(len(group.members) for group in self._groups.values())
        return f"<RouteTable groups={len(self._groups)} members={members}>"

    # --- brokers --------------------------------------------------------------------------------

    def register(self, registration: Registration, now_ms: int) -> RegisterOutcome:
        """Add or update a replica from its registration.

        Raises:
            StaleRegistrationError: Another replica has broker id 0 in the same or a higher term,
                or this address has since registered in a higher term. The table is unchanged.
            SupersededRegistrationError: A newer registration of this replica has arrived. The
                table is unchanged.
            FullRegistrationRequiredError: The incremental update does not apply. No route changed.
            FlowControlError: A limit would be exceeded. The table is unchanged.
        """
        group = self._groups.get(registration.broker_name)
        self._check_order(group, registration)
        self._check_limits(group, registration)
        former = None if group is None else self._former_members(group, registration, now_ms)
        self._check_changes(group if former is None else None, registration)
        if group is not None and former is not None:
            group = self._forget_former(group, former)
        if group is None:
            group = GroupRow(cluster=registration.cluster, broker_name=registration.broker_name)
            group.is_write_wiped = registration.broker_name in self._write_wiped
        self._check_terms(group, registration)
        previous = group.by_address(registration.address)
        if previous is not None and previous.broker_id != registration.broker_id:
            del group.members[previous.broker_id]
        replaced = group.members.get(registration.broker_id)
        group.members[registration.broker_id] = self._member(registration, now_ms)
        self._groups[registration.broker_name] = group

        topics_changed = False
        is_new_leader = False
        if registration.broker_id == LEADER_ID:
            is_new_leader = replaced is None or replaced.address != registration.address
            group.cluster = registration.cluster
            group.generation, group.leader_term = registration.generation, registration.term
            group.leader_address = registration.address
            group.shared_address = registration.shared_address
            topics_changed = self._take_topics(group, registration)
        if registration.term >= group.leader_term:
            group.term_seen_ms = now_ms
        leader = group.members.get(LEADER_ID)
        return RegisterOutcome(
            is_new_member=previous is None,
            is_new_leader=is_new_leader,
            topics_changed=topics_changed,
            leader_address=leader.address if leader else "",
            leader_ha_address=leader.ha_address if leader else "",
        )

    def unregister(
        self, broker_name: str, broker_id: int, address: str, incarnation: int = 0
    ) -> bool:
        """Remove a replica. Return False if no registration matches the arguments."""
        group = self._groups.get(broker_name)
        member = group.members.get(broker_id) if group else None
        if group is None or member is None or member.address != address:
            return False
        if incarnation and incarnation != member.incarnation:
            return False  # the request is from an earlier incarnation
        self._remove(group, member)
        return True

    def heartbeat(self, broker_name: str, address: str, connection_id: int, now_ms: int) -> bool:
        """Record that a replica is alive. Return whether it is registered."""
        group = self._groups.get(broker_name)
        member = group.by_address(address) if group else None
        if group is None or member is None:
            return False
        member.seen_ms = now_ms
        member.connection_id = connection_id
        if member.term >= group.leader_term:
            group.term_seen_ms = now_ms
        return True

    def is_current_connection(self, broker_name: str, address: str, connection_id: int) -> bool:
        """Return whether a replica is registered and this is its latest connection."""
        group = self._groups.get(broker_name)
        member = group.by_address(address) if group else None
        return member is not None and member.connection_id == connection_id

    def connection_lost(self, connection_id: int) -> list[Member]:
        """Remove and return the replicas whose latest connection has closed."""
        return self._remove_where(lambda member: member.connection_id == connection_id)

    def expire(self, now_ms: int) -> list[Member]:
        """Remove and return the replicas whose registration has expired."""
        return self._remove_where(lambda member: member.seen_ms + member.expiry_ms <= now_ms)

    def next_deadline_ms(self) -> int | None:
        """Return the time at which the next registration expires, or `None`."""
        return min(
            (
                member.seen_ms + member.expiry_ms
                for group in self._groups.values()
                for member in group.members.values()
            ),
            default=None,
        )

    def data_version(self, broker_name: str, address: str) -> DataVersion | None:
        """Return the topic table version that `address` last registered, or `None`."""
        group = self._groups.get(broker_name)
        member = group.by_address(address) if group else None
        return member.data_version if member else None

    # --- routes ---------------------------------------------------------------------------------

    def route(self, topic: str, *, own_addresses: bool = True) -> TopicRoute:
        """Return a topic's route.

        Args:
            topic: The topic's name.
            own_addresses: List each leader under its own address, not under the shared address
                that moves with the leadership. For clients that track leader changes.

        Raises:
            TopicNotFoundError: No registered broker group has the topic.
        """
        holders = [group for group in self._sorted() if topic in group.topics]
        if not holders:
            raise TopicNotFoundError(f"No topic route info in name server for the topic: {topic}")
        return TopicRoute(
            groups=tuple(group.view(own_addresses=own_addresses) for group in holders),
            topics={group.broker_name: group.shown(group.topics[topic]) for group in holders},
        )

    def groups(self, *, own_addresses: bool = True) -> list[GroupRoute]:
        """Return all broker groups, sorted by name. See `route` for `own_addresses`."""
        return [group.view(own_addresses=own_addresses) for group in self._sorted()]

    @property
    def is_empty(self) -> bool:
        """Whether no broker group is registered."""
        return not self._groups

    def group(self, broker_name: str) -> GroupRoute | None:
        """Return a broker group, or `None`."""
        group = self._groups.get(broker_name)
        return group.view() if group else None

    def clusters(self) -> dict[str, list[str]]:
        """Return each cluster's broker names. Clusters and names are sorted."""
        found: dict[str, list[str]] = {}
        for group in self._sorted():
            found.setdefault(group.cluster, []).append(group.broker_name)
        return {name: found[name] for name in sorted(found)}

    def topics(
        self,
        cluster: str | None = None,
        shown: Callable[[str, Sequence[str]], Iterable[str]] | None = None,
    ) -> list[str]:
        """Return the sorted topic names.

        Args:
            cluster: Include only this cluster's broker groups.
            shown: An optional filter. It receives a broker group's name and sorted topic names,
                and returns the names to include.
        """
        names: set[str] = set()
        for group in self._groups.values():
            if cluster is None or group.cluster == cluster:
                names.update(
                    group.topics
                    if shown is None
                    else shown(group.broker_name, sorted(group.topics))
                )
        return sorted(names)

    # --- administration -------------------------------------------------------------------------

    def set_write_wiped(self, broker_name: str, wiped: bool) -> int:
        """Make a broker group read-only if `wiped`, or undo that. Return its number of topics."""
        group = self._groups.get(broker_name)
        if not wiped:
            self._write_wiped.discard(broker_name)
        if group is None:
            return 0
        if wiped:
            self._write_wiped.add(broker_name)
        group.is_write_wiped = wiped
        return len(group.topics)

    def remember_wiped(self, broker_names: Iterable[str]) -> None:
        """Restore the read-only state of the named broker groups after a nameserver restart."""
        self._write_wiped.update(broker_names)

    @property
    def write_wiped(self) -> frozenset[str]:
        """The broker groups that an administrator made read-only, registered or not."""
        return frozenset(self._write_wiped)

    def delete_topic(self, topic: str, cluster: str | None = None) -> bool:
        """Remove a topic from the routes and return whether it existed.

        Delete the topic on the brokers first. Otherwise it reappears when a broker next registers a
        changed topic table. A broker that registers incrementally is asked for a full registration,
        because it may have recreated the topic.
        """
        found = False
        for group in self._groups.values():
            if (cluster is None or group.cluster == cluster) and topic in group.topics:
                del group.topics[topic]
                found = group.is_edited = True
        return found

    def put_topic(self, topic: str, configs: Mapping[str, TopicConfig]) -> int:
        """Add a topic to the registered broker groups named in `configs`. Return their number.

        Raises:
            FlowControlError: A broker group would exceed `topics_max`. The table is unchanged.
        """
        known = [(self._groups[name], configs[name]) for name in configs if name in self._groups]
        for group, _ in known:
            if topic not in group.topics and len(group.topics) >= self._limits.topics_max:
                raise FlowControlError(
                    f"cannot add the topic: broker group {group.broker_name} has reached "
                    f"the limit topics_max = {self._limits.topics_max}"
                )
        for group, config in known:
            group.topics[topic] = config
        return len(known)

    # --- private --------------------------------------------------------------------------------

    def _sorted(self) -> list[GroupRow]:
        return [self._groups[name] for name in sorted(self._groups)]

    def _member(self, registration: Registration, now_ms: int) -> MemberRow:
        limits = self._limits
        expiry_ms = registration.expiry_ms
        if expiry_ms is None:
            expiry_ms = limits.expiry_ms
        else:
            expiry_ms = min(max(expiry_ms, limits.expiry_min_ms), limits.expiry_max_ms)
        return MemberRow(
            broker_id=registration.broker_id,
            address=registration.address,
            ha_address=registration.ha_address,
            term=registration.term,
            generation=registration.generation,
            incarnation=registration.incarnation,
            number=registration.number,
            connection_id=registration.connection_id,
            seen_ms=now_ms,
            expiry_ms=expiry_ms,
            data_version=registration.data_version,
        )

    def _check_order(self, group: GroupRow | None, registration: Registration) -> None:
        known = group.by_address(registration.address) if group else None
        if (
            known
            and known.incarnation == registration.incarnation
            and registration.number < known.number
        ):
            raise SupersededRegistrationError(
                f"outdated registration for broker group {registration.broker_name}: "
                f"replica {registration.address} has registered again since sending it"
            )

    def _check_limits(self, group: GroupRow | None, registration: Registration) -> None:
        limits = self._limits
        if group is None and len(self._groups) >= limits.groups_max:
            raise FlowControlError(
                "cannot register another broker group: the nameserver has reached the "
                f"limit groups_max = {limits.groups_max}"
            )
        if (
            group is not None
            and registration.broker_id not in group.members
            and len(group.members) >= limits.members_max
        ):
            raise FlowControlError(
                "cannot register another replica: the broker group has reached the limit "
                f"members_max = {limits.members_max}"
            )
        topic_count = len(registration.topics)
        if group is not None and registration.since is not None:
            new = sum(name not in group.topics for name in registration.topics)
            topic_count = len(group.topics) + new
        if topic_count > limits.topics_max:
            raise FlowControlError(
                f"cannot register a broker group with {topic_count} topics: the limit is "
                f"topics_max = {limits.topics_max}"
            )

    def _check_changes(self, group: GroupRow | None, registration: Registration) -> None:
        """Refuse an incremental registration whose base version is not the stored version."""
        if registration.since is None or registration.broker_id != LEADER_ID:
            return
        if group is not None and group.is_edited:
            group.topics_version = None
        versions = (registration.since, registration.data_version)  # a retry matches the second
        if group is None or group.topics_version not in [(registration.term, v) for v in versions]:
            raise FullRegistrationRequiredError(
                "cannot apply the incremental registration of broker group "
                f"{registration.broker_name}: register again with all topics"
            )

    def _former_members(
        self, group: GroupRow, registration: Registration, now_ms: int
    ) -> list[MemberRow] | None:
        """Return the replicas that a leader replaces with their terms, or None if terms decide."""
        members = group.members.values()
        if registration.broker_id == LEADER_ID and registration.generation > group.generation:
            return [member for member in members if member.generation < registration.generation]
        if self._is_recreated(group, registration, now_ms):
            return [member for member in members if member.term > registration.term]
        return None

    def _is_recreated(self, group: GroupRow, registration: Registration, now_ms: int) -> bool:
        """Return whether a leader with a lower term belongs to a recreated broker group.

        That is assumed once every replica that knew the stored term has gone silent, as when the
        old hosts were lost without unregistering.
        """
        is_lower = registration.broker_id == LEADER_ID and 0 < registration.term < group.leader_term
        return is_lower and group.term_seen_ms + self._limits.expiry_ms // SILENCE_DIVISOR <= now_ms

    def _forget_former(self, group: GroupRow, former: Iterable[MemberRow]) -> GroupRow | None:
        """Remove the replicas and the term from before a broker group was replaced."""
        for member in former:
            self._remove(group, member)
        group.leader_term, group.topics_version = 0, None
        return self._groups.get(group.broker_name)

    def _check_terms(self, group: GroupRow, registration: Registration) -> None:
        """Refuse a registration that conflicts with a more recent leader election."""
        same_address = group.leader_address == registration.address
        if registration.broker_id != LEADER_ID:
            # A delayed registration as follower must not undo the same replica's later election.
            leader = group.members.get(LEADER_ID)
            if (
                leader is not None
                and leader.address == registration.address
                and registration.term < leader.term
            ):
                raise self._stale(group, registration)
            return
        if registration.term < group.leader_term:
            raise self._stale(group, registration)
        if registration.term > group.leader_term or same_address:
            return
        if registration.term > 0:
            raise self._stale(group, registration)
        leader = group.members.get(LEADER_ID)
        if (
            leader is not None
            and registration.data_version.state_version < leader.data_version.state_version
        ):
            raise self._stale(group, registration)

    def _stale(self, group: GroupRow, registration: Registration) -> StaleRegistrationError:
        return StaleRegistrationError(
            group.broker_name, registration.term, group.leader_term, group.leader_address
        )

    def _take_topics(self, group: GroupRow, registration: Registration) -> bool:
        """Update a broker group's topics if the term or the version has changed.

        An unchanged version is ignored, so that a topic deleted from the nameserver stays deleted.
        """
        version = (registration.term, registration.data_version)
        if group.topics_version == version:
            return False
        group.topics_version, group.is_edited = version, False
        if registration.since is not None:
            group.topics.update(registration.topics)
            for name in registration.removed:
                group.topics.pop(name, None)
            return True
        changed = group.topics != registration.topics
        group.topics = dict(registration.topics)
        return changed

    def _remove_where(self, condition: Callable[[MemberRow], bool]) -> list[Member]:
        removed: list[Member] = []
        for group in list(self._groups.values()):
            removed.extend(
                self._remove(group, member)
                for member in [m for m in group.members.values() if condition(m)]
            )
        return removed

    def _remove(self, group: GroupRow, member: MemberRow) -> Member:
        del group.members[member.broker_id]
        if not group.members:
            # No replica is left to serve the topics. Drop the stored term too: the next
            # registration comes from a later term or from a recreated broker group.
            del self._groups[group.broker_name]
        return Member(
            cluster=group.cluster,
            broker_name=group.broker_name,
            broker_id=member.broker_id,
            address=member.address,
        )


def address_is_valid(address: str) -> bool:
    """Return whether an address has the form host:port with a usable port."""
    endpoint = split_address(address)
    return endpoint is not None and endpoint[1] > 0 and len(address) <= 255
