"""Filters in normal form, and the rules by which members change their group's filter. No I/O.

A group's filter for a topic is the list of the filters that its members have stated. It accepts a
message if any of them does. A filter that a wider one covers stays listed, so that a member can
return to it, as in a rollback, while the wider one is in use.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from broker.filters.sql import Properties, compile_sql
from broker.filters.tags import ALL, SQL, TAG, is_sql, parse_tag_expression
from dledger.codes import ResponseCode
from dledger.errors import RequestError
from dledger.message import Property, trim

FILTERS_MAX: Final = 16  # of one consumer group for one topic
_SHOWN_MAX: Final = 200


class SubscriptionDiffersError(RequestError):
    """A member's subscriptions differ from its consumer group's, so that it cannot go on."""

    response_code = ResponseCode.ILLEGAL_OPERATION


class Filter(NamedTuple):
    """A filter in the normal form that `normal_filter` returns."""

    type: str
    text: str

    def validate(self) -> None:
        """Raise `RequestError` if the type is unknown or the expression is invalid."""
        if is_sql(self.type):
            compile_sql(self.text)
        else:
            parse_tag_expression(self.text)

    def accepts(self, properties: Properties) -> bool:
        """Return whether a message passes. Tags are compared as text, not by their hashes."""
        if self.type == SQL:
            return compile_sql(self.text).matches(properties)
        return self == EVERYTHING or trim(properties.get(Property.TAGS, "")) in _tags(self.text)

    def covers(self, other: Filter) -> bool:
        """Return whether this is known to accept all that `other` does."""
        if self.type == other.type == TAG and self != EVERYTHING:
            return _tags(other.text) <= _tags(self.text)
        return self in (EVERYTHING, other)


EVERYTHING: Final = Filter(TAG, ALL)


@functools.lru_cache(maxsize=1024)
def normal_filter(expression_type: str, expression: str) -> Filter:
    """Return a filter regardless of the order of its tags and the whitespace around them."""
    text = trim(expression)
    if text and expression_type not in ("", TAG):
        return Filter(expression_type, text)
    tags = _tags(text)
    return EVERYTHING if not tags or ALL in tags else Filter(TAG, " || ".join(sorted(tags)))


@functools.lru_cache(maxsize=1024)
def _tags(text: str) -> frozenset[str]:
    return frozenset(tag for part in text.split("||") if (tag := trim(part)))


def with_filter(filters: Sequence[Filter], new: Filter) -> list[Filter]:
    """Return a group's filter after a member has stated one that is not listed.

    Raises:
        SubscriptionDiffersError: The list is full.
    """
    covered = [each for each in filters if new.covers(each)]
    if len(filters) < FILTERS_MAX:
        return [*filters, new]
    if not covered:
        raise SubscriptionDiffersError(
            f"filter {describe([new])} is refused, because the consumer group has {FILTERS_MAX} "
            "other filters for the topic: replace them with `dledger consumer filter`"
        )
    return [*(each for each in filters if each != covered[0]), new]


def widest(filters: Sequence[Filter]) -> list[Filter]:
    """Return the filters that no other one covers."""
    return [one for one in filters if not any(f != one and f.covers(one) for f in filters)]


def describe(filters: Iterable[Filter]) -> str:
    """Return filters as a text of limited length."""
    return " or ".join(f'"{each.text}"' for each in filters)[:_SHOWN_MAX]
