"""Handlers for POP_MESSAGE, PEEK_MESSAGE, NOTIFICATION and POLLING_INFO. Leader only.

A pop scans the topic's queues, selects messages and proposes the selection. The messages are
delivered when the entry is applied. Until then, other pops of the same consumer group select the
messages that follow, and share the next entry. A pop that finds nothing waits until new messages
arrive, unacked messages become visible again, or it times out. The pops of dledger's own clients
can also share a selection: see `stocks`.

Source: RocketMQ `PopMessageProcessor`, `PopLongPollingService`, `NotificationProcessor`,
`PeekMessageProcessor`. Unlike in RocketMQ, a group's retry topic is popped only if the request
names it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

from broker.access.permissions import SUB, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.clients.heartbeats import CLIENT_ID_LENGTH_MAX
from broker.context import BrokerContext
from broker.filters.group_filter import EVERYTHING, normal_filter
from broker.filters.sql import SqlFilter, compile_sql
from broker.filters.tags import TagCodes, is_sql, parse_tag_expression
from broker.handler_registry import HandledBy, handles
from broker.messages.dead_letters import is_exhausted
from broker.messages.expiry import is_checked
from broker.messages.priorities import round_robin_turn
from broker.messages.read_budget import ReadBudget
from broker.messages.retention_policy import policy_of
from broker.pop.crash_fields import crash_fields
from broker.pop.dead_letters import PopDeadLetters
from broker.pop.lease_batcher import Done, LeaseBatcher
from broker.pop.leases import PopLeases
from broker.pop.pending_pops import PendingPops
from broker.pop.request_state import (
    ANY_QUEUE,
    PopRequest,
    QueueScan,
    Run,
    Sharing,
    record_receiver,
)
from broker.pop.responses import body_of, response_fields
from broker.pop.selection import (
    RUNS_SEEN_MAX,
    Choice,
    PopCriteria,
    QueueView,
    SelectedMessage,
    Test,
)
from broker.pop.stocks import PopSteps, Stocks
from broker.pop.wake_ups import WakeUps
from broker.pull.admission import (
    charge_quota,
    check_group,
    check_not_lite,
    is_paused,
    read_limits,
    readable_topic,
)
from broker.pull.expired_messages import ExpiredMessages
from broker.pull.latest_offset import SubscriptionTimeHandlers, end_at_subscription
from broker.pull.long_polls import LongPolls
from broker.reading.message_reader import MessageReader
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.bindings import is_routed
from broker.replicated.feature_levels import Level
from broker.replicated.offset_resets import PendingResets
from broker.replicated.pop_commands import Part, Pop, Popped
from broker.replicated.pop_table import RUNS_DROPPED_MAX, RunKey, queue_key, queue_row, retry_count
from broker.scheduling.alarm import Alarm
from broker.service import Service
from broker.system_topics import reads_whole, retry_topic
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator
from broker.topics.history_recorder import HistoryRecorder
from dledger.access.audit import EXT_OPERATION, Operation
from dledger.attributes import check_unprotected
from dledger.codes import (
    EXT_ACKS,
    EXT_CRASHES,
    EXT_FORWARDED,
    EXT_POP_ID,
    EXT_STOCK,
    EXT_WITHHELD,
    STOCK_AHEAD,
    ResponseCode,
)
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    InvariantError,
    TopicNotFoundError,
)
from dledger.message import stored_properties, stored_reconsume_times
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.headers import to_ext
from dledger.remoting.pop_headers import (
    NotificationHeader,
    NotificationResponse,
    PeekMessageHeader,
    PollingInfoHeader,
    PopMessageHeader,
)
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

_QueueRef = tuple[str, int, int]  # consumer group, topic ID and queue ID

COUNT_MAX: Final = 256
BYTES_MAX: Final = 1024 * 1024
INVISIBLE_MAX_MS: Final = 3 * 86_400_000
_ATTEMPT_ID_MAX: Final = 256
_FROM_NEWEST: Final = 1
# The fraction of a follower's forwarding timeout for which a forwarded pop may wait.
_FORWARDED_SHARE: Final = 0.6
SCAN_MAX_MS: Final = 1000
QUEUES_PER_POP_MAX: Final = 64  # that one entry changes; a group's first pop would change all
_ROTATIONS_MAX: Final = 100_000


def check_lease(invisible_ms: int, count_max: int) -> None:
    """Raise `InvalidParameterError` if a pop's lease or message count is invalid."""
    if not 0 < invisible_ms <= INVISIBLE_MAX_MS:
        raise InvalidParameterError(
            f"invalid invisibleTime {invisible_ms}: expected 1 to {INVISIBLE_MAX_MS} ms"
        )
    if count_max < 1:
        raise InvalidParameterError(f"maxMsgNums must be at least 1, got {count_max}")


