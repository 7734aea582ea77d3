"""Validation of lite parents, their messages and their consumer groups' attributes. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from broker.replicated.feature_levels import Level, LevelTooLowError
from dledger import lite, retention
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX, ResponseCode
from dledger.errors import InvalidParameterError, MessageRejectedError, RequestError
from dledger.message import Property, get_property, iter_batch
from dledger.message.send_rules import check_lite_message
from dledger.model import GroupConfig, TopicConfig

LITE_TOPIC_NAME: Final = Property.LITE_TOPIC.encode()
_SWITCHES: Final = (lite.REWIND_ON_TAKEOVER, lite.REWIND_ON_UNSUBSCRIBE, lite.ALWAYS_WILDCARD)
_EVENTS_MAX: Final = "lite.sub.client.max.event.cnt"  # tunes RocketMQ's internals; not needed here
_GROUP_ATTRIBUTES: Final = (lite.BIND_TOPIC, lite.MODEL, lite.CLIENT_QUOTA, *_SWITCHES, _EVENTS_MAX)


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
    for name in attributes:
        if name.startswith("lite.") and name not in _GROUP_ATTRIBUTES:
            raise InvalidParameterError(
                f"unknown attribute {name[:80]!r}: expected one of {', '.join(_GROUP_ATTRIBUTES)}"
            )
    model = _word(attributes, lite.MODEL, (lite.SHARED, lite.EXCLUSIVE))
    takeover, unsubscribe, wildcard = (
        _word(attributes, name, ("false", "true")) == "true" for name in _SWITCHES
    )
    if wildcard and model == lite.EXCLUSIVE:
        raise InvalidParameterError(
            f"{lite.ALWAYS_WILDCARD} and {lite.MODEL}={lite.EXCLUSIVE} exclude each other"
        )
    quota = _number(attributes, lite.CLIENT_QUOTA, lite.CLIENT_QUOTA_MAX)
    return GroupRules(
        attributes.get(lite.BIND_TOPIC, ""),
        model == lite.EXCLUSIVE,
        wildcard,
        quota or lite.CLIENT_QUOTA_DEFAULT,
        takeover,
        unsubscribe,
    )


def expiration_ms(attributes: Mapping[str, str]) -> int:
    """Return how long a consumed lite topic stays without a new message; 0 means no limit.

    Raises:
        InvalidParameterError: The attribute is invalid.
    """
    return _number(attributes, lite.EXPIRATION, lite.EXPIRATION_MINUTES_MAX) * 60_000


def _word(attributes: Mapping[str, str], name: str, words: tuple[str, str]) -> str:
    """Return an attribute as one of `words`, the first of which is the default."""
    text = attributes.get(name, words[0])
    for word in words:
        if word.lower() == text.strip().lower():
            return word
    raise InvalidParameterError(f"invalid {name} {text[:80]!r}: expected {' or '.join(words)}")


def _number(attributes: Mapping[str, str], name: str, maximum: int) -> int:
    """Return a numeric attribute, or 0 if it is absent or -1."""
    text = attributes.get(name, "-1").strip()
    if text == "-1":
        return 0
    if not (text.isascii() and text.isdigit()) or int(text) > maximum:
        raise InvalidParameterError(f"invalid {name} {text[:80]!r}: expected -1 to {maximum}")
    return int(text)


def check_parent(existing: TopicConfig | None, wanted: TopicConfig, level: int) -> None:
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
        if lite.EXPIRATION in attributes:
            raise InvalidParameterError(f"{lite.EXPIRATION} needs message.type={lite.TYPE}")
        return
    if level < Level.TOPIC_POLICIES:
        raise LevelTooLowError("a parent of lite topics", Level.TOPIC_POLICIES, level)
    if name.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX)):
        raise InvalidParameterError(f"topic {name} belongs to a consumer group: it cannot be lite")
    if retention.TTL_MS in attributes:
        raise InvalidParameterError("lite topics have no time to live: set a retention instead")
    expiration_ms(attributes)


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
    if topic.name.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX)):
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
