"""The Taskiq broker, and the leases of its workers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from taskiq import (
    AckableMessage,
    AsyncBroker,
    AsyncTaskiqDecoratedTask,
    BrokerMessage,
    TaskiqMessage,
    TaskiqMiddleware,
    TaskiqResult,
)
from taskiq.exceptions import NoResultError
from taskiq.kicker import AsyncKicker
from taskiq.result_backends.dummy import DummyResultBackend

from dledger.arguments import checked
from dledger.client.admin.dead_letters import DeadLetter
from dledger.client.failed_tasks import REPORT_S, FailedTasks, error_for
from dledger.client.handler_validation import FailureReports
from dledger.client.leasing.capacity import WorkerCapacity
from dledger.client.leasing.leases import Disposition, Lease, LeaseManager
from dledger.client.leasing.prefetcher import DELIVERY_LIMIT, Prefetcher
from dledger.client.leasing.receiver import Receiver
from dledger.client.schedules.runs import Run
from dledger.client.workqueue import PRIORITY_MAX, WorkQueueClient, is_invalid
from dledger.codes import TASK_PROPERTY
from dledger.errors import ConfigError, DLedgerError, InvalidParameterError, PermissionDeniedError
from dledger.jobs import printable
from dledger.message import Message
from dledger.remoting.bodies.pop import Outcome
from dledger.runtime.lifecycle import start_task
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

DEFAULT_PRIORITY_MAX: Final = 9
PREFETCH_MAX: Final = 32
_CLOSE_S: Final = 10.0
_ACK_WAIT_S: Final = 5.0  # then a finished task gives up its place, and its ack continues alone
_CALL_DELAY: Final = "dledger_call_delay"  # a label: the caller has set `delay`, not the task
_current_run: Final[ContextVar[_Run | None]] = ContextVar("dledger_taskiq_run", default=None)
# The task id and the run that a scheduler is sending.
SCHEDULED_RUN: Final[ContextVar[tuple[str, Run] | None]] = ContextVar("dledger_run", default=None)
# Of the brokers that were started as workers. Their tasks may send through any other broker.
_worker_connections: Final[weakref.WeakSet[_Connection]] = weakref.WeakSet()


class DLedgerBroker(AsyncBroker):
    """Taskiq broker whose workers receive from one queue.

    These task labels are supported:

    * `delay`: seconds until a worker receives the task, up to 45 days. Taskiq's
      `SmartRetryMiddleware` sets this label, so retries also wait in the broker. In the
      declaration of a task that it retries, the label is only the pause between retries,
      provided that the sender's broker has the middleware and is not `async_shared_broker`.
      `Context.requeue` and `SimpleRetryMiddleware` make a task wait for its `delay` again.
    * `priority`: from 0, the default, to `max_priority`. Higher priorities run first.
    * `queue_name`: the queue to send to instead of this broker's own.
    """

    @checked
    def __init__(
        self,
        nameserver: str | Sequence[str] | None = None,
        *,
        queue_name: str = "taskiq",
        lease_s: float = 30.0,
        prefetch: int | None = None,
        max_priority: int | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            nameserver, tls, access_key, secret_key: As for `AsyncProducer`.
            queue_name: Name of both the topic and the workers' consumer group.
            lease_s: Time after which a dead worker's tasks go to other workers, 1 to 86,400. A
                worker whose event loop is blocked counts as dead only after about three minutes.
            prefetch: Number of tasks that a worker receives at once, 1 to 32. By default it
                receives only as many as it has room for. With a fixed number above 1, a task may
                wait behind a long task while other workers are idle. The default is 1 if the
                group's `retry_max` is below 16, or with an `--ack-type` other than `when_saved`.
            max_priority: The highest priority, 1 to 255; higher labels count as this one. By
                default a queue keeps its range, or gets 0 to 9 when a task first has a priority.

        Raises:
            ConfigError: `lease_s`, `prefetch` or `max_priority` is out of range.
        """
        super().__init__()
        if prefetch is not None and not 1 <= prefetch <= PREFETCH_MAX:
            raise ConfigError("prefetch", prefetch, f"must be from 1 to {PREFETCH_MAX}")
        if not 1 <= lease_s <= 86_400:
            raise ConfigError("lease_s", lease_s, "must be from 1 to 86400")
        if max_priority is not None and not 1 <= max_priority <= PRIORITY_MAX:
            raise ConfigError("max_priority", max_priority, f"must be from 1 to {PRIORITY_MAX}")
        self.decorator_class = _Task
        self.queue_name = queue_name
        self._max_priority = max_priority
        self._lease_s = lease_s
        self._prefetch = prefetch
        self._client_arguments: dict[str, Any] = {
            "nameserver": nameserver,
            "tls": tls,
            "access_key": access_key,
            "secret_key": secret_key,
        }
        # Code without a loop sends each task with `asyncio.run`, or from several threads.
        self._connections: dict[asyncio.AbstractEventLoop, _Connection] = {}

    # --- lifecycle ----------------------------------------------------------------------------

    async def startup(self) -> None:
        """Start the broker. It may be started again after `shutdown`."""
        # An application that embeds a receiver starts as a client, so the limits apply to it.
        is_worker = self.is_worker_process
        connection = await self._connection()  # first, because event handlers may send tasks
        if is_worker:
            _worker_connections.add(connection)
        await super().startup()

    async def shutdown(self) -> None:
        """Release unfinished tasks for redelivery, and disconnect the running event loop.

        The time to live of a released task no longer applies.
        """
        try:
            await super().shutdown()
        finally:
            connection = self._connections.pop(asyncio.get_running_loop(), None)
            if connection is not None:
                _worker_connections.discard(connection)
                await connection.close()

    async def _connection(self) -> _Connection:
        """Return the connection of the running event loop. It closes when that loop ends."""
        loop = asyncio.get_running_loop()
        connection = self._connections.get(loop)
        if connection is None:
            for other in list(self._connections):
                if other.is_closed():
                    self._connections.pop(other, None)
            client = WorkQueueClient(
                self._client_arguments, self.queue_name, is_worker=self._is_worker
            )
            connection = self._connections[loop] = _Connection(client, self._lease_s)
        await connection.start()
        return connection

    # --- sending ------------------------------------------------------------------------------

    async def kick(self, message: BrokerMessage) -> None:
        """Send a task and return once a majority of replicas has stored it.

        Raises:
            InvalidParameterError: A label is invalid.
            DLedgerError: As for `AsyncProducer.send`.
        """
        run = _current_run.get()
        if run is None:  # a task's helper thread may lack the task's context
            await self._send(message, is_output=self._is_worker())
            return
        try:
            await self._send(message, is_output=True)
        except DLedgerError as error:
            run.unsent[message.task_id] = (
                Disposition.DEAD_LETTER if is_invalid(error) else Disposition.REQUEUE
            )
            raise
        except asyncio.CancelledError:
            logger.warning(
                "a task's send was cancelled, and may be lost; await it, and keep the task's "
                "timeout 10 s above its duration: unsent_task=%s name=%s",
                message.task_id,
                message.task_name,
            )
            raise
        run.unsent.pop(message.task_id, None)
        if run.unsent:
            run.sent.add(message.task_id)

    async def _send(self, message: BrokerMessage, *, is_output: bool) -> None:
        """Send a task, which is an output if a running task sends it."""
        labels = message.labels
        queue = _label(labels, "queue_name") or self.queue_name
        delay_s, level = _number(labels, "delay"), _number(labels, "priority")
        if delay_s and self._is_retry_interval(message):
            delay_s = 0.0
        connection = await self._connection()
        client = connection.client
        if _label(labels, "priority") or self._max_priority is not None:
            await connection.prioritize(queue, self._max_priority)
        has_priority = level > 0 or client.has_priorities(queue)
        # The task id becomes a key, so `dledger message` can find the task. Keys cannot contain
        # spaces.
        keys = [message.task_id] if message.task_id and " " not in message.task_id else []
        task_id, run = SCHEDULED_RUN.get() or ("", None)
        run = run if task_id == message.task_id else None  # a middleware may send other tasks
        await client.producer.select(is_output=is_output).send(
            Message(queue, message.message, keys=keys, properties={TASK_PROPERTY: "1"}),
            delay=None if run else delay_s or None,
            deliver_at=run.due_ms / 1000 + delay_s if run else None,
            dedup_id=run.dedup_id if run else None,
            priority=min(int(level), PRIORITY_MAX) if has_priority else None,
        )

    def _is_worker(self) -> bool:
        return bool(_worker_connections) or _current_run.get() is not None

    def _is_retry_interval(self, message: BrokerMessage) -> bool:
        """Return whether the label `delay` only configures `SmartRetryMiddleware` in this send."""
        labels = message.labels
        # Early versions of Taskiq lack that class.
        smart: Any = next((each for each in self.middlewares if hasattr(each, "make_delay")), None)
        if smart is None or not smart.is_retry_on_error(message) or "X-Taskiq-requeue" in labels:
            return False
        if "_retries" in labels:  # a scheduler sends a retry only after the pause
            return smart.schedule_source is not None and "schedule_id" in labels
        task = self.find_task(message.task_name)
        if not isinstance(task, _Task) or _CALL_DELAY in labels:  # only its calls are marked
            return False
        return _label(task.labels, "delay") == _label(labels, "delay")

    # --- receiving ----------------------------------------------------------------------------

    async def listen(self) -> AsyncGenerator[AckableMessage]:
        """Yield tasks until `shutdown`.

        Raises:
            DLedgerError: A broker refuses this worker at the start. Later errors are logged, and
                receiving resumes when their cause is gone.
        """
        connection = await self._connection()
        client, leases = connection.client, connection.leases
        with contextlib.suppress(DLedgerError):  # otherwise the first send creates the queue
            await client.ensure_topic(self.queue_name)
        receiver = client.receiver(self.queue_name, may_block=True)
        await receiver.check_access()
        if not any(isinstance(each, _ExecutionObserver) for each in self.middlewares):
            self.add_middlewares(_ExecutionObserver())
        prefetch = self._prefetch
        if (limit := await client.fetch_delivery_limit(self.queue_name) or 0) < DELIVERY_LIMIT:
            prefetch = prefetch or 1  # crashes could dead-letter a whole fetch
            if limit and prefetch > 1:
                text = "crashes can dead-letter tasks that have not run: prefetch=%d retry_max=%d"
                logger.warning(text, prefetch, limit - 1)
        listener = _Listener(receiver, leases, prefetch)
        connection.listeners.add(listener)
        client.join(self.queue_name)
        recording = start_task(self._record_failures(client), f"dead letters {self.queue_name}")
        try:
            while (fetched := await listener.next()) is not None:
                yield _Delivery.of(self, listener, fetched)
        finally:
            recording.cancel()
            connection.listeners.discard(listener)
            await listener.close()
            await client.leave(self.queue_name)

    async def _record_failures(self, client: WorkQueueClient) -> None:
        if not isinstance(self.result_backend, DummyResultBackend):
            await FailedTasks(client.session, self.queue_name, self._record_failure).run()

    async def _record_failure(self, letter: DeadLetter) -> None:
        """Store an error as the result of a dead letter's task, unless it has a result."""
        try:
            task = self.formatter.loads(letter.message.body)
        except Exception:  # from any serializer: it is no task
            return
        async with asyncio.timeout(REPORT_S):
            if await self.result_backend.is_result_ready(task.task_id):
                return
            result: TaskiqResult[Any] = TaskiqResult(
                is_err=True,
                return_value=None,
                execution_time=0.0,
                labels=task.labels,
                error=error_for(letter),
            )
            await self.result_backend.set_result(task.task_id, result)


