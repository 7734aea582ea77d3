"""Lease extension for task workers that are connected but blocked. Leader only.

A worker renews its own leases. It cannot while a task holds the interpreter lock or blocks the
event loop, and the task would then start again elsewhere. The worker's operating system still
answers for its connection, though. If a request carries EXT_EXTEND_IF_BLOCKED, the leader therefore
extends the lease while the connection is open and silent.

A killed process closes the connection, TCP keepalive detects a lost machine, and the server's idle
timeout ends the connection of a worker that stays blocked.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from broker.context import BrokerContext
from broker.pop.leases import PopLeases
from broker.replicated.pop_leases import LeasedRun
from broker.replicated.pop_table import queue_key, run_row
from broker.task_health import FATAL_ERRORS
from dledger.codes import EXT_EXTEND_IF_BLOCKED
from dledger.errors import DLedgerError
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

LEASE_MIN_MS: Final = 1000
_CHECKS: Final = 4  # per lease duration
_OVERDUE: Final = 0.55  # a running worker renews while more than this share of the lease is left
_MISSED_RENEWALS_MAX: Final = 3  # after that, the worker is taken not to have the messages


@dataclass(slots=True)
class _Watch:
    """The messages of one response, and the connection's activity at the latest check."""

    connection: Connection
    runs: Sequence[LeasedRun]
    lease_ms: int
    read_count: int
    is_overdue: bool = False
    missed_renewals: int = 0  # checks at which the worker was running but had not renewed


class BlockedConsumers:
    """Monitor of the leases of workers that may block. Call on the event loop."""

    def __init__(self, context: BrokerContext, leases: PopLeases) -> None:
        self._context = context
        self._leases = leases

    def watch(
        self, connection: Connection, command: Command, runs: Sequence[LeasedRun], lease_ms: int
    ) -> None:
        """Monitor the messages that a request has leased, if the request asks for it."""
        if command.ext.get(EXT_EXTEND_IF_BLOCKED) and lease_ms >= LEASE_MIN_MS:
            self._schedule(_Watch(connection, runs, lease_ms, connection.read_count))

    def _schedule(self, watch: _Watch) -> None:
        asyncio.get_running_loop().call_later(watch.lease_ms / _CHECKS / 1000, self._check, watch)

    def _check(self, watch: _Watch) -> None:
        connection = watch.connection
        if connection.is_closing or not self._context.raft.is_serving:
            return
        left_ms = {run: left for run in watch.runs if (left := self._left_ms(run)) > 0}
        if not left_ms:
            return
        is_silent = connection.read_count == watch.read_count
        watch.runs, watch.read_count = list(left_ms), connection.read_count
        is_ending = min(left_ms.values()) <= watch.lease_ms * _OVERDUE
        watch.is_overdue |= is_ending
        watch.missed_renewals += watch.is_overdue and not is_silent
        if watch.missed_renewals > _MISSED_RENEWALS_MAX:
            return
        if is_silent and is_ending:
            try:
                self._leases.extend(f"connection {connection.id}", watch.runs, watch.lease_ms)
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                logger.debug("cannot extend a lease: peer=%s error=%s", connection.peer, error)
        self._schedule(watch)

    def _left_ms(self, run: LeasedRun) -> int:
        """Return how long popped messages stay invisible; 0 if they were acked or renewed."""
        store = self._context.store
        topic = store.topic(run.topic)
        if topic is None:
            return 0
        row = run_row(store.rows, queue_key(run.group, topic.topic_id, run.queue_id), run.key)
        return 0 if row is None else row.until_ms - self._context.group_clock.now_ms()
