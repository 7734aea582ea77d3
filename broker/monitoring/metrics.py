"""Prometheus metrics, rendered from the broker's existing counters on each scrape.

No work is done between scrapes. The metric names are a public interface, documented in
`docs/reference/metrics.md`; do not change them.

`/metrics/rocketmq` has some of the same values under the names that RocketMQ 5 dashboards use. It
is a separate page so that Prometheus does not store them twice. Its latency metric is exported with
and without a unit suffix: RocketMQ's documentation omits the suffix, and its exporter adds it.
"""

from __future__ import annotations

import math
import mmap
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from pathlib import Path
from typing import Final

from prometheus_client import generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from broker import system_topics
from broker.activity.statistics import (
    LATENCY_BUCKETS_S,
    Counters,
    Flow,
    LatencyHistogram,
    Statistics,
)
from broker.context import BrokerContext
from broker.dedup.limit import id_limit
from broker.messages.retention_policy import policy_of
from broker.monitoring.backlogs import Backlog, Backlogs, consumed_topics, dead_letter_count
from broker.monitoring.memory import usable_memory
from broker.monitoring.retention_risks import retention_ms
from broker.monitoring.standby_lag import standby_lags
from broker.monitoring.undelivered_findings import unresolved_transactions
from broker.pull.admission import is_paused
from broker.reading.message_reader import MessageReader
from broker.replicated import catalog_table, dedup_table
from broker.replicated.lite_table import LiteTable
from broker.task_health import FAILING_AFTER
from broker.teams.reports import usage_of
from dledger.model import Role, TopicConfig
from dledger.teams import Quota
from dledger.tls.config import TlsSection
from dledger.tls.expiry import days_left

_STATM: Final = Path("/proc/self/statm")


def host_metrics(tls: TlsSection, counters: Counters, own_id: str) -> Iterator[Family]:
    """Yield the metrics for memory, certificates, clock skew and nameserver registration.

    Args:
        tls: The replica's certificate files.
        counters: Source of the clock skews and registration states.
        own_id: This replica's id.
    """
    memory = usable_memory()
    days = days_left(tls)
    yield _gauge(
        "dledger_memory_bytes",
        ("Resident memory of this process, excluding mapped files."),
        _process_memory(),
    )
    yield _gauge(
        "dledger_host_memory_bytes",
        "Total memory of this host, or the limit of this container or service if that is lower.",
        memory.total_bytes,
    )
    yield _gauge(
        "dledger_host_memory_available_bytes",
        "Free or reclaimable memory of this host, within the limit of this container or service.",
        memory.available_bytes,
    )
    yield _gauge(
        "dledger_certificate_days_left",
        "Days until this replica's certificate or CA expires; +Inf if it has none.",
        math.inf if days is None else days,
    )
    clocks = GaugeMetricFamily(
        "dledger_clock_ahead_seconds",
        "On the leader: how far a replica's clock is ahead of the leader's.",
        labels=["replica"],
    )
    for replica, ahead_s in sorted({own_id: 0.0, **counters.clocks_ahead_s}.items()):
        clocks.add_metric([replica], ahead_s)
    yield clocks
    nameservers = GaugeMetricFamily(
        "dledger_nameserver_registered",
        "1 while this replica is registered with a nameserver.",
        labels=["nameserver"],
    )
    for address, is_known in sorted(counters.nameservers.items()):
        nameservers.add_metric([address], int(is_known))
    yield nameservers
    certificates = GaugeMetricFamily(
        "dledger_nameserver_certificate_days_left",
        "Days until a nameserver's certificate or CA expires; +Inf if it reports none.",
        labels=["nameserver"],
    )
    for address in sorted(counters.nameservers):
        text = counters.nameserver_days.get(address, "")
        certificates.add_metric([address], int(text) if text.isdecimal() else math.inf)
    yield certificates


def _process_memory() -> int:
    try:
        _, resident, shared, *_ = map(int, _STATM.read_bytes().split())
    except OSError, ValueError:  # not Linux
        import psutil

        return psutil.Process().memory_info().rss
    return (resident - shared) * mmap.PAGESIZE


