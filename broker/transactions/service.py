"""The leader's side of transactions: opening, END_TRANSACTION and check-backs.

Decisions use the applied state plus this leader's in-flight proposals, which are tracked
separately. A leader serves only after it has applied everything that earlier leaders could have
committed, so no transaction can end without its knowledge.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from broker.access.authorizer import principal_of
from broker.access.permissions import checks, needs_to_end
from broker.append.deduplication import HALF_MARK, AppendCallback, MessageId
from broker.append.validation import EncodedRequest, MessageEncoder
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages import half_messages
from broker.messages.copies import queue_for
from broker.messages.half_messages import target_queue
from broker.replicated import transaction_table
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.commands import encode_entry
from broker.replicated.transaction_table import (
    COPY_AMPLIFICATION,
    GIVEN_UP_TOPIC,
    HALF_TOPIC,
    HalfRow,
    Outcome,
)
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator, await_created, definite_failure
from broker.transactions.check_answers import CheckAnswers
from dledger.codes import MessageFlag, Permission, RequestCode, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DiskFullError,
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    LeadershipLostError,
    OffsetOutOfRangeError,
    RemoteProtocolError,
    RepairPendingError,
    RequestError,
    TopicNotFoundError,
    invariant,
)
from dledger.message import (
    Property,
    ReceivedMessage,
    decode_stored,
    offset_message_id,
    pack_host,
    validate_group,
)
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.headers import EndTransactionHeader
from dledger.remoting.send_codec import SendHeader
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

_TASK = "transactions"
_CHECKED_AT_ONCE = 200
_POLL_MAX_S = 1.0
_INTERVALS_BEFORE_AGE_LIMIT = 3


class TransactionStateError(RequestError):
    """The transaction is unknown, or its state does not allow the commit or rollback."""

    response_code = ResponseCode.SYSTEM_ERROR


class ImmunityOverError(RequestError):
    """The producer's deadline for ending the transaction (check immunity time) has passed.

    Only its response to a check-back, in which the broker asks for the outcome, can end it now.
    """

    response_code = ResponseCode.ILLEGAL_OPERATION


class Producers(Protocol):
    """The channel for sending check-backs to producers."""

    async def check_back(
        self, group: str, code: RequestCode, ext: dict[str, object], body: bytes, opener: str
    ) -> bool:
        """Ask a live member of a producer group for a transaction's outcome (one-way).

        Only a producer that is permitted to end the transaction qualifies. `opener` is the user
        that opened the transaction, and `ext` holds the header fields, including the topic.

        Returns:
            Whether the request was sent.
        """
        ...


class DamagedHalfMessageError(RepairPendingError):
    """The copy of a half message in this replica's state is damaged. Other replicas have theirs."""


@dataclass(frozen=True, slots=True)
class EndRequest:
    """A producer's request to commit or roll back a transaction.

    Attributes:
        half_offset, physical_offset: The queue and physical offsets of the half message.
        group: The producer group.
        is_commit: True to commit, False to roll back.
        is_check_back: The request responds to a check-back.
    """

    half_offset: int
    physical_offset: int
    group: str
    is_commit: bool
    is_check_back: bool


class NewHalf(NamedTuple):
    """An encoded half message, with its destination and the command that opens its transaction."""

    topic: str
    encoded: EncodedRequest
    attached: AttachedCommand


