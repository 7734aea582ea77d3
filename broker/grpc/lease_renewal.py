"""Lease renewal for the 5.x push consumers connected to this replica.

A lease keeps a delivered message invisible to other consumers. Push consumers rely on the broker to
extend their leases while they process the messages. Each replica reports its connected consumers to
the leader, which extends their leases (`broker.pop.leases`) as long as they are reported alive.

A "run" is the range of messages that one pop request took from one queue.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol

from broker.context import BrokerContext
from broker.pop.leases import (
    ConsumerReport,
    DisconnectedConsumer,
    LiveConsumer,
    PopLeases,
    encode_report,
)
from broker.replicated.pop_leases import (
    HOLDERS_PER_COMMAND_MAX,
    RUNS_PER_COMMAND_MAX,
    LeasedRun,
    holder_of,
    leased_row,
)
from broker.replicated.pop_table import runs_of_holder
from broker.tasks import await_callback
from dledger.codes import EXT_NO_FORWARD, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import LeadershipLostError, NotLeaderError
from dledger.remoting.client import RemotingClient

_TASK: Final = "grpc-consumers"
CHECK_INTERVAL_S: Final = 1.0
# A message still unacked after this time is assumed to have arrived and to be in processing.
ARRIVAL_S: Final = 1.0
# Interval between reports of a consumer that still has leases.
RENEW_S: Final = 15.0
# A consumer that has not reconnected within this time is considered gone.
RECONNECT_GRACE_S: Final = 5.0
EXPIRY_S: Final = 60.0
CONSUMERS_MAX: Final = 65_536
REPORT_TIMEOUT_S: Final = 3.0


class RespondedCall(Protocol):
    """A call whose response has been written. Implemented by `dledger.grpc.calls.Call`."""

    @property
    def unwritten_bytes(self) -> int:
        """The number of response bytes not yet sent."""
        ...


class _InTransit(NamedTuple):
    """Messages written to a consumer's connection but not yet reported as received."""

    delivered_s: float
    call: RespondedCall
    runs: Sequence[LeasedRun]


@dataclass(slots=True)
class _Consumer:
    """The state of one push consumer.

    Attributes:
        connection: The connection on which the consumer was last seen.
        seen_s: When it was last seen.
        lost_s: When that connection was lost; None while it is open.
        reported_s: When it was last reported to the leader, or found to have no leases.
        in_transit: Deliveries not yet reported to the leader as received.
    """

    connection: object
    seen_s: float
    lost_s: float | None = None
    reported_s: float = -math.inf
    in_transit: list[_InTransit] = field(default_factory=list)


