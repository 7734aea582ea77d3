"""Validation of lite parents, their messages and their consumer groups' attributes. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from broker.messages.retention_policy import policy_of
from dledger import lite
from dledger.attributes import ATTRIBUTES, TTL_MS, Owner, value_of
from dledger.codes import GROUP_TOPIC_PREFIXES, ResponseCode
from dledger.errors import InvalidParameterError, MessageRejectedError, RequestError
from dledger.message import Property, get_property, iter_batch
from dledger.message.send_rules import check_lite_message
from dledger.model import GroupConfig, TopicConfig

LITE_TOPIC_NAME: Final = Property.LITE_TOPIC.encode()
_EVENTS_MAX: Final = "lite.sub.client.max.event.cnt"  # tunes RocketMQ's internals; not needed here
_GROUP_ATTRIBUTES: Final = {
    name: attribute
    for name, attribute in ATTRIBUTES.items()
    if name.startswith("lite.") and Owner.GROUP in attribute.owner
}


class TooManyLiteTopicsError(RequestError):
    """The parent topic has reached its limit of lite topics. The send had no effect."""

    response_code = ResponseCode.LMQ_QUOTA_EXCEEDED


class TooManySubscriptionsError(RequestError):
    """A limit on lite subscriptions is reached. The request had no effect."""

    response_code = ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED


class GroupRules(NamedTuple):
    """A consumer group's `lite.*` attributes. `parent` is empty if the group is not bound."""

    parent: str = ""
    is_exclusive: bool = False
    follows_all: bool = False
    client_quota: int = lite.CLIENT_QUOTA_DEFAULT
    rewinds_on_takeover: bool = False
    rewinds_on_unsubscribe: bool = False


def group_rules(group: GroupConfig | None) -> GroupRules:
    """Return a consumer group's rules for lite topics.

    Raises:
        InvalidParameterError: An attribute is invalid.
    """
    attributes = {} if group is None else group.attributes
    if not attributes:
        return GroupRules()
    values = {}
    for name, text in attributes.items():
        if name in _GROUP_ATTRIBUTES:
            values[name] = _GROUP_ATTRIBUTES[name].parse(text)
        elif name.startswith("lite.") and name != _EVENTS_MAX:
            raise InvalidParameterError(
                f"unknown attribute {name[:80]!r}: expected one of {', '.join(_GROUP_ATTRIBUTES)}"
            )
    rules = GroupRules(
        parent=values.get(lite.BIND_TOPIC, ""),
        is_exclusive=values.get(lite.MODEL) == lite.EXCLUSIVE,
        follows_all=values.get(lite.ALWAYS_WILDCARD, False),
        client_quota=values.get(lite.CLIENT_QUOTA) or lite.CLIENT_QUOTA_DEFAULT,
        rewinds_on_takeover=values.get(lite.REWIND_ON_TAKEOVER, False),
        rewinds_on_unsubscribe=values.get(lite.REWIND_ON_UNSUBSCRIBE, False),
    )
    if rules.follows_all and rules.is_exclusive:
        raise InvalidParameterError(
            f"{lite.ALWAYS_WILDCARD} and {lite.MODEL}={lite.EXCLUSIVE} exclude each other"
        )
    return rules


def expiration_ms(attributes: Mapping[str, str]) -> int:
    """Return how long a consumed lite topic stays without a new message; 0 means no limit."""
    return int(value_of(attributes, lite.EXPIRATION, 0)) * 60_000


def waits_only_for_subscribers(parent: TopicConfig) -> bool:
    """Return whether a lite topic that has followers waits for no other consumer group."""
    return bool(value_of(parent.attributes, lite.WAIT_ONLY_FOR_SUBSCRIBERS))


def keeps_for_all_groups(parent: TopicConfig) -> bool:
    """Return whether each message is kept even for the groups that do not follow its lite topic."""
    return policy_of(parent).keep_until_consumed and not waits_only_for_subscribers(parent)


def subscribers_advice(topic: TopicConfig) -> str:
    """Return a clause for a text about a topic's backlog, or "" if the advice does not apply."""
    if not (topic.is_lite and keeps_for_all_groups(topic)):
        return ""
    return f"; if its groups read different lite topics, set {lite.WAIT_ONLY_FOR_SUBSCRIBERS}=true"


def check_parent(existing: TopicConfig | None, wanted: TopicConfig) -> None:
    """Check a new or changed topic against the rules for parents of lite topics.

    Raises:
        InvalidParameterError: The configuration breaks a rule.
    """
    name, attributes = wanted.name, wanted.attributes
    if existing is not None and existing.is_lite != wanted.is_lite:
        kind = "is" if existing.is_lite else "is not"
        raise InvalidParameterError(
            f"topic {name} {kind} a parent of lite topics, and that cannot change: create another"
        )
    if not wanted.is_lite:
        for each in (lite.EXPIRATION, lite.WAIT_ONLY_FOR_SUBSCRIBERS):
            if each in attributes:
                raise InvalidParameterError(f"{each} needs message.type={lite.TYPE}")
        return
    if name.startswith(GROUP_TOPIC_PREFIXES):
        raise InvalidParameterError(f"topic {name} belongs to a consumer group: it cannot be lite")
    if TTL_MS in attributes:
        raise InvalidParameterError("lite topics have no time to live: set a retention instead")


def lite_names(topic: TopicConfig, properties: str, batch: bytes) -> set[str]:
    """Return the lite topics to which a send goes: at least one if `topic` is a parent.

    Args:
        topic: The destination.
        properties: The properties of a single message.
        batch: The encoded messages of a batch, or b"".

    Raises:
        MessageRejectedError: A message and its topic do not match, or a name is invalid.
    """
    if not topic.is_lite and Property.LITE_TOPIC not in properties and LITE_TOPIC_NAME not in batch:
        return set()
    if topic.name.startswith(GROUP_TOPIC_PREFIXES):
        return set()  # failed messages keep their properties
    names = set()
    each = [raw for _, _, raw in iter_batch(batch)] or [properties.encode(errors="replace")]
    for raw in each:
        name = (get_property(raw, LITE_TOPIC_NAME) or b"").decode(errors="replace")
        if topic.is_lite:
            _check_message(topic, name, raw)
            names.add(name)
        elif name:
            raise not_a_parent(topic.name)
    return names


def not_a_parent(name: str) -> MessageRejectedError:
    """Return the error for a lite topic below an ordinary or missing topic."""
    return MessageRejectedError(
        f"topic {name} is not a parent of lite topics: see `dledger topic create --lite`"
    )


def _check_message(topic: TopicConfig, name: str, properties: bytes) -> None:
    if not name:
        raise MessageRejectedError(
            f"topic {topic.name} is a parent of lite topics: each message must name its lite topic"
        )
    check_lite_message(name, properties)
