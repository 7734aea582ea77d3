"""The sends of a running task, and what their failure means for the task's acknowledgement.

Celery acknowledges a task even if it could not publish its *follow-up*, such as the next step of a
chain. With `prefork`, one process publishes and another acknowledges, and Celery passes nothing
between them that a transport could use. So the consuming process gives each task the path of a
*marker* file. The task's process creates that file when a send fails, and the consuming process
looks for it before it acknowledges the task.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from typing import Any, Final

from dledger.client.consumer.pop_requests import is_permanent
from dledger.client.workqueue.leases import Disposition
from dledger.codes import ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ClientClosedError,
    DLedgerError,
    MessageRejectedError,
)

logger = logging.getLogger(__name__)

_PROPERTY: Final = "dledger_delivery"  # in the task's request; never sent to a broker
_RUN: Final = "_dledger_run"
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - writable in read-only containers too
_RESEND_PAUSE_S: Final = 1.0
_UNKNOWN: Final = object()  # stands for the id of a task whose send did not get that far
_numbers: Final = itertools.count()


# --- in the consuming process -------------------------------------------------------------------


@functools.cache
def _marker_prefix(_pid: int) -> str:
    try:
        folder = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else tempfile.gettempdir()
    except FileNotFoundError:
        folder = os.curdir
    return f"{os.path.abspath(folder)}/dledger-unsent-{secrets.token_hex(16)}-"


def prepare(request: Any) -> None:
    """Tell a received task where its marker belongs."""
    marker = f"{_marker_prefix(os.getpid())}{next(_numbers)}" if request.task.acks_late else ""
    request.request_dict.setdefault("properties", {})[_PROPERTY] = marker


def take_marker(request: Any) -> Disposition | None:
    """Return how a prepared task must end because a send failed, or None if none did."""
    marker = request.request_dict["properties"][_PROPERTY]
    if not marker or not os.access(marker, os.F_OK):
        return None
    disposition = Disposition.REQUEUE
    with contextlib.suppress(OSError, ValueError):
        with open(marker, encoding="ascii") as file:
            text = file.read()
        os.unlink(marker)
        disposition = Disposition(text)
    return disposition


# --- in the task's process ----------------------------------------------------------------------


class Run:
    """One execution of a task that was received from dledger."""

    def __init__(self, task: Any, marker: str) -> None:
        request = task.request
        self._marker = marker
        self._chord = request.chord
        self._has_follow_ups = bool(
            request.chain
            or request.callbacks
            or request.chord
            or task.name == "celery.chord_unlock"
        )
        self._failures: dict[Hashable, Disposition] = {}
        self._is_marked = False

    @property
    def acks_late(self) -> bool:
        """Whether the task is still unacknowledged."""
        return bool(self._marker)

    def send(self, call: Callable[[], object], task_ids: Collection[str | None]) -> None:
        """Call a function that sends some tasks, and record whether they were sent."""
        self._attempt(
            call, task_ids, lambda: any(each in task_ids for each in _task_ids(self._chord))
        )
        if self._failures:
            for task_id in task_ids:
                self._failures.pop(task_id, None)
            self._update_marker()

    def prepare_send(self, call: Callable[[], object]) -> None:
        """Call a function that precedes the send of unknown tasks, and record its failure."""
        had_failed = _UNKNOWN in self._failures
        self._attempt(call, [_UNKNOWN], lambda: bool(self._chord))
        if not had_failed and _UNKNOWN in self._failures:
            del self._failures[_UNKNOWN]
            self._update_marker()

    def _attempt(
        self,
        call: Callable[[], object],
        keys: Collection[Hashable],
        is_chord_body: Callable[[], bool],
    ) -> None:
        """Call a function, and repeat it if a redelivery of the task would not do so.

        That applies to the body of a chord, which a result backend starts only once.
        """
        while True:
            try:
                call()
                return
            except BaseException as error:
                if not keys or not self.acks_late:
                    raise
                is_final = _is_invalid(error)
                disposition = Disposition.DEAD_LETTER if is_final else Disposition.REQUEUE
                self._failures.update(dict.fromkeys(keys, disposition))
                self._update_marker()
                if not _is_transient(error) or (self._is_marked and not is_chord_body()):
                    raise
                logger.warning("cannot send a task's follow-up, retrying: error=%s", error)
            time.sleep(_RESEND_PAUSE_S)

    def end(self, state: str | None) -> None:
        """Forget the failures that the task's own code has handled."""
        is_handled = state in ("RETRY", "IGNORED") or (
            state == "SUCCESS" and not self._has_follow_ups
        )
        if is_handled and self._failures:
            self._failures.clear()
            self._update_marker()

    def _update_marker(self) -> None:
        try:
            if self._failures:
                is_final = Disposition.DEAD_LETTER in self._failures.values()
                flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
                with open(os.open(self._marker, flags, 0o600), "w", encoding="ascii") as file:
                    self._is_marked = True
                    file.write((Disposition.DEAD_LETTER if is_final else Disposition.REQUEUE).value)
            elif self._is_marked:
                self._is_marked = False
                os.unlink(self._marker)
        except OSError as error:
            logger.warning("cannot record the outcome of a task's send: error=%s", error)


def _is_invalid(error: BaseException) -> bool:
    if isinstance(error, BrokerResponseError):
        return error.code == ResponseCode.MESSAGE_ILLEGAL
    return isinstance(error, MessageRejectedError)


def _is_transient(error: BaseException) -> bool:
    if isinstance(error, DLedgerError):
        return not (
            _is_invalid(error) or isinstance(error, ClientClosedError) or is_permanent(error)
        )
    return isinstance(error, ConnectionError)


def _task_ids(signature: object) -> Iterator[str]:
    """Yield the ids of all tasks in a signature, which may be a chain, a group or a chord."""
    if isinstance(signature, Mapping):
        if isinstance(task_id := signature.get("task_id"), str):
            yield task_id
        signature = list(signature.values())
    if isinstance(signature, list | tuple):
        for part in signature:
            yield from _task_ids(part)


def current_run() -> Run | None:
    """Return the execution of the task that the calling thread runs for a worker, if any."""
    if "celery.app.trace" not in sys.modules:  # kombu can be used without Celery
        return None
    from celery import current_app

    task = current_app.current_worker_task
    if task is None:
        return None
    request = task.request
    run: Run | None = request.get(_RUN)
    if run is None and (marker := (request.get("properties") or {}).get(_PROPERTY)) is not None:
        run = Run(task, marker)
        setattr(request, _RUN, run)
    return run


def prepare_send(step: Callable[[], object]) -> None:
    """Connect or declare. An error counts as a failed send of the running task, if any."""
    run = current_run()
    if run is None:
        step()
    else:
        run.prepare_send(step)


def task_ended(task: Any, state: str | None = None, **_: Any) -> None:
    """Receive Celery's `task_postrun` signal."""
    if (run := task.request.get(_RUN)) is not None:
        run.end(state)
