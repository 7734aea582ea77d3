"""Long polling, as pulls, pops and lite pops share it.

A request that finds nothing waits until one of these events:

* Its handler wakes its source. It is served again, and may continue to wait.
* Its deadline passes, permissions change, a snapshot is installed, or the broker stops. It gets a
  response without messages.
* Its topic is deleted or closed for reading, or its consumer group is disabled. It is refused.
* This replica stops leading. It is redirected, if only the leader can serve it.
* Its connection closes, or its caller withdraws it. It is dropped.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Hashable
from functools import partial

from broker.context import BrokerContext
from broker.pull.admission import check_may_consume, check_readable
from broker.replicated.applied_effects import AppliedEffects
from broker.scheduling.alarm import Alarm
from broker.scheduling.waiting_requests import ALL_OFFSETS, WaitingRequest, WaitingTable
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, NotLeaderError, RequestError, TopicNotFoundError
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)


class LongPolls[Request: WaitingRequest](Service):
    """The waiting requests of one kind. The limits apply to each kind separately.

    Attributes:
        table: The waiting requests. Only this class changes it.
    """

    def __init__(
        self,
        context: BrokerContext,
        *,
        serve: Callable[[Request], None],
        respond_empty: Callable[[Request], None],
        redirect: Callable[[Connection, Command], None] | None = None,
    ) -> None:
        """Create an empty table.

        Args:
            context: The broker context.
            serve: Serves a woken request. It may call `wait` again.
            respond_empty: Responds to a request without messages.
            redirect: Passes a request to the next leader. None if any replica serves this kind.
        """
        self._context = context
        self._serve = serve
        self._respond_empty = respond_empty
        self._redirect = redirect
        limits = context.config.limits
        self.table: WaitingTable[Request] = WaitingTable(
            count_max=limits.parked_pulls_max,
            per_connection_max=limits.parked_pulls_per_connection_max,
        )
        context.waiting_tables.append(self.table)
        self._access_version = 0
        self._alarm = Alarm(self._expire)
        self._woken: dict[tuple[Hashable, Hashable], int] = {}  # the end offset of each source

    def now_ms(self) -> int:
        """Return the time on the clock of deadlines."""
        return int(self._context.clock.monotonic() * 1000)

    def admit(self, request: Request, wait_ms: int | None) -> None:
        """Register a request that was just authorized. Set its deadline if it asks to wait."""
        request.access_version = self._access_version
        if wait_ms is not None:
            longest_ms = int(self._context.config.timing.suspend_max_s * 1000)
            request.deadline_ms = self.now_ms() + max(0, min(wait_ms, longest_ms))

    def wait(self, request: Request, scope: Hashable, source: Hashable) -> None:
        """Let a request wait for a source, or respond to it if its deadline has passed.

        Raises:
            FlowControlError: Too many requests are waiting.
        """
        if request.connection.is_closing:
            return
        now_ms = self.now_ms()
        if now_ms >= request.deadline_ms:
            self._respond_empty(request)
            return
        request.scope, request.source = scope, source
        self.table.add(request)
        request.connection.park(request.command)
        self._set_alarm(now_ms)

    def wake(self, scope: Hashable, source: Hashable, end: int = ALL_OFFSETS) -> None:
        """Serve the requests of a source again, if they have not scanned up to offset `end`.

        They are served in a later loop iteration, because the caller may be applying entries. This
        also lets their responses share one write per connection.
        """
        if self.table.has_waiting(scope, source):
            if not self._woken:
                asyncio.get_running_loop().call_soon(self._resume_woken)
            self._woken[scope, source] = max(end, self._woken.get((scope, source), 0))

    def wake_all(self, scope: Hashable) -> None:
        """Serve the requests of all sources of a scope again, like `wake`."""
        for source in self.table.sources(scope):
            self.wake(scope, source)

    def withdraw(self, connection: Connection, command: Command) -> None:
        """Drop a waiting request whose caller has cancelled it."""
        for request in self.table.of_connection(connection.id):
            if request.command is command:
                self.table.remove(request)

    def end(self, request: Request, respond: Callable[[Request], None] | None = None) -> None:
        """Respond to a waiting request before its deadline, by default without messages."""
        if self.table.remove(request):
            self.attempt(respond or self._respond_empty, request)

    def resume(self, request: Request, serve: Callable[[Request], None] | None = None) -> None:
        """Serve a request that has waited outside the table, unless nobody would get the response.

        It may have to wait for its turn. `serve` replaces the function that serves woken requests.
        """
        step = partial(self.attempt, partial(self.check_and_serve, serve=serve), request)
        self._context.scheduler.run(request.connection, step, request.group)

    def check_and_serve(
        self, request: Request, serve: Callable[[Request], None] | None = None
    ) -> None:
        """Serve a request now. Outside the table, it misses the events that would have ended it."""
        if request.connection.is_closing:
            return
        if self._redirect is not None and not self._context.raft.is_serving:
            raise NotLeaderError
        self._check_readable(request)
        if request.access_version == self._access_version:
            (serve or self._serve)(request)
        else:
            self._respond_empty(request)

    def attempt(self, action: Callable[[Request], None], request: Request) -> None:
        """Run an action on a request, so that a failure ends only that request."""
        try:
            action(request)
        except Exception as error:
            self.fail(request, error)

    def fail(self, request: Request, error: Exception) -> None:
        """Respond with an error, or redirect a request that needs the leader."""
        if isinstance(error, NotLeaderError) and self._redirect is not None:
            self._redirect(request.connection, request.command)
            return
        request.connection.reply_error(request.command, error)
        if isinstance(error, FATAL_ERRORS):
            self._context.on_fatal(error)
        elif not isinstance(error, DLedgerError):
            logger.error("internal error while serving a long poll", exc_info=error)

    def _resume_woken(self) -> None:
        woken, self._woken = self._woken, {}
        table, run = self.table, self._context.scheduler.run
        for (scope, source), end in woken.items():
            unserved: dict[Hashable, Request] = {}  # by signature
            for request in table.waiting(scope, source, end):
                if request.signature not in unserved:
                    is_scheduled, request.unserved = request.unserved is not None, unserved
                    if not is_scheduled:
                        run(request.connection, partial(self._serve_woken, request), request.group)
            if unserved:  # they keep their turn
                table.move_to_front(list(unserved.values()))

    def _serve_woken(self, request: Request) -> None:
        """Until now it has stayed in the table, where the events that end it can find it."""
        unserved, request.unserved = request.unserved, None
        signature, source = request.signature, request.source
        if unserved is not None and signature not in unserved and self.table.remove(request):
            if not request.connection.is_closing:
                self.attempt(self._serve, request)
            if request.bucket is not None and request.source == source and signature is not None:
                unserved[signature] = request

    def _set_alarm(self, now_ms: int) -> None:
        if (due_ms := self.table.next_deadline_ms()) is not None:
            self._alarm.set(due_ms - now_ms)

    def _expire(self) -> None:
        for request in self.table.expire(self.now_ms()):
            self.attempt(self._respond_empty, request)
        self._set_alarm(self.now_ms())

    def _release(self) -> None:
        for request in self.table:
            self.end(request)

    def _check_readable(self, request: Request) -> None:
        store = self._context.store
        if (topic := store.topic_by_id(request.topic.topic_id)) is None:
            raise TopicNotFoundError(f"topic {request.topic.name} was deleted")
        check_readable(topic)
        if (group := store.group(request.group)) is not None:
            check_may_consume(group)

    def _check_again(self, request: Request) -> None:
        """Refuse a waiting request if its topic or its consumer group may no longer be read."""
        try:
            self._check_readable(request)
        except RequestError as error:
            if self.table.remove(request):
                self.fail(request, error)

    # --- events ---------------------------------------------------------------------------------

    def on_applied(self, effects: AppliedEffects) -> None:
        """Refuse the requests whose topic or consumer group may no longer be read.

        The others of a changed group are served again, because its pause may have ended.
        """
        if not effects.topics and not effects.groups:
            return
        topics, groups = set(effects.topics), set(effects.groups)
        for request in self.table:
            if request.topic.name in topics or request.group in groups:
                self._check_again(request)
                if request.group in groups:
                    self.wake(request.scope, request.source)

    def on_state_replaced(self) -> None:
        """End all requests, because anything may have changed."""
        for request in self.table:
            self._check_again(request)
        self._release()

    def on_access_changed(self) -> None:
        """End all requests, because they were authorized under the old rules."""
        self._access_version += 1
        self._release()

    def on_stopped_serving(self) -> None:
        """Redirect the requests that need the leader."""
        if self._redirect is not None:
            for request in filter(self.table.remove, self.table):
                self._redirect(request.connection, request.command)

    def on_connection_lost(self, connection_id: int) -> None:
        """Drop the requests of a closed connection."""
        for request in self.table.of_connection(connection_id):
            self.table.remove(request)

    def close(self) -> None:
        """Respond to all requests without messages."""
        self._alarm.cancel()
        self._release()
