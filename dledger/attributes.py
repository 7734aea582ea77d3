"""The table of topic and consumer group attributes. No I/O.

Brokers validate, authorize and audit changes by this table. `Admin`, the command line, the console
and the reference take their options from it. An attribute that is not listed is stored, but has no
meaning for users. `CONTRIBUTING.md` explains how to add one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from enum import Flag, auto
from typing import Any, Final, TypedDict

from dledger import lite
from dledger.attribute_types import (
    Choice,
    Count,
    Milliseconds,
    MillisecondsOrForever,
    Minutes,
    Rate,
    Size,
    Switch,
    Text,
)
from dledger.codes import MESSAGE_BODY_BYTES_MAX, Refusal
from dledger.errors import InvalidParameterError
from dledger.model import TopicConfig

RETENTION_MS: Final = "retention.ms"  # Kafka's name
RESERVE_HOURS: Final = "reserve.time"  # RocketMQ's name
KEEP_UNTIL_CONSUMED: Final = "keep.until.consumed"
BACKLOG_MESSAGES_MAX: Final = "backlog.messages.max"
BACKLOG_BYTES_MAX: Final = "backlog.bytes.max"
TTL_MS: Final = "message.ttl.ms"
DEAD_LETTER_EXPIRED: Final = "message.ttl.dead.letter"
DEDUP_WINDOW_MS: Final = "dedup.window.ms"
MESSAGE_BYTES_MAX: Final = "message.bytes.max"
PROTECTED: Final = "protected"
MESSAGE_TYPE: Final = "message.type"
QUOTA_MESSAGES: Final = "quota.messages_per_second"
QUOTA_BYTES: Final = "quota.bytes_per_second"
PRIORITY_FACTOR: Final = "priority.factor"
PAUSED: Final = "paused"
GUARD: Final = "subscription.guard"
WARN: Final = "warn"
REFUSE: Final = "refuse"
_DAY_MS: Final = 86_400_000


class Owner(Flag):
    """What can have an attribute."""

    ORDINARY_TOPIC = auto()
    LITE_PARENT = auto()
    GROUP = auto()
    TOPIC = ORDINARY_TOPIC | LITE_PARENT


@dataclass(frozen=True)
class Attribute:
    """A row of the table.

    Attributes:
        default: A description of what applies without the attribute.
        level: The feature level from which all replicas respect the attribute.
        actions: A change needs one of these actions on the topic or consumer group.
        argument: The keyword of `Admin.create_topic`, if any; see `TopicOptions`.
        option: The option of `dledger topic create`, without its dashes.
        label: The name in the console and in descriptions.
        limits_sends: Whether sends to a topic with the attribute must pass admission. A manager
            cannot loosen such a limit of an administrator.
        manager_max: The highest value that a user other than an administrator may set.
    """

    name: str
    type: Text
    help: str
    _: KW_ONLY
    default: str = "None"
    owner: Owner = Owner.TOPIC
    level: int = 0
    actions: tuple[str, ...] = ("Create", "Update")
    argument: str = ""
    option: str = ""
    label: str = ""
    limits_sends: bool = False
    manager_max: int | None = None

    def parse(self, text: str) -> Any:
        """Return the value of a stored text, or None if the text stands for the default.

        Raises:
            InvalidParameterError: The text is invalid.
        """
        try:
            return self.type.parse(text)
        except ValueError:
            raise InvalidParameterError(
                f"attribute {self.name}={text[:40]} must be {self.type.expected}"
            ) from None


class TopicOptions(TypedDict, total=False):
    """The attributes that `Admin.create_topic` takes. 0 restores a number's default."""

    retention_s: float | None
    keep_until_consumed: bool | None
    backlog_messages_max: int | None
    backlog_bytes_max: int | None
    ttl_s: float | None
    dead_letter_expired: bool | None
    dedup_window_s: float | None
    message_bytes_max: int | None
    lite_expiration_s: float | None
    wait_only_for_subscribers: bool | None
    protected: bool | None


