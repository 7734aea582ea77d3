"""Traffic statistics of this replica: totals, rates and latencies. No I/O.

Call on the event loop. The hot path increments plain numbers once per request, regardless of its
message count. Everything else is computed on demand. `sample` records the totals every ten seconds,
and a rate is the difference between the current totals and a sample.

Nothing is replicated or stored, so the statistics start at zero after a restart and do not move to
a new leader.

Source: RocketMQ `BrokerStatsManager`, `StatsItem`. Names and windows are the same, but days are in
UTC.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Container, Iterator
from dataclasses import InitVar, dataclass, field
from typing import Final, NamedTuple

from broker.messages.shared_table import SharedTable, TeamOf, no_team

SAMPLE_S: Final = 10.0
KEYS_MAX: Final = 10_000
PULL_OFFSETS_MAX: Final = 200_000  # tracked (consumer group, queue) pairs
# Upper bounds of the latency buckets, in seconds. A final bucket holds all higher values.
LATENCY_BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
_DAY_MS: Final = 86_400_000
_MINUTE_SAMPLES: Final = 7  # 60 s plus the starting sample
_TOTAL_SAMPLES: Final = 61  # 600 s
_HOUR_EVERY: Final = 60  # ten-second samples per sample of the hour window
_DAY_EVERY: Final = 360
_HOUR_SAMPLES: Final = 7
_DAY_SAMPLES: Final = 25
_WINDOW_MIN_S: Final = 1.0
_MESSAGES, _BYTES, _SECONDS, _TIMES = range(4)


class Sample(NamedTuple):
    """The traffic totals of a `Flow` at one point in time."""

    at_s: float
    messages: int
    bytes: int
    seconds: float
    times: int


@dataclass(frozen=True, slots=True)
class Rate:
    """The traffic in a time window: total, per second and per request."""

    amount: float
    per_second: float
    per_time: float


class LatencyHistogram:
    """A histogram of durations."""

    __slots__ = ("count", "counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(LATENCY_BUCKETS_S) + 1)
        self.count = 0
        self.sum_s = 0.0

    def add(self, seconds: float, times: int = 1) -> None:
        """Record a duration, `times` times."""
        self.counts[bisect_left(LATENCY_BUCKETS_S, seconds)] += times
        self.count += times
        self.sum_s += seconds * times


class Flow:
    """Message, byte, duration and request totals for one direction of traffic."""

    __slots__ = ("_days", "_hours", "_minutes", "_now")

    def __init__(self, now_s: float, samples: int = _MINUTE_SAMPLES) -> None:
        # Messages, bytes, seconds and requests. A single list is the fastest to update.
        self._now: list[float] = [0, 0, 0.0, 0]
        first = Sample(now_s, 0, 0, 0.0, 0)
        self._minutes = deque([first], maxlen=samples)
        self._hours = deque([first], maxlen=_HOUR_SAMPLES)
        self._days = deque([first], maxlen=_DAY_SAMPLES)

    def add(self, count: int, size_bytes: int, seconds: float = 0.0, requests: int = 1) -> None:
        """Record one or more requests. `seconds` is the duration of each."""
        now = self._now
        now[_MESSAGES] += count
        now[_BYTES] += size_bytes
        now[_SECONDS] += seconds * requests
        now[_TIMES] += requests

    @property
    def messages(self) -> Meter:
        """The meter of the message count."""
        return Meter(self, _MESSAGES)

    @property
    def bytes(self) -> Meter:
        """The meter of the byte count."""
        return Meter(self, _BYTES)

    @property
    def seconds(self) -> Meter:
        """The meter of the total request duration."""
        return Meter(self, _SECONDS)

    @property
    def is_idle(self) -> bool:
        """Whether there has been no request for a day."""
        return len(self._days) == _DAY_SAMPLES and self._days[0].times == self._now[_TIMES]

    def total(self, field: int) -> float:
        """Return one total (messages, bytes, seconds or requests), selected by its index."""
        return self._now[field]

    def sample(self, now_s: float, number: int) -> None:
        """Record the current totals. `number` is the sampling round, shared by all flows."""
        messages, size, seconds, times = self._now
        sample = Sample(now_s, int(messages), int(size), seconds, int(times))
        self._minutes.append(sample)
        if number % _HOUR_EVERY == 0:
            self._hours.append(sample)
        if number % _DAY_EVERY == 0:
            self._days.append(sample)

    def oldest_of_hour(self) -> Sample:
        """Return the sample from about an hour ago."""
        return self._hours[0]

    def oldest_of_day(self) -> Sample:
        """Return the sample from about a day ago."""
        return self._days[0]

    def before(self, at_s: float) -> Sample:
        """Return the newest sample taken at or before `at_s`, or else the oldest sample."""
        for sample in reversed(self._minutes):
            if sample.at_s <= at_s:
                return sample
        return self._minutes[0]


class Meter:
    """A view of one traffic total, such as messages or bytes, and its recent rates."""

    __slots__ = ("_field", "_flow")

    def __init__(self, flow: Flow, field: int) -> None:
        self._flow = flow
        self._field = field

    @property
    def amount(self) -> float:
        """The total."""
        return self._flow.total(self._field)

    @property
    def times(self) -> int:
        """The number of requests."""
        return int(self._flow.total(_TIMES))

    def minute(self, now_s: float) -> Rate:
        """Return the rate over the last minute."""
        return self.last(now_s, 60)

    def hour(self, now_s: float) -> Rate:
        """Return the rate over the last hour."""
        return self._since(self._flow.oldest_of_hour(), now_s)

    def day(self, now_s: float) -> Rate:
        """Return the rate over the last day."""
        return self._since(self._flow.oldest_of_day(), now_s)

    def last(self, now_s: float, window_s: float) -> Rate:
        """Return the rate over about the last `window_s` seconds."""
        return self._since(self._flow.before(now_s - window_s), now_s)

    def _since(self, begin: Sample, now_s: float) -> Rate:
        amount = self.amount - begin[1 + self._field]
        times = self.times - begin.times
        # A rate over a shorter window would be meaningless.
        seconds = max(_WINDOW_MIN_S, now_s - begin.at_s)
        return Rate(amount, amount / seconds, amount / times if times else 0.0)


@dataclass(slots=True)
class DayTotals:
    """The message totals at the start of yesterday and of today (UTC)."""

    yesterday_morning: int = 0
    today_morning: int = 0


@dataclass(slots=True)
class Counters:
    """This replica's metrics on forwarding, deduplication, retention, clocks and registration.

    Counts start at zero when the process starts.

    Attributes:
        forwarded: Requests forwarded to the leader.
        deduplicated: Messages recognized as duplicates and not stored again.
        abandoned_transactions: Transactions that this replica has abandoned as leader.
        log_repairs: Damaged ranges of the log that were repaired with the help of a peer.
        log_damaged: Damaged records that await repair now.
        scrubbed_bytes: Bytes of the log that the scrub has checked.
        scrub_passes: Completed passes of the scrub over the log.
        early_deletion_s: The monotonic time at which it last deleted messages for a short disk.
        unread_deleted: Messages deleted before being consumed, by topic and consumer group.
        expired: Messages skipped or dead-lettered after their TTL, by topic and consumer group.
        backlog_refusals: Sends refused because of a topic's backlog, by topic.
        clocks_ahead_s: The clock skew that the leader last measured, by replica ID.
        nameservers: Whether this replica is registered, by nameserver address.
        nameserver_days: The days until each nameserver's certificate expires, as it last reported.
    """

    team_of: InitVar[TeamOf] = no_team
    forwarded: int = 0
    deduplicated: int = 0
    abandoned_transactions: int = 0
    log_repairs: int = 0
    log_damaged: int = 0
    scrubbed_bytes: int = 0
    scrub_passes: int = 0
    early_deletion_s: float = -math.inf
    unread_deleted: SharedTable[tuple[str, str], int] = field(init=False)
    expired: SharedTable[tuple[str, str], int] = field(init=False)
    backlog_refusals: dict[str, int] = field(default_factory=dict)
    clocks_ahead_s: dict[str, float] = field(default_factory=dict)
    nameservers: dict[str, bool] = field(default_factory=dict)
    nameserver_days: dict[str, str] = field(default_factory=dict)

    def __post_init__(self, team_of: TeamOf) -> None:
        self.unread_deleted = SharedTable(KEYS_MAX, team_of)
        self.expired = SharedTable(KEYS_MAX, team_of)

    @property
    def untracked(self) -> int:
        """How often a count by topic and consumer group was lost at the limit."""
        return self.unread_deleted.lost_count + self.expired.lost_count

    def forget(self, topics: Container[str], groups: Container[str]) -> None:
        """Drop the counts of deleted topics and consumer groups."""
        for counts in (self.unread_deleted, self.expired):
            counts.discard_if(lambda key: key[0] in topics or key[1] in groups)
        for topic in list(self.backlog_refusals):
            if topic in topics:
                del self.backlog_refusals[topic]


class Statistics:
    """The send and delivery statistics of one replica."""

    def __init__(
        self, now_s: float, now_ms: int, team_of: TeamOf = no_team, *, keys_max: int = KEYS_MAX
    ) -> None:
        self._sampled_s = now_s
        self._number = 0
        self._day = now_ms // _DAY_MS
        self.put = Flow(now_s, _TOTAL_SAMPLES)
        self.got = Flow(now_s, _TOTAL_SAMPLES)
        self.missed = Flow(now_s, _TOTAL_SAMPLES)
        self.put_times = LatencyHistogram()
        self.put_days = DayTotals()
        self.got_days = DayTotals()
        self._topics = SharedTable[str, Flow](keys_max, team_of)
        self._groups = SharedTable[tuple[str, str], Flow](keys_max, team_of)
        self._returns = SharedTable[tuple[str, str], Flow](keys_max, team_of)
        self._pull_offsets = SharedTable[tuple[str, int, int], int](PULL_OFFSETS_MAX, team_of)

    @property
    def untracked(self) -> int:
        """How often the traffic of a topic or consumer group was lost at `keys_max`."""
        return self._topics.lost_count + self._groups.lost_count + self._returns.lost_count

    # --- the hot path -----------------------------------------------------------------------

    def stored(
        self, topic: str, count: int, size_bytes: int, seconds: float, requests: int = 1
    ) -> None:
        """Record successful sends.

        `count` and `size_bytes` are totals over all `requests`. `seconds` is the duration of each
        request.
        """
        self.put.add(count, size_bytes, seconds, requests)
        self.put_times.add(seconds, requests)
        flow = self._topics.get(topic) or self._admit(self._topics, topic, topic)
        if flow is not None:
            flow.add(count, size_bytes, seconds, requests)

    def fetched(self, group: str, topic: str, count: int, size_bytes: int) -> None:
        """Record a pull or pop that returned messages."""
        self.got.add(count, size_bytes)
        key = (group, topic)
        flow = self._groups.get(key) or self._admit(self._groups, group, key)
        if flow is not None:
            flow.add(count, size_bytes)

    def record_pull_offset(self, group: str, topic_id: int, queue_id: int, offset: int) -> None:
        """Record how far a consumer group has pulled a queue, whether committed or not."""
        self._pull_offsets.put(group, (group, topic_id, queue_id), offset)

    def found_nothing(self) -> None:
        """Record a pull or pop that returned no messages."""
        self.missed.add(1, 0)

    def returned(self, group: str, topic: str) -> None:
        """Record a message that a consumer sent back."""
        key = (group, topic)
        flow = self._returns.get(key) or self._admit(self._returns, group, key)
        if flow is not None:
            flow.add(1, 0)

    def forget(
        self, topics: Container[str], groups: Container[str], live_topic_ids: Container[int]
    ) -> None:
        """Drop the statistics of deleted topics and consumer groups."""
        self._topics.discard_if(topics.__contains__)
        for flows in (self._groups, self._returns):
            flows.discard_if(lambda key: key[0] in groups or key[1] in topics)
        self._pull_offsets.discard_if(lambda key: key[0] in groups or key[1] not in live_topic_ids)

    # --- queries ----------------------------------------------------------------------------

    def topic(self, name: str) -> Flow | None:
        """Return the traffic totals of sends to a topic, or None."""
        return self._topics.get(name)

    def group(self, name: str, topic: str) -> Flow | None:
        """Return the traffic totals of deliveries from a topic to a consumer group, or None."""
        return self._groups.get((name, topic))

    def returns(self, name: str, topic: str) -> Flow | None:
        """Return the totals of a topic's messages that a consumer group sent back, or None."""
        return self._returns.get((name, topic))

    def pull_offset(self, group: str, topic_id: int, queue_id: int) -> int | None:
        """Return how far a consumer group has pulled a queue from this replica, or None."""
        return self._pull_offsets.get((group, topic_id, queue_id))

    def topics(self) -> Iterator[tuple[str, Flow]]:
        """Yield each topic with the traffic totals of its sends, sorted."""
        yield from sorted(self._topics.items())

    def groups(self) -> Iterator[tuple[tuple[str, str], Flow]]:
        """Yield each (consumer group, topic) with the totals of its deliveries, sorted."""
        yield from sorted(self._groups.items())

    def returned_flows(self) -> Iterator[tuple[tuple[str, str], Flow]]:
        """Yield each (consumer group, topic) with the totals of messages sent back, sorted."""
        yield from sorted(self._returns.items())

    # --- sampling ---------------------------------------------------------------------------

    def sample(self, now_s: float, now_ms: int) -> None:
        """Record all current totals, from which rates are computed. Call every `SAMPLE_S` s."""
        self._number += 1
        for flow in (self.put, self.got, self.missed):
            flow.sample(now_s, self._number)
        self._sample_all(self._topics, now_s)
        self._sample_all(self._groups, now_s)
        self._sample_all(self._returns, now_s)
        self._sampled_s = now_s
        day = now_ms // _DAY_MS
        if day != self._day:
            self._day = day
            for days, flow in ((self.put_days, self.put), (self.got_days, self.got)):
                days.yesterday_morning = days.today_morning
                days.today_morning = int(flow.messages.amount)

    def _sample_all[Key](self, flows: SharedTable[Key, Flow], now_s: float) -> None:
        for flow in flows.values():
            flow.sample(now_s, self._number)
        flows.discard_if(lambda key: flows[key].is_idle)

    def _admit[Key](self, flows: SharedTable[Key, Flow], name: str, key: Key) -> Flow | None:
        # Start at zero as of the last sample, so that the first rate has a useful window.
        flow = Flow(self._sampled_s)
        return flow if flows.offer(name, key, flow) else None
