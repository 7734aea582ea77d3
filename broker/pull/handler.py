"""Handler for PULL_MESSAGE and LITE_PULL_MESSAGE: reading, filtering and long polling.

Any replica serves pulls from its applied state, which is committed. A client resets its offset when
it is told that the offset is past the end of the queue (PULL_OFFSET_MOVED). So only the serving
leader reports that, and only after a majority has confirmed its leadership. A follower parks such a
pull as if the message had not been sent yet.

Messages of one log entry are adjacent in the CommitLog. `Selection` merges adjacent ConsumeQueue
units without reading the messages, so a large response is usually a few slices.

Source: RocketMQ `PullMessageProcessor`, `PullRequestHoldService`. Unlike in RocketMQ, a pull that
is woken by messages that its filter rejects skips them and keeps waiting, unless the topic
has a backlog limit.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import NamedTuple

from broker.access.permissions import SUB, on_group, on_topic
from broker.context import BrokerContext
from broker.filters.sql import SqlFilter, compile_sql
from broker.filters.tags import TagCodes, is_sql, parse_tag_expression, subscription_codes
from broker.handler_registry import HandledBy, handles
from broker.messages.expiry import UNITS_PER_CHECK, ExpiryFilter
from broker.messages.retention_policy import policy_of
from broker.pull.admission import (
    check_filter,
    check_group,
    check_not_lite,
    count_fetched,
    read_limits,
    readable_topic,
)
from broker.pull.expired_messages import ExpiredMessages
from broker.replicated.offset_resets import PendingResets, is_fenced
from broker.runtime.long_polls import ParkedPull
from broker.task_health import FATAL_ERRORS
from broker.topics.catalog import Catalog
from broker.topics.history_recorder import is_skip
from dledger.codes import EXT_UNFINISHED, PullFlag, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    NotLeaderError,
    PermissionDeniedError,
    RepairPendingError,
    RequestError,
    TopicNotFoundError,
)
from dledger.message import stored_properties
from dledger.offset_history import SKIP_REMARK
from dledger.remoting.bodies import SubscriptionData
from dledger.remoting.commands import Command
from dledger.remoting.headers import PullMessageHeader
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

# A ConsumeQueue unit: physical offset, size, tag hash. See `store.state.keys`.
_UNIT = Struct(">qiq")

# A predicate on the message at (physical offset, size).
Test = Callable[[int, int], bool]


def _both(first: Test, second: Test) -> Test:
    return lambda at, size: first(at, size) and second(at, size)


class Selection:
    """The messages that a queue scan has selected so far. No I/O.

    Attributes:
        next_offset: The first queue offset that was not scanned or did not fit.
        count: The number of selected messages.
        size_bytes: Their total stored size.
        slices: The physical offset and length of each range of adjacent messages.
        is_full: A limit was reached, so the scan can stop.
    """

    __slots__ = ("count", "count_max", "is_full", "next_offset", "size_bytes", "size_max", "slices")

    def __init__(self, start: int, *, count_max: int, size_bytes_max: int) -> None:
        """Start at queue offset `start`. The first message may exceed `size_bytes_max`."""
        self.next_offset = start
        self.count = 0
        self.size_bytes = 0
        self.slices: list[tuple[int, int]] = []
        self.is_full = False
        self.count_max = count_max
        self.size_max = size_bytes_max

    def add(self, units: bytes, codes: TagCodes, test: Test | None = None) -> None:
        """Scan the next ConsumeQueue units.

        Args:
            units: Packed units for consecutive queue offsets, starting at `next_offset`.
            codes: The accepted tag hashes, or None to accept all.
            test: An additional predicate that a message must pass.
        """
        offset, count, total = self.next_offset, self.count, self.size_bytes
        slices = self.slices
        run_start, run_size = slices.pop() if slices else (0, 0)
        for physical_offset, size, tag_hash in _UNIT.iter_unpack(units):
            if (codes is None or tag_hash in codes) and (
                test is None or test(physical_offset, size)
            ):
                if count and (count >= self.count_max or total + size > self.size_max):
                    self.is_full = True
                    break
                if run_size and physical_offset == run_start + run_size:
                    run_size += size
                else:
                    if run_size:
                        slices.append((run_start, run_size))
                    run_start, run_size = physical_offset, size
                count += 1
                total += size
            offset += 1
        if run_size:
            slices.append((run_start, run_size))
        self.next_offset, self.count, self.size_bytes = offset, count, total


BYTES_DEFAULT = 256 * 1024
UNITS_PER_READ = 1024
# Bounds the work of one pull with a very selective filter.
UNITS_SCANNED_MAX = 8192
# Lower, because an SQL filter has to read each message.
MESSAGES_TESTED_MAX = 1024

_RESET_REMARK = "OFFSET_RESET"
_ALL_OFFSETS = 1 << 62
# Plain integers, because each operation on an IntFlag costs three calls.
_COMMIT_OFFSET = int(PullFlag.COMMIT_OFFSET)
_SUSPEND = int(PullFlag.SUSPEND)
_SUBSCRIPTION = int(PullFlag.SUBSCRIPTION)
# The language reported by clients that also filter by tag on their side.
_FILTERS_TAGS_ITSELF = "JAVA"


class SubscriptionNotFoundError(RequestError):
    """No heartbeat has registered the consumer group's subscription to the topic."""

    response_code = ResponseCode.SUBSCRIPTION_NOT_EXIST