_TABLE: Final = (
    Attribute(
        RETENTION_MS,
        MillisecondsOrForever(),
        "Age at which messages are deleted: such as 12h or 30d, forever, or default for the "
        "cluster's. Applies to existing messages too.",
        default="`store.retention_hours`",
        level=3,
        argument="retention_s",
        option="retention",
        label="Retention",
        manager_max=90 * _DAY_MS,
    ),
    Attribute(
        RESERVE_HOURS,
        Count(defaults=(-1, 0)),
        f"The retention in hours. Setting it removes `{RETENTION_MS}`, and vice versa.",
        level=3,
        manager_max=90 * 24,
    ),
    Attribute(
        KEEP_UNTIL_CONSUMED,
        Switch(),
        "Keep older messages until every consumer group has acknowledged them.",
        default="On for task queues, retries and dead letters",
        level=3,
        argument="keep_until_consumed",
        option="keep-until-consumed",
        label="Keep until consumed",
    ),
    Attribute(
        BACKLOG_MESSAGES_MAX,
        Count(),
        "Refuse sends beyond this many unconsumed messages per broker group, or off.",
        level=3,
        argument="backlog_messages_max",
        option="backlog-messages",
        label="Backlog limit",
        limits_sends=True,
    ),
    Attribute(
        BACKLOG_BYTES_MAX,
        Size(),
        "Refuse sends beyond this size of unconsumed messages per broker group: such as 10GiB, or "
        "off.",
        level=3,
        argument="backlog_bytes_max",
        option="backlog-bytes",
        label="Backlog size limit",
        limits_sends=True,
    ),
    Attribute(
        TTL_MS,
        Milliseconds(),
        "Skip messages that were not delivered within this time, or off.",
        owner=Owner.ORDINARY_TOPIC,
        level=3,
        argument="ttl_s",
        option="ttl",
        label="Time to live",
    ),
    Attribute(
        DEAD_LETTER_EXPIRED,
        Switch(),
        "Dead-letter expired messages instead of skipping them.",
        default="Off",
        owner=Owner.ORDINARY_TOPIC,
        level=3,
        argument="dead_letter_expired",
        option="dead-letter-expired",
        label="Expired messages",
    ),
    Attribute(
        DEDUP_WINDOW_MS,
        Milliseconds(),
        "How long the deduplication ids of new messages are remembered, or default for 24h.",
        default="24 hours",
        level=3,
        argument="dedup_window_s",
        option="dedup-window",
        label="Deduplication window",
        manager_max=7 * _DAY_MS,
    ),
    Attribute(
        MESSAGE_BYTES_MAX,
        Size(maximum=MESSAGE_BODY_BYTES_MAX),
        "Refuse messages whose body is larger, after any compression: such as 256KiB, or off.",
        default="4 MiB",
        level=4,
        argument="message_bytes_max",
        option="message-bytes",
        label="Message size limit",
        limits_sends=True,
    ),
    Attribute(
        lite.EXPIRATION,
        Minutes(maximum=lite.EXPIRATION_MINUTES_MAX, defaults=(-1, 0)),
        "Remove a consumed lite topic after this long without a message: 1min to 30d, or off.",
        owner=Owner.LITE_PARENT,
        argument="lite_expiration_s",
        option="lite-expiration",
        label="Lite topics expire after",
    ),
    Attribute(
        lite.WAIT_ONLY_FOR_SUBSCRIBERS,
        Switch(),
        "Keep a lite topic's messages only for the consumer groups that subscribe to it or have "
        "read it, and for all groups while there is none.",
        default="Off",
        owner=Owner.LITE_PARENT,
        level=5,
        argument="wait_only_for_subscribers",
        option="wait-only-for-subscribers",
        label="Wait only for subscribers",
    ),
    Attribute(
        PROTECTED,
        Switch(),
        "Refuse to delete or purge the topic, or to shorten the lifetime of its messages.",
        default="Off",
        level=5,
        argument="protected",
        option="protected",
        label="Protection",
    ),
    Attribute(
        MESSAGE_TYPE,
        Text(),
        "`PRIORITY` makes each queue a priority, and `LITE` makes a parent of lite topics. "
        "`NORMAL`, `FIFO`, `DELAY` or `TRANSACTION` is the only type that 5.x clients may send.",
    ),
    Attribute(
        QUOTA_MESSAGES,
        Rate(),
        "Messages per second that a topic takes in each broker group, or that a consumer group "
        "gets from each replica.",
        owner=Owner.TOPIC | Owner.GROUP,
        limits_sends=True,
    ),
    Attribute(
        QUOTA_BYTES,
        Rate(),
        f"Like `{QUOTA_MESSAGES}`, in bytes.",
        owner=Owner.TOPIC | Owner.GROUP,
        limits_sends=True,
    ),
    Attribute(
        PRIORITY_FACTOR,
        Count(0, 100),
        "The percentage of pops that follow priorities. The others visit the queues in turn.",
        default="100",
        owner=Owner.GROUP,
    ),
    Attribute(
        PAUSED,
        Switch(),
        "Deliver nothing. Consumers stay connected, and finish the messages that they have.",
        default="Off",
        owner=Owner.GROUP,
        level=5,
    ),
    Attribute(
        GUARD,
        Choice(WARN, REFUSE),
        "How to treat a member whose subscriptions differ from the others'.",
        default="Refuse a dledger client that starts with a narrower filter, and warn of others",
        owner=Owner.GROUP,
    ),
    Attribute(
        lite.BIND_TOPIC,
        Text(),
        "The only parent whose lite topics the group may consume.",
        owner=Owner.GROUP,
    ),
    Attribute(
        lite.MODEL,
        Choice(lite.SHARED, lite.EXCLUSIVE),
        "Whether members share a lite topic, or its latest subscriber takes it over.",
        default=lite.SHARED,
        owner=Owner.GROUP,
    ),
    Attribute(
        lite.REWIND_ON_TAKEOVER,
        Switch(),
        "After a takeover, start again at the oldest message.",
        default="Off",
        owner=Owner.GROUP,
    ),
    Attribute(
        lite.REWIND_ON_UNSUBSCRIBE,
        Switch(),
        "After an `unsubscribe`, start again at the oldest message.",
        default="Off",
        owner=Owner.GROUP,
    ),
    Attribute(
        lite.ALWAYS_WILDCARD,
        Switch(),
        "Subscribe every member to all lite topics.",
        default="Off",
        owner=Owner.GROUP,
    ),
    Attribute(
        lite.CLIENT_QUOTA,
        Count(maximum=lite.CLIENT_QUOTA_MAX, defaults=(-1, 0)),
        "The number of lite topics to which one client may subscribe.",
        default=str(lite.CLIENT_QUOTA_DEFAULT),
        owner=Owner.GROUP,
    ),
)
ATTRIBUTES: Final = {each.name: each for each in _TABLE}
TOPIC_OPTIONS: Final = {each.argument: each for each in _TABLE if each.argument}
SEND_LIMITS: Final = frozenset(each.name for each in _TABLE if each.limits_sends)
# Where brokers keep the administrator's value of a limit that a manager has changed.
CEILINGS: Final = {name: f"{name}.ceiling" for name in sorted(SEND_LIMITS)}


