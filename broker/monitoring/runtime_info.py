"""Handler for GET_BROKER_RUNTIME_INFO.

RocketMQ's exporter, dashboard and `mqadmin` parse these values and fail if one is missing. Values
without an equivalent in dledger, such as thread pool queue sizes, are 0.
"""

from __future__ import annotations

import os
import shutil
from bisect import bisect_left
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from broker.access.permissions import GET, on_cluster
from broker.activity.statistics import LATENCY_BUCKETS_S, LatencyHistogram, Meter
from broker.append.disk_space import DISK_REPORT_FIELD, EXT_DISK_ONLY
from broker.context import BrokerContext
from broker.forwarding import Forwarder
from broker.handler_registry import HandledBy, handles
from broker.monitoring.client_limits import client_limit_findings
from broker.monitoring.standby_lag import standby_lags
from broker.replicated.forced_switch import are_offsets_doubted, last_kept_ms
from broker.replicated.messages_command import stored_at_ms
from broker.replicated.state_machine import messages_of
from broker.sites.export_files import ExportFiles
from dledger.codes import PROTOCOL_VERSION
from dledger.codes import RequestCode as Code
from dledger.errors import CorruptRecordError
from dledger.group_origin import GroupOrigin
from dledger.model import Role
from dledger.raft.member_configuration import Member
from dledger.remoting.bodies.lists import encode_kv_table
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.tls.expiry import days_left
from dledger.version import VERSION

# Upper bounds (ms) and labels of the latency buckets that RocketMQ's tools expect.
_BUCKETS_MS: Final = (0, 10, 50, 100, 200, 500, 1000, 2000, 3000, 4000, 5000, 10_000)
_BUCKET_NAMES: Final = (
    "<=0ms", "0~10ms", "10~50ms", "50~100ms", "100~200ms", "200~500ms", "500ms~1s",
    "1~2s", "2~3s", "3~4s", "4~5s", "5~10s", "10s~",
)  # fmt: skip
_ENTRIES_SCANNED_MAX: Final = 32
_ZERO_PLACEHOLDERS: Mapping[str, int] = MappingProxyType(
    {
        f"{pool}ThreadPoolQueue{what}": 0
        for pool in ("send", "pull", "query")
        for what in ("Size", "Capacity", "HeadWaitTimeMills")
    }
    | {
        "pageCacheLockTimeMills": 0,
        "dispatchMaxBuffer": 0,
        "dispatchBehindBytes": 0,
        "getMessageEntireTimeMax": 0,
        "remainTransientStoreBufferNumbs": 0,
    }
)


def status_for_tools(context: BrokerContext) -> dict[str, object]:
    """Return the storage and latency values that RocketMQ's tools require."""
    log, statistics = context.log, context.statistics
    total_bytes, used_bytes, free_bytes = _disk(context)
    # Log and state share one disk. Reserved blocks count as neither used nor free.
    used_ratio = round(used_bytes / max(used_bytes + free_bytes, 1), 4)
    unsynced_bytes = (
        0 if context.raft.durable_index >= log.last_index else context.raft.pending_bytes
    )
    return {
        **_ZERO_PLACEHOLDERS,
        "commitLogDiskRatio": used_ratio,
        "consumeQueueDiskRatio": used_ratio,
        "commitLogDirCapacity": (
            f"Total : {readable_bytes(total_bytes)}, Free : {readable_bytes(free_bytes)}."
        ),
        "remainHowManyDataToFlush": readable_bytes(unsynced_bytes),
        "earliestMessageTimeStamp": _earliest_ms(context),
        "startAcceptSendRequestTimeStamp": context.boot_ms,
        "putMessageTimesTotal": max(1, int(statistics.put.messages.times)),
        "putMessageSizeTotal": int(statistics.put.bytes.amount),
        "putMessageEntireTimeMax": longest_ms(statistics.put_times),
        "putMessageDistributeTime": distribution(statistics.put_times),
    }


def readable_bytes(count: int) -> str:
    """Format a size as RocketMQ's tools parse it: `512 B`, `1.5 KiB`."""
    if count < 1024:
        return f"{count} B"
    size, unit = float(count), 0
    while size >= 1024 and unit < 6:
        size /= 1024
        unit += 1
    return f"{size:.1f} {'KMGTPE'[unit - 1]}iB"