_NODE: Final = ("cluster", "node_type", "node_id")


class RocketmqMetrics:
    """Metrics of one replica under RocketMQ's metric names."""

    def __init__(self, cluster: str, node_id: str, statistics: Statistics) -> None:
        self._node = (cluster, "broker", node_id)
        self._statistics = statistics

    def collect(self, backlogs: Iterable[tuple[Backlog, float]]) -> Iterator[Metric]:
        """Yield all metric families.

        Args:
            backlogs: Consumer backlogs, each with the age of its oldest message in seconds.
        """
        stored = [((topic, "normal"), flow) for topic, flow in self._statistics.topics()]
        fetched = [((topic, group), flow) for (group, topic), flow in self._statistics.groups()]
        for end, flows, label in (
            ("in", stored, "message_type"),
            ("out", fetched, "consumer_group"),
        ):
            labels = ("topic", label)
            yield self._counter(f"rocketmq_messages_{end}", labels, flows, is_bytes=False)
            yield self._counter(f"rocketmq_throughput_{end}", labels, flows, is_bytes=True)
        yield self._dead_letters()
        yield from self._consumers(backlogs)

    def _consumers(self, backlogs: Iterable[tuple[Backlog, float]]) -> Iterator[Metric]:
        labels = (*_NODE, "topic", "consumer_group", "is_retry")
        lag = GaugeMetricFamily(
            "rocketmq_consumer_lag_messages", "Unconsumed messages.", labels=labels
        )
        latencies = [
            GaugeMetricFamily(name, "Age of the oldest unconsumed message, in ms.", labels=labels)
            for name in (
                "rocketmq_consumer_lag_latency",
                "rocketmq_consumer_lag_latency_milliseconds",
            )
        ]
        for backlog, age_s in backlogs:
            is_retry = system_topics.group_of_retry_topic(backlog.topic) is not None
            values = (*self._node, backlog.topic, backlog.group, str(is_retry).lower())
            lag.add_metric(values, backlog.messages)
            for family in latencies:
                family.add_metric(values, round(age_s * 1000))
        yield lag
        yield from latencies

    def _dead_letters(self) -> Metric:
        family = CounterMetricFamily(
            "rocketmq_send_to_dlq_messages",
            "Messages dead-lettered by a consumer group.",
            labels=(*_NODE, "topic", "consumer_group"),
        )
        for topic, flow in self._statistics.topics():
            if system_topics.is_dead_letter_topic(topic):
                group = topic.removeprefix(system_topics.dead_letter_topic(""))
                family.add_metric((*self._node, topic, group), flow.messages.amount)
        return family

    def _counter(
        self,
        name: str,
        labels: tuple[str, str],
        flows: Iterable[tuple[tuple[str, str], Flow]],
        *,
        is_bytes: bool,
    ) -> Metric:
        text = "Bytes of message bodies." if is_bytes else "Messages."
        family = CounterMetricFamily(name, text, labels=(*_NODE, *labels))
        for values, flow in flows:
            amount = flow.bytes.amount if is_bytes else flow.messages.amount
            family.add_metric((*self._node, *values), amount)
        return family


# Limit on the group-topic pairs whose lag is exported, which bounds the cost of a scrape.
LAGS_MAX = 2000
LAG_QUEUES_MAX = 65_536  # in those pairs; more would exceed the time for a scrape
_QUEUES_PER_PAIR = 16  # when teams take turns, so many queues count as a further pair
# Samples per loop iteration: a few ms of work. A leader that blocks for long is voted out.
SAMPLES_AT_ONCE = 200
QUEUES_AT_ONCE = 200  # of the backlogs; each costs a few lookups or a read
Family = Metric