class LiveConsumers:
    """The table of live push consumers. No I/O; all times are from one monotonic clock."""

    def __init__(
        self, has_leases: Callable[[str], bool], is_unacked: Callable[[LeasedRun], bool]
    ) -> None:
        """Create an empty table.

        Args:
            has_leases: Returns whether the client with the given id has leases on messages.
            is_unacked: Returns whether a run (messages popped together from one queue) still has
                unacked messages.
        """
        self._has_leases = has_leases
        self._is_unacked = is_unacked
        self._consumers: dict[str, _Consumer] = {}
        self._ids_of: dict[object, set[str]] = {}  # client ids by their latest connection
        self._gone: dict[str, DisconnectedConsumer] = {}
        self._returned: list[LeasedRun] = []

    def __len__(self) -> int:
        return len(self._consumers) + len(self._gone) + len(self._returned)

    def seen(self, client_id: str, connection: object, now_s: float, *, is_push: bool) -> None:
        """Record activity of a client. An unknown client is added only if `is_push` is set."""
        consumer = self._consumers.get(client_id)
        if consumer is None:
            if is_push and client_id and len(self._consumers) < CONSUMERS_MAX:
                self._gone.pop(client_id, None)
                self._consumers[client_id] = _Consumer(connection, now_s)
                self._ids_of.setdefault(connection, set()).add(client_id)
            return
        if consumer.lost_s is not None:
            # The last messages on the old connection may not have arrived. Do not renew them: they
            # are redelivered when their lease expires.
            consumer.in_transit.clear()
            consumer.lost_s = None
        if consumer.connection is not connection:
            self._leave_connection(client_id, consumer)
            consumer.connection = connection
            self._ids_of.setdefault(connection, set()).add(client_id)
        consumer.seen_s = now_s

    def record_delivered(
        self, client_id: str, call: RespondedCall, runs: Sequence[LeasedRun], now_s: float
    ) -> None:
        """Record messages that were written to a consumer."""
        consumer = self._consumers.get(client_id)
        if consumer is not None and consumer.lost_s is None:
            consumer.in_transit.append(_InTransit(now_s, call, runs))

    def record_undelivered(self, runs: Sequence[LeasedRun], client_id: str = "") -> None:
        """Record popped messages that did not reach their consumer."""
        consumer = self._consumers.get(client_id)
        if consumer is not None:
            consumer.in_transit = [a for a in consumer.in_transit if a.runs is not runs]
        if len(self._returned) < RUNS_PER_COMMAND_MAX:
            self._returned.extend(runs)

    def left(self, client_id: str) -> None:
        """Record that a consumer has terminated."""
        if client_id in self._consumers:
            self._end(client_id, is_certain=True)

    def connection_lost(self, connection: object, now_s: float) -> None:
        """Record that a connection was lost."""
        for client_id in self._ids_of.pop(connection, ()):
            self._consumers[client_id].lost_s = now_s

    def report(self, replica: str, now_s: float) -> ConsumerReport | None:
        """Build the next report to the leader; return None if there is nothing to report.

        The report lists live consumers, disconnected consumers and undelivered messages.
        """
        for client_id, consumer in list(self._consumers.items()):
            lost_s = consumer.lost_s
            if lost_s is not None and now_s >= lost_s + RECONNECT_GRACE_S:
                self._end(client_id, is_certain=False)
            elif now_s >= consumer.seen_s + EXPIRY_S:
                self._forget(client_id)  # its leases have already expired on the leader
        living: list[LiveConsumer] = []
        for client_id, consumer in self._consumers.items():
            if len(living) < HOLDERS_PER_COMMAND_MAX and consumer.lost_s is None:
                runs = self._arrived_runs(consumer, now_s)
                is_due = consumer.seen_s > consumer.reported_s + RENEW_S
                if runs or (is_due and self._has_leases(client_id)):
                    living.append(LiveConsumer(client_id, runs))
                elif is_due:
                    consumer.reported_s = now_s
        gone = list(self._gone.values())[:HOLDERS_PER_COMMAND_MAX]
        returned = self._returned[:RUNS_PER_COMMAND_MAX]
        if not living and not gone and not returned:
            return None
        return ConsumerReport(replica, living, gone, returned)

    def reported(self, report: ConsumerReport, now_s: float) -> None:
        """Record that the leader has accepted a report."""
        for living in report.living:
            consumer = self._consumers.get(living.client_id)
            if consumer is not None:
                consumer.reported_s = now_s
                known = set(living.runs)
                consumer.in_transit = [a for a in consumer.in_transit if known.isdisjoint(a.runs)]
        for gone in report.gone:
            self._gone.pop(gone.client_id, None)
        del self._returned[: len(report.returned)]

    def _arrived_runs(self, consumer: _Consumer, now_s: float) -> list[LeasedRun]:
        """Return the runs (ranges of popped messages) that reached a consumer and are unacked.

        Stop tracking runs that are fully acked.
        """
        arrived: list[LeasedRun] = []
        in_transit = []
        for each in consumer.in_transit:
            if now_s < each.delivered_s + ARRIVAL_S:
                in_transit.append(each)
                continue
            runs = [run for run in each.runs if self._is_unacked(run)]
            if not runs:
                continue
            in_transit.append(each._replace(runs=runs))
            if not each.call.unwritten_bytes and len(arrived) < RUNS_PER_COMMAND_MAX:
                arrived.extend(runs)
        consumer.in_transit = in_transit
        return arrived

    def _end(self, client_id: str, *, is_certain: bool) -> None:
        self._gone[client_id] = DisconnectedConsumer(client_id, is_certain)
        for each in self._forget(client_id).in_transit:
            self.record_undelivered(each.runs)

    def _forget(self, client_id: str) -> _Consumer:
        consumer = self._consumers.pop(client_id)
        self._leave_connection(client_id, consumer)
        return consumer

    def _leave_connection(self, client_id: str, consumer: _Consumer) -> None:
        ids = self._ids_of.get(consumer.connection)
        if ids is not None:
            ids.discard(client_id)
            if not ids:
                del self._ids_of[consumer.connection]


