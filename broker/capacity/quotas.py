"""Quotas in messages and bytes per second, for topics, consumer groups and teams. No I/O.

Quotas are settings of the topic, group or team, so they are replicated. There are none by default.
Usage is not replicated: the leader counts sends, each replica counts its own deliveries, and a new
leader starts with full buckets.

Each quota is a token bucket with a capacity of one second. A send waits until the bucket holds its
cost, so small sends get through while large ones wait. A send that costs more than half the
capacity needs only that half and may overdraw the bucket; otherwise it might never pass. A batch
that costs more than `BATCH_MAX_S` is refused permanently, since it would shut out all other sends.

Pulls and pops are trimmed to the tokens that are left. A consumer group that has just received
messages waits until its team's bucket is half full; otherwise the group that retries fastest would
take every token. That wait is in proportion to the delivery, so small reads are not held up.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from dledger.attributes import QUOTA_BYTES, QUOTA_MESSAGES, value_of
from dledger.codes import Refusal, ResponseCode
from dledger.errors import FlowControlError, MessageRejectedError
from dledger.model import GroupConfig, TopicConfig
from dledger.teams import DELIVERY_RATES, SEND_RATES, Quota, Team, TeamDirectory

BATCH_MAX_S: Final = 2.0
_SHARE_S: Final = 0.5  # the tokens that any send can pass with, in seconds of quota
_TURN_S: Final = 0.5  # after a delivery, the other groups of the team go first for at most this
_SMALL_SHARE: Final = 0.1  # of a team's rate; a group that receives less lets no other go first
_TRACKED_MAX: Final = 50_000
_ROUNDING: Final = 1e-6
_THROTTLING_S: Final = 5.0  # after a shortage; clients retry sooner
_ATTRIBUTES: Final = (QUOTA_MESSAGES, QUOTA_BYTES)

_Config = TopicConfig | GroupConfig | Team
_Names = tuple[str, str]  # of the quotas in messages and in bytes


class QuotaExceededError(FlowControlError):
    """A send quota is exhausted. Nothing was stored; retry after a pause."""

    response_code = ResponseCode.SYSTEM_BUSY


class PullQuotaExceededError(FlowControlError):
    """A delivery quota is exhausted. Pull again after a short pause."""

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


class _Limit(Bucket):
    """The bucket of one quota.

    Attributes:
        owner, name: Who has the quota, such as "topic orders", and the quota's name.
        short_s: The monotonic time at which it last refused a request or ran empty.
    """

    __slots__ = ("is_size", "name", "owner", "short_s")

    def __init__(self, owner: str, name: str, rate: float, now_s: float, *, is_size: bool) -> None:
        super().__init__(rate, now_s)
        self.owner = owner
        self.name = name
        self.is_size = is_size
        self.short_s = -math.inf

    @property
    def used_up(self) -> str:
        return f"{self.owner}: {self.name} = {self.rate:g} is used up"

    def is_throttling(self, now_s: float) -> bool:
        """Return whether clients wait. The balance does not say: it grows while they pause."""
        return now_s - self.short_s < _THROTTLING_S or not self.admits(1, now_s)


class Quotas:
    """The quota usage of all topics, consumer groups and teams."""

    def __init__(self, teams: TeamDirectory | None = None) -> None:
        self._teams = teams or TeamDirectory()
        # By kind, name and quota names: the configuration that was read, and its buckets.
        self._known: dict[tuple[str, str, _Names], tuple[_Config, list[_Limit]]] = {}
        self._next_turn_s: dict[str, float] = {}  # by consumer group of a team with a rate
        self._read_s: dict[tuple[str, str], float] = {}  # by consumer group with a rate, and topic
        self.refused = 0

    def check_send(
        self,
        topic: TopicConfig,
        count: int,
        size_bytes: int,
        now_s: float,
        *,
        is_owed: bool = False,
    ) -> None:
        """Check a send against the quotas of its topic and, unless `is_owed`, of its team.

        Nothing is charged.

        Raises:
            QuotaExceededError: The quota named in the message is exhausted.
            MessageRejectedError: The batch is too large for the quota.
        """
        limits = self._of_topic(topic, now_s, with_team=not is_owed)
        costs = [(limit, size_bytes if limit.is_size else count) for limit in limits]
        for limit, cost in costs:
            if count > 1 and cost > limit.rate * BATCH_MAX_S:
                self.refused += 1
                # Released producers read the number from this text.
                advised = max(1, int(count * limit.rate * _SHARE_S / cost))
                raise MessageRejectedError(
                    f"[QUOTA] {limit.owner}: a batch of {count} messages needs more than "
                    f"{BATCH_MAX_S:g} s of {limit.name} = {limit.rate:g}; send batches of {advised}"
                ).because(Refusal.BATCH_OVER_QUOTA, advised)
        for limit, cost in costs:
            if not limit.admits(cost, now_s):
                raise QuotaExceededError(self._refuse(limit, now_s))

    def charge_send(
        self,
        topic: TopicConfig,
        count: int,
        size_bytes: int,
        now_s: float,
        *,
        is_owed: bool = False,
    ) -> None:
        """Charge a send that has passed `check_send`. Owed ones leave a team a bounded debt."""
        _charge(self._of_topic(topic, now_s, with_team=not is_owed), count, size_bytes, now_s)
        if is_owed and (team := self._teams.owner(topic.name)):
            for limit in self._limits("team", team, SEND_RATES, now_s):
                room = max(0, int(limit.tokens(now_s) + limit.rate * BATCH_MAX_S))
                _charge([limit], min(count, room), min(size_bytes, room), now_s)

    def check_pull(self, group: GroupConfig | None, now_s: float, topic: str = "") -> None:
        """Check that a consumer group and its team have quota left.

        Raises:
            PullQuotaExceededError: The quota named in the message is exhausted.
        """
        if group is None or not (limits := self._of_group(group, now_s)):
            return
        if len(self._read_s) >= _TRACKED_MAX:
            self._read_s.clear()
        self._read_s[group.name, topic] = now_s
        had_turn = now_s < self._next_turn_s.get(group.name, -math.inf)
        for limit in limits:
            cost = limit.rate if had_turn and limit.name in DELIVERY_RATES else 1
            if not limit.admits(cost, now_s):
                raise PullQuotaExceededError(self._refuse(limit, now_s))

    def limits_pulls(self, group: GroupConfig | None, now_s: float) -> bool:
        """Return whether a consumer group or its team has a delivery rate."""
        return bool(self._of_group(group, now_s))

    def trim_pull(
        self, group: GroupConfig | None, count: int, size_bytes: int, now_s: float
    ) -> tuple[int, int]:
        """Reduce a read's count and size limits to the quota that is left, but not below 1."""
        for limit in self._of_group(group, now_s):
            if limit.is_size:
                size_bytes = max(1, min(size_bytes, int(limit.tokens(now_s))))
            else:
                count = max(1, min(count, int(limit.tokens(now_s))))
        return count, size_bytes

    def pulled(self, group: GroupConfig | None, count: int, size_bytes: int, now_s: float) -> None:
        """Charge delivered messages to the quotas of a consumer group and its team."""
        if group and (limits := self._of_group(group, now_s)):
            _charge(limits, count, size_bytes, now_s)
            if shared := [each for each in limits if each.name in DELIVERY_RATES]:
                cost_s = max((size_bytes if each.is_size else count) / each.rate for each in shared)
                if count and not all(each.admits(1, now_s) for each in shared):
                    cost_s = math.inf  # many groups with small shares could take every token
                from_s = max(now_s - _TURN_S, self._next_turn_s.get(group.name, -math.inf))
                self._next_turn_s[group.name] = min(from_s + cost_s / _SMALL_SHARE, now_s + _TURN_S)

    def send_limits(self, topic: TopicConfig, now_s: float) -> dict[str, float]:
        """Return the rates of a topic's own quotas that throttle it now, by name. Has no effect."""
        limits = self._of_topic(topic, now_s, with_team=False)
        return {each.name: each.rate for each in limits if each.is_throttling(now_s)}

    def pull_limit(self, group: GroupConfig | None, now_s: float) -> str | None:
        """Describe a quota that throttles a consumer group now, if any. Has no effect."""
        limits = self._of_group(group, now_s)
        return next((each.used_up for each in limits if each.is_throttling(now_s)), None)

    def is_reading(self, group: str, topic: str, now_s: float) -> bool:
        """Return whether a consumer group with a rate has just tried to read a topic."""
        return now_s - self._read_s.get((group, topic), -math.inf) < _THROTTLING_S

    def is_throttling(self, team: Team, quota: Quota, now_s: float) -> bool:
        """Return whether one of a team's rates throttles it now. Has no effect."""
        names = SEND_RATES if quota in SEND_RATES else DELIVERY_RATES
        limits = self._limits("team", team, names, now_s)
        return any(each.name == quota and each.is_throttling(now_s) for each in limits)

    def forget(self, topics: Iterable[str], groups: Iterable[str]) -> None:
        """Drop the quota usage of deleted topics and consumer groups."""
        for name in topics:
            self._known.pop(("topic", name, _ATTRIBUTES), None)
        for name in groups:
            self._known.pop(("consumer group", name, _ATTRIBUTES), None)
            self._next_turn_s.pop(name, None)

    def _refuse(self, limit: _Limit, now_s: float) -> str:
        self.refused += 1
        limit.short_s = now_s
        return f"[QUOTA] {limit.used_up}"

    def _of_topic(
        self, topic: TopicConfig, now_s: float, *, with_team: bool = True
    ) -> list[_Limit]:
        own = self._limits("topic", topic, _ATTRIBUTES, now_s) if topic.attributes else []
        team = self._teams.owner(topic.name) if with_team else None
        return own + self._limits("team", team, SEND_RATES, now_s) if team else own

    def _of_group(self, group: GroupConfig | None, now_s: float) -> list[_Limit]:
        if group is None:
            return []
        own = self._limits("consumer group", group, _ATTRIBUTES, now_s) if group.attributes else []
        team = self._teams.owner(group.name)
        return own + self._limits("team", team, DELIVERY_RATES, now_s) if team else own

    def _limits(self, kind: str, config: _Config, names: _Names, now_s: float) -> list[_Limit]:
        key = kind, config.name, names
        seen, limits = self._known.get(key) or (None, [])
        if seen is config:
            return limits
        before, limits = {each.name: each for each in limits}, []
        for name, is_size in zip(names, (False, True), strict=True):
            if rate := _rate(config, name):
                limit = _Limit(f"{kind} {config.name}", name, rate, now_s, is_size=is_size)
                if old := before.get(name):  # changing a setting must not refill the bucket
                    limit.take(max(0.0, min(rate, old.rate) - old.tokens(now_s)))
                limits.append(old if old and old.rate == rate else limit)
        if len(self._known) >= _TRACKED_MAX:
            self._known.clear()  # every bucket restarts full
        self._known[key] = config, limits
        return limits


def _rate(config: _Config, name: str) -> float | None:
    return (
        config.quotas.get(name) if isinstance(config, Team) else value_of(config.attributes, name)
    )


def _charge(limits: Iterable[_Limit], count: int, size_bytes: int, now_s: float) -> None:
    for limit in limits:
        limit.tokens(now_s)
        limit.take(size_bytes if limit.is_size else count)
        if not limit.admits(1, now_s):
            limit.short_s = now_s
