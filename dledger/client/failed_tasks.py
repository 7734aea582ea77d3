"""The reporting of a work queue's dead letters to its framework, which records them as failed.

Brokers dead-letter a task whose workers have died, so no worker sees that happen. Workers therefore
share the dead-letter topic through a consumer group of its own. That leaves the queue's lag and the
progress of replays unchanged.

A report that raises is repeated, and its delivery is not counted. A report can also kill its
worker, because it runs the application's code. Such deliveries count, and `CRASHES_MAX` ends them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from dledger.client.admin.dead_letters import DeadLetter, dead_letter
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pull_requests import Puller
from dledger.client.leasing.pop_requests import Popper, PopSource, is_permanent
from dledger.client.leasing.receiver import Receiver
from dledger.client.quota_wait import read_within_quota
from dledger.client.results import PullResult
from dledger.codes import DEAD_LETTER_PREFIX, REPLAY_GROUP
from dledger.errors import ClientClosedError, DeadLetteredError, DLedgerError
from dledger.group_names import failures_group
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue

logger = logging.getLogger(__name__)

POLL_S: Final = 3.0
LEASE_S: Final = 30.0  # also the pause after a report has failed
AGE_MAX_MS: Final = 86_400_000  # as long as Celery keeps results by default
REPORT_S: Final = 20.0
CRASHES_MAX: Final = 3
_POLLS_MAX: Final = 6  # of all queues of a worker, per `POLL_S`
_POP_MAX: Final = 16

Report = Callable[[DeadLetter], Awaitable[None]]


def error_for(letter: DeadLetter) -> DeadLetteredError:
    """Return the error to store as the result of a dead letter's task."""
    return DeadLetteredError(
        f"the task became a dead letter ({letter.reason or 'no reason given'}): "
        f"fix the cause, then run `dledger dlq replay '{letter.group}'`"
    )


