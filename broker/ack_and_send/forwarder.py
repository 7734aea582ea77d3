"""Forwarding of pending outputs to their broker groups. Runs on the serving leader only.

Each destination has one request in flight, so its outputs keep their order, and one that fails does
not hold up the others. Outputs are deleted only after their broker group has confirmed them, or
by an operator.

A quota may refuse many outputs and still take few. After a failure a request therefore
has one output, and each success doubles that number. The ids make it safe to split a set.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.ack_and_send import older_groups
from broker.ack_and_send.targets import Target, target_for
from broker.ack_and_send.writer import Locations, OutputWriter
from broker.context import BrokerContext
from broker.other_groups import OlderVersionError, OtherGroups, TargetUnavailableError
from broker.replicated import pending_outputs
from broker.replicated.commands import encode_entry
from broker.replicated.pending_outputs import Destination, OutputsForwarded
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from broker.topics.remote_topics import topic_route
from dledger.codes import RequestCode, ResponseCode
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
_PENDING_BYTES_MIN: Final = 8 << 20
_DISK_FRACTION: Final = 16
BATCH_BYTES_MAX: Final = 1 << 20
SCAN_S: Final = 1.0
TIMEOUT_S: Final = 2.0  # below the time after which a consumer repeats its request
_SHARED_SETS_MAX: Final = 64
_CHECK_WAIT_S: Final = 0.2  # short, so that the caller still gets a definite error
_POLL_S: Final = 0.02
_NO_HOST: Final = bytes(8)

Sets = Mapping[Destination, OutputSet]


class OutputRejectedError(RequestError):
    """Another broker group refused an output. The error has that group's response code."""

    def __init__(self, broker_name: str, result: ForwardResult) -> None:
        super().__init__(f"{broker_name} refused an output: {result.reason}")
        self.response_code = ResponseCode(result.code)  # type: ignore[misc]


@dataclass(slots=True)
class _SharedCheck:
    """One request that checks several sets of a destination."""

    sets: list[OutputSet] = field(default_factory=list)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)
    error: DLedgerError | None = None


