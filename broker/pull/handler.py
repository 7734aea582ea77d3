"""Handler for PULL_MESSAGE and LITE_PULL_MESSAGE: reading, filtering and long polling.

Any replica serves pulls from its applied state, which is committed. A client resets its offset when
it is told that the offset is past the end of the queue (PULL_OFFSET_MOVED). So only the serving
leader reports that, and only after a majority has confirmed its leadership. A follower lets such a
pull wait as if the message had not been sent yet.

Messages of one log entry are adjacent in the CommitLog. `Selection` merges adjacent ConsumeQueue
units without reading the messages, so a large response is usually a few slices.

Source: RocketMQ `PullMessageProcessor`, `PullRequestHoldService`. Unlike in RocketMQ, a pull that
is woken by messages that its filter rejects skips them and keeps waiting, unless the topic
has a backlog limit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from struct import Struct
from typing import NamedTuple

from broker.access.permissions import SUB, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.consumers.group_filters import Holdback
from broker.context import BrokerContext
from broker.filters.group_filter import EVERYTHING, Filter, SubscriptionDiffersError, normal_filter
from broker.filters.sql import SqlFilter, compile_sql
from broker.filters.tags import TagCodes, is_sql, parse_tag_expression, subscription_codes
from broker.handler_registry import HandledBy, handles
from broker.messages.expiry import UNITS_PER_CHECK, ExpiryFilter
from broker.messages.read_budget import ReadBudget
from broker.messages.retention_policy import policy_of
from broker.pull.admission import (
    charge_quota,
    check_group,
    check_not_lite,
    is_behind_rewind,
    is_paused,
    read_limits,
    readable_topic,
)
from broker.pull.expired_messages import ExpiredMessages
from broker.pull.latest_offset import lost_start
from broker.pull.long_polls import LongPolls
from broker.reading.numbering import BASES
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.offset_resets import PendingResets, is_fenced
from broker.scheduling.waiting_requests import WaitingRequest
from broker.service import Service
from broker.system_topics import is_tool_group
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator
from broker.topics.history_recorder import is_skip
from broker.topics.subscribers import Subscribers
from dledger.codes import EXT_FORWARDED, EXT_UNFINISHED, PullFlag, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    NotLeaderError,
    PermissionDeniedError,
    RequestError,
)
from dledger.message import stored_properties, stored_size, with_store_host
from dledger.model import TopicConfig
from dledger.offset_history import RESET_REMARK, SKIP_REMARK
from dledger.remoting.bodies.clients import SubscriptionData
from dledger.remoting.commands import Command
from dledger.remoting.headers import PullMessageHeader
from dledger.remoting.server import Connection

# A ConsumeQueue unit: physical offset, size, tag hash. See `store.state.keys`.
_UNIT = Struct(">qiq")

# A predicate on the message at (physical offset, size).
Test = Callable[[int, int], bool]


def _with_store_hosts(messages: memoryview, host: bytes) -> memoryview:
    """Return a copy of adjacent stored messages with another store host."""
    copy = bytearray()
    while (at := len(copy)) < len(messages):
        copy += with_store_host(messages[at : at + stored_size(messages, at)], host)
    return memoryview(copy)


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
        is_withheld: The message at `next_offset` must stay for another consumer.
    """

    __slots__ = (
        "_budget",
        "count",
        "count_max",
        "is_full",
        "is_withheld",
        "next_offset",
        "size_bytes",
        "size_max",
        "slices",
    )

    def __init__(
        self, start: int, *, count_max: int, size_bytes_max: int, budget: ReadBudget | None = None
    ) -> None:
        """Start at queue offset `start`. The first message may exceed `size_bytes_max`."""
        self._budget = budget or ReadBudget()
        self.next_offset = start
        self.count = 0
        self.size_bytes = 0
        self.slices: list[tuple[int, int]] = []
        self.is_full = self.is_withheld = False
        self.count_max = count_max
        self.size_max = size_bytes_max

    def add(
        self, units: bytes, codes: TagCodes, test: Test | None = None, withholds: Test | None = None
    ) -> None:
        """Scan the next ConsumeQueue units.

        Args:
            units: Packed units for consecutive queue offsets, starting at `next_offset`.
            codes: The accepted tag hashes, or None to accept all.
            test: An additional predicate that a message must pass.
            withholds: Whether a message that fails `test` ends the scan instead of being skipped.
        """
        slices, charge = self.slices, self._budget.charge
        count, count_max, room = self.count, self.count_max, self.size_max - self.size_bytes
        skipped, is_filtered = 0, codes is not None or test is not None
        start, length = slices.pop() if slices else (-1, 0)  # the range that may yet grow
        stop = start + length
        for at, size, tag_hash in _UNIT.iter_unpack(units):
            if is_filtered:
                if codes is not None and tag_hash not in codes:
                    skipped += 1
                    continue
                if test is not None and not test(at, size):
                    self.is_withheld = withholds is not None and withholds(at, size)
                    skipped += not self.is_withheld
                    if self.is_withheld or charge(at, size):  # the test has read it
                        break
                    continue
            if (size > room or count >= count_max) and count:
                break
            count += 1
            room -= size
            if at == stop:
                stop += size
                if test is None:  # not charged, since `size_max` limits adjacent messages
                    continue
            else:
                if stop > start:
                    slices.append((start, stop - start))
                start, stop = at, at + size
            if charge(at, size):
                break
        if stop > start:
            slices.append((start, stop - start))
        scanned = count - self.count + skipped
        self.is_full = self._budget.is_spent or scanned * _UNIT.size < len(units)
        self.next_offset += scanned
        self.count, self.size_bytes = count, self.size_max - room