def poll_time_ms(context: BrokerContext, command: Command, wanted_ms: int) -> int:
    """Return how long a pop asks to wait: a forwarded one must end before its forwarding does."""
    if command.ext.get(EXT_FORWARDED):
        longest_s = context.config.timing.forward_timeout_s * _FORWARDED_SHARE
        return min(wanted_ms, int(longest_s * 1000))
    return wanted_ms


class PopHandlers(Service):
    """Handler that serves pops immediately or by long polling."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        reader: MessageReader,
        resets: PendingResets,
        leases: PopLeases,
        dead_letters: PopDeadLetters,
        times: SubscriptionTimeHandlers,
        *,
        batcher: LeaseBatcher,
        lite_polls: LongPolls[Any],
        acknowledge: Callable[[Connection, str, str, str], None],
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handlers.

        `acknowledge` is `CarriedAcks.add`. `redirect` receives requests that had no effect because
        leadership was lost.
        """
        self._acknowledge = acknowledge
        self._context = context
        self._creator = creator
        self._reader = reader
        self._resets = resets
        self._times = times
        self._batcher = batcher
        self._lite_polls = lite_polls
        self._leases = leases
        self._dead_letters = dead_letters
        self._expired = ExpiredMessages(context, creator)
        self._history = HistoryRecorder(context)
        self.polls: LongPolls[PopRequest] = LongPolls(
            context, serve=self._run_woken, respond_empty=self._respond_empty, redirect=redirect
        )
        self._wake_ups = WakeUps(self.polls, self._run, Random(context.config.broker_name))
        steps = PopSteps(
            self._start, self._scan, self._propose, self._deliver, self.visibility_changed
        )
        self.stocks = Stocks(context, batcher, leases, self.polls, steps)
        self._pending: dict[_QueueRef, PendingPops] = {}
        # Pops that may not wait, but whose scan was incomplete.
        self._deferred: list[PopRequest] = []
        # By (group, topic ID): the rotation, and the applied index at which it last advanced. With
        # one counter for all, topics that are popped in turns would always begin at the same
        # queues, and the others would starve under a backlog.
        self._rotations: dict[tuple[str, int], tuple[int, int]] = {}
        # By ID of a topic with waiting pops: the group clock time of the next redelivery.
        self._visible: dict[int, int] = {}
        self._alarm = Alarm(self._wake_visible)
        # Topics in which the limit on unacked messages holds back delivery.
        self._full: set[int] = set()
        self._retried: set[_QueueRef] = set()  # their last selection had only retries
        # By topic ID: the consumer groups whose pops wait until another consumer takes a message.
        self._withheld: dict[int, set[str]] = {}

    # --- requests -------------------------------------------------------------------------------

    @handles(Code.POP_MESSAGE, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def pop(self, connection: Connection, command: Command) -> None:
        """Deliver messages, or let the request wait until some are available (long polling).

        Raises:
            DLedgerError: The request was refused.
        """
        header = command.header(PopMessageHeader)
        if carried := command.ext.get(EXT_ACKS):
            self._acknowledge(connection, header.consumer_group, header.topic, carried)
        check_lease(header.invisible_ms, header.message_count_max)
        request = self._admit(connection, command, header)
        self._wake_ups.close(request)
        request.count_max = min(header.message_count_max, COUNT_MAX)
        request.invisible_ms = header.invisible_ms
        is_whole = reads_whole(header.consumer_group, header.topic)
        request.from_newest = header.init_mode == _FROM_NEWEST and not is_whole
        request.since_ms = header.first_seen_ms or None  # the member may use another replica
        request.rotation = self._next_rotation(request)
        request.sharing = self._sharing(request)
        if request.sharing is Sharing.NONE:
            self._start(request)
        else:
            self.stocks.share(request)

    def _sharing(self, request: PopRequest) -> Sharing:
        """Only pops share a selection to which nothing but their lease and count matters."""
        context, topic, allowed = self._context, request.topic, request.command.ext.get(EXT_STOCK)
        if not allowed or request.queue_id != ANY_QUEUE or request.criteria.order:
            return Sharing.NONE
        group = context.store.group(request.group)
        if (
            context.store.level < Level.GROUP_FILTERS  # a renewal would change the handle
            or normal_filter(*request.filter) != EVERYTHING
            or topic.name == retry_topic(request.group)
            or context.quotas.limits_pulls(group, context.clock.monotonic())
        ):
            return Sharing.NONE
        if (
            allowed != STOCK_AHEAD
            or topic.has_priorities
            or (group is not None and group.consume_message_orderly)
            or (group is not None and group.retry_max == 0)  # a failover must not add an attempt
            or self._expired.filter_for(request.group, topic, is_pop=True) is not None
        ):
            return Sharing.SELECTION
        return Sharing.STOCK

    def _start(self, request: PopRequest) -> None:
        later, request.skipped_min = request.skipped_min, 1
        self._run(request)
        request.skipped_min = later

    @handles(Code.NOTIFICATION, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def notify(self, connection: Connection, command: Command) -> None:
        """Respond when a pop would find a message, or when the request times out."""
        request = self._admit(connection, command, command.header(NotificationHeader))
        request.is_notification = True
        request.signature = request.signature, Code.NOTIFICATION  # it may wait where a pop does not
        self._run(request)

    @handles(Code.PEEK_MESSAGE, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def peek(self, connection: Connection, command: Command) -> None:
        """Respond with the undelivered messages that a pop would get, without leasing them."""
        header = command.header(PeekMessageHeader)
        topic = readable_topic(self._context, header.topic, header.queue_id, any_queue=True)
        check_group(self._context, self._creator, header.consumer_group, topic.name)
        request = PopRequest(connection, command, header.consumer_group, topic)
        request.queue_id = header.queue_id
        request.count_max = max(1, min(header.message_count_max, COUNT_MAX))
        request.rotation = self._next_rotation(request)
        scan = self._scan(request)
        charge_quota(self._context, request.group, scan.count, scan.size_bytes)
        self._respond(request, scan.runs(), self._context.clock.wall_ms())

    @handles(Code.POLLING_INFO, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def polling_info(self, connection: Connection, command: Command) -> None:
        """Respond with the number of a consumer group's long-polling pops on a queue.

        With EXT_POP_ID, first end that pop or lite pop of the same connection, if it is waiting.
        """
        header = command.header(PollingInfoHeader)
        if pop_id := command.ext.get(EXT_POP_ID):
            for polls in (self.polls, self._lite_polls):
                for request in polls.table.of_connection(connection.id):
                    if request.command.ext.get(EXT_POP_ID) == pop_id:
                        polls.end(request)
        topic = readable_topic(self._context, header.topic, header.queue_id, any_queue=True)
        waiting = self.polls.table.waiting(topic.topic_id, header.queue_id)
        count = sum(request.group == header.consumer_group for request in waiting)
        confirmation = {EXT_POP_ID: pop_id} if pop_id else {}
        connection.reply(command, 0, {"pollingNum": str(count), **confirmation})

    def _admit(
        self,
        connection: Connection,
        command: Command,
        header: PopMessageHeader | NotificationHeader,
    ) -> PopRequest:
        context = self._context
        topic = readable_topic(context, header.topic, header.queue_id, any_queue=True)
        check_group(context, self._creator, header.consumer_group, topic.name)
        check_not_lite(context, topic, header.consumer_group)
        if len(header.attempt_id) > _ATTEMPT_ID_MAX:
            raise InvalidParameterError(f"attemptId exceeds {_ATTEMPT_ID_MAX} characters")
        codes: TagCodes = None
        test: Test | None = None
        if header.expression:
            if is_sql(header.expression_type):
                test = self._tester(compile_sql(header.expression))
            else:
                codes = parse_tag_expression(header.expression)
        request = PopRequest(connection, command, header.consumer_group, topic)
        if isinstance(header, PopMessageHeader):
            client_id = context.clients.client_id_of(request.group, connection.id)
            own = normal_filter(header.expression_type, header.expression)
            context.filters.check_guard(client_id, request.group, topic.name, own, is_pull=False)
            reader = client_id or header.client_id[:CLIENT_ID_LENGTH_MAX]
            context.filters.record(reader, request.group, topic.name, own)
        request.queue_id = header.queue_id
        request.criteria = PopCriteria(
            header.consumer_group,
            codes,
            test,
            header.order,
            header.attempt_id,
            partial(self._is_exhausted, header.consumer_group),
            isolates=EXT_CRASHES in command.ext,
        )
        request.filter = header.expression_type, header.expression
        # Which retries a pop gets depends on its member's subscriptions.
        member = connection.id if topic.name == retry_topic(request.group) else None
        request.signature = (request.group, request.filter, header.order, header.attempt_id, member)
        self.polls.admit(request, poll_time_ms(context, command, header.poll_ms))
        return request

    def _tester(self, sql: SqlFilter) -> Test:
        read = self._context.log.read
        return lambda at, size: sql.matches_raw(stored_properties(read(at, size)))

    def _is_exhausted(self, group: str, message: SelectedMessage) -> bool:
        def reconsume_times() -> int:
            stored = self._context.log.read(message.physical_offset, message.size_bytes)
            return stored_reconsume_times(stored)

        return is_exhausted(self._context.store.group(group), message.earlier, reconsume_times)

    # --- selection and delivery -----------------------------------------------------------------

    def _run_woken(self, request: PopRequest) -> None:
        """Serve a pop. Of the notifications like this one, answer one for each message."""
        if not request.is_notification or self.stocks.hides_messages(request):
            self._run(request)
            return
        request.count_max = min(self._wake_ups.demand(request), COUNT_MAX)
        scan, answer = self._scan(request), partial(self._respond_to_notification, has_message=True)
        count = max(1, scan.count + scan.rest) if scan.finds_work else 0
        for each in (chosen := self._wake_ups.choose(request, count)):
            self.polls.end(each, answer)
        if request in chosen:  # it has left the table already
            answer(request)
        else:
            self._wait(request, scan)

    def _run(self, request: PopRequest) -> None:
        if self.stocks.hides_messages(request):
            if request.is_notification:
                self._respond_to_notification(request, has_message=True)
            else:
                self.stocks.share(request)
            return
        scan = self._scan(request)
        if scan.needs_subscription_time:
            store, topic = self._context.store, request.topic
            queue_ids = range(topic.read_queue_count)
            request.ends = {at: store.queue_bounds(topic.topic_id, at)[1] for at in queue_ids}
            self._context.tasks.spawn(self._start_at_subscription(request), "start-pop")
        elif request.is_notification:
            if scan.finds_work:
                self._respond_to_notification(request, has_message=True)
            else:
                self._wait(request, scan)
        elif scan.count or (scan.is_unfinished and self._has_time(request)):
            # Before the delivery, or concurrent pops would all get the same unused quota.
            charge_quota(self._context, request.group, scan.count, scan.size_bytes)
            self._take(request, scan)
        elif scan.is_incomplete and self._may_defer(request):
            self._deferred.append(request)
        else:
            if scan.found:
                self._propose_skip(request, scan)
            self._wait(request, scan)

    async def _start_at_subscription(self, request: PopRequest) -> None:
        context, topic = self._context, request.topic
        try:
            if context.store.topic_by_id(topic.topic_id):
                for entry in self._times.start_entries(request.group, topic.name, request.since_ms):
                    await context.raft.submit(entry)
        except DLedgerError as error:
            self.polls.fail(request, error)
            return
        found_ms = await self._times.latest_start_ms(request.group, topic.name)
        request.since_ms = min(filter(None, (found_ms, request.since_ms)), default=None)
        self.polls.resume(request, self._start)

    def _needs_subscription_time(self, request: PopRequest, queue_id: int) -> bool:
        offset_of = self._context.store.consumer_offset
        return (
            request.from_newest
            and request.ends is None
            and offset_of(request.group, request.topic.name, queue_id) is None
        )

    def _has_time(self, request: PopRequest) -> bool:
        """Return whether a pop may keep scanning: until `SCAN_MAX_MS` after its deadline."""
        return self.polls.now_ms() < request.deadline_ms + SCAN_MAX_MS

    def _may_defer(self, request: PopRequest) -> bool:
        """Return whether a pop is past its deadline, but may still scan again."""
        return self.polls.now_ms() >= request.deadline_ms and self._has_time(request)

    def _scan(self, request: PopRequest) -> QueueScan:
        """Select messages from the request's queues, one queue after another."""
        scan = QueueScan()
        context, criteria = self._context, request.criteria
        # The topic may have gained queues since the pop began to wait.
        if (topic := context.store.topic_by_id(request.topic.topic_id)) is None:
            raise TopicNotFoundError(f"topic {request.topic.name} was deleted during the request")
        request.topic = topic
        is_purge = request.command.ext.get(EXT_OPERATION) == Operation.PURGE
        if is_purge:
            check_unprotected(topic, "purge")
        if is_routed(context.store.rows, topic.topic_id, criteria.group) or (
            is_paused(context, criteria.group) and not is_purge
        ):
            return scan  # a routed topic's messages reach the group through its own topic
        own, request.withheld = normal_filter(*request.filter), ""
        holdback = context.filters.holdback(request.connection.id, criteria.group, topic.name, own)
        if holdback is not None:
            passes, withholds = holdback.passes, holdback.withholds
            criteria = replace(criteria, codes=None, test=passes, withholds=withholds)
        now_ms = context.group_clock.now_ms()
        count_max, bytes_max = read_limits(context, criteria.group, request.count_max, BYTES_MAX)
        is_limited = policy_of(topic).has_backlog_limit
        reads_messages = criteria.test is not None or is_checked(topic)
        is_time_spent = context.scheduler.is_spent if reads_messages else bool
        budget = ReadBudget(context.log.verified_range, is_time_spent)
        turn = self._turn(request)
        is_ranked = turn is None  # each priority must be exhausted before the next lower
        for queue_id in self._queues(request, turn):
            pending = self._pending.get(ref := (criteria.group, topic.topic_id, queue_id))
            if pending and (
                criteria.order or pending.is_held or len(pending.claimed) >= RUNS_SEEN_MAX
            ):
                pending.is_contended = True
                scan.is_incomplete = not criteria.order
                if is_ranked:
                    break
                continue
            if not pending and self._needs_subscription_time(request, queue_id):
                scan.needs_subscription_time = True
                break
            expiry = self._expired.filter_for(criteria.group, topic, is_pop=True)
            if request.is_notification and expiry is not None:
                # Only a pop can pass expired messages, so they must trigger a notification.
                test = partial(holdback.wakes, expiry.passes) if holdback else criteria.test
                criteria, expiry = replace(criteria, test=test), None
            choice = self._view(request, criteria, queue_id, pending).choose(
                now_ms,
                count_max=count_max - scan.count,
                bytes_max=bytes_max - scan.size_bytes,
                budget=budget,
                expiry=expiry,
                prefers_new=ref in self._retried,
            )
            self._follow_up(ref, topic, choice)
            if choice.is_withheld and holdback is not None:
                request.withheld = holdback.reason
                self._withheld.setdefault(topic.topic_id, set()).add(criteria.group)
            scan.add(queue_id, choice, request.skipped_min, is_limited=is_limited)
            if expiry is not None and expiry.dead_letters and expiry.expired:
                scan.expired_letters = expiry.expired
                scan.is_unfinished = True
                break
            if scan.count >= count_max or scan.size_bytes >= bytes_max or budget.is_spent:
                break
            if is_ranked and choice.messages and choice.has_more:
                break
            if request.invisible_ms and len(scan.found) >= QUEUES_PER_POP_MAX:
                scan.is_unfinished = True
                break
        request.rest = scan.rest
        return scan

    def _follow_up(self, ref: _QueueRef, topic: TopicConfig, choice: Choice) -> None:
        """Act on what a scan has found in a queue, whether or not its selection is proposed."""
        group, _, queue_id = ref
        restarts = choice.part is not None and choice.part.seen_cursor < 0
        if restarts and retry_count(self._context.store.rows, queue_key(*ref)):
            self._context.scheduler.charge(4 * RUNS_DROPPED_MAX)  # its entry deletes void retries
        if not choice.messages:
            self._retried.discard(ref)
        for dead in choice.dead:
            self._dead_letters.dead_letter(group, topic.name, queue_id, dead)
        if choice.is_full:
            self._record_full(topic, group, queue_id)

    def _turn(self, request: PopRequest) -> int | None:
        """Return the number from which a pop's first queue follows, or None for priority order."""
        if request.topic.has_priorities and not request.criteria.order:
            return round_robin_turn(self._context.store.group(request.group), request.rotation)
        return request.rotation

    def _queues(self, request: PopRequest, turn: int | None) -> Iterable[int]:
        if request.queue_id != ANY_QUEUE:
            return (request.queue_id,)
        criteria, count = request.criteria, request.topic.read_queue_count
        if turn is None:
            return range(count - 1, -1, -1)
        queues = ((turn + number) % count for number in range(count))
        if not criteria.order or not criteria.attempt_id:
            return queues
        # A retry scans its earlier queues first: they are blocked for other consumers.
        return sorted(queues, key=lambda queue_id: not self._is_retry(request, queue_id))

    def _next_rotation(self, request: PopRequest) -> int:
        """Return the number from which the request's first queue follows.

        It advances once for the pops that share an entry, which is cheapest with few queues.
        """
        key, index = (request.group, request.topic.topic_id), self._context.store.applied_index
        rotation, advanced_index = self._rotations.get(key, (-1, -1))
        if index != advanced_index:
            if len(self._rotations) >= _ROTATIONS_MAX:
                self._rotations.clear()
            self._rotations[key] = (rotation := rotation + 1), index
        return rotation

    def _is_retry(self, request: PopRequest, queue_id: int) -> bool:
        group, attempt_id = request.group, request.criteria.attempt_id
        key = queue_key(group, request.topic.topic_id, queue_id)
        row = queue_row(self._context.store.rows, key)
        return row is not None and row.attempt_id == attempt_id

    def _view(
        self, request: PopRequest, criteria: PopCriteria, queue_id: int, pending: PendingPops | None
    ) -> QueueView:
        store, topic = self._context.store, request.topic

        def first_offset() -> int:
            low, _ = store.queue_bounds(topic.topic_id, queue_id)
            young_bytes = self._context.config.young_queue_bytes
            if not request.from_newest or self._reader.is_young_queue(
                topic.topic_id, queue_id, young_bytes
            ):
                return low
            if request.since_ms is None:
                end = (request.ends or {}).get(queue_id, low)
            else:
                queue = GroupQueue(request.group, topic.name, queue_id)
                end = end_at_subscription(self._context, self._reader, queue, request.since_ms)
            return self._context.numbering.start_offset(topic.topic_id, queue_id, end)

        return QueueView(store, criteria, topic, queue_id, first_offset, pending)

    def _take(self, request: PopRequest, scan: QueueScan) -> None:
        """Propose the selection, then deliver its messages, or scan again if there are none."""

        def decided(popped: Popped | None, error: DLedgerError | None) -> None:
            if popped is None:
                self.polls.fail(
                    request,
                    error or InvariantError("a pop completed with neither a result nor an error"),
                )
                return
            if runs := scan.runs(popped.accepted):
                self._deliver(request, runs, popped.pop_ms)
            else:
                # All messages were filtered out or the offset changed: scan from the new cursor.
                is_stuck = not any(popped.accepted) and not self._has_time(request)
                self.polls.resume(request, self._respond_empty if is_stuck else None)

        try:
            self._propose(request, scan, decided)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self.polls.fail(request, error)

    def _propose_skip(self, request: PopRequest, scan: QueueScan) -> None:
        """Advance the consumer group's pop position past filtered messages. Best effort."""
        try:
            self._propose(request, scan, lambda _popped, _error: None)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            logger.debug(
                "cannot save a pop consumer group's progress past messages that its filter "
                "skips; they will be scanned again: reason=%s",
                error,
            )

    def _propose(self, request: PopRequest, scan: QueueScan, decided: Done[Popped]) -> None:
        group, topic = request.group, request.topic
        parts: list[Part] = [choice.part for _, choice in scan.found if choice.part is not None]
        refs = [(group, topic.topic_id, part.queue_id) for part in parts]
        queues = [self._pending.get(ref) or PendingPops() for ref in refs]

        def done(popped: Popped | None, error: DLedgerError | None) -> None:
            accepted = popped.accepted if popped else (False,) * len(parts)
            for each in zip(refs, queues, parts, accepted, strict=True):
                self._end_selection(*each)
            passed = itertools.compress(scan.found, accepted)
            self._expired.count(group, topic.name, sum([choice.expired for _, choice in passed]))
            if popped and scan.count:
                self._wake_at(request, self._context.group_clock.now_ms() + request.invisible_ms)
            decided(popped, error)

        def propose() -> None:
            self._record_periods(request, parts)
            attempt_id = request.criteria.attempt_id if request.criteria.order else ""
            pop = Pop(group, request.invisible_ms, attempt_id, parts, is_stock=request.is_stocked)
            self._batcher.pop(pop, scan.size_bytes, done)

        async def dead_letter_and_propose() -> None:
            try:
                await self._expired.dead_letter(group, scan.expired_letters)
                propose()
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                done(None, error)
            for pending in queues:
                pending.is_held = False

        if scan.expired_letters:
            self._context.gate.check()
            self._context.tasks.spawn(dead_letter_and_propose(), "dead-letter-expired")
        else:
            propose()
        for ref, pending, part in zip(refs, queues, parts, strict=True):
            self._pending[ref] = pending
            pending.add(part)
            pending.is_held = bool(scan.expired_letters)
        if len(self._retried) >= _ROTATIONS_MAX:
            self._retried.clear()
        for queue_id, choice in scan.found:
            if choice.retry_count and choice.retry_count == len(choice.messages):
                self._retried.add((group, topic.topic_id, queue_id))
            elif self._retried:
                self._retried.discard((group, topic.topic_id, queue_id))

    def _end_selection(
        self, ref: _QueueRef, pending: PendingPops, part: Part, is_accepted: bool
    ) -> None:
        """After a refusal, the next selection starts from the applied state again."""
        pending.remove(part)
        if self._pending.get(ref) is pending and not (is_accepted and pending.count):
            del self._pending[ref]
        if pending.is_contended or not is_accepted:
            pending.is_contended = False
            self._wake(ref[1], ref[2])
        if ref[0] in self._withheld.get(ref[1], ()):
            del self._withheld[ref[1]]
            self.polls.wake_all(ref[1])
        deferred, self._deferred = self._deferred, []
        for request in deferred:
            asyncio.get_running_loop().call_soon(self.polls.resume, request)
        if self._context.raft.is_serving:
            self._resets.record_popped(ref)

    def _record_periods(self, request: PopRequest, parts: Iterable[Part]) -> None:
        """Record in the offset histories where the group starts and which filter it uses."""
        group, topic = request.group, request.topic
        manner = self._history.manner_of_read(group, topic, *request.filter)
        for part in parts:
            first = part.begin if max(part.seen_offset, part.seen_cursor) < 0 else None
            if first is not None:
                self._history.starts(group, topic, part.queue_id, first)
            self._history.advances(
                GroupQueue(group, topic.name, part.queue_id), manner, first=first
            )

    # --- responses ------------------------------------------------------------------------------

    def _deliver(self, request: PopRequest, runs: list[Run], pop_ms: int) -> None:
        messages = (
            (queue_id, RunKey(start, pop_ms), message.offset)
            for queue_id, start, found in runs
            for message in found
        )
        send = partial(self._respond, request, runs, pop_ms)
        lease_ms = None if request.is_stocked else request.invisible_ms
        try:
            self._leases.deliver(request, messages, lease_ms, send)
        except Exception as error:  # retention may have deleted a message since it was selected
            self.polls.fail(request, error)

    def _respond(self, request: PopRequest, runs: list[Run], pop_ms: int) -> None:
        numbering = self._context.numbering
        ext = response_fields(request, runs, pop_ms, numbering.base)
        if not runs:
            self._context.statistics.found_nothing()
            code, ext[EXT_POP_ID] = ResponseCode.POLLING_TIMEOUT, "0"
            ext |= self._withheld_field(request)
            request.connection.reply(request.command, int(code), ext, "NO_MESSAGE_IN_QUEUE")
            return
        body = body_of(runs, self._context.log.read)
        if numbering.base:
            body = [numbering.messages(each) for each in body]
        group, topic = request.group, request.topic.name
        count = sum([len(run.messages) for run in runs])
        self._context.statistics.fetched(group, topic, count, sum(map(len, body)))
        record_receiver(self._context, request, runs, pop_ms)
        if request.sharing is Sharing.STOCK:
            self.stocks.record_delivery(request, count)
        ext |= crash_fields(self._context, request, runs, pop_ms)
        request.connection.reply(request.command, 0, ext, "FOUND", body)

    def _record_full(self, topic: TopicConfig, group: str, queue_id: int) -> None:
        """Record that a queue's next acknowledgement must wake the waiting pops."""
        if topic.topic_id not in self._full:
            self._full.add(topic.topic_id)
            logger.warning(
                "a queue delivers no new messages, because too many are running or wait for a "
                "retry; fix the failing ones: group=%s topic=%s queue=%d",
                group,
                topic.name,
                queue_id,
            )

    def _respond_to_notification(
        self, request: PopRequest, *, has_message: bool, is_full: bool = False
    ) -> None:
        response = NotificationResponse(has_message=has_message, is_full=is_full)
        withheld = {} if has_message else self._withheld_field(request)
        request.connection.reply(request.command, 0, to_ext(response) | withheld)

    def _withheld_field(self, request: PopRequest) -> dict[str, str]:
        """Say why a request ends without messages. An error would stop the consumer's loop."""
        if not request.withheld:
            return {}
        self._context.filters.warn(request.withheld)
        return {EXT_WITHHELD: request.withheld}

    # --- waiting --------------------------------------------------------------------------------

    def _wait(self, request: PopRequest, scan: QueueScan) -> None:
        try:
            self.polls.wait(request, request.topic.topic_id, request.queue_id)
        except FlowControlError as error:
            if request.is_notification:
                self._respond_to_notification(request, has_message=False, is_full=True)
            else:
                ext = response_fields(request, [], 0)
                code = int(ResponseCode.POLLING_FULL)
                request.connection.reply(request.command, code, ext, str(error))
            return
        if scan.visible_ms is not None:
            self._wake_at(request, scan.visible_ms)

    def _respond_empty(self, request: PopRequest) -> None:
        if request.is_notification:
            self._respond_to_notification(request, has_message=False)
        else:
            self._respond(request, [], self._context.clock.wall_ms())

    def _wake_at(self, request: PopRequest, visible_ms: int) -> None:
        """Schedule a new scan for the topic's long-polling pops at `visible_ms`."""
        if self.polls.table:
            topic_id = request.topic.topic_id
            self._visible[topic_id] = min(self._visible.get(topic_id, visible_ms), visible_ms)
            self._alarm.set(visible_ms - self._context.group_clock.now_ms())

    def _wake_visible(self) -> None:
        now_ms = self._context.group_clock.now_ms()
        for topic_id in [topic for topic, due_ms in self._visible.items() if due_ms <= now_ms]:
            del self._visible[topic_id]
            self.polls.wake_all(topic_id)
        if not self.polls.table:
            self._visible.clear()
        if self._visible:
            self._alarm.set(min(self._visible.values()) - now_ms)

    def _wake(self, topic_id: int, queue_id: int) -> None:
        self.polls.wake(topic_id, queue_id)
        self.polls.wake(topic_id, ANY_QUEUE)

    # --- events ---------------------------------------------------------------------------------

    def on_applied(self, effects: AppliedEffects) -> None:
        """Wake the pops of the queues that have new messages, an offset reset or a new filter."""
        if self.polls.table:
            for queue in (*effects.queues, *effects.resets):
                self._wake(*queue)
        if effects.filters or effects.topics or effects.groups:
            while self._withheld:
                self.polls.wake_all(self._withheld.popitem()[0])
        if effects.topics:
            self._full = set(filter(self._context.store.topic_by_id, self._full))
            self._visible = {
                topic_id: due_ms
                for topic_id, due_ms in self._visible.items()
                if self._context.store.topic_by_id(topic_id)
            }

    def has_waiting(self, topic_id: int, queue_id: int) -> bool:
        """Return whether new messages in a queue would resume a long-polling pop."""
        table = self.polls.table
        return table.has_waiting(topic_id, queue_id) or table.has_waiting(topic_id, ANY_QUEUE)

    def acknowledged(self, topic: str) -> None:
        """Resume a topic's long-polling pops if the limit on unacked messages blocked them."""
        config = self._context.store.topic(topic)
        if self._full and config is not None and config.topic_id in self._full:
            self._full.discard(config.topic_id)
            self.visibility_changed(topic)

    def visibility_changed(self, topic: str) -> None:
        """Resume a topic's long-polling pops because messages may have become available."""
        if (config := self._context.store.topic(topic)) is not None:
            self.polls.wake_all(config.topic_id)

    def close(self) -> None:
        """Stop the timer of redeliveries."""
        self._alarm.cancel()