class LeaseReporter:
    """Reporter that tells the leader which of this replica's push consumers are alive.

    The leader renews the leases of those consumers. Call on the event loop.
    """

    def __init__(self, context: BrokerContext, leases: PopLeases, client: RemotingClient) -> None:
        self._context = context
        self._leases = leases
        self._client = client
        self._consumers = LiveConsumers(self._has_leases, self._is_unacked)
        self._is_running = False

    def seen(self, client_id: str, connection: object, *, is_push: bool = False) -> None:
        """Record activity of a client. Only push consumers are tracked."""
        self._consumers.seen(client_id, connection, self._now_s(), is_push=is_push)
        self._begin()

    def record_delivered(
        self, client_id: str, call: RespondedCall, runs: Sequence[LeasedRun]
    ) -> None:
        """Record messages sent to a push consumer, so that the leader renews their leases."""
        self._consumers.record_delivered(client_id, call, runs, self._now_s())

    def record_undelivered(self, runs: Sequence[LeasedRun], client_id: str = "") -> None:
        """Schedule early redelivery of messages that did not reach their consumer."""
        self._consumers.record_undelivered(runs, client_id)
        self._begin()

    def left(self, client_id: str) -> None:
        """Record that a consumer has terminated."""
        self._consumers.left(client_id)

    def connection_lost(self, connection: object) -> None:
        """Record that a connection was lost."""
        self._consumers.connection_lost(connection, self._now_s())

    # --- internals ------------------------------------------------------------------------------

    def _begin(self) -> None:
        if not self._is_running and len(self._consumers):
            self._is_running = True
            self._context.tasks.spawn(self._run(), _TASK)

    async def _run(self) -> None:
        replica, health = self._context.config.replica_id, self._context.tasks.health
        while len(self._consumers):
            await asyncio.sleep(CHECK_INTERVAL_S)
            now_s = self._now_s()
            report = self._consumers.report(replica, now_s)
            if report is None:
                continue
            with health.attempt(_TASK):
                await self._send(report)
                self._consumers.reported(report, now_s)
        health.record_success(_TASK)
        self._is_running = False

    async def _send(self, report: ConsumerReport) -> None:
        raft = self._context.raft
        if raft.is_serving:
            if error := await await_callback(partial(self._leases.take, report)):
                raise error
            return
        leader_id = raft.leader_id
        is_elsewhere = leader_id not in (None, self._context.config.replica_id)
        address = self._context.address_of(leader_id) if is_elsewhere else None
        if address is None:
            raise NotLeaderError(leader_id, raft.term)
        call = await self._client.request(
            address,
            Code.KEEP_POPPED,
            {EXT_NO_FORWARD: "1"},
            encode_report(report),
            REPORT_TIMEOUT_S,
        )
        if call.code != ResponseCode.SUCCESS:
            raise LeadershipLostError(call.remark)

    def _has_leases(self, client_id: str) -> bool:
        return bool(runs_of_holder(self._context.store.rows, holder_of(client_id), limit=1))

    def _is_unacked(self, run: LeasedRun) -> bool:
        return leased_row(self._context.store, run) is not None

    def _now_s(self) -> float:
        return self._context.clock.monotonic()
