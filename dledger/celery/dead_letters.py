"""Recording a dead letter's task as failed, as Celery does when it loses a pool process."""

from __future__ import annotations

import asyncio
import logging
import uuid
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from kombu.serialization import prepare_accept_content

from dledger.celery import chords
from dledger.celery.payload import to_payload
from dledger.client.admin.dead_letters import DeadLetter
from dledger.client.failed_tasks import REPORT_S, error_for
from dledger.client.leasing.leases import REJECTED_REASON
from dledger.errors import DeadLetteredError
from dledger.runtime.daemon_thread import in_own_thread

if TYPE_CHECKING:
    from dledger.celery.channel import Channel

logger = logging.getLogger(__name__)


class _BackendProbe:
    """Checks in a thread of its own that a result backend responds.

    On kombu's thread, a backend that hangs would also stop the tasks that store no result.
    """

    def __init__(self, app: Any) -> None:
        self._app = app
        self._backend: Any = None
        self._reading: asyncio.Task[Exception | None] | None = None

    async def check(self) -> None:
        """Raise unless the backend responds in time. Concurrent calls share one read."""
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(in_own_thread(self._read, "dledger-backend-probe"))
        reading = self._reading
        await asyncio.wait([reading], timeout=REPORT_S)
        if not reading.done():
            raise TimeoutError("the result backend does not respond")
        if (error := reading.result()) is not None:
            raise error

    def _read(self) -> Exception | None:
        try:
            if self._backend is None:  # Celery would create another one for each thread
                self._backend = self._app.backend
            self._backend.get_task_meta(str(uuid.uuid4()), cache=False)
        except Exception as error:  # returned, because all callers may have given up
            return error
        return None


class FailureRecorder:
    """The recorder of one worker, whose `consumer` is Celery's object of that name."""

    def __init__(self, channel: Channel, consumer: Any) -> None:
        self._channel = channel
        self._inbox = channel.connection.inbox
        self._consumer = consumer
        self._app = consumer.app
        self._probe = _BackendProbe(self._app) if _has_states(self._app.backend) else None

    async def report(self, letter: DeadLetter) -> None:
        """Record a failure on kombu's thread, unless that stays busy or this call is cancelled."""
        if self._probe is not None:
            await self._probe.check()
        job = Future[None]()

        def record() -> None:
            if job.set_running_or_notify_cancel():
                try:
                    self._record(letter)
                except Exception as error:  # it would end the worker
                    job.set_exception(error)
                else:
                    job.set_result(None)

        done = asyncio.wrap_future(job)
        self._inbox.put(record)
        try:
            await asyncio.wait([done], timeout=REPORT_S)
            if job.cancel():
                raise TimeoutError("the worker is busy")
            await done
        finally:
            done.cancel()

    def _record(self, letter: DeadLetter) -> None:
        """Store the state, end the task's chain and chord, and call its error callbacks."""
        from celery.exceptions import NotRegistered

        if (request := self._request(letter)) is None:
            return
        task = self._app.tasks.get(request.task)
        owner = task or self._app
        is_stored = _stores_errors(task, request)
        is_rejected = letter.reason == REJECTED_REASON
        if is_stored and _has_states(owner.backend):
            if _has_ended(owner.backend, request.id):
                return
        elif is_rejected and task is not None:
            return  # the worker that rejected it has reported the outcome
        is_unknown = is_rejected and task is None
        error = NotRegistered(request.task) if is_unknown else error_for(letter)
        owner.backend.mark_as_failure(request.id, error, request=request, store_result=is_stored)
        logger.error("dead letter recorded as failed: task=%s name=%s", request.id, request.task)
        if chords.is_in_chord(request.chord, request.chain):
            text = "a dead letter has failed its chord, which no replay repairs; start it again"
            logger.error("%s: task=%s", text, request.id)
        if task is not None:
            self._announce(task, request, error)

    def _request(self, letter: DeadLetter) -> Any | None:
        """Return Celery's `Context` of a dead letter, or None if it is no task."""
        from celery.app.task import Context

        fields: dict[str, Any] = {}
        try:
            message = self._channel.message_to_python(_with_tag(to_payload(letter.message)))
            message.accept = prepare_accept_content(self._app.conf.accept_content)
            fields.update(message.headers, delivery_info=message.delivery_info)
            for name in ("reply_to", "correlation_id"):
                fields[name] = message.properties.get(name)
            body = message.decode()
            if isinstance(body, dict):  # protocol 1
                fields.update({"group": body.get("taskset"), **body})
            else:
                args, kwargs, embedded = body
                fields.update(embedded or {}, args=args, kwargs=kwargs)
        except Exception as error:  # from any serializer; the headers may still name the task
            logger.warning(
                "cannot decode a dead letter: id=%s error=%r", letter.message.message_id, error
            )
            for name in ("chain", "chord", "errbacks"):  # no serializer has vouched for headers
                fields.pop(name, None)
        is_task = all(isinstance(fields.get(name), str) for name in ("id", "task"))
        return Context(fields, hostname=self._consumer.hostname) if is_task else None

    def _announce(self, task: Any, request: Any, error: Exception) -> None:
        from billiard.einfo import ExceptionInfo
        from celery import signals

        try:
            raise error
        except type(error):
            info = ExceptionInfo()
        task.request_stack.push(request)
        try:
            signals.task_failure.send(
                sender=task,
                task_id=request.id,
                exception=error,
                args=request.args,
                kwargs=request.kwargs,
                traceback=info.traceback,
                einfo=info,
            )
        finally:
            task.request_stack.pop()
        if (events := self._consumer.event_dispatcher) and task.send_events:
            events.send("task-failed", uuid=request.id, exception=repr(error))


def _with_tag(payload: dict[str, Any]) -> dict[str, Any]:
    payload["properties"].setdefault("delivery_tag", "")  # kombu requires one
    return payload


def _stores_errors(task: Any | None, request: Any) -> bool:
    if task is None or task.store_errors_even_if_ignored:
        return True
    is_ignored = vars(request).get("ignore_result")
    return not (task.ignore_result if is_ignored is None else is_ignored)


def _has_states(backend: Any) -> bool:
    """Return whether a worker can read the states that a result backend stores."""
    from celery.backends.base import DisabledBackend
    from celery.backends.rpc import RPCBackend

    return not isinstance(backend, DisabledBackend | RPCBackend)


def _has_ended(backend: Any, task_id: str) -> bool:
    """Return whether Celery has recorded a task's outcome, and passed it on to its chord.

    For an unknown task, Celery stores only the state. An interrupted `_record` may have, too.
    """
    from celery import states
    from celery.exceptions import NotRegistered

    meta = backend.get_task_meta(task_id, cache=False)
    is_partial = isinstance(meta.get("result"), NotRegistered | DeadLetteredError)
    return meta["status"] in states.READY_STATES and not is_partial