def distribution(times: LatencyHistogram) -> str:
    """Format the send latency histogram with RocketMQ's buckets."""
    counts = [0] * len(_BUCKET_NAMES)
    for bound_s, count in zip((*LATENCY_BUCKETS_S, float("inf")), times.counts, strict=True):
        counts[bisect_left(_BUCKETS_MS, bound_s * 1000)] += count
    return " ".join(f"[{name}]:{count}" for name, count in zip(_BUCKET_NAMES, counts, strict=True))


def longest_ms(times: LatencyHistogram) -> int:
    """Return the upper bound of the highest non-empty latency bucket, in ms."""
    reached = [
        bound_s for bound_s, count in zip(LATENCY_BUCKETS_S, times.counts, strict=False) if count
    ]
    if times.counts[-1]:
        return int(LATENCY_BUCKETS_S[-1] * 1000)
    return int(max(reached, default=0) * 1000)


def _disk(context: BrokerContext) -> tuple[int, int, int]:
    """Return the total, used and free bytes of the data disk."""
    try:
        return shutil.disk_usage(context.config.data_directory)
    except OSError:
        used, free = context.log.size_bytes, context.gate.free_bytes
        return used + free, used, free


def _earliest_ms(context: BrokerContext) -> int:
    """Return the store time of the oldest message in the log.

    Only the first few log entries are scanned. Return -1 if they contain no message or are damaged.
    """
    log = context.log
    try:
        entries = log.peek_entries(log.first_index, _ENTRIES_SCANNED_MAX, 1024 * 1024)
    except CorruptRecordError:
        return -1  # operators and peers need the status most while the log is damaged
    for entry in entries:
        messages = messages_of(entry.body)
        if messages is not None:
            return stored_at_ms(messages)
    return -1


_WINDOWS_S = (10, 60, 600)


