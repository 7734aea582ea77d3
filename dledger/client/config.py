"""Client settings, as frozen dataclasses validated on construction, and argument parsing."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Literal

from dledger.allocation import STRATEGIES, VIRTUAL_NODES
from dledger.arguments import check_fields
from dledger.codes import FRAME_BYTES_MAX, MESSAGE_BODY_BYTES_MAX
from dledger.errors import ConfigError
from dledger.model import MessageQueue
from dledger.net.addresses import split_address, split_list

INVISIBLE_MAX_S = 3 * 86_400  # the longest lease
NAMESERVER_VARIABLE = "DLEDGER_NAMESERVER"
FALLBACK_VARIABLE = "DLEDGER_RUN_NAMESERVER"  # the default of `dledger run`


def nameserver_addresses(given: str | Sequence[str] | None = None) -> tuple[str, ...]:
    """Return the given nameserver addresses, or those in `DLEDGER_NAMESERVER` if None.

    Args:
        given: One `"host:port"`, several joined by `;` or `,`, or a sequence of them.

    Raises:
        ConfigError: No address is configured, or an address is not host:port.
    """
    if given is None:
        given = os.environ.get(NAMESERVER_VARIABLE) or os.environ.get(FALLBACK_VARIABLE, "")
        if not given.strip():
            raise ConfigError(
                "nameserver", None, f"pass nameserver='host:port' or set {NAMESERVER_VARIABLE}"
            )
    texts = [given] if isinstance(given, str) else given
    addresses = tuple(dict.fromkeys(part for text in texts for part in split_list(text)))
    if not addresses:
        raise ConfigError("nameserver", given, "must name at least one host:port")
    for address in addresses:
        host_port = split_address(address)
        if host_port is None or host_port[1] == 0:
            detail = ", not a URL" if "://" in address else " with a port from 1 to 65535"
            raise ConfigError("nameserver", address, f"must be host:port{detail}")
    return addresses


@dataclass(frozen=True, kw_only=True)
class SessionConfig:
    """Settings for a client's connections to nameservers and brokers.

    Attributes:
        connect_timeout_s: Timeout of one connection attempt.
        request_timeout_s: Timeout of one request, except sends and long polls.
        operation_timeout_s: Timeout of an operation including retries, for calls that have no
            timeout of their own.
        route_poll_s: Interval between periodic route refreshes.
        heartbeat_s: Interval between heartbeats to brokers.
        leader_poll_s: Pause between rounds of leader probes while a broker group has no leader. It
            bounds how long after an election the client finds the new leader. The first nine pauses
            are a third as long.
        probe_timeout_s: Timeout of one leader probe, so that a frozen replica cannot delay the
            search.
        client_id: The client's identity on brokers. If empty, it is generated from the host, the
            process id and a random part. It must differ between processes.
    """

    connect_timeout_s: float = 3.0
    request_timeout_s: float = 3.0
    operation_timeout_s: float = 10.0
    route_poll_s: float = 30.0
    heartbeat_s: float = 30.0
    leader_poll_s: float = 0.03
    probe_timeout_s: float = 0.5
    client_id: str = ""

    def __post_init__(self) -> None:
        check_fields(self)
        for name in (
            "connect_timeout_s",
            "request_timeout_s",
            "operation_timeout_s",
            "route_poll_s",
            "heartbeat_s",
            "leader_poll_s",
            "probe_timeout_s",
        ):
            _require(name, getattr(self, name), getattr(self, name) > 0, "must be above 0")
        _require(
            "client_id",
            self.client_id,
            len(self.client_id) <= 255,
            ("must have at most 255 characters"),
        )


@dataclass(frozen=True, kw_only=True)
class ProducerConfig:
    """Settings of a producer.

    Attributes:
        send_timeout_s: Timeout of a send including retries, from the moment the message is in
            flight.
        attempt_timeout_s: Timeout of one attempt, after which its outcome counts as unknown.
        retry_unknown: Retry after an attempt with an unknown outcome. If false, raise instead.
        idempotent: Add sequence numbers, so that a dledger broker deduplicates retries. If false,
            or with other brokers, a retry after an unknown outcome may store a duplicate with the
            same unique key; `SendResult.may_be_twice` reports this.
        isolate_slow_groups: Avoid a slow or unresponsive broker group for a few seconds if others
            are available. Applies only to messages without a queue or key.
        refusals_max: Maximum number of retries on another queue after a refusal that may be
            specific to one broker (unknown topic, no permission, internal error).
        in_flight_max, in_flight_bytes_max: Maximum number and total size of messages in flight.
            Further messages wait.
        waiting_max: Maximum number of waiting messages. Further sends are refused.
        batch_messages_max, batch_bytes_max: Maximum message count and size of an automatic batch.
        batch_messages_min: Target size of a batch before messages are spread to another queue.
            Capped at 32 if the topic spans several broker groups, so that they work in parallel.
        compress_min_bytes: Bodies of at least this size are compressed and not batched. 0 disables
            compression.
        message_bytes_max: Maximum size of a message body.
        default_topic_queue_count: Number of queues of a topic created by the first send.
        trace: Write a trace record of each send to RMQ_SYS_TRACE_TOPIC.
        session: Connection settings.
    """

    send_timeout_s: float = 10.0
    attempt_timeout_s: float = 3.0
    retry_unknown: bool = True
    idempotent: bool = True
    isolate_slow_groups: bool = True
    refusals_max: int = 2
    in_flight_max: int = 10_000
    in_flight_bytes_max: int = 64 * 1024 * 1024
    waiting_max: int = 1_000_000
    batch_messages_max: int = 2_000
    batch_bytes_max: int = 1024 * 1024
    batch_messages_min: int = 500
    compress_min_bytes: int = 4096
    message_bytes_max: int = MESSAGE_BODY_BYTES_MAX
    default_topic_queue_count: int = 4
    trace: bool = False
    session: SessionConfig = field(default_factory=SessionConfig)

    def __post_init__(self) -> None:
        check_fields(self)
        for name in (
            "send_timeout_s",
            "attempt_timeout_s",
            "in_flight_max",
            "in_flight_bytes_max",
            "waiting_max",
            "batch_messages_max",
            "batch_bytes_max",
            "batch_messages_min",
            "message_bytes_max",
            "default_topic_queue_count",
        ):
            _require(name, getattr(self, name), getattr(self, name) > 0, "must be above 0")
        for name in ("refusals_max", "compress_min_bytes"):
            _require(name, getattr(self, name), getattr(self, name) >= 0, "must not be negative")
        for name in ("batch_bytes_max", "message_bytes_max"):
            value = getattr(self, name)
            _require(
                name,
                value,
                value <= FRAME_BYTES_MAX // 2,
                (f"must be at most {FRAME_BYTES_MAX // 2}, half the frame size limit"),
            )
        _require(
            "batch_bytes_max",
            self.batch_bytes_max,
            self.batch_bytes_max <= MESSAGE_BODY_BYTES_MAX,
            f"must be at most {MESSAGE_BODY_BYTES_MAX}, the brokers' size limit",
        )


@dataclass(frozen=True, kw_only=True)
class PullConsumerConfig:
    """Settings of a pull consumer.

    Attributes:
        pull_count_max: Default maximum number of messages per pull.
        pull_bytes_max: Maximum bytes per pull. A single larger message is still returned.
        pull_timeout_s: Default time for which a pull waits for messages.
        session: Connection settings.
    """

    pull_count_max: int = 256
    pull_bytes_max: int = 1024 * 1024
    pull_timeout_s: float = 20.0
    session: SessionConfig = field(default_factory=SessionConfig)

    def __post_init__(self) -> None:
        check_fields(self)
        _check_pull(self.pull_count_max, self.pull_bytes_max)
        _require(
            "pull_timeout_s",
            self.pull_timeout_s,
            self.pull_timeout_s >= 0,
            ("must not be negative"),
        )


def _check_handler_timeout(limit_s: float | None) -> None:
    is_valid = limit_s is None or 0 < limit_s < math.inf
    _require("handler_timeout_s", limit_s, is_valid, "must be None, or above 0")


@dataclass(frozen=True, kw_only=True)
class SimpleConsumerConfig:
    """Settings of a simple or lite consumer.

    Attributes:
        poll_s: Duration of one long poll on the broker. `receive` may poll several times.
        leader_wait_s: How long to wait for a broker group without a leader before trying others.
        receive_max: Maximum number of messages that one `receive` may request. dledger brokers
            return up to 256 at a time, Apache's up to 32.
        lease_s: The lease of a message from `run` or an iterator, from 1 s to 3 days. It is renewed
            while the message is processed, so it only bounds the redelivery delay after a crash.
            If the process is blocked, the current leader extends it for up to three minutes.
        redelivery_min_s, redelivery_max_s: Range of the delay before a failed message of `run` or
            an iterator is redelivered. It doubles with each failure, and is at most 3 days.
        handler_timeout_s: How long a handler may run before its message fails. An asyncio handler
            is cancelled. A thread cannot be stopped, and runs on beside the retry and later
            messages. `run` raises once more than 100 such threads are left.
        drain_timeout_s: How long `close` waits for running handlers. None waits until they finish.
            An unfinished job runs again after `lease_s`, without using up a retry.
        unacknowledged_max: How many messages can await `ack` or the end of their `with` block after
            their loop or handler has moved on. The consumer leases no more until one has ended.
        session: Connection settings.
    """

    poll_s: float = 15.0
    leader_wait_s: float = 1.0
    receive_max: int = 32
    lease_s: float = 30.0
    redelivery_min_s: float = 1.0
    redelivery_max_s: float = 3600.0
    handler_timeout_s: float | None = None
    drain_timeout_s: float | None = None
    unacknowledged_max: int = 32
    session: SessionConfig = field(default_factory=SessionConfig)

    def __post_init__(self) -> None:
        check_fields(self)
        for name in (
            "poll_s",
            "leader_wait_s",
            "receive_max",
            "redelivery_min_s",
            "unacknowledged_max",
        ):
            _require(name, getattr(self, name), getattr(self, name) > 0, "must be above 0")
        for name, least in (("lease_s", 1), ("redelivery_max_s", self.redelivery_min_s)):
            value, rule = getattr(self, name), f"must be from {least} to {INVISIBLE_MAX_S}"
            _require(name, value, least <= value <= INVISIBLE_MAX_S, rule)
        _check_handler_timeout(self.handler_timeout_s)
        if (drain_s := self.drain_timeout_s) is not None:
            rule = f"must be None, or from 0 to {INVISIBLE_MAX_S}"
            _require("drain_timeout_s", drain_s, 0 <= drain_s <= INVISIBLE_MAX_S, rule)


@dataclass(frozen=True, kw_only=True)
class PushConsumerConfig:
    """Settings of a push consumer: fetching, rebalancing, redelivery and offset commits.

    Attributes:
        pull_count_max, pull_bytes_max: Maximum message count and size of one pull.
        suspend_s: Duration of a long poll: how long the broker waits for new messages.
        queue_messages_max, queue_bytes_max: Maximum count and size of fetched but unprocessed
            messages per queue. Fetching from the queue pauses above either limit.
        commit_interval_s: Interval between offset commits.
        rebalance_interval_s: Interval between periodic rebalances.
        handler_timeout_s: How long a handler may run before its message fails. An asyncio handler
            is cancelled. A thread cannot be stopped, and runs on beside the retry and later
            messages. `run` raises once more than 100 such threads are left.
        drain_timeout_s: How long `close` waits for running handlers. An ordered consumer also waits
            this long before it gives up a queue.
        failed_messages: With `broker`, a failed message is sent back to the broker, redelivered
            with increasing delays and finally dead-lettered. With `local`, the consumer redelivers
            the message itself, and the committed offset does not pass it until it succeeds.
        reconsume_max: Number of redeliveries before a message is dead-lettered. None uses the
            consumer group's setting, or no limit with `local` or broadcasting.
        redelivery_min_s, redelivery_max_s: Range of the local redelivery delay, which doubles with
            each failure. Used with `local`, and when the broker does not respond.
        strategy: Queue assignment strategy: `AVG`, `AVG_BY_CIRCLE`, `CONSISTENT_HASH`,
            `MACHINE_ROOM` or `CONFIG`. All members must use the same strategy and parameters,
            except `strategy_queues`.
        strategy_virtual_nodes: For `CONSISTENT_HASH`: positions on the ring per member.
        strategy_rooms: For `MACHINE_ROOM`: the machine rooms to read. A broker group named `room@…`
            is in the machine room `room`.
        strategy_queues: For `CONFIG`: the queues that this member reads.
        consume_timestamp_ms: Start time for `ConsumeFrom.TIMESTAMP`, in ms since the epoch.
        offset_directory: Directory for a broadcasting consumer's offsets. Defaults to
            `~/.dledger/offsets`.
        trace: Write a trace record of each delivery to RMQ_SYS_TRACE_TOPIC.
        lock_renew_s: For ordered consumers: interval between queue lock renewals.
        lock_valid_s: For ordered consumers: how long a lock is trusted after its renewal was
            requested. Must stay well below the 60 s after which brokers expire the lock.
        session: Connection settings.
    """

    pull_count_max: int = 256
    pull_bytes_max: int = 1024 * 1024
    suspend_s: float = 15.0
    queue_messages_max: int = 1000
    queue_bytes_max: int = 100 * 1024 * 1024
    commit_interval_s: float = 5.0
    rebalance_interval_s: float = 20.0
    handler_timeout_s: float | None = None
    drain_timeout_s: float = 10.0
    failed_messages: Literal["broker", "local"] = "broker"
    trace: bool = False
    reconsume_max: int | None = None
    redelivery_min_s: float = 1.0
    redelivery_max_s: float = 30.0
    strategy: str = "AVG"
    strategy_virtual_nodes: int = VIRTUAL_NODES
    strategy_rooms: Sequence[str] = ()
    strategy_queues: Sequence[MessageQueue] = ()
    consume_timestamp_ms: int = 0
    offset_directory: str | Path = ""
    lock_renew_s: float = 20.0
    lock_valid_s: float = 30.0
    session: SessionConfig = field(default_factory=SessionConfig)

    def __post_init__(self) -> None:
        check_fields(self)
        _check_pull(self.pull_count_max, self.pull_bytes_max)
        _check_handler_timeout(self.handler_timeout_s)
        for name in (
            "suspend_s",
            "queue_messages_max",
            "queue_bytes_max",
            "commit_interval_s",
            "rebalance_interval_s",
            "redelivery_min_s",
            "lock_renew_s",
        ):
            _require(name, getattr(self, name), getattr(self, name) > 0, "must be above 0")
        _require(
            "drain_timeout_s",
            self.drain_timeout_s,
            self.drain_timeout_s >= 0,
            ("must not be negative"),
        )
        _require(
            "redelivery_max_s",
            self.redelivery_max_s,
            self.redelivery_max_s >= self.redelivery_min_s,
            "must not be below redelivery_min_s",
        )
        _require(
            "failed_messages",
            self.failed_messages,
            self.failed_messages in ("broker", "local"),
            "must be 'broker' or 'local'",
        )
        _require(
            "reconsume_max",
            self.reconsume_max,
            self.reconsume_max is None or self.reconsume_max >= 0,
            "must not be negative",
        )
        _require(
            "lock_valid_s",
            self.lock_valid_s,
            self.lock_renew_s < self.lock_valid_s <= 40.0,
            "must be above lock_renew_s and at most 40",
        )
        known = f"must be one of {', '.join(STRATEGIES)}"
        _require("strategy", self.strategy, self.strategy in STRATEGIES, known)
        for strategy, name in (("MACHINE_ROOM", "strategy_rooms"), ("CONFIG", "strategy_queues")):
            rule = f"must be set if and only if the strategy is {strategy}"
            given = bool(getattr(self, name))
            _require(name, getattr(self, name), given == (self.strategy == strategy), rule)
        _require(
            "strategy_virtual_nodes",
            self.strategy_virtual_nodes,
            0 < self.strategy_virtual_nodes <= 10_000,
            "must be from 1 to 10000",
        )


@dataclass(frozen=True, kw_only=True)
class AdminConfig:
    """Settings of an admin client.

    Attributes:
        session: Connection settings.
    """

    session: SessionConfig = field(default_factory=SessionConfig)

    def __post_init__(self) -> None:
        check_fields(self)


def _check_pull(count_max: int, bytes_max: int) -> None:
    _require("pull_count_max", count_max, 0 < count_max <= 10_000, "must be from 1 to 10000")
    limit = FRAME_BYTES_MAX // 2
    _require("pull_bytes_max", bytes_max, 0 < bytes_max <= limit, f"must be from 1 to {limit}")


def _require(name: str, value: object, holds: bool, rule: str) -> None:
    if not holds:
        raise ConfigError(name, value, rule)


def one_of[E: Enum](kind: type[E], given: E | str, name: str) -> E:
    """Convert an argument to an enum member. Accept a member, or its name or value in any case.

    Raises:
        ConfigError: The argument matches no member. Nothing took effect.
    """
    if isinstance(given, kind):
        return given
    if isinstance(given, str):
        wanted = given.strip().upper()
        for member in kind:
            if wanted in (member.name, str(member.value).upper()):
                return member
    names = ", ".join(repr(member.name.lower()) for member in kind)
    raise ConfigError(name, given, f"must be one of {names}")
