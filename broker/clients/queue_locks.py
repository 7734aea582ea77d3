"""Queue locks for ordered consumption: LOCK_BATCH_MQ and UNLOCK_BATCH_MQ. Leader only."""

from __future__ import annotations

from broker.access.permissions import LOCKS_IN_BODY
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated import queue_locks
from broker.replicated.commands import encode_entry
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError, InvariantError
from dledger.message import validate_group
from dledger.model import MessageQueue
from dledger.remoting.bodies.clients import LockBatchBody, decode_lock_batch, encode_locked_queues
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

_CLIENT_ID_LENGTH_MAX = 512


class LockHandlers:
    """Handlers that grant and release queue locks."""

    def __init__(self, context: BrokerContext, clock: queue_locks.LockClock) -> None:
        self._context = context
        self._clock = clock

    @handles(Code.LOCK_BATCH_MQ, at=HandledBy.LEADER, requires=[LOCKS_IN_BODY])
    async def lock(self, connection: Connection, command: Command) -> None:
        """Acquire or renew a client's queue locks and respond with the granted queues.

        Unknown queues and queues of other broker groups are never granted.

        Durability: a granted lock is committed before the response and survives a leader change.
        """
        body, wanted = self._wanted(command)
        granted: object = []
        if wanted:
            self._context.gate.check()
            granted = await self._context.raft.submit(
                encode_entry(
                    queue_locks.LockQueues(
                        body.consumer_group, body.client_id, self._clock.now_ms(), wanted
                    )
                )
            )
        if not isinstance(granted, list):
            raise InvariantError(f"unexpected result of the command that locks queues: {granted!r}")
        name = self._context.config.broker_name
        held = [MessageQueue(topic, name, queue_id) for topic, queue_id in granted]
        connection.reply(command, body=encode_locked_queues(held))

    @handles(Code.UNLOCK_BATCH_MQ, at=HandledBy.LEADER, requires=[LOCKS_IN_BODY])
    async def unlock(self, connection: Connection, command: Command) -> None:
        """Release a client's locks on the given queues. Other clients' locks are unaffected."""
        body, wanted = self._wanted(command)
        if len(wanted) < len(set(body.queues)):
            # Some queues are unknown here, which could be because this leader was deposed.
            await self._context.raft.read_barrier()
            body, wanted = self._wanted(command)
        if wanted:
            self._context.gate.check()
            await self._context.raft.submit(
                encode_entry(queue_locks.UnlockQueues(body.consumer_group, body.client_id, wanted))
            )
        connection.reply(command)

    def _wanted(self, command: Command) -> tuple[LockBatchBody, list[tuple[str, int]]]:
        body = decode_lock_batch(command.body)
        validate_group(body.consumer_group)
        if not 0 < len(body.client_id) <= _CLIENT_ID_LENGTH_MAX:
            raise InvalidParameterError(
                f"clientId must have 1 to {_CLIENT_ID_LENGTH_MAX} characters"
            )
        if len(body.queues) > queue_locks.QUEUES_PER_COMMAND_MAX:
            raise InvalidParameterError(
                f"the request has more than {queue_locks.QUEUES_PER_COMMAND_MAX} "
                "queues to lock or unlock"
            )
        self._context.scheduler.charge(len(body.queues) / 2)
        return body, queue_locks.lockable_queues(
            body.queues,
            broker_name=self._context.config.broker_name,
            queue_count=self._queue_count,
        )

    def _queue_count(self, topic: str) -> int:
        config = self._context.store.topic(topic)
        return 0 if config is None else config.queue_count