def _label(labels: Mapping[str, Any], name: str) -> str:
    """Return a label as text, or an empty string if it is not set."""
    text = str(labels.get(name))
    return "" if text == "None" else text  # Taskiq converts a label of None to text as well


def _number(labels: Mapping[str, Any], name: str) -> float:
    """Return a numeric label. A missing or negative one counts as 0."""
    text = _label(labels, name)
    with contextlib.suppress(ValueError):
        if math.isfinite(number := float(text or 0)):
            return max(0.0, number)
    raise InvalidParameterError(f"invalid label {name}={text[:40]!r}: expected a number")


class _Kicker(AsyncKicker[Any, Any]):
    """Marks a caller's `delay`, which may have the same value as the task's own."""

    def with_labels(self, **labels: str | float) -> AsyncKicker[Any, Any]:
        if "delay" in labels and "delay" in self.labels:
            labels[_CALL_DELAY] = "1"
        return super().with_labels(**labels)


class _Task(AsyncTaskiqDecoratedTask[Any, Any]):
    """A task that is sent by a `_Kicker`."""

    def kicker(self) -> AsyncKicker[Any, Any]:
        kicker = super().kicker()
        kicker.__class__ = _Kicker  # the constructor differs between versions of Taskiq
        kicker.labels = dict(kicker.labels)  # early versions would change the task's labels
        return kicker


