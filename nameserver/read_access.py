"""Who may learn what from a nameserver: pure, without I/O.

Each broker group says who its users are, and what they may do there. So a group's topics are shown
to those whom that group knows, by its own rules. A group that has users and has not told them yet
is shown to nobody; one without users, or of a version that does not say, to everybody.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dledger.access.policies import Action, Kind, Need, Rule, decide, holds_from
from dledger.codes import AUTO_CREATE_TOPIC, DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.message.trace import TRACE_TOPIC
from dledger.remoting.commands import Command

SEE_ALL: Final = Need(Kind.CLUSTER, "*", (Action.GET,))
_GROUP_PREFIXES: Final = (RETRY_PREFIX, DEAD_LETTER_PREFIX)
_LAST: Final = chr(0x10FFFF)


class KnownUser(NamedTuple):
    """A user as one broker group knows him: `secrets` with their ends in ms (0: never)."""

    secrets: tuple[tuple[str, int], ...]
    is_super: bool = False
    rules: tuple[Rule, ...] = ()

    def may(self, need: Need, source: str) -> bool:
        """Whether he may do that from there."""
        return self.is_super or decide(self.rules, need, source)

    def sees(self, topic: str, source: str) -> bool:
        """Whether he has any right to a topic, or to all of the cluster."""
        return self.may(SEE_ALL, source) or any(
            self.may(_of_topic(topic, action), source) for action in Action
        )


_NOBODY: Final = KnownUser(())


@dataclass(slots=True)
class _Group:
    users: Mapping[str, KnownUser] | None = None  # None: it has not told them yet
    is_leader_silent: bool = False  # its leader is of a version that tells no users: others have to


@dataclass(frozen=True, kw_only=True)
class Reader:
    """Who asks, as each group knows him.

    Attributes:
        name: His name; empty for nobody.
        source: The address he asks from.
        known: What he may do, by the groups that know him and his secret.
        closed: The groups that want to know who asks.
        until_ms: When one of the secrets ends by which he is known; 0: never.
        is_early: Whether a group may yet say who he is: none has registered, or one has not told
            its users. The nameserver has just started then.
    """

    name: str = ""
    source: str = ""
    known: Mapping[str, KnownUser] = field(default_factory=dict)
    closed: Collection[str] = ()
    until_ms: int = 0
    is_early: bool = False

    @property
    def is_user(self) -> bool:
        """Whether he is somebody, or nobody is asked."""
        return not self.closed or bool(self.known)

    def sees(self, group: str, cluster: str, topic: str) -> bool:
        """Whether a group's topic is shown to him."""
        if group not in self.closed:
            return True
        user = self.known.get(group)
        return user is not None and (
            topic in _for_all_users(group, cluster) or user.sees(topic, self.source)
        )

    def has_right(self, topic: str) -> bool:
        """Whether he would see a topic in any group: what does not exist is told to nobody else."""
        return not self.closed or any(
            topic in _for_all_users(group, "") or user.sees(topic, self.source)
            for group, user in self.known.items()
        )

    def may(self, need: Need) -> bool:
        """Whether he may do something to the nameserver itself: if all groups let him do it."""
        return bool(self.known) and all(
            group in self.known and self.known[group].may(need, self.source)
            for group in self.closed
        )

    def topics(self, group: str, names: Sequence[str]) -> Sequence[str]:
        """Returns which of a group's topics he has a right to.

        Args:
            group: Its name.
            names: Of its topics, in alphabetical order.

        Cost:
            Proportional to what he sees, not to what there is, but for rules that deny.
        """
        if group not in self.closed:
            return names
        user = self.known.get(group)
        if user is None:
            return ()
        if user.may(SEE_ALL, self.source):
            return names
        rules = [rule for rule in user.rules if holds_from(rule, self.source)]
        allowed, doubtful = (
            {at for rule in rules if rule.allow is allow for at in _named_by(rule.resource, names)}
            for allow in (True, False)
        )
        return [
            names[at]
            for at in sorted(allowed)
            if at not in doubtful or user.sees(names[at], self.source)
        ]


