"""Clients that contend for queue locks with LOCK_BATCH_MQ and UNLOCK_BATCH_MQ (W7).

Each operation is a single request without retries, so it has one outcome. The cost of the
linearizability search grows quickly with the number of operations, especially indeterminate
operations, so the clients regularly move on to a new lock.
"""

from __future__ import annotations

import asyncio
import random

from dledger.client.cluster.session import ClientSession
from dledger.client.config import nameserver_addresses
from dledger.clock import SystemClock
from dledger.codes import EXT_NO_FORWARD, RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from dledger.remoting.bodies.clients import LockBatchBody, decode_locked_queues, encode_lock_batch
from dledger.remoting.error_responses import response_error
from jepsen_tests.history import Call
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns, status_of

LOCK_SERIES = 6
OWNERS = 3
_OPERATIONS_MAX = 120
_UNKNOWN_MAX = 3
_HOLD_S = 0.02
_RENEWS = 0.3
_BACKOFF_S = 0.02


async def run_locks(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run until `stopping` is set."""
    async with asyncio.TaskGroup() as tasks:
        for number in range(LOCK_SERIES):
            series = _LockSeries(f"{plan.consumers}-locks-{number}", number)
            for place in range(OWNERS):
                rng = random.Random(f"{plan.seed}-locks-{number}-{place}")
                pacer = Pacer(plan.rate / (LOCK_SERIES * OWNERS), rng, stopping)
                tasks.create_task(_Owner(plan, recorder, series, rng).run(pacer))


class _LockSeries:
    """A sequence of locks that a set of owners contends for, one lock at a time."""

    def __init__(self, name: str, place: int) -> None:
        self._name = name
        self.place = place  # selects the queue
        self._number = 0
        self._operations = 0
        self._unknown = 0

    @property
    def group(self) -> str:
        """The consumer group that names the current lock."""
        return f"{self._name}-{self._number}"

    def count(self, *, unknown: bool) -> None:
        """Count an operation, and advance to the next lock when a limit is reached."""
        self._operations += 1
        self._unknown += unknown
        if self._operations >= _OPERATIONS_MAX or self._unknown >= _UNKNOWN_MAX:
            self._number += 1
            self._operations = self._unknown = 0


class _Owner:
    """A client that repeatedly acquires the lock, holds it briefly and releases it."""

    def __init__(
        self, plan: WorkerPlan, recorder: Recorder, series: _LockSeries, rng: random.Random
    ) -> None:
        self._plan = plan
        self._recorder = recorder
        self._series = series
        self._rng = rng
        self._process = Process(recorder)
        self._session = ClientSession(
            session_config(plan), nameserver_addresses(plan.nameserver), SystemClock()
        )

    async def run(self, pacer: Pacer) -> None:
        await self._session.start()
        try:
            route = await self._session.route(self._plan.topic)
            queue = route.subscribe_queues[self._series.place % len(route.subscribe_queues)]
            while await pacer.wait_next():
                group = self._series.group
                if await self._lock(group, queue):
                    await pacer.back_off(self._rng.uniform(0, _HOLD_S))
                    if self._rng.random() < _RENEWS:
                        await self._lock(group, queue)
                    await self._unlock(group, queue)
                else:
                    await pacer.back_off(_BACKOFF_S)
        finally:
            await self._session.close()

    async def _lock(self, group: str, queue: MessageQueue) -> bool:
        record = self._record("lock", group, queue)
        try:
            held = decode_locked_queues(
                await self._request(RequestCode.LOCK_BATCH_MQ, group, queue)
            )
            record.result = queue in held
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        self._complete(record)
        return record.result is True

    async def _unlock(self, group: str, queue: MessageQueue) -> None:
        record = self._record("unlock", group, queue)
        try:
            await self._request(RequestCode.UNLOCK_BATCH_MQ, group, queue)
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        self._complete(record)

    async def _request(self, code: RequestCode, group: str, queue: MessageQueue) -> bytes:
        """Send one request, without retries, and return the response body."""
        session, broker = self._session, queue.broker_name
        timeout_s = self._plan.timeout_s
        deadline = asyncio.get_running_loop().time() + timeout_s
        body = encode_lock_batch(
            LockBatchBody(consumer_group=group, client_id=session.client_id, queues=[queue])
        )
        address = await session.leader(broker, deadline)
        try:
            response = await session.request_leader(
                broker, address, code, {EXT_NO_FORWARD: "1"}, body, timeout_s=timeout_s
            )
        except DLedgerError as error:
            session.record_failure(broker, address, error)
            raise
        session.record_response(broker, address, response)
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, address)
        return response.body

    def _record(self, f: str, group: str, queue: MessageQueue) -> Call:
        return Call(
            process=self._process.number,
            model="queue_lock",
            object=f"{group} on {queue.broker_name}/{queue.queue_id}",
            f=f,
            args=[self._session.client_id],
            inv=now_ns(),
            ret=0,
            status="ok",
        )

    def _complete(self, record: Call) -> None:
        record.ret = now_ns()
        self._recorder.note(record.f, record.status, record)
        self._series.count(unknown=record.status == "info")
        if record.status == "info":
            self._process.crashed()