@dataclass(slots=True)
class _Drain:
    """The state of a destination that has pending outputs.

    Attributes:
        count_max: The number of outputs that the next request may have.
        is_moved: Whether the latest request named other queues than the outputs do.
        stored: The progress of a set that takes several requests, by its number.
        error: Why the latest attempt failed, if it did.
        groups: The consumer groups whose outputs have failed or were refused because of `error`.
        blocked: The number of the oldest set, if a request with just one of its outputs has failed.
        turn: Held during an attempt and during a drop, so that a set has only one of these fates.
        dropped: Ends the pause after a failure.
    """

    count_max: int = OUTPUTS_MAX
    is_moved: bool = False
    stored: dict[int, Locations] = field(default_factory=dict)
    error: DLedgerError | None = None
    groups: set[str] = field(default_factory=set)
    blocked: int | None = None
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    dropped: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class OutputForwarder(Service):
    """Sender of the outputs for other broker groups."""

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
        self._drains: dict[Destination, _Drain] = {}
        self._proposed: Counter[Destination] = Counter()  # sets that may not be applied yet
        self._checks: dict[Destination, _SharedCheck] = {}  # not sent yet
        self._waiters: dict[tuple[Destination, bytes], asyncio.Future[Locations]] = {}  # by mark

    # --- leadership -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start forwarding, including what earlier leaders have left."""
        self.on_stopped_serving()
        self._scanning = self._context.tasks.spawn(self._scan(), TASK)

    def on_stopped_serving(self) -> None:
        """Stop forwarding. The next leader continues."""
        for task in filter(None, (self._scanning, *(each.task for each in self._drains.values()))):
            task.cancel()
        self._scanning = None
        self._drains.clear()

    # --- requests of consumers --------------------------------------------------------------

    async def check(self, sets: Sets) -> None:
        """Raise a definite error unless the outputs' broker groups would accept them now.

        Raises:
            OlderVersionError: One of them cannot receive forwarded outputs.
        """
        for destination, outputs in sets.items():
            if failure := self._failure(destination):
                self._drains[destination].groups.add(outputs.group)
                raise FlowControlError(
                    f"earlier outputs for topic {destination.topic} in {destination.broker_name} "
                    f"are not stored yet: {failure}; see "
                    f"`dledger broker-group blocked-outputs {self._context.config.broker_name}`"
                )
        self._check_pending(list(sets), 0)
        try:
            await asyncio.gather(
                *(self._check(destination, each) for destination, each in sets.items())
            )
        except TargetUnavailableError as error:
            raise FlowControlError(f"the outputs were not accepted: {error}") from error
        except OlderVersionError as error:
            # The client would send these outputs itself, ahead of the pending ones.
            if await self._wait_forwarded(sets, _CHECK_WAIT_S) is not None:
                raise FlowControlError(f"earlier outputs are not stored yet: {error}") from error
            raise

    @contextmanager
    def admit(self, destinations: Sequence[Destination], size_bytes: int) -> Iterator[None]:
        """Admit outputs that are proposed, and applied or given up, before the context ends.

        Raises:
            FlowControlError: They would exceed the limit of pending outputs.
        """
        self._check_pending(destinations, size_bytes)
        self._proposed += Counter(destinations)
        try:
            yield
        finally:
            self._proposed -= Counter(destinations)

    def _check_pending(self, destinations: Sequence[Destination], size_bytes: int) -> None:
        """Raise `FlowControlError` if further outputs would exceed the limit of pending ones.

        A pending output is in the log, the state and any snapshot, and the state's file never
        shrinks. The limit therefore depends on the disk, and counts entries that are not applied.

        An empty destination always takes one set. Otherwise the outputs that one destination
        refuses could block all others, including the consumers that would make room there.
        """
        context = self._context
        if not any(
            each in self._proposed or pending_outputs.oldest(context.store.rows, each) is not None
            for each in destinations
        ):
            return
        share_bytes = max(context.gate.usable_bytes // _DISK_FRACTION, _PENDING_BYTES_MIN)
        limit = min(PENDING_BYTES_MAX, share_bytes)
        pending_bytes = pending_outputs.counts(context.store.rows)[1]
        if size_bytes:
            pending_bytes += max(context.appender.pending_bytes, context.raft.pending_bytes)
        if pending_bytes and pending_bytes + size_bytes >= limit:
            raise FlowControlError(
                f"{limit} bytes of outputs are waiting for other broker groups: see "
                f"the background task {TASK} in `dledger doctor`"
            )

    async def _wait_forwarded(
        self, destinations: Iterable[Destination], timeout_s: float
    ) -> Destination | None:
        """Wait until the sets that are pending now are stored. Return a destination that lags."""
        loop, rows = asyncio.get_running_loop(), self._context.store.rows
        deadline, newest = loop.time() + timeout_s, pending_outputs.counts(rows)[0]
        for destination in destinations:
            while (
                number := pending_outputs.oldest(rows, destination)
            ) is not None and number <= newest:
                if loop.time() >= deadline:
                    return destination
                await asyncio.sleep(_POLL_S)
        return None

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
        if (lagging := await self._wait_forwarded(sets, TIMEOUT_S)) is not None:
            raise self._pending_error(lagging)
        found = await asyncio.gather(
            *(self._find(destination, each) for destination, each in sets.items())
        )
        return dict(zip(sets, found, strict=True))

    async def _find(self, destination: Destination, outputs: OutputSet) -> Locations:
        name = destination.broker_name
        try:
            return await self._call(name, Action.FIND, [outputs])
        except OlderVersionError:
            return await older_groups.find(self._others, name, outputs, TIMEOUT_S)
        except OutputRejectedError as error:
            if error.response_code == ResponseCode.SYSTEM_BUSY:
                raise
        return [None] * len(outputs.outputs)  # it cannot have stored these

    def _pending_error(self, destination: Destination) -> TargetUnavailableError:
        name, topic = destination
        return TargetUnavailableError(
            f"the input is completed, and its outputs for topic {topic} will be stored as soon as "
            f"{name} accepts them: {self._failure(destination) or 'no response'}"
        )

    def _failure(self, destination: Destination) -> DLedgerError | None:
        drain = self._drains.get(destination)
        return None if drain is None else drain.error

    # --- requests of operators --------------------------------------------------------------

    def failing_destination(self, group: str) -> str | None:
        """Return a broker group that fails to store outputs for which a consumer group waits."""
        for destination, drain in self._drains.items():
            if drain.error is not None and group in drain.groups:
                return destination.broker_name
        return None

    def blocked(self) -> list[BlockedOutputs]:
        """Return each set that has been tried by itself, and has failed."""
        found = []
        for destination, drain in sorted(self._drains.items()):
            waiting = pending_outputs.sets(self._context.store.rows, destination)
            for number, each in _first(waiting, 1).items():
                if number != drain.blocked:
                    continue
                left = each.outputs[len(drain.stored.get(number, ())) :]
                named = (decode_properties(output.properties.encode()) for output in left)
                found.append(
                    BlockedOutputs(
                        number=number,
                        broker_name=destination.broker_name,
                        topic=destination.topic,
                        group=each.group,
                        unique_keys=[one.get(Property.UNIQUE_KEY, "") for one in named],
                        reason=str(drain.error),
                    )
                )
        return found

    async def drop(self, number: int) -> bool:
        """Delete a set without forwarding it, if it is blocked; return whether it was."""
        for destination, drain in [*self._drains.items()]:
            if drain.blocked != number:
                continue
            async with drain.turn:  # a request in flight may still store the set
                if drain.blocked != number or self._drains.get(destination) is not drain:
                    return False
                await self._context.raft.submit(encode_entry(OutputsForwarded(destination, number)))
                drain.error = drain.blocked = None
                drain.dropped.set()
            logger.warning(
                "an operator dropped pending outputs: number=%s topic=%s broker=%s",
                number,
                destination.topic,
                destination.broker_name,
            )
            return True
        return False

    # --- destinations -------------------------------------------------------------------------

    async def _scan(self) -> None:
        """Find the outputs for which no request waits, as after a proposal that timed out."""
        while True:
            with self._context.tasks.health.attempt(TASK):
                for destination in pending_outputs.destinations(self._context.store.rows):
                    self._start(destination)
            await asyncio.sleep(SCAN_S)

    def _start(self, destination: Destination) -> None:
        if self._scanning is not None and destination not in self._drains:
            drain = self._drains[destination] = _Drain()
            drain.task = self._context.tasks.spawn(self._drain(destination, drain), TASK)

    async def _drain(self, destination: Destination, drain: _Drain) -> None:
        """Forward a destination's outputs until it is empty."""
        health, instance = (
            self._context.tasks.health,
            f"{destination.topic} in {destination.broker_name}",
        )
        failures = 0
        while True:
            try:
                target = await self._target(destination, is_stale=failures > 0 or drain.is_moved)
                async with drain.turn:
                    if not await self._forward_some(destination, drain, target):
                        break
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                failures, drain.count_max, drain.error = failures + 1, 1, error
                health.record_failure(TASK, error, instance)
                drain.dropped.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(failures * _POLL_S, SCAN_S)):
                        await drain.dropped.wait()
            else:
                failures, drain.count_max = 0, min(2 * drain.count_max, OUTPUTS_MAX)
                drain.error = None
                drain.groups.clear()
                health.record_success(TASK, instance)
        health.record_success(TASK, instance)
        self._drains.pop(destination, None)

    async def _forward_some(self, destination: Destination, drain: _Drain, target: Target) -> bool:
        """Forward a destination's oldest outputs; return whether there were any."""
        raft, stored, count_max = self._context.raft, drain.stored, drain.count_max
        raft.apply_deferred()
        batch = _first(pending_outputs.sets(self._context.store.rows, destination), count_max)
        if not batch:
            return False
        parts = {
            number: replace(each, outputs=each.outputs[len(stored.get(number, ())) :][:count_max])
            for number, each in batch.items()
        }
        placed = [target.place(each) for each in parts.values()]
        name = target.broker_name
        drain.is_moved = name != destination.broker_name or placed != [*parts.values()]
        try:
            located = iter(await self._store(name, destination.topic, placed))
        except DLedgerError:
            drain.groups.update(each.group for each in placed)
            if sum(len(each.outputs) for each in placed) == 1:
                drain.blocked = min(batch)
            raise
        drain.blocked = None
        for number, each in batch.items():
            locations = [*stored.get(number, ()), *islice(located, len(parts[number].outputs))]
            stored.clear()
            if len(locations) < len(each.outputs):  # such a set is alone in its batch
                stored[number] = locations
                return True
            if waiter := self._waiters.pop((destination, each.mark), None):
                waiter.set_result(locations)
        forwarded = OutputsForwarded(destination, max(batch), self._context.clock.wall_ms())
        await raft.submit(encode_entry(forwarded))
        return True

    async def _target(self, destination: Destination, *, is_stale: bool) -> Target:
        """Return where to store outputs. `is_stale` says that their own queues may be gone."""
        if not is_stale:
            return Target(destination.broker_name)
        nameservers = self._context.config.nameservers
        route = await topic_route(self._client, nameservers, destination.topic, own_addresses=True)
        return target_for(destination.broker_name, route)

    async def _store(self, name: str, topic: str, sets: list[OutputSet]) -> Locations:
        with suppress(OlderVersionError):
            return await self._call(name, Action.STORE, sets)
        route = await topic_route(self._client, self._context.config.nameservers, topic)
        return await older_groups.store(self._client, name, route, sets, TIMEOUT_S)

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