def value_of(attributes: Mapping[str, str], name: str, default: Any = None) -> Any:
    """Return an attribute's value, or `default`. Invalid text of older versions is ignored."""
    if name not in attributes:
        return default
    try:
        value = ATTRIBUTES[name].type.parse(attributes[name])
    except ValueError:
        return default
    return default if value is None else value


def check_unprotected(topic: TopicConfig | None, action: str) -> None:
    """Raise `InvalidParameterError` if a topic is protected. `action` is a verb, as in "purge"."""
    if topic is not None and value_of(topic.attributes, PROTECTED):
        raise InvalidParameterError(
            f"cannot {action} topic {topic.name}, because it is protected: if you mean it, first "
            f"run `dledger topic update {topic.name} --no-protected`"
        ).because(Refusal.PROTECTED)


def in_stages(changes: Mapping[str, str | None]) -> list[Mapping[str, str | None]]:
    """Split off a new protection, which a broker group could adopt before it has the rest."""
    rest = {name: text for name, text in changes.items() if name != PROTECTED}
    return [rest, {PROTECTED: "true"}] if rest and changes.get(PROTECTED) == "true" else [changes]


def claiming(stored: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return changes that make their limits an administrator's, even if the values stay the same.

    Brokers ignore the addition if it comes from another user.
    """
    keys = (key for name, key in CEILINGS.items() if name in changes and key in stored)
    return {**dict.fromkeys(keys), **changes}


def changes_for(arguments: Mapping[str, Any]) -> dict[str, str | None]:
    """Convert `TopicOptions` to the texts to store, or None for attributes to remove.

    Raises:
        InvalidParameterError: A value is invalid.
        TypeError: An argument is unknown.
    """
    changes: dict[str, str | None] = {}
    for keyword, argument in arguments.items():
        if (attribute := TOPIC_OPTIONS.get(keyword)) is None:
            raise TypeError(f"unexpected keyword argument {keyword!r}")
        if argument is None:
            continue
        try:
            text = changes[attribute.name] = attribute.type.store(argument)
        except ValueError:
            raise InvalidParameterError(
                f"invalid {keyword} {argument}: expected {attribute.type.expected_argument}"
            ) from None
        if text is not None:
            attribute.parse(text)
    if changes.get(RETENTION_MS, "") is None:
        changes[RESERVE_HOURS] = None
    return changes


def check_owner(name: str, owner: Owner, *, is_parent: bool) -> None:
    """Refuse a setting in a kind of topic in which it has no effect.

    Args:
        name: The setting, as the user has given it.
        owner: The topics to which it applies.
        is_parent: Whether the topic is a parent of lite topics.

    Raises:
        InvalidParameterError: The setting does not apply.
    """
    if is_parent and Owner.LITE_PARENT not in owner:
        raise InvalidParameterError(
            f"{name} does not apply to a parent of lite topics, which has one queue, no priorities "
            "and no time to live"
        )
    if not is_parent and Owner.ORDINARY_TOPIC not in owner:
        raise InvalidParameterError(f"{name} needs a parent of lite topics: create one with --lite")