class SubscriptionNotLatestError(RequestError):
    """The registered subscription is older than the version that the pull names."""

    response_code = ResponseCode.SUBSCRIPTION_NOT_LATEST


class Pull:
    """A validated pull request."""

    __slots__ = (
        "bytes_max",
        "codes",
        "command",
        "connection",
        "count_max",
        "deadline_ms",
        "group",
        "has_unfinished",
        "offset",
        "offset_epoch",
        "queue_id",
        "sql",
        "topic",
        "topic_id",
    )

    def __init__(self, connection: Connection, command: Command) -> None:
        self.connection = connection
        self.command = command
        self.group = ""
        self.topic = ""
        self.topic_id = 0
        self.queue_id = 0
        self.offset = 0
        self.offset_epoch: int | None = None
        self.count_max = 1
        self.bytes_max = BYTES_DEFAULT
        self.codes: TagCodes = None
        self.sql: SqlFilter | None = None
        self.deadline_ms: int | None = None  # None: respond immediately
        # The consumer has unfinished messages from before an offset reset and must drop them.
        self.has_unfinished = EXT_UNFINISHED in command.ext


class Outcome(NamedTuple):
    """The result of a pull.

    If `must_confirm` is set, it may be sent only after a majority has confirmed this replica's
    leadership. `expiry` is set if the result skips expired messages.
    """

    code: ResponseCode
    status: str
    next_offset: int
    offset_min: int
    offset_max: int
    slices: Sequence[tuple[int, int]] = ()
    message_count: int = 0
    must_confirm: bool = False
    expiry: ExpiryFilter | None = None


