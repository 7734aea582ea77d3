"""Quotas in messages and bytes per second, for topics and consumer groups. No I/O.

Quotas are attributes of the topic or group, so they are replicated. There are none by default.
Usage is not replicated: the leader counts sends, each replica counts its own deliveries, and a new
leader starts with full buckets.

Each quota is a token bucket with a capacity of one second. A send waits until the bucket holds its
cost, so small sends get through while large ones wait. A send that costs more than half the
capacity needs only that half and may overdraw the bucket; otherwise it might never pass. A batch
that costs more than `BATCH_MAX_S` is refused permanently, since it would shut out all other sends.

Pulls and pops are trimmed to the tokens that are left.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dledger.attributes import QUOTA_BYTES, QUOTA_MESSAGES, value_of
from dledger.codes import Refusal, ResponseCode
from dledger.errors import FlowControlError, MessageRejectedError
from dledger.model import GroupConfig, TopicConfig

BATCH_MAX_S: Final = 2.0
_SHARE_S: Final = 0.5  # the tokens that any send can pass with, in seconds of quota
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

    def tokens(self, now_s: float) -> float:
        """Refill the bucket and return its balance."""
        self._tokens = min(self.rate, self._tokens + (now_s - self._at_s) * self.rate)
        self._at_s = now_s
        return self._tokens + _ROUNDING

    def admits(self, cost: float, now_s: float) -> bool:
        """Return whether a request of this cost may pass now."""
        needed = max(1.0, min(cost, self.rate * _SHARE_S))
        return self.tokens(now_s) >= min(needed, self.rate)

    def take(self, amount: float) -> None:
        """Take tokens. The balance may become negative."""
        self._tokens -= amount


class _Pair:
    """The message and byte buckets for one configuration of a topic or consumer group."""

    __slots__ = ("bytes", "config", "messages")

    def __init__(self, config: TopicConfig | GroupConfig, now_s: float) -> None:
        self.config = config
        self.messages, self.bytes = (
            Bucket(rate, now_s) if (rate := value_of(config.attributes, name)) else None
            for name in (QUOTA_MESSAGES, QUOTA_BYTES)
        )

    def costs(self, count: int, size_bytes: int) -> list[tuple[str, Bucket, int]]:
        """Return the name, the bucket and a request's cost for each quota that is set."""
        both = ((QUOTA_MESSAGES, self.messages, count), (QUOTA_BYTES, self.bytes, size_bytes))
        return [(name, bucket, cost) for name, bucket, cost in both if bucket is not None]

    def exceeded(self, now_s: float, count: int = 1, size_bytes: int = 1) -> str | None:
        """Return the name and value of a quota that does not admit a request now, or None."""
        for name, bucket, cost in self.costs(count, size_bytes):
            if not bucket.admits(cost, now_s):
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

    def check_send(self, topic: TopicConfig, count: int, size_bytes: int, now_s: float) -> None:
        """Check a send against its topic's quota, but charge nothing.

        Raises:
            QuotaExceededError: The quota named in the message is exhausted.
            MessageRejectedError: The batch is too large for the quota.
        """
        pair = self._pair("topic", topic, now_s)
        for name, bucket, cost in pair.costs(count, size_bytes):
            if count > 1 and cost > bucket.rate * BATCH_MAX_S:
                self.refused += 1
                # Released producers read the number from this text.
                advised = max(1, int(count * bucket.rate * _SHARE_S / cost))
                raise MessageRejectedError(
                    f"[QUOTA] topic {topic.name}: a batch of {count} messages needs more than "
                    f"{BATCH_MAX_S:g} s of {name} = {bucket.rate:g}; send batches of {advised}"
                ).because(Refusal.BATCH_OVER_QUOTA, advised)
        exceeded = pair.exceeded(now_s, count, size_bytes)
        if exceeded is not None:
            self.refused += 1
            raise QuotaExceededError(f"[QUOTA] topic {topic.name}: {exceeded} is used up")

    def charge_send(self, topic: TopicConfig, count: int, size_bytes: int, now_s: float) -> None:
        """Charge a send that has passed `check_send`."""
        self._pair("topic", topic, now_s).take(count, size_bytes)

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

    def trim_pull(
        self, group: GroupConfig | None, count: int, size_bytes: int, now_s: float
    ) -> tuple[int, int]:
        """Reduce a read's count and size limits to the quota that is left, but not below 1."""
        if group is None or not group.attributes:
            return count, size_bytes
        pair = self._pair("group", group, now_s)
        if pair.messages is not None:
            count = max(1, min(count, int(pair.messages.tokens(now_s))))
        if pair.bytes is not None:
            size_bytes = max(1, min(size_bytes, int(pair.bytes.tokens(now_s))))
        return count, size_bytes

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
