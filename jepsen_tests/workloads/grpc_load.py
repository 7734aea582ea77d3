"""gRPC producers and consumers that behave like RocketMQ 5.x clients (workload GRPC).

Producers retry unacknowledged sends with the same message id. Push consumers rely on the broker to
renew their leases and are occasionally slow; simple consumers request a fixed invisible duration.
Both kinds crash periodically. Failed messages are redelivered.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import Final

from google.protobuf.message import Message

from dledger.client.config import PullConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.errors import DLedgerError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code, Encoding, MessageType
from jepsen_tests.history import Deliver, Done, Group, Revoke, Send, queue_name
from jepsen_tests.workloads.bodies import body_of, value_of
from jepsen_tests.workloads.group_consume import is_complete
from jepsen_tests.workloads.grpc_calls import GrpcCaller, GrpcEndpoints
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns

_SENDERS: Final = 20
_ATTEMPTS: Final = 3  # as in the official clients
_BACKOFF_S: Final = 0.05
_PUSH, _SIMPLE = 4, 2
_BATCH: Final = 16
_POLL_S: Final = 5.0
_INVISIBLE_S: Final = 10
_HEARTBEAT_S: Final = 5.0
_FAILS: Final = 0.05
_SLOW: Final = 0.002
_SLOW_S: Final = (1.0, 70.0)  # sometimes longer than the initial lease
_LIFETIME_S: Final = (15.0, 40.0)
_DRAIN_S: Final = 150.0


# --- sending --------------------------------------------------------------------------------------


async def run_grpc_send(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Send until `stopping` is set."""
    replicas = GrpcEndpoints(plan)
    async with asyncio.TaskGroup() as tasks:
        for number in range(_SENDERS):
            rng = random.Random(f"{plan.seed}-grpc-send-{number}")
            caller = GrpcCaller(replicas, f"sender-{plan.index}-{number}", rng)
            pacer = Pacer(plan.rate / _SENDERS, rng, stopping)
            tasks.create_task(_send_all(plan, recorder, caller, pacer))
    await replicas.close()


async def _send_all(plan: WorkerPlan, recorder: Recorder, caller: GrpcCaller, pacer: Pacer) -> None:
    process = Process(recorder)
    while await pacer.wait_next():
        value = process.new_value()
        record = Send(
            process=process.number,
            topic=plan.topic,
            value=value,
            inv=now_ns(),
            ret=0,
            status="fail",
        )
        await _send(plan, caller, value, record)
        record.ret = now_ns()
        recorder.note("send", record.status, record)
        if record.status == "info":
            process.crashed()
        if record.status != "ok":
            await pacer.back_off(_BACKOFF_S)


async def _send(plan: WorkerPlan, caller: GrpcCaller, value: int, record: Send) -> None:
    """Send a message with retries, and store the outcome in `record`."""
    message = pb.Message(topic=pb.Resource(name=plan.topic), body=body_of(value, plan.body_bytes))
    properties = message.system_properties
    properties.message_id = f"{value:032X}"
    properties.message_type = MessageType.NORMAL
    properties.body_encoding = Encoding.IDENTITY
    properties.born_timestamp.seconds = int(time.time())
    properties.born_host = plan.host
    request = pb.SendMessageRequest(messages=[message])
    for _ in range(_ATTEMPTS):
        try:
            response = await caller.call_unary(request, pb.SendMessageResponse, plan.timeout_s)
        except DLedgerError as error:
            record.error = describe_error(error)
            if not error.definite:
                record.status = "info"
            continue
        if response.status.code == Code.OK:
            record.status, record.error = "ok", ""
            return
        record.error = f"{response.status.code} {response.status.message}"[:120]
        record.status = "info"  # an error status does not rule out a later commit


# --- receiving ------------------------------------------------------------------------------------