class BrokerMetrics(Collector):
    """The metrics of one replica."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._backlogs = Backlogs(context, MessageReader(context.store, context.log))

    def pieces(self) -> Iterator[bytes]:
        """Yield all metrics in the Prometheus text format, in chunks."""
        self._context.raft.apply_deferred()
        name = ""
        for family in self.collect():
            text = generate_latest(_SingleFamily(family))
            if family.name == name:  # same family as the previous chunk: omit HELP and TYPE
                text = text.split(b"\n", 2)[2]
            name = family.name
            yield text

    def rocketmq_pieces(self) -> Iterator[bytes]:
        """Yield the metrics under RocketMQ 5 names, in chunks."""
        self._context.raft.apply_deferred()
        config, statistics = self._context.config, self._context.statistics
        metrics = RocketmqMetrics(config.cluster_name, config.replica_id, statistics)
        found: list[tuple[Backlog, float]] = []
        if self._context.raft.is_serving:
            for part in self._by_queues(self._fair_backlogs(Counter())):
                found += ((backlog, self._age_s(backlog)) for backlog in part)
                yield b""
        for family in metrics.collect(found):
            yield generate_latest(_SingleFamily(family))
        self._backlogs.forget([each for backlog, _ in found for each in backlog.waiting])

    def collect(self) -> Iterator[Family]:
        """Yield the current metric families. A large family is split into several parts."""
        yield self._info()
        yield from self._traffic()
        yield from self._raft()
        yield from self._standbys()
        yield from self._catalog()
        yield from self._limits()
        config = self._context.config
        yield from host_metrics(config.tls, self._context.counters, config.replica_id)
        yield from self._consumers()
        yield from self._teams()

    # --- internals --------------------------------------------------------------------------

    def _info(self) -> Family:
        config = self._context.config
        info = InfoMetricFamily("dledger_broker", "Identity of this replica.")
        info.add_metric(
            [],
            {
                "cluster": config.cluster_name,
                "broker_name": config.broker_name,
                "replica_id": config.replica_id,
            },
        )
        return info

    def _traffic(self) -> Iterator[Family]:
        statistics = self._context.statistics
        stored = [([name], flow) for name, flow in statistics.topics()]
        fetched = [([topic, group], flow) for (group, topic), flow in statistics.groups()]
        returned = [([topic, group], flow) for (group, topic), flow in statistics.returned_flows()]
        for part in _parts(stored):
            yield _messages(
                "dledger_messages_stored", "Messages stored and acknowledged.", ["topic"], part
            )
        for part in _parts(stored):
            yield _bytes(
                "dledger_bytes_stored",
                "Request body bytes of the stored messages.",
                ["topic"],
                part,
            )
        labels = ["topic", "group"]
        for part in _parts(fetched):
            yield _messages(
                "dledger_messages_fetched", "Messages delivered by pulls and pops.", labels, part
            )
        for part in _parts(fetched):
            yield _bytes(
                "dledger_bytes_fetched", "Bytes delivered by pulls and pops.", labels, part
            )
        for part in _parts(returned):
            yield _messages(
                "dledger_messages_returned",
                "Messages that consumers returned as failed.",
                labels,
                part,
            )
        yield _counter(
            "dledger_pulls_empty",
            "Pulls and pops that found no message.",
            statistics.missed.messages.times,
        )
        yield _counter(
            "dledger_statistics_untracked",
            (
                "Updates of a topic's or group's counter that were lost, because 10,000 are "
                "tracked and its team has the most."
            ),
            statistics.untracked + self._context.counters.untracked,
        )
        yield _histogram(
            "dledger_send_seconds",
            "Time from a send's arrival to its commit.",
            statistics.put_times,
        )

    def _raft(self) -> Iterator[Family]:
        raft, log = self._context.raft, self._context.log
        yield _gauge("dledger_is_leader", "1 on the leader.", int(raft.role is Role.LEADER))
        yield _gauge(
            "dledger_is_serving",
            "1 if this replica is the leader and is serving.",
            int(raft.is_serving),
        )
        yield _gauge("dledger_raft_term", "Raft term.", raft.term)
        yield _gauge(
            "dledger_commit_index",
            "Index of the last log entry known to be committed.",
            raft.commit_index,
        )
        yield _gauge(
            "dledger_applied_index",
            "Index of the last log entry applied on this replica.",
            raft.applied_index,
        )
        yield _gauge(
            "dledger_durable_index",
            'Index of the last log entry synced here (written, with `flush = "async"`).',
            raft.durable_index,
        )
        yield _gauge("dledger_pending_bytes", "Bytes of uncommitted entries.", raft.pending_bytes)
        yield _gauge("dledger_log_bytes", "Total size of the log entries.", log.size_bytes)
        behind = GaugeMetricFamily(
            "dledger_follower_entries_behind",
            "On the leader: number of entries by which a follower lags. Standbys are left out.",
            labels=["replica"],
        )
        for replica_id, progress in sorted(raft.peer_progress().items()):
            matched = progress.get("match_index")
            if matched is not None and replica_id not in raft.configuration.standbys:
                behind.add_metric([replica_id], max(0, log.last_index - matched))
        yield behind

    def _catalog(self) -> Iterator[Family]:
        local = catalog_table.read_local(self._context.store.rows)
        yield _gauge(
            "dledger_catalog_is_owner",
            "1 if this broker group owns the catalog.",
            int(local.is_owner),
        )
        yield _gauge(
            "dledger_catalog_version",
            "Sequence number of the last change in this replica's copy of the catalog.",
            local.copy.version.sequence,
        )
        yield _gauge("dledger_catalog_bytes", "Size of the catalog's rows.", local.copy.size_bytes)

    def _standbys(self) -> Iterator[Family]:
        connected = GaugeMetricFamily(
            "dledger_standby_connected",
            "On the leader: 1 while it is connected to a standby.",
            labels=["replica"],
        )
        seconds = GaugeMetricFamily(
            "dledger_standby_lag_seconds",
            "On the leader: age of the oldest entry that a standby lacks; +Inf if unknown.",
            labels=["replica"],
        )
        size = GaugeMetricFamily(
            "dledger_standby_lag_bytes",
            "On the leader: size of the entries that a standby lacks; +Inf if unknown.",
            labels=["replica"],
        )
        for name, lag in sorted(standby_lags(self._context).items()):
            connected.add_metric([name], int(lag.is_connected))
            seconds.add_metric([name], math.inf if lag.seconds is None else lag.seconds)
            size.add_metric([name], math.inf if lag.size_bytes is None else lag.size_bytes)
        yield from (connected, seconds, size)

    def _limits(self) -> Iterator[Family]:
        context = self._context
        clients = context.clients.statistics()
        counters, authorizer = context.counters, context.clients.guard_counts
        yield _gauge(
            "dledger_disk_full",
            (
                "1 while this replica's disk is full; on the leader also while too many "
                "followers' disks are full."
            ),
            context.gate.is_disk_full,
        )
        yield _gauge(
            "dledger_disk_free_bytes",
            "Free space on the data disk.",
            context.gate.free_bytes,
        )
        health = context.tasks.health
        yield _gauge(
            "dledger_failing_tasks",
            f"Background tasks that have failed at least {FAILING_AFTER} times in a row.",
            len(health.failing()),
        )
        yield from _counters(
            "dledger_task_failures",
            "Failures of a background task, which it retries.",
            ["task"],
            {(task,): count for task, count in health.failure_counts.items()},
        )
        yield _gauge(
            "dledger_parked_pulls",
            "Pulls, pops and lite pops waiting for messages.",
            context.long_poll_count,
        )
        yield _gauge(
            "dledger_members",
            "Producer and consumer group members connected to this replica.",
            clients.member_count,
        )
        yield _gauge("dledger_topics", "Topics.", len(context.store.topics))
        yield _gauge(
            "dledger_timers", "Delayed messages awaiting delivery.", context.store.timers.count()
        )
        yield _gauge(
            "dledger_dedup_ids",
            "Deduplication ids that are remembered, and pointers to those of other broker groups.",
            dedup_table.id_count(context.store.rows),
        )
        yield _gauge(
            "dledger_dedup_ids_max",
            "The limit of deduplication ids, beyond which sends with new ids are refused.",
            id_limit(context).id_count,
        )
        yield _gauge("dledger_groups", "Consumer groups.", len(context.store.groups))
        yield _counter(
            "dledger_log_repairs", "Damaged ranges of the log repaired.", counters.log_repairs
        )
        yield _gauge(
            "dledger_log_damaged_records", "Log records that await repair.", counters.log_damaged
        )
        yield _counter(
            "dledger_log_index_rebuilds",
            "Missing or damaged index files of log segments that were rebuilt.",
            context.log.index_rebuild_count,
        )
        yield _counter(
            "dledger_log_scrubbed_bytes", "Log bytes checked by the scrub.", counters.scrubbed_bytes
        )
        yield _counter(
            "dledger_log_scrub_passes", "Completed checks of the whole log.", counters.scrub_passes
        )
        yield from _counters(
            "dledger_state_repairs",
            "Damaged index files, snapshots and states that were replaced.",
            ["kind"],
            {(kind,): count for kind, count in context.state_repairs().items()},
        )
        yield _counter("dledger_forwarded", "Requests forwarded to the leader.", counters.forwarded)
        yield _counter(
            "dledger_deduplicated",
            "Duplicate messages that were not stored again.",
            counters.deduplicated,
        )
        duplicates = context.duplicates.counts
        yield from _counters(
            "dledger_topic_duplicates",
            "Messages dropped because their deduplication id was known, for up to 10,000 topics.",
            ["topic"],
            {(name,): count for name, count in duplicates.items()},
        )
        ages_ms = (
            context.group_clock.now_ms() - half.stored_ms
            for _, half in unresolved_transactions(context)
        )
        yield _gauge(
            "dledger_oldest_open_transaction_seconds",
            "On the leader: age of the oldest open transaction, unless its checks are postponed.",
            next(ages_ms, 0) / 1000 if context.raft.is_serving else 0,
        )
        yield _counter(
            "dledger_abandoned_transactions",
            "Transactions abandoned because no producer reported their outcome.",
            counters.abandoned_transactions,
        )
        yield _counter(
            "dledger_quota_refusals", "Requests refused by quotas.", context.quotas.refused
        )
        yield _gauge(
            "dledger_subscription_differences",
            "Consumer groups whose members have different subscriptions.",
            len(context.clients.differences()),
        )
        yield _counter(
            "dledger_subscription_refusals",
            "Consumers refused because their subscription differs from their group's.",
            authorizer.refused,
        )

    def _consumers(self) -> Iterator[Family]:
        """Yield the consumer metrics. Only the leader exports lag; a follower's may be stale."""
        found: list[Backlog] = []
        omitted: Counter[tuple[str, str]] = Counter()
        yield _lags([])
        if self._context.raft.is_serving:
            for part in self._by_queues(self._fair_backlogs(omitted)):
                found += part
                yield _lags(part)
        yield from self._ages(found)
        yield from self._unacked(found)
        yield from self._topic_sizes(omitted)
        yield from self._lite_topics(omitted)
        yield from self._dead_letters(found)
        yield from self._retention(found)
        yield from self._jobs(found)
        family = GaugeMetricFamily(
            "dledger_metrics_omitted",
            "On the leader: a team's `groups`, `topics` or `lite_parents` whose series are cut.",
            labels=["team", "kind"],
        )
        for labels, count in sorted({("", "groups"): 0, **omitted}.items()):
            family.add_metric(labels, count)
        yield family

    def _fair_backlogs(self, omitted: Counter[tuple[str, str]]) -> Iterator[Backlog]:
        """Yield backlogs up to the limits, always of the team that has cost the least so far."""
        context = self._context
        groups: dict[str, deque[str]] = {}  # by team
        for group in sorted(
            {*context.store.groups_with_offsets(), *context.clients.consumer_groups()}
        ):
            groups.setdefault(context.teams.name_of_owner(group), deque()).append(group)
        turns = [(0, team, self._drain(left)) for team, left in sorted(groups.items())]
        pair_count = queue_count = 0
        while turns:
            cost, team, backlogs = heappop(turns)
            if (backlog := next(backlogs, None)) is None:
                continue
            if pair_count >= LAGS_MAX or queue_count >= LAG_QUEUES_MAX:
                omitted[team, "groups"] = len(groups[team])
                continue
            queues = context.existing_topic(backlog.topic).read_queue_count
            pair_count, queue_count = pair_count + 1, queue_count + queues
            heappush(turns, (cost + 1 + queues // _QUEUES_PER_PAIR, team, backlogs))
            yield backlog

    def _drain(self, groups: deque[str]) -> Iterator[Backlog]:
        """Yield the backlogs of consumer groups, and remove each group after its last one."""
        while groups:
            for topic in sorted(consumed_topics(self._context, groups[0])):
                if (backlog := self._backlogs.of_topic(groups[0], topic)) is not None:
                    yield backlog
            groups.popleft()

    def _fair_topics(
        self, names: Iterable[str], kind: str, omitted: Counter[tuple[str, str]]
    ) -> Iterator[TopicConfig]:
        """Yield up to `LAGS_MAX` topics, unless they are deleted meanwhile. Leader only."""
        context = self._context
        ordered = context.teams.interleaved(names) if context.raft.is_serving else []
        omitted.update((context.teams.name_of_owner(name), kind) for name in ordered[LAGS_MAX:])
        return filter(None, map(context.store.topic, ordered[:LAGS_MAX]))

    def _jobs(self, backlogs: Sequence[Backlog]) -> Iterator[Family]:
        """Yield the outcomes of each consumer group's attempts, its retries and its pause."""
        context = self._context
        retries: Counter[str] = Counter()
        for each in backlogs:
            retries[each.group] += each.retries
        attempts = {}
        # Start each series at 0, or Prometheus would not see the first event as an increase.
        for group in {*retries, *(group for group, _ in context.jobs)}:
            total = context.jobs.of(group).total
            attempts[group, "succeeded"] = total.succeeded
            attempts[group, "failed"] = total.failed - total.dead
            attempts[group, "dead"] = total.dead
        yield from _counters(
            "dledger_attempts",
            "Attempts that `succeeded`, `failed` and will be retried, or failed and are `dead`.",
            ["group", "outcome"],
            attempts,
        )
        timers = context.store.timers
        yield from _group_gauges(
            "dledger_waiting_retries",
            "On the leader: messages that wait for a retry.",
            retries,
            lambda name: retries[name] + timers.count_of(system_topics.retry_topic(name).encode()),
        )
        yield from _group_gauges(
            "dledger_waiting_dead_letters",
            "On the leader: dead letters that were not replayed.",
            retries,
            partial(dead_letter_count, context),
        )
        yield from _group_gauges(
            "dledger_group_paused",
            "On the leader: 1 while a consumer group is paused.",
            retries,
            partial(is_paused, context),
        )

    def _teams(self) -> Iterator[Family]:
        context, labels = self._context, ["team", "resource"]
        teams = list(context.teams.by_name.values()) if context.raft.is_serving else []
        for quota in Quota:
            family = GaugeMetricFamily(
                "dledger_team_usage", "On the leader: a team's use of a resource.", labels=labels
            )
            for team, usage in zip(teams, usage_of(context, teams, quota), strict=True):
                family.add_metric([team.name, quota.value], usage.used)
            yield family
        for part in _parts([(team.name, *each) for team in teams for each in team.quotas.items()]):
            family = GaugeMetricFamily(
                "dledger_team_quota", "On the leader: a team's quota of a resource.", labels=labels
            )
            for name, key, limit in part:
                family.add_metric([name, key], limit)
            yield family

    def _by_queues(self, backlogs: Iterable[Backlog]) -> Iterator[list[Backlog]]:
        return _by_queues(backlogs, lambda each: self._context.store.topic(each.topic))

    def _retention(self, backlogs: Sequence[Backlog]) -> Iterator[Family]:
        """Yield the retention of the consumed topics, and what it has deleted and refused."""
        context, counters = self._context, self._context.counters
        names = sorted({each.topic for each in backlogs})
        for topics in _parts(list(filter(None, map(context.store.topic, names)))):
            family = GaugeMetricFamily(
                "dledger_topic_retention_seconds",
                "On the leader: age at which unconsumed messages are deleted; +Inf if never.",
                labels=["topic"],
            )
            for topic in topics:
                is_kept = policy_of(topic).keep_until_consumed
                seconds = math.inf if is_kept else retention_ms(context, topic) / 1000
                family.add_metric([topic.name], seconds)
            yield family
        # Start each series at 0, or Prometheus would not see the first event as an increase.
        pairs = dict.fromkeys(((each.topic, each.group) for each in backlogs), 0)
        yield from _counters(
            "dledger_unread_deleted",
            "Messages that retention deleted before a consumer group read them.",
            ["topic", "group"],
            pairs | counters.unread_deleted,
        )
        yield from _counters(
            "dledger_messages_expired",
            "Messages skipped or dead-lettered because their time to live was over.",
            ["topic", "group"],
            counters.expired,
        )
        refusals = dict.fromkeys(names, 0) | counters.backlog_refusals
        yield from _counters(
            "dledger_backlog_refusals",
            "Sends refused because a topic's backlog is at its limit or has no disk space.",
            ["topic"],
            {(name,): count for name, count in refusals.items()},
        )

    def _ages(self, backlogs: Sequence[Backlog]) -> Iterator[Family]:
        """Yield the age of each backlog's oldest message; 0 for an empty backlog."""
        for part in self._by_queues(backlogs):
            family = GaugeMetricFamily(
                "dledger_consumer_oldest_unconsumed_seconds",
                "On the leader: age of a consumer group's oldest unconsumed message.",
                labels=["topic", "group"],
            )
            for backlog in part:
                family.add_metric([backlog.topic, backlog.group], self._age_s(backlog))
            yield family
        self._backlogs.forget([each for backlog in backlogs for each in backlog.waiting])

    def _unacked(self, backlogs: Sequence[Backlog]) -> Iterator[Family]:
        """Yield the counts of messages that consumers are processing or have prefetched."""
        for part in _parts(backlogs):
            family = GaugeMetricFamily(
                "dledger_consumer_in_hand_messages",
                "On the leader: messages that consumers hold and have not acknowledged.",
                labels=["topic", "group"],
            )
            for each in part:
                family.add_metric([each.topic, each.group], each.unacked)
            yield family

    def _topic_sizes(self, omitted: Counter[tuple[str, str]]) -> Iterator[Family]:
        """Yield the number of retained messages in each topic, which needs no consumer group."""
        store = self._context.store
        for part in _by_queues(self._fair_topics(store.topics, "topics", omitted), lambda it: it):
            family = GaugeMetricFamily(
                "dledger_topic_messages",
                "On the leader: messages that a topic retains, consumed or not.",
                labels=["topic"],
            )
            for topic in part:
                queue_ids = range(topic.read_queue_count)
                bounds = (store.queue_bounds(topic.topic_id, queue_id) for queue_id in queue_ids)
                family.add_metric([topic.name], sum(high - low for low, high in bounds))
            yield family

    def _lite_topics(self, omitted: Counter[tuple[str, str]]) -> Iterator[Family]:
        """Yield the numbers of lite topics and of their subscriptions, by parent topic."""
        store = self._context.store
        names = [name for name, topic in store.topics.items() if topic.is_lite]
        parents = self._fair_topics(names, "lite_parents", omitted)
        rows = {each.name: LiteTable(store.rows, each.topic_id).parent() for each in parents}
        yield from _topic_gauges(
            "dledger_lite_topics",
            "On the leader: lite topics of a parent topic.",
            {name: row.topic_count for name, row in rows.items()},
        )
        yield from _topic_gauges(
            "dledger_lite_subscriptions",
            "On the leader: subscriptions to the lite topics of a parent topic.",
            {name: row.subscription_count for name, row in rows.items()},
        )

    def _age_s(self, backlog: Backlog) -> float:
        since_ms = self._backlogs.since_ms(backlog.waiting)
        return max(0, self._context.clock.wall_ms() - since_ms) / 1000 if since_ms else 0.0

    def _dead_letters(self, backlogs: Sequence[Backlog]) -> Iterator[Family]:
        """Yield each consumer group's dead-letter count, including counts of 0."""
        store = self._context.store
        held = dict.fromkeys((each.group for each in backlogs), 0)
        topics = store.topics if self._context.raft.is_serving else {}
        for name, topic in topics.items():
            if system_topics.is_dead_letter_topic(name):
                bounds = (
                    store.queue_bounds(topic.topic_id, queue_id)
                    for queue_id in range(topic.read_queue_count)
                )
                group = name.removeprefix(system_topics.dead_letter_topic(""))
                held[group] = sum(high - low for low, high in bounds)
        for part in _parts(sorted(held.items())):
            family = GaugeMetricFamily(
                "dledger_dead_letters",
                "On the leader: messages in a consumer group's dead-letter queue.",
                labels=["group"],
            )
            for group, count in part:
                family.add_metric([group], count)
            yield family


class _SingleFamily(Collector):
    """A collector for a single metric family."""

    def __init__(self, family: Family) -> None:
        self._family = family

    def collect(self) -> Iterable[Family]:
        return (self._family,)


def _parts[Item](items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Split `items` into chunks. An empty sequence yields one empty chunk."""
    for start in range(0, max(1, len(items)), SAMPLES_AT_ONCE):
        yield items[start : start + SAMPLES_AT_ONCE]


def _by_queues[Item](
    items: Iterable[Item], topic_of: Callable[[Item], TopicConfig | None]
) -> Iterator[list[Item]]:
    """Yield items in parts of about `QUEUES_AT_ONCE` queues; at least one part."""
    part: list[Item] = []
    count = 0
    for item in items:
        part.append(item)
        count += max(1, topic.read_queue_count if (topic := topic_of(item)) else 0)
        if count >= QUEUES_AT_ONCE:
            yield part
            part, count = [], 0
    yield part


def _lags(backlogs: Iterable[Backlog]) -> Family:
    family = GaugeMetricFamily(
        "dledger_consumer_lag_messages",
        "On the leader: messages that a consumer group has not consumed.",
        labels=["topic", "group"],
    )
    for backlog in backlogs:
        family.add_metric([backlog.topic, backlog.group], backlog.messages)
    return family


def _gauge(name: str, text: str, value: float) -> Family:
    return GaugeMetricFamily(name, text, value=float(value))


def _topic_gauges(name: str, text: str, values: Mapping[str, int]) -> Iterator[Family]:
    for part in _parts(sorted(values.items())):
        family = GaugeMetricFamily(name, text, labels=["topic"])
        for topic, value in part:
            family.add_metric([topic], value)
        yield family


def _group_gauges(
    name: str, text: str, groups: Iterable[str], value_of: Callable[[str], float]
) -> Iterator[Family]:
    for part in _parts(sorted(groups)):
        family = GaugeMetricFamily(name, text, labels=["group"])
        for group in part:
            family.add_metric([group], float(value_of(group)))
        yield family


def _counter(name: str, text: str, value: float) -> Family:
    return CounterMetricFamily(name, text, value=float(value))


def _counters[Labels: tuple[str, ...]](
    name: str, text: str, labels: list[str], counts: Mapping[Labels, int]
) -> Iterator[Family]:
    for part in _parts(sorted(counts.items())):
        family = CounterMetricFamily(name, text, labels=labels)
        for values, count in part:
            family.add_metric(values, count)
        yield family


def _messages(
    name: str, text: str, labels: list[str], flows: Iterable[tuple[list[str], Flow]]
) -> Family:
    family = CounterMetricFamily(name, text, labels=labels)
    for values, flow in flows:
        family.add_metric(values, flow.messages.amount)
    return family


def _bytes(
    name: str, text: str, labels: list[str], flows: Iterable[tuple[list[str], Flow]]
) -> Family:
    family = CounterMetricFamily(name, text, labels=labels)
    for values, flow in flows:
        family.add_metric(values, flow.bytes.amount)
    return family


def _histogram(name: str, text: str, times: LatencyHistogram) -> Family:
    total = 0
    buckets: list[tuple[str, float]] = []
    for bound, count in zip((*LATENCY_BUCKETS_S, "+Inf"), times.counts, strict=True):
        total += count
        buckets.append((str(bound), total))
    return HistogramMetricFamily(name, text, buckets=buckets, sum_value=times.sum_s)
