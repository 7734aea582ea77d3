"""Handler for KEEP_POPPED, which renews leases while a consumer is alive. Leader only.

Each replica reports its connected consumers: which are alive, which messages they have received,
and which have disconnected. The leader turns the reports into log entries
(`broker.replicated.pop_leases`) and ends the leases of consumers that fall silent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Annotated, Final

import msgspec

from broker.access.permissions import SERVERS
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles, respond
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.pop_leases import (
    HOLDERS_PER_COMMAND_MAX,
    RUNS_PER_COMMAND_MAX,
    EndedLease,
    EndLeases,
    Lease,
    LeasedRun,
    RenewLeases,
    all_leases,
    holder_of,
    lease_row,
)
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, InvalidParameterError
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

# A consumer that is silent for this long is considered dead. Official clients send a
# heartbeat every 10 s, some every 30 s.
SILENCE_MAX_MS: Final = 45_000
# Grace period for consumers whose leases expired while there was no leader.
GRACE_MS: Final = 12_000
_RETRY_MS: Final = 1000

_ClientId = Annotated[str, msgspec.Meta(min_length=1, max_length=1024)]


class LiveConsumer(msgspec.Struct, frozen=True, array_like=True):
    """A live consumer and the message ranges (`runs`) it received since the last report."""

    client_id: _ClientId
    runs: list[LeasedRun] = []


class DisconnectedConsumer(msgspec.Struct, frozen=True, array_like=True):
    """A disconnected consumer. Unless `is_certain`, it may have moved to another replica."""

    client_id: _ClientId
    is_certain: bool


class ConsumerReport(msgspec.Struct, frozen=True, array_like=True):
    """One replica's report on its consumers.

    Attributes:
        replica: The ID of the reporting replica.
        living: Consumers that were recently active.
        gone: Consumers that have disconnected from the replica.
        returned: Popped messages that never reached their consumer, or whose consumer is gone.
    """

    replica: str
    living: Annotated[list[LiveConsumer], msgspec.Meta(max_length=HOLDERS_PER_COMMAND_MAX)] = []
    gone: Annotated[
        list[DisconnectedConsumer], msgspec.Meta(max_length=HOLDERS_PER_COMMAND_MAX)
    ] = []
    returned: Annotated[list[LeasedRun], msgspec.Meta(max_length=RUNS_PER_COMMAND_MAX)] = []


encode_report = msgspec.msgpack.Encoder().encode
_decode_report = msgspec.msgpack.Decoder(ConsumerReport).decode


class PopLeases(Service):
    """Renewal and expiry of pop leases. Call on the event loop."""

    def __init__(
        self,
        context: BrokerContext,
        *,
        on_visibility: Callable[[str], None],
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handler.

        `on_visibility` is called with a topic in which more messages may be visible. `redirect`
        receives requests that had no effect because this replica lost leadership.
        """
        self._context = context
        self._on_visibility = on_visibility
        self._redirect = redirect
        self._timer: asyncio.TimerHandle | None = None

    @handles(Code.KEEP_POPPED, at=HandledBy.LEADER, requires=[SERVERS])
    def report(self, connection: Connection, command: Command) -> None:
        """Process a replica's report on which consumers are alive. Idempotent.

        The response is sent when the resulting lease changes are committed.

        Raises:
            DLedgerError: The request was rejected.
        """
        try:
            report = _decode_report(command.body)
        except msgspec.DecodeError as error:
            raise InvalidParameterError(f"malformed report of consumers: {error}") from error

        def taken(error: DLedgerError | None) -> None:
            respond(connection, command, error, self._redirect)

        self.take(report, taken)

    def take(self, report: ConsumerReport, callback: Callable[[DLedgerError | None], None]) -> None:
        """Propose the lease changes that follow from a replica's report on its consumers.

        `callback` is called once, with None or the error.

        Raises:
            DLedgerError: The report was rejected.
        """
        self._context.gate.check()
        commands = self._commands(report)
        left = len(commands)
        worst: DLedgerError | None = None

        def done(error: DLedgerError | None) -> None:
            nonlocal left, worst
            left -= 1
            worst = worst or error
            if not left:
                callback(worst)

        for each in commands:
            self._propose(each, done)
        if not commands:
            callback(None)

    def extend(self, holder: str, runs: Sequence[LeasedRun], lease_ms: int) -> None:
        """Keep popped messages invisible for `lease_ms` from now. Their handles stay valid.

        Raises:
            DLedgerError: The broker accepts no writes.
        """
        context = self._context
        context.gate.check()
        group_ms = context.group_clock.stamp_ms()
        if group_ms:  # otherwise the time would count from the pop
            lease = Lease(
                holder_of(holder), context.config.replica_id, group_ms + lease_ms, [*runs]
            )
            self._propose(RenewLeases(lease_ms, [lease], group_ms), _ignore)

    def _commands(self, report: ConsumerReport) -> list[RenewLeases | EndLeases]:
        store, now_ms = self._context.store, self._context.group_clock.now_ms()
        if store.level < Level.USERS:
            return []  # no renewal: messages are redelivered when their invisibility ends
        commands: list[RenewLeases | EndLeases] = []
        if report.living:
            until_ms = now_ms + SILENCE_MAX_MS
            holds = [
                Lease(holder_of(living.client_id), report.replica, until_ms, living.runs)
                for living in report.living
            ]
            commands.append(self._hold(holds))
        ended = []
        for gone in report.gone:
            holder = holder_of(gone.client_id)
            row = lease_row(store.rows, holder)
            if row is not None and (gone.is_certain or row.seen_by == report.replica):
                ended.append(EndedLease(holder, row.until_ms))
        # Propose even if no lease is known here, because this leader may have been deposed.
        if report.gone or report.returned:
            commands.append(EndLeases(now_ms, ended, report.returned))
        return commands

    def _hold(self, holds: list[Lease]) -> RenewLeases:
        longest_ms = int(self._context.config.timing.hold_max_s * 1000)
        return RenewLeases(longest_ms, holds, self._context.group_clock.stamp_ms())

    def _propose(
        self, command: RenewLeases | EndLeases, callback: Callable[[DLedgerError | None], None]
    ) -> None:
        def done(result: object, error: DLedgerError | None) -> None:
            if error is None and isinstance(command, EndLeases) and isinstance(result, tuple):
                for topic_id in result:
                    topic = self._context.store.topic_by_id(topic_id)
                    if topic is not None:
                        self._on_visibility(topic.name)
            elif error is None:
                self._arm(SILENCE_MAX_MS)
            callback(error)

        try:
            self._context.raft.propose(encode_entry(command), done)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            callback(error)

    # --- expiry ---------------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Resume tracking the existing leases.

        A consumer whose lease expired while there was no leader could not renew it, so it gets a
        grace period. The extension is a log entry, so repeated leader changes do not restart it.
        """
        now_ms = self._context.group_clock.now_ms()
        holds = all_leases(self._context.store.rows)
        late = [
            Lease(holder, row.seen_by, now_ms + GRACE_MS)
            for holder, row in holds
            if row.until_ms <= now_ms
        ]
        for at in range(0, len(late), HOLDERS_PER_COMMAND_MAX):
            self._propose(self._hold(late[at : at + HOLDERS_PER_COMMAND_MAX]), _ignore)
        waits_ms = [row.until_ms - now_ms for _, row in holds]
        if waits_ms:
            self._arm(min(GRACE_MS if wait_ms <= 0 else wait_ms for wait_ms in waits_ms))

    def on_stopped_serving(self) -> None:
        """Stop the expiry timer. The next leader takes over the leases."""
        self.close()

    def close(self) -> None:
        """Stop the expiry timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self, wait_ms: int) -> None:
        if self._timer is None and self._context.raft.is_serving:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(wait_ms / 1000, self.expire)

    def expire(self) -> None:
        """End the leases of consumers that have been silent for too long."""
        self.close()
        now_ms = self._context.group_clock.now_ms()
        holds = all_leases(self._context.store.rows)
        over = [EndedLease(holder, row.until_ms) for holder, row in holds if row.until_ms <= now_ms]
        if over:
            logger.info(
                "leases of unresponsive pop consumers expired, redelivering their "
                "unacknowledged messages: consumers=%d",
                len(over),
            )
            command = EndLeases(now_ms, over[:HOLDERS_PER_COMMAND_MAX])
            self._propose(command, self._expired)
            return
        self._context.tasks.health.record_success("lease-expiry")
        if holds:
            self._arm(min(row.until_ms for _, row in holds) - now_ms)

    def _expired(self, error: DLedgerError | None) -> None:
        if error is not None:
            self._context.tasks.health.record_failure("lease-expiry", error)
        self._arm(0 if error is None else _RETRY_MS)


def _ignore(_error: DLedgerError | None) -> None:
    """Ignore the outcome. The next expiry check handles a failure."""
