"""Changes of the attributes of topics and consumer groups; `dledger.attributes` lists them.

Any name is allowed. Some attributes that RocketMQ interprets would have no effect in dledger, so
unsupported values for them are refused instead of being ignored.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

from broker.access.permissions import ADMINISTER, of_topic
from broker.context import BrokerContext
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.topics.ceilings import excesses, imposed_rates, with_ceilings
from dledger.access.policies import Action, Kind, RequiredPermission
from dledger.attributes import ATTRIBUTES, CEILINGS, RESERVE_HOURS, RETENTION_MS, Attribute, Owner
from dledger.codes import EXT_COPY
from dledger.errors import InvalidParameterError, PermissionDeniedError
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.commands import Command

COUNT_MAX: Final = 64
LENGTH_MAX: Final = 256
_NAME: Final = re.compile(r"[A-Za-z0-9._-]+")
# Attributes for which dledger supports only one value.
_FIXED: Final = {"cleanup.policy": "DELETE", "queue.type": "SimpleCQ"}


def change_attributes(attributes: Mapping[str, str], text: str) -> dict[str, str]:
    """Return a topic's attributes after applying changes like `+message.type=FIFO,-other`.

    Raises:
        InvalidParameterError: A change is malformed, exceeds a limit or is not supported.
    """
    changes: dict[str, str] = {}
    for part in filter(None, (piece.strip() for piece in text.split(","))):
        name, separator, value = part.partition("=")
        if not (value if name.startswith("+") else name.startswith("-") and not separator):
            raise InvalidParameterError(f"attribute {part[:80]!r} must be +name=value or -name")
        fixed = _FIXED.get(name[1:], value)
        if separator and value != fixed:
            raise InvalidParameterError(
                f"attribute {name[1:]}={value[:80]} has no effect in dledger, where "
                f"the value is always {fixed}"
            )
        changes[name] = value
    # The retention has two names. Setting one replaces the other.
    names = {RETENTION_MS, RESERVE_HOURS}
    given = {name for name in names if f"+{name}" in changes}
    replaced = {f"-{name}": "" for name in names - given if given}
    return alter(attributes, replaced | changes)


def check_values(
    before: Mapping[str, str], after: Mapping[str, str], owner: Owner, level: int
) -> None:
    """Check the attributes that a change sets, given the broker group's feature level.

    Raises:
        InvalidParameterError: A value is invalid, or some replica would ignore it.
    """
    for attribute in _changed(before, after, owner):
        name = attribute.name
        if name in after and attribute.parse(after[name]) is not None and level < attribute.level:
            raise LevelTooLowError(f"attribute {name}", Level(attribute.level), level)


class AttributeChange(NamedTuple):
    """A change of the attributes of the topic or consumer group `name`."""

    kind: Kind
    name: str
    before: Mapping[str, str]
    after: Mapping[str, str]

    def authorize(self, context: BrokerContext, command: Command) -> dict[str, str]:
        """Return the attributes to store, which include their `ceilings`.

        Raises:
            PermissionDeniedError: The request's principal may not make the change.
        """
        need = of_topic if self.kind is Kind.TOPIC else partial(RequiredPermission, self.kind)
        needs = (need(self.name, tuple(map(Action, each.actions))) for each in self._attributes())
        context.require(command, *needs, named=self.name)
        for excess in excesses(self.before, self.after, context.config.store.retention_hours):
            _require_administrator(context, command, f"{excess} for {self.name}")
        if EXT_COPY in command.ext and not self.before:
            return dict(self.after)  # the limits keep their owners, whoever copies them
        is_administrator = context.may(command, ADMINISTER)
        return with_ceilings(self.before, self.after, is_administrator=is_administrator)

    def audit(self, context: BrokerContext, command: Command) -> None:
        """Record the committed change. The values of unknown attributes could be secrets."""
        for name in sorted(
            {name for name, _ in self.before.items() ^ self.after.items()} - {*CEILINGS.values()}
        ):
            value = self.after.get(name) if name in ATTRIBUTES else "(hidden)"
            change = f"set {name}={value}" if name in self.after else f"unset {name}"
            context.audit(command, f"{change} of {self.kind.lower()} {self.name}")

    def _attributes(self) -> list[Attribute]:
        owner = Owner.GROUP if self.kind is Kind.GROUP else Owner.TOPIC
        return _changed(self.before, self.after, owner)


def authorize_deletion(
    context: BrokerContext, command: Command, config: TopicConfig | GroupConfig | None
) -> None:
    """Raise `PermissionDeniedError` if a manager would shed a quota by deleting its owner."""
    if config is not None and (names := imposed_rates(config.attributes)):
        _require_administrator(context, command, f"delete {config.name} while it has {names[0]}")


def _require_administrator(context: BrokerContext, command: Command, action: str) -> None:
    try:
        context.require(command, ADMINISTER)
    except PermissionDeniedError as error:
        raise PermissionDeniedError(f"only an administrator can {action}: {error}") from None


def _changed(before: Mapping[str, str], after: Mapping[str, str], owner: Owner) -> list[Attribute]:
    return [
        attribute
        for name, attribute in ATTRIBUTES.items()
        if attribute.owner & owner and before.get(name) != after.get(name)
    ]


def without_signs(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return a complete set of attributes after applying its `+name` and `-name` as in `alter`."""
    signed = {name: text for name, text in attributes.items() if name.startswith(("+", "-"))}
    plain = {name: text for name, text in attributes.items() if name not in signed}
    return alter(plain, signed) if signed else plain


def alter(attributes: Mapping[str, str], changes: Mapping[str, str]) -> dict[str, str]:
    """Return attributes after applying changes: `+name` or `name` sets, `-name` removes.

    Raises:
        InvalidParameterError: A name is invalid, or a length or count limit is exceeded.
    """
    changed = dict(attributes)
    for signed, value in changes.items():
        name = signed[1:] if signed[:1] in ("+", "-") else signed
        if len(signed) + len(value) >= LENGTH_MAX or not _NAME.fullmatch(name):
            raise InvalidParameterError(f"attribute {signed[:80]!r} has a bad name or is too long")
        changed.pop(f"+{name}", None)  # older versions stored the sign with the name
        if signed[0] == "-":
            changed.pop(name, None)
        else:
            changed[name] = value
    if len(changed.keys() - CEILINGS.values()) > COUNT_MAX:
        raise InvalidParameterError(
            f"more than {COUNT_MAX} attributes: the change would leave {len(changed)}; remove "
            "some with -name"
        )
    return changed
