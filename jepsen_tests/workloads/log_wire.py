"""Log workload (W1) using raw remoting requests, sent to leaders and followers alike.

Followers forward appends to the leader. Length queries go through the leader's read barrier,
whichever replica receives them. Pulls return the state that the addressed replica has applied.
"""

from __future__ import annotations

import asyncio
import random

from dledger.errors import DLedgerError
from jepsen_tests.history import Append, Read, queue_name
from jepsen_tests.workloads.bodies import body_of
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.raw_client import WireClient
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns, status_of

PULL_COUNT = 32
_LENGTH_SHARE = 0.35
_STAY = 0.9
_BACKOFF_S = 0.02


async def run_log_wire(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run until `stopping` is set."""
    wire = WireClient(plan.replicas, group=plan.group, timeout_s=plan.timeout_s)
    try:
        async with asyncio.TaskGroup() as tasks:
            for number in range(plan.processes):
                rng = random.Random(f"{plan.seed}-wire-{number}")
                pacer = Pacer(plan.rate / plan.processes, rng, stopping)
                tasks.create_task(_WireProcess(plan, recorder, wire, rng).run(pacer))
    finally:
        await wire.close()


class _WireProcess:
    def __init__(
        self, plan: WorkerPlan, recorder: Recorder, wire: WireClient, rng: random.Random
    ) -> None:
        self._plan = plan
        self._recorder = recorder
        self._wire = wire
        self._rng = rng
        self._process = Process(recorder)
        self._node = rng.choice(sorted(plan.replicas))
        self._forward = rng.random() < 0.5
        self._positions: dict[tuple[str, int], int] = {}
        self._lost: dict[str, int] = {}

    async def run(self, pacer: Pacer) -> None:
        while await pacer.wait_next():
            if self._rng.random() > _STAY:
                self._choose_node()
            broker = self._node.rpartition("-")[0]
            queue_id = self._rng.randrange(self._plan.queue_count)
            kind = self._rng.random()
            if kind < self._plan.append_share:
                action = self._append(broker, queue_id)
            elif self._rng.random() < _LENGTH_SHARE:
                action = self._length(broker, queue_id)
            else:
                action = self._read(broker, queue_id)
            if not await action:
                self._choose_node()
                await pacer.back_off(_BACKOFF_S)

    def _choose_node(self) -> None:
        self._node = self._rng.choice(sorted(self._plan.replicas))
        self._forward = self._rng.random() < 0.5

    async def _append(self, broker: str, queue_id: int) -> bool:
        plan, process = self._plan, self._process
        value = process.new_value()
        record = Append(
            process=process.number,
            queue=queue_name(plan.topic, broker, queue_id),
            value=value,
            inv=now_ns(),
            ret=0,
            status="ok",
            node=self._node,
        )
        try:
            body = body_of(value, plan.body_bytes)
            offset, _ = await self._wire.send(
                self._node, broker, plan.topic, queue_id, body, forward=self._forward
            )
            record.ret = now_ns()
            record.offset = offset
        except DLedgerError as error:
            record.ret = now_ns()
            record.status, record.error = status_of(error), describe_error(error)
        self._recorder.note("append", record.status, record)
        if record.status == "info":
            process.crashed()
        return record.status == "ok"

    async def _length(self, broker: str, queue_id: int) -> bool:
        record = self._read_record(broker, queue_id, 0, 0)
        try:
            record.end = await self._wire.length(self._node, self._plan.topic, queue_id)
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        return self._complete("length", record)

    async def _read(self, broker: str, queue_id: int) -> bool:
        key = (broker, queue_id)
        lost = self._wire.connections_lost(self._node)
        if lost != self._lost.setdefault(self._node, lost):
            # A restarted replica may briefly have a shorter log, so start a new session.
            self._lost[self._node] = lost
            self._process.crashed()
        start = self._positions.get(key, 0)
        if start and self._rng.random() < 0.1:
            start = self._rng.randrange(start)
        record = self._read_record(broker, queue_id, start, PULL_COUNT)
        record.eventual = True
        try:
            found = await self._wire.pull(self._node, self._plan.topic, queue_id, start, PULL_COUNT)
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        else:
            record.values = found.values
            if found.offsets or found.offset_max != start:
                # Otherwise the end is unknown: a lagging replica echoes the requested offset.
                record.end = found.offset_max
            if found.offsets:
                first = record.first = found.offsets[0]
                if found.offsets != list(range(first, first + len(found.offsets))):
                    record.offsets = found.offsets
                self._positions[key] = max(self._positions.get(key, 0), found.offsets[-1] + 1)
            elif start < found.offset_min:
                # Deleted by retention: continue at the min offset.
                record.out_of_range, record.low = True, found.offset_min
                self._positions[key] = max(self._positions.get(key, 0), found.offset_min)
        return self._complete("read", record)

    def _read_record(self, broker: str, queue_id: int, start: int, count: int) -> Read:
        return Read(
            process=self._process.number,
            queue=queue_name(self._plan.topic, broker, queue_id),
            inv=now_ns(),
            ret=0,
            status="ok",
            start=start,
            max=count,
            node=self._node,
        )

    def _complete(self, kind: str, record: Read) -> bool:
        record.ret = now_ns()
        self._recorder.note(kind, record.status, record)
        if record.status == "info":
            self._process.crashed()
        return record.status == "ok"