class _Connection:
    """The client, the leases and the listeners of one event loop."""

    def __init__(self, client: WorkQueueClient, lease_s: float) -> None:
        self.client = client
        self.leases = LeaseManager(lease_s)
        self.listeners: set[_Listener] = set()
        self._starting = asyncio.Lock()
        self._is_started = False
        self._unchangeable: set[str] = set()  # queues that this user may not give priorities

    async def start(self) -> None:
        async with self._starting:
            if not self._is_started:
                await self.client.start()
                self._is_started = True

    async def prioritize(self, queue: str, priority_max: int | None) -> None:
        """Give a queue priorities if this user may; otherwise warn once."""
        if queue in self._unchangeable:
            return
        try:
            await self.client.ensure_topic(queue)
            highest = priority_max or DEFAULT_PRIORITY_MAX
            await self.client.prioritize(queue, highest, extends=priority_max is not None)
        except PermissionDeniedError as error:
            self._unchangeable.add(queue)
            logger.warning("cannot give a queue priorities: queue=%s error=%s", queue, error)

    async def close(self) -> None:
        for listener in list(self.listeners):
            await listener.close()
        await self.leases.close(_CLOSE_S, is_shutdown=True)
        await self.client.close()


class _Fetched(NamedTuple):
    """A task's lease, and the lock to hold for an acknowledgement that may precede the task.

    A label can make the tasks of a large fetch acknowledge before they run. They share a lock, so
    that a crash does not lose them all.
    """

    lease: Lease
    early_ack: asyncio.Lock


