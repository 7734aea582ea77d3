"""Parsing of tag and SQL filters, and client-side tag matching.

Brokers compare only the 32-bit hashes of tags, so the client checks the tag itself to exclude
collisions. SQL filters are evaluated only on the broker.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from dledger.arguments import check_fields
from dledger.errors import ConfigError
from dledger.message import java_hash, trim, validate_topic
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

MATCH_ALL = "*"
TAG, SQL = "TAG", "SQL92"
SQL_LENGTH_MAX = 4096
TAGS_MAX = 1024
_OTHER_SEPARATOR = re.compile(r"[,|]| or ", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Sql:
    """An SQL92 filter on message properties, such as `Sql("a > 5 AND b IS NOT NULL")`.

    The broker evaluates the filter and delivers a message only if the result is true. A comparison
    with a missing property is unknown, as is a numeric comparison with a property that is not a
    number. The tag is available as the property `TAGS`. Unlike in Apache RocketMQ, `NOT` has lower
    precedence than comparisons.

    Attributes:
        expression: The condition, with at most 4,096 characters and 32 levels of nesting.
    """

    expression: str

    def __post_init__(self) -> None:
        check_fields(self)


@dataclass(frozen=True, slots=True)
class Subscription:
    """A topic and its filter.

    Attributes:
        expression: The filter as sent to the broker: `*`, tags joined by ` || `, or SQL.
        tags: The accepted tags; empty accepts all.
        version: Increases when the subscription changes; brokers keep the newest.
        expression_type: `TAG` or `SQL92`.
    """

    topic: str
    expression: str
    tags: tuple[str, ...]
    version: int
    expression_type: str = TAG

    @property
    def codes(self) -> tuple[int, ...]:
        """The hashes of the tags, as brokers compare them."""
        return tuple(java_hash(tag) for tag in self.tags)

    def matches(self, tag: str) -> bool:
        """Return whether the subscription accepts `tag`."""
        return not self.tags or tag in self.tags or trim(tag) in self.tags


def subscribe_all(subscriptions: Mapping[str, str | Sql], version: int) -> dict[str, Subscription]:
    """Parse the `subscriptions` argument of a consumer.

    Raises:
        ConfigError: The argument is empty. See also `subscribe`.
    """
    if not subscriptions:
        raise ConfigError("subscriptions", dict(subscriptions), "must name at least one topic")
    return {
        topic: subscribe(topic, expression, version) for topic, expression in subscriptions.items()
    }


def subscribe(topic: str, expression: str | Sql, version: int) -> Subscription:
    """Parse a tag expression, such as `*` or `created || paid`, or an SQL filter.

    Raises:
        ConfigError: The expression is not a string, has an empty tag or more than 1024 tags, or is
            an SQL filter that is empty or too long.
        InvalidParameterError: The topic name is invalid.
    """
    validate_topic(topic)
    if isinstance(expression, Sql):
        condition = expression.expression.strip()
        if not 0 < len(condition) <= SQL_LENGTH_MAX:
            rule = f"an SQL filter must have 1 to {SQL_LENGTH_MAX} characters"
            raise ConfigError(f"subscriptions[{topic}]", condition[:100], rule)
        return Subscription(topic, condition, (), version, SQL)
    if not isinstance(expression, str):
        rule = "must be text, such as '*' or 'created || paid', or Sql(...)"
        raise ConfigError(f"subscriptions[{topic}]", expression, rule)
    text = trim(expression)
    if text in ("", MATCH_ALL):
        return Subscription(topic, MATCH_ALL, (), version)
    tags = tuple(dict.fromkeys(trim(part) for part in text.split("||")))
    if "" in tags:
        raise ConfigError(f"subscriptions[{topic}]", expression, "has an empty tag")
    if MATCH_ALL in tags:
        return Subscription(topic, MATCH_ALL, (), version)
    if len(tags) > TAGS_MAX:
        raise ConfigError(
            f"subscriptions[{topic}]", expression, (f"must have at most {TAGS_MAX} tags")
        )
    if tag := next(filter(_OTHER_SEPARATOR.search, tags), ""):
        logger.warning("a filter has the single tag %r; to name several, join them with ||", tag)
    return Subscription(topic, " || ".join(tags), tags, version)
