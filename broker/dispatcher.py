"""Request dispatch: authorization, routing to a handler or the leader, and error responses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

from broker.access.authorizer import Authorizer
from broker.forwarding import SENDS, Forwarder
from broker.handler_registry import Handle, HandleAsync, HandledBy, Route
from broker.scheduling.repair_wait import retry_during_repair
from broker.scheduling.scheduler import Scheduler
from broker.task_health import FATAL_ERRORS
from broker.tasks import Tasks
from dledger.codes import EXT_OUTCOME, OUTCOME_REFUSED, RequestCode, ResponseCode
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    LeadershipLostError,
    NotLeaderError,
    OffsetOutOfRangeError,
    PermissionDeniedError,
    RepairPendingError,
    RequestError,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

# Requests that wait if they need a damaged record, because their handlers can safely run again.
_REPEATABLE = frozenset(
    {
        RequestCode.PULL_MESSAGE,
        RequestCode.LITE_PULL_MESSAGE,
        RequestCode.POP_MESSAGE,
        RequestCode.PEEK_MESSAGE,
        RequestCode.VIEW_MESSAGE_BY_ID,
        RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
        RequestCode.GET_EARLIEST_MESSAGE_STORE_TIME,
    }
)
# Estimates of the work outside a request's steps, for `Scheduler.charge`.
_SEND_UNITS = 12
_CHANGE_UNITS = 400  # an administrative change takes a transaction of its own on each replica
_BYTES_PER_UNIT = 1536
_SUBJECT_FIELDS = ("consumerGroup", "group", "destGroup", "topic", "b")  # "b": the topic of a send


class Dispatcher:
    """Router of requests to handlers by request code."""

    def __init__(
        self,
        *,
        is_serving: Callable[[], bool],
        tasks: Tasks,
        scheduler: Scheduler,
        on_fatal: Callable[[BaseException], None],
        authorizer: Authorizer | None = None,
        flush_offset_commits: Callable[[], None] = lambda: None,
        apply_deferred: Callable[[], None] = lambda: None,
    ) -> None:
        self._is_serving = is_serving
        self._tasks = tasks
        self._scheduler = scheduler
        self._on_fatal = on_fatal
        self._authorizer = authorizer
        self._flush_offset_commits = flush_offset_commits
        self._apply_deferred = apply_deferred
        self._routes: Mapping[int, Route] = {}
        self._forwarder: Forwarder | None = None

    def connect(self, routes: Mapping[int, Route], forwarder: Forwarder) -> None:
        """Set the routes and the forwarder, which themselves depend on the dispatcher."""
        self._routes = routes
        self._forwarder = forwarder

    def handle(self, connection: Connection, command: Command) -> None:
        """Authorize a request and pass it to its handler or to the leader."""
        route = self._routes.get(command.code)
        if route is None:
            remark = f" request type {command.code} not supported"
            code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            connection.reply(command, code, {EXT_OUTCOME: OUTCOME_REFUSED}, remark)
            return
        if self._authorizer is not None and command.code != RequestCode.AUTHENTICATE:
            try:
                self._authorizer.check(connection, command, route.requires)
            except DLedgerError as error:
                connection.reply_error(command, error)
                return
        if self._scheduler.teams.by_name and (name := _subject(command)):
            self._scheduler.assign(
                connection, name, lambda: not (command.has_response or command.is_long_poll)
            )
            units = _SEND_UNITS * (command.code in SENDS)
            units += _CHANGE_UNITS * any(each.changes for each in route.requires)
            self._scheduler.charge(units + len(command.body) / _BYTES_PER_UNIT)
        # Read barrier: a send may be acknowledged before it is applied. Other sends need no
        # barrier, because the appender tracks the offsets and ids of unapplied messages.
        if command.code not in SENDS and command.code != RequestCode.SEND_DEDUPLICATED:
            self._apply_deferred()
        if route.handled_by is HandledBy.LEADER and not self._is_serving():
            self.redirect(connection, command)
            return
        try:
            if (steps := route.handle(connection, command)) is not None:
                fail = partial(self._fail, connection, command, handled_by=route.handled_by)
                self._scheduler.run_steps(connection, steps, fail)
        except Exception as error:
            fail = partial(self._fail, connection, command, handled_by=route.handled_by)
            if isinstance(error, RepairPendingError) and command.code in _REPEATABLE:
                again = partial(self._handle_again, route, connection, command)
                retry_during_repair(self._tasks, again, fail)
            else:
                fail(error)

    def _handle_again(self, route: Route, connection: Connection, command: Command) -> None:
        if route.handled_by is HandledBy.LEADER and not self._is_serving():
            raise NotLeaderError
        if not connection.is_closing:
            self._apply_deferred()
            route.handle(connection, command)

    def redirect(self, connection: Connection, command: Command) -> None:
        """Forward a request to the leader, or refuse it. It must have had no effect here."""
        self._flush_offset_commits()  # earlier offset commits must reach the leader first
        if self._forwarder is None:
            connection.reply_error(command, NotLeaderError())
            return
        try:
            self._forwarder.forward(connection, command)
        except DLedgerError as error:
            connection.reply_error(command, error)

    def background(self, handle: HandleAsync, handled_by: HandledBy = HandledBy.LEADER) -> Handle:
        """Wrap a coroutine function in a handler that starts one task per request.

        The task begins at once, so that later requests of the connection cannot pass it.
        """

        async def run(connection: Connection, command: Command) -> None:
            try:
                await self._scheduler.in_turns(handle(connection, command))
            except asyncio.CancelledError:
                error = LeadershipLostError("the broker is stopping; the outcome is unknown")
                connection.reply_error(command, error)
                raise
            except Exception as error:
                self._fail(connection, command, error, handled_by)

        def start(connection: Connection, command: Command) -> None:
            name = f"request-{command.code}-{connection.id}-{command.opaque}"
            self._tasks.spawn(run(connection, command), name, is_eager=True)

        return start

    def _fail(
        self, connection: Connection, command: Command, error: Exception, handled_by: HandledBy
    ) -> None:
        if command.has_response:
            logger.error(
                "internal error in a request handler after its response was sent: request_code=%d",
                command.code,
                exc_info=error,
            )
        elif isinstance(error, NotLeaderError) or (
            _leader_may_succeed(error, handled_by) and not self._is_serving()
        ):
            self.redirect(connection, command)
        else:
            if not isinstance(error, DLedgerError):
                logger.error(
                    "internal error in a request handler, the request failed: request_code=%d",
                    command.code,
                    exc_info=error,
                )
            connection.reply_error(command, error)
        if isinstance(error, FATAL_ERRORS):
            self._on_fatal(error)


def _subject(command: Command) -> str:
    """Return the consumer group that a request's header names, or else the topic, or ""."""
    try:
        return next(filter(None, map(command.ext.get, _SUBJECT_FIELDS)), "")
    except InvalidParameterError:
        return ""  # its handler refuses it


def _leader_may_succeed(error: Exception, handled_by: HandledBy) -> bool:
    """Return whether a request may have failed only because this follower is behind."""
    if isinstance(error, OffsetOutOfRangeError):
        return True  # the log is catching up with an installed snapshot
    return (
        handled_by is HandledBy.HERE_THEN_LEADER
        and isinstance(error, RequestError)
        and not isinstance(error, PermissionDeniedError)
    )
