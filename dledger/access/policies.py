"""ACL rules and their evaluation. No I/O.

The rules follow RocketMQ. A resource is `Topic:name`, `Group:name` or `Cluster:name`. A trailing
`*` matches a prefix, and `*` alone matches everything. `User:name` is a dledger extension for user
management. The most specific matching rule decides, and Deny wins a tie. If no rule matches, the
request is denied, unless the permission is implicit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import StrEnum
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

import msgspec

from dledger.errors import InvalidParameterError

RULES_MAX: Final = 1000  # per user
RESOURCE_MAX: Final = 300
SOURCES_MAX: Final = 100


class Kind(StrEnum):
    """Type of a resource."""

    TOPIC = "Topic"
    GROUP = "Group"
    CLUSTER = "Cluster"
    USER = "User"


class Action(StrEnum):
    """Action on a resource."""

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
    """One ACL rule of a user.

    Attributes:
        resource: Resource pattern, such as `Topic:orders*`.
        actions: `Action` names, or All.
        sources: Addresses, networks, or address prefixes ending in `*`. Empty matches any source.
        allow: Whether the rule allows or denies.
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


class RequiredPermission(NamedTuple):
    """Permission that a request requires: any one of `actions` on a resource.

    Every user has an implicit permission, unless a rule denies it.
    """

    kind: Kind
    name: str
    actions: tuple[Action, ...]
    is_implicit: bool = False

    def __str__(self) -> str:
        return f"{' or '.join(self.actions)} on {self.kind}:{self.name}"


def make_rule(
    resource: str, actions: Iterable[str], sources: Iterable[str] = (), *, allow: bool = True
) -> Rule:
    """Validate user input and return it as a normalized rule.

    Raises:
        InvalidParameterError: The resource, an action or a source is invalid.
    """
    kind, colon, name = resource.strip().partition(":")
    if resource.strip() != "*":
        known, name = _KINDS.get(kind.strip().lower()), name.strip()
        if known is None or not colon or not name:
            raise InvalidParameterError(
                f"{resource[:80]!r} is not a resource; write Topic:NAME, Group:NAME, "
                "User:NAME, Cluster:* or *; a trailing * matches all names with that "
                "prefix"
            )
        if "*" in name[:-1] or len(name) > RESOURCE_MAX or not name.isprintable():
            raise InvalidParameterError(
                f"invalid resource {resource[:80]!r}: * is allowed only at the end"
            )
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
    patterns = tuple(text for text in (source.strip() for source in sources) if text)
    if len(patterns) > SOURCES_MAX:
        raise InvalidParameterError(f"a rule takes at most {SOURCES_MAX} source addresses")
    for pattern in patterns:
        _check_source(pattern)
    return Rule(resource.strip(), tuple(dict.fromkeys(found)), patterns, allow)


def decide(rules: Collection[Rule], required: RequiredPermission, source: str) -> bool:
    """Return whether a user's rules grant a permission for a request from address `source`."""
    return any(_allows(rules, required, action, source) for action in required.actions)


def _allows(
    rules: Collection[Rule], required: RequiredPermission, action: str, source: str
) -> bool:
    """Return whether the most specific matching rule allows an action."""
    best: tuple[int, bool] | None = None
    for rule in rules:
        exactness = _exactness(rule.resource, required)
        if (
            not rule.allow
            and required.name == "*"
            and rule.resource.startswith(f"{required.kind}:")
        ):
            exactness = RESOURCE_MAX + 1  # a request for all names includes the denied ones
        if exactness < 0 or (_ALL not in rule.actions and action not in rule.actions):
            continue
        if not applies_to_source(rule, source):
            continue
        rank = (exactness, not rule.allow)
        if best is None or rank > best:
            best = rank
    return required.is_implicit if best is None else not best[1]


def applies_to_source(rule: Rule, source: str) -> bool:
    """Return whether a rule applies to requests from an address.

    If the address is unknown, every Deny rule applies. An Allow rule then applies only if it is not
    restricted to certain addresses.
    """
    if not source and not rule.allow:
        return True
    return not rule.sources or any(_is_from(pattern, source) for pattern in rule.sources)


def covers(held: Collection[Rule], granted: Rule) -> bool:
    """Return whether the rules in `held` allow everything that `granted` allows.

    The result is False if a Deny rule in `held` overlaps `granted`, even if a more specific Allow
    rule overrides that Deny rule.
    """
    if any(
        not rule.allow
        and _overlap(rule.resource, granted.resource)
        and _share_actions(rule, granted)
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
    """Return the Allow rules through which a user may gain access when the rules change.

    These are the Allow rules in `after` that are not in `before` or that overlap a removed Deny
    rule.
    """
    lifted = [rule for rule in before if not rule.allow and rule not in after]
    return [
        rule
        for rule in after
        if rule.allow
        and (rule not in before or any(_overlap(rule.resource, gone.resource) for gone in lifted))
    ]


def _contains(wide: str, narrow: str) -> bool:
    """Return whether the pattern `wide` includes the pattern `narrow`."""
    if wide.endswith("*"):
        return narrow.removesuffix("*").startswith(wide[:-1])
    return wide == narrow


def _overlap(one: str, other: str) -> bool:
    """Return whether two resource patterns overlap."""
    return _contains(one, other) or _contains(other, one)


def _share_actions(one: Rule, other: Rule) -> bool:
    return _ALL in (*one.actions, *other.actions) or not {*one.actions}.isdisjoint(other.actions)


def _exactness(resource: str, required: RequiredPermission) -> int:
    """Return how specifically a pattern matches a resource, or -1 if it does not match."""
    if resource == "*":
        return 0
    kind, _, name = resource.partition(":")
    if kind != required.kind:
        return -1
    if name.endswith("*"):
        return len(name) if required.name.startswith(name[:-1]) else -1
    return RESOURCE_MAX + 1 if name == required.name else -1


def _check_source(text: str) -> None:
    if text.endswith("*"):
        return
    try:
        ip_network(text, strict=False)
    except ValueError:
        rule = "an address, a network such as 10.0.0.0/8, or a prefix such as 192.168.*"
        raise InvalidParameterError(
            f"{text[:60]!r} is not a source address; write {rule}"
        ) from None


def _is_from(pattern: str, source: str) -> bool:
    if pattern.endswith("*"):
        return source.startswith(pattern.rstrip("*"))
    try:
        return ip_address(source) in ip_network(pattern, strict=False)
    except ValueError:
        return False
