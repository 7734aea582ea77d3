"""The broker's stage of tag filtering, and the supported filter types. No I/O.

The broker compares the tag hash in each ConsumeQueue unit with the subscribed hashes. Hashes can
collide, so the consumer then compares the tags themselves (`dledger/client/consumer/filters.py`).
Filtered messages still advance the consumer's offset.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable

from dledger.codes import ResponseCode
from dledger.errors import InvalidParameterError, RequestError
from dledger.message import tag_hash, trim

ALL = "*"
TAG, SQL = "TAG", "SQL92"
TAGS_MAX = 1024
EXPRESSION_LENGTH_MAX = 64 * 1024

# The accepted tag hashes. None accepts all.
TagCodes = frozenset[int] | None


class SubscriptionParseError(RequestError):
    """A filter expression is invalid."""

    response_code = ResponseCode.SUBSCRIPTION_PARSE_FAILED


class FilterNotSupportedError(RequestError):
    """The filter type is not supported."""

    response_code = ResponseCode.SYSTEM_ERROR


@functools.lru_cache(maxsize=1024)
def parse_tag_expression(expression: str) -> TagCodes:
    """Return the tag hashes of an expression such as `a || b`, or None for `*` or "".

    Raises:
        SubscriptionParseError: The expression is too long, or has no tags or too many.
    """
    if len(expression) > EXPRESSION_LENGTH_MAX:
        raise SubscriptionParseError(
            f"filter expression of {len(expression)} characters exceeds {EXPRESSION_LENGTH_MAX}"
        )
    if not expression or trim(expression) in ("", ALL):
        return None
    tags = [tag for part in expression.split("||") if (tag := trim(part))]
    if not tags:
        raise SubscriptionParseError(f"filter expression {expression!r} names no tag")
    if len(tags) > TAGS_MAX:
        raise SubscriptionParseError(f"filter expression names more than {TAGS_MAX} tags")
    if ALL in tags:
        return None
    return tag_codes(tag_hash(tag) for tag in tags)


def tag_codes(codes: Iterable[int]) -> TagCodes:
    """Return hashes as signed 32-bit integers, as stored in ConsumeQueue units."""
    return frozenset(((code & 0xFFFF_FFFF) ^ 0x8000_0000) - 0x8000_0000 for code in codes)


def subscription_codes(expression: str, tags: Iterable[str], codes: Iterable[int]) -> TagCodes:
    """Return the tag hashes accepted by a subscription from a heartbeat.

    The expression takes precedence. `tags` and `codes` are the fallback for clients that send no
    expression. `check_subscription_size` bounds both.
    """
    if expression and trim(expression) != ALL:
        return parse_tag_expression(expression)
    if expression:
        return None
    named = [tag_hash(tag) for tag in tags]
    return tag_codes([*named, *codes]) or None


def is_sql(expression_type: str) -> bool:
    """Return True for the SQL92 filter type, and False for TAG or an empty type.

    Raises:
        FilterNotSupportedError: The type is unknown.
    """
    if expression_type == SQL:
        return True
    if expression_type not in ("", TAG):
        raise FilterNotSupportedError(
            f"The broker does not support consumer to filter message by {expression_type}"
        )
    return False


def check_subscription_size(topic: str, tag_count: int) -> None:
    """Raise `InvalidParameterError` if a subscription has too many tags."""
    if tag_count > TAGS_MAX:
        raise InvalidParameterError(f"subscription of {topic} names more than {TAGS_MAX} tags")