BYTES_DEFAULT = 256 * 1024
UNITS_PER_READ = 1024
# Bounds the work of one pull with a very selective filter.
UNITS_SCANNED_MAX = 8192
# How long a follower serves pulls after losing its leader. A restore may replace its broker group.
LEADERLESS_S = 5.0

# Plain integers, because each operation on an IntFlag costs three calls.
_COMMIT_OFFSET = int(PullFlag.COMMIT_OFFSET)
_LITE_PULL = int(PullFlag.LITE_PULL)
_SUSPEND = int(PullFlag.SUSPEND)
_SUBSCRIPTION = int(PullFlag.SUBSCRIPTION)
# The language reported by clients that also filter by tag on their side.
_FILTERS_TAGS_ITSELF = "JAVA"
# The language of clients that send a failed message back to its store host, or else drop it.
_ADVANCING = (ResponseCode.SUCCESS, ResponseCode.PULL_RETRY_IMMEDIATELY)
_RETRIES_AT_STORE_HOST = "CPP"


class SubscriptionNotFoundError(RequestError):
    """No heartbeat has registered the consumer group's subscription to the topic."""

    response_code = ResponseCode.SUBSCRIPTION_NOT_EXIST


class SubscriptionNotLatestError(RequestError):
    """The registered subscription is older than the version that the pull names."""

    response_code = ResponseCode.SUBSCRIPTION_NOT_LATEST


class Pull(WaitingRequest):
    """A validated pull request. Its `deadline_ms` is 0 if it is no long poll.

    `requested` is the client's offset, and `offset` the store's for it, as long as the generation
    has this `base`. With `is_ahead`, the client's is from a later generation than this replica's.

    Invariant: no message between `offset` and `scanned_to` passes its filter.
    """

    __slots__ = (
        "base",
        "bytes_max",
        "codes",
        "commits",
        "count_max",
        "filter",
        "has_own_start",
        "has_unfinished",
        "is_ahead",
        "offset",
        "offset_epoch",
        "queue_id",
        "queue_key",
        "requested",
        "sql",
    )

    def __init__(
        self,
        connection: Connection,
        command: Command,
        header: PullMessageHeader,
        topic: TopicConfig,
    ) -> None:
        super().__init__(connection, command, header.consumer_group, topic)
        self.queue_id = header.queue_id
        self.queue_key = (self.group, topic.topic_id, header.queue_id)
        self.requested = self.offset = self.scanned_to = header.queue_offset
        self.base, self.is_ahead = 0, False
        self.offset_epoch = header.offset_epoch
        self.has_own_start = header.has_own_start or bool(header.sys_flag & _LITE_PULL)
        self.commits = bool(header.sys_flag & _COMMIT_OFFSET) or header.offset_epoch is not None
        self.count_max = 1
        self.bytes_max = BYTES_DEFAULT
        self.filter = EVERYTHING
        self.codes: TagCodes = None
        self.sql: SqlFilter | None = None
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