class FailedTasks:
    """One worker's reader of a queue's dead letters. Use on the event loop only.

    Args:
        report: Records a task as failed. If it raises, some worker repeats it. It should raise
            after `REPORT_S`, unless it cannot be interrupted.
        queue_count: Returns the number of the worker's queues.
    """

    def __init__(
        self,
        session: ClientSession,
        queue: str,
        report: Report,
        queue_count: Callable[[], int] = lambda: 1,
    ) -> None:
        self._session = session
        self._queue = queue
        self._report = report
        self._queue_count = queue_count
        self._popper = Popper(session, failures_group(queue))
        self._puller = Puller(session, self._popper.group)
        self._topic = DEAD_LETTER_PREFIX + queue
        # Older brokers move a dead letter here after one lost pop: it has no deliveries left.
        self._own_topic = DEAD_LETTER_PREFIX + self._popper.group
        subscriptions = {each: subscribe(each, "*", 0) for each in (self._topic, self._own_topic)}
        self._receiver = Receiver(self._popper, subscriptions, list)
        self._has_warned = False

    async def run(self) -> None:
        """Report dead letters until cancelled, or until the session closes."""
        while True:
            try:
                if sources := await self._receiver.sources([self._topic]):
                    sources += await self._receiver.sources([self._own_topic])
                    await asyncio.gather(*map(self._drain, sources))
            except ClientClosedError:
                return
            except DLedgerError as error:
                self._log(error)
            await asyncio.sleep(POLL_S * max(1, self._queue_count() / _POLLS_MAX))

    async def _drain(self, source: PopSource) -> None:
        try:
            while messages := await self._receiver.pop(source, _POP_MAX, LEASE_S):
                if not await self._process_all(messages):
                    return
        except DLedgerError as error:
            self._log(error)

    def _log(self, error: DLedgerError) -> None:
        warns = is_permanent(error) and not self._has_warned
        self._has_warned |= warns
        text = "cannot read dead letters, so their tasks stay pending: group=%s error=%s"
        logger.log(logging.WARNING if warns else logging.DEBUG, text, self._popper.group, error)

    async def _process_all(self, messages: list[ReceivedMessage]) -> bool:
        """Process the dead letters of a pop, and return whether any was acknowledged."""
        try:
            counts = await self._with_leases(messages, self._crash_counts(messages))
        except DLedgerError:
            await self._popper.release_unused(messages)
            raise
        if (highest := max(counts)) > 0:  # another crash must count against only one of them
            suspect = messages.pop(counts.index(highest))
            await self._popper.release_unused(messages)
            return await self._process(suspect, highest)
        return any(await asyncio.gather(*map(self._process, messages)))

    async def _crash_counts(self, messages: list[ReceivedMessage]) -> list[int]:
        return [await self._crash_count(message) for message in messages]

    async def _crash_count(self, message: ReceivedMessage) -> int:
        """Return how often the lease of a dead letter has expired, at least.

        A pop adds that number to the stored one, which only a pull shows. Each move to the group's
        own dead-letter topic starts it again, and adds a failure time.
        """
        queue = MessageQueue(message.topic, message.broker_name, message.queue_id)
        pulled = await self._pull_one(queue, message.queue_offset)
        count = sum(
            message.reconsume_times - each.reconsume_times
            for each in pulled.messages
            if each.queue_offset == message.queue_offset
        )
        if message.topic == self._own_topic:
            count += len(dead_letter(self._queue, message).failed_at_ms) - 1
        return count

    async def _process(self, message: ReceivedMessage, crash_count: int = 0) -> bool:
        """Report a dead letter if necessary, and return whether it was acknowledged."""
        letter = dead_letter(self._queue, message)
        try:
            if crash_count >= CRASHES_MAX:
                text = "workers died while recording a dead letter, giving up: queue=%s id=%s"
                logger.error(text, self._queue, message.message_id)
            elif self._is_recent(letter):
                await self._with_leases([message], self._report_unless_replayed(letter))
            await self._popper.ack(message)
        except Exception as error:  # each result backend has its own exceptions
            text = "cannot record a dead letter's task as failed, retrying: queue=%s id=%s error=%r"
            logger.warning(text, self._queue, message.message_id, error)
            with suppress(DLedgerError):
                await self._popper.release(message, round(LEASE_S * 1000))
            return False
        return True

    async def _report_unless_replayed(self, letter: DeadLetter) -> None:
        if not await self._is_replayed(letter.message):
            await self._report(letter)

    async def _with_leases[T](self, messages: list[ReceivedMessage], work: Awaitable[T]) -> T:
        """Return the result of `work`, and renew the messages' leases until then."""
        working = asyncio.ensure_future(work)
        try:
            while not (await asyncio.wait([working], timeout=LEASE_S / 3))[0]:
                for message in messages:
                    with suppress(DLedgerError):
                        await self._popper.change(message, round(LEASE_S * 1000), is_renewal=True)
            return working.result()
        finally:
            working.cancel()

    def _is_recent(self, letter: DeadLetter) -> bool:
        failed_ms = max(letter.failed_at_ms, default=letter.message.store_timestamp_ms)
        return self._session.wall_ms() - failed_ms < AGE_MAX_MS

    async def _is_replayed(self, message: ReceivedMessage) -> bool:
        queue = MessageQueue(self._topic, message.broker_name, message.queue_id)
        offsets, at = Offsets(self._session), message.queue_offset
        if not (replayed := await offsets.committed(REPLAY_GROUP, queue)):
            return False
        if message.topic == self._topic:
            return at < replayed and await offsets.translate(queue, at) < replayed
        # A moved copy does not have the original's offset, so only a complete replay is certain.
        return (await self._pull_one(queue, replayed)).offset_max <= replayed

    async def _pull_one(self, queue: MessageQueue, offset: int) -> PullResult:
        """Pull one message. Wait for a delivery quota, which a new pop would use up again."""
        subscription = self._receiver.subscriptions[queue.topic]
        return await read_within_quota(
            lambda: self._puller.pull(
                queue, offset, subscription, count_max=1, bytes_max=1, suspend_s=0
            )
        )