class _Listener:
    """The prefetch buffer of one `listen` call. It is filled only while Taskiq asks for a task."""

    def __init__(self, receiver: Receiver, leases: LeaseManager, prefetch: int | None) -> None:
        self.leases = leases
        self.capacity = WorkerCapacity(PREFETCH_MAX)
        self._unstarted_count = 0  # of the messages that Taskiq has taken
        self._running: set[asyncio.Task[Any]] = set()
        self._prefetch = prefetch
        self._buffer: deque[_Fetched] = deque()
        self._is_asked = self._is_closed = False
        self._changed = asyncio.Event()
        self._receiver = receiver
        self._prefetcher = Prefetcher(self._credit, leases)
        self._prefetcher.start(receiver, self._arrived)

    def _credit(self) -> int:
        if not self._is_asked or self._buffer:
            return 0
        return self._prefetch or self.capacity.begin_fetch()

    def _arrived(self, leases: list[Lease]) -> None:
        has_redelivery = any(each.message.reconsume_times for each in leases)
        self.capacity.end_fetch(len(leases), has_redelivery=has_redelivery)
        shared = None if self._prefetch else asyncio.Lock()
        self._buffer.extend(_Fetched(lease, shared or asyncio.Lock()) for lease in leases)
        self._changed.set()

    async def next(self) -> _Fetched | None:
        """Wait for the next message; return `None` once the listener is closed."""
        self.capacity.record_asked()
        while not self._is_closed:
            if self._buffer:
                fetched = self._buffer.popleft()
                if not fetched.lease.is_lost:
                    self.capacity.record_taken()
                    self._unstarted_count += 1
                    return fetched
                self.leases.end(fetched.lease, Disposition.REQUEUE)
                continue
            self._is_asked = True
            self._changed.clear()
            self._prefetcher.changed()
            try:
                await self._changed.wait()
            finally:
                self._is_asked = False
        return None

    def started(self, lease: Lease, task: asyncio.Task[Any]) -> None:
        """Record that an asyncio task processes a message, and stop renewing when it ends."""

        def ended(_: object) -> None:
            self.leases.forget(lease)
            if task in self._running:  # it had one place, however many messages it processed
                self._running.remove(task)
                self.capacity.record_ended()

        self._unstarted_count -= 1
        self._running.add(task)
        task.add_done_callback(ended)

    async def finish(self, lease: Lease) -> None:
        """Acknowledge a task that has run. The next fetch carries that to the broker.

        If a task that is already fetched kills the process first, this one runs again. So a
        redelivered task waits for the commit.
        """
        self.capacity.record_ack(has_run=True)
        is_followed = self._prefetch == 1 and (self._buffer or self._unstarted_count)
        if not is_followed and not lease.message.reconsume_times:
            self.leases.end(lease, Disposition.ACK)
        else:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_ACK_WAIT_S):
                    await self.leases.acknowledge(lease, Disposition.ACK)
        await self.capacity.wait_for_probe()

    async def close(self) -> None:
        """Stop fetching, and release the messages that Taskiq has not received."""
        self._is_closed = True
        self._changed.set()
        await self._prefetcher.stop(self._receiver)
        self.capacity.end_probe()
        while self._buffer:
            self.leases.end(self._buffer.popleft().lease, Disposition.REQUEUE)


