"""Rules: what a user may do with which topics and groups, from where. Pure.

They are RocketMQ's: a resource is `Topic:name`, `Group:name` or `Cluster:name`, ends with `*` for
all that begin so, and is `*` alone for everything. Ours is `User:name`: who may manage users. Of
the rules that fit a request the most exact decides, and Deny before Allow. Without one the answer
is no.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import StrEnum
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

import msgspec

from dledger.errors import InvalidParameterError

RULES_MAX: Final = 1000  # of one user
RESOURCE_MAX: Final = 300
SOURCES_MAX: Final = 100


class Kind(StrEnum):
    """What a resource is."""

    TOPIC = "Topic"
    GROUP = "Group"
    CLUSTER = "Cluster"
    USER = "User"


class Action(StrEnum):
    """What is done with it."""

    PUB = "Pub"
    SUB = "Sub"
    CREATE = "Create"
    UPDATE = "Update"
    DELETE = "Delete"
    GET = "Get"
    LIST = "List"


_ALL: Final = "All"
_ACTIONS: Final = {name.lower(): name for name in (*Action, _ALL)} | {"any": _ALL, "*": _ALL}
_KINDS: Final = {name.lower(): name for name in Kind}


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """One rule of a user.

    Attributes:
        resource: As `Topic:orders*`.
        actions: Names of `Action`, or All.
        sources: Addresses, networks, or the beginning of addresses before a `*`; none: from
            everywhere.
        allow: Whether it allows or denies.
    """

    resource: str
    actions: tuple[str, ...] = (_ALL,)
    sources: tuple[str, ...] = ()
    allow: bool = True

    def __str__(self) -> str:
        text = f"{','.join(self.actions)} on {self.resource}"
        if self.sources:
            text += f" from {','.join(self.sources)}"
        return text if self.allow else f"no {text}"


class Need(NamedTuple):
    """What a request needs: one of these actions on a resource."""

    kind: Kind
    name: str
    actions: tuple[Action, ...]

    def __str__(self) -> str:
        return f"{' or '.join(self.actions)} on {self.kind}:{self.name}"


def make_rule(
    resource: str, actions: Iterable[str], sources: Iterable[str] = (), *, allow: bool = True
) -> Rule:
    """Returns a rule from what people write, in its usual spelling.

    Raises:
        InvalidParameterError: A part means nothing.
    """
    kind, colon, name = resource.strip().partition(":")
    if resource.strip() != "*":
        known, name = _KINDS.get(kind.strip().lower()), name.strip()
        if known is None or not colon or not name:
            raise InvalidParameterError(
                f"{resource[:80]!r} is not a resource; write Topic:NAME, Group:NAME, "
                "User:NAME, Cluster:* or *; a * at the end matches all names that begin so"
            )
        if "*" in name[:-1] or len(name) > RESOURCE_MAX or not name.isprintable():
            raise InvalidParameterError(f"{resource[:80]!r}: * may only stand at the end")
        resource = f"{known}:{name}"
    found = []
    for action in actions:
        known_action = _ACTIONS.get(action.strip().lower())
        if known_action is None:
            choices = ", ".join((*Action, _ALL))
            raise InvalidParameterError(f"{action[:40]!r} is not an action; choose from {choices}")
        found.append(str(known_action))
    if not found:
        raise InvalidParameterError("a rule needs at least one action")
    places = tuple(text for text in (source.strip() for source in sources) if text)
    if len(places) > SOURCES_MAX:
        raise InvalidParameterError(f"a rule takes at most {SOURCES_MAX} source addresses")
    for place in places:
        _check_source(place)
    return Rule(resource.strip(), tuple(dict.fromkeys(found)), places, allow)


def decide(rules: Collection[Rule], need: Need, source: str) -> bool:
    """Whether rules allow what a request needs: one of its actions will do.

    Args:
        rules: Of one user.
        need: What is asked for.
        source: The address it comes from.
    """
    return any(_allows(rules, need, action, source) for action in need.actions)


def _allows(rules: Collection[Rule], need: Need, action: str, source: str) -> bool:
    """Whether the rule decides for an action that names the resource most closely."""
    best: tuple[int, bool] | None = None
    for rule in rules:
        exactness = _exactness(rule.resource, need)
        if not rule.allow and need.name == "*" and rule.resource.startswith(f"{need.kind}:"):
            exactness = RESOURCE_MAX + 1  # a request for all names includes the denied ones
        if exactness < 0 or (_ALL not in rule.actions and action not in rule.actions):
            continue
        if not holds_from(rule, source):
            continue
        rank = (exactness, not rule.allow)
        if best is None or rank > best:
            best = rank
    return best is not None and not best[1]


def holds_from(rule: Rule, source: str) -> bool:
    """Whether a rule says anything about requests from an address.

    If the address is unknown, denials apply and grants that are limited by address do not.
    """
    if not source and not rule.allow:
        return True
    return not rule.sources or any(_is_from(place, source) for place in rule.sources)


def covers(held: Collection[Rule], granted: Rule) -> bool:
    """Whether somebody with these rules may do all that a rule allows.

    A rule that denies him any part of it means no, whatever stands beside it.
    """
    if any(
        not rule.allow and _meet(rule.resource, granted.resource) and _share_actions(rule, granted)
        for rule in held
    ):
        return False
    return any(
        rule.allow
        and _contains(rule.resource, granted.resource)
        and (_ALL in rule.actions or {*granted.actions} <= {*rule.actions})
        and (not rule.sources or (granted.sources and {*granted.sources} <= {*rule.sources}))
        for rule in held
    )


def gains(before: Collection[Rule], after: Collection[Rule]) -> list[Rule]:
    """Returns the rules that allow somebody more after a change than before it."""
    lifted = [rule for rule in before if not rule.allow and rule not in after]
    return [
        rule
        for rule in after
        if rule.allow
        and (rule not in before or any(_meet(rule.resource, gone.resource) for gone in lifted))
    ]


def _contains(wide: str, narrow: str) -> bool:
    """Whether a resource is part of another one."""
    if wide.endswith("*"):
        return narrow.removesuffix("*").startswith(wide[:-1])
    return wide == narrow


def _meet(one: str, other: str) -> bool:
    """Whether two resources have something in common."""
    return _contains(one, other) or _contains(other, one)


def _share_actions(one: Rule, other: Rule) -> bool:
    return _ALL in (*one.actions, *other.actions) or not {*one.actions}.isdisjoint(other.actions)


def _exactness(resource: str, need: Need) -> int:
    """Returns how closely a rule names a resource; -1 if it does not."""
    if resource == "*":
        return 0
    kind, _, name = resource.partition(":")
    if kind != need.kind:
        return -1
    if name.endswith("*"):
        return len(name) if need.name.startswith(name[:-1]) else -1
    return RESOURCE_MAX + 1 if name == need.name else -1


def _check_source(text: str) -> None:
    if text.endswith("*"):
        return
    try:
        ip_network(text, strict=False)
    except ValueError:
        rule = "an address, a network as 10.0.0.0/8, or 192.168.*"
        raise InvalidParameterError(
            f"{text[:60]!r} is not a source address; write {rule}"
        ) from None


def _is_from(place: str, source: str) -> bool:
    if place.endswith("*"):
        return source.startswith(place.rstrip("*"))
    try:
        return ip_address(source) in ip_network(place, strict=False)
    except ValueError:
        return False
