"""The leases of pops and lite pops, from their delivery to their expiry. Leader only.

The broker renews a lease in two cases:

* Each replica reports its 5.x push consumers with KEEP_POPPED: which are alive, which messages they
  have received, and which have disconnected. The leader turns the reports into log entries
  (`broker.replicated.pop_leases`), and ends the leases of consumers that fall silent.
* A task worker renews its own leases, but cannot while a task holds the interpreter lock or blocks
  the event loop. Its operating system still answers for its connection, though. If a request
  carries EXT_EXTEND_IF_BLOCKED, the leader extends the lease while the connection is open and
  silent. A killed process closes the connection, TCP keepalive detects a lost machine, and the
  server's idle timeout ends the connection of a worker that stays blocked.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from broker.access.permissions import SERVERS
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles, respond
from broker.replicated.commands import encode_entry
from broker.replicated.pop_commands import Change, ChangeVisibility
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
    leased_row,
)
from broker.replicated.pop_table import RunKey, RunRow, offsets_of, unpack_bits
from broker.scheduling.alarm import Alarm
from broker.scheduling.repair_wait import retry_during_repair
from broker.scheduling.waiting_requests import WaitingRequest
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.codes import EXT_EXTEND_IF_BLOCKED
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, InvalidParameterError, RepairPendingError
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

# A consumer that is silent for this long is considered dead. Official clients send a
# heartbeat every 10 s, some every 30 s.
SILENCE_MAX_MS: Final = 45_000
# Grace period for consumers whose leases expired while there was no leader.
GRACE_MS: Final = 12_000
_RETRY_MS: Final = 1000
_VISIBLE_AT_ONCE: Final = 0
BLOCKED_LEASE_MIN_MS: Final = 1000
_CHECKS: Final = 4  # of a worker that may block, per lease duration
_LOOK_MS: Final = 2000  # between checks, only to forget the messages that are finished
_OVERDUE: Final = 0.55  # a running worker renews while more than this share of the lease is left
_LOOKS_PER_ITERATION: Final = 256
_MISSED_RENEWALS_MAX: Final = 3  # after that, the worker is taken not to have the messages

Leased = tuple[int, RunKey, int]  # the queue ID, run and offset of a message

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


@dataclass(slots=True, eq=False)
class _Watch:
    """The messages of one response to a worker that may block, and the worker's activity."""

    connection: Connection
    runs: dict[LeasedRun, int]  # with the bitmap of this worker's messages
    lease_ms: int
    read_count: int
    until_ms: int  # a later expiry is due to an extension, or to a renewal with its own watch
    check_ms: int = 0  # the time of the next check, on the event loop's clock
    is_overdue: bool = False
    missed_renewals: int = 0  # checks at which the worker was running but had not renewed

    def covers(self, run: LeasedRun, row: RunRow, now_ms: int) -> bool:
        """Return whether the worker has a message in a run that is neither expired nor renewed."""
        is_renewed = row.until_ms > self.until_ms and not row.holder
        is_held = unpack_bits(row.bits) & self.runs[run]
        return bool(is_held) and row.until_ms > now_ms and not is_renewed

    def needs_extension(self, left_ms: int, read_count: int) -> bool:
        """Record a check, and return whether the worker is blocked and its lease is ending."""
        is_silent, self.read_count = read_count == self.read_count, read_count
        is_ending = left_ms <= self.lease_ms * _OVERDUE
        self.is_overdue |= is_ending
        self.missed_renewals += self.is_overdue and not is_silent
        return is_silent and is_ending