class _Run:
    """The sends of one execution of a task, including those of middlewares.

    Attributes:
        is_executed: Whether the task's function has returned or raised.
        sent: The ids of the tasks that it has sent after a failed send.
        unsent: How the task must end because of each failed send, by the id of the unsent task.
    """

    def __init__(self, lease: Lease) -> None:
        self.lease = lease
        self.is_executed = False
        self.sent: set[str] = set()
        self.unsent: dict[str, Disposition] = {}

    def disposition(self, task_id: str) -> Disposition:
        """Return how the task must end. A retry, which has the task's id, repeats its sends."""
        if not self.unsent or task_id in self.sent:
            return Disposition.ACK
        logger.warning("task could not send another task, not acknowledged: task=%s", task_id)
        is_final = Disposition.DEAD_LETTER in self.unsent.values()
        return Disposition.DEAD_LETTER if is_final else Disposition.REQUEUE


class _ExecutionObserver(TaskiqMiddleware):
    """Tells the acknowledgement after a task from one that must be durable before it goes on.

    It also reports exceptions to the broker, since Taskiq acknowledges such a task.
    """

    def __init__(self) -> None:
        super().__init__()
        self._reports = FailureReports()

    def post_execute(self, message: TaskiqMessage, result: TaskiqResult[Any]) -> None:
        if (run := _current_run.get()) is not None:
            run.is_executed = True

    def on_error(
        self, message: TaskiqMessage, result: TaskiqResult[Any], exception: BaseException
    ) -> None:
        if (run := _current_run.get()) is not None and not isinstance(exception, NoResultError):
            failure = self._reports.rejection_for(exception)
            outcome = Outcome(failure.ending, printable(failure.reason), failure.traceback)
            run.lease.popper.report_failure(run.lease.message, outcome)


class _Ack:
    """Callable that acknowledges one task.

    Taskiq also acknowledges unparsable and unknown tasks without running them. Such a task goes to
    the dead-letter queue, from which it can be replayed.
    """

    def __init__(self, broker: AsyncBroker, listener: _Listener, fetched: _Fetched) -> None:
        self._broker = broker
        self._listener = listener
        self._leases = listener.leases
        self._lease, self._early_ack = fetched
        self._loop = asyncio.get_running_loop()
        self._run = _Run(self._lease)

    async def __call__(self) -> None:
        """Acknowledge the task. Unless it has run, always wait for the broker's confirmation."""
        if self._run.is_executed and not self._run.unsent:
            await self._listener.finish(self._lease)
            return
        disposition = self._disposition()
        if disposition is Disposition.REQUEUE:
            self._lease.back_off()
        elif disposition is Disposition.ACK:
            self._listener.capacity.record_ack(has_run=self._run.is_executed)
        is_early = disposition is Disposition.ACK and not self._run.is_executed
        async with self._early_ack if is_early else contextlib.nullcontext():
            await self._leases.acknowledge(self._lease, disposition)

    def _disposition(self) -> Disposition:
        """Repeat the checks that Taskiq's receiver makes before it runs a task."""
        try:
            task = self._broker.formatter.loads(self._lease.message.body)
            task.parse_labels()
        except Exception:  # Taskiq has already logged the error
            return Disposition.DEAD_LETTER
        if self._broker.find_task(task.task_name) is None:
            return Disposition.DEAD_LETTER
        return self._run.disposition(task.task_id)

    def started(self) -> None:
        """Record that the current asyncio task processes the message.

        If that task ends without an acknowledgement, the lease expires and the message returns.
        """
        lease = self._lease
        if not lease.is_started:
            lease.is_started = True
            _current_run.set(self._run)
            with contextlib.suppress(RuntimeError):  # not on an event loop
                if (task := asyncio.current_task()) is not None:
                    self._listener.started(lease, task)

    def __del__(self) -> None:
        """Return a message that was discarded without an acknowledgement. Thread-safe."""
        if self._lease.is_ending:
            return
        with contextlib.suppress(RuntimeError):  # the loop has been closed
            if self._lease.is_started:
                self._loop.call_soon_threadsafe(self._leases.forget, self._lease)
            else:
                self._loop.call_soon_threadsafe(self._leases.end, self._lease, Disposition.REQUEUE)


class _Delivery(AckableMessage):
    """A message that notices when Taskiq starts to process it.

    Taskiq tells a broker neither when a task starts nor when it ends without an acknowledgement.
    Its receiver reads `data` first thing in the asyncio task that processes the message.
    """

    @classmethod
    def of(cls, broker: AsyncBroker, listener: _Listener, fetched: _Fetched) -> _Delivery:
        return cls(data=fetched.lease.message.body, ack=_Ack(broker, listener, fetched))

    def __getattribute__(self, name: str) -> Any:
        if name == "data" and isinstance(ack := super().__getattribute__("ack"), _Ack):
            ack.started()
        return super().__getattribute__(name)
