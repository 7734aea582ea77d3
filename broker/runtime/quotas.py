"""Quotas in messages and bytes per second, for topics and consumer groups. No I/O.

Quotas are attributes of the topic or group, so they are replicated. There are none by default.
Usage is not replicated: the leader counts sends, each replica counts its own deliveries, and a new
leader starts with full buckets.

Each quota is a token bucket with a capacity of one second. A request passes while a token is left
and may overdraw the bucket, which delays later requests. So a request larger than the quota is not
rejected forever.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from dledger.codes import ResponseCode
from dledger.errors import FlowControlError, InvalidParameterError
from dledger.model import GroupConfig, TopicConfig

MESSAGES: Final = "quota.messages_per_second"
BYTES: Final = "quota.bytes_per_second"
NAMES: Final = (MESSAGES, BYTES)
RATE_MAX: Final = 10**12
_TRACKED_MAX: Final = 40_000
_ROUNDING: Final = 1e-6


class QuotaExceededError(FlowControlError):
    """A topic's send quota is exhausted. Nothing was stored; retry after a pause."""

    response_code = ResponseCode.SYSTEM_BUSY


class PullQuotaExceededError(FlowControlError):
    """A consumer group's quota is exhausted. Pull again after a short pause."""

    response_code = ResponseCode.FLOW_CONTROL


class Bucket:
    """A token bucket with a capacity of one second."""

    __slots__ = ("_at_s", "_tokens", "rate")

    def __init__(self, rate: float, now_s: float) -> None:
        self.rate = rate
        self._tokens = rate
        self._at_s = now_s

    def has_any(self, now_s: float) -> bool:
        """Refill the bucket and return whether it has a whole token or is full."""
        self._tokens = min(self.rate, self._tokens + (now_s - self._at_s) * self.rate)
        self._at_s = now_s
        return self._tokens >= min(1.0, self.rate) - _ROUNDING

    def take(self, amount: float) -> None:
        """Take tokens. The balance may become negative."""
        self._tokens -= amount


class _Pair:
    """The message and byte buckets for one configuration of a topic or consumer group."""

    __slots__ = ("bytes", "config", "messages")

    def __init__(self, config: TopicConfig | GroupConfig, now_s: float) -> None:
        limits = parse_quotas(config.attributes)
        self.config = config
        self.messages = Bucket(limits[MESSAGES], now_s) if MESSAGES in limits else None
        self.bytes = Bucket(limits[BYTES], now_s) if BYTES in limits else None

    def exceeded(self, now_s: float) -> str | None:
        """Return the name and value of an exhausted quota, or None."""
        for name, bucket in ((MESSAGES, self.messages), (BYTES, self.bytes)):
            if bucket is not None and not bucket.has_any(now_s):
                return f"{name} = {bucket.rate:g}"
        return None

    def take(self, count: int, size_bytes: int) -> None:
        if self.messages is not None:
            self.messages.take(count)
        if self.bytes is not None:
            self.bytes.take(size_bytes)


class Quotas:
    """The quota usage of all topics and consumer groups."""

    def __init__(self) -> None:
        self._pairs: dict[tuple[str, str], _Pair] = {}
        self.refused = 0

    def send(self, topic: TopicConfig, count: int, size_bytes: int, now_s: float) -> None:
        """Charge a send to its topic's quota.

        Raises:
            QuotaExceededError: The quota named in the message is exhausted. Nothing was charged.
        """
        if not topic.attributes:
            return
        pair = self._pair("topic", topic, now_s)
        exceeded = pair.exceeded(now_s)
        if exceeded is not None:
            self.refused += 1
            raise QuotaExceededError(f"[QUOTA] topic {topic.name}: {exceeded} is used up")
        pair.take(count, size_bytes)

    def check_pull(self, group: GroupConfig | None, now_s: float) -> None:
        """Check that a consumer group has quota left.

        Raises:
            PullQuotaExceededError: The quota named in the message is exhausted.
        """
        if group is None or not group.attributes:
            return
        exceeded = self._pair("group", group, now_s).exceeded(now_s)
        if exceeded is not None:
            self.refused += 1
            raise PullQuotaExceededError(
                f"[QUOTA] consumer group {group.name}: {exceeded} is used up"
            )

    def pulled(self, group: GroupConfig | None, count: int, size_bytes: int, now_s: float) -> None:
        """Charge delivered messages to a consumer group's quota."""
        if group is not None and group.attributes:
            self._pair("group", group, now_s).take(count, size_bytes)

    def forget(self, topics: Iterable[str], groups: Iterable[str]) -> None:
        """Drop the quota usage of deleted topics and consumer groups."""
        for kind, names in (("topic", topics), ("group", groups)):
            for name in names:
                self._pairs.pop((kind, name), None)

    def _pair(self, kind: str, config: TopicConfig | GroupConfig, now_s: float) -> _Pair:
        pair = self._pairs.get((kind, config.name))
        if pair is None or pair.config is not config:
            if len(self._pairs) >= _TRACKED_MAX:
                # Every bucket restarts full.
                self._pairs.clear()
            pair = self._pairs[kind, config.name] = _Pair(config, now_s)
        return pair


def parse_quotas(attributes: Mapping[str, str]) -> dict[str, float]:
    """Return the quotas defined in a topic's or consumer group's attributes.

    Raises:
        InvalidParameterError: A value is not a number in (0, 10^12].
    """
    found: dict[str, float] = {}
    for name in NAMES:
        text = attributes.get(name)
        if text is None:
            continue
        try:
            value = float(text)
        except ValueError:
            value = 0
        if not 0 < value <= RATE_MAX:
            raise InvalidParameterError(f"{name}={text[:40]} must be a number in (0, {RATE_MAX}]")
        found[name] = value
    return found