class PullHandlers(Service):
    """Handler that serves pulls immediately or by long polling."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        commit_offset: Callable[[str, str, int, int], None],
        resets: PendingResets,
        subscribers: Subscribers,
        *,
        store_host: bytes,
    ) -> None:
        """Create the handler.

        `commit_offset` receives the consumer group, topic, queue ID and offset of each pull that
        carries an offset commit. `store_host` is this replica's packed address.
        """
        self._context = context
        self._creator = creator
        self._commit_offset = commit_offset
        self._resets = resets
        self._subscribers = subscribers
        self._store_host = store_host
        self._expired = ExpiredMessages(context, creator)
        self.polls: LongPolls[Pull] = LongPolls(
            context, serve=self._rerun, respond_empty=self._respond_empty
        )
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
        """Respond to a pull, or let it wait until messages arrive (long polling).

        Raises:
            NotLeaderError: The leader must serve the pull, because this replica is replaying its
                log, has installed a snapshot that is ahead of its log or has no recent leader, or
                because the pull meets expired messages or an offset reset.
            DLedgerError: The request was refused.
        """
        header = command.header(PullMessageHeader)
        if (self._replay_to and self._is_replaying()) or self._lacks_log() or self._is_cut_off():
            if self._context.is_standby:
                self._attach_subscription(connection, command, header)
            raise NotLeaderError(self._context.raft.leader_id, self._context.raft.term)
        pull = self._admit(connection, command, header)
        self._complete_reset(pull)
        self._start(pull)

    def _attach_subscription(
        self, connection: Connection, command: Command, header: PullMessageHeader
    ) -> None:
        """Add the filter from the consumer's heartbeat to a pull that will be forwarded.

        After a planned switch, the new leader gets the first heartbeat of RocketMQ's clients only
        when they have refreshed their routes. Until then it would refuse pulls without a filter.
        """
        group = self._context.clients.consumer_group(header.consumer_group)
        member = None if group is None else group.members.get(connection.id)
        wanted = None if member is None else member.subscriptions.get(header.topic)
        if (
            not header.sys_flag & _SUBSCRIPTION
            and isinstance(wanted, SubscriptionData)
            and wanted.expression
            and wanted.version >= header.sub_version
        ):
            command.ext["sysFlag"] = str(header.sys_flag | _SUBSCRIPTION)
            command.ext["subscription"] = wanted.expression
            command.ext["expressionType"] = wanted.expression_type
            command.raw_ext = None  # the raw fields are now out of date

    def _needs_leader(self, outcome: Outcome) -> bool:
        """Return whether a follower would act on a reset or time to live that may be outdated."""
        skips = outcome.expiry is not None or outcome.status in (RESET_REMARK, SKIP_REMARK)
        return skips and not self._context.raft.is_serving

    def _start(self, pull: Pull) -> None:
        outcome, raft = self._evaluate(pull, pull.offset), self._context.raft
        if self._needs_leader(outcome):
            raise NotLeaderError(raft.leader_id, raft.term)
        if outcome.expiry is not None and outcome.expiry.dead_letters:
            self._context.gate.check()
        if outcome.must_confirm:
            name = f"confirm-{pull.connection.id}-{pull.command.opaque}"
            self._context.tasks.spawn(self._confirm(pull), name)
        else:
            self._respond_or_wait(pull, outcome)

    def _respond_or_wait(self, pull: Pull, outcome: Outcome) -> None:
        if outcome.code == ResponseCode.PULL_NOT_FOUND and pull.deadline_ms:
            self.polls.wait(pull, pull.topic.topic_id, pull.queue_id)
        else:
            self._respond(pull, outcome)

    def _complete_reset(self, pull: Pull) -> None:
        """Mark an offset reset as completed if this pull reads from the reset's target offset.

        Raises:
            NotLeaderError: A reset is pending. Only the leader knows that it was not replaced.
        """
        if (target := self._resets.target(pull.queue_key)) is None:
            return
        if not self._context.raft.is_serving:
            raise NotLeaderError(self._context.raft.leader_id, self._context.raft.term)
        is_at_target = target == pull.offset and not pull.has_unfinished
        if is_at_target or is_behind_rewind(self._context, pull.queue_key, target, pull.offset):
            self._resets.record_reached(pull.queue_key, target)

    def _is_fenced(self, pull: Pull) -> bool:
        return is_fenced(self._context.store.rows, pull.queue_key, pull.offset_epoch)

    def _has_lost_start(self, pull: Pull) -> bool:
        """Return whether a consumer states the epoch of a committed offset that its group lacks."""
        committed = self._context.store.consumer_offset(pull.group, pull.topic.name, pull.queue_id)
        return committed is None and pull.offset_epoch is not None

    def _locate(self, pull: Pull) -> int:
        """Set and return the store's offset from which a pull reads.

        A consumer of a former generation repeats its uncommitted messages if their retries or dead
        letters may be lost: as a push consumer, or in a topic that dead-letters expired messages.
        """
        numbering, store = self._context.numbering, self._context.store
        offset = numbering.position(*pull.queue_key[1:], pull.requested)
        pull.base, is_former = numbering.base, pull.requested < numbering.base
        pull.is_ahead = offset is None and not is_former
        if offset is None or is_former:
            low, high = store.queue_bounds(*pull.queue_key[1:])
            committed = store.consumer_offset(pull.group, pull.topic.name, pull.queue_id)
            may_push = pull.deadline_ms > 0 and not pull.has_own_start
            expiry = self._expired.filter_for(pull.group, pull.topic)
            has_letters = expiry is not None and expiry.dead_letters
            repeats = may_push or has_letters
            if offset is None:
                offset = min(max(committed or 0, low), high)
            elif repeats and committed is not None and not is_tool_group(pull.group):
                # Only a member that commits has a part in the group's progress since the switch.
                own = numbering.without_base(pull.requested) if pull.commits else offset
                offset = min(own, committed, high)
            elif has_letters or (may_push and pull.commits):  # its first commit is lost
                queue = GroupQueue(pull.group, pull.topic.name, pull.queue_id)
                offset = min(offset, lost_start(self._context, queue))
        pull.offset = pull.scanned_to = offset
        return offset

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

    def _is_cut_off(self) -> bool:
        """Return whether this replica is a standby, or has not had a leader recently.

        It may have missed a restore or a forced switch, and would serve lost messages.
        """
        return self._context.raft.leaderless_s > LEADERLESS_S or self._context.is_standby

    def _lacks_log(self) -> bool:
        """Return whether the log has yet to catch up with an installed snapshot."""
        return self._context.log.last_index < self._context.store.applied_index

    # --- waiting ----------------------------------------------------------------------------

    def on_applied(self, effects: AppliedEffects) -> None:
        """Wake the pulls of the queues that have new messages, or whose offsets were reset."""
        polls = self.polls
        if effects.resets or effects.topics or effects.groups:
            self._resets.changed()
        if not polls.table:
            return
        for (topic_id, queue_id), offset_max in effects.queues.items():
            polls.wake(topic_id, queue_id, offset_max)
        for queue in effects.resets:
            for pull in polls.table.waiting(*queue):
                # Even a consumer at the target offset may still have messages from before.
                pull.has_unfinished = True
            polls.wake(*queue)

    def on_state_replaced(self) -> None:
        """Forget the last result, which names positions in the old log."""
        self._selected = None

    def _rerun(self, pull: Pull) -> None:
        outcome = self._evaluate(pull, pull.scanned_to)
        is_final = outcome.code in (ResponseCode.SUCCESS, ResponseCode.PULL_OFFSET_MOVED)
        has_more = (
            outcome.code == ResponseCode.PULL_RETRY_IMMEDIATELY
            and outcome.next_offset < outcome.offset_max
        )
        if is_final or has_more or outcome.expiry or self._skips_limited_backlog(pull, outcome):
            self._respond(pull, outcome)
        else:
            pull.scanned_to = max(pull.scanned_to, outcome.next_offset)
            self.polls.wait(pull, pull.topic.topic_id, pull.queue_id)

    def _skips_limited_backlog(self, pull: Pull, outcome: Outcome) -> bool:
        """Return whether filtered messages count toward a limit until the consumer commits them."""
        if outcome.code != ResponseCode.PULL_RETRY_IMMEDIATELY:
            return False
        topic = self._context.store.topic_by_id(pull.topic.topic_id)
        return topic is not None and policy_of(topic).has_backlog_limit

    def _respond_empty(self, pull: Pull) -> None:
        """End a long poll, advancing its offset past any filtered messages."""
        start = pull.scanned_to if pull.base == self._context.numbering.base else self._locate(pull)
        offset_min, offset_max = self._context.store.queue_bounds(
            pull.topic.topic_id, pull.queue_id
        )
        offset_max = start if self._lacks_log() else max(offset_max, start)
        has_skipped = start > pull.offset
        code = ResponseCode.PULL_RETRY_IMMEDIATELY if has_skipped else ResponseCode.PULL_NOT_FOUND
        status = "OFFSET_OVERFLOW_ONE" if offset_max else "NO_MESSAGE_IN_QUEUE"
        self._send(pull, Outcome(code, status, start, offset_min, offset_max))

    # --- reading ----------------------------------------------------------------------------

    def _evaluate(self, pull: Pull, start: int) -> Outcome:
        """Return the result of a pull that reads from queue offset `start`."""
        store = self._context.store
        if pull.base != self._context.numbering.base:
            start = self._locate(pull)
        offset_min, offset_max = bounds = store.queue_bounds(pull.topic.topic_id, pull.queue_id)
        if self._lacks_log() and offset_min <= start < offset_max:
            # The pull was waiting while a snapshot was installed. The messages exist but are not
            # in the log yet, so do not advance the client to the end of the queue.
            status = "OFFSET_OVERFLOW_ONE"
            return Outcome(ResponseCode.PULL_NOT_FOUND, status, start, offset_min, start)
        if pull.is_ahead:
            return Outcome(ResponseCode.PULL_OFFSET_MOVED, RESET_REMARK, start, *bounds)
        if pull.requested < pull.base and self._has_lost_start(pull):
            # The consumer's commit of its former offset is ignored, so it chooses its start again.
            former = pull.requested - pull.base
            return Outcome(ResponseCode.PULL_OFFSET_MOVED, RESET_REMARK, former, *bounds)
        if self._is_fenced(pull):
            moved = store.consumer_offset(pull.group, pull.topic.name, pull.queue_id) or 0
            return Outcome(ResponseCode.PULL_OFFSET_MOVED, RESET_REMARK, moved, *bounds)
        target = self._resets.target(pull.queue_key)
        if (
            target is not None
            and (target != start or pull.has_unfinished)
            and not is_behind_rewind(self._context, pull.queue_key, target, start)
        ):
            skips = is_skip(self._context, *pull.queue_key, target)
            status = SKIP_REMARK if skips else RESET_REMARK
            return Outcome(ResponseCode.PULL_OFFSET_MOVED, status, target, *bounds)
        if start >= offset_max or start < offset_min:
            return self._outside(start, offset_min, offset_max)
        if is_paused(self._context, pull.group):
            return Outcome(ResponseCode.PULL_NOT_FOUND, "OFFSET_OVERFLOW_ONE", start, *bounds)
        pull.count_max, pull.bytes_max = read_limits(
            self._context, pull.group, pull.count_max, pull.bytes_max
        )
        # A selection names physical offsets, which compaction replaces before it trims the log.
        version = (bounds, store.retained_offset)
        key = (pull.topic.topic_id, pull.queue_id, start, version, pull.count_max, pull.bytes_max)
        expiry = self._expired.filter_for(pull.group, store.topic(pull.topic.name))
        holdback = self._holdback(pull)
        plain = pull.codes is None and pull.sql is None and expiry is None and holdback is None
        if plain and self._selected is not None and self._selected[0] == key:
            return self._selected[1]
        outcome = self._select(pull, start, bounds, expiry, holdback)
        if plain:
            self._selected = key, outcome
        return outcome

    def _holdback(self, pull: Pull) -> Holdback | None:
        return self._context.filters.holdback(
            pull.connection.id, pull.group, pull.topic.name, pull.filter
        )

    def _select(
        self,
        pull: Pull,
        start: int,
        bounds: tuple[int, int],
        expiry: ExpiryFilter | None,
        holdback: Holdback | None,
    ) -> Outcome:
        """Select messages from `start`, which must be within `bounds`.

        Raises:
            SubscriptionDiffersError: The message at `start` must stay for another consumer.
        """
        store = self._context.store
        offset_min, offset_max = bounds
        stop = offset_max
        step = pull.count_max
        codes = pull.codes
        withholds: Test | None = None
        test = None if pull.sql is None else self._tester(pull.sql)
        if holdback is not None:
            codes, test, withholds = None, holdback.passes, holdback.withholds
        if expiry is not None:
            test = expiry.passes if test is None else _both(test, expiry.passes)
            withholds = withholds and _both(withholds, expiry.passes)
        if codes is not None or test is not None:
            stop = min(stop, start + UNITS_SCANNED_MAX)
            step = UNITS_PER_READ if expiry is None else UNITS_PER_CHECK
        is_time_spent = self._context.scheduler.is_spent if test else bool
        budget = ReadBudget(self._context.log.verified_range, is_time_spent)
        selection = Selection(
            start, count_max=pull.count_max, size_bytes_max=pull.bytes_max, budget=budget
        )
        while selection.next_offset < stop and not selection.is_full:
            if selection.count >= pull.count_max or (expiry is not None and expiry.is_full):
                break
            wanted = min(step, stop - selection.next_offset, UNITS_PER_READ)
            units = store.read_unit_bytes(
                pull.topic.topic_id, pull.queue_id, selection.next_offset, wanted
            )
            selection.add(expiry.next_units(units) if expiry else units, codes, test, withholds)
        if holdback is not None and selection.is_withheld and selection.next_offset == start:
            self._context.filters.held(pull.group, pull.topic.name)
            raise SubscriptionDiffersError(holdback.reason)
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
        self.polls.resume(
            pull, lambda pull: self._respond_or_wait(pull, self._evaluate(pull, pull.offset))
        )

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
        if self._needs_leader(outcome):
            self._respond_empty(pull)  # the next pull is forwarded
        elif outcome.expiry is not None and outcome.expiry.dead_letters:
            storing = self._dead_letter_expired(pull, outcome, outcome.expiry)
            self._context.tasks.spawn(storing, "dead-letter-expired")
        else:
            self._send(pull, outcome)

    def _send(self, pull: Pull, outcome: Outcome) -> None:
        if outcome.expiry is not None:
            self._expired.count(pull.group, pull.topic.name, len(outcome.expiry.expired))
        skipped = outcome.next_offset - pull.offset - outcome.message_count
        if skipped > 0 and outcome.code in _ADVANCING and self._context.raft.is_serving:
            self._context.jobs.skipped(pull.group, skipped)
        body: list[memoryview] = []
        base = pull.base
        if outcome.code == ResponseCode.SUCCESS:
            read = self._context.log.read
            body = [read(at, size) for at, size in outcome.slices]
            if base:
                body = [*map(self._context.numbering.messages, body)]
            if pull.command.client_language == _RETRIES_AT_STORE_HOST:
                host = self._context.shared_host() or self._store_host  # the stored one may be lost
                body = [_with_store_hosts(messages, host) for messages in body]
            size_bytes = sum(size for _, size in outcome.slices)
            count = outcome.message_count
            self._context.statistics.fetched(pull.group, pull.topic.name, count, size_bytes)
            charge_quota(self._context, pull.group, count, size_bytes)
            self._context.statistics.record_pull_offset(*pull.queue_key, outcome.next_offset)
        else:
            self._context.statistics.found_nothing()
        ext = {
            "suggestWhichBrokerId": "0",
            "nextBeginOffset": str(base + outcome.next_offset),
            "minOffset": str(base + outcome.offset_min),
            "maxOffset": str(base + outcome.offset_max),
        }
        pull.connection.reply(pull.command, int(outcome.code), ext, outcome.status, body)

    # --- admission --------------------------------------------------------------------------

    def _admit(self, connection: Connection, command: Command, header: PullMessageHeader) -> Pull:
        topic = readable_topic(self._context, header.topic, header.queue_id)
        check_group(self._context, self._creator, header.consumer_group, topic.name)
        check_not_lite(self._context, topic, header.consumer_group)
        pull = Pull(connection, command, header, topic)
        limits = self._context.config.limits
        pull.count_max = min(max(1, header.message_count_max), limits.pull_count_max)
        wanted = header.bytes_max if header.bytes_max and header.bytes_max > 0 else BYTES_DEFAULT
        pull.bytes_max = min(wanted, limits.pull_bytes_max)
        pull.codes, pull.sql = self._filter(pull, header)
        self._subscribers.pulled(connection.id, header.consumer_group, topic.name)
        waits = header.sys_flag & _SUSPEND and header.suspend_timeout_ms > 0
        self.polls.admit(pull, header.suspend_timeout_ms if waits else None)
        numbering, commit = self._context.numbering, header.commit_offset
        if numbering.base or pull.requested >= BASES.start:
            self._locate(pull)
        if header.sys_flag & _COMMIT_OFFSET and commit >= 0 and not self._is_fenced(pull):
            offset = numbering.current(topic.topic_id, header.queue_id, commit)
            if offset is not None:
                self._commit_offset(header.consumer_group, topic.name, header.queue_id, offset)
        return pull

    def _adopt(self, pull: Pull, own: Filter) -> None:
        client_id = self._context.clients.client_id_of(pull.group, pull.connection.id)
        self._context.filters.check_guard(client_id, pull.group, pull.topic.name, own, is_pull=True)
        self._context.filters.pulled(pull.connection.id, pull.group, pull.topic.name, own)
        pull.filter = own

    def _filter(self, pull: Pull, header: PullMessageHeader) -> tuple[TagCodes, SqlFilter | None]:
        """Set a pull's filter, and return it in compiled form.

        A client that filters by tag itself may get all messages, unless it could drop some that its
        group's filter accepts.
        """
        command, connection_id = pull.command, pull.connection.id
        if header.sys_flag & _SUBSCRIPTION:
            self._adopt(pull, normal_filter(header.expression_type, header.subscription))
            if is_sql(header.expression_type):
                return None, compile_sql(header.subscription)
            return parse_tag_expression(header.subscription), None
        group = self._context.clients.consumer_group(header.consumer_group)
        filters_itself = command.client_language == _FILTERS_TAGS_ITSELF
        if group is None:
            # A standby attaches no filter while its own is outdated: see the version check below.
            is_uniform = len(self._context.filters.of(pull.group, header.topic)) <= 1
            may_get_all = filters_itself and is_uniform and EXT_FORWARDED in command.ext
            if may_get_all and not is_sql(header.expression_type):
                return None, None
            raise SubscriptionNotFoundError("the consumer's group info not exist")
        config = self._context.store.group(header.consumer_group)
        member = group.members.get(connection_id)
        model = group.message_model if member is None else member.kind[1]
        if config is not None and not config.consume_broadcast_enable and model == "BROADCASTING":
            raise PermissionDeniedError(
                f"the consumer group[{header.consumer_group}] can not consume by broadcast way"
            )
        # Another member's filter would skip messages that this member wants.
        wanted = group.subscription_of(connection_id, header.topic)
        if not isinstance(wanted, SubscriptionData):
            raise SubscriptionNotFoundError("the consumer's subscription not exist")
        self._adopt(pull, normal_filter(wanted.expression_type, wanted.expression))
        by_sql = is_sql(wanted.expression_type)
        if EXT_FORWARDED in command.ext and group.has_several_filters(header.topic):
            # Its member is unknown. A refusal lasts until the client finds the leader.
            if filters_itself and model == "BROADCASTING" and not is_sql(header.expression_type):
                pull.filter = EVERYTHING
                return None, None
            raise SubscriptionNotFoundError("the group's filters differ: pull from the leader")
        if wanted.version < header.sub_version:
            # Java 5.x bumps the version whenever its queues change and sometimes omits the
            # heartbeat that reports it. A refusal would stall it for up to 30 s, until the
            # next heartbeat. It filters by tag itself, so send it all messages meanwhile.
            if filters_itself and not by_sql:  # with a holdback, `pull.filter` still applies
                return None, None
            raise SubscriptionNotLatestError("the consumer's subscription not latest")
        if by_sql:
            return None, compile_sql(wanted.expression)
        return subscription_codes(wanted.expression, wanted.tags, wanted.codes), None