class PopLeases(Service):
    """Delivery, renewal and expiry of leases. Call on the event loop."""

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
        self._alarm = Alarm(self.expire)
        self._overdue: dict[_Watch, bool] = {}  # their runs may be extended
        self._watches: list[tuple[int, int, _Watch]] = []  # a heap, by the time of the next look
        self._watch_alarm = Alarm(self._look_at_due)
        self._numbers = itertools.count()

    # --- delivery -------------------------------------------------------------------------------

    def deliver(
        self,
        request: WaitingRequest,
        messages: Iterable[Leased],
        lease_ms: int | None,
        send: Callable[[], None],
    ) -> None:
        """Send the response to a pop whose messages are leased.

        An error response would hide them until their lease ends. So this waits for the repair of a
        damaged message, and releases the messages if that fails.

        Args:
            request: The pop.
            messages: Its leased messages. They are iterated at most once.
            lease_ms: The duration of their lease; None for a stock, which watches it later.
            send: Reads the messages and responds. Must be safe to repeat after an error.
        """

        def send_and_watch() -> None:
            send()
            if lease_ms is not None:
                group, topic = request.group, request.topic.name
                runs = (
                    (LeasedRun(group, topic, queue_id, key), 1 << offset - key.start)
                    for queue_id, key, offset in messages
                )
                self.watch(request.connection, request.command, runs, lease_ms)

        try:
            send_and_watch()
        except RepairPendingError:
            tasks = self._context.tasks
            retry_during_repair(
                tasks,
                send_and_watch,
                lambda error: tasks.spawn(self._release(request, messages, error), "pop-release"),
            )

    async def _release(
        self, request: WaitingRequest, messages: Iterable[Leased], error: Exception
    ) -> None:
        """Fail a pop, and make its messages visible again without counting their delivery."""
        group, topic = request.group, request.topic.name
        await self._make_visible(group, topic, messages, is_release=True)
        request.connection.reply_error(request.command, error)

    async def _make_visible(
        self, group: str, topic: str, messages: Iterable[Leased], *, is_release: bool = False
    ) -> None:
        context = self._context
        changes = [
            Change(group, topic, *each, _VISIBLE_AT_ONCE, is_release, keeps_state=not is_release)
            for each in messages
        ]
        command = ChangeVisibility(context.clock.wall_ms(), changes, context.group_clock.now_ms())
        try:
            context.gate.check()
            await context.raft.submit(encode_entry(command))
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:  # they are redelivered when their lease ends
            logger.debug("cannot release messages: group=%s error=%s", group, error)
        self._on_visibility(topic)

    # --- workers that may block -----------------------------------------------------------------

    def watch(
        self,
        connection: Connection,
        command: Command,
        runs: Iterable[tuple[LeasedRun, int]],
        lease_ms: int,
    ) -> None:
        """Extend a request's leases while its worker is blocked, if the request asks for it.

        Each run comes with a bitmap of the worker's messages.
        """
        if command.ext.get(EXT_EXTEND_IF_BLOCKED) and lease_ms >= BLOCKED_LEASE_MIN_MS:
            distinct: dict[LeasedRun, int] = {}
            for run, bits in runs:
                distinct[run] = distinct.get(run, 0) | bits
            until_ms = self._context.group_clock.now_ms() + lease_ms
            self._check_later(
                _Watch(connection, distinct, lease_ms, connection.read_count, until_ms)
            )

    def _check_later(self, watch: _Watch) -> None:
        loop_ms = _loop_ms()
        watch.check_ms = loop_ms + watch.lease_ms // _CHECKS
        self._look_later(watch, loop_ms)

    def _look_later(self, watch: _Watch, loop_ms: int) -> None:
        due_ms = min(watch.check_ms, loop_ms + _LOOK_MS)
        heapq.heappush(self._watches, (due_ms, next(self._numbers), watch))
        if self._watches[0][2] is watch:
            self._watch_alarm.set(due_ms - loop_ms)

    def _look_at_due(self) -> None:
        watches, loop_ms = self._watches, _loop_ms()
        try:
            for _ in range(_LOOKS_PER_ITERATION):
                if not watches or watches[0][0] > loop_ms:
                    break
                self._check(heapq.heappop(watches)[2], loop_ms)
        finally:
            if watches:
                self._watch_alarm.set(watches[0][0] - loop_ms)

    def _check(self, watch: _Watch, loop_ms: int) -> None:
        context, connection = self._context, watch.connection
        was_overdue = self._overdue.pop(watch, False)
        if connection.is_closing or not context.raft.is_serving:
            return
        now_ms = context.group_clock.now_ms()
        found = ((run, leased_row(context.store, run)) for run in watch.runs)
        rows = {run: row for run, row in found if row and watch.covers(run, row, now_ms)}
        if not rows:
            return  # they were acknowledged or renewed, or have expired
        watch.runs = {run: watch.runs[run] for run in rows}
        if loop_ms < watch.check_ms:
            self._look_later(watch, loop_ms)
            if was_overdue:
                self._overdue[watch] = True
            return
        left_ms = min(row.until_ms for row in rows.values()) - now_ms
        if watch.needs_extension(left_ms, connection.read_count):
            self._extend(watch)
        if watch.missed_renewals <= _MISSED_RENEWALS_MAX:
            self._check_later(watch)
            if watch.is_overdue or now_ms + watch.lease_ms * _OVERDUE >= watch.until_ms:
                self._overdue[watch] = True
            if now_ms >= watch.until_ms:
                for run, row in rows.items():
                    self._expire_others(run, unpack_bits(row.bits) & ~watch.runs[run])

    def _expire_others(self, run: LeasedRun, bits: int) -> None:
        """End the leases in a shared run that only the extension for another worker has kept."""
        for watch in self._overdue if bits else ():
            bits &= ~watch.runs.get(run, 0)
        if messages := [(run.queue_id, run.key, each) for each in offsets_of(run.key.start, bits)]:
            self._context.tasks.spawn(self._make_visible(run.group, run.topic, messages), "expire")

    def _extend(self, watch: _Watch) -> None:
        """Renew a blocked worker's lease for its full duration. Its handles stay valid."""
        context, connection = self._context, watch.connection
        try:
            context.gate.check()
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            logger.debug("cannot extend a lease: peer=%s error=%s", connection.peer, error)
            return
        group_ms = context.group_clock.now_ms()
        holder, until_ms = holder_of(f"connection {connection.id}"), group_ms + watch.lease_ms
        lease = Lease(holder, context.config.replica_id, until_ms, [*watch.runs])
        self._propose(RenewLeases(watch.lease_ms, [lease], group_ms), _ignore)

    # --- reports of replicas --------------------------------------------------------------------

    @handles(Code.KEEP_POPPED, at=HandledBy.LEADER, requires=[SERVERS])
    def report(self, connection: Connection, command: Command) -> None:
        """Process a replica's report on which consumers are alive. Idempotent.

        The response is sent when the resulting lease changes are committed.

        Raises:
            DLedgerError: The request was refused.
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
            DLedgerError: The report was refused.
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

    def _commands(self, report: ConsumerReport) -> list[RenewLeases | EndLeases]:
        store, now_ms = self._context.store, self._context.group_clock.now_ms()
        commands: list[RenewLeases | EndLeases] = []
        if report.living:
            until_ms = now_ms + SILENCE_MAX_MS
            leases = [
                Lease(holder_of(living.client_id), report.replica, until_ms, living.runs)
                for living in report.living
            ]
            commands.append(self._renewal(leases))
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

    def _renewal(self, leases: list[Lease]) -> RenewLeases:
        longest_ms = int(self._context.config.timing.hold_max_s * 1000)
        return RenewLeases(longest_ms, leases, self._context.group_clock.now_ms())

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
        leases = all_leases(self._context.store.rows)
        late = [
            Lease(holder, row.seen_by, now_ms + GRACE_MS)
            for holder, row in leases
            if row.until_ms <= now_ms
        ]
        for at in range(0, len(late), HOLDERS_PER_COMMAND_MAX):
            self._propose(self._renewal(late[at : at + HOLDERS_PER_COMMAND_MAX]), _ignore)
        waits_ms = [row.until_ms - now_ms for _, row in leases]
        if waits_ms:
            self._arm(min(GRACE_MS if wait_ms <= 0 else wait_ms for wait_ms in waits_ms))

    def on_stopped_serving(self) -> None:
        """Stop the timers. The next leader takes over the leases."""
        self.close()

    def close(self) -> None:
        """Stop the timers."""
        self._alarm.cancel()
        self._watch_alarm.cancel()
        self._watches.clear()
        self._overdue.clear()

    def _arm(self, wait_ms: int) -> None:
        if self._context.raft.is_serving:
            self._alarm.set(wait_ms)

    def expire(self) -> None:
        """End the leases of consumers that have been silent for too long."""
        self._alarm.cancel()
        now_ms = self._context.group_clock.now_ms()
        leases = all_leases(self._context.store.rows)
        over = [
            EndedLease(holder, row.until_ms) for holder, row in leases if row.until_ms <= now_ms
        ]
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
        if leases:
            self._arm(min(row.until_ms for _, row in leases) - now_ms)

    def _expired(self, error: DLedgerError | None) -> None:
        if error is not None:
            self._context.tasks.health.record_failure("lease-expiry", error)
        self._arm(0 if error is None else _RETRY_MS)


def _loop_ms() -> int:
    return round(1000 * asyncio.get_running_loop().time())


def _ignore(_error: DLedgerError | None) -> None:
    """Ignore the outcome. The next expiry check handles a failure."""
