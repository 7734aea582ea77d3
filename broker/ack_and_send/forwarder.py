"""Forwarding of pending outputs to their broker groups. Runs on the serving leader only.

Each destination has one request in flight, so its outputs keep their order, and one that fails does
not hold up the others. Outputs are deleted only after their broker group has confirmed them, or
by an operator.

A limit or a quota may refuse many outputs and still take few. After a failure a request therefore
has one output, and each success doubles that number. The ids make it safe to split a set.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.ack_and_send.writer import Locations, OutputWriter
from broker.context import BrokerContext
from broker.other_groups import OlderVersionError, OtherGroups, TargetUnavailableError
from broker.replicated import pending_outputs
from broker.replicated.commands import encode_entry
from broker.replicated.pending_outputs import Destination, OutputsForwarded
from broker.task_health import FATAL_ERRORS
from broker.topics.remote_topics import topic_route
from dledger.codes import Permission, RequestCode, ResponseCode
from dledger.errors import DLedgerError, FlowControlError, RequestError
from dledger.message import Property, decode_properties
from dledger.remoting.bodies.dedup import (
    OUTPUTS_MAX,
    Action,
    BlockedOutputs,
    ForwardOutputs,
    ForwardResult,
    OutputSet,
)
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.client import RemotingClient

logger = logging.getLogger(__name__)

TASK: Final = "output-forwarding"
PENDING_BYTES_MAX: Final = 256 << 20
BATCH_BYTES_MAX: Final = 1 << 20
SCAN_S: Final = 1.0
TIMEOUT_S: Final = 2.0  # below the time after which a consumer repeats its request
_SHARED_SETS_MAX: Final = 64
_POLL_S: Final = 0.02
_NO_HOST: Final = bytes(8)

Sets = Mapping[Destination, OutputSet]


class OutputRejectedError(RequestError):
    """Another broker group rejected an output. The error has that group's response code."""

    def __init__(self, broker_name: str, result: ForwardResult) -> None:
        super().__init__(f"{broker_name} rejected an output: {result.reason}")
        self.response_code = ResponseCode(result.code)  # type: ignore[misc]


@dataclass(slots=True)
class _SharedCheck:
    """One request that checks several sets of a destination."""

    sets: list[OutputSet] = field(default_factory=list)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)
    error: DLedgerError | None = None