async def run_grpc_consume(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Consume until `stopping` is set, then drain the group."""
    replicas = GrpcEndpoints(plan)
    info = Group(group=plan.consumers, topics=[plan.topic])
    recorder.event(info)
    drained = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for number in range(_PUSH + _SIMPLE):
            slot = _ConsumerSlot(plan, recorder, replicas, number, is_push=number < _PUSH)
            tasks.create_task(slot.run(stopping, drained))
        await stopping.wait()
        info.drained = await _wait_drained(plan)
        drained.set()
    await replicas.close()
    recorder.event(info)


async def _wait_drained(plan: WorkerPlan) -> bool:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _DRAIN_S
    config = PullConsumerConfig(session=session_config(plan))
    async with AsyncPullConsumer(
        plan.consumers, nameserver=plan.nameserver, config=config
    ) as consumer:
        while loop.time() < deadline:
            try:
                queues = await consumer.queues(plan.topic)
                if all([await is_complete(consumer, queue) for queue in queues]):
                    return True
            except DLedgerError:
                pass  # retry
            await asyncio.sleep(_BACKOFF_S)
    return False


class _ConsumerSlot:
    """One slot in the consumer group, filled by a succession of consumers."""

    def __init__(
        self,
        plan: WorkerPlan,
        recorder: Recorder,
        replicas: GrpcEndpoints,
        number: int,
        *,
        is_push: bool,
    ) -> None:
        self._plan = plan
        self._recorder = recorder
        self._replicas = replicas
        self._name = f"{'push' if is_push else 'simple'}-{plan.index}-{number}"
        self._broker_name = min(plan.replicas).rpartition("-")[0]
        self._is_push = is_push
        self._rng = random.Random(f"{plan.seed}-grpc-consume-{number}")

    async def run(self, stopping: asyncio.Event, drained: asyncio.Event) -> None:
        """Run and crash one consumer after another; the last runs until the drain ends."""
        incarnation = 0
        while not drained.is_set():
            incarnation += 1
            name = f"{self._name}-{incarnation}"
            caller = GrpcCaller(self._replicas, name, self._rng)
            working = asyncio.create_task(self._run_incarnation(caller))
            waits = {asyncio.create_task(drained.wait())}
            span_s = None if stopping.is_set() else self._rng.uniform(*_LIFETIME_S)
            await asyncio.wait({working, *waits}, timeout=span_s, return_when="FIRST_COMPLETED")
            # Simulate a crash: no notification, and unacked messages get no `Done` record.
            working.cancel()
            caller.kill()
            for task in (working, *waits):
                task.cancel()
            await asyncio.gather(working, *waits, return_exceptions=True)
            if working.done() and not working.cancelled() and working.exception() is not None:
                raise working.exception()  # type: ignore[misc]

    async def _run_incarnation(self, caller: GrpcCaller) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._send_heartbeats(caller))
            while True:
                responses = await self._receive(caller)
                for response in responses:
                    if response.HasField("message"):
                        tasks.create_task(self._work(caller, response.message))

    async def _send_heartbeats(self, caller: GrpcCaller) -> None:
        client_type = ClientType.PUSH_CONSUMER if self._is_push else ClientType.SIMPLE_CONSUMER
        request = pb.HeartbeatRequest(
            group=pb.Resource(name=self._plan.consumers), client_type=client_type
        )
        while True:
            try:
                await caller.call_unary(request, pb.HeartbeatResponse, self._plan.timeout_s)
            except DLedgerError:
                await asyncio.sleep(_BACKOFF_S)
            else:
                await asyncio.sleep(_HEARTBEAT_S)

    async def _receive(self, caller: GrpcCaller) -> list[pb.ReceiveMessageResponse]:
        plan = self._plan
        request = pb.ReceiveMessageRequest(
            group=pb.Resource(name=plan.consumers),
            message_queue=pb.MessageQueue(topic=pb.Resource(name=plan.topic), id=-1),
            batch_size=_BATCH,
            long_polling_timeout=pb.Duration(seconds=int(_POLL_S)),
            auto_renew=self._is_push,
        )
        if not self._is_push:
            request.invisible_duration.seconds = _INVISIBLE_S
        try:
            return await caller.call(request, pb.ReceiveMessageResponse, _POLL_S + 3)
        except DLedgerError as error:
            self._recorder.counts["receive-failed"] += 1
            self._recorder.counts[f"receive-failed {type(error).__name__}"] += 1
            await asyncio.sleep(_BACKOFF_S)
            return []

    async def _work(self, caller: GrpcCaller, message: pb.Message) -> None:
        properties, rng = message.system_properties, self._rng
        delivered = Deliver(
            group=self._plan.consumers,
            consumer=caller.client_id,
            queue=queue_name(message.topic.name, self._broker_name, properties.queue_id),
            offset=properties.queue_offset,
            value=value_of(message.body),
            t=now_ns(),
            attempt=properties.delivery_attempt,
        )
        self._recorder.event(delivered)
        self._recorder.counts["deliver-ok"] += 1
        if self._is_push and rng.random() < _SLOW:
            await asyncio.sleep(rng.uniform(*_SLOW_S))
        is_failed = rng.random() < _FAILS
        try:
            if await self._ack_or_nack(caller, message, is_failed=is_failed):
                self._record_done(delivered, is_failed=is_failed)
        except asyncio.CancelledError:
            # Crashed with the ack or nack in flight: the broker may have received it.
            self._record_done(delivered, is_failed=is_failed)
            self._recorder.event(
                Revoke(
                    group=delivered.group,
                    consumer=delivered.consumer,
                    queue=delivered.queue,
                    t=now_ns(),
                    reason="killed",
                )
            )
            raise

    def _record_done(self, delivered: Deliver, *, is_failed: bool) -> None:
        self._recorder.event(
            Done(
                group=delivered.group,
                consumer=delivered.consumer,
                queue=delivered.queue,
                offset=delivered.offset,
                value=delivered.value,
                t=now_ns(),
                result="retry" if is_failed else "ok",
            )
        )
        self._recorder.counts["done-retry" if is_failed else "done-ok"] += 1

    async def _ack_or_nack(
        self, caller: GrpcCaller, message: pb.Message, *, is_failed: bool
    ) -> bool:
        """Ack or nack a message, with retries; return False if the receipt handle is stale."""
        request, response_type = self._ack_or_nack_request(message, is_failed=is_failed)
        while True:
            try:
                response = await caller.call_unary(request, response_type, self._plan.timeout_s)
            except DLedgerError:
                await asyncio.sleep(_BACKOFF_S)
                continue
            if response.status.code == Code.OK:
                return True
            if response.status.code == Code.INVALID_RECEIPT_HANDLE:
                self._recorder.counts["handle-stale"] += 1
                return False
            await asyncio.sleep(_BACKOFF_S)

    def _ack_or_nack_request(
        self, message: pb.Message, *, is_failed: bool
    ) -> tuple[Message, type[Message]]:
        group, properties = pb.Resource(name=self._plan.consumers), message.system_properties
        if is_failed:
            change = pb.ChangeInvisibleDurationRequest(
                group=group,
                topic=message.topic,
                receipt_handle=properties.receipt_handle,
                invisible_duration=pb.Duration(seconds=1),
            )
            return change, pb.ChangeInvisibleDurationResponse
        entry = pb.AckMessageEntry(
            message_id=properties.message_id, receipt_handle=properties.receipt_handle
        )
        request = pb.AckMessageRequest(group=group, topic=message.topic, entries=[entry])
        return request, pb.AckMessageResponse