class TransactionService(Service):
    """Transaction coordinator. Call on the event loop."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        encoder: MessageEncoder,
        producers: Producers,
        *,
        store_host: bytes,
    ) -> None:
        self._context = context
        self._creator = creator
        self._encoder = encoder
        self._producers = producers
        self._store_host = store_host
        self._config = context.config.transactions
        # Half offsets whose commit or rollback is in flight. Invariant: while an offset is
        # in this table, no second end is proposed for it.
        self._ending: dict[int, asyncio.Event] = {}
        self._refused: set[int] = set()  # those whose latest commit met a full disk or overload
        self._ages_count_from_s = 0.0
        self._answers = CheckAnswers(self._config.check_interval_s)

    # --- opening ------------------------------------------------------------------------------

    def encode(
        self,
        header: SendHeader,
        body: bytes,
        *,
        topic: str,
        queue_id: int,
        born_host: bytes,
        opener: str = "",
    ) -> NewHalf:
        """Validate and encode the half message of a send.

        Args:
            header: The send header.
            body: The message body.
            topic, queue_id: The destination of the message after a commit.
            born_host: The packed address of the sender.
            opener: The sender's user name, if authentication is enabled.

        Raises:
            DLedgerError: The message is invalid.
        """
        properties, group, immunity_s = half_messages.half_properties(
            header.properties,
            topic=topic,
            queue_id=queue_id,
            producer_group=header.producer_group,
            opener=opener,
        )
        validate_group(group)  # it may come from the message's properties
        sys_flag = header.sys_flag & ~half_messages.TRANSACTION_BITS
        fields = msgspec.structs.replace(header, properties=properties, sys_flag=sys_flag)
        encoded = self._encoder.encode(
            fields, body, topic=HALF_TOPIC, queue_id=0, born_host=born_host, is_batch=False
        )
        immunity_ms = int((self._config.immunity_s if immunity_s is None else immunity_s) * 1000)
        return NewHalf(topic, encoded, transaction_table.attached_open(group, immunity_ms))

    def open(self, half: NewHalf, appended: AppendCallback, *, once: bool = False) -> None:
        """Open a transaction by storing its half message.

        `once` says that the unique key is the same in every retry, so it can deduplicate them.

        Raises:
            DLedgerError: The send was refused and nothing was stored.
        """
        topic, encoded, attached = half
        unique_key = encoded.unique_key
        # Hide the message from key queries. Index it only to deduplicate retries.
        message = self._encoder.hidden(encoded.single, HALF_MARK + unique_key if once else "")
        self._context.gate.owed_half_bytes += COPY_AMPLIFICATION * encoded.size_bytes
        self._context.gate.count_opened(topic, COPY_AMPLIFICATION * encoded.size_bytes)

        def made(half_topic: TopicConfig | None, error: DLedgerError | None) -> None:
            if half_topic is None:
                appended(-1, [], definite_failure(error, f"topic {HALF_TOPIC}"))
                return
            appender = self._context.appender
            try:
                if once:
                    known = MessageId(topic, unique_key, half_topic.topic_id, is_half=True)
                    appender.append_once(
                        half_topic, 0, [message], appended, known, attached=attached
                    )
                else:
                    appender.append(half_topic, 0, [message], appended, attached=attached)
            except FATAL_ERRORS:
                raise
            except DLedgerError as refused:
                appended(-1, [], refused)

        self._creator.ensure_topic(half_topic_config(), made)

    # --- ending -------------------------------------------------------------------------------

    async def end(self, end: EndRequest) -> None:
        """Commit or roll back a transaction. Idempotent.

        Raises:
            TransactionStateError: The transaction is unknown, belongs to another producer
                group, or has ended with a different outcome.
            ImmunityOverError: The message's check immunity time has passed.
            TopicNotFoundError: The topic was deleted. The transaction stays open until `check_max`.
            LeadershipLostError, CommitTimeoutError: The outcome is unknown.

        Durability: the outcome, with the message if committed, is replicated and applied here on
        return.
        """
        wanted = Outcome.COMMITTED if end.is_commit else Outcome.ROLLED_BACK
        while True:
            in_flight = self._ending.get(end.half_offset)
            half = transaction_table.open_half(self._context.store.rows, end.half_offset)
            if half is None:
                self._check_ended(end, wanted)
                return
            if half.physical_offset != end.physical_offset or half.group != end.group:
                raise TransactionStateError(
                    f"the request does not match half message {end.half_offset}: it "
                    f"is not at physical offset {end.physical_offset} or not of "
                    f"producer group {end.group}"
                )
            if in_flight is None:
                break
            await in_flight.wait()
            if self._ending.get(end.half_offset) is in_flight:
                raise LeadershipLostError(
                    "the transaction is already being ended; the outcome is unknown"
                )
        message = self._read(end.half_offset, half, needs_body=end.is_commit)
        if message is None:
            raise TransactionStateError(
                f"cannot end the transaction: half message {end.half_offset} is no longer stored"
            )
        if end.is_check_back:
            now_s = self._context.clock.monotonic()
            self._answers.record(half.group, end.half_offset, now_s, is_unknown=False)
        else:
            self._check_immunity(message)
        self._answers.forget(end.half_offset)
        self._refused.discard(end.half_offset)
        gate = self._context.gate
        try:
            gate.check()
            if end.is_commit:
                await self._commit(end.half_offset, message)
            else:
                await self._end_without_message(end.half_offset, Outcome.ROLLED_BACK)
        except DiskFullError, FlowControlError:
            if end.is_commit:
                self._refused.add(end.half_offset)
            raise
        except TopicNotFoundError:  # further checks cannot help, so they count
            self.record_unknown(end.half_offset, half.group, is_pending=False)
            raise
        topic = message.properties.get(Property.REAL_TOPIC, "")
        gate.count_opened(topic, -COPY_AMPLIFICATION * half.size_bytes)

    def record_unknown(self, half_offset: int, group: str, *, is_pending: bool) -> None:
        """Record that a producer's checker has answered "unknown", or has yet to answer."""
        half = transaction_table.open_half(self._context.store.rows, half_offset)
        if half is not None and half.group == group and half_offset not in self._ending:
            now_s = self._context.clock.monotonic()
            self._answers.record(group, half_offset, now_s, is_unknown=not is_pending)

    def half_at(self, half_offset: int, physical_offset: int) -> ReceivedMessage | None:
        """Return the open transaction's half message, or None. Its body may be unverified."""
        half = transaction_table.open_half(self._context.store.rows, half_offset)
        if half is None or half.physical_offset != physical_offset:
            return None
        return self._read(half_offset, half, needs_body=False)

    def _check_ended(self, end: EndRequest, wanted: Outcome) -> None:
        row = transaction_table.ended_half(self._context.store.rows, end.half_offset)
        if row is None or row.physical_offset != end.physical_offset:
            raise TransactionStateError(
                f"no open transaction has a half message at offset {end.half_offset}"
            )
        if row.outcome != wanted:
            name = Outcome(row.outcome).name.lower().replace("_", " ")
            raise TransactionStateError(f"transaction {end.half_offset} was {name} already")

    def _check_immunity(self, message: ReceivedMessage) -> None:
        text = message.properties.get(Property.CHECK_IMMUNITY_SECONDS)
        if text is None or float(text) < 0:
            return
        # Compare two wall clocks, as RocketMQ does. After a false refusal due to clock
        # skew, a check-back ends the transaction.
        age_ms = self._context.clock.wall_ms() - message.born_timestamp_ms
        if age_ms > float(text) * 1000:
            raise ImmunityOverError(
                f"the transaction began {age_ms} ms ago, beyond "
                f"{Property.CHECK_IMMUNITY_SECONDS}={text}: only a check-back can end "
                "it"
            )

    async def _commit(self, half_offset: int, half: ReceivedMessage) -> None:
        name, queue_id = half_messages.target_queue(half)
        topic = self._context.store.topic(name)
        if topic is None:
            raise TopicNotFoundError(
                f"cannot commit the transaction: topic {name} no longer exists"
            )
        queue_id = queue_for(topic, queue_id)
        record, properties = half_messages.committed(half, queue_id, store_host=self._store_host)
        message = self._encoder.indexed(record, properties)
        attached = transaction_table.attached_end(half_offset, Outcome.COMMITTED)
        began_s = self._context.clock.monotonic()
        await self._propose_end(
            half_offset,
            lambda done: self._context.appender.append(
                topic, queue_id, [message], done, attached=attached, is_owed=True
            ),
        )
        took_s = self._context.clock.monotonic() - began_s
        self._context.statistics.stored(name, 1, len(half.body), took_s)

    async def _end_without_message(self, half_offset: int, outcome: Outcome) -> None:
        command = encode_entry(
            transaction_table.EndTransactions(
                self._context.group_clock.now_ms(), [(half_offset, int(outcome))]
            )
        )

        def propose(done: AppendCallback) -> None:
            self._context.raft.propose(command, lambda _result, error: done(-1, [], error))

        await self._propose_end(half_offset, propose)

    async def _propose_end(
        self, half_offset: int, propose: Callable[[AppendCallback], object]
    ) -> None:
        """Propose the end of a transaction and wait for the outcome."""
        invariant(half_offset not in self._ending, "a transaction ends twice", half=half_offset)
        event = self._ending[half_offset] = asyncio.Event()
        decided: asyncio.Future[DLedgerError | None]
        decided = asyncio.get_running_loop().create_future()

        def done(_first: int, _offsets: list[int], error: DLedgerError | None) -> None:
            # After an indeterminate error the entry may still be in the log, so no second
            # end may be proposed in this term. `on_serving` clears the table.
            if (error is None or error.definite) and self._ending.get(half_offset) is event:
                del self._ending[half_offset]
            event.set()
            if not decided.done():
                decided.set_result(error)

        try:
            propose(done)
        except DLedgerError:
            del self._ending[half_offset]
            event.set()
            raise
        error = await decided
        if error is not None:
            raise error

    def _read(
        self, half_offset: int, half: HalfRow, *, needs_body: bool = True
    ) -> ReceivedMessage | None:
        try:
            stored = self._context.log.read(half.physical_offset, half.size_bytes)
        except OffsetOutOfRangeError:
            kept = transaction_table.kept_message(self._context.store.rows, half_offset)
            if kept is None:
                return None  # deleted by an earlier dledger version
            return self._decode_copy(half_offset, kept, needs_body=needs_body)
        return half_messages.decode_half(stored)

    def _decode_copy(self, half_offset: int, kept: bytes, *, needs_body: bool) -> ReceivedMessage:
        """Decode a copy from the state, which an earlier release may have left damaged."""
        try:
            return decode_stored(kept, decompress=False, verify_crc=needs_body)
        except RemoteProtocolError as error:
            self._context.timer_bodies.has_found_damage = True  # hands over to another replica
            raise DamagedHalfMessageError(
                f"half message {half_offset} is damaged in this replica's state: {error}"
            ) from error

    # --- checking -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Send check-backs for due transactions while serving as leader, until cancelled."""
        shortest = min(self._config.immunity_s, self._config.check_interval_s)
        pause_s = max(0.02, min(_POLL_MAX_S, shortest / 4))
        while True:
            await asyncio.sleep(pause_s)
            if not self._context.raft.is_serving:
                continue
            with self._context.tasks.health.attempt(_TASK):
                while await self._check_some() == _CHECKED_AT_ONCE:
                    pass

    async def _check_some(self) -> int:
        context, config = self._context, self._config
        self._answers.expire(context.clock.monotonic())
        now_ms = context.group_clock.now_ms()
        due = transaction_table.due_transactions(context.store.rows, now_ms, _CHECKED_AT_ONCE)
        if not due:
            return 0
        try:
            context.gate.check()
        except DiskFullError:
            self._suspend_age_limit()  # no check is sent meanwhile
            raise
        # A partitioned leader would check transactions that a newer leader has ended.
        await context.raft.read_barrier()
        later: list[tuple[int, bool]] = []
        over: list[tuple[int, HalfRow]] = []
        do_ages_count = context.clock.monotonic() >= self._ages_count_from_s
        for half_offset, _ in due:
            await asyncio.sleep(0)  # a check copies a whole message
            half = transaction_table.open_half(context.store.rows, half_offset)
            if half is None:
                continue  # it ended during an await
            is_too_old = do_ages_count and now_ms - half.stored_ms > config.age_max_s * 1000
            may_be_queued = half.checks > 0 and self._answers.may_be_queued(half.group, half_offset)
            self._answers.forget(half_offset)
            if half_offset in self._ending:
                later.append((half_offset, False))
            elif half_offset in self._refused or (may_be_queued and not is_too_old):
                await self._check_back(half_offset, half)
                later.append((half_offset, False))
            elif half.checks >= config.check_max or is_too_old:
                over.append((half_offset, half))
            else:
                later.append((half_offset, await self._check_back(half_offset, half)))
        for half_offset, half in over:
            if not await self._give_up(half_offset):
                await self._check_back(half_offset, half)  # its commit may lack room too
                later.append((half_offset, True))
        if later:
            due_ms = now_ms + int(config.check_interval_s * 1000)
            await context.raft.submit(encode_entry(transaction_table.ChecksSent(due_ms, later)))
        return len(due)

    def _suspend_age_limit(self) -> None:
        """Check old transactions again before giving up, since a commit may have been refused."""
        grace_s = _INTERVALS_BEFORE_AGE_LIMIT * self._config.check_interval_s
        self._ages_count_from_s = self._context.clock.monotonic() + grace_s

    async def _check_back(self, half_offset: int, half: HalfRow) -> bool:
        """Ask a producer for a transaction's outcome. Return whether this counts to `check_max`."""
        try:
            return await self._send_check_back(half_offset, half)
        except RepairPendingError as error:
            if isinstance(error, DamagedHalfMessageError):
                self._context.tasks.health.record_failure(_TASK, error)
            return False  # the producer was not asked, and can be after the repair
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            # Count the failure, so that this transaction does not block later ones.
            logger.warning(
                "cannot ask the producer whether to commit or roll back an open "
                "transaction: half_offset=%d reason=%s",
                half_offset,
                error,
            )
            return True

    async def _send_check_back(self, half_offset: int, half: HalfRow) -> bool:
        message = self._read(half_offset, half)
        if message is None:
            return True
        host, _, port = message.store_host.rpartition(":")
        unique_key = message.unique_key
        ext: dict[str, object] = {
            "tranStateTableOffset": half_offset,
            "commitLogOffset": half.physical_offset,
            "msgId": unique_key,
            "transactionId": unique_key,
            "offsetMsgId": offset_message_id(
                pack_host(host.strip("[]"), int(port)), half.physical_offset
            ),
            "topic": half_messages.target_queue(message)[0],
            "bname": self._context.config.broker_name,
        }
        body = half_messages.check_request_body(message, half.checks)
        opener = message.properties.get(Property.OPENER, "")
        code = RequestCode.CHECK_TRANSACTION_STATE
        return await self._producers.check_back(half.group, code, ext, body, opener)

    async def _give_up(self, half_offset: int) -> bool:
        """Move an unresolved half message to `GIVEN_UP_TOPIC`, where operators can find it.

        Returns:
            False if that failed. The caller then retries later and continues with other
            transactions.
        """
        health, instance = self._context.tasks.health, f"giving up transaction {half_offset}"
        try:
            topic = await self._given_up_topic()
            half = transaction_table.open_half(self._context.store.rows, half_offset)
            # The producer may have ended the transaction, or begun to, during the await.
            if half is not None and half_offset not in self._ending:
                await self._store_given_up(half_offset, half, topic)
                self._context.counters.abandoned_transactions += 1
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            health.record_failure(_TASK, error, instance)
            return False
        health.record_success(_TASK, instance)
        return True

    async def _store_given_up(self, half_offset: int, half: HalfRow, topic: TopicConfig) -> None:
        try:
            message = self._read(half_offset, half)
        except DamagedHalfMessageError:
            if len(self._context.raft.configuration.members) > 1:
                raise
            message = None  # no intact copy exists
        logger.warning(
            (
                "giving up a transaction that its producer never committed or rolled back; "
                "its message is not delivered: half_offset=%d producer_group=%s checks=%d "
                "message_found=%s"
            ),
            half_offset,
            half.group,
            half.checks,
            message is not None,
        )
        if message is None:
            await self._end_without_message(half_offset, Outcome.GIVEN_UP)
            return
        record, properties = half_messages.given_up(
            message, GIVEN_UP_TOPIC, store_host=self._store_host
        )
        attached = transaction_table.attached_end(half_offset, Outcome.GIVEN_UP)
        encoded = self._encoder.indexed(record, properties)
        await self._propose_end(
            half_offset,
            lambda done: self._context.appender.append(
                topic, 0, [encoded], done, attached=attached, is_owed=True
            ),
        )

    async def _given_up_topic(self) -> TopicConfig:
        config = _topic_config(GIVEN_UP_TOPIC, int(Permission.READ))
        ensure = partial(self._creator.ensure_topic, config)
        return await await_created(ensure, f"topic {GIVEN_UP_TOPIC}")

    # --- events -------------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Clear the in-flight table: proposals of earlier terms are applied or discarded."""
        self._ending.clear()
        self._refused.clear()
        self._answers = CheckAnswers(self._config.check_interval_s)
        self._suspend_age_limit()