class OutputForwarder:
    """Sender of the outputs for other broker groups. Implements `RaftListener`."""

    def __init__(
        self,
        context: BrokerContext,
        writer: OutputWriter,
        others: OtherGroups,
        client: RemotingClient,
    ) -> None:
        self._context = context
        self._writer = writer
        self._others = others
        self._client = client
        self._scanning: asyncio.Task[None] | None = None
        self._draining: dict[Destination, asyncio.Task[None]] = {}
        self._failures: dict[Destination, DLedgerError] = {}
        self._checks: dict[Destination, _SharedCheck] = {}  # not sent yet
        self._waiters: dict[tuple[Destination, bytes], asyncio.Future[Locations]] = {}  # by mark
        context.raft.add_listener(self)

    # --- leadership -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start forwarding, including what earlier leaders have left."""
        self.on_stopped_serving()
        self._scanning = self._context.tasks.spawn(self._scan(), TASK)

    def on_stopped_serving(self) -> None:
        """Stop forwarding. The next leader continues."""
        for task in filter(None, (self._scanning, *self._draining.values())):
            task.cancel()
        self._scanning = None
        self._draining.clear()
        self._failures.clear()

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Ignore this Raft event: which replica is the leader does not matter here."""

    # --- requests of consumers --------------------------------------------------------------

    async def check(self, sets: Sets) -> None:
        """Raise a definite error unless the outputs' broker groups would accept them now.

        Raises:
            OlderVersionError: One of them cannot receive forwarded outputs.
        """
        for destination in sets:
            if destination in self._failures:
                raise FlowControlError(
                    f"earlier outputs for topic {destination.topic} in {destination.broker_name} "
                    f"are not stored yet: {self._failures[destination]}; see "
                    f"`dledger broker-group blocked-outputs {self._context.config.broker_name}`"
                )
        if pending_outputs.counts(self._context.store.rows)[1] >= PENDING_BYTES_MAX:
            raise FlowControlError(
                f"{PENDING_BYTES_MAX} bytes of outputs are waiting for other broker groups: see "
                f"the background task {TASK} in `dledger doctor`"
            )
        try:
            await asyncio.gather(
                *(self._check(destination, each) for destination, each in sets.items())
            )
        except TargetUnavailableError as error:
            raise FlowControlError(f"the outputs were not accepted: {error}") from error

    async def _check(self, destination: Destination, outputs: OutputSet) -> None:
        """Check a set. Small sets of one loop iteration share a request, unless that fails."""
        size_bytes = sum(each.size_bytes for each in outputs.outputs)
        is_small = size_bytes <= BATCH_BYTES_MAX // _SHARED_SETS_MAX
        shared = self._checks.get(destination)
        if is_small and shared is None:
            shared = self._checks[destination] = _SharedCheck()
            self._context.tasks.spawn(self._run_shared(destination, shared), TASK)
        if is_small and shared is not None and len(shared.sets) < _SHARED_SETS_MAX:
            shared.sets.append(outputs)
            await shared.has_ended.wait()
            if shared.error is None:
                return
            if len(shared.sets) == 1 or not isinstance(shared.error, OutputRejectedError):
                raise shared.error
        await self._call(destination.broker_name, Action.CHECK, [outputs])

    async def _run_shared(self, destination: Destination, shared: _SharedCheck) -> None:
        del self._checks[destination]
        try:
            await self._call(destination.broker_name, Action.CHECK, shared.sets)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            shared.error = error
        shared.has_ended.set()

    async def forward(self, sets: Sets) -> dict[Destination, Locations]:
        """Wait until sets that have just become pending are stored, and return their locations.

        Raises:
            TargetUnavailableError: They are still pending.
        """
        loop = asyncio.get_running_loop()
        waiters = {
            (destination, each.mark): loop.create_future() for destination, each in sets.items()
        }
        self._waiters.update(waiters)
        try:
            for destination in sets:
                self._start(destination)
            await asyncio.wait(waiters.values(), timeout=TIMEOUT_S)
        finally:
            for key in waiters:
                self._waiters.pop(key, None)
        for (destination, _), waiter in waiters.items():
            if not waiter.done():
                raise self._pending_error(destination)
        return {destination: waiter.result() for (destination, _), waiter in waiters.items()}

    async def find(self, sets: Sets) -> dict[Destination, Locations]:
        """Return where the outputs of a completed input are, once none of them is pending.

        Raises:
            TargetUnavailableError: They may still be pending, or a broker group did not respond.
        """
        loop, rows = asyncio.get_running_loop(), self._context.store.rows
        deadline, newest = loop.time() + TIMEOUT_S, pending_outputs.counts(rows)[0]
        for destination in sets:
            while (
                number := pending_outputs.oldest(rows, destination)
            ) is not None and number <= newest:
                if loop.time() >= deadline:
                    raise self._pending_error(destination)
                await asyncio.sleep(_POLL_S)
        found = await asyncio.gather(
            *(self._find(destination, each) for destination, each in sets.items())
        )
        return dict(zip(sets, found, strict=True))

    async def _find(self, destination: Destination, outputs: OutputSet) -> Locations:
        try:
            return await self._call(destination.broker_name, Action.FIND, [outputs])
        except (OlderVersionError, OutputRejectedError) as error:
            if error.response_code == ResponseCode.SYSTEM_BUSY:
                raise
            return [None] * len(outputs.outputs)  # it cannot have stored these

    def _pending_error(self, destination: Destination) -> TargetUnavailableError:
        name, topic = destination
        return TargetUnavailableError(
            f"the input is completed, and its outputs for topic {topic} will be stored as soon as "
            f"{name} accepts them: {self._failures.get(destination, 'no response')}"
        )

    # --- requests of operators --------------------------------------------------------------

    def blocked(self) -> list[BlockedOutputs]:
        """Return the oldest set of each destination whose latest request has failed."""
        found = []
        for destination, error in sorted(self._failures.items()):
            waiting = pending_outputs.sets(self._context.store.rows, destination)
            for number, each in _first(waiting, 1).items():
                named = (decode_properties(output.properties.encode()) for output in each.outputs)
                found.append(
                    BlockedOutputs(
                        number=number,
                        broker_name=destination.broker_name,
                        topic=destination.topic,
                        group=each.group,
                        unique_keys=[one.get(Property.UNIQUE_KEY, "") for one in named],
                        reason=str(error),
                    )
                )
        return found

    async def drop(self, number: int) -> None:
        """Delete a set without forwarding it, if it is the oldest of its destination."""
        rows = self._context.store.rows
        for destination in [*pending_outputs.destinations(rows)]:
            if pending_outputs.oldest(rows, destination) == number:
                await self._context.raft.submit(encode_entry(OutputsForwarded(destination, number)))
                logger.warning(
                    "an operator dropped pending outputs: number=%s topic=%s broker=%s",
                    number,
                    destination.topic,
                    destination.broker_name,
                )

    # --- destinations -------------------------------------------------------------------------

    async def _scan(self) -> None:
        """Find the outputs for which no request waits, as after a proposal that timed out."""
        while True:
            with self._context.tasks.health.attempt(TASK):
                for destination in pending_outputs.destinations(self._context.store.rows):
                    self._start(destination)
            await asyncio.sleep(SCAN_S)

    def _start(self, destination: Destination) -> None:
        if self._scanning is not None and destination not in self._draining:
            self._draining[destination] = self._context.tasks.spawn(self._drain(destination), TASK)

    async def _drain(self, destination: Destination) -> None:
        """Forward a destination's outputs until it is empty."""
        health, instance = (
            self._context.tasks.health,
            f"{destination.topic} in {destination.broker_name}",
        )
        target, failures, count_max = destination.broker_name, 0, OUTPUTS_MAX
        stored: dict[int, Locations] = {}
        while True:
            try:
                if not await self._forward_some(destination, target, count_max, stored):
                    break
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                failures, count_max = failures + 1, 1
                self._failures[destination] = error
                health.record_failure(TASK, error, instance)
                await asyncio.sleep(min(failures * _POLL_S, SCAN_S))
                target = await self._target(destination)
            else:
                failures, count_max = 0, min(2 * count_max, OUTPUTS_MAX)
                self._failures.pop(destination, None)
                health.record_success(TASK, instance)
        self._failures.pop(destination, None)
        health.record_success(TASK, instance)
        self._draining.pop(destination, None)

    async def _forward_some(
        self, destination: Destination, target: str, count_max: int, stored: dict[int, Locations]
    ) -> bool:
        """Forward a destination's oldest outputs; return whether there were any.

        `stored` keeps the progress of a set that takes several requests, by its number.
        """
        raft = self._context.raft
        raft.apply_deferred()
        batch = _first(pending_outputs.sets(self._context.store.rows, destination), count_max)
        if not batch:
            return False
        parts = {
            number: replace(each, outputs=each.outputs[len(stored.get(number, ())) :][:count_max])
            for number, each in batch.items()
        }
        located = iter(await self._call(target, Action.STORE, [*parts.values()]))
        for number, each in batch.items():
            locations = [*stored.get(number, ()), *islice(located, len(parts[number].outputs))]
            stored.clear()
            if len(locations) < len(each.outputs):  # such a set is alone in its batch
                stored[number] = locations
                return True
            if waiter := self._waiters.pop((destination, each.mark), None):
                waiter.set_result(locations)
        await raft.submit(encode_entry(OutputsForwarded(destination, max(batch))))
        return True

    async def _target(self, destination: Destination) -> str:
        """Return the destination's broker group, or another if only others still accept the topic.

        That is safe even if the former is merely down: it became a peer of the topic
        when it was asked about the outputs, so no other stores their ids without its response.
        """
        route = await topic_route(self._client, self._context.config.nameservers, destination.topic)
        names = [
            queues.broker_name
            for queues in ([] if route is None else route.queue_datas)
            if queues.write_queue_count and queues.permission & Permission.WRITE
        ]
        return (
            destination.broker_name if destination.broker_name in names or not names else min(names)
        )

    async def _call(self, name: str, action: Action, sets: list[OutputSet]) -> Locations:
        request = ForwardOutputs(action, sets)
        if name == self._context.config.broker_name:
            return await self._writer.receive(request, _NO_HOST)
        code = RequestCode.FORWARD_OUTPUTS
        body = await self._others.call(name, code, request, timeout_s=TIMEOUT_S)
        result = decode_body(body, ForwardResult)
        if result.code:
            raise OutputRejectedError(name, result)
        return result.outputs


def _first(sets: Iterable[tuple[int, bytes]], count_max: int) -> dict[int, OutputSet]:
    """Return the sets for one request by number: at least one, if there is any."""
    batch: dict[int, OutputSet] = {}
    count = size_bytes = 0
    for number, data in sets:
        each = decode_body(data, OutputSet)
        count += len(each.outputs)
        size_bytes += len(data)
        if batch and (count > count_max or size_bytes > BATCH_BYTES_MAX):
            break
        batch[number] = each
    return batch
