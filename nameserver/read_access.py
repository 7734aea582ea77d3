"""Read authorization for a nameserver: which user may see which routes and topics. No I/O.

Each broker group sends its own users and rules, which govern access to that group's topics. If a
broker group has users but has not sent them yet, its topics are hidden from all users. If it has no
users, or runs a version that does not report them, its topics are public.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dledger.access.policies import (
    Action,
    Kind,
    RequiredPermission,
    Rule,
    applies_to_source,
    decide,
)
from dledger.codes import AUTO_CREATE_TOPIC, GROUP_TOPIC_PREFIXES
from dledger.message.trace import TRACE_TOPIC
from dledger.remoting.commands import Command

SEE_ALL: Final = RequiredPermission(Kind.CLUSTER, "*", (Action.GET,))
_LAST: Final = chr(0x10FFFF)


class KnownUser(NamedTuple):
    """A user of one broker group. `secrets` pairs each secret with its expiry in ms (0: never)."""

    secrets: tuple[tuple[str, int], ...]
    is_super: bool = False
    rules: tuple[Rule, ...] = ()

    def may(self, need: RequiredPermission, source: str) -> bool:
        """Return whether the user has a permission when connecting from `source`."""
        return self.is_super or decide(self.rules, need, source)

    def sees(self, topic: str, source: str) -> bool:
        """Return whether the user has any permission on `topic` or may read cluster state."""
        return self.may(SEE_ALL, source) or any(
            self.may(_of_topic(topic, action), source) for action in Action
        )


_UNKNOWN_USER: Final = KnownUser(())


@dataclass(slots=True)
class _Group:
    users: Mapping[str, KnownUser] | None = None  # None until the users are received
    is_leader_silent: bool = False  # the leader's version sends no users, so followers must


@dataclass(frozen=True, kw_only=True)
class Principal:
    """The sender of a request, authenticated separately against each broker group's users.

    Attributes:
        name: The user name, or "" for an anonymous request.
        source: The client's address.
        known: The user's record in each broker group that accepts the credentials.
        closed: The broker groups that require authentication.
        until_ms: The earliest expiry of the matching secrets, or 0 for never.
        is_early: The user is unknown, possibly because some broker groups have not sent their user
            lists yet. This happens just after the nameserver starts.
    """

    name: str = ""
    source: str = ""
    known: Mapping[str, KnownUser] = field(default_factory=dict)
    closed: Collection[str] = ()
    until_ms: int = 0
    is_early: bool = False

    @property
    def is_user(self) -> bool:
        """Whether the sender is authenticated. Always true if no broker group has users."""
        return not self.closed or bool(self.known)

    def sees(self, group: str, cluster: str, topic: str) -> bool:
        """Return whether the principal may see a topic in a broker group."""
        if group not in self.closed:
            return True
        user = self.known.get(group)
        return user is not None and (
            topic in _for_all_users(group, cluster) or user.sees(topic, self.source)
        )

    def has_permission(self, topic: str) -> bool:
        """Return whether any broker group would let the principal see `topic`.

        Only such principals may learn that a topic does not exist.
        """
        return not self.closed or any(
            topic in _for_all_users(group, "") or user.sees(topic, self.source)
            for group, user in self.known.items()
        )

    def may(self, need: RequiredPermission) -> bool:
        """Return whether every broker group with users grants a permission to the principal."""
        return bool(self.known) and all(
            group in self.known and self.known[group].may(need, self.source)
            for group in self.closed
        )

    def topics(self, group: str, names: Sequence[str]) -> Sequence[str]:
        """Return those of a broker group's topics that the principal may see.

        Args:
            group: The broker group's name.
            names: The broker group's topics, sorted.

        Cost:
            Proportional to the number of topics that the user's rules match.
        """
        if group not in self.closed:
            return names
        user = self.known.get(group)
        if user is None:
            return ()
        if user.may(SEE_ALL, self.source):
            return names
        rules = [rule for rule in user.rules if applies_to_source(rule, self.source)]
        allowed, maybe_denied = (
            {at for rule in rules if rule.allow is allow for at in _named_by(rule.resource, names)}
            for allow in (True, False)
        )
        return [
            names[at]
            for at in sorted(allowed)
            if at not in maybe_denied or user.sees(names[at], self.source)
        ]


UNRESTRICTED: Final = Principal()


def principal_of(command: Command) -> Principal:
    """Return a request's principal, or an unrestricted principal if none was set."""
    return command.principal if isinstance(command.principal, Principal) else UNRESTRICTED