class InfoHandlers:
    """Handler for GET_BROKER_RUNTIME_INFO. Each replica describes itself."""

    def __init__(self, context: BrokerContext, forwarder: Forwarder) -> None:
        self._context = context
        self._forwarder = forwarder

    @handles(Code.GET_BROKER_RUNTIME_INFO, at=HandledBy.HERE, requires=[on_cluster(GET)])
    def runtime_info(self, connection: Connection, command: Command) -> None:
        """Respond with a table of strings: RocketMQ's keys and dledger's replica state."""
        if EXT_DISK_ONLY in command.ext:
            table = {DISK_REPORT_FIELD: msgspec.json.encode(self._context.gate.report).decode()}
        else:
            table = self._table()
        connection.reply(command, body=encode_kv_table(table))

    def _table(self) -> dict[str, str]:
        context = self._context
        raft, log, store = context.raft, context.log, context.store
        counters = context.counters
        clients = context.clients.statistics()
        leader = context.address_of(raft.leader_id)
        now_ms = context.clock.wall_ms()
        certificate_days = days_left(context.config.tls)
        failing, origin = context.tasks.health.failing(), raft.identity.origin or GroupOrigin()
        client_limits = list(client_limit_findings(context, self._forwarder))
        values: dict[str, object] = {
            "brokerVersionDesc": "dledger",
            "brokerVersion": PROTOCOL_VERSION,
            "brokerActive": raft.is_serving,
            "brokerRole": "SYNC_MASTER" if raft.role is Role.LEADER else "SLAVE",
            "bootTimestamp": context.boot_ms,
            "wallClockMs": now_ms,
            "runtime": f"[ {(now_ms - context.boot_ms) // 1000} seconds ]",
            **self._rates(),
            **status_for_tools(context),
            "diskFreeBytes": context.gate.free_bytes,
            "commitLogMinOffset": log.offset_min,
            "commitLogMaxOffset": log.offset_end,
            "replicaId": context.config.replica_id,
            "raftRole": raft.role.value,
            "raftTerm": raft.term,
            "raftMembers": ";".join(
                f"{member.id}={member.address}" for member in raft.configuration.members
            ),
            "programVersion": VERSION,
            "programLevel": raft.identity.level,
            "groupLevel": store.level,
            "raftLeader": raft.leader_id or "",
            "raftLeaderAddress": leader or "",
            "raftServing": raft.is_serving,
            "raftAddress": context.config.replica.raft_address,
            "grpcAddress": context.grpc_address,
            "raftMember": _membership(context.member),
            "raftIncarnation": raft.identity.incarnation,
            "raftDirectoryId": raft.identity.directory_id,
            "raftConfigurationIndex": raft.configuration.index,
            "raftVoters": ";".join(raft.configuration.voters),
            "raftLearners": ";".join(raft.configuration.learners),
            "raftStandbys": ";".join(raft.configuration.standbys),
            "raftLeavingVoters": ";".join(raft.configuration.leaving_voters),
            "unsettledExportBytes": ExportFiles(context.config.data_directory).unsettled_text(),
            "raftKeptMs": last_kept_ms(store.rows) if origin.kept_ends else 0,
            "raftSwitchedMs": origin.switched_ms,
            "raftLogUsable": origin.can_continue_from(raft.position),
            "offsetsDoubted": are_offsets_doubted(store.rows),
            "site": context.config.replica.site,
            "replicaSites": ";".join(
                f"{each.id}={each.site}" for each in context.config.replicas if each.site
            ),
            "standbyLags": msgspec.json.encode(
                {name: lag._asdict() for name, lag in standby_lags(context).items()}
            ).decode(),
            "raftPendingBytes": raft.pending_bytes,
            "commitIndex": raft.commit_index,
            "appliedIndex": raft.applied_index,
            "durableIndex": raft.durable_index,
            "logBytes": log.size_bytes,
            "retainedOffset": store.retained_offset,
            "diskFull": context.gate.is_disk_full or raft.is_apply_blocked,
            "diskFreeInodes": _free_inodes(context),
            "diskOverQuota": log.is_over_quota,
            "diskFullAt": ";".join(context.gate.full_replicas),
            "deletedEarlyLastHour": (
                context.clock.monotonic() - context.counters.early_deletion_s < 3600
            ),
            "roomToLead": context.gate.has_space_to_lead,
            "certificateDaysLeft": "" if certificate_days is None else certificate_days,
            "pid": context.pid,
            "topicCount": len(store.topics),
            "groupCount": len(store.groups),
            "parkedPulls": context.long_poll_count,
            "consumerGroupsOnline": clients.consumer_group_count,
            "forwarded": counters.forwarded,
            "deduplicated": counters.deduplicated,
            "logRepairs": counters.log_repairs,
            "logDamagedRecords": counters.log_damaged,
            "logIndexRebuilds": context.log.index_rebuild_count,
            "logScrubbedBytes": counters.scrubbed_bytes,
            "logScrubPasses": counters.scrub_passes,
            "quotaRefused": context.quotas.refused,
            "subscriptionDifferences": len(context.clients.differences()),
            "clientLimits": msgspec.json.encode(client_limits).decode(),
            "failingTasks": ";".join(failing),
            **{f"failingTask.{task}": reason for task, reason in failing.items()},
        }
        return {name: _text(value) for name, value in values.items()}

    def _rates(self) -> dict[str, object]:
        statistics, now_s = self._context.statistics, self._context.clock.monotonic()

        def rates(*meters: Meter) -> str:
            per_second = [
                sum(meter.last(now_s, window_s).per_second for meter in meters)
                for window_s in _WINDOWS_S
            ]
            return " ".join(f"{rate:.2f}" for rate in per_second)

        put, got = statistics.put.messages, statistics.got.messages
        transferred = rates(got)
        return {
            "putTps": rates(put),
            "getTransferredTps": transferred,
            # The spelling of RocketMQ releases before 5.0.
            "getTransferedTps": transferred,
            "getFoundTps": transferred,
            "getMissTps": rates(statistics.missed.messages),
            "getTotalTps": rates(got, statistics.missed.messages),
            "msgPutTotalYesterdayMorning": statistics.put_days.yesterday_morning,
            "msgPutTotalTodayMorning": statistics.put_days.today_morning,
            "msgPutTotalTodayNow": int(put.amount),
            "msgGetTotalYesterdayMorning": statistics.got_days.yesterday_morning,
            "msgGetTotalTodayMorning": statistics.got_days.today_morning,
            "msgGetTotalTodayNow": int(got.amount),
            "pulls": got.times + statistics.missed.messages.times,
            "pullsFound": got.times,
            "putMessageAverageSize": round(statistics.put.bytes.amount / max(1, put.amount), 1),
            "putLatencyMillis": round(statistics.put.seconds.minute(now_s).per_time * 1000, 3),
        }


def _membership(member: Member | None) -> str:
    if member is None:
        return "none"
    return "voter" if member.is_voter else "standby" if member.is_standby else "learner"


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _free_inodes(context: BrokerContext) -> str:
    """Return how many more files the disk can have, or "" if that is unknown or unlimited."""
    try:
        facts = os.statvfs(context.config.data_directory)
    except OSError:
        return ""
    return str(facts.f_favail) if facts.f_files else ""