class PullProcessor:
    """Handler that serves pulls immediately or holds them until messages arrive."""

    def __init__(
        self,
        context: BrokerContext,
        catalog: Catalog,
        commit_offset: Callable[[str, str, int, int], None],
        resets: PendingResets,
    ) -> None:
        """Create the handler.

        `commit_offset` receives the consumer group, topic, queue ID and offset of each pull that
        carries an offset commit.
        """
        self._context = context
        self._catalog = catalog
        self._commit_offset = commit_offset
        self._resets = resets
        self._expired = ExpiredMessages(context, catalog)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_ms = 0
        self._grown: dict[tuple[int, int], int] = {}
        # The last unfiltered result. Groups that keep up wait at the same offset and can share
        # it, because the messages between given queue bounds never change.
        self._selected: tuple[tuple[object, ...], Outcome] | None = None
        # After a restart the state may lag far behind the log, especially after a power loss.
        behind = context.store.applied_index < context.log.last_index
        self._replay_to = context.log.last_index if behind else 0

    @handles(
        Code.PULL_MESSAGE,
        Code.LITE_PULL_MESSAGE,
        at=HandledBy.HERE,
        requires=[on_group(SUB), on_topic(SUB)],
    )
    def pull(self, connection: Connection, command: Command) -> None:
        """Respond to a pull, or hold it until messages arrive (long polling).

        Raises:
            NotLeaderError: The leader must serve the pull, because this replica is replaying its
                log or has installed a snapshot that is ahead of its log, or because the pull
                must dead-letter expired messages.
            DLedgerError: The request was rejected.
        """
        header = command.header(PullMessageHeader)
        if (self._replay_to and self._is_replaying()) or self._lacks_log():
            raise NotLeaderError(self._context.raft.leader_id, self._context.raft.term)
        pull = self._admit(connection, command, header)
        self._complete_reset(pull)
        outcome = self._evaluate(pull, pull.offset)
        if outcome.expiry is not None and outcome.expiry.dead_letters:
            self._context.gate.check()
        if outcome.must_confirm:
            name = f"confirm-{connection.id}-{command.opaque}"
            self._context.tasks.spawn(self._confirm(pull), name)
        elif outcome.code == ResponseCode.PULL_NOT_FOUND and pull.deadline_ms is not None:
            self._park(pull, pull.offset)
        else:
            self._respond(pull, outcome)

    def _complete_reset(self, pull: Pull) -> None:
        """Mark an offset reset as completed if this pull reads from the reset's target offset.

        Raises:
            NotLeaderError: The pull completes a reset, which only the leader can record.
        """
        key = (pull.group, pull.topic_id, pull.queue_id)
        if self._resets.target(key) != pull.offset or pull.has_unfinished:
            return
        if not self._context.raft.is_serving:
            raise NotLeaderError(self._context.raft.leader_id, self._context.raft.term)
        self._resets.record_reached(key, pull.offset)

    def _is_fenced(self, pull: Pull) -> bool:
        key = (pull.group, pull.topic_id, pull.queue_id)
        return is_fenced(self._context.store.rows, key, pull.offset_epoch)

    def queues_reset(self, queues: Sequence[tuple[int, int]]) -> None:
        """Re-evaluate the long-polling pulls on queues whose consumer offsets were reset.

        Each queue is given as (topic ID, queue ID).
        """
        self._resets.changed()
        if queues and len(self._context.long_polls):
            asyncio.get_running_loop().call_soon(self._wake_queues, list(queues))

    def _wake_queues(self, queues: list[tuple[int, int]]) -> None:
        for topic_id, queue_id in queues:
            for parked in self._context.long_polls.arrived(topic_id, queue_id, _ALL_OFFSETS):
                # Even a consumer at the target offset may still have messages from before.
                parked.request.has_unfinished = True
                self._guarded(self._rerun, parked)

    def _is_replaying(self) -> bool:
        """Return whether entries that were in the log at startup remain to be applied.

        Until they are, queues would appear shorter than this replica has reported before.
        """
        context = self._context
        # An uncommitted tail of the log may have been truncated since startup.
        target = min(self._replay_to, context.log.last_index)
        if context.raft.is_serving or context.store.applied_index >= target:
            self._replay_to = 0
        return self._replay_to > 0

    def _lacks_log(self) -> bool:
        """Return whether the log has yet to catch up with an installed snapshot."""
        return self._context.log.last_index < self._context.store.applied_index

    # --- events -----------------------------------------------------------------------------

    def queues_grew(self, queues: Mapping[tuple[int, int], int]) -> None:
        """Record the new end offsets of queues and schedule resuming their long-polling pulls.

        `queues` is keyed by (topic ID, queue ID). The pulls resume in the next loop iteration,
        because the caller is still applying entries. This also lets their responses share one write
        per connection.
        """
        if not len(self._context.long_polls):
            return
        if not self._grown:
            asyncio.get_running_loop().call_soon(self._wake)
        self._grown.update(queues)

    def topics_changed(self) -> None:
        """Fail the long-polling pulls whose topic was deleted."""
        long_polls = self._context.long_polls
        for topic_id in long_polls.topic_ids():
            if self._context.store.topic_by_id(topic_id) is not None:
                continue
            for parked in long_polls.drop_topic(topic_id):
                pull: Pull = parked.request
                error = TopicNotFoundError(f"topic {pull.topic} was deleted")
                pull.connection.reply_error(pull.command, error)

    def state_replaced(self) -> None:
        """Respond to all long-polling pulls after a snapshot has replaced the state."""
        self._selected = None
        self.topics_changed()
        self.release()

    def connection_lost(self, connection: Connection) -> None:
        """Drop the long-polling pulls of a closed connection."""
        self._context.long_polls.drop_owner(connection.id)

    def close(self) -> None:
        """Stop the timer and respond to all long-polling pulls."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.release()

    def release(self) -> None:
        """Respond to all long-polling pulls now, as if they had timed out."""
        for parked in self._context.long_polls.drop_all():
            self._guarded(self._finish, parked)

    def _wake(self) -> None:
        grown, self._grown = self._grown, {}
        long_polls = self._context.long_polls
        for (topic_id, queue_id), offset_max in grown.items():
            for parked in long_polls.arrived(topic_id, queue_id, offset_max):
                self._guarded(self._rerun, parked)

    def _guarded(self, action: Callable[[ParkedPull], None], parked: ParkedPull) -> None:
        """Run an action on a long-polling pull, so that its failure does not affect others."""
        try:
            action(parked)
        except Exception as error:
            pull: Pull = parked.request
            pull.connection.reply_error(pull.command, error)
            if isinstance(error, FATAL_ERRORS):
                self._context.on_fatal(error)
            elif not isinstance(error, DLedgerError):
                logger.error(
                    "internal error while serving a pull request that was waiting for messages",
                    exc_info=error,
                )

    def _rerun(self, parked: ParkedPull) -> None:
        pull: Pull = parked.request
        outcome = self._evaluate(pull, parked.offset)
        is_final = outcome.code in (ResponseCode.SUCCESS, ResponseCode.PULL_OFFSET_MOVED)
        if is_final or outcome.expiry or self._skips_limited_backlog(pull, outcome):
            self._respond(pull, outcome)
        else:
            self._park(pull, max(parked.offset, outcome.next_offset))

    def _skips_limited_backlog(self, pull: Pull, outcome: Outcome) -> bool:
        """Return whether filtered messages count toward a limit until the consumer commits them."""
        if outcome.code != ResponseCode.PULL_RETRY_IMMEDIATELY:
            return False
        topic = self._context.store.topic_by_id(pull.topic_id)
        return topic is not None and policy_of(topic).has_backlog_limit

    def _expire(self) -> None:
        self._timer = None
        for parked in self._context.long_polls.expire(self._now_ms()):
            self._guarded(self._finish, parked)
        self._arm()

    def _finish(self, parked: ParkedPull) -> None:
        """Respond to an expired pull, advancing its offset past any filtered messages."""
        pull: Pull = parked.request
        outcome = self._evaluate(pull, parked.offset)
        if outcome.code not in (ResponseCode.SUCCESS, ResponseCode.PULL_RETRY_IMMEDIATELY):
            code = ResponseCode.PULL_NOT_FOUND
            if parked.offset > pull.offset:
                code = ResponseCode.PULL_RETRY_IMMEDIATELY
            offset_max = max(outcome.offset_max, parked.offset)
            outcome = outcome._replace(code=code, next_offset=parked.offset, offset_max=offset_max)
        self._respond(pull, outcome)

    # --- parking ----------------------------------------------------------------------------

    def _park(self, pull: Pull, scanned_to: int) -> None:
        deadline_ms = pull.deadline_ms
        if deadline_ms is None or pull.connection.is_closing:
            return
        parked = ParkedPull(
            owner=pull.connection.id,
            topic_id=pull.topic_id,
            queue_id=pull.queue_id,
            offset=scanned_to,
            deadline_ms=deadline_ms,
            request=pull,
        )
        try:
            self._context.long_polls.park(parked)
        except FlowControlError as error:
            pull.connection.reply_error(pull.command, error)
            return
        pull.connection.park(pull.command)
        self._arm()

    def _arm(self) -> None:
        due_ms = self._context.long_polls.next_deadline_ms()
        if due_ms is None:
            return
        if self._timer is not None:
            if self._timer_due_ms <= due_ms:
                return
            self._timer.cancel()
        delay_s = max(0, due_ms - self._now_ms()) / 1000
        self._timer_due_ms = due_ms
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._expire)

    def _now_ms(self) -> int:
        return int(self._context.clock.monotonic() * 1000)

    # --- reading ----------------------------------------------------------------------------

    def _evaluate(self, pull: Pull, start: int) -> Outcome:
        """Return the result of a pull that reads from queue offset `start`."""
        store = self._context.store
        offset_min, offset_max = bounds = store.queue_bounds(pull.topic_id, pull.queue_id)
        if self._lacks_log() and offset_min <= start < offset_max:
            # The pull was parked while a snapshot was installed. The messages exist but are not
            # in the log yet, so do not advance the client to the end of the queue.
            status = "OFFSET_OVERFLOW_ONE"
            return Outcome(ResponseCode.PULL_NOT_FOUND, status, start, offset_min, start)
        if self._is_fenced(pull):
            moved = store.consumer_offset(pull.group, pull.topic, pull.queue_id) or 0
            return Outcome(ResponseCode.PULL_OFFSET_MOVED, _RESET_REMARK, moved, *bounds)
        target = self._resets.target((pull.group, pull.topic_id, pull.queue_id))
        if target is not None and (target != start or pull.has_unfinished):
            skips = is_skip(self._context, pull.group, pull.topic_id, pull.queue_id, target)
            status = SKIP_REMARK if skips else _RESET_REMARK
            return Outcome(ResponseCode.PULL_OFFSET_MOVED, status, target, offset_min, offset_max)
        if start >= offset_max or start < offset_min:
            return self._outside(start, offset_min, offset_max)
        pull.count_max, pull.bytes_max = read_limits(
            self._context, pull.group, pull.count_max, pull.bytes_max
        )
        # A selection names physical offsets, which compaction replaces before it trims the log.
        version = (bounds, store.retained_offset)
        key = (pull.topic_id, pull.queue_id, start, version, pull.count_max, pull.bytes_max)
        expiry = self._expired.filter_for(pull.group, store.topic(pull.topic))
        plain = pull.codes is None and pull.sql is None and expiry is None
        if plain and self._selected is not None and self._selected[0] == key:
            return self._selected[1]
        outcome = self._select(pull, start, bounds, expiry)
        if plain:
            self._selected = key, outcome
        return outcome

    def _select(
        self, pull: Pull, start: int, bounds: tuple[int, int], expiry: ExpiryFilter | None
    ) -> Outcome:
        """Select messages from `start`, which must be within `bounds`."""
        store = self._context.store
        offset_min, offset_max = bounds
        selection = Selection(start, count_max=pull.count_max, size_bytes_max=pull.bytes_max)
        stop = offset_max
        step = pull.count_max
        test = None if pull.sql is None else self._tester(pull.sql)
        if expiry is not None:
            test = expiry.passes if test is None else _both(test, expiry.passes)
        if pull.codes is not None or test is not None:
            stop = min(stop, start + (MESSAGES_TESTED_MAX if test else UNITS_SCANNED_MAX))
            step = UNITS_PER_READ if expiry is None else UNITS_PER_CHECK
        while selection.next_offset < stop and not selection.is_full:
            if selection.count >= pull.count_max or (expiry is not None and expiry.is_full):
                break
            wanted = min(step, stop - selection.next_offset, UNITS_PER_READ)
            units = store.read_unit_bytes(
                pull.topic_id, pull.queue_id, selection.next_offset, wanted
            )
            selection.add(expiry.next_units(units) if expiry else units, pull.codes, test)
        if selection.count:
            code, status = ResponseCode.SUCCESS, "FOUND"
        else:
            code, status = ResponseCode.PULL_RETRY_IMMEDIATELY, "NO_MATCHED_MESSAGE"
        return Outcome(
            code,
            status,
            selection.next_offset,
            offset_min,
            offset_max,
            selection.slices,
            selection.count,
            expiry=expiry if expiry is not None and expiry.expired else None,
        )

    def _tester(self, sql: SqlFilter) -> Test:
        read = self._context.log.read

        def test(physical_offset: int, size_bytes: int) -> bool:
            return sql.matches_raw(stored_properties(read(physical_offset, size_bytes)))

        return test

    def _outside(self, start: int, offset_min: int, offset_max: int) -> Outcome:
        not_found = ResponseCode.PULL_NOT_FOUND
        moved = ResponseCode.PULL_OFFSET_MOVED
        if start == offset_max:
            status = "OFFSET_OVERFLOW_ONE" if offset_max else "NO_MESSAGE_IN_QUEUE"
            return Outcome(not_found, status, start, offset_min, offset_max)
        if start < offset_min:
            return Outcome(moved, "OFFSET_TOO_SMALL", offset_min, offset_min, offset_max)
        if not self._context.raft.is_serving:
            # The client has seen this offset, so this follower has just not applied it yet.
            return Outcome(not_found, "OFFSET_OVERFLOW_ONE", start, offset_min, start)
        status = "OFFSET_OVERFLOW_BADLY" if offset_max else "NO_MESSAGE_IN_QUEUE"
        return Outcome(moved, status, offset_max, offset_min, offset_max, must_confirm=True)

    async def _confirm(self, pull: Pull) -> None:
        """Serve a pull past the end of the queue after confirming leadership."""
        try:
            await self._context.raft.read_barrier()
        except NotLeaderError:
            pass  # evaluate the pull again, as a follower
        except DLedgerError as error:
            pull.connection.reply_error(pull.command, error)
            return
        try:
            outcome = self._evaluate(pull, pull.offset)
            if outcome.code == ResponseCode.PULL_NOT_FOUND and pull.deadline_ms is not None:
                self._park(pull, pull.offset)
            else:
                self._respond(pull, outcome)
        except RepairPendingError as error:
            pull.connection.reply_error(pull.command, error)

    async def _dead_letter_expired(
        self, pull: Pull, outcome: Outcome, expiry: ExpiryFilter
    ) -> None:
        """Dead-letter the expired messages that a result skips, and then send the result."""
        try:
            await self._expired.dead_letter(pull.group, expiry.expired)
            self._send(pull, outcome)
        except DLedgerError as error:
            pull.connection.reply_error(pull.command, error)
            if isinstance(error, FATAL_ERRORS):
                raise

    def _respond(self, pull: Pull, outcome: Outcome) -> None:
        if outcome.expiry is not None and outcome.expiry.dead_letters:
            storing = self._dead_letter_expired(pull, outcome, outcome.expiry)
            self._context.tasks.spawn(storing, "dead-letter-expired")
        else:
            self._send(pull, outcome)

    def _send(self, pull: Pull, outcome: Outcome) -> None:
        if outcome.expiry is not None:
            self._expired.count(pull.group, pull.topic, len(outcome.expiry.expired))
        body: list[memoryview] = []
        if outcome.code == ResponseCode.SUCCESS:
            read = self._context.log.read
            body = [read(at, size) for at, size in outcome.slices]
            size_bytes = sum(size for _, size in outcome.slices)
            count = outcome.message_count
            count_fetched(self._context, pull.group, pull.topic, count, size_bytes)
            self._context.statistics.record_pull_offset(
                pull.group, pull.topic_id, pull.queue_id, outcome.next_offset
            )
        else:
            self._context.statistics.found_nothing()
        ext = {
            "suggestWhichBrokerId": "0",
            "nextBeginOffset": str(outcome.next_offset),
            "minOffset": str(outcome.offset_min),
            "maxOffset": str(outcome.offset_max),
        }
        pull.connection.reply(pull.command, int(outcome.code), ext, outcome.status, body)

    # --- admission --------------------------------------------------------------------------

    def _admit(self, connection: Connection, command: Command, header: PullMessageHeader) -> Pull:
        config = self._context.config
        topic = readable_topic(self._context, header.topic, header.queue_id)
        check_group(self._context, self._catalog, header.consumer_group)
        check_not_lite(self._context, topic, header.consumer_group)
        pull = Pull(connection, command)
        pull.group = header.consumer_group
        pull.topic, pull.topic_id = topic.name, topic.topic_id
        pull.queue_id, pull.offset = header.queue_id, header.queue_offset
        pull.offset_epoch = header.offset_epoch
        limits = config.limits
        pull.count_max = min(max(1, header.message_count_max), limits.pull_count_max)
        wanted = header.bytes_max if header.bytes_max and header.bytes_max > 0 else BYTES_DEFAULT
        pull.bytes_max = min(wanted, limits.pull_bytes_max)
        pull.codes, pull.sql = self._filter(header, command.language, connection.id)
        if header.sys_flag & _SUSPEND and header.suspend_timeout_ms > 0:
            longest_ms = int(config.timing.suspend_max_s * 1000)
            pull.deadline_ms = self._now_ms() + min(header.suspend_timeout_ms, longest_ms)
        if (
            header.sys_flag & _COMMIT_OFFSET
            and header.commit_offset >= 0
            and not self._is_fenced(pull)
        ):
            self._commit_offset(
                header.consumer_group, topic.name, header.queue_id, header.commit_offset
            )
        return pull

    def _filter(
        self, header: PullMessageHeader, language: str, connection_id: int
    ) -> tuple[TagCodes, SqlFilter | None]:
        if header.sys_flag & _SUBSCRIPTION:
            own = header.expression_type, header.subscription
            check_filter(self._context, connection_id, header.consumer_group, header.topic, own)
            if is_sql(header.expression_type):
                return None, compile_sql(header.subscription)
            return parse_tag_expression(header.subscription), None
        group = self._context.clients.consumer_group(header.consumer_group)
        if group is None:
            raise SubscriptionNotFoundError("the consumer's group info not exist")
        config = self._context.store.group(header.consumer_group)
        if (
            config is not None
            and not config.consume_broadcast_enable
            and group.message_model == "BROADCASTING"
        ):
            raise PermissionDeniedError(
                f"the consumer group[{header.consumer_group}] can not consume by broadcast way"
            )
        # Another member's filter would skip messages that this member wants.
        wanted = group.subscription_of(connection_id, header.topic)
        if not isinstance(wanted, SubscriptionData):
            raise SubscriptionNotFoundError("the consumer's subscription not exist")
        by_sql = is_sql(wanted.expression_type)
        if wanted.version < header.sub_version:
            # Java 5.x bumps the version whenever its queues change and sometimes omits the
            # heartbeat that reports it. A rejection would stall it for up to 30 s, until the
            # next heartbeat. It filters by tag itself, so send it all messages meanwhile.
            if language == _FILTERS_TAGS_ITSELF and not by_sql:
                return None, None
            raise SubscriptionNotLatestError("the consumer's subscription not latest")
        if by_sql:
            return None, compile_sql(wanted.expression)
        return subscription_codes(wanted.expression, wanted.tags, wanted.codes), None