EVERYTHING: Final = Reader()


def reader_of(command: Command) -> Reader:
    """Returns who makes a request; where nobody is asked, one who sees everything."""
    return command.asker if isinstance(command.asker, Reader) else EVERYTHING


class Readers:
    """The users of all groups. One caller at a time."""

    def __init__(self) -> None:
        self._groups: dict[str, _Group] = {}  # those that have users
        self._open: set[str] = set()
        # Raised with each change, so that what was found out about somebody can be kept until then.
        self.version = 0

    def __repr__(self) -> str:
        return f"<Readers groups={len(self._groups)}>"

    def registered(self, group: str, *, has_users: bool | None, leads: bool) -> bool | None:
        """Takes note of whether a group has users; returns whether they are known, if it has any.

        A leader's word counts. A follower may be of another version, or still have its old
        settings: it can only say that there are users where nothing is known.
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
        """Takes the users of a group; those that a follower tells only while none are known."""
        found = self._groups.setdefault(group, _Group())
        if leads or found.users is None or found.is_leader_silent:
            found.users = users
            self.version += 1

    def keep_only(self, groups: Collection[str]) -> None:
        """Forgets groups that are gone."""
        for name in [name for name in (*self._groups, *self._open) if name not in groups]:
            self._groups.pop(name, None)
            self._open.discard(name)
            self.version += 1

    def reader(self, name: str, source: str, proves: Callable[[str], bool], now_ms: int) -> Reader:
        """Returns who asks.

        Args:
            name: Who he says he is; empty for nobody.
            source: The address he asks from.
            proves: Whether what he shows was made with a secret.
            now_ms: The time, for secrets that have been replaced.
        """
        answers: dict[str, bool] = {}  # most groups have the same secret
        known: dict[str, KnownUser] = {}
        ends: list[int] = []
        for group, held in self._groups.items() if name else ():
            user = (held.users or {}).get(name, _NOBODY)
            for secret, until_ms in user.secrets:
                if until_ms and until_ms <= now_ms:
                    continue
                if secret not in answers:
                    answers[secret] = proves(secret)
                if answers[secret]:
                    known[group] = user
                    ends.append(until_ms)
        until_ms = min(filter(None, ends), default=0)
        is_whole = all(held.users is not None for held in self._groups.values())
        return Reader(
            name=name,
            source=source,
            known=known,
            closed=frozenset(self._groups),
            until_ms=until_ms,
            is_early=not known and not (is_whole and (self._groups or self._open)),
        )


def _for_all_users(group: str, cluster: str) -> frozenset[str]:
    """Returns the topics whose routes clients of all users ask for, to find brokers by them."""
    return frozenset({AUTO_CREATE_TOPIC, TRACE_TOPIC, group, cluster, f"{cluster}_REPLY_TOPIC"})


def _of_topic(topic: str, action: Action) -> Need:
    """Returns the right to a topic; a consumer group's own topics belong to the group."""
    for prefix in _GROUP_PREFIXES:
        if topic.startswith(prefix):
            return Need(Kind.GROUP, topic[len(prefix) :], (action,))
    return Need(Kind.TOPIC, topic, (action,))


def _named_by(resource: str, names: Sequence[str]) -> Iterator[int]:
    """Yields the places of the topics that a rule's resource names."""
    if resource == "*":
        yield from range(len(names))
        return
    kind, _, name = resource.partition(":")
    if kind == Kind.TOPIC:
        for at in _beginning(name, names):
            if not names[at].startswith(_GROUP_PREFIXES):
                yield at
    elif kind == Kind.GROUP:
        for prefix in _GROUP_PREFIXES:
            yield from _beginning(prefix + name, names)


def _beginning(name: str, names: Sequence[str]) -> Iterable[int]:
    """Returns the places of a name, or with * at its end of all that begin so."""
    if not name.endswith("*"):
        at = bisect_left(names, name)
        return range(at, at + (at < len(names) and names[at] == name))
    return range(bisect_left(names, name[:-1]), bisect_left(names, name[:-1] + _LAST))