def half_topic_config() -> TopicConfig:
    """Return the half message topic, which clients can neither read nor write."""
    return _topic_config(HALF_TOPIC, 0)


def _topic_config(name: str, permission: int) -> TopicConfig:
    return TopicConfig(name=name, read_queue_count=1, write_queue_count=1, permission=permission)


_COMMIT = int(MessageFlag.TRANSACTION_COMMIT)
_ROLLBACK = int(MessageFlag.TRANSACTION_ROLLBACK)


class TransactionHandlers:
    """Handler for END_TRANSACTION. Runs on the serving leader only."""

    def __init__(self, context: BrokerContext, service: TransactionService) -> None:
        self._context = context
        self._service = service

    @handles(
        Code.END_TRANSACTION,
        at=HandledBy.LEADER,
        requires=[checks("Pub on the transaction's own topic; if another user began it, also Sub")],
    )
    async def end(self, connection: Connection, command: Command) -> None:
        """Commit or roll back a transaction. The state "unknown" leaves it open.

        Durability: committed and applied here before a successful response.
        """
        header = command.header(EndTransactionHeader)
        if header.commit_or_rollback not in (0, _COMMIT, _ROLLBACK):
            raise InvalidParameterError(
                f"invalid commitOrRollback {header.commit_or_rollback}: expected 0 "
                f"(unknown), {_COMMIT} (commit) or {_ROLLBACK} (roll back)"
            )
        if header.commit_or_rollback:
            self._check_sender(command, header)
            await self._service.end(
                EndRequest(
                    half_offset=header.queue_offset,
                    physical_offset=header.physical_offset,
                    group=header.producer_group,
                    is_commit=header.commit_or_rollback == _COMMIT,
                    is_check_back=header.from_transaction_check,
                )
            )
        elif header.from_transaction_check:
            self._check_sender(command, header)
            self._service.record_unknown(
                header.queue_offset, header.producer_group, is_pending=bool(header.is_pending)
            )
        connection.reply(command)

    def _check_sender(self, command: Command, header: EndTransactionHeader) -> None:
        """Check that the request means this half message, and authorize it for that topic."""
        topic, opener = header.topic, ""
        half = self._service.half_at(header.queue_offset, header.physical_offset)
        if half is not None:
            topic, opener = target_queue(half)[0], half.properties.get(Property.OPENER, "")
        self._context.require(command, *needs_to_end(topic, opener, principal_of(command)[0]))
        named = header.message_id, header.transaction_id
        if half is not None and self._context.numbering.is_other_message(half, *named):
            raise TransactionStateError(
                f"a forced switch has lost the transaction at offset {header.queue_offset}"
            )
