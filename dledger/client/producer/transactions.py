"""Transactional messages, which become visible only if a local transaction commits.

The producer stores a *half message*, which consumers do not see, and runs the local transaction. It
then reports the outcome, and the broker publishes or discards the message. If no outcome arrives,
for example because the producer died, the broker sends a check to a live producer of the same
group. That producer's *checker* determines the outcome.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum

import msgspec

from dledger.arguments import checked_methods
from dledger.client.config import ProducerConfig, one_of
from dledger.client.handler_validation import check_handler
from dledger.client.hooks import SendHook
from dledger.client.producer.accumulator import Target
from dledger.client.producer.encoding import check_messages, prioritized, refuse_delay
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.clock import Clock
from dledger.codes import MessageFlag, RequestCode, ResponseCode
from dledger.errors import DLedgerError, InvalidParameterError
from dledger.message import (
    Message,
    Property,
    ReceivedMessage,
    UniqueKeyGenerator,
    decode_stored,
    parse_offset_message_id,
)
from dledger.model import MessageQueue, SendStatus
from dledger.remoting.client import ClientConnection
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import EndTransactionHeader, to_ext
from dledger.runtime.lifecycle import AsyncLifetime, start_task
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

_CHECKS_WAITING_BYTES_MAX = 64 << 20
_CHECK_OVERHEAD_BYTES = 1024
_CHECKS_RUNNING_MAX = 16
_CLOSE_CHECKS_S = 3.0


class TransactionState(Enum):
    """Outcome of a local transaction.

    `COMMIT` publishes the message and `ROLLBACK` discards it. With `UNKNOWN`, the broker checks
    again later.
    """

    COMMIT = int(MessageFlag.TRANSACTION_COMMIT)
    ROLLBACK = int(MessageFlag.TRANSACTION_ROLLBACK)
    UNKNOWN = 0


def validate_checker(checker: object) -> None:
    """Refuse an unusable checker. Released versions accept `None`, so it causes only a warning."""
    if checker is None:
        logger.warning("no transaction checker: a message whose commit is lost is not published")
    else:
        check_handler(checker, "the checker", awaits=True)


class TransactionResult(msgspec.Struct, frozen=True):
    """Result of a transactional send.

    Attributes:
        half: The send result of the half message. The published message has the same `message_id`.
        state: The outcome of the local transaction.
        is_ended: Whether the broker confirmed the commit or rollback. If not, as is always the case
            for `UNKNOWN`, the broker sends a check later.
    """

    half: SendResult
    state: TransactionState
    is_ended: bool


AsyncLocalTransaction = Callable[
    [Message, SendResult], TransactionState | Awaitable[TransactionState]
]
AsyncChecker = Callable[[ReceivedMessage], TransactionState | Awaitable[TransactionState]]


@checked_methods
class AsyncTransactionProducer(AsyncLifetime):
    """Asyncio client that sends transactional messages.

    Use `async with AsyncTransactionProducer("group", checker=...) as producer`, or call `start` and
    `close`. Call its methods on the event loop that ran `start`.

    Several processes may share a producer group. Each must be able to check the transactions of the
    others.
    """

    def __init__(
        self,
        group: str,
        *,
        checker: AsyncChecker,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        hooks: Sequence[SendHook] = (),
        config: ProducerConfig | None = None,
        clock: Clock | None = None,
        unique_keys: UniqueKeyGenerator | None = None,
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            group: The producer group. Brokers send checks to any of its members.
            checker: Receives a half message, under its real topic, and returns the state of its
                local transaction. It may be called repeatedly, and for transactions of other
                processes. While the transaction is still running, it must return `UNKNOWN`. An
                exception counts as `UNKNOWN`.
            nameserver, tls, access_key, secret_key, hooks, config, clock, unique_keys: As for
                `AsyncProducer`.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        validate_checker(checker)
        self._checker = checker
        self._producer = AsyncProducer(
            group,
            nameserver=nameserver,
            tls=tls,
            access_key=access_key,
            secret_key=secret_key,
            hooks=hooks,
            config=config,
            clock=clock,
            unique_keys=unique_keys,
        )
        self._session = self._producer.session
        self._session.request_handlers[RequestCode.CHECK_TRANSACTION_STATE] = self._on_check_request
        self._checks: dict[asyncio.Task[None], tuple[str, str]] = {}  # with address and half offset
        self._waiting_checks = OrderedDict[tuple[str, str], tuple[ClientConnection, Command]]()
        self._waiting_bytes = 0
        self._is_started = False

    def __repr__(self) -> str:
        return f"<AsyncTransactionProducer {self._producer!r}>"

    @property
    def group(self) -> str:
        """The producer group."""
        return self._producer.group

    @property
    def producer(self) -> AsyncProducer:
        """The underlying producer, for sending messages outside a transaction."""
        return self._producer

    async def start(self) -> None:
        """Start the producer, which then also answers brokers' checks of open transactions."""
        await self._producer.start()
        if not self._is_started:
            self._is_started = True
            self._session.register_for_checks()

    async def close(self) -> None:
        """Wait briefly for running checker calls, then for sends in flight, and disconnect."""
        self._session.check_loop()
        self._session.request_handlers.pop(RequestCode.CHECK_TRANSACTION_STATE, None)
        self._waiting_checks.clear()  # the broker will ask another producer
        if self._checks:
            await asyncio.wait(list(self._checks), timeout=_CLOSE_CHECKS_S)
        for task in self._checks:
            task.cancel()
        await asyncio.gather(*self._checks, return_exceptions=True)
        await self._producer.close()

    async def send(
        self,
        message: Message,
        local: AsyncLocalTransaction,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        priority: int | None = None,
        immunity_s: int | None = None,
    ) -> TransactionResult:
        """Send a message that becomes visible only if a local transaction commits.

        Args:
            message: The message to send. It must not be delayed.
            local: Runs the local transaction and returns its state. It is called with the message
                and the send result once the half message is stored. If it raises, the exception
                propagates and the broker sends a check later, as for `UNKNOWN`.
            queue, shard_key, priority: As for `AsyncProducer.send`.
            immunity_s: Age of the half message before which the broker sends no check. After that
                age, the broker accepts an outcome only in response to a check. By default the
                broker uses its own setting and accepts late outcomes.

        Raises:
            DLedgerError: As for `AsyncProducer.send`; `local` was not called. Unless the error is
                `definite`, the half message may have been stored and will be checked.

        Durability:
            If `is_ended` is true, a majority has committed the outcome.
        """
        check_handler(local, "the local transaction", awaits=True)
        half = await self.prepare(
            message, queue=queue, shard_key=shard_key, priority=priority, immunity_s=immunity_s
        )
        if half.status is not SendStatus.SEND_OK:
            return await self.finish(half, TransactionState.ROLLBACK)
        return await self.finish(half, await _awaited(local(message, half)))

    async def prepare(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        priority: int | None = None,
        immunity_s: int | None = None,
    ) -> SendResult:
        """Store a transactional message without making it visible; `finish` must follow.

        See `send` for the arguments.
        """
        if immunity_s is not None and immunity_s < 0:
            raise InvalidParameterError("immunity_s must not be negative")
        check_messages([message])
        refuse_delay(message)  # Apache RocketMQ would drop the delay
        message = prioritized(message, priority, queue, shard_key)
        extra = {Property.TRANSACTION_PREPARED: "true", Property.PRODUCER_GROUP: self.group}
        if immunity_s is not None:
            extra[Property.CHECK_IMMUNITY_SECONDS] = str(immunity_s)
        return await self._producer.send_half(message, extra, queue=queue, shard_key=shard_key)

    async def finish(self, half: SendResult, state: TransactionState) -> TransactionResult:
        """Report the outcome of a local transaction to the broker. This is idempotent.

        If the broker does not confirm the outcome, the result has `is_ended=False` and the broker
        sends a check later.
        """
        self._session.check_loop()
        state = one_of(TransactionState, state, "state")
        if state is TransactionState.UNKNOWN:
            return TransactionResult(half, state, is_ended=False)
        _, _, physical_offset = parse_offset_message_id(half.offset_message_id)
        header = EndTransactionHeader(
            producer_group=self.group,
            queue_offset=half.queue_offset,
            physical_offset=physical_offset,
            commit_or_rollback=state.value,
            message_id=half.message_id,
            transaction_id=half.message_id,
            topic=half.queue.topic,
        )
        try:
            await self._session.call_leader(
                half.queue.broker_name, RequestCode.END_TRANSACTION, header
            )
        except DLedgerError as error:
            logger.warning(
                (
                    "cannot commit or roll back the transaction; the broker will check "
                    "back: id=%s error=%s"
                ),
                half.message_id,
                error,
            )
            return TransactionResult(half, state, is_ended=False)
        return TransactionResult(half, state, is_ended=True)

    # --- checks -------------------------------------------------------------------------------

    def _on_check_request(self, connection: ClientConnection, command: Command) -> None:
        """Queue a check, unless it is waiting or running already, or the queue is full."""
        key = connection.address, command.ext.get("tranStateTableOffset", "")
        is_known = key in self._waiting_checks or key in self._checks.values()
        if is_known or len(self._checks) >= _CHECKS_RUNNING_MAX:
            self._report_pending(connection, command)
        if is_known:
            return
        if self._waiting_bytes >= _CHECKS_WAITING_BYTES_MAX:
            logger.warning(
                "ignoring a transaction check because too many are waiting; the broker will check "
                "again: waiting=%d",
                len(self._waiting_checks),
            )
            return
        self._waiting_checks[key] = connection, command
        self._waiting_bytes += len(command.body) + _CHECK_OVERHEAD_BYTES
        self._start_check()

    def _report_pending(self, connection: ClientConnection, command: Command) -> None:
        """Tell the broker that a check waits, so that it does not count toward the limit."""
        with suppress(KeyError, ValueError):
            header = self._unknown(command, command.ext.get("topic", ""))
            header.is_pending = True
            connection.send_oneway(RequestCode.END_TRANSACTION, to_ext(header))

    def _unknown(self, check: Command, topic: str) -> EndTransactionHeader:
        """Return the answer "unknown". A malformed check raises `KeyError` or `ValueError`."""
        return EndTransactionHeader(
            producer_group=self.group,
            queue_offset=int(check.ext["tranStateTableOffset"]),
            physical_offset=int(check.ext["commitLogOffset"]),
            commit_or_rollback=TransactionState.UNKNOWN.value,
            message_id=check.ext.get("msgId", ""),
            transaction_id=check.ext.get("transactionId", ""),
            from_transaction_check=True,
            topic=topic,
        )

    def _start_check(self) -> None:
        if self._waiting_checks and len(self._checks) < _CHECKS_RUNNING_MAX:
            key, (connection, command) = self._waiting_checks.popitem(last=False)
            self._waiting_bytes -= len(command.body) + _CHECK_OVERHEAD_BYTES
            task = start_task(self._check(connection, command))
            self._checks[task] = key
            task.add_done_callback(self._check_ended)

    def _check_ended(self, task: asyncio.Task[None]) -> None:
        del self._checks[task]
        self._start_check()

    async def _check(self, connection: ClientConnection, command: Command) -> None:
        try:
            message = decode_stored(command.body, broker_name=command.ext.get("bname", ""))
            header = self._unknown(command, message.topic)
        except (DLedgerError, KeyError, ValueError) as error:
            logger.warning(
                "ignoring a malformed transaction check: address=%s error=%r",
                connection.address,
                error,
            )
            return
        if message.properties.get(Property.PRODUCER_GROUP, self.group) != self.group:
            return
        try:
            header.commit_or_rollback = (await _awaited(self._checker(message))).value
        except Exception:
            logger.exception(
                "transaction checker failed; the broker will check again: id=%s",
                message.unique_key,
            )
        try:
            response = await self._session.remoting.request(
                connection.address, RequestCode.END_TRANSACTION, to_ext(header)
            )
            if response.code != ResponseCode.SUCCESS:
                raise response_error(response, connection.address)
        except DLedgerError as error:
            logger.info(
                "transaction check result not accepted, the broker will check again: error=%s",
                error,
            )

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Return the topic's writable queues, sorted. See `AsyncProducer.queues`."""
        return await self._producer.queues(topic)


async def _awaited(state: TransactionState | Awaitable[TransactionState]) -> TransactionState:
    if inspect.isawaitable(state):
        state = await state
    if not isinstance(state, (TransactionState, str)):
        raise InvalidParameterError(
            f"a local transaction returned {state!r}, not a TransactionState"
        )
    return one_of(TransactionState, state, "state")
