"""Replay of a consumer group's dead letters, for `dledger dlq replay` and the console."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cli.errors import CommandError
from cli.output import print_notice
from cli.runner import require_group
from cli.unreachable import covered
from dledger.codes import Refusal, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, MessageRejectedError, NotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.dead_letters import DeadLetter, DeadLetterQueue, DeadLetters

# Messages between commits of the replay offset. An interruption can duplicate this many.
_COMMIT_EVERY = 20
_REFUSALS = (
    ResponseCode.TOPIC_NOT_EXIST,
    ResponseCode.NO_PERMISSION,
    ResponseCode.MESSAGE_ILLEGAL,
    ResponseCode.INVALID_PARAMETER,
)


@dataclass(frozen=True)
class ReplayJob:
    """The parameters of `dledger dlq replay`."""

    group: str
    target: str
    rate: float
    count: int | None
    message_id: str | None
    everything: bool
    dry_run: bool
    error_id: str = ""


@dataclass
class ReplayResult:
    """The dead letters that were replayed, and those that the broker refused, with the reason."""

    replayed: list[DeadLetter] = field(default_factory=list)
    refused: list[tuple[DeadLetter, str]] = field(default_factory=list)

    def check(self) -> None:
        """Raise `CommandError` if any dead letter was refused."""
        if self.refused:
            raise CommandError(
                f"{len(self.refused):,} dead letters were refused and stay in the queue, "
                f"{len(self.replayed):,} were replayed; the first reason: {self.refused[0][1]}"
            )


async def replay_letters(admin: AsyncAdmin, job: ReplayJob) -> ReplayResult:
    """Replay dead letters. A dry run only selects them."""
    dead = admin.dead_letters()
    result = ReplayResult()
    begun = asyncio.get_running_loop().time()
    for queue in await dead_letter_queues(admin, job.group):
        if len(result.replayed) != job.count:
            await _replay_queue(dead, queue, job, result, begun)
    if job.message_id is not None and not result.replayed and not result.refused:
        raise NotFoundError(f"{job.group} has no dead letter {job.message_id}")
    return result


async def _replay_queue(
    dead: DeadLetters, queue: DeadLetterQueue, job: ReplayJob, result: ReplayResult, begun: float
) -> None:
    from dledger.client.admin.dead_letters import ReplayTarget

    loop = asyncio.get_running_loop()
    # Replaying a single message must not mark the earlier ones as replayed.
    progress = _Progress(dead, queue, is_recorded=not job.dry_run and job.message_id is None)
    start = 0 if job.everything or job.message_id else queue.replayed or 0
    try:
        async for letter in dead.read(queue, start):
            if job.message_id is not None and job.message_id not in (
                letter.message.unique_key,
                letter.message.offset_message_id,
                letter.original_message_id,
            ):
                continue
            if job.error_id not in ("", letter.error_id):
                progress.keep(letter)
                continue
            if not job.dry_run:
                if job.error_id:  # first, so that a failure leaves no replay unrecorded
                    await progress.requeue_kept()
                await asyncio.sleep(max(0.0, begun + len(result.replayed) / job.rate - loop.time()))
                try:
                    await dead.replay(letter, ReplayTarget(job.target))
                except DLedgerError as error:
                    if error.refusal is Refusal.RETIRED and not queue.waiting:
                        print_notice(
                            f"skipped the retired broker group {queue.queue.broker_name}: its "
                            "dead letters were moved or replayed"
                        )
                        return
                    if not _is_refusal(error):
                        raise
                    result.refused.append((letter, str(error)))
                    progress.keep(letter)
                    continue
            result.replayed.append(letter)
            if job.message_id is not None and not job.dry_run:
                await progress.replayed_alone(letter)
            await progress.replayed(letter)
            if len(result.replayed) == job.count:
                return
    finally:
        await progress.commit()


class _Progress:
    """The replay offset of one queue, below which retention may delete dead letters.

    It passes a dead letter that was not replayed only after that was copied to the queue's end.
    """

    def __init__(self, dead: DeadLetters, queue: DeadLetterQueue, *, is_recorded: bool) -> None:
        self._dead = dead
        self._queue = queue
        self._is_recorded = is_recorded
        self._position = self._committed = queue.replayed or 0
        self._kept: deque[DeadLetter] = deque()

    def keep(self, letter: DeadLetter) -> None:
        """Record that a dead letter was refused or not selected."""
        if self._is_recorded and letter.message.queue_offset >= self._position:
            self._kept.append(letter)

    async def requeue_kept(self) -> None:
        """Copy the kept dead letters, and move past them."""
        while self._is_recorded and self._kept:
            await self._dead.requeue(letter := self._kept.popleft())
            await self._move_past(letter)

    async def replayed(self, letter: DeadLetter) -> None:
        """Move past a replayed dead letter, and past the kept ones before it."""
        try:
            await self.requeue_kept()
        except DLedgerError as error:
            if not _is_refusal(error):
                raise
            self._is_recorded = False  # the later ones will be replayed again
        await self._move_past(letter)

    async def _move_past(self, letter: DeadLetter) -> None:
        if self._is_recorded:
            self._position = max(self._position, letter.message.queue_offset + 1)
            if self._position - self._committed >= _COMMIT_EVERY:
                await self.commit()

    async def replayed_alone(self, letter: DeadLetter) -> None:
        """Move past a dead letter that was replayed by its id, if no earlier one is waiting."""
        if letter.message.queue_offset == max(self._position, self._queue.offset_min):
            self._position = letter.message.queue_offset + 1
            await self.commit()

    async def commit(self) -> None:
        """Store the offset if it has moved."""
        if self._position > self._committed:
            await self._dead.note_replayed(self._queue, self._position)
            self._committed = self._position


def _is_refusal(error: DLedgerError) -> bool:
    """Return whether an error concerns one dead letter, so that others may still succeed."""
    if isinstance(error, BrokerResponseError):
        return error.definite and error.code in _REFUSALS
    return isinstance(error, MessageRejectedError)


async def dead_letter_queues(admin: AsyncAdmin, group: str) -> list[DeadLetterQueue]:
    """Return a consumer group's dead-letter queues, with a notice if it has none."""
    queues = await admin.dead_letters().queues(group)
    if not queues:
        await require_group(admin, group)  # a deleted group's dead letters remain readable
        print_notice(f"consumer group {group} has no dead letters{covered()}")
    return queues