class UserDirectory:
    """The users of all broker groups. Not thread-safe."""

    def __init__(self) -> None:
        self._groups: dict[str, _Group] = {}  # broker groups that require authentication
        self._open: set[str] = set()
        # Incremented on every change, to invalidate cached principals.
        self.version = 0

    def __repr__(self) -> str:
        return f"<Readers groups={len(self._groups)}>"

    def registered(self, group: str, *, has_users: bool | None, leads: bool) -> bool | None:
        """Record whether a broker group has users, as reported in a replica's registration.

        The leader is authoritative. A follower may run another version or have outdated settings,
        so it can turn authentication on for a broker group but not off.

        Returns:
            Whether the stored user list is up to date, or None if the replica has no users to send.
        """
        found = self._groups.get(group)
        if found is not None and leads:
            found.is_leader_silent = has_users is None
        if has_users and found is None:
            self._groups[group] = _Group()
            self._open.discard(group)
            self.version += 1
        elif not has_users and (found is None or (has_users is False and leads)):
            self.version += found is not None or group not in self._open
            self._groups.pop(group, None)
            self._open.add(group)
        found = self._groups.get(group)
        if found is None or not has_users:
            return None
        return found.users is not None and not found.is_leader_silent

    def put(self, group: str, users: Mapping[str, KnownUser], *, leads: bool) -> None:
        """Store a broker group's users. Ignore a follower's list if the leader supplies one."""
        found = self._groups.setdefault(group, _Group())
        if leads or found.users is None or found.is_leader_silent:
            found.users = users
            self.version += 1

    def keep_only(self, groups: Collection[str]) -> None:
        """Forget the user lists of all broker groups except those named in `groups`."""
        for name in [name for name in (*self._groups, *self._open) if name not in groups]:
            self._groups.pop(name, None)
            self._open.discard(name)
            self.version += 1

    def principal(
        self, name: str, source: str, proves: Callable[[str], bool], now_ms: int
    ) -> Principal:
        """Authenticate a user against every broker group and return the principal.

        Args:
            name: The claimed user name, or "" for an anonymous request.
            source: The client's address.
            proves: Returns whether the client's signature matches a given secret.
            now_ms: The current time, for expiring rotated secrets.
        """
        matches: dict[str, bool] = {}  # cached: most broker groups share the secret
        known: dict[str, KnownUser] = {}
        ends: list[int] = []
        for group, held in self._groups.items() if name else ():
            user = (held.users or {}).get(name, _UNKNOWN_USER)
            for secret, until_ms in user.secrets:
                if until_ms and until_ms <= now_ms:
                    continue
                if secret not in matches:
                    matches[secret] = proves(secret)
                if matches[secret]:
                    known[group] = user
                    ends.append(until_ms)
        until_ms = min(filter(None, ends), default=0)
        is_whole = all(held.users is not None for held in self._groups.values())
        return Principal(
            name=name,
            source=source,
            known=known,
            closed=frozenset(self._groups),
            until_ms=until_ms,
            is_early=not known and not (is_whole and (self._groups or self._open)),
        )


def _for_all_users(group: str, cluster: str) -> frozenset[str]:
    """Return the system topics that every user's client looks up to discover brokers."""
    return frozenset({AUTO_CREATE_TOPIC, TRACE_TOPIC, group, cluster, f"{cluster}_REPLY_TOPIC"})


def _of_topic(topic: str, action: Action) -> RequiredPermission:
    """Return the permission required for an action on a topic.

    For a retry or dead-letter topic, this is a permission on the consumer group that owns the
    topic.
    """
    for prefix in GROUP_TOPIC_PREFIXES:
        if topic.startswith(prefix):
            return RequiredPermission(Kind.GROUP, topic[len(prefix) :], (action,))
    return RequiredPermission(Kind.TOPIC, topic, (action,))


def _named_by(resource: str, names: Sequence[str]) -> Iterator[int]:
    """Yield the indexes in `names` of the topics that match a rule's resource."""
    if resource == "*":
        yield from range(len(names))
        return
    kind, _, name = resource.partition(":")
    if kind == Kind.TOPIC:
        for at in _matching_indexes(name, names):
            if not names[at].startswith(GROUP_TOPIC_PREFIXES):
                yield at
    elif kind == Kind.GROUP:
        for prefix in GROUP_TOPIC_PREFIXES:
            yield from _matching_indexes(prefix + name, names)


def _matching_indexes(name: str, names: Sequence[str]) -> Iterable[int]:
    """Return the indexes in `names` that match `name`. A trailing * matches any suffix."""
    if not name.endswith("*"):
        at = bisect_left(names, name)
        return range(at, at + (at < len(names) and names[at] == name))
    return range(bisect_left(names, name[:-1]), bisect_left(names, name[:-1] + _LAST))
